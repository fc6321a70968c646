//! Rule P8: the tables of policies, on nine regions.

use std::collections::BTreeMap;

use isochrone_ident::{Namespace, Region, Slot};
use isochrone_placement::{Candidate, Demand, ExpectedLatency, Policy, SlotTable, TableInputs, expected_latencies, sample_regions};

use crate::latency::{EUROPE, load_range, nine, regions_of};

fn region(name: &str) -> Region {
    Region::new(name).expect("a valid region")
}

fn policy(regions: &[&str], replicas: Option<u8>, per_region: Option<u8>) -> Policy {
    let mut policy = Policy::default();
    policy.regions = regions.iter().copied().map(region).collect();
    policy.replicas = replicas;
    policy.per_region = per_region;
    policy
}

/// The table of a namespace after it has followed this demand.
fn followed(candidates: &[Candidate], requests: &[(&str, u8)], room: &[(&str, u8)]) -> (SlotTable, BTreeMap<Region, ExpectedLatency>) {
    let round_trips = sample_regions::round_trips(9);
    let mut policy = policy(&[], Some(3), None);
    policy.follows = Namespace::new("data").ok();
    let mut demand = Demand::default();
    demand.requests = requests.iter().map(|&(name, percent)| (region(name), percent)).collect();
    demand.room = room.iter().map(|&(name, percent)| (region(name), percent)).collect();
    let first = TableInputs::of_policy(candidates, &policy, &round_trips, None).first_table();
    let inputs = TableInputs::of_policy(candidates, &policy, &round_trips, Some(demand));
    let table = inputs.improved(&first).expect("a better table");
    assert_eq!(inputs.improved(&table), None, "it moves once");
    let expected = expected_latencies(&table, 3, &regions_of(candidates), &round_trips);
    (table, expected)
}

#[test]
fn p8_every_slot_has_the_regions_and_the_counts_of_its_policy() {
    let candidates = nine(3, 0);
    let regions = regions_of(&candidates);
    let round_trips = sample_regions::round_trips(9);
    for (policy, expected) in [
        (policy(&EUROPE, Some(2), None), vec![1; 2]),
        (policy(&EUROPE[..1], Some(3), None), vec![3]),
        (policy(&EUROPE, None, Some(2)), vec![2; 3]),
        (policy(&[], None, Some(1)), vec![1; 9]),
        (policy(&[], Some(6), Some(2)), vec![2; 3]),
        (policy(&[], Some(8), None), vec![1; 8]),
    ] {
        assert_eq!(policy.check(&candidates), Ok(()));
        let table = TableInputs::of_policy(&candidates, &policy, &round_trips, None).first_table();
        for slot in Slot::all() {
            let mut counts: BTreeMap<&Region, usize> = BTreeMap::new();
            table.replicas(slot).for_each(|node| *counts.entry(&regions[&node]).or_default() += 1);
            assert!(policy.regions.is_empty() || counts.keys().all(|region| policy.regions.contains(*region)), "{policy}: {counts:?}");
            assert_eq!(Vec::from_iter(counts.into_values()), expected, "{policy}");
        }
        assert!(load_range(&table).1 <= 1.26, "{policy}: {:?}", load_range(&table));
    }
}

#[test]
fn p8_a_table_follows_its_traffic_to_the_best_three_regions() {
    for each in [1, 2] {
        let candidates = nine(each, 0);
        let (_, expected) = followed(&candidates, &[("eu-west", 60), ("eu-central", 30), ("eu-north", 10)], &[]);
        let mean = |figure: fn(&ExpectedLatency) -> f64| EUROPE.iter().map(|name| figure(&expected[&region(name)])).sum::<f64>() / 3.0;
        assert!(mean(|of| of.first_read_ms) <= 5.0 && mean(|of| of.majority_ms) <= 30.0, "{expected:?}");
        let sydney = followed(&candidates, &[("ap-southeast", 100)], &[]).1[&region("ap-southeast")];
        assert!(sydney.first_read_ms < 1.0 && sydney.majority_ms < 106.0, "{sydney:?}");
    }
}

#[test]
fn p8_a_region_gets_no_more_than_it_has_space_for() {
    let (_, expected) = followed(&nine(1, 0), &[("eu-west", 100)], &[("eu-west", 40)]);
    let share = expected[&region("eu-west")].local_share;
    assert!((0.3..=0.41).contains(&share), "{expected:?}");
}
