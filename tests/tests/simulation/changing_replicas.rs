//! Daemons that gain slots, or have records of slots that are not theirs (C5, C9, E7, R2).

use std::time::Duration;

use futures_util::future::{join, join_all};
use http::Method;
use isochrone_edge::{DepartureOrder, LifecycleOperator, Operator};
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, DATA};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::full_caches::send;
use crate::scripted;

fn two_per_region(mutation: Option<Mutation>) -> Plan {
    Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }
}

/// Daemon 0 leaves its slots to its neighbour 3, or takes them back.
pub(super) async fn order_departure(s: &Scenario, order: DepartureOrder) {
    let leaving = s.world.shape.nodes[0].node;
    s.at(0, async move |node, _| node.departure(leaving, order).await).await.expect("it is accepted");
}

/// Daemon 3 keeps writes that it accepted for its neighbour 0, after the replicas have collected their deletes. Returns whether any of
/// those keys exists after `event`, without and with the planted bug.
fn resurrected_by(event: impl AsyncFn(&Scenario) + Copy + 'static) -> [bool; 2] {
    [None, Some(Mutation::ForgetStableTime)].map(|mutation| {
        let tune: fn(&mut NodeOptions) = |options| options.sweep.1 = 0;
        let plan = Plan { tune: Some(tune), ..two_per_region(mutation) };
        play(&plan, async move |s| {
            s.settle_with_slots().await;
            let keys = Vec::from_iter((0..20).map(|key| format!("page{key}")));
            for key in &keys {
                s.request(3, Method::PUT, &format!("/v1/kv/cache/{key}"), &[], "old").await;
            }
            pause(1_000).await;
            assert_eq!(send(&s, 1, CACHE, &format!("DEL {}", keys.join(" "))).await, "20");
            pause(12_000).await;
            event(&s).await;
            pause(12_000).await;
            send(&s, 3, CACHE, &format!("EXISTS {}", keys.join(" "))).await != "0"
        })
    })
}

#[test]
fn e7_a_recovery_takes_no_deleted_key_from_a_daemon_that_is_no_replica() {
    let crash = async |s: &Scenario| drop(join_all([0, 3].map(|daemon| s.restart(daemon, true))).await);
    assert_eq!(resurrected_by(crash), [false, true]);
}

/// Daemon 5 is away, so the stable time stays zero after the restarts.
#[test]
fn e7_a_new_replica_drops_its_deleted_keys_although_it_and_its_source_have_restarted() {
    let take_over = async |s: &Scenario| {
        s.stop(5).await;
        for daemon in [0, 3] {
            s.stop(daemon).await;
            s.restart(daemon, true).await;
            pause(5_000).await;
        }
        order_departure(s, DepartureOrder::Begin).await;
    };
    assert_eq!(resurrected_by(take_over), [false, true]);
}

#[test]
fn c5_a_daemon_that_restarts_in_a_partition_deletes_the_old_members_of_a_set_that_it_cannot_read() {
    let is_deleted = |mutation| {
        play(&two_per_region(mutation), async |s| {
            s.settle_with_slots().await;
            let tags = Vec::from_iter((0..12).map(|tag| format!("tag{tag}")));
            for tag in &tags {
                send(&s, 1, DATA, &format!("SADD {tag} old")).await;
            }
            pause(12_000).await;
            s.stop(3).await;
            s.cut(0, true);
            s.restart(0, true).await;
            pause(15_000).await;
            for tag in &tags {
                send(&s, 0, DATA, &format!("DEL {tag}")).await;
            }
            s.cut(0, false);
            pause(15_000).await;
            send(&s, 1, DATA, &format!("EXISTS {}", tags.join(" "))).await == "0"
        })
    };
    assert_eq!([None, Some(Mutation::ForgetStableTime)].map(is_deleted), [true, false]);
}

/// Daemon 3 has the slots of its neighbour 0 twice. In between, keys are deleted and begun again, and hashes drop their removed fields.
#[test]
fn r2_a_former_replica_brings_back_no_part_of_a_key_that_is_being_edited() {
    const KEYS: usize = 24;
    async fn for_each_key(s: &Scenario, daemon: usize, database: u32, command: &str) -> Vec<String> {
        join_all((0..KEYS).map(async |key| send(s, daemon, database, &command.replace('#', &key.to_string())).await)).await
    }
    let are_right = |mutation| {
        // Only the first three daemons sweep. The simulator gives them 512 slots per step, and the others fewer.
        let tune: fn(&mut NodeOptions) = |options| {
            if options.sweep.1 < 512 {
                options.sweep.1 = 0;
            }
        };
        let plan = Plan { tune: Some(tune), ..two_per_region(mutation) };
        play(&plan, async |s| {
            s.settle_with_slots().await;
            let fields = Vec::from_iter((0..40).map(|field| format!("f{field}")));
            for_each_key(&s, 0, CACHE, &format!("HSET pruned# new 1 {} 1", fields.join(" 1 "))).await;
            for_each_key(&s, 0, DATA, "HSET hash# old 1").await;
            for_each_key(&s, 0, DATA, "SET count# 100 EX 900").await;
            order_departure(&s, DepartureOrder::Begin).await;
            while s.at(0, async |node, _| node.status().placement.slots_moving).await == 0 {
                pause(10).await;
            }
            order_departure(&s, DepartureOrder::Cancel).await;
            pause(15_000).await;
            for_each_key(&s, 0, CACHE, &format!("HDEL pruned# {}", fields.join(" "))).await;
            for_each_key(&s, 0, DATA, "DEL hash# count#").await;
            pause(12_000).await;
            for_each_key(&s, 0, DATA, "HSET hash# new 1").await;
            for_each_key(&s, 0, DATA, "INCR count#").await;
            order_departure(&s, DepartureOrder::Begin).await;
            for round in 0..150 {
                for_each_key(&s, 1, CACHE, &format!("HSET pruned# new {round}")).await;
                pause(20).await;
            }
            pause(8_000).await;
            let expected = [(CACHE, "HLEN pruned#", "1"), (DATA, "HLEN hash#", "1"), (DATA, "GET count#", "1"), (DATA, "TTL count#", "-1")];
            join_all(expected.map(async |(database, command, reply)| for_each_key(&s, 3, database, command).await == [reply; KEYS])).await
        })
    };
    assert_eq!([None, Some(Mutation::KeepOutdatedParts)].map(are_right), [[true; 4], [false; 4]]);
}

