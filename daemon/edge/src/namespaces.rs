//! The metrics with an `ns` label.

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};

use crate::operator::NamespaceUsage;

pub(crate) fn describe() {
    describe_counter!("isochrone_namespace_hits_total", "Reads that found their key, by namespace (`ns`)");
    describe_counter!("isochrone_namespace_misses_total", "Reads of a missing key, by namespace (`ns`)");
    describe_counter!("isochrone_namespace_evictions_total", "Keys that were evicted before their deadline, by namespace (`ns`)");
    describe_gauge!("isochrone_namespace_bytes", Unit::Bytes, "What an eventual namespace's keys take of its budget");
    describe_gauge!("isochrone_namespace_fullness_ratio", "Share in use of the budget that a namespace draws on");
    describe_gauge!("isochrone_namespace_rejects_when_full", "1 if a full namespace rejects writes, and 0 if it evicts keys");
}

/// Updates the metrics. A scrape does that, so an idle daemon does not sum up its store.
#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
pub(crate) fn update_metrics(namespaces: &[NamespaceUsage]) {
    for usage in namespaces {
        let name = || usage.name.clone();
        counter!("isochrone_namespace_hits_total", "ns" => name()).absolute(usage.hits);
        counter!("isochrone_namespace_misses_total", "ns" => name()).absolute(usage.misses);
        counter!("isochrone_namespace_evictions_total", "ns" => name()).absolute(usage.evictions);
        if let Some(bytes) = usage.bytes {
            gauge!("isochrone_namespace_bytes", "ns" => name()).set(bytes as f64);
        }
        gauge!("isochrone_namespace_fullness_ratio", "ns" => name()).set(usage.fullness);
        gauge!("isochrone_namespace_rejects_when_full", "ns" => name()).set(u8::from(usage.rejects_when_full));
    }
}
