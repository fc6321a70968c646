//! The strong store's metrics.

use metrics::{Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use super::stats::StrongStats;

/// Describes the metrics to the installed recorder.
pub(crate) fn describe() {
    describe_gauge!("isochrone_strong_store_keys", "Keys in the strong store, including those without a value");
    describe_gauge!("isochrone_strong_store_dead_keys", "Strong keys without a value: tombstones and keys with only a promise");
    describe_gauge!("isochrone_strong_store_bytes", Unit::Bytes, "Size of all strong keys, as counted against the disk budget");
    describe_gauge!("isochrone_strong_store_stale_bytes", Unit::Bytes, "Bytes of wiped slots that are not yet deleted from disk");
    describe_gauge!("isochrone_strong_store_fresh_bytes", Unit::Bytes, "Size of logged key states that await a checkpoint");
    describe_gauge!(
        "isochrone_strong_store_memory_bytes",
        Unit::Bytes,
        "Size of the key states in memory, as counted against their budget"
    );
    describe_gauge!("isochrone_strong_store_queue_rows", "Rows waiting to be synced");
    describe_gauge!("isochrone_strong_store_queue_bytes", Unit::Bytes, "Bytes waiting to be synced");
    describe_gauge!("isochrone_strong_store_full", "1 while the disk has no space for new strong values");
    describe_gauge!("isochrone_strong_store_failed", "1 once the disk has failed and this member must be replaced");
    describe_histogram!("isochrone_strong_store_group_seconds", Unit::Seconds, "Duration of a group commit, including its sync");
    describe_histogram!("isochrone_strong_store_group_rows", "Rows in one group commit");
    describe_histogram!("isochrone_strong_store_settle_seconds", Unit::Seconds, "Duration of a checkpoint of the write-ahead log");
    describe_histogram!("isochrone_strong_store_settle_rows", "Rows written by one checkpoint");
    describe_counter!("isochrone_strong_store_rows_total", "Rows synced");
    describe_counter!("isochrone_strong_store_groups_total", "Group commits, each with one sync");
    describe_counter!("isochrone_strong_store_memory_hits_total", "Key lookups served from memory");
    describe_counter!("isochrone_strong_store_memory_misses_total", "Key lookups that went to the tables");
    describe_counter!("isochrone_strong_store_full_total", "Times that the strong store has found its disk full");
}

/// Metric handles, registered once.
pub(super) struct StrongMeters {
    pub(super) hits: Counter,
    pub(super) misses: Counter,
    pub(super) refused_full: Counter,
    pub(super) group_seconds: Histogram,
    pub(super) group_rows: Histogram,
    pub(super) settle_seconds: Histogram,
    pub(super) settle_rows: Histogram,
    pub(super) rows: Counter,
    pub(super) groups: Counter,
    pub(super) failed: Gauge,
    keys: Gauge,
    dead: Gauge,
    bytes: Gauge,
    stale_bytes: Gauge,
    fresh_bytes: Gauge,
    memory_bytes: Gauge,
    queue_rows: Gauge,
    queue_bytes: Gauge,
    full: Gauge,
}

impl StrongMeters {
    pub(super) fn new() -> Self {
        Self {
            hits: counter!("isochrone_strong_store_memory_hits_total"),
            misses: counter!("isochrone_strong_store_memory_misses_total"),
            refused_full: counter!("isochrone_strong_store_full_total"),
            group_seconds: histogram!("isochrone_strong_store_group_seconds"),
            group_rows: histogram!("isochrone_strong_store_group_rows"),
            settle_seconds: histogram!("isochrone_strong_store_settle_seconds"),
            settle_rows: histogram!("isochrone_strong_store_settle_rows"),
            rows: counter!("isochrone_strong_store_rows_total"),
            groups: counter!("isochrone_strong_store_groups_total"),
            failed: gauge!("isochrone_strong_store_failed"),
            keys: gauge!("isochrone_strong_store_keys"),
            dead: gauge!("isochrone_strong_store_dead_keys"),
            bytes: gauge!("isochrone_strong_store_bytes"),
            stale_bytes: gauge!("isochrone_strong_store_stale_bytes"),
            fresh_bytes: gauge!("isochrone_strong_store_fresh_bytes"),
            memory_bytes: gauge!("isochrone_strong_store_memory_bytes"),
            queue_rows: gauge!("isochrone_strong_store_queue_rows"),
            queue_bytes: gauge!("isochrone_strong_store_queue_bytes"),
            full: gauge!("isochrone_strong_store_full"),
        }
    }

    /// Updates the gauges.
    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub(super) fn update(&self, stats: &StrongStats) {
        self.keys.set(stats.keys as f64);
        self.dead.set(stats.dead as f64);
        self.bytes.set(stats.bytes as f64);
        self.stale_bytes.set(stats.stale_bytes as f64);
        self.fresh_bytes.set(stats.fresh_bytes as f64);
        self.memory_bytes.set(stats.memory_bytes as f64);
        self.queue_rows.set(stats.queue_rows as f64);
        self.queue_bytes.set(stats.queue_bytes as f64);
        self.full.set(if stats.is_full { 1.0 } else { 0.0 });
    }
}
