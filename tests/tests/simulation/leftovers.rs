//! More daemons than replicas: a non-replica serves a write that it has accepted until that is delivered (E5), and never afterwards (E7).

use std::time::Duration;

use http::Method;
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::elapsed;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::scripted;

const KEYS: usize = 60;
const LATE: usize = 3;
const SWEEP_MS: u64 = 8_000;

/// Four daemons that start at different times, so that their sweeps of 8 s are out of step.
fn plan(mutation: Option<Mutation>) -> Plan {
    let tune: fn(&mut NodeOptions) = |options| options.sweep = (Duration::from_millis(SWEEP_MS / 64), 64);
    Plan { shape: Some(Shape::of(4, 1, false, 1)), tune: Some(tune), ..scripted(mutation) }
}

/// Counts how often any daemon returns a key, in reads and listings over two sweeps.
async fn sightings(s: &Scenario) -> usize {
    let mut count = 0;
    for _ in 0..8 {
        for (daemon, ns) in (0..4).flat_map(|daemon| [(daemon, "data"), (daemon, "cache")]) {
            let read = async |key| s.value(daemon, &format!("{ns}/{key}")).await;
            count += futures_util::future::join_all((0..KEYS).map(read)).await.iter().filter(|value| *value != "404").count();
            count += usize::from(!s.request(daemon, Method::GET, &format!("/v1/kv/{ns}"), &[], "").await.body.is_empty());
        }
        pause(500).await;
    }
    count
}

#[test]
fn e7_deleted_and_expired_keys_stay_gone_at_a_daemon_that_accepted_them_and_is_no_replica() {
    let seen = |mutation| {
        play(&plan(mutation), async |s| {
            s.settle(4).await;
            // Half a sweep after the others, however long the cluster took to form.
            pause(SWEEP_MS - (elapsed().as_millis() as u64 + SWEEP_MS / 2) % SWEEP_MS).await;
            s.restart(LATE, true).await;
            pause(500).await;
            s.settle(4).await;
            let names = || (0..KEYS).flat_map(|key| ["data", "cache"].map(|ns| (key, format!("{ns}/{key}"))));
            for (key, name) in names() {
                assert_eq!(s.put(key % 4, &name, "old").await, 204);
            }
            pause(300).await;
            for (key, name) in names() {
                let (method, query) = if key % 3 == 0 { (Method::PUT, "?ttl=1s") } else { (Method::DELETE, "") };
                assert_eq!(s.request((key + 1) % 4, method, &format!("/v1/kv/{name}{query}"), &[], "").await.status, 204);
            }
            pause(2_000).await;
            sightings(&s).await
        })
    };
    assert_eq!(seen(None), 0);
    assert!(seen(Some(Mutation::ServeLeftovers)) > 0);
}

#[test]
fn e5_a_quorum_read_does_not_miss_a_write_that_its_daemon_has_yet_to_deliver() {
    let misses = |mutation| {
        // One write is delivered per round trip, so the reads overtake them.
        let tune: fn(&mut NodeOptions) = |options| {
            options.window = 1;
            options.batch_bytes = 1_000;
        };
        play(&Plan { tune: Some(tune), ..plan(mutation) }, async |s| {
            s.settle(4).await;
            s.settle_with_slots().await;
            let value = "x".repeat(1_000);
            let write_and_read = async |key: usize| {
                assert_eq!(s.put(key % 4, &format!("data/{key}"), &value).await, 204);
                s.value(key % 4, &format!("data/{key}?consistency=quorum")).await
            };
            let reads = futures_util::future::join_all((0..KEYS).map(write_and_read)).await;
            reads.iter().filter(|read| *read == "404").count()
        })
    };
    assert_eq!(misses(None), 0);
    assert!(misses(Some(Mutation::QuorumIgnoresOwnWrite)) > 0);
}
