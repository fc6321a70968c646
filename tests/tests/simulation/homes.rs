//! The homes of Redis keys while daemons stall, restart and join (rules C3, C6 and R3).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use isochrone_edge::{DepartureOrder, LifecycleOperator, Operator};
use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, Connection, DATA, PAIR, Reply};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use crate::full_caches::send;
use crate::scripted;

/// Daemon 2 has no replica of some keys. Their home acknowledges its writes, and is partitioned before the other replica has them.
#[test]
fn r3_a_read_waits_for_the_write_at_a_silent_home_until_that_is_declared_dead() {
    let old_values = |mutation, partition_ms: u64| {
        // A read copy would have the new value.
        let plan = Plan { cluster_file: CLUSTER_FILE, tune: Some(|options| options.copies.bytes = 0), ..scripted(mutation) };
        play(&plan, async move |s| {
            s.settle_with_slots().await;
            s.set_delay([0, 2], Duration::from_millis(1));
            pause(10_000).await;
            let keys = Vec::from_iter((0..30).map(|key| format!("key{key}")));
            join_all(keys.iter().map(async |key| send(&s, 2, PAIR, &format!("SET {key} old")).await)).await;
            pause(2_000).await;
            lock(&s.world.net).cut(0, 1, true);
            join_all(keys.iter().map(async |key| send(&s, 2, PAIR, &format!("SET {key} new")).await)).await;
            s.cut(0, true);
            pause(1_300).await;
            let heal = async {
                pause(partition_ms - 1_300).await;
                s.cut(0, false);
            };
            let (values, ()) = join(join_all(keys.iter().map(async |key| send(&s, 2, PAIR, &format!("GET {key}")).await)), heal).await;
            assert!(values.iter().all(|value| ["old", "new"].contains(&value.as_str())), "{values:?}");
            values.iter().filter(|value| *value == "old").count()
        })
    };
    assert_eq!(old_values(None, 2_000), 0);
    assert!(old_values(Some(Mutation::ReadPastSilentHome), 2_000) > 0);
    assert!(old_values(None, 20_000) > 0, "a partition does not fail the reads");
}

/// One daemon has no replica of the key, and forwards more at once than the home admits.
#[test]
fn r4_writes_wait_for_a_home_that_has_no_memory_for_them() {
    play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        // A pipeline is forwarded as one call, here of about 1 MB.
        let commands = vec![format!("SETRANGE key 0 {}", "x".repeat(60_000)); 16];
        for daemon in 0..3 {
            let pipelines = (0..30).map(|_| {
                let commands = commands.clone();
                s.at(daemon, async move |node, _| Connection::open(&node).pipeline(PAIR, &commands).await)
            });
            let replies = Vec::from_iter(join_all(pipelines).await.iter().flatten().map(Reply::to_string));
            assert!(replies.iter().all(|reply| reply == "60000"), "at {daemon}: {:?}", BTreeSet::from_iter(replies));
        }
    });
}

/// Daemon 2 forwards the transactions on some keys, and they arrive before its earlier writes are replicated.
#[test]
fn r3_a_listing_in_a_transaction_has_the_previous_write_of_its_client() {
    let missed = |mutation| {
        play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            let mut missed = 0;
            for number in 0..40 {
                let commands =
                    ["SET first# v", "MULTI", "SET second# v", "KEYS first#", "EXEC"].map(|text| text.replace('#', &number.to_string()));
                let replies = s.at(2, async move |node, _| Connection::open(&node).pipeline(PAIR, &commands).await).await;
                missed += usize::from(!replies[4].to_string().contains("first"));
            }
            missed
        })
    };
    assert_eq!(missed(None), 0);
    assert!(missed(Some(Mutation::ListAtHome)) > 0);
}

