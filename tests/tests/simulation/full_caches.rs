//! The C rules: their planted bugs, and the cases that the generated workload does not reach.

use std::time::Duration;

use futures_util::future::join;
use http::Method;
use isochrone_edge::{DepartureOrder, LifecycleOperator, Operator};
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::cache::{Wrong, simulated};
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, Connection, DATA};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::scripted;

#[track_caller]
fn assert_caught(pinned: &[(Mutation, u64)], kind: Wrong) {
    isochrone_pins::assert_caught(pinned, 1..12, |bug, seed| {
        simulated::run(seed, Some(bug)).0.wrong.iter().any(|(found, _)| *found == kind)
    });
}

#[test]
fn c1_a_planted_bug_leaves_part_of_a_key() {
    assert_caught(&[(Mutation::ChangesWithoutBase, 1)], Wrong::PartOfKey);
}

#[test]
fn c2_a_planted_bug_loses_an_invalidation() {
    assert_caught(&[(Mutation::NoDisowning, 2)], Wrong::OldValue);
}

#[test]
fn c2_a_region_that_was_away_for_longer_than_the_log_lasts_serves_no_old_value() {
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
    assert_eq!([None, Some(Mutation::NoRevalidation)].map(served), [0, 2]);
}

/// The stable time stands still until a crashed daemon has revalidated its cache, so until then no tombstone is collected.
#[test]
fn c2_a_daemon_that_restarts_with_a_fast_clock_revalidates_once_that_is_corrected() {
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

/// Daemon 3 runs scripts on hashes of its neighbour 0 without a pause, while that one learns that the hashes are outdated.
#[test]
fn c2_a_script_that_has_read_an_outdated_key_does_not_bring_it_back() {
    const TOUCH: &str = "for _,key in ipairs(KEYS) do if redis.call('exists',key)==1 then redis.call('hincrby',key,'count',1) end end";
    let old_values = |mutation, offset_ms| {
        let tune: fn(&mut NodeOptions) = |options| options.hints.age_max = Duration::from_secs(3);
        let plan = Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, tune: Some(tune), ..scripted(mutation) };
        play(&plan, async move |s| {
            lock(&s.world.budgets).extend([1, 2, 4, 5].map(|daemon| (daemon, (64 << 10, 1 << 20))));
            s.settle_with_slots().await;
            let keys = Vec::from_iter((0..16).map(|key| format!("hash{key}")));
            let write = async |value| {
                for key in &keys {
                    send(&s, 1, CACHE, &format!("HSET {key} field {value}")).await;
                }
            };
            let cut = |is_cut| {
                for (one, other) in [0, 3].into_iter().flat_map(|one| [1, 2, 4, 5].map(|other| (one, other))) {
                    lock(&s.world.net).cut(one, other, is_cut);
                    lock(&s.world.net).cut(other, one, is_cut);
                }
            };
            write("old").await;
            pause(1_000).await;
            cut(true);
            pause(15_000).await;
            write("new").await;
            pause(2_500).await;
            displace(&s, 1).await;
            pause(8_000).await;
            s.set_delay([0, 3], Duration::from_millis(100));
            cut(false);
            pause(offset_ms).await;
            for _ in 0..25 {
                send(&s, 3, CACHE, &format!("EVAL \"{TOUCH}\" {} {}", keys.len(), keys.join(" "))).await;
            }
            pause(3_000).await;
            let mut count = 0;
            for key in &keys {
                count += usize::from(send(&s, 0, CACHE, &format!("HGET {key} field")).await == "old");
            }
            count
        })
    };
    // The home is locked for about half of a script's 400 ms, so the eviction meets a lock at one of these offsets.
    let offsets_ms = [200, 0];
    assert!(offsets_ms.into_iter().any(|offset_ms| old_values(Some(Mutation::EvictDuringEdit), offset_ms) > 0));
    assert_eq!(offsets_ms.map(|offset_ms| old_values(None, offset_ms)), [0, 0]);
}

/// Daemon 2 has a slow disk, so it lapses again every second. That ends each stream while it compares its cache.
#[test]
fn c2_a_daemon_that_lapses_again_while_it_catches_up_keeps_receiving() {
    let last_write = |mutation| {
        let tune: fn(&mut NodeOptions) = |options| options.hints.age_max = Duration::from_millis(300);
        play(&Plan { cluster_file: CLUSTER_FILE, tune: Some(tune), ..scripted(mutation) }, async |s| {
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
            send(&s, 2, DATA, "GET last").await
        })
    };
    assert_eq!(last_write(None), "arrived");
    assert_ne!(last_write(Some(Mutation::KeepCatchUp)), "arrived");
}

