//! Rules C3 to C7: their planted bugs, and the cases that the generated workload does not reach.

use std::time::Duration;

use futures_util::future::join;
use http::Method;
use isochrone_node::Mutation;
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
fn c3_a_planted_bug_makes_a_restart_visible() {
    assert_caught(&[(Mutation::NoHandOver, 6)], Wrong::VisibleRestart);
}

#[test]
fn c4_to_c6_planted_bugs_are_noticed_by_applications() {
    assert_caught(&[(Mutation::ForgetDeadline, 2)], Wrong::EndlessLimiter);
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

/// Daemon 0 is partitioned while its neighbour 3, the replica of half of the tags, is down. It has read copies of the even ones.
#[test]
fn c5_a_delete_that_reaches_no_replica_removes_only_the_members_from_before_the_partition() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        let for_all_tags = async |daemon, command: &str| {
            let mut replies = Vec::new();
            for tag in 0..24 {
                replies.push(send(&s, daemon, [CACHE, DATA][tag / 12], &command.replace('#', &tag.to_string())).await);
            }
            replies
        };
        for_all_tags(1, "SADD tag# stable").await;
        pause(3_000).await;
        s.stop(3).await;
        for_all_tags(2, "SADD tag# seen").await;
        for_all_tags(2, "SET entry# 1").await;
        pause(2_000).await;
        for tag in (0..48).step_by(2).map(|tag| tag % 24) {
            http(&s, 0, &format!("/v1/kv/{}/tag{tag}", ["cache", "data"][tag / 12]), "").await;
        }
        s.cut(0, true);
        pause(5_000).await;
        for_all_tags(1, "SADD tag# unseen").await;
        pause(1_000).await;
        for_all_tags(0, "DEL tag# entry#").await;
        s.cut(0, false);
        pause(15_000).await;
        assert_eq!(for_all_tags(1, "SMEMBERS tag#").await, ["[unseen]"; 24]);
        assert_eq!(for_all_tags(1, "EXISTS entry#").await, ["0"; 24]);
    });
}

/// Daemon 0 runs a script on keys of both daemons of its region. A tag gets its first member between the lock and the commit.
#[test]
fn c5_a_script_that_found_a_set_missing_deletes_no_member_that_has_arrived_since() {
    const TAKE: &str = "local members=redis.call('smembers',KEYS[1]) redis.call('del',unpack(KEYS)) return members";
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        s.set_delay([0, 3], Duration::from_millis(250));
        pause(5_000).await;
        for tag in 0..12 {
            let database = [CACHE, DATA][tag % 2];
            let add = async {
                pause(350).await;
                send(&s, 1, database, &format!("SADD tag{tag} entry")).await
            };
            let (taken, _) = join(send(&s, 0, database, &format!("EVAL \"{TAKE}\" 7 tag{tag} a b c d e f")), add).await;
            pause(1_000).await;
            let left = send(&s, 1, database, &format!("SMEMBERS tag{tag}")).await;
            assert!(taken == "[entry]" || left == "[entry]", "tag{tag}: {taken} and {left}");
        }
    });
}

/// Three regions of one daemon. Daemon 0 has budgets of 64 KiB for the cache and 1 MiB for durable data.
pub(crate) fn with_small_daemon<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(&Scenario) -> T + 'static) -> T {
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
pub(crate) async fn fill(s: &Scenario, daemon: usize, database: u32, keys: std::ops::Range<usize>, options: &str) -> usize {
    let mut accepted = 0;
    for key in keys {
        accepted += usize::from(send(s, daemon, database, &format!("SET fill{key} {} {options}", "x".repeat(10_000))).await == "OK");
    }
    accepted
}

pub(crate) async fn http(s: &Scenario, daemon: usize, path: &str, body: &str) -> String {
    let response = s.request(daemon, if body.is_empty() { Method::GET } else { Method::POST }, path, &[], body).await;
    if response.status.is_success() { String::from_utf8_lossy(&response.body).into_owned() } else { response.status.as_u16().to_string() }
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
fn c2_a_map_or_counter_that_two_regions_began_at_once_expires_as_a_whole() {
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
