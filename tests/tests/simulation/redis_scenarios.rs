//! What Redis clients see when regions write concurrently, flush, restart and join.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use isochrone_ident::Slot;
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, Connection, DATA, Reply};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::scripted;

/// Three regions of two daemons. Each region has one replica of every key, so each daemon forwards about half of the commands.
pub(super) const DAEMONS: usize = 6;
/// The daemons of the region that gets partitioned.
pub(super) const FAR: [usize; 2] = [2, 5];
/// Each command runs on this many keys, which have different homes.
const KEYS: usize = 8;
const DATABASES: [u32; 2] = [CACHE, DATA];

pub(super) fn plan(mutation: Option<Mutation>) -> Plan {
    Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }
}

/// Sends a command once for each key and database, with `#` replaced by the key's number. Returns the distinct replies.
async fn replies(s: &Scenario, daemon: usize, command: &str) -> BTreeSet<String> {
    replies_of(s, daemon, &DATABASES, command).await
}

async fn replies_of(s: &Scenario, daemon: usize, databases: &'static [u32], command: &str) -> BTreeSet<String> {
    let commands: Vec<String> = (0..KEYS).map(|key| command.replace('#', &key.to_string())).collect();
    let send = async move |node, _| {
        let (mut connection, mut replies) = (Connection::open(&node), BTreeSet::new());
        for &database in databases {
            for mut reply in connection.pipeline(database, &commands).await {
                if let Reply::Array(parts) = &mut reply {
                    parts.sort_by_key(Reply::to_string);
                }
                replies.insert(reply.to_string());
            }
        }
        replies
    };
    s.at(daemon, send).await
}

/// Requires a reply for every key and database. An array is compared in sorted order.
async fn expect(s: &Scenario, daemon: usize, command: &str, reply: &str) {
    assert_eq!(Vec::from_iter(replies(s, daemon, command).await), [reply], "{command} at daemon {daemon}");
}

async fn expect_everywhere(s: &Scenario, command: &str, reply: &str) {
    join_all((0..s.world.shape.nodes.len()).map(|daemon| expect(s, daemon, command, reply))).await;
}

async fn flush(s: &Scenario, daemon: usize) {
    for database in DATABASES {
        let reply = s.at(daemon, async move |node, _| Connection::open(&node).send(database, "FLUSHDB").await).await;
        assert_eq!(reply.text(), Some("OK"), "{reply}");
    }
}

pub(super) fn set_partition(s: &Scenario, is_cut: bool) {
    let mut net = lock(&s.world.net);
    for (far, near) in FAR.into_iter().flat_map(|far| (0..DAEMONS).filter(|near| !FAR.contains(near)).map(move |near| (far, near))) {
        net.cut(far, near, is_cut);
        net.cut(near, far, is_cut);
    }
}

/// Lets the earlier writes arrive, and then partitions the far region.
async fn partition(s: &Scenario) {
    pause(1_000).await;
    set_partition(s, true);
}

async fn heal(s: &Scenario) {
    set_partition(s, false);
    pause(5_000).await;
}

/// Waits for longer than the clocks differ, so that the next write is the later one.
async fn pause_beyond_skew() {
    pause(200).await;
}

/// Waits until every daemon has swept its store after the last write became stable.
async fn pause_for_collection() {
    pause(18_000).await;
}

#[test]
fn r1_increments_on_both_sides_of_a_partition_add_up_and_a_later_set_resets_them() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        expect(&s, 0, "SET set# 100", "OK").await;
        expect(&s, 0, "HSET hash# field 100", "1").await;
        expect(&s, 0, "ZADD scores# 100 member", "1").await;
        partition(&s).await;
        expect(&s, 0, "SET unseen# 100", "OK").await;
        pause_beyond_skew().await;
        for (daemon, by) in [(0, 1), (4, 2), (2, 4), (5, 8)] {
            let strings = ["set#", "new#", "unseen#", "reset#"].map(|key| format!("INCRBY {key} {by}"));
            for command in strings.into_iter().chain([format!("HINCRBY hash# field {by}"), format!("ZINCRBY scores# {by} member")]) {
                let replies = replies(&s, daemon, &command).await;
                assert!(replies.iter().all(|reply| reply.parse::<u64>().is_ok()), "{command}: {replies:?}");
            }
        }
        expect(&s, 2, "GET set#", "112").await;
        pause_beyond_skew().await;
        expect(&s, 1, "SET reset# 7", "OK").await;
        heal(&s).await;
        for command in ["GET set#", "GET unseen#", "HGET hash# field", "ZSCORE scores# member"] {
            expect_everywhere(&s, command, "115").await;
        }
        expect_everywhere(&s, "GET new#", "15").await;
        expect_everywhere(&s, "GET reset#", "7").await;
    });
}

