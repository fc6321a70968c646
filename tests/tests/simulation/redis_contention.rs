//! Many Redis clients on the same durable or strong keys.

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_node::NodeOptions;
use tests::redis::{Connection, DATA, Reply, STRONG};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use super::redis_scenarios::{DAEMONS, FAR, plan, set_partition};
use super::strong_watch::watch;

/// Sends each command on its own connection, all at once, to the daemons in turn. Returns the replies and the time until the last one.
async fn send_at_once(s: &Scenario, daemons: &[usize], database: u32, commands: Vec<String>) -> (Vec<Reply>, Duration) {
    let started = Instant::now();
    let send =
        |(command, daemon): (String, &usize)| s.at(*daemon, async move |node, _| Connection::open(&node).send(database, &command).await);
    (join_all(commands.into_iter().zip(daemons.iter().cycle()).map(send)).await, started.elapsed())
}

async fn send(s: &Scenario, daemon: usize, database: u32, command: &str) -> Reply {
    send_at_once(s, &[daemon], database, vec![command.to_owned()]).await.0.remove(0)
}

#[track_caller]
fn assert_counts_from_one(replies: &[Reply]) {
    let mut numbers: Vec<_> = replies.iter().map(Reply::number).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq((1..=replies.len() as u64).map(Some)), "{replies:?}");
}

#[test]
fn r7_writers_of_a_durable_key_share_syncs() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        let (_, few) = send_at_once(&s, &FAR, DATA, vec!["DEL counter".to_owned(); 2]).await;
        let (replies, many) = send_at_once(&s, &FAR, DATA, vec!["INCR counter".to_owned(); 400]).await;
        assert_counts_from_one(&replies);
        assert!(many < 10 * few, "{many:?} for 400 clients, and {few:?} for two");
    });
}

#[test]
fn r7_hundreds_of_contenders_for_a_lock_get_one_winner_and_no_timeout() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        let commands = (0..450).map(|client| format!("SET lock {client} NX EX 100")).collect();
        let (replies, time) = send_at_once(&s, &[0, 1, 2], STRONG, commands).await;
        let others: Vec<_> = (0..).zip(replies).filter(|(_, reply)| *reply != Reply::Nil).collect();
        let winner = send(&s, 3, STRONG, "GET lock").await.number().expect("the lock is held");
        assert_eq!(others, [(winner, Reply::Text("OK".to_owned()))]);
        assert!(time < Duration::from_secs(3), "{time:?}");
    });
}

#[test]
fn r7_writers_of_a_strong_key_in_all_regions_each_get_a_turn() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        assert_counts_from_one(&send_at_once(&s, &[0, 1, 2], STRONG, vec!["INCR counter".to_owned(); 18]).await.0);
    });
}

/// Each of 50 clients increments `counter` for some seconds. Returns all replies.
async fn increment_for(s: &Scenario, daemons: &[usize], seconds: u64) -> Vec<Reply> {
    let client = |daemon: &usize| {
        s.at(*daemon, async move |node, _| {
            let until = Instant::now() + Duration::from_secs(seconds);
            let mut connection = Connection::open(&node);
            let mut replies = Vec::new();
            while Instant::now() < until {
                replies.push(connection.send(STRONG, "INCR counter").await);
            }
            replies
        })
    };
    join_all(daemons.iter().cycle().take(50).map(client)).await.concat()
}

#[test]
fn r7_writers_of_a_strong_key_in_one_region_share_rounds_and_a_watch_sees_each_write() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        let write = async {
            pause(1_000).await;
            increment_for(&s, &[0, 3], 10).await
        };
        let ((events, _), replies) = tokio::join!(watch(&s, 1, "strong", None, 15), write);
        assert_counts_from_one(&replies);
        assert!(replies.len() >= 1000, "{} writes in 10 s", replies.len());
        assert_eq!(events, Vec::from_iter((1..=replies.len()).map(|count| count.to_string())));
    });
}

#[test]
fn q11_a_client_that_fills_the_ring_of_a_key_waits_at_a_replica_and_elsewhere() {
    let tune: fn(&mut NodeOptions) = |options| options.strong.ring = 16;
    play(&Plan { tune: Some(tune), ..plan(None) }, async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        let mut replies = Vec::new();
        // These share a region, so only one of them is a replica.
        for daemon in [0, 3] {
            for _ in 0..30 {
                replies.push(send(&s, daemon, STRONG, "RPUSH jobs a").await);
            }
        }
        assert_counts_from_one(&replies);
    });
}

