//! Replicated eviction (C1, C2, C8 to C12): planted bugs, and the cases that the generated workload does not reach.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use isochrone_command::RedisBackend;
use isochrone_command::internal::KeyListener;
use isochrone_edge::{DepartureOrder, LifecycleOperator, Operator};
use isochrone_ident::{Key, Namespace};
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, DATA};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::full_caches::{fill, http, send, with_small_daemon};
use crate::scripted;

/// Evicts everything from the small caches. Each new value is written twice, because one that is never used displaces none that was.
async fn displace(s: &Scenario, daemon: usize) {
    for key in 0..80 {
        for _ in 0..2 {
            fill(s, daemon, CACHE, key..key + 1, "").await;
            pause(10).await;
        }
    }
}

/// Evicts everything at daemon 0.
async fn turn_over(s: &Scenario) {
    pause(2_500).await;
    displace(s, 0).await;
    pause(2_500).await;
}

/// Only the changes of a large hash are replicated. Daemon 0 drops it at its deadline, which daemon 1 has extended.
#[test]
fn c2_the_changes_of_a_hash_do_not_bring_back_a_part_of_it() {
    let fields = |mutation| {
        with_small_daemon(mutation, async |s| {
            send(s, 1, CACHE, &format!("HSET hash {}", Vec::from_iter((0..20).map(|field| format!("f{field} 1"))).join(" "))).await;
            send(s, 1, CACHE, "EXPIRE hash 12").await;
            pause(10_000).await;
            s.cut(0, true);
            send(s, 1, CACHE, "EXPIRE hash 600").await;
            send(s, 1, CACHE, "HSET hash f7 2").await;
            turn_over(s).await;
            s.cut(0, false);
            for _ in 0..2_000 {
                let fields = send(s, 0, CACHE, "HLEN hash").await;
                if fields != "0" {
                    return fields;
                }
                pause(5).await;
            }
            "0".to_owned()
        })
    };
    assert_eq!([None, Some(Mutation::ChangesWithoutBase)].map(fields), ["20", "1"]);
}

#[test]
fn c1_a_region_that_was_away_for_longer_than_the_log_lasts_serves_no_old_value() {
    let served = |mutation| {
        let tune: fn(&mut NodeOptions) = |options| options.hints.age_max = Duration::from_secs(3);
        play(&Plan { cluster_file: CLUSTER_FILE, tune: Some(tune), ..scripted(mutation) }, async |s| {
            s.settle(3).await;
            send(&s, 0, CACHE, "MSET overwritten old deleted old").await;
            pause(1_000).await;
            s.cut(2, true);
            // What was sent before the connection timed out would be retransmitted.
            pause(15_000).await;
            send(&s, 0, CACHE, "SET overwritten new").await;
            send(&s, 0, CACHE, "DEL deleted").await;
            pause(10_000).await;
            s.cut(2, false);
            pause(10_000).await;
            send(&s, 2, CACHE, "MGET overwritten deleted").await.matches("old").count()
        })
    };
    assert_eq!([None, Some(Mutation::CompareOnlyDurable)].map(served), [0, 2]);
}

/// The stable time stands still until a crashed daemon has recovered its cache, so until then no tombstone is collected.
#[test]
fn c10_a_daemon_that_restarts_with_a_fast_clock_recovers_once_that_is_corrected() {
    let records = |mutation| {
        play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle(3).await;
            pause(3_000).await;
            s.set_clock(1, 3_600_000);
            s.restart(1, true).await;
            pause(5_000).await;
            s.set_clock(1, 0);
            send(&s, 0, DATA, "SET key value").await;
            send(&s, 0, DATA, "DEL key").await;
            pause(20_000).await;
            s.at(0, async |node, _| node.store().stats().keys).await
        })
    };
    assert_eq!([None, Some(Mutation::AwaitPresent)].map(records), [0, 1]);
}