/// Daemon 0 is the only replica of some keys, and responds slowly after its restart. Meanwhile daemon 1 invalidates the copies that
/// daemon 2 would fall back on.
#[test]
fn c3_a_read_whose_copy_is_invalidated_waits_for_the_restarting_replica() {
    const SOLO: &str = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n";
    let failures = |mutation| {
        play(&Plan { cluster_file: SOLO, ..scripted(mutation) }, async |s| {
            s.settle(3).await;
            s.set_delay([0, 2], Duration::from_millis(1));
            s.set_delay([1, 2], Duration::from_millis(10));
            pause(10_000).await;
            let keys = Vec::from_iter((0..30).map(|key| format!("solo/{key}")));
            join_all(keys.iter().map(|key| s.put(0, key, "old"))).await;
            for _ in 0..3 {
                pause(2_000).await;
                join_all(keys.iter().map(|key| s.value(2, key))).await;
            }
            s.stop(0).await;
            // It stays in its startup while it waits for this connection.
            lock(&s.world.net).cut(0, 1, true);
            s.restart(0, true).await;
            pause(300).await;
            s.set_delay([0, 2], Duration::from_millis(200));
            let reads = join_all(keys.iter().map(|key| s.value(2, key)));
            let (values, _) = join(reads, join_all(keys.iter().map(|key| s.put(1, key, "new")))).await;
            values.iter().filter(|value| !["old", "new"].contains(&value.as_str())).count()
        })
    };
    assert_eq!(failures(None), 0);
    assert!(failures(Some(Mutation::RelyOnLostCopy)) > 0);
}

/// Daemon 0 takes over from its neighbour 3, and receives another region's writes later than that one.
#[test]
fn c3_a_region_reads_no_older_value_when_a_home_moves() {
    let goes_back = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            for writer in [1, 4] {
                s.set_delay([0, writer], Duration::from_millis(300));
            }
            let leaving = s.world.shape.nodes[3].node;
            s.at(3, async move |node, _| node.departure(leaving, DepartureOrder::Begin).await).await.expect("it begins");
            let epoch = async || s.at(0, async |node, _| node.status().placement.epoch_eventual).await;
            let first_epoch = epoch().await;
            let mut seen = [0; 8];
            let mut rounds_after_move = 0;
            while rounds_after_move < 10 {
                for (key, seen) in seen.iter_mut().enumerate() {
                    send(&s, 1, CACHE, &format!("INCR count{key}")).await;
                    let count = send(&s, 0, CACHE, &format!("GET count{key}")).await.parse().unwrap_or(0);
                    if count < std::mem::replace(seen, count) {
                        return true;
                    }
                }
                rounds_after_move += u32::from(epoch().await > first_epoch);
            }
            false
        })
    };
    assert_eq!([None, Some(Mutation::MoveWithoutHandOver)].map(goes_back), [false, true]);
}

/// Daemon 3 holds locks at its neighbour 0 for most of the time, also when that one learns of the new placement.
#[test]
fn c3_a_transaction_that_holds_locks_commits_although_its_home_moves() {
    let errors = |mutation, is_removed: bool| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async move |s| {
            s.settle_with_slots().await;
            s.set_delay([0, 3], Duration::from_millis(50));
            let leaving = s.world.shape.nodes[0].node;
            let leave = async {
                if is_removed {
                    s.at(3, async move |node, _| node.remove_member(leaving, false).await).await.expect("it is removed");
                } else {
                    s.at(0, async move |node, _| node.departure(leaving, DepartureOrder::Begin).await).await.expect("it begins");
                }
            };
            let epoch = async || s.at(3, async |node, _| node.status().placement.epoch_eventual).await;
            let first_epoch = epoch().await;
            let client = async |client: u64| {
                pause(client * 25).await;
                let mut errors = Vec::new();
                while epoch().await == first_epoch {
                    let commands = Vec::from_iter((0..6).map(|key| format!("INCR count{client}.{key}")));
                    let reply = s.at(3, async move |node, _| Connection::open(&node).transaction(DATA, &commands).await).await;
                    errors.extend(Some(format!("{reply:?}")).filter(|reply| reply.contains("Error")));
                }
                errors
            };
            join(leave, join_all((0..8).map(client))).await.1.concat()
        })
    };
    assert_eq!([errors(None, false), errors(None, true)].concat(), [""; 0]);
    assert!(!errors(Some(Mutation::CommitInLatestView), false).is_empty());
}