#[test]
fn r7_a_watch_sees_pushes_and_pops_that_cancel_out() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        let write = async {
            pause(1_000).await;
            let commands = ["RPUSH jobs a", "LPOP jobs"].repeat(10).into_iter().map(str::to_owned).collect();
            send_at_once(&s, &[0], STRONG, commands).await.0
        };
        let ((events, _), replies) = tokio::join!(watch(&s, 1, "strong", None, 8), write);
        assert_eq!(events.len(), replies.iter().filter(|reply| **reply != Reply::Nil).count(), "{events:?}");
    });
}

#[test]
fn r7_a_command_that_fails_does_not_affect_the_rest_of_its_group() {
    let tune: fn(&mut NodeOptions) = |options| (options.value_bytes, options.typed.bytes) = (2 << 10, 2 << 10);
    play(&Plan { tune: Some(tune), ..plan(None) }, async |s| {
        s.settle(DAEMONS).await;
        let fields = Vec::from_iter((0..20).map(|field| format!("{field:090}")));
        for (command, reply) in [
            ("HSET hash count 0".to_owned(), 1),
            (format!("HSET hash {} v", fields.join(" v ")), 20),
            (format!("HDEL hash {}", fields.join(" ")), 20),
        ] {
            assert_eq!(send(&s, FAR[0], DATA, &command).await.number(), Some(reply));
        }
        let mut commands = vec!["HINCRBY hash count 1".to_owned(); 20];
        // The field is within the limit on values, but with the removed ones the record is too large to commit.
        commands[10] = format!("HSET hash large {}", "v".repeat(1900));
        commands[11] = "SADD hash member".to_owned();
        let (mut replies, _) = send_at_once(&s, &FAR, DATA, commands).await;
        let failed: Vec<_> = replies.drain(10..12).map(|reply| reply.to_string()).collect();
        assert!(failed[0].contains("including removed elements") && failed[1].starts_with("WRONGTYPE"), "{failed:?}");
        assert_counts_from_one(&replies);
        assert_eq!(send(&s, FAR[0], DATA, "HGETALL hash").await.to_string(), "[count 18]");
    });
}

#[test]
fn r7_writers_that_queue_without_a_quorum_fail_in_time_and_apply_nothing() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        set_partition(&s, true);
        let (replies, time) = send_at_once(&s, &FAR, STRONG, vec!["INCR counter".to_owned(); 600]).await;
        let is_refused = |reply: &Reply| ["CLUSTERDOWN", "TRYAGAIN"].iter().any(|prefix| reply.to_string().starts_with(prefix));
        assert!(replies.iter().all(is_refused) && time < Duration::from_secs(11), "{time:?}: {replies:?}");
        set_partition(&s, false);
        pause(10_000).await;
        assert_eq!(send(&s, FAR[0], STRONG, "INCR counter").await.number(), Some(1));
    });
}

/// Runs scripts in one region for three seconds, which find the same keys in opposite orders. Returns the time of the slowest.
async fn run_colliding_scripts(s: &Scenario) -> Duration {
    let client = |number: usize| {
        let range = if number.is_multiple_of(2) { "1, 12" } else { "12, 1, -1" };
        let command = format!("EVAL \"for n = {range} do redis.call('incr', 'key' .. n) end\" 0");
        s.at(FAR[number / 2 % 2], async move |node, _| {
            let until = Instant::now() + Duration::from_secs(3);
            let mut connection = Connection::open(&node);
            let mut slowest = Duration::ZERO;
            while Instant::now() < until {
                let started = Instant::now();
                connection.send(DATA, &command).await;
                slowest = slowest.max(started.elapsed());
            }
            slowest
        })
    };
    join_all((0..4).map(client)).await.into_iter().max().expect("a client")
}

#[test]
fn c6_a_lock_request_that_was_abandoned_blocks_no_later_batch() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        for [silent, neighbour] in [FAR, [FAR[1], FAR[0]]] {
            pause(12_000).await;
            let go_silent = async {
                pause(500).await;
                lock(&s.world.net).cut(silent, neighbour, true);
                pause(1_500).await;
                lock(&s.world.net).heal();
            };
            let (slowest, ()) = tokio::join!(run_colliding_scripts(&s), go_silent);
            assert!(slowest < Duration::from_secs(5), "a script took {slowest:?}");
        }
    });
}