#[test]
fn c3_a_planted_bug_makes_a_restart_visible() {
    assert_caught(&[(Mutation::NoHandOver, 15)], Wrong::VisibleRestart);
}

#[test]
fn c4_to_c6_planted_bugs_are_noticed_by_applications() {
    assert_caught(&[(Mutation::ForgetDeadline, 1)], Wrong::EndlessLimiter);
    assert_caught(&[(Mutation::DeleteUnseen, 1)], Wrong::EscapedEntry);
    assert_caught(&[(Mutation::NoHomeLocks, 4)], Wrong::TooManyHolders);
}

/// Daemon 0 reaches its neighbour 3 later than it reaches region 1, which keeps invalidating the tags.
#[test]
fn c5_an_entry_is_written_before_its_tag_lists_it_in_a_transaction_a_pipeline_or_a_script() {
    const WRITE: &str = "redis.call('set',KEYS[1],1) redis.call('sadd',KEYS[2],KEYS[1])";
    const INVALIDATE: &str = "for _,key in ipairs(redis.call('smembers',KEYS[1])) do redis.call('del',key) end redis.call('del',KEYS[1])";
    let escaped = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            s.set_delay([0, 3], Duration::from_millis(250));
            pause(5_000).await;
            let mut escaped = [0; 3];
            for (number, form) in (0..36).map(|number| (number, number % 3)) {
                let commands = match form {
                    0 => format!("MULTI;SET entry{number} 1;SADD tag{number} entry{number};EXEC"),
                    1 => format!("SET entry{number} 1;SADD tag{number} entry{number}"),
                    _ => format!("EVAL \"{WRITE}\" 2 entry{number} tag{number}"),
                };
                let commands = Vec::from_iter(commands.split(';').map(str::to_owned));
                let write = s.at(0, async move |node, _| Connection::open(&node).pipeline(DATA, &commands).await);
                let invalidate = async {
                    while send(&s, 1, DATA, &format!("SCARD tag{number}")).await == "0" {
                        pause(20).await;
                    }
                    send(&s, 1, DATA, &format!("EVAL \"{INVALIDATE}\" 1 tag{number}")).await
                };
                join(write, invalidate).await;
                pause(500).await;
                escaped[form] += usize::from(send(&s, 1, DATA, &format!("EXISTS entry{number}")).await != "0");
            }
            escaped
        })
    };
    assert_eq!(escaped(None), [0; 3]);
    let with_bug = escaped(Some(Mutation::IndexBeforeEntry));
    assert!(!with_bug.contains(&0), "{with_bug:?}");
}

/// Daemon 1 adds `late` while the set's oldest member has not reached daemon 2, which must therefore pull the set. The next change builds
/// on a member that daemon 2 has. That one deletes the set before the pull returns.
#[test]
fn c5_a_member_survives_a_delete_although_a_later_change_has_arrived_before_it() {
    let members = |mutation| {
        play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle(3).await;
            for (between, one_way_ms) in [([0, 1], 100), ([1, 2], 200), ([0, 2], 700)] {
                s.set_delay(between, Duration::from_millis(one_way_ms));
            }
            pause(5_000).await;
            let mut members = Vec::new();
            for database in [CACHE, DATA] {
                send(&s, 0, database, "SADD tag oldest").await;
                pause(60).await;
                send(&s, 1, database, &format!("SADD tag {}", Vec::from_iter((0..20).map(|member| member.to_string())).join(" "))).await;
                for command in ["SADD tag late", "SREM tag oldest"] {
                    pause(80).await;
                    send(&s, 1, database, command).await;
                }
                pause(300).await;
                assert!(!send(&s, 2, database, "SMEMBERS tag").await.contains("late"));
                send(&s, 2, database, "DEL tag").await;
                pause(3_000).await;
                members.push(send(&s, 1, database, "SMEMBERS tag").await);
            }
            members
        })
    };
    assert_eq!(members(None), ["[late]"; 2]);
    assert_eq!(members(Some(Mutation::UnorderedChanges)), ["[]"; 2]);
}

/// Three regions of one daemon. Daemon 0 has budgets of 64 KiB for the cache and 1 MiB for durable data.
fn with_small_daemon<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(&Scenario) -> T + 'static) -> T {
    play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
        lock(&s.world.budgets).insert(0, (64 << 10, 1 << 20));
        s.settle(3).await;
        script(&s).await
    })
}