/// While daemon 0 is down, each transaction of its neighbour 3 holds its locks for a round trip to another region. So they queue for longer
/// than daemon 0 waits for them when it returns.
#[test]
fn c3_transactions_that_queue_at_a_stand_in_do_not_commit_beside_the_home_that_has_returned() {
    let duplicates = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            s.stop(0).await;
            let transaction = async |_| {
                let commands = Vec::from_iter((0..6).map(|key| format!("INCR count{key}")));
                let reply = s.at(3, async move |node, _| Connection::open(&node).transaction(DATA, &commands).await).await;
                let Reply::Array(counts) = reply else { return Vec::new() };
                Vec::from_iter(counts.iter().map(Reply::to_string).enumerate())
            };
            let counter = async |key| {
                pause(2_000).await;
                let mut counts = Vec::new();
                for _ in 0..100 {
                    counts.push((key, send(&s, 3, DATA, &format!("INCR count{key}")).await));
                    pause(30).await;
                }
                counts
            };
            let (queued, (), later) = join3(join_all((0..50).map(transaction)), s.restart(0, true), join_all((0..6).map(counter))).await;
            let counts = Vec::from_iter([queued, later].concat().concat().into_iter().filter(|(_, count)| count.parse::<u64>().is_ok()));
            counts.len() - BTreeSet::from_iter(&counts).len()
        })
    };
    assert_eq!(duplicates(None), 0);
    assert!(duplicates(Some(Mutation::CommitAtStandIn)) > 0);
}

/// Some keys have no replica in the region of daemons 2 and 5, which disagree about the nearest other region.
#[test]
fn c6_the_daemons_of_a_region_without_a_replica_use_the_same_home() {
    let duplicates = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            for replica in [1, 4] {
                s.set_delay([5, replica], Duration::from_millis(70));
            }
            s.settle_with_slots().await;
            let mut count = 0;
            for key in 0..30 {
                let command = format!("INCR count{key}");
                let replies = join_all([2, 5].map(|daemon| send(&s, daemon, PAIR, &command))).await;
                count += usize::from(replies[0] == replies[1]);
            }
            count
        })
    };
    assert_eq!(duplicates(None), 0);
    assert!(duplicates(Some(Mutation::NearestStandIn)) > 0);
}

/// Daemons 2 and 5 share a region without a replica of some keys. The other two regions are far from each other.
#[test]
fn r3_a_region_without_a_replica_reads_its_writes_at_either_daemon_and_counts_on_after_its_home_returns() {
    let errors = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            for between in [[0, 1], [0, 4], [3, 1], [3, 4]] {
                s.set_delay(between, Duration::from_millis(400));
            }
            pause(3_000).await;
            let for_all_keys = async |daemon, command: &str| {
                let replies = join_all((0..30).map(async |key| send(&s, daemon, PAIR, &format!("{command} count{key}")).await)).await;
                Vec::from_iter(replies.iter().map(|reply| reply.parse().unwrap_or(0)))
            };
            for_all_keys(2, "INCR").await;
            let old_reads = for_all_keys(5, "GET").await.iter().filter(|count| **count != 1).count();
            pause(2_000).await;
            s.cut(0, true);
            pause(3_000).await;
            let mut wrong_counts = 0;
            for round in 2..20 {
                s.cut(0, round < 6);
                wrong_counts += for_all_keys([2, 5][round % 2], "INCR").await.iter().filter(|count| **count != round).count();
            }
            [old_reads, wrong_counts]
        })
    };
    assert_eq!(errors(None), [0, 0]);
    let with_bug = errors(Some(Mutation::HideForwardedWrites));
    assert!(!with_bug.contains(&0), "{with_bug:?}");
}

/// Increments 30 counters at once, and returns how many did not reach the expected count.
async fn miscounts(s: &Scenario, daemon: usize, expected: usize) -> usize {
    let replies = join_all((0..30).map(async |key| send(s, daemon, PAIR, &format!("INCR count{key}")).await)).await;
    replies.iter().filter(|reply| reply.parse() != Ok(expected)).count()
}

