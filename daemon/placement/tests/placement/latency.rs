//! Rules P3, P6 and P7 on nine regions with real round trips.

use std::collections::BTreeMap;

use isochrone_ident::{NodeId, Region, Slot};
use isochrone_placement::sample_regions::{self, NAMES};
use isochrone_placement::{Candidate, Capacity, Goal, RoundTrips, SlotTable, TableInputs, expected_latencies};

use crate::clusters::{cluster, lost_and_gained, node_of, region, without};

const GOALS: [Goal; 2] = [Goal::FirstRead, Goal::Majority];
const AMERICAS: [&str; 3] = ["us-east", "us-west", "sa-east"];
pub(crate) const EUROPE: [&str; 3] = ["eu-west", "eu-central", "eu-north"];
const ASIA_PACIFIC: [&str; 3] = ["ap-northeast", "ap-south", "ap-southeast"];

/// `each` nodes in each of the nine regions. Every `salt` gives them other ids.
pub(crate) fn nine(each: usize, salt: usize) -> Vec<Candidate> {
    let candidate = |region: usize, number: usize| Candidate {
        node: node_of(region, salt * 1000 + number),
        region: Region::new(NAMES[region]).expect("a valid region"),
        zone: None,
        capacity: Capacity::ONE,
    };
    (0..each).flat_map(|number| (0..9).map(move |region| candidate(region, number))).collect()
}

pub(crate) fn regions_of(candidates: &[Candidate]) -> BTreeMap<NodeId, Region> {
    candidates.iter().map(|candidate| (candidate.node, candidate.region.clone())).collect()
}

fn mean_ms(table: &SlotTable, candidates: &[Candidate], round_trips: &RoundTrips, goal: Goal) -> f64 {
    let expected = expected_latencies(table, 3, &regions_of(candidates), round_trips);
    let sum: f64 = expected.values().map(|of| if goal == Goal::FirstRead { of.first_read_ms } else { of.majority_ms }).sum();
    sum / expected.len() as f64
}

/// The least and the greatest load, in fair shares of equal nodes.
pub(crate) fn load_range(table: &SlotTable) -> (f64, f64) {
    let fair = 4096.0 * table.depth() as f64 / table.members().len() as f64;
    let shares = table.loads().into_iter().map(|load| f64::from(load) / fair);
    (shares.clone().fold(f64::MAX, f64::min), shares.fold(0.0, f64::max))
}

#[track_caller]
fn assert_meets_targets(table: &SlotTable, candidates: &[Candidate], goal: Goal) {
    let (target_ms, least, continents) = match goal {
        Goal::FirstRead => (55.0, 0.8, &[AMERICAS, EUROPE, ASIA_PACIFIC][..]),
        _ => (130.0, 0.4, &[EUROPE][..]),
    };
    let ms = mean_ms(table, candidates, &sample_regions::round_trips(9), goal);
    let (lightest, heaviest) = load_range(table);
    assert!(ms <= target_ms, "{goal:?}: {ms} ms");
    assert!(lightest >= least && heaviest <= 1.252, "{goal:?}: loads from {lightest} to {heaviest}");
    let regions = regions_of(candidates);
    for slot in Slot::all() {
        for continent in continents {
            assert!(table.replicas(slot).any(|node| continent.contains(&regions[&node].as_str())), "{goal:?}: {slot} misses {continent:?}");
        }
    }
}

#[test]
fn p3_nine_regions_reach_their_targets_within_the_load_cap() {
    let round_trips = sample_regions::round_trips(9);
    for (each, salt) in [(1, 0), (1, 1), (1, 2), (2, 3), (3, 4)] {
        let candidates = nine(each, salt);
        for goal in GOALS {
            let inputs = TableInputs::new(&candidates, 3, goal, &round_trips);
            let table = inputs.first_table();
            assert_meets_targets(&table, &candidates, goal);
            assert_eq!(inputs.improved(&table), None);
        }
    }
}