/// Daemon 3 takes over the slots of its neighbour 0. Its disk is slow, so the uses in its replication streams wait behind durable writes.
#[test]
fn c9_a_new_replica_whose_streams_lag_keeps_the_hot_keys_that_it_fetches() {
    let lost = |mutation| {
        play(&two_per_region(mutation), async |s| {
            lock(&s.world.budgets).insert(3, (128 << 10, 1 << 20));
            s.settle_with_slots().await;
            let keys = Vec::from_iter((0..24).map(|key| format!("hot{key}")));
            let read = format!("MGET {}", keys.join(" "));
            // Keys that are smaller than the others would get more passes.
            for key in &keys {
                send(&s, 1, CACHE, &format!("SET {key} {}", "x".repeat(3_000))).await;
            }
            for key in 0..200 {
                send(&s, 2, CACHE, &read).await;
                send(&s, 1, CACHE, &format!("SET cold{key} {}", "x".repeat(3_000))).await;
                pause(50).await;
            }
            assert!(!send(&s, 2, CACHE, &read).await.contains("nil"));
            lock(&s.world.disks)[3].store.slow_syncs(Duration::from_millis(500));
            let write = async |daemon: usize| {
                for key in 0..600 {
                    s.request(daemon, Method::PUT, &format!("/v1/kv/data/key{key}"), &[], "1").await;
                    pause(10).await;
                }
            };
            let leave = async {
                pause(6_000).await;
                order_departure(&s, DepartureOrder::Begin).await;
            };
            join(join_all([0, 1, 2, 4, 5].map(write)), leave).await;
            lock(&s.world.disks)[3].store.slow_syncs(Duration::ZERO);
            pause(10_000).await;
            send(&s, 2, CACHE, &read).await.matches("nil").count()
        })
    };
    assert_eq!(lost(None), 0);
    assert_ne!(lost(Some(Mutation::FetchWithoutUses)), 0);
}

/// Daemon 3 takes over more hot keys than fit. Most are no longer used, and another region keeps reading the rest.
///
/// All have the most credits, so its first burst of evictions can only go by age. The later ones must go by the new reads.
#[test]
fn c9_a_new_replica_that_must_evict_hot_keys_keeps_those_that_are_still_read() {
    let tune: fn(&mut NodeOptions) = |options| {
        options.page_bytes = 4 << 10;
        options.move_bytes_per_second = 16 << 10;
    };
    let lost = |mutation| {
        play(&Plan { tune: Some(tune), ..two_per_region(mutation) }, async |s| {
            lock(&s.world.budgets).insert(3, (128 << 10, 1 << 20));
            s.settle_with_slots().await;
            for _ in 0..7 {
                for key in 0..180 {
                    send(&s, 1, CACHE, &format!("SET key{key} {}", "x".repeat(1_000))).await;
                }
                pause(200).await;
            }
            // What is still in the operation log would reach the new replica in one burst.
            pause(5_000).await;
            // The first burst makes space for one page of each concurrent fetch. That takes its oldest keys, up to about key80.
            let read = format!("MGET {}", Vec::from_iter((100..130).map(|key| format!("key{key}"))).join(" "));
            assert!(!send(&s, 2, CACHE, &read).await.contains("nil"));
            let keep_reading = async {
                for _ in 0..400 {
                    send(&s, 2, CACHE, &read).await;
                    pause(50).await;
                }
            };
            join(keep_reading, order_departure(&s, DepartureOrder::Begin)).await;
            assert_ne!(send(&s, 2, CACHE, "DBSIZE").await, "180");
            send(&s, 2, CACHE, &read).await.matches("nil").count()
        })
    };
    let [kept, planted] = [None, Some(Mutation::SlowUsesInMove)].map(lost);
    assert!(kept == 0 && planted > 0, "{kept} were lost, and {planted} with the planted bug");
}