/// Daemon 2 has a slow disk, so it lapses again every second. That ends each stream while it compares its cache.
#[test]
fn c1_a_daemon_that_lapses_again_while_it_catches_up_keeps_receiving() {
    let tune: fn(&mut NodeOptions) = |options| options.hints.age_max = Duration::from_millis(300);
    play(&Plan { cluster_file: CLUSTER_FILE, tune: Some(tune), ..scripted(None) }, async |s| {
        s.settle(3).await;
        lock(&s.world.disks)[2].store.slow_syncs(Duration::from_millis(400));
        for round in 0..400 {
            send(&s, round % 2, [CACHE, DATA, DATA][round % 3], &format!("SET key{} {round}", round % 50)).await;
            pause(50).await;
        }
        lock(&s.world.disks)[2].store.slow_syncs(Duration::ZERO);
        pause(5_000).await;
        send(&s, 0, DATA, "SET last arrived").await;
        pause(5_000).await;
        assert_eq!(send(&s, 2, DATA, "GET last").await, "arrived");
    });
}

#[test]
fn c2_a_late_write_does_not_replace_a_newer_one_that_was_evicted() {
    let served = |mutation| {
        with_small_daemon(mutation, async |s| {
            s.cut(2, true);
            send(s, 2, CACHE, "SET page old").await;
            pause(200).await;
            send(s, 1, CACHE, "SET page new").await;
            turn_over(s).await;
            // Daemon 2 still does not hear from the later writer.
            lock(&s.world.net).cut(0, 2, false);
            lock(&s.world.net).cut(2, 0, false);
            pause(8_000).await;
            send(s, 0, CACHE, "GET page").await
        })
    };
    assert_eq!(served(None), "nil");
    assert_ne!(served(Some(Mutation::EvictAlone)), "nil");
}