#[test]
fn p3_a_continent_of_small_nodes_gets_as_many_slots_as_their_caps_allow() {
    let round_trips = sample_regions::round_trips(9);
    for (goal, continent) in [(Goal::FirstRead, ASIA_PACIFIC), (Goal::Majority, EUROPE)] {
        let mut candidates = nine(1, 0);
        let mut small_nodes = Vec::new();
        for candidate in candidates.iter_mut().filter(|candidate| continent.contains(&candidate.region.as_str())) {
            candidate.capacity = Capacity::new(10).expect("in range");
            small_nodes.push(candidate.node);
        }
        let plain = TableInputs::new(&candidates, 3, goal, &RoundTrips::default()).first_table();
        let by_capacity: usize = small_nodes.iter().map(|node| plain.slots_of(*node).count()).sum();
        let inputs = TableInputs::new(&candidates, 3, goal, &round_trips);
        for table in [inputs.first_table(), inputs.rebalanced(&plain)] {
            let held: usize = small_nodes.iter().map(|node| table.slots_of(*node).count()).sum();
            let ratio = held as f64 / by_capacity as f64;
            assert!((1.15..1.35).contains(&ratio), "{goal:?}: {held} slots, and {by_capacity} by capacity alone");
            assert_eq!(inputs.improved(&table), None, "{goal:?}");
        }
    }
}

#[test]
fn p3_regions_that_join_one_by_one_reach_the_same_targets() {
    let round_trips = sample_regions::round_trips(9);
    for first in [0, 4, 8] {
        let mut candidates = nine(1, first);
        candidates.rotate_left(first);
        for goal in GOALS {
            let mut table = SlotTable::empty();
            for count in 1..=9 {
                table = TableInputs::new(&candidates[..count], 3, goal, &round_trips).rebalanced(&table);
            }
            assert_meets_targets(&table, &candidates, goal);
        }
    }
}

#[test]
fn p3_a_table_without_round_trips_is_improved_once() {
    let candidates = nine(1, 0);
    let round_trips = sample_regions::round_trips(9);
    for goal in GOALS {
        let plain = TableInputs::new(&candidates, 3, goal, &RoundTrips::default()).first_table();
        let inputs = TableInputs::new(&candidates, 3, goal, &round_trips);
        let improved = inputs.improved(&plain).expect("a plain ring is slow");
        assert_meets_targets(&improved, &candidates, goal);
        assert_eq!(inputs.improved(&improved), None);
    }
}

#[test]
fn p3_jitter_improves_nothing_and_a_slow_region_does() {
    let candidates = nine(1, 0);
    let round_trips = sample_regions::round_trips(9);
    let changed = |change: &dyn Fn(usize, &Region, &Region) -> i64| -> RoundTrips {
        let apply = |(index, (a, b, micros)): (usize, (&Region, &Region, u32))| {
            (a.clone(), b.clone(), (i64::from(micros) + change(index, a, b) * 1000) as u32)
        };
        round_trips.iter().enumerate().map(apply).collect()
    };
    for goal in GOALS {
        let table = TableInputs::new(&candidates, 3, goal, &round_trips).first_table();
        for salt in 0..4 {
            let jittered = changed(&|index, _, _| (node_of(index, salt).0 % 11) as i64 - 5);
            assert_eq!(TableInputs::new(&candidates, 3, goal, &jittered).improved(&table), None, "{goal:?} {salt}");
        }
        let slow = changed(&|_, a, b| if a.as_str() == "eu-west" || b.as_str() == "eu-west" { 200 } else { 0 });
        let next = TableInputs::new(&candidates, 3, goal, &slow).improved(&table).expect("a lasting change of routes");
        assert!(mean_ms(&next, &candidates, &slow, goal) < mean_ms(&table, &candidates, &slow, goal) - 2.0);
    }
}