#[test]
fn r1_an_add_wins_over_a_concurrent_remove_even_if_the_remove_is_later() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        expect(&s, 0, "SADD set# both removed", "2").await;
        expect(&s, 0, "HSET hash# both old removed old", "2").await;
        expect(&s, 0, "ZADD scores# 1 both 1 removed", "2").await;
        partition(&s).await;
        expect(&s, 2, "SADD set# both", "0").await;
        expect(&s, 2, "HSET hash# both new", "0").await;
        expect(&s, 2, "ZADD scores# 2 both", "0").await;
        pause_beyond_skew().await;
        for command in ["SREM set# both removed", "HDEL hash# both removed", "ZREM scores# both removed"] {
            expect(&s, 0, command, "2").await;
        }
        heal(&s).await;
        expect_everywhere(&s, "SMEMBERS set#", "[both]").await;
        expect_everywhere(&s, "HGETALL hash#", "[both new]").await;
        expect_everywhere(&s, "ZRANGE scores# 0 -1 WITHSCORES", "[2 both]").await;
    });
}

#[test]
fn r1_of_two_types_created_at_once_one_wins_everywhere_and_the_other_never_appears() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        partition(&s).await;
        expect(&s, 0, "HSET first# field value", "1").await;
        expect(&s, 2, "SADD first# member", "1").await;
        expect(&s, 0, "ZADD second# 1 member", "1").await;
        expect(&s, 2, "INCR second#", "1").await;
        heal(&s).await;
        expect_everywhere(&s, "HGETALL first#", "[field value]").await;
        expect_everywhere(&s, "GET second#", "1").await;
        expect(&s, 2, "HDEL first# field", "1").await;
        expect(&s, 0, "DEL second#", "1").await;
        pause(1_000).await;
        expect_everywhere(&s, "EXISTS first# second#", "0").await;
    });
}

#[test]
fn r1_a_later_expire_brings_back_neither_a_deleted_key_nor_an_older_value() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        expect(&s, 0, "SET string# old EX 1000", "OK").await;
        expect(&s, 0, "SET replaced# old", "OK").await;
        expect(&s, 0, "SADD set# member", "1").await;
        partition(&s).await;
        expect(&s, 0, "DEL string# set#", "2").await;
        expect(&s, 0, "SET replaced# new", "OK").await;
        pause_beyond_skew().await;
        for command in ["PERSIST string#", "EXPIRE set# 1000", "EXPIRE replaced# 1000"] {
            expect(&s, 2, command, "1").await;
        }
        heal(&s).await;
        expect_everywhere(&s, "EXISTS string# set#", "0").await;
        pause_for_collection().await;
        expect_everywhere(&s, "EXISTS string# set#", "0").await;
        expect_everywhere(&s, "GET replaced#", "new").await;
    });
}