pub(crate) async fn send(s: &Scenario, daemon: usize, database: u32, command: &str) -> String {
    let command = command.to_owned();
    s.at(daemon, async move |node, _| Connection::open(&node).send(database, &command).await.to_string()).await
}

/// Writes values of 10 KB, and returns how many were accepted.
async fn fill(s: &Scenario, daemon: usize, database: u32, keys: std::ops::Range<usize>, options: &str) -> usize {
    let mut accepted = 0;
    for key in keys {
        accepted += usize::from(send(s, daemon, database, &format!("SET fill{key} {} {options}", "x".repeat(10_000))).await == "OK");
    }
    accepted
}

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

async fn http(s: &Scenario, daemon: usize, path: &str, body: &str) -> String {
    let response = s.ask(daemon, if body.is_empty() { Method::GET } else { Method::POST }, path, &[], body).await;
    if response.status.is_success() { String::from_utf8_lossy(&response.body).into_owned() } else { response.status.as_u16().to_string() }
}

#[test]
fn c1_an_evicted_http_set_or_counter_is_whole_or_missing_and_a_removal_from_it_takes_effect() {
    with_small_daemon(None, async |s| {
        for set in ["grown", "shrunk"] {
            http(s, 1, &format!("/v1/sets/cache/{set}"), r#"{"add": ["old", "gone"]}"#).await;
        }
        http(s, 1, "/v1/counters/cache/count", r#"{"add": 100}"#).await;
        turn_over(s).await;
        assert_eq!(http(s, 0, "/v1/sets/cache/grown", "").await, "404");
        http(s, 2, "/v1/sets/cache/grown", r#"{"add": ["new"]}"#).await;
        http(s, 2, "/v1/counters/cache/count", r#"{"add": 1}"#).await;
        http(s, 0, "/v1/sets/cache/shrunk", r#"{"remove": ["gone"]}"#).await;
        pause(1_000).await;
        for (path, whole) in [("/v1/sets/cache/grown", "old"), ("/v1/counters/cache/count", "101")] {
            let evicted = http(s, 0, path, "").await;
            assert!(evicted == "404" || evicted.contains(whole), "{evicted}");
            assert!(http(s, 1, path, "").await.contains(whole));
        }
        assert!(!http(s, 1, "/v1/sets/cache/shrunk", "").await.contains("gone"));
    });
}

#[test]
fn c1_a_late_write_does_not_replace_a_newer_one_that_was_evicted() {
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
    assert_eq!([None, Some(Mutation::IgnoreLosses)].map(served), ["nil", "old"]);
}

#[test]
fn c2_a_write_that_is_evicted_before_it_is_sent_invalidates_the_older_value() {
    let served = |mutation| {
        with_small_daemon(mutation, async |s| {
            send(s, 0, CACHE, "SET page old").await;
            pause(1_000).await;
            s.cut(2, true);
            // What was sent before the connection timed out would be retransmitted.
            pause(15_000).await;
            send(s, 0, CACHE, "SET page new").await;
            turn_over(s).await;
            s.cut(2, false);
            pause(8_000).await;
            send(s, 2, CACHE, "GET page").await
        })
    };
    assert_eq!([None, Some(Mutation::SkipLostWrites)].map(served), ["nil", "old"]);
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
fn c1_a_daemon_that_is_no_replica_does_not_serve_its_own_write_once_the_replica_has_evicted_a_later_one() {
    let old_values = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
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
            let mut count = 0;
            for key in 0..40 {
                count += usize::from(s.value(3, &format!("cache/key{key}")).await == "old");
            }
            count
        })
    };
    assert_eq!(old_values(None), 0);
    assert!(old_values(Some(Mutation::ServeLostWrites)) > 0);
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
            for set in 0..8 {
                let path = format!("/v1/sets/cache/{set}");
                http(&s, 3, &path, r#"{"add": ["own"]}"#).await;
                http(&s, 0, &path, r#"{"add": ["gone"]}"#).await;
                for map in (0..30).flat_map(|map| [map; 2]) {
                    http(&s, 0, &format!("/v1/maps/cache/{set}.{map}"), &filling).await;
                }
                pause(50).await;
                http(&s, 3, &path, r#"{"remove": ["gone"]}"#).await;
                pause(1_000).await;
                count += usize::from(http(&s, 1, &path, "").await.contains("gone"));
            }
            count
        })
    };
    assert_eq!(survivors(None), 0);
    assert!(survivors(Some(Mutation::ServeLostWrites)) > 0);
}

#[test]
fn c1_a_daemon_that_is_no_replica_stores_the_whole_map_that_it_changes() {
    let partial_maps = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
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

#[test]
fn c2_every_command_that_misses_an_evicted_key_invalidates_it_elsewhere_and_an_addition_does_not() {
    with_small_daemon(None, async |s| {
        let cases = [
            ("SET a old", "SET a new XX", "GET a", "nil"),
            ("SET b old", "GETEX b PX 1", "GET b", "nil"),
            ("SET c old", "RENAME c other", "GET c", "nil"),
            ("ZADD d 1 old", "ZREMRANGEBYSCORE d 0 5", "ZCARD d", "0"),
            ("SADD e old", "SMOVE e other old", "SCARD e", "0"),
            ("HSET f old 1", "HSET f new 1; HDEL f old", "HKEYS f", "[new]"),
            ("HSET g old 1", "HSET g old 2 new 1; HDEL g old", "HKEYS g", "[new]"),
            ("SADD h old", "SADD h new", "SCARD h", "2"),
            ("HINCRBY i count 5", "HSET i count 0", "HGET i count", "0"),
            ("SET j old", "HSET j new 1", "TYPE j", "hash"),
        ];
        for (create, ..) in cases {
            send(s, 1, CACHE, create).await;
        }
        turn_over(s).await;
        for (_, commands, read, expected) in cases {
            for command in commands.split("; ") {
                send(s, 0, CACHE, command).await;
                pause(300).await;
            }
            assert_eq!(send(s, 1, CACHE, read).await, expected, "after {commands}");
        }
    });
}

/// Daemon 3 takes over from its neighbour 0, which has evicted everything. The other regions have not.
#[test]
fn c2_a_removal_at_a_new_replica_takes_effect_although_the_old_one_had_evicted_the_key() {
    let survivors = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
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
            let mut count = 0;
            for key in 0..20 {
                send(&s, 3, CACHE, &format!("SREM set{key} old")).await;
                pause(300).await;
                count += usize::from(send(&s, 1, CACHE, &format!("SCARD set{key}")).await != "0");
            }
            count
        })
    };
    assert_eq!(survivors(None), 0);
    assert!(survivors(Some(Mutation::MoveWithoutLosses)) > 0);
}

#[test]
fn c2_a_restart_keeps_the_cache_warm_and_a_value_that_is_too_large_for_a_region_is_a_miss_there() {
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

#[test]
fn c5_deleting_an_evicted_set_removes_the_members_that_its_region_had_received_and_no_others() {
    with_small_daemon(None, async |s| {
        send(s, 1, CACHE, "SADD tag received").await;
        pause(1_000).await;
        s.cut(0, true);
        send(s, 1, CACHE, "SADD tag unseen").await;
        turn_over(s).await;
        assert_eq!(send(s, 0, CACHE, "DEL tag").await, "0");
        s.cut(0, false);
        pause(8_000).await;
        assert_eq!(send(s, 2, CACHE, "SMEMBERS tag").await, "[unseen]");
    });
}

#[test]
fn c7_a_flush_frees_space_while_a_member_is_away() {
    let accepted = |mutation| {
        with_small_daemon(mutation, async |s| {
            s.cut(2, true);
            assert_eq!(fill(s, 0, DATA, 0..80, "").await, 80);
            assert_eq!(send(s, 0, DATA, "FLUSHDB").await, "OK");
            pause(10_000).await;
            fill(s, 0, DATA, 80..160, "").await
        })
    };
    assert_eq!(accepted(None), 80);
    assert!(accepted(Some(Mutation::KeepExpired)) < 40);
}

#[test]
fn c7_a_full_store_accepts_an_expire_from_its_clients_and_from_other_regions() {
    with_small_daemon(None, async |s| {
        assert!(fill(s, 0, DATA, 0..150, "").await < 150);
        let mut small = 0;
        // Trimming the operation log frees some space.
        for _ in 0..3 {
            while send(s, 0, DATA, &format!("SET small{small} value")).await == "OK" {
                small += 1;
            }
            pause(3_000).await;
        }
        for key in 0..40 {
            assert_eq!(send(s, key % 2, DATA, &format!("EXPIRE fill{key} 1000")).await, "1");
        }
        pause(1_000).await;
        for key in 0..40 {
            assert_ne!(send(s, 0, DATA, &format!("TTL fill{key}")).await, "-1");
        }
        let grow = format!("EVAL \"redis.call('hset','new','field','{}') redis.call('expire','new',9)\" 1 new", "x".repeat(1_000));
        assert!(send(s, 0, DATA, &grow).await.contains("OOM"));
    });
}

#[test]
fn c7_expired_values_free_their_space_while_a_member_is_away() {
    let accepted = |mutation| {
        with_small_daemon(mutation, async |s| {
            s.cut(2, true);
            assert_eq!(fill(s, 0, DATA, 0..80, "EX 1").await, 80);
            pause(10_000).await;
            fill(s, 0, DATA, 80..160, "EX 1").await
        })
    };
    assert_eq!(accepted(None), 80);
    assert!(accepted(Some(Mutation::KeepExpired)) < 40);
}

/// Writes 20 maps of 10 KB that expire after a second, and returns how many were accepted.
async fn fill_maps(s: &Scenario, round: usize) -> usize {
    let body = format!(r#"{{"set": {{"text": "{}"}}}}"#, "x".repeat(10_000));
    let mut accepted = 0;
    for key in 0..20 {
        accepted += usize::from(http(s, 0, &format!("/v1/maps/data/fill{round}.{key}?ttl=1s"), &body).await.contains("text"));
    }
    accepted
}

#[test]
fn c7_expired_http_maps_and_their_log_entries_free_their_space_while_a_member_is_away() {
    let accepted = |mutation| {
        with_small_daemon(mutation, async |s| {
            s.cut(2, true);
            let mut accepted = 0;
            for round in 0..7 {
                accepted += fill_maps(s, round).await;
                pause(10_000).await;
            }
            accepted
        })
    };
    assert_eq!(accepted(None), 140);
    assert!(accepted(Some(Mutation::KeepExpired)) < 90);
}

#[test]
fn c7_a_map_that_a_partitioned_region_kept_alive_returns_whole_and_can_be_extended() {
    with_small_daemon(None, async |s| {
        let path = "/v1/maps/data/session";
        let touch = async |daemon| {
            for _ in 0..15 {
                http(s, daemon, &format!("{path}?ttl=3s"), r#"{"set": {"seen": 1}}"#).await;
                pause(1_000).await;
            }
        };
        fill(s, 0, DATA, 0..40, "").await;
        http(s, 0, &format!("{path}?ttl=5s"), &format!(r#"{{"set": {{"user": "{}"}}}}"#, "x".repeat(1_000))).await;
        pause(3_000).await;
        s.cut(2, true);
        touch(2).await;
        assert_eq!(http(s, 0, path, "").await, "404");
        s.cut(2, false);
        touch(2).await;
        touch(0).await;
        for daemon in 0..3 {
            assert!(http(s, daemon, path, "").await.contains("user"), "at daemon {daemon}");
        }
    });
}

#[test]
fn c1_a_map_or_counter_that_two_regions_began_at_once_expires_as_a_whole() {
    with_small_daemon(None, async |s| {
        let write = async |daemon: usize, ttl: u32| {
            for ns in ["cache", "data"] {
                http(s, daemon, &format!("/v1/maps/{ns}/key?ttl={ttl}s"), &format!(r#"{{"set": {{"from{daemon}": 1}}}}"#)).await;
                http(s, daemon, &format!("/v1/counters/{ns}/key?ttl={ttl}s"), r#"{"add": 1}"#).await;
            }
        };
        tokio::join!(biased; write(0, 1), write(1, 1));
        pause(500).await;
        write(2, 60).await;
        pause(1_200).await;
        for (daemon, ns) in (0..3).flat_map(|daemon| [(daemon, "cache"), (daemon, "data")]) {
            assert_eq!(http(s, daemon, &format!("/v1/maps/{ns}/key"), "").await.matches("from").count(), 3, "{ns} at {daemon}");
            assert_eq!(http(s, daemon, &format!("/v1/counters/{ns}/key"), "").await.trim(), r#"{"value":3}"#, "{ns} at {daemon}");
        }
    });
}

#[test]
fn c7_a_full_replica_receives_deletes_and_cache_writes_and_the_rest_once_it_has_space() {
    let seen = |mutation| {
        with_small_daemon(mutation, async |s| {
            fill(s, 1, DATA, 0..150, "").await;
            send(s, 1, CACHE, "SET page new").await;
            pause(3_000).await;
            let page = send(s, 0, CACHE, "GET page").await;
            send(s, 1, DATA, &format!("DEL {}", Vec::from_iter((0..100).map(|key| format!("fill{key}"))).join(" "))).await;
            pause(10_000).await;
            [page, send(s, 0, DATA, "EXISTS fill0").await, send(s, 0, DATA, "EXISTS fill149").await]
        })
    };
    assert_eq!(seen(None), ["new", "0", "1"]);
    assert_eq!(seen(Some(Mutation::RejectWhenFull))[0], "nil");
}