#[test]
fn p7_a_removal_moves_only_the_removed_nodes_replicas() {
    let round_trips = sample_regions::round_trips(9);
    for (each, width) in [(1, 3), (2, 3), (1, 5)] {
        let candidates = nine(each, 0);
        for goal in GOALS {
            let whole = TableInputs::new(&candidates, width, goal, &round_trips).first_table();
            for lost in [0, 1, 8] {
                let left = without(&candidates, lost);
                let inputs = TableInputs::new(&left, width, goal, &round_trips);
                let repaired = inputs.repaired(&whole);
                let held = whole.slots_of(candidates[lost].node).count();
                assert_eq!(lost_and_gained(&whole, &repaired), (held, held));
                for slot in Slot::all() {
                    let mut pairs = whole.replicas(slot).zip(repaired.replicas(slot)).take(3);
                    assert!(
                        pairs.all(|(old, new)| old == new || old == candidates[lost].node),
                        "{goal:?} {width}: {slot} changed its order"
                    );
                }
                assert_eq!(inputs.repaired(&repaired), repaired, "removing a drained node moves nothing");
                let reviewed = inputs.improved(&repaired).unwrap_or(repaired);
                // A region's only node has a twentieth more than an equal share as its fair share. An overload of a twentieth moves nothing.
                assert!(load_range(&reviewed).1 <= 1.25 * 1.05 * 1.05, "{goal:?} {each} {width} {lost}: {:?}", load_range(&reviewed));
            }
        }
    }
}

#[test]
fn p7_a_new_node_moves_at_most_three_fair_shares() {
    let round_trips = sample_regions::round_trips(9);
    let candidates = nine(2, 0);
    for goal in GOALS {
        let inputs = TableInputs::new(&candidates, 3, goal, &round_trips);
        for (new, name) in NAMES.iter().enumerate() {
            let before = TableInputs::new(&without(&candidates, new), 3, goal, &round_trips).first_table();
            let after = inputs.rebalanced(&before);
            let (_, moved) = lost_and_gained(&before, &after);
            let fair_shares = moved as f64 / (3.0 * 4096.0 / 18.0);
            let most = if goal == Goal::FirstRead { 1.6 } else { 3.0 };
            assert!(fair_shares <= most, "{goal:?}, a node in {name}: {fair_shares}");
        }
    }
}

#[test]
fn p3_more_replicas_for_one_namespace_keep_the_first_three_near() {
    let candidates = nine(1, 0);
    let round_trips = sample_regions::round_trips(9);
    let three = TableInputs::new(&candidates, 3, Goal::FirstRead, &round_trips).first_table();
    let five = TableInputs::new(&candidates, 5, Goal::FirstRead, &round_trips).rebalanced(&three);
    let changed = Slot::all().filter(|&slot| five.replicas(slot).take(3).any(|node| !three.replicas(slot).contains(node))).count();
    assert!(changed < 100, "{changed} slots changed their first three replicas");
    assert!(load_range(&five).1 <= 1.252);
}

#[test]
fn p3_thirty_regions_beat_the_plain_ring() {
    let candidates = cluster(30, 1, 1, |_| 100);
    let on_a_grid = |a: usize, b: usize| ((a / 6).abs_diff(b / 6) + (a % 6).abs_diff(b % 6)) as u32 * 30_000;
    let round_trips = (0..30).flat_map(|a| (a..30).map(move |b| (region(a), region(b), on_a_grid(a, b)))).collect();
    for goal in GOALS {
        let plain = TableInputs::new(&candidates, 3, goal, &RoundTrips::default()).first_table();
        let table = TableInputs::new(&candidates, 3, goal, &round_trips).first_table();
        let ms = mean_ms(&table, &candidates, &round_trips, goal);
        let plain_ms = mean_ms(&plain, &candidates, &round_trips, goal);
        assert!(ms < plain_ms && load_range(&table).1 <= 1.252, "{goal:?}: {ms} ms, plain {plain_ms} ms, {:?}", load_range(&table));
    }
}

/// That is the case until an upgrade is finished.
#[test]
fn p7_without_round_trips_a_new_region_takes_only_its_share() {
    let candidates = nine(1, 0);
    let unknown = RoundTrips::default();
    for goal in GOALS {
        let before = TableInputs::new(&candidates[..8], 3, goal, &unknown).first_table();
        let after = TableInputs::new(&candidates, 3, goal, &unknown).rebalanced(&before);
        let (_, moved) = lost_and_gained(&before, &after);
        assert!(moved as f64 <= 1.1 * 3.0 * 4096.0 / 9.0, "{goal:?}: {moved}");
    }
}