#[test]
fn c2_an_http_removal_takes_effect_although_the_region_has_begun_the_set_again() {
    with_small_daemon(None, async |s| {
        let changes = [r#"{"remove": ["gone"]}"#, r#"{"add": ["new"], "remove": ["gone"]}"#];
        for set in 0..changes.len() {
            http(s, 1, &format!("/v1/sets/cache/{set}"), r#"{"add": ["old", "gone"]}"#).await;
        }
        turn_over(s).await;
        for (set, change) in changes.into_iter().enumerate() {
            let path = format!("/v1/sets/cache/{set}");
            http(s, 0, &path, r#"{"add": ["gone", "new"]}"#).await;
            pause(500).await;
            http(s, 0, &path, change).await;
            pause(500).await;
            assert_eq!(http(s, 1, &path, "").await.trim(), r#"{"members":["new"]}"#, "after {change}");
        }
    });
}

#[test]
fn c2_a_daemon_that_is_no_replica_does_not_serve_its_own_write_once_the_replica_has_evicted_a_later_one() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        lock(&s.world.budgets).insert(0, (64 << 10, 1 << 20));
        s.settle_with_slots().await;
        // Daemon 3 keeps its writes for the member that is away. Its neighbour 0 is the replica of half of them.
        s.stop(2).await;
        for (daemon, value) in [(3, "old"), (1, "new")] {
            for key in 0..40 {
                s.put(daemon, &format!("cache/key{key}"), value).await;
            }
            pause(2_500).await;
        }
        displace(&s, 0).await;
        pause(2_500).await;
        for key in 0..40 {
            assert_ne!(s.value(3, &format!("cache/key{key}")).await, "old");
        }
    });
}

/// Daemon 0 is the replica of half of the sets, and evicts each a few milliseconds after its neighbour 3 has begun it.
#[test]
fn c2_a_removal_at_a_daemon_that_is_no_replica_takes_effect_although_the_replica_has_just_evicted_the_set() {
    let survivors = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            lock(&s.world.budgets).insert(0, (64 << 10, 1 << 20));
            s.settle_with_slots().await;
            let filling = format!(r#"{{"set": {{"field": "{}"}}}}"#, "x".repeat(10_000));
            let mut count = 0;
            for set in 0..32 {
                let path = format!("/v1/sets/cache/{set}");
                http(&s, 3, &path, r#"{"add": ["own"]}"#).await;
                http(&s, 0, &path, r#"{"add": ["gone"]}"#).await;
                for map in (0..30).flat_map(|map| [map; 2]) {
                    http(&s, 0, &format!("/v1/maps/cache/{set}.{map}"), &filling).await;
                }
                // Few removals hit the race, so there are many, after different delays.
                pause(50 + set % 8 * 50).await;
                http(&s, 3, &path, r#"{"remove": ["gone"]}"#).await;
                pause(1_000).await;
                count += usize::from(http(&s, 1, &path, "").await.contains("gone"));
            }
            count
        })
    };
    assert_eq!(survivors(None), 0);
    assert!(survivors(Some(Mutation::EvictAlone)) > 0);
}

#[test]
fn c2_a_daemon_that_is_no_replica_stores_the_whole_map_that_it_changes() {
    let partial_maps = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            // Daemon 3 keeps its writes for the member that is away.
            s.stop(2).await;
            let paths = Vec::from_iter((0..12).map(|map| format!("/v1/maps/cache/{map}")));
            for (daemon, field) in [(3, "own"), (1, "other"), (3, "own")] {
                for path in &paths {
                    http(&s, daemon, path, &format!(r#"{{"set": {{"{field}": 1}}}}"#)).await;
                }
                pause(1_000).await;
            }
            // Alone and without its read copies, it serves what it stores.
            s.stop(3).await;
            s.cut(3, true);
            s.restart(3, true).await;
            pause(15_000).await;
            let mut count = 0;
            for path in &paths {
                let map = http(&s, 3, path, "").await;
                count += usize::from(map.contains("own") && !map.contains("other"));
            }
            count
        })
    };
    assert_eq!(partial_maps(None), 0);
    assert!(partial_maps(Some(Mutation::StoreOwnPart)) > 0);
}

/// Daemon 3 takes over from its neighbour 0, which has evicted everything.
#[test]
fn c2_a_removal_at_a_new_replica_takes_effect_although_the_old_one_had_evicted_the_key() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        lock(&s.world.budgets).insert(0, (64 << 10, 1 << 20));
        s.settle_with_slots().await;
        for key in 0..20 {
            send(&s, 1, CACHE, &format!("SADD set{key} old")).await;
        }
        pause(2_500).await;
        displace(&s, 0).await;
        pause(2_500).await;
        let leaving = s.world.shape.nodes[0].node;
        s.at(0, async move |node, _| node.departure(leaving, DepartureOrder::Begin).await).await.expect("it begins");
        let epoch = async || s.at(3, async |node, _| node.status().placement.epoch_eventual).await;
        let first_epoch = epoch().await;
        while epoch().await == first_epoch {
            pause(50).await;
        }
        for key in 0..20 {
            send(&s, 3, CACHE, &format!("SREM set{key} old")).await;
            pause(300).await;
            assert_eq!(send(&s, 1, CACHE, &format!("SCARD set{key}")).await, "0");
        }
    });
}

#[test]
fn c2_a_restart_keeps_the_cache_warm_and_a_value_that_is_too_large_for_a_region_is_evicted() {
    with_small_daemon(None, async |s| {
        s.put(1, "cache/page", "old").await;
        pause(500).await;
        s.stop(0).await;
        s.restart(0, true).await;
        s.settle(3).await;
        assert_eq!(s.value(0, "cache/page").await, "old");
        s.put(1, "cache/page", &"x".repeat(100_000)).await;
        pause(100).await;
        s.put(1, "cache/next", "new").await;
        pause(2_000).await;
        assert_eq!([s.value(0, "cache/page").await, s.value(0, "cache/next").await], ["404", "new"]);
    });
}