/// The region of daemons 2 and 5 has no replica of some keys, and uses daemon 3 for them. That one leaves, and its writes travel slowly.
#[test]
fn c3_a_region_without_a_replica_counts_on_when_its_stand_in_leaves() {
    let errors = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            for replica in [0, 1, 4] {
                s.set_delay([3, replica], Duration::from_millis(400));
            }
            pause(5_000).await;
            let epoch = async || s.at(2, async |node, _| node.status().placement.epoch_eventual).await;
            let first_epoch = epoch().await;
            let leaving = s.world.shape.nodes[3].node;
            s.at(3, async move |node, _| node.departure(leaving, DepartureOrder::Begin).await).await.expect("it begins");
            let mut errors = 0;
            let mut round = 0;
            let mut rounds_after_move = 0;
            while rounds_after_move < 20 {
                round += 1;
                errors += miscounts(&s, [2, 5][round % 2], round).await;
                rounds_after_move += u32::from(epoch().await > first_epoch);
            }
            errors
        })
    };
    assert_eq!(errors(None), 0);
    assert!(errors(Some(Mutation::MoveWithoutHandOver)) > 0);
}

/// Daemon 2 reports the writes that leave its region to its neighbour 5, which has just gone silent.
#[test]
fn r3_a_silent_neighbour_does_not_fail_the_writes_that_leave_the_region() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        let mut remote = Vec::new();
        for command in (0..30).map(|key| format!("INCR count{key}")) {
            let began = Instant::now();
            send(&s, 2, PAIR, &command).await;
            if began.elapsed() > Duration::from_millis(100) {
                remote.push(command);
            }
        }
        assert!(!remote.is_empty());
        s.cut(5, true);
        for (count, limit_ms) in [("2", 2_000), ("3", 400)] {
            let began = Instant::now();
            assert_eq!(join_all(remote.iter().map(|command| send(&s, 2, PAIR, command))).await, vec![count; remote.len()]);
            assert!(began.elapsed() < Duration::from_millis(limit_ms), "{:?}", began.elapsed());
        }
    });
}

#[test]
fn c9_the_removal_of_a_silent_home_moves_no_slot_until_its_connection_has_ended() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        let epoch = async || s.at(0, async |node, _| node.status().placement.epoch_eventual).await;
        let first_epoch = epoch().await;
        let home = s.world.shape.nodes[3].node;
        s.cut(3, true);
        pause(1_100).await;
        let check = async {
            pause(700).await;
            assert_eq!(epoch().await, first_epoch);
            assert_eq!(s.at(0, async |node, _| node.status().placement.slots_moving).await, 0);
        };
        join(s.at(0, async move |node, _| node.remove_member(home, false).await), check).await.0.expect("it is removed");
    });
}

/// Its time would decide at the keys' homes what has expired, and would become their versions.
#[test]
fn e4_a_daemon_with_a_wrong_clock_coordinates_no_write_at_other_homes() {
    let plan = Plan { shape: Some(Shape::of(5, 1, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) };
    play(&plan, async |s| {
        s.settle_with_slots().await;
        let keys = crate::remote_keys::keys_where(&s, "pair", 8, |replicas| !replicas.contains(&4)).await;
        for key in &keys {
            send(&s, 0, PAIR, &format!("SET {key} 5 EX 600")).await;
        }
        s.set_clock(4, 3_600_000);
        s.restart(4, true).await;
        pause(5_000).await;
        let increments = Vec::from_iter(keys.iter().map(|key| format!("INCR {key}")));
        let reply = s.at(4, async move |node, _| Connection::open(&node).transaction(PAIR, &increments).await).await;
        assert!(reply.to_string().contains("clock"), "{reply}");
        let pairs = Vec::from_iter(keys.iter().map(|key| format!("{key} 7"))).join(" ");
        let reply = send(&s, 4, PAIR, &format!("MSETNX {pairs}")).await;
        assert!(reply.contains("clock"), "{reply}");

        pause(1_000).await;
        for (daemon, key) in (0..4).cycle().zip(&keys) {
            assert_eq!(send(&s, daemon, PAIR, &format!("INCR {key}")).await, "6", "at {daemon}");
        }
    });
}
