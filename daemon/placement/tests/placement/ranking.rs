//! Rules P2 and P6: properties of computed tables.

use std::collections::BTreeMap;

use crate::clusters::{cluster, region, round_trips_of_five};
use isochrone_ident::{NodeId, Region, Slot, Zone};
use isochrone_placement::{Candidate, Capacity, Class, RegionWeights, RoundTrips, SlotTable, WeightStep, compute};
use proptest::prelude::*;

type Place = (Region, Option<Zone>);

fn places(candidates: &[Candidate]) -> BTreeMap<NodeId, Place> {
    candidates.iter().map(|candidate| (candidate.node, (candidate.region.clone(), candidate.zone.clone()))).collect()
}

/// Whether no part could give a replica to another that has at least two fewer and a node to spare.
fn is_even<P: Ord>(taken: &BTreeMap<P, usize>, sizes: &BTreeMap<P, usize>) -> bool {
    let most = taken.values().copied().max().unwrap_or(0);
    sizes.iter().all(|(part, &size)| {
        let count = taken.get(part).copied().unwrap_or(0);
        count == size || count + 1 >= most
    })
}

fn count<P: Ord>(parts: impl Iterator<Item = P>) -> BTreeMap<P, usize> {
    let mut counts = BTreeMap::new();
    parts.for_each(|part| *counts.entry(part).or_insert(0) += 1);
    counts
}

fn is_spread(table: &SlotTable, candidates: &[Candidate]) -> bool {
    let places = places(candidates);
    let regions = count(places.values().map(|place| place.0.clone()));
    let slots = |slot: Slot| {
        let taken: Vec<&Place> = table.replicas(slot).map(|node| &places[&node]).collect();
        let zones_even = regions.keys().all(|region| {
            let within = |place: &&Place| place.0 == *region;
            is_even(&count(taken.iter().copied().filter(within)), &count(places.values().filter(within)))
        });
        zones_even && is_even(&count(taken.iter().map(|place| place.0.clone())), &regions)
    };
    Slot::all().all(slots)
}

fn any_cluster() -> impl Strategy<Value = Vec<Candidate>> {
    let node = (0..6_usize, 0..4_usize, 20..400_u32);
    proptest::collection::vec(node, 0..24).prop_map(|nodes| {
        let zone = |zone: usize| (zone > 0).then(|| Zone::new(&format!("zone-{zone}")).expect("a valid zone"));
        let candidate = |(n, (r, z, capacity))| Candidate {
            node: crate::clusters::node_of(r, n),
            region: region(r),
            zone: zone(z),
            capacity: Capacity::new(capacity).expect("in range"),
        };
        nodes.into_iter().enumerate().map(candidate).collect()
    })
}

