//! The eventual store's metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use crate::Stats;

/// Describes this crate's metrics to the installed recorder.
pub fn describe() {
    describe_gauge!("isochrone_store_keys", "Records stored, including tombstones");
    describe_gauge!("isochrone_store_bytes", Unit::Bytes, "Size of all records, as counted against the disk budget");
    describe_gauge!("isochrone_store_evictable_bytes", Unit::Bytes, "Bytes of the records that may be evicted");
    describe_gauge!("isochrone_store_log_entries", "Entries in the operation log that some replica has yet to acknowledge");
    describe_gauge!("isochrone_store_log_bytes", Unit::Bytes, "Bytes of the operation log");
    describe_gauge!("isochrone_store_answers", "Responses stored for retried requests");
    describe_gauge!("isochrone_store_memory_bytes", Unit::Bytes, "Bytes in the memory tier, as counted against its budget");
    describe_gauge!("isochrone_store_unwritten_bytes", Unit::Bytes, "Size of evictable values not yet on disk, which a crash loses");
    describe_gauge!(
        "isochrone_store_flush_lag_seconds",
        Unit::Seconds,
        "How far the disk is behind. A crash loses the evictable writes of the last two seconds, plus this"
    );
    describe_counter!("isochrone_store_written_back_total", "Evictable values flushed from memory to disk");
    describe_gauge!("isochrone_store_cache_file_bytes", Unit::Bytes, "Size of the files that hold evictable values, including dead ones");
    describe_gauge!(
        "isochrone_store_cache_spilled_bytes",
        Unit::Bytes,
        "Tombstones of the cache that are kept on disk for an absent member"
    );
    describe_gauge!("isochrone_store_cache_index_bytes", Unit::Bytes, "Memory used by the keys of the evictable values that are on disk");
    describe_gauge!(
        "isochrone_store_cache_pinned_ratio",
        "Fullness with keys that have no TTL and may not be evicted. At 1, such writes fail"
    );
    describe_counter!("isochrone_store_cache_compacted_bytes_total", Unit::Bytes, "Bytes copied to free cache files");
    describe_counter!("isochrone_store_cache_damaged_total", "Evictable values that became misses because their file was damaged");
    describe_gauge!("isochrone_store_queue_bytes", Unit::Bytes, "Bytes waiting for the committer");
    describe_histogram!("isochrone_store_commit_seconds", Unit::Seconds, "Duration of a group commit, including its sync");
    describe_histogram!("isochrone_store_batch_size", "Write sets in one group commit");
    describe_histogram!("isochrone_store_settle_seconds", Unit::Seconds, "Duration of a checkpoint of the write-ahead log");
    describe_histogram!("isochrone_store_settle_rows", "Rows written by one checkpoint");
    describe_gauge!("isochrone_store_fresh_bytes", Unit::Bytes, "Memory used by logged rows that await a checkpoint");
    describe_counter!("isochrone_store_syncs_total", "Disk syncs");
    describe_counter!("isochrone_store_memory_hits_total", "Reads served from the memory tier");
    describe_counter!("isochrone_store_memory_misses_total", "Reads that missed the memory tier");
    describe_counter!("isochrone_store_disk_reads_total", "Reads of keys that went to an I/O thread, because they would wait for the disk");
    describe_counter!("isochrone_store_evicted_total", "Evictable records evicted to stay within their budget");
    describe_counter!("isochrone_store_refused_full_total", "Write sets rejected because the disk or its budget was full");
    describe_counter!("isochrone_store_refused_busy_total", "Write sets rejected because the commit queue was full");
    describe_counter!("isochrone_store_corrupt_total", "Stored values that failed their checksum");
    describe_counter!("isochrone_store_conflicts_total", "Records rejected because their version is stored with a different value");
    describe_counter!("isochrone_store_reopened_total", "Times the store was reopened after a disk error");
    crate::strong::describe();
}

/// A counter that can also be read back.
pub(crate) struct ReadableCounter {
    count: AtomicU64,
    counter: Counter,
}

impl ReadableCounter {
    fn new(counter: Counter) -> Self {
        Self { count: AtomicU64::new(0), counter }
    }

