//! The latency that a replica set gives the clients of each region (P3, P6).

use std::collections::BTreeMap;

use isochrone_ident::{NodeId, Region, Slot};

use crate::{RoundTrips, SlotTable};

/// The assumed round trip between regions if none was measured, in milliseconds.
const FAR_MS: f64 = 300.0;

/// The round trip that a table keeps short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Goal {
    /// To the nearest replica. The first read of an eventual key takes this long.
    FirstRead,
    /// To the nearest majority of the replicas. A strong read or write takes this long.
    Majority,
    /// To the nearest replica, and with a quarter of the weight to the nearest majority. That keeps all replicas near the clients.
    Both,
}

/// The round trips between regions in milliseconds, by index. Within a region they count as zero.
pub(crate) struct RegionDistances {
    ms: Vec<Vec<f64>>,
    /// For each region that has clients, its share of the requests and its round trips.
    clients: Vec<(f64, Vec<f64>)>,
    /// Whether any round trip between regions is known.
    pub(crate) is_measured: bool,
}

impl RegionDistances {
    /// An unmeasured pair counts as the longest measured round trip. All regions send as many requests.
    pub(crate) fn new(regions: &[Region], trips: &RoundTrips) -> Self {
        Self::with_clients(regions, trips, regions.iter().map(|region| (region, 1.0)))
    }

    /// The same for clients in these regions, each with its amount of requests.
    pub(crate) fn with_clients<'a>(
        regions: &[Region],
        trips: &RoundTrips,
        clients: impl Iterator<Item = (&'a Region, f64)> + Clone,
    ) -> Self {
        let in_ms = |micros: u32| f64::from(micros) / 1000.0;
        let longest = trips.iter().filter(|(a, b, _)| a != b).map(|(_, _, micros)| micros).max();
        let far = longest.map_or(FAR_MS, in_ms);
        let row = |a: &Region| Vec::from_iter(regions.iter().map(|b| if a == b { 0.0 } else { trips.between(a, b).map_or(far, in_ms) }));
        let total: f64 = clients.clone().map(|(_, requests)| requests).sum();
        let clients = clients.filter(|(_, requests)| *requests > 0.0).map(|(region, requests)| (requests / total, row(region))).collect();
        Self { ms: regions.iter().map(row).collect(), clients, is_measured: longest.is_some() }
    }

    /// The number of regions.
    pub(crate) const fn len(&self) -> usize {
        self.ms.len()
    }

    pub(crate) fn between(&self, a: usize, b: usize) -> f64 {
        self.ms[a][b]
    }

    /// The mean latency of all requests to replicas in the regions `set`.
    pub(crate) fn mean_latency(&self, set: &[usize], goal: Goal) -> f64 {
        self.clients.iter().map(|(share, row)| share * latency(row, set, goal)).sum()
    }
}

/// The latency to replicas in the regions `set`, from a client whose round trips are `row`.
fn latency(row: &[f64], set: &[usize], goal: Goal) -> f64 {
    let trips = set.iter().map(|&region| row[region]);
    // The sets are small, and this runs millions of times, so counting is quicker than sorting.
    let reaches_majority = |trip: &f64| set.iter().filter(|&&other| row[other] <= *trip).count() > set.len() / 2;
    match goal {
        Goal::FirstRead => trips.reduce(f64::min).unwrap_or(0.0),
        Goal::Majority => trips.filter(reaches_majority).reduce(f64::min).unwrap_or(0.0),
        Goal::Both => latency(row, set, Goal::FirstRead) + latency(row, set, Goal::Majority) / 4.0,
    }
}

/// The round trips that a region's requests need at least, as means over all slots.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
#[non_exhaustive]
pub struct ExpectedLatency {
    /// To the nearest replica, in milliseconds.
    pub first_read_ms: f64,
    /// To the nearest majority, in milliseconds.
    pub majority_ms: f64,
    /// The fraction of the slots that have a replica in the region, from 0 to 1.
    pub local_share: f64,
}

/// What each region can expect from keys on the first `replicas` of each slot in `table`. A replica that is not in `regions` is ignored.
#[must_use]
pub fn expected_latencies(
    table: &SlotTable,
    replicas: usize,
    regions: &BTreeMap<NodeId, Region>,
    round_trips: &RoundTrips,
) -> BTreeMap<Region, ExpectedLatency> {
    let mut names = Vec::from_iter(regions.values().cloned());
    names.sort_unstable();
    names.dedup();
    let distances = RegionDistances::new(&names, round_trips);
    let mut sets: BTreeMap<Vec<usize>, f64> = BTreeMap::new();
    for slot in Slot::all() {
        let nodes = table.replicas(slot).take(replicas);
        let mut set = Vec::from_iter(nodes.filter_map(|node| names.binary_search(regions.get(&node)?).ok()));
        set.sort_unstable();
        *sets.entry(set).or_default() += 1.0 / Slot::all().len() as f64;
    }
    let mut expected = vec![ExpectedLatency::default(); names.len()];
    for (set, share) in &sets {
        for (client, expected) in expected.iter_mut().enumerate() {
            expected.first_read_ms += share * latency(&distances.ms[client], set, Goal::FirstRead);
            expected.majority_ms += share * latency(&distances.ms[client], set, Goal::Majority);
            if set.contains(&client) {
                expected.local_share += share;
            }
        }
    }
    names.into_iter().zip(expected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions() -> [Region; 3] {
        ["a", "b", "c"].map(|name| Region::new(name).expect("a valid region"))
    }

    #[test]
    fn p6_a_request_waits_for_the_nearest_replica_or_the_nearest_majority() {
        let [a, b, c] = regions();
        let trips = [(a.clone(), b.clone(), 75_000), (a, c.clone(), 165_000), (b, c, 232_000)].into_iter().collect();
        let distances = RegionDistances::new(&regions(), &trips);
        let sum = |set: &[usize], goal| (3.0 * distances.mean_latency(set, goal)).round();
        assert_eq!(sum(&[0, 1, 2], Goal::Majority), 75.0 + 75.0 + 165.0);
        assert_eq!(sum(&[0, 0, 1], Goal::Majority), 0.0 + 75.0 + 165.0);
        assert_eq!(sum(&[0, 1], Goal::FirstRead), 165.0);
    }

    #[test]
    fn p3_an_unmeasured_pair_counts_as_far() {
        let [a, b, _] = regions();
        let trips = [(a, b, 75_000)].into_iter().collect();
        assert_eq!(RegionDistances::new(&regions(), &trips).between(0, 2), 75.0);
        assert_eq!(RegionDistances::new(&regions(), &RoundTrips::default()).between(0, 2), FAR_MS);
    }
}
