//! Bugs that the default simulation has to find: in the proxies beside the nodes, and in reads long after a delete.

use isochrone_node::Mutation;
use isochrone_proxy::planted::PlantedBug;
use isochrone_simulator::shape::Shape;
use tests::faults::{Fault, Planned};
use tests::run::{Plan, run};
use tests::scenario::{pause, play};
use tests::violation::ViolationKind;

use crate::{TIME, at};

/// Four daemons with proxies, under these faults.
fn plan(faults: &[Planned]) -> Plan {
    Plan { shape: Some(Shape::of(4, 1, false, 1)), faults: Some(faults.to_vec()), ..Plan::with_proxies(1, TIME) }
}

#[track_caller]
fn assert_caught(bug: PlantedBug, plan: Plan, kind: ViolationKind) {
    let planted = std::thread::Builder::new().stack_size(8 << 20).spawn(move || bug.plant_during(|| run(&plan)));
    let found = planted.expect("a thread").join().expect("the simulator does not panic").violations;
    assert!(kind.is_among(&found), "{found:?}");
}

#[test]
fn u4_a_partitioned_proxy_that_keeps_its_lease_is_caught() {
    assert_caught(PlantedBug::LeaseNeverEnds, plan(&[at(2_000, 9_000, Fault::CutRegion { of: 2 })]), ViolationKind::PurgeUndone);
}

#[test]
fn u8_a_restart_that_empties_another_cache_is_caught() {
    let crash = |node| at(5_000, 500, Fault::Crash { node, after_writes: 0 });
    let faults = [at(3_000, 3_000, Fault::CutRegion { of: 2 }), crash(0), crash(1), crash(3)];
    assert_caught(PlantedBug::JournalNotKept, plan(&faults), ViolationKind::CacheEmptied);
}

#[test]
fn e7_a_leftover_that_is_served_after_the_replicas_have_dropped_the_tombstone_is_caught() {
    let is_caught = |bug, seed| {
        let planted = Plan { seed, shape: Some(Shape::of(5, 1, false, seed)), mutation: Some(bug), ..plan(&[]) };
        ViolationKind::Resurrection.is_among(&super::run_alone(planted).violations)
    };
    isochrone_pins::assert_caught(&[(Mutation::ServeLeftovers, 5)], 3..12, is_caught);
}

#[test]
fn i8_a_daemon_that_starts_without_a_replica_in_reach_has_the_deny_lists_that_it_last_read() {
    const LISTS: usize = 24;
    play(&Plan { shape: Some(Shape::of(4, 1, false, 1)), ..crate::scripted(None) }, async |s| {
        s.settle(4).await;
        s.settle_with_slots().await;
        let read_all = async |prefix: &'static str| {
            s.at(3, async move |node, _| {
                let peers = node.cache_parts(tests::cluster::CLUSTER_OPTIONS).expect("the store is readable").peers;
                futures_util::future::join_all((0..LISTS).map(|list| peers.read_set(&format!("data/{prefix}{list}")))).await
            })
            .await
        };
        for list in 0..LISTS {
            let json = [("content-type", "application/json")];
            assert_eq!(
                s.request(0, http::Method::POST, &format!("/v1/sets/data/{list}"), &json, r#"{"add": ["192.0.2.1"]}"#).await.status,
                200
            );
        }
        pause(1_000).await;
        let lists = vec![Some(vec![bytes::Bytes::from("192.0.2.1")]); LISTS];
        assert_eq!(read_all("").await, lists);

        s.cut(3, true);
        s.restart(3, true).await;
        assert_eq!(read_all("").await, lists);
        assert!(read_all("never-read-").await.contains(&None), "the daemon is no replica of some");
    });
}
