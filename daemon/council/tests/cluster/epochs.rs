//! When the leader of nine regions begins an epoch (P3, P7).

use std::time::Duration;

use isochrone_council::{ClusterState, Command};
use isochrone_ident::{Epoch, NodeId};
use isochrone_placement::sample_regions::{self, NAMES};
use isochrone_placement::{RoundTrips, expected_latencies, plan};
use tokio::time::sleep;

use crate::harness::{Cluster, TIMEOUT, member};

const MINUTE: Duration = Duration::from_secs(60);

async fn nine_regions(prepare: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = Cluster::new(24);
    prepare(&cluster);
    cluster.start(member(1, NAMES[0])).await.bootstrap("file".into(), 3).await.unwrap();
    for (node, region) in (2..).zip(&NAMES[1..]) {
        cluster.start(member(node, region)).await;
        cluster.join(node, 1).await;
    }
    cluster.until(1, |council| council.state().members.len() == 9).await;
    cluster.settle(1).await;
    cluster
}

fn first_read_ms(state: &ClusterState, round_trips: &RoundTrips) -> f64 {
    let regions = state.members.values().map(|member| (member.node, member.region.clone())).collect();
    let expected = expected_latencies(state.placement.eventual.current(), 3, &regions, round_trips);
    expected.values().map(|region| region.first_read_ms).sum::<f64>() / expected.len() as f64
}

/// The eventual epoch after `wait`, once its slots have moved.
async fn epoch_after(cluster: &Cluster, wait: Duration) -> Epoch {
    sleep(wait).await;
    cluster.settle(1).await;
    cluster.node(1).state().placement.eventual.epoch
}

fn changed(change_micros: impl Fn(usize, bool) -> u32) -> RoundTrips {
    let round_trips = sample_regions::round_trips(9);
    let changed = round_trips.iter().enumerate().map(|(index, (a, b, micros))| {
        (a.clone(), b.clone(), micros + change_micros(index, a.as_str() == "eu-west" || b.as_str() == "eu-west"))
    });
    changed.collect()
}

#[tokio::test(start_paused = true)]
async fn p3_only_a_lasting_change_of_routes_moves_slots() {
    let usual = sample_regions::round_trips(9);
    let cluster = nine_regions(|cluster| cluster.net.report(usual.clone())).await;
    let first = epoch_after(&cluster, Duration::ZERO).await;
    assert!(first_read_ms(&cluster.node(1).state(), &usual) < 55.0);

    for round in 0..7 {
        cluster.net.report(changed(|index, _| (index * 7 + round) as u32 % 10 * 1000));
        assert_eq!(epoch_after(&cluster, MINUTE).await, first, "jitter");
    }
    let detour = changed(|_, is_eu_west| if is_eu_west { 200_000 } else { 0 });
    for round_trips in [&detour, &usual, &detour] {
        cluster.net.report(round_trips.clone());
        assert_eq!(epoch_after(&cluster, 4 * MINUTE).await, first, "it has not lasted");
    }
    let before_ms = first_read_ms(&cluster.node(1).state(), &detour);
    let second = epoch_after(&cluster, 2 * MINUTE).await;
    assert!(second > first && first_read_ms(&cluster.node(1).state(), &detour) <= before_ms);
    assert_eq!(epoch_after(&cluster, 6 * MINUTE).await, second);
}

#[tokio::test(start_paused = true)]
async fn p3_round_trips_that_arrive_late_are_used_at_once() {
    let usual = sample_regions::round_trips(9);
    let cluster = nine_regions(|cluster| cluster.net.report(RoundTrips::default())).await;
    assert!(first_read_ms(&cluster.node(1).state(), &usual) > 60.0);
    cluster.net.report(usual.clone());
    epoch_after(&cluster, Duration::from_secs(15)).await;
    assert!(first_read_ms(&cluster.node(1).state(), &usual) < 55.0);
}

#[tokio::test(start_paused = true)]
async fn p3_nothing_moves_during_an_upgrade_or_while_a_member_is_down() {
    let usual = sample_regions::round_trips(9);
    let mut cluster = nine_regions(|cluster| {
        cluster.net.report(usual.clone());
        cluster.net.set_upgrading(true);
    })
    .await;
    let first = epoch_after(&cluster, Duration::ZERO).await;
    assert_eq!(epoch_after(&cluster, 6 * MINUTE).await, first);
    cluster.stop(9).await;
    cluster.net.set_upgrading(false);
    assert_eq!(epoch_after(&cluster, 6 * MINUTE).await, first);
    cluster.start(member(9, NAMES[8])).await;
    assert!(epoch_after(&cluster, 6 * MINUTE).await > first);
    assert!(first_read_ms(&cluster.node(1).state(), &usual) < 56.0);
}

#[tokio::test(start_paused = true)]
async fn p7_a_drain_moves_only_the_members_slots_and_its_removal_none() {
    let cluster = nine_regions(|cluster| cluster.net.report(sample_regions::round_trips(9))).await;
    let leaving = NodeId(2);
    let before = cluster.node(1).state();
    cluster.node(1).move_away(leaving, TIMEOUT).await.unwrap();
    cluster.until(1, |council| council.state().placement.eventual.is_moving()).await;
    let eventual = cluster.node(1).state().placement.eventual.clone();
    let moved = plan(eventual.current(), eventual.next().unwrap(), |_| (0, 0)).moved.slots;
    assert_eq!(moved, before.placement.eventual.current().slots_of(leaving).count() as u64);

    let slots = eventual.moving_slots().collect();
    let command = Command::Moved { class: isochrone_council::SlotClass::Eventual, from: eventual.epoch, slots };
    cluster.node(1).propose(command, TIMEOUT).await.unwrap();
    sleep(6 * MINUTE).await;
    let drained = cluster.node(1).state();
    assert!(drained.moved_away().contains(&leaving));
    cluster.node(1).remove_unplaced(leaving, TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let after = cluster.node(1).state();
    assert!(!after.placement.eventual.is_moving() && after.basis != drained.basis);
    assert_eq!(after.placement.eventual.current(), drained.placement.eventual.current());
    assert_eq!(after.placement.strong.current(), drained.placement.strong.current());
}