/// Flushes during a partition, and restarts the flushing region before it heals. Returns each daemon's replies for the flushed keys.
fn flushed_keys_seen(mutation: Option<Mutation>) -> BTreeSet<String> {
    play(&plan(mutation), async move |s| {
        s.settle(DAEMONS).await;
        expect(&s, 0, "SET string# old", "OK").await;
        expect(&s, 0, "SADD set# old", "1").await;
        partition(&s).await;
        expect(&s, 0, "INCR unseen#", "1").await;
        pause_beyond_skew().await;
        flush(&s, 2).await;
        if mutation.is_none() {
            expect(&s, 5, "EXISTS string# set#", "0").await;
        }
        pause_beyond_skew().await;
        expect(&s, 0, "EXISTS string# set#", "2").await;
        expect(&s, 0, "SADD set# new", "1").await;
        for daemon in FAR {
            s.restart(daemon, true).await;
        }
        pause(1_000).await;
        heal(&s).await;
        s.settle(DAEMONS).await;
        let seen = join_all((0..DAEMONS).map(|daemon| replies(&s, daemon, "EXISTS string# unseen#"))).await;
        if mutation.is_none() {
            for daemon in 0..DAEMONS {
                assert_eq!(Vec::from_iter(replies_of(&s, daemon, &DATABASES, "SMEMBERS set#").await), ["[new]"]);
                expect(&s, daemon, "SISMEMBER set# old", "0").await;
            }
            pause_for_collection().await;
            for daemon in 0..DAEMONS {
                assert_eq!(Vec::from_iter(replies_of(&s, daemon, &DATABASES, "DBSIZE").await), [KEYS.to_string()]);
            }
        }
        seen.into_iter().flatten().collect()
    })
}

#[test]
fn r5_a_flush_in_a_partitioned_region_survives_its_restart_and_spares_later_writes() {
    assert_eq!(Vec::from_iter(flushed_keys_seen(None)), ["0"]);
}

#[test]
fn r5_keeping_a_flush_local_is_caught() {
    assert!(flushed_keys_seen(Some(Mutation::KeepFlushLocal)).contains("2"));
}

/// Anti-entropy runs more often than the sweep, so each replica compares after it has dropped a record and before the others have.
#[test]
fn r5_replicas_do_not_pull_flushed_records_back_from_each_other() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        expect(&s, 0, "SET string# value", "OK").await;
        expect(&s, 0, "SADD set# member", "1").await;
        partition(&s).await;
        flush(&s, 2).await;
        pause_beyond_skew().await;
        expect(&s, 0, "EXPIRE set# 1000", "1").await;
        heal(&s).await;
        pause_for_collection().await;
        for daemon in 0..DAEMONS {
            let stored = s.at(daemon, async |node, _| Slot::all().map(|slot| node.store().slot_totals(slot).keys).sum::<u64>()).await;
            assert_eq!(stored, 0, "daemon {daemon}");
        }
    });
}

/// A partitioned daemon loses power right after it has acknowledged each increment.
#[test]
fn e5_acknowledging_a_redis_write_before_the_sync_is_caught() {
    const ROUNDS: u64 = 5;
    let counted = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 1, false, 1)), ..plan(mutation) }, async |s| {
            let send = async |command| s.at(2, async move |node, _| Connection::open(&node).send(DATA, command).await).await;
            s.settle(3).await;
            assert_eq!(send("SET counter 0").await.text(), Some("OK"));
            for round in 0..ROUNDS {
                s.settle(3).await;
                s.cut(2, true);
                let reply = send("INCR counter").await;
                assert!(reply.number().is_some(), "round {round}: {reply}");
                s.restart(2, true).await;
                s.cut(2, false);
            }
            s.settle(3).await;
            send("GET counter").await.number().unwrap_or(0)
        })
    };
    assert_eq!(counted(None), ROUNDS);
    assert!(counted(Some(Mutation::AcknowledgeUnsynced)) < ROUNDS);
}

#[test]
fn r3_incr_through_both_daemons_of_a_region_returns_each_number_once() {
    const CLIENTS: usize = 6;
    const ROUNDS: usize = 20;
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        for (database, key) in DATABASES.into_iter().flat_map(|database| (0..4).map(move |key| (database, key))) {
            let client = async move |node, _| {
                let (mut connection, mut numbers) = (Connection::open(&node), Vec::new());
                for _ in 0..ROUNDS {
                    numbers.push(connection.send(database, &format!("INCR counter{key}")).await.number());
                    pause(1).await;
                }
                numbers
            };
            let mut numbers = join_all((0..CLIENTS).map(|number| s.at(FAR[number % 2], client))).await.concat();
            numbers.sort_unstable();
            assert_eq!(numbers, (1..=(CLIENTS * ROUNDS) as u64).map(Some).collect::<Vec<_>>());
        }
    });
}