    pub(crate) fn add(&self, count: u64) {
        if count > 0 {
            self.count.fetch_add(count, Ordering::Relaxed);
            self.counter.increment(count);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

/// Metric handles, registered once.
pub(crate) struct EventualMeters {
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) disk_reads: Counter,
    pub(crate) evicted: ReadableCounter,
    pub(crate) refused_full: ReadableCounter,
    pub(crate) refused_busy: Counter,
    pub(crate) corrupt: ReadableCounter,
    pub(crate) conflicts: Counter,
    pub(crate) reopened: Counter,
    pub(crate) written_back: Counter,
    pub(crate) cache_file_bytes: Gauge,
    pub(crate) cache_index_bytes: Gauge,
    pub(crate) cache_spilled_bytes: Gauge,
    pub(crate) cache_pinned_ratio: Gauge,
    pub(crate) cache_compacted_bytes: Counter,
    pub(crate) cache_damaged: Counter,
    pub(crate) commit_seconds: Histogram,
    pub(crate) batch_size: Histogram,
    pub(crate) settle_seconds: Histogram,
    pub(crate) settle_rows: Histogram,
    pub(crate) fresh_bytes: Gauge,
    syncs: Counter,
    keys: Gauge,
    bytes: Gauge,
    evictable_bytes: Gauge,
    log_entries: Gauge,
    log_bytes: Gauge,
    answers: Gauge,
    memory_bytes: Gauge,
    unwritten_bytes: Gauge,
    queue_bytes: Gauge,
}

impl EventualMeters {
    pub(crate) fn new() -> Self {
        Self {
            hits: counter!("isochrone_store_memory_hits_total"),
            misses: counter!("isochrone_store_memory_misses_total"),
            disk_reads: counter!("isochrone_store_disk_reads_total"),
            evicted: ReadableCounter::new(counter!("isochrone_store_evicted_total")),
            refused_full: ReadableCounter::new(counter!("isochrone_store_refused_full_total")),
            refused_busy: counter!("isochrone_store_refused_busy_total"),
            corrupt: ReadableCounter::new(counter!("isochrone_store_corrupt_total")),
            conflicts: counter!("isochrone_store_conflicts_total"),
            reopened: counter!("isochrone_store_reopened_total"),
            written_back: counter!("isochrone_store_written_back_total"),
            cache_file_bytes: gauge!("isochrone_store_cache_file_bytes"),
            cache_index_bytes: gauge!("isochrone_store_cache_index_bytes"),
            cache_spilled_bytes: gauge!("isochrone_store_cache_spilled_bytes"),
            cache_pinned_ratio: gauge!("isochrone_store_cache_pinned_ratio"),
            cache_compacted_bytes: counter!("isochrone_store_cache_compacted_bytes_total"),
            cache_damaged: counter!("isochrone_store_cache_damaged_total"),
            commit_seconds: histogram!("isochrone_store_commit_seconds"),
            batch_size: histogram!("isochrone_store_batch_size"),
            settle_seconds: histogram!("isochrone_store_settle_seconds"),
            settle_rows: histogram!("isochrone_store_settle_rows"),
            fresh_bytes: gauge!("isochrone_store_fresh_bytes"),
            syncs: counter!("isochrone_store_syncs_total"),
            keys: gauge!("isochrone_store_keys"),
            bytes: gauge!("isochrone_store_bytes"),
            evictable_bytes: gauge!("isochrone_store_evictable_bytes"),
            log_entries: gauge!("isochrone_store_log_entries"),
            log_bytes: gauge!("isochrone_store_log_bytes"),
            answers: gauge!("isochrone_store_answers"),
            memory_bytes: gauge!("isochrone_store_memory_bytes"),
            unwritten_bytes: gauge!("isochrone_store_unwritten_bytes"),
            queue_bytes: gauge!("isochrone_store_queue_bytes"),
        }
    }

    /// Updates the gauges and the sync counter.
    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub(crate) fn update(&self, stats: &Stats, queue_bytes: u64) {
        self.keys.set(stats.keys as f64);
        self.bytes.set(stats.bytes as f64);
        self.evictable_bytes.set(stats.evictable_bytes as f64);
        self.log_entries.set(stats.log_entries as f64);
        self.log_bytes.set(stats.log_bytes as f64);
        self.answers.set(stats.answers as f64);
        self.memory_bytes.set(stats.memory_bytes as f64);
        self.unwritten_bytes.set(stats.unwritten_bytes as f64);
        self.queue_bytes.set(queue_bytes as f64);
        self.syncs.absolute(stats.syncs);
    }
}