fn any_weights() -> impl Strategy<Value = RegionWeights> {
    proptest::collection::vec(-4..=4_i8, 6)
        .prop_map(|steps| steps.into_iter().enumerate().map(|(r, step)| (region(r), WeightStep::new(step).expect("in range"))).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn p2_p6_replicas_are_distinct_spread_and_as_many_as_can_be(
        candidates in any_cluster(), weights in any_weights(), width in 1..=7_u8, strong: bool,
    ) {
        let round_trips = round_trips_of_five();
        let class = if strong { Class::Strong { round_trips: &round_trips } } else { Class::Eventual };
        let table = compute(&candidates, &weights, width, class);
        prop_assert_eq!(table.depth(), candidates.len().min(usize::from(width)));
        let parts = (table.width(), table.members().to_vec(), Slot::all().flat_map(|slot| table.replicas(slot)).collect::<Vec<_>>());
        let cells = parts.2.iter().map(|node| parts.1.binary_search(node).expect("a member") as u16).collect();
        prop_assert_eq!(SlotTable::from_parts(parts.0, parts.1, cells), Ok(table.clone()), "distinct, known, complete");
        prop_assert!(is_spread(&table, &candidates));
    }

    #[test]
    fn p2_the_order_of_the_candidates_does_not_matter(
        (candidates, shuffled) in any_cluster().prop_flat_map(|c| (Just(c.clone()), Just(c).prop_shuffle())), weights in any_weights(), width in 1..=7_u8,
    ) {
        let round_trips = round_trips_of_five();
        for class in [Class::Eventual, Class::Strong { round_trips: &round_trips }] {
            let (one, other) = (compute(&candidates, &weights, width, class), compute(&shuffled, &weights, width, class));
            prop_assert_eq!(one.digest(), other.digest());
            prop_assert_eq!(one, other);
        }
    }

    #[test]
    fn p2_no_node_of_an_even_cluster_is_above_its_cap(regions in 1..8_usize, zones in 1..3_usize, each in 1..6_usize, width in 1..=7_u8) {
        let nodes = zones * each;
        let candidates = cluster(regions, zones, nodes, |_| 100);
        let table = compute(&candidates, &RegionWeights::default(), width, Class::Eventual);
        let cap = (1.25 * 4096.0 * table.depth() as f64 / candidates.len() as f64).ceil().min(4096.0) as u32;
        prop_assert!(table.loads().into_iter().all(|load| load <= cap), "{:?} above {}", table.loads(), cap);
    }
}

/// Detects accidental changes to the ranking. Another platform's logarithm could in principle give another table, which is why nodes use
/// the council's table instead of recomputing it.
#[test]
fn p2_the_table_of_a_fixed_cluster_is_pinned() {
    let table = compute(&cluster(5, 2, 4, |n| 50 + n as u32 * 10), &RegionWeights::default(), 3, Class::Eventual);
    let first: Vec<usize> = table.replicas(Slot::of_hash(0)).map(|node| table.members().binary_search(&node).expect("a member")).collect();
    assert_eq!((first, table.digest()), (vec![2, 19, 7], 0xa0a11a7246a7a9f2));
}

#[test]
fn p2_load_follows_capacity_and_region_weight() {
    let candidates = cluster(10, 1, 2, |n| if n < 10 { 100 } else { 200 });
    let table = compute(&candidates, &RegionWeights::default(), 1, Class::Eventual);
    let load = |n: usize| table.slots_of(candidates[n].node).count() as f64;
    let (small, large) = ((0..10).map(load).sum::<f64>(), (10..20).map(load).sum::<f64>());
    assert!((large / small - 2.0).abs() < 0.15, "{small} {large}");
    let weights: RegionWeights = (0..5).map(|r| (region(r), WeightStep::NEAREST)).collect();
    let table = compute(&candidates, &weights, 1, Class::Eventual);
    let load = |n: usize| table.slots_of(candidates[n].node).count() as f64;
    let (near, far) = ((0..10).map(load).sum::<f64>(), (10..20).map(load).sum::<f64>());
    assert!((near / far - 1.0).abs() < 0.1, "twice the weight for half the capacity: {near} {far}");
}

#[test]
fn p2_a_tiny_cluster_has_short_sets_and_an_empty_one_has_empty_sets() {
    let one = compute(&cluster(1, 1, 1, |_| 1), &RegionWeights::default(), 3, Class::Eventual);
    assert!(Slot::all().all(|slot| one.replicas(slot).len() == 1));
    let none = compute(&[], &RegionWeights::default(), 3, Class::Strong { round_trips: &RoundTrips::default() });
    assert_eq!((none.width(), none.members().len(), none.replicas(Slot::of_hash(9)).len()), (3, 0, 0));
    let wide = compute(&cluster(3, 1, 3, |_| 100), &RegionWeights::default(), 200, Class::Eventual);
    assert_eq!(wide.width(), 7);
}

#[test]
fn p2_a_node_given_twice_counts_once() {
    let mut twice = cluster(3, 1, 2, |_| 100);
    twice.extend(cluster(3, 1, 2, |_| 300));
    let table = compute(&twice, &RegionWeights::default(), 3, Class::Eventual);
    assert_eq!(table, compute(&cluster(3, 1, 2, |_| 100), &RegionWeights::default(), 3, Class::Eventual));
}

/// The mean over slots and regions of the round trip to the nearest majority, in milliseconds.
fn quorum_ms(table: &SlotTable, candidates: &[Candidate], round_trips: &RoundTrips) -> f64 {
    let places = places(candidates);
    let regions = count(places.values().map(|place| place.0.clone()));
    let nearest = |slot: Slot, from: &Region| {
        let mut trips: Vec<u32> = table.replicas(slot).filter_map(|node| round_trips.between(from, &places[&node].0)).collect();
        trips.sort_unstable();
        f64::from(trips[trips.len() / 2]) / 1000.0
    };
    let sum: f64 = Slot::all().map(|slot| regions.keys().map(|from| nearest(slot, from)).sum::<f64>()).sum();
    sum / 4096.0 / regions.len() as f64
}

#[test]
fn p6_strong_slots_have_nearer_quorums_and_keep_their_caps() {
    let (candidates, round_trips) = (cluster(5, 1, 12, |_| 100), round_trips_of_five());
    let eventual = compute(&candidates, &RegionWeights::default(), 3, Class::Eventual);
    let strong = compute(&candidates, &RegionWeights::default(), 3, Class::Strong { round_trips: &round_trips });
    let (far, near) = (quorum_ms(&eventual, &candidates, &round_trips), quorum_ms(&strong, &candidates, &round_trips));
    assert!(near < far - 3.0, "{near} ms, and {far} ms by the ranking alone");
    assert!(strong.loads().into_iter().all(|load| load <= 256));
}

#[test]
fn p6_without_measurements_or_choice_the_ranking_decides() {
    for (regions, trips) in [(5, RoundTrips::default()), (3, round_trips_of_five())] {
        let candidates = cluster(regions, 1, 4, |_| 100);
        let strong = compute(&candidates, &RegionWeights::default(), 3, Class::Strong { round_trips: &trips });
        assert_eq!(strong, compute(&candidates, &RegionWeights::default(), 3, Class::Eventual));
    }
}
