//! The fast path at a neighbour (rules R4 and C6). Daemons 0 and 3 share a region, and each is the home of about half the keys.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use isochrone_node::Mutation;
use tests::redis::Reply;
use tests::scenario::{Scenario, pause, play};
use tokio::time::Instant;

use crate::cache_engine::{send, send_all};
use crate::redis_scenarios::plan;

const KEYS: usize = 8;

fn each(pattern: &str) -> String {
    Vec::from_iter((0..KEYS).map(|key| pattern.replace('#', &key.to_string()))).join(" ")
}

/// Runs `write` beside seven clients of daemon 0 that keep reading `keys`. Returns the number of reads that `is_valid` rejects.
async fn invalid_reads(s: &Scenario, keys: &str, write: impl Future<Output = ()>, is_valid: impl Fn(&[u64]) -> bool) -> usize {
    let is_over = Cell::new(false);
    let read = async |pause_ms: u64| {
        let mut invalid = 0;
        while !is_over.get() {
            pause(pause_ms).await;
            let Reply::Array(values) = send(s, 0, &format!("MGET {keys}")).await else { panic!("an error") };
            invalid += usize::from(!is_valid(&Vec::from_iter(values.iter().map(|value| value.to_string().parse().unwrap_or(0)))));
        }
        invalid
    };
    let write = async {
        write.await;
        is_over.set(true);
    };
    join(write, join_all((1..8).map(read))).await.1.into_iter().sum()
}

#[test]
fn c6_a_read_of_keys_at_two_homes_sees_all_of_a_write_or_nothing() {
    play(&plan(None), async |s| {
        s.settle_with_slots().await;
        s.set_delay([0, 3], Duration::from_millis(20));
        let write = async {
            for round in 0..40 {
                assert_eq!(send(&s, round % 2 * 3, &format!("MSET {}", each(&format!("key# {round}")))).await.to_string(), "OK");
                pause(round as u64 % 7 * 10).await;
            }
        };
        assert_eq!(invalid_reads(&s, &each("key#"), write, |values| values.iter().all(|value| *value == values[0])).await, 0);
    });
}

#[test]
fn c6_a_read_of_keys_at_two_homes_sees_no_write_without_the_one_before_it() {
    let reordered = |mutation| {
        play(&plan(mutation), async |s| {
            s.settle_with_slots().await;
            s.set_delay([0, 3], Duration::from_millis(20));
            let mut by_home = BTreeMap::new();
            for key in (0..KEYS).map(|number| format!("key{number}")) {
                let began = Instant::now();
                send(&s, 0, &format!("GET {key}")).await;
                by_home.insert(if began.elapsed() < Duration::from_millis(20) { 0 } else { 3 }, key);
            }
            let write = async {
                for _ in 0..20 {
                    for home in [3, 0] {
                        send(&s, home, &format!("INCR {}", by_home[&home])).await;
                    }
                    pause(150).await;
                }
            };
            invalid_reads(&s, &format!("{} {}", by_home[&3], by_home[&0]), write, |counts| counts[0] >= counts[1]).await
        })
    };
    assert_eq!(reordered(None), 0);
    assert!(reordered(Some(Mutation::ReadHomesApart)) > 0);
}

#[test]
fn c6_a_read_of_keys_at_two_homes_takes_one_round_trip_and_locks_out_no_other() {
    play(&plan(None), async |s| {
        s.settle_with_slots().await;
        send(&s, 0, &format!("MSET {}", each("key# #"))).await;
        s.set_delay([0, 3], Duration::from_millis(50));
        pause(5_000).await;
        let began = Instant::now();
        let replies = join_all((0..10).map(async |_| send(&s, 0, &format!("MGET {}", each("key#"))).await)).await;
        assert!((100..150).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
        for reply in replies {
            let Reply::Array(values) = reply else { panic!("{reply}") };
            assert_eq!(Vec::from_iter(values.iter().map(Reply::to_string)).join(" "), each("#"));
        }
    });
}

/// The home declines the large reply, and with it the rest of the pipeline.
#[test]
fn r4_each_command_runs_once_and_in_order_if_the_home_declines_a_part_of_its_pipeline() {
    play(&plan(None), async |s| {
        s.settle_with_slots().await;
        let client = async |key: usize| {
            send(&s, 0, &format!("SETRANGE key{key} 69999 v")).await;
            let commands = ["APPEND key# a", "GET key#", "APPEND key# b"];
            let replies = send_all(&s, 0, commands.map(|command| command.replace('#', &key.to_string()))).await;
            let [first, value, second] = &Vec::from_iter(replies.iter().map(Reply::to_string))[..] else { panic!("three replies") };
            assert_eq!([first, second], ["70001", "70002"]);
            assert!(value.ends_with("va"));
        };
        join_all((0..KEYS).map(client)).await;
    });
}

/// There are more clients than calls in flight, so bundles are in flight and waiting when the home dies.
#[test]
fn r4_the_clients_of_a_bundle_whose_home_dies_get_a_value_or_unknown_and_no_write_runs_twice() {
    play(&plan(None), async |s| {
        s.settle_with_slots().await;
        s.set_delay([0, 3], Duration::from_millis(20));
        let end = Instant::now() + Duration::from_secs(15);
        let write = async |key: usize| {
            let mut unknown = 0;
            let mut sent = 0;
            while Instant::now() < end {
                sent += 1;
                let reply = send(&s, 0, &format!("INCR key{key}")).await.to_string();
                unknown += usize::from(reply.contains("UNKNOWN"));
                assert!(reply.contains("UNKNOWN") || reply.parse::<u64>().is_ok_and(|count| count <= sent), "{reply} after {sent}");
                pause(key as u64 % 5 * 3).await;
            }
            assert!(unknown <= 1, "{unknown} unknown outcomes of key {key}");
            unknown
        };
        let read = async |key: usize| {
            while Instant::now() < end {
                let reply = send(&s, 0, &format!("STRLEN key{key}")).await.to_string();
                assert!(reply.parse::<u64>().is_ok(), "{reply}");
                pause(5).await;
            }
        };
        let crash = async {
            pause(1_000).await;
            s.kill(3);
        };
        let (unknown, ..) = join3(join_all((0..2 * KEYS).map(write)), join_all((0..KEYS).map(read)), crash).await;
        assert!(unknown.iter().sum::<usize>() > 1, "no bundle with several writes was lost");
    });
}