/// The fourth daemon joins after the flush, and takes over slots whose flushed records have not been swept.
#[test]
fn r5_a_daemon_that_joins_later_serves_the_collections_and_no_flushed_key() {
    const LATE: usize = 3;
    let tune: fn(&mut NodeOptions) = |options| options.sweep.1 = 1;
    play(&Plan { shape: Some(Shape::of(3, 1, true, 1)), tune: Some(tune), ..plan(None) }, async |s| {
        s.cut(LATE, true);
        s.settle(LATE).await;
        expect(&s, 0, "SET flushed# value", "OK").await;
        expect(&s, 0, "SADD set# flushed", "1").await;
        pause(1_000).await;
        flush(&s, 1).await;
        pause(1_000).await;
        let members: Vec<String> = (10..50).map(|member| member.to_string()).collect();
        expect(&s, 0, &format!("SADD set# removed {}", members.join(" ")), "41").await;
        expect(&s, 0, "SREM set# removed", "1").await;
        for daemon in 0..LATE {
            replies(&s, daemon, "HINCRBY hash# field 1").await;
        }
        pause(1_000).await;
        s.cut(LATE, false);
        s.settle(LATE + 1).await;
        pause(3_000).await;
        s.settle(LATE + 1).await;
        expect_everywhere(&s, "EXISTS flushed#", "0").await;
        expect_everywhere(&s, "SMEMBERS set#", &format!("[{}]", members.join(" "))).await;
        expect_everywhere(&s, "DBSIZE", &(2 * KEYS).to_string()).await;
        expect(&s, LATE, "HINCRBY hash# field 1", "4").await;
        pause(1_000).await;
        expect_everywhere(&s, "HGET hash# field", "4").await;
    });
}

/// The durable keys are indexed, and the cached ones are in memory.
#[test]
fn r15_large_collections_merge_across_a_partition_and_a_crash_and_send_only_their_changes() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        let scores = String::from_iter((0..600).map(|number| format!(" {number} m{number}")));
        let members = String::from_iter((0..600).map(|number| format!(" m{number}")));
        expect(&s, 0, &format!("ZADD scores#{scores}"), "600").await;
        expect(&s, 0, &format!("SADD tag#{members}"), "600").await;
        pause(3_000).await;
        let sent_bytes = || (0..DAEMONS).flat_map(|from| FAR.map(|to| lock(&s.world.net).sent_bytes(from, to))).sum::<u64>();
        let idle = sent_bytes();
        pause(500).await;
        let before = sent_bytes();
        expect(&s, 1, "ZINCRBY scores# 1000 m1", "1001").await;
        pause(500).await;
        // The 16 sets have about 150 KB.
        let added = (sent_bytes() - before).saturating_sub(before - idle);
        assert!(added < 30_000, "{added} bytes");

        partition(&s).await;
        expect(&s, 0, "ZINCRBY scores# 1000 m2", "1002").await;
        expect(&s, 2, "ZINCRBY scores# 2000 m2", "2002").await;
        expect(&s, 0, "ZREMRANGEBYSCORE scores# 100 399", "300").await;
        expect(&s, 2, "ZADD scores# -1 m100", "0").await;
        expect(&s, 2, "SADD tag# m7 unseen", "1").await;
        pause_beyond_skew().await;
        expect(&s, 0, "DEL tag#", "1").await;
        pause(1_000).await;
        s.restart(2, true).await;
        heal(&s).await;
        s.settle(DAEMONS).await;
        expect_everywhere(&s, "SMEMBERS tag#", "[m7 unseen]").await;
        pause_for_collection().await;
        // This edit prunes the removals.
        expect(&s, 5, "ZADD scores# 500.5 late", "1").await;
        pause(1_000).await;
        for (command, reply) in
            [("ZCARD scores#", "302"), ("ZSCORE scores# m2", "3002"), ("ZREVRANK scores# m1", "1"), ("ZRANK scores# late", "200")]
        {
            expect_everywhere(&s, command, reply).await;
        }

        expect(&s, 3, &format!("SADD tag#{members}"), "599").await;
        pause(1_000).await;
        flush(&s, 4).await;
        pause(1_000).await;
        expect(&s, 0, "SADD tag# m7", "1").await;
        pause(1_000).await;
        expect_everywhere(&s, "SCARD tag#", "1").await;
    });
}