async fn in_all_regions(s: &Scenario, command: &str) -> [String; 3] {
    [send(s, 0, CACHE, command).await, send(s, 1, CACHE, command).await, send(s, 2, CACHE, command).await]
}

#[test]
fn c1_an_eviction_reaches_every_region_for_every_type() {
    let survivors = |mutation| {
        with_small_daemon(mutation, async |s| {
            for command in ["SET a 1", "INCR b", "SADD c 1", "HSET d f 1", "ZADD e 1 m"] {
                send(s, 1, CACHE, command).await;
            }
            let typed = [("/v1/sets/cache/set", r#"{"add": ["old"]}"#), ("/v1/counters/cache/count", r#"{"add": 100}"#)];
            for (path, change) in typed {
                http(s, 1, path, change).await;
            }
            turn_over(s).await;
            let mut count = 0;
            for (path, _) in typed {
                count += usize::from(http(s, 2, path, "").await != "404");
            }
            format!("{} {count}", send(s, 2, CACHE, "EXISTS a b c d e").await)
        })
    };
    assert_eq!([None, Some(Mutation::EvictAlone)].map(survivors), ["0 0", "5 2"]);
}

#[test]
fn c2_an_eviction_takes_the_edits_of_a_partitioned_region_and_leaves_its_plain_write() {
    let kept = |mutation| {
        with_small_daemon(mutation, async |s| {
            send(s, 1, CACHE, "HSET hash a 1 b 1").await;
            send(s, 1, CACHE, "SET page old").await;
            pause(1_000).await;
            s.cut(2, true);
            send(s, 2, CACHE, "SET page new").await;
            turn_over(s).await;
            send(s, 2, CACHE, "HSET hash a 2").await;
            s.cut(2, false);
            pause(8_000).await;
            [in_all_regions(s, "HLEN hash").await, in_all_regions(s, "GET page").await]
        })
    };
    assert_eq!(kept(None), [["0"; 3], ["new"; 3]]);
    assert_eq!(kept(Some(Mutation::EvictByDelete)), [["1"; 3], ["nil"; 3]]);
}

#[test]
fn c2_a_write_that_survives_an_eviction_is_listed_as_before_in_every_region() {
    with_small_daemon(None, async |s| {
        s.put(1, "cache/page", "old").await;
        pause(1_000).await;
        s.cut(2, true);
        s.put(2, "cache/page", "new").await;
        let listed = async |daemon, level: &str| {
            let page = http(s, daemon, &format!("/v1/kv/cache?prefix=page&consistency={level}"), "").await;
            page.lines().find(|line| line.contains("etag")).map(str::to_owned)
        };
        let before = listed(2, "local").await;
        assert!(before.is_some());
        turn_over(s).await;
        assert_eq!(listed(0, "local").await, None);
        s.cut(2, false);
        pause(8_000).await;
        for daemon in 0..3 {
            assert_eq!(listed(daemon, "local").await, before);
            assert_eq!(listed(daemon, "quorum").await, before);
        }
    });
}

/// Daemon 0 turns its cache over every two seconds, while daemon 2 reads the key `hot`.
async fn write_beside_reads(s: &Scenario, keys: std::ops::Range<usize>) {
    for key in keys {
        send(s, 2, CACHE, "GET hot").await;
        for _ in 0..2 {
            send(s, 0, CACHE, &format!("SET cold{key} {}", "x".repeat(3_000))).await;
            pause(50).await;
        }
    }
}

#[test]
fn c9_a_key_that_only_another_region_reads_survives_turnovers_and_a_partition() {
    let served = |mutation| {
        with_small_daemon(mutation, async |s| {
            // A key that is smaller than the others would get more passes.
            send(s, 1, CACHE, &format!("SET hot {}", "x".repeat(3_000))).await;
            write_beside_reads(s, 0..100).await;
            let before = send(s, 2, CACHE, "STRLEN hot").await;
            s.cut(2, true);
            write_beside_reads(s, 100..900).await;
            s.cut(2, false);
            write_beside_reads(s, 900..1_000).await;
            [before, send(s, 2, CACHE, "STRLEN hot").await]
        })
    };
    let bugs = [None, Some(Mutation::KeepUsesLocal), Some(Mutation::SpareNothing)];
    assert_eq!(bugs.map(served), [["3000", "3000"], ["0", "0"], ["3000", "0"]]);
}

#[test]
fn c10_a_counter_goes_on_after_a_crash() {
    let count = |mutation| {
        with_small_daemon(mutation, async |s| {
            pause(3_000).await;
            // A value that keeps changing is not flushed.
            for _ in 0..10 {
                send(s, 1, CACHE, "INCR count").await;
                pause(20).await;
            }
            pause(500).await;
            s.power_off(0).await;
            s.restart(0, true).await;
            while !s.at(0, async |node, _| node.is_ready()).await {
                pause(5).await;
            }
            send(s, 0, CACHE, "INCR count").await
        })
    };
    assert_eq!([None, Some(Mutation::ServeBeforeRecovery)].map(count), ["11", "1"]);
}

#[test]
fn c10_a_write_that_a_crash_loses_before_it_is_sent_evicts_the_older_value() {
    let served = |mutation| {
        with_small_daemon(mutation, async |s| {
            send(s, 0, CACHE, "SET page old").await;
            pause(3_000).await;
            s.cut(0, true);
            send(s, 0, CACHE, "SET page new").await;
            pause(200).await;
            s.power_off(0).await;
            s.cut(0, false);
            s.restart(0, true).await;
            pause(10_000).await;
            in_all_regions(s, "GET page").await
        })
    };
    assert_eq!([None, Some(Mutation::SkipLostWrites)].map(served), [["nil"; 3], ["old"; 3]]);
}

/// The last writes of daemon 0 reach only its neighbour 3, which is the replica of half of the keys. Its log loses them.
#[test]
fn c10_a_write_that_a_crash_leaves_at_one_replica_reaches_the_others_without_anti_entropy() {
    let differences = |mutation| {
        let tune: fn(&mut NodeOptions) = |options| options.repair.interval = (Duration::from_secs(600), Duration::from_secs(601));
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), tune: Some(tune), ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            let writes = [(Method::PUT, "kv", "new"), (Method::DELETE, "kv", ""), (Method::POST, "maps", r#"{"set": {"new": 1}}"#)];
            let path = |key: usize| format!("/v1/{}/cache/key{key}", writes[key % 3].1);
            join_all((0..30).map(async |key| s.put(1, &format!("cache/key{key}"), "old").await)).await;
            http(&s, 0, "/v1/maps/cache/first", writes[2].2).await;
            pause(5_000).await;
            for remote in [1, 2, 4, 5] {
                lock(&s.world.net).cut(0, remote, true);
            }
            join_all((0..30).map(async |key| s.request(0, writes[key % 3].0.clone(), &path(key), &[], writes[key % 3].2).await)).await;
            pause(10).await;
            s.power_off(0).await;
            s.cut(0, false);
            s.restart(0, true).await;
            pause(10_000).await;
            let mut differences = [0; 3];
            for key in 0..30 {
                differences[key % 3] += usize::from(http(&s, 3, &path(key), "").await != http(&s, 1, &path(key), "").await);
            }
            differences
        })
    };
    let [correct, with_bug] = [None, Some(Mutation::RecoverAlone)].map(differences);
    assert!(correct == [0; 3] && !with_bug.contains(&0), "{correct:?} and {with_bug:?}");
}

#[test]
fn c10_sessions_and_counters_survive_a_crash_that_comes_before_their_edits_are_sent() {
    let served = |mutation, is_disk_full: bool| {
        with_small_daemon(mutation, async move |s| {
            for command in ["SET session user EX 8", "INCR count", "HSET cart a 1 b 1", "SET page old"] {
                send(s, 0, CACHE, command).await;
            }
            pause(3_000).await;
            s.cut(0, true);
            for command in ["EXPIRE session 600", "INCR count", "HSET cart c 1", "SADD tag new", "SET page new", "EXPIRE page 600"] {
                send(s, 0, CACHE, command).await;
            }
            pause(200).await;
            s.power_off(0).await;
            if is_disk_full {
                let disk = &lock(&s.world.disks)[0].store;
                disk.set_capacity(Some(disk.used_bytes()));
            }
            send(s, 1, CACHE, "INCR count").await;
            s.cut(0, false);
            s.restart(0, true).await;
            pause(10_000).await;
            let mut replies = Vec::new();
            for command in ["GET session", "GET count", "HLEN cart", "SCARD tag", "EXISTS page"] {
                replies.push(in_all_regions(s, command).await);
            }
            replies
        })
    };
    for is_disk_full in [false, true] {
        assert_eq!(served(None, is_disk_full), ["user", "3", "3", "1", "0"].map(|reply| [reply; 3]));
    }
    assert_eq!(served(Some(Mutation::IgnoreLoggedEdits), false), ["nil", "nil", "0", "0", "0"].map(|reply| [reply; 3]));
}

#[test]
fn c11_past_the_bound_a_deleted_key_stays_deleted_and_the_other_sides_key_stays() {
    let served = |mutation| {
        let tune: fn(&mut NodeOptions) = |options| options.hints.bytes_max = 4 << 10;
        play(&Plan { cluster_file: CLUSTER_FILE, tune: Some(tune), ..scripted(mutation) }, async |s| {
            lock(&s.world.budgets).extend([0, 1].map(|daemon| (daemon, (16 << 10, 1 << 20))));
            s.settle(3).await;
            send(&s, 0, CACHE, "SET deleted old").await;
            pause(1_000).await;
            s.cut(2, true);
            send(&s, 2, CACHE, "SET own value").await;
            pause(15_000).await;
            send(&s, 0, CACHE, "DEL deleted").await;
            for key in 0..600 {
                send(&s, 0, CACHE, &format!("DEL other{key}")).await;
                pause(20).await;
            }
            s.cut(2, false);
            pause(15_000).await;
            [send(&s, 2, CACHE, "GET deleted").await, send(&s, 0, CACHE, "GET own").await]
        })
    };
    assert_eq!([None, Some(Mutation::IgnoreForgotten)].map(served), [["nil", "value"], ["old", "value"]]);
}

#[derive(Default)]
struct ChangedKeys(Mutex<Vec<String>>);

impl KeyListener for ChangedKeys {
    fn changed(&self, key: &Key) {
        lock(&self.0).push(key.to_string());
    }

    fn missed(&self) {}

    fn ended(&self) {}
}

#[test]
fn c12_a_listener_learns_of_an_eviction_in_a_cluster_and_at_a_lone_daemon() {
    let is_notified = |(daemons, mutation): (usize, _)| {
        play(&Plan { shape: Some(Shape::of(daemons, 1, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async move |s| {
            lock(&s.world.budgets).insert(0, (64 << 10, 1 << 20));
            s.settle(daemons).await;
            send(&s, 0, CACHE, "SET page value").await;
            pause(3_000).await;
            let changed = Arc::new(ChangedKeys::default());
            let listener = Arc::downgrade(&changed);
            let ns = Namespace::new("cache").expect("a valid name");
            s.at(daemons - 1, async move |node, _| node.listen(&ns, listener).await).await.expect("it accepts a listener");
            turn_over(&s).await;
            lock(&changed.0).contains(&"page".to_owned())
        })
    };
    assert_eq!([(3, None), (1, None), (1, Some(Mutation::EvictUnnoticed))].map(is_notified), [true, true, false]);
}
