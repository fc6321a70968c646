//! Whether keys are where they are used.

use std::collections::BTreeMap;

use super::finding::FindingLevel::Warning;
use super::finding::{CheckOutcome, ExaminedCluster};

/// Fewer requests of a region are mostly first reads, whatever the placement.
const REQUESTS_MIN: u64 = 200;
/// Three replicas can follow the traffic of this many regions.
const FOLLOWED_REGIONS_MAX: usize = 3;

pub(super) fn remote_waits(cluster: &ExaminedCluster) -> CheckOutcome {
    let mut outcome = CheckOutcome::new("placement", Some("no region's clients mostly wait for other regions".to_owned()));
    let mut by_namespace: BTreeMap<&str, BTreeMap<&str, (u64, u64)>> = BTreeMap::new();
    for daemon in &cluster.0 {
        for waits in daemon.report.iter().flat_map(|report| &report.remote_waits) {
            let (requests, waited) = by_namespace.entry(&waits.namespace).or_default().entry(&daemon.region).or_default();
            *requests = requests.saturating_add(waits.requests);
            *waited = waited.saturating_add(waits.waited);
        }
    }
    for (namespace, mut regions) in by_namespace {
        regions.retain(|_, (requests, _)| *requests >= REQUESTS_MIN);
        let setting = if regions.len() <= FOLLOWED_REGIONS_MAX { "follow_traffic = true" } else { "replicas_per_region = 1" };
        let advice = format!("Set `{setting}` in its [[namespace]] table. If that has `regions`, add this one. See docs/placement.md.");
        for (region, (requests, waited)) in regions.into_iter().filter(|(_, (requests, waited))| *waited > requests / 2) {
            let description =
                format!("{waited} of {requests} requests to `{namespace}` since the daemons started waited for another region");
            outcome.add(Warning, region, description, &advice);
        }
    }
    outcome
}
