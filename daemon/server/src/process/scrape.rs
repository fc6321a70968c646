//! The metrics that are read when they are rendered, and not recorded as things happen.

#![expect(clippy::cast_precision_loss, reason = "a gauge is a float")]

use isochrone_config::NodeSettings;
use isochrone_proxy::cache::CacheReport;
use isochrone_store::internal::VolumeSpace;
use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};

const VOLUME_BYTES: &str = "isochrone_volume_bytes";
const VOLUME_FREE_BYTES: &str = "isochrone_volume_free_bytes";
const CACHE_BYTES: &str = "isochrone_proxy_cache_bytes";
const CACHE_BYTES_MAX: &str = "isochrone_proxy_cache_bytes_max";
const CACHE_ENTRIES: &str = "isochrone_proxy_cache_entries";
const EVICTIONS: &str = "isochrone_proxy_cache_evictions_total";
const EARLY_EVICTIONS: &str = "isochrone_proxy_cache_early_evictions_total";
const DISK_SUSPENDED: &str = "isochrone_proxy_cache_disk_suspended";

pub(super) fn describe() {
    describe_gauge!(VOLUME_BYTES, Unit::Bytes, "The size of the volume that holds a directory, by `setting`");
    describe_gauge!(VOLUME_FREE_BYTES, Unit::Bytes, "Free space on the volume that holds a directory, by `setting`");
    describe_gauge!(CACHE_BYTES, Unit::Bytes, "The size of the proxy's cache, by `tier`: memory or disk");
    describe_gauge!(CACHE_BYTES_MAX, Unit::Bytes, "The budget of the proxy's cache, by `tier`");
    describe_gauge!(CACHE_ENTRIES, "Entries and slices in the proxy's cache, by `tier`");
    describe_counter!(EVICTIONS, "Responses that left the proxy's memory, by `reason`: capacity, expired, purged or variants");
    describe_counter!(EARLY_EVICTIONS, "Responses that were evicted for capacity within a minute of being stored");
    describe_gauge!(DISK_SUSPENDED, "1 while the proxy's disk tier cannot be written");
}

/// Updates the gauges of the volumes on which the daemon stores files.
pub(super) fn update_volumes(settings: &NodeSettings) {
    let directories = [("node.data_dir", Some(&settings.node.data_dir)), ("proxy.disk_dir", settings.proxy.disk_dir.as_ref())];
    for (setting, directory) in directories {
        if let Some(space) = directory.and_then(|directory| VolumeSpace::at(directory)) {
            gauge!(VOLUME_BYTES, "setting" => setting).set(space.total_bytes as f64);
            gauge!(VOLUME_FREE_BYTES, "setting" => setting).set(space.free_bytes as f64);
        }
    }
}

pub(super) fn update_proxy_cache(report: &CacheReport) {
    let update_tier = |tier: &'static str, bytes: u64, bytes_max: u64, entries: u64| {
        gauge!(CACHE_BYTES, "tier" => tier).set(bytes as f64);
        gauge!(CACHE_BYTES_MAX, "tier" => tier).set(bytes_max as f64);
        gauge!(CACHE_ENTRIES, "tier" => tier).set(entries as f64);
    };
    update_tier("memory", report.memory_bytes, report.memory_bytes_max, report.entries);
    if let Some(disk) = &report.disk {
        update_tier("disk", disk.bytes, disk.bytes_max, disk.entries);
        gauge!(DISK_SUSPENDED).set(u8::from(disk.is_given_up));
    }
    let evictions = &report.evictions;
    for (reason, count) in
        [("capacity", evictions.for_room), ("expired", evictions.expired), ("purged", evictions.purged), ("variants", evictions.variants)]
    {
        counter!(EVICTIONS, "reason" => reason).absolute(count);
    }
    let [within_ten_seconds, within_a_minute, ..] = evictions.ages;
    counter!(EARLY_EVICTIONS).absolute(within_ten_seconds + within_a_minute);
}
