//! Collections that are too large to travel whole (R16).

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_edge::{DepartureOrder, Operator};
use isochrone_node::{Mutation, NodeOptions};
use tests::redis::{CLUSTER_FILE, Connection, DATA, PAIR};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use crate::changing_replicas::order_departure;
use crate::full_caches::send;
use crate::redis_scenarios::plan;
use crate::scripted;

const KEYS: usize = 8;
/// A set of 600 members then has several parts.
const PAGE_BYTES: usize = 2 << 10;

async fn expect(s: &Scenario, daemon: usize, database: u32, command: &str, reply: &str) {
    assert_eq!(replies(s, daemon, database, command).await, [reply; KEYS], "{command:.40} at daemon {daemon}");
}

async fn replies(s: &Scenario, daemon: usize, database: u32, command: &str) -> Vec<String> {
    join_all((0..KEYS).map(async |key| send(s, daemon, database, &command.replace('#', &key.to_string())).await)).await
}

fn members(numbers: std::ops::Range<usize>) -> String {
    String::from_iter(numbers.map(|number| format!(" m{number}")))
}

/// Daemon 3 has the slots of its neighbour 0 twice. In between, members are removed and their tombstones are dropped.
#[test]
fn r16_a_former_replica_gets_a_collection_in_parts_with_the_writes_of_that_time_and_without_removed_members() {
    let is_right = |mutation| {
        // Only the first three daemons sweep. The simulator gives them 512 slots per step, and the others fewer.
        let tune: fn(&mut NodeOptions) = |options| {
            options.page_bytes = PAGE_BYTES;
            if options.sweep.1 < 512 {
                options.sweep.1 = 0;
            }
        };
        play(&Plan { tune: Some(tune), ..plan(mutation) }, async |s| {
            s.settle_with_slots().await;
            expect(&s, 0, DATA, &format!("SADD tag#{}", members(0..900)), "900").await;
            order_departure(&s, DepartureOrder::Begin).await;
            while s.at(0, async |node, _| node.status().placement.slots_moving).await == 0 {
                pause(10).await;
            }
            order_departure(&s, DepartureOrder::Cancel).await;
            pause(15_000).await;
            expect(&s, 0, DATA, &format!("SREM tag#{}", members(100..400)), "300").await;
            pause(12_000).await;
            expect(&s, 0, DATA, "SADD tag# prunes", "1").await;
            pause(3_000).await;
            order_departure(&s, DepartureOrder::Begin).await;
            for round in 0..150 {
                expect(&s, 1, DATA, &format!("SADD tag# new{round}"), "1").await;
                pause(20).await;
            }
            pause(8_000).await;
            replies(&s, 3, DATA, "SCARD tag#").await == ["751"; KEYS]
        })
    };
    assert_eq!([None, Some(Mutation::KeepOutdatedParts)].map(is_right), [true, false]);
}

/// Daemon 3 takes over the slots of its neighbour 0, and one of the two loses power during the first collection.
#[test]
fn r16_a_move_that_is_interrupted_inside_a_collection_never_shows_a_part_of_it() {
    const MEMBERS: usize = 1_500;
    for victim in [0, 3] {
        play(&Plan { tune: Some(|options| options.page_bytes = PAGE_BYTES), ..plan(None) }, async move |s| {
            s.settle_with_slots().await;
            // They must not shrink if the stream is compressed.
            let member = |number: usize| format!(" {:032x}", (number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let count = MEMBERS.to_string();
            expect(&s, 1, DATA, &format!("SADD tag#{}", String::from_iter((0..MEMBERS).map(member))), &count).await;
            // The first set is sent in one burst, and the crash comes before its lost packets are sent again.
            s.set_delay([0, 3], Duration::from_millis(4));
            lock(&s.world.net).lose(0, 3, 100_000);
            pause(5_000).await;
            order_departure(&s, DepartureOrder::Begin).await;
            let sent = || lock(&s.world.net).sent_bytes(0, 3);
            let before = sent();
            while sent() < before + 20_000 {
                pause(1).await;
            }
            s.power_off(victim).await;
            lock(&s.world.net).heal();
            pause(1_000).await;
            s.restart(victim, true).await;
            let mut served = 0;
            for _ in 0..300 {
                pause(100).await;
                for key in 0..KEYS {
                    let read = async move |node, _| Connection::open(&node).send(DATA, &format!("SCARD tag{key}")).await.to_string();
                    if let Some(Ok(found)) = s.try_at(3, read).await.map(|reply| reply.parse::<usize>()) {
                        assert_eq!(found, MEMBERS, "tag{key} after a crash of daemon {victim}");
                        served += 1;
                    }
                }
            }
            assert!(served > 1_000, "{served} reads");
            s.kill(0);
            s.cut(3, true);
            pause(5_000).await;
            expect(&s, 3, DATA, "SCARD tag#", &count).await;
        });
    }
}

/// Daemon 2 is partitioned from the creator of the sets, and learns of them through the edits of daemon 1.
#[test]
fn r16_a_replica_that_serves_reads_shows_all_of_a_pulled_collection_or_nothing() {
    play(&Plan { cluster_file: CLUSTER_FILE, tune: Some(|options| options.page_bytes = PAGE_BYTES), ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        for [from, to] in [[0, 2], [2, 0]] {
            lock(&s.world.net).cut(from, to, true);
        }
        expect(&s, 0, DATA, &format!("SADD tag#{}", members(0..900)), "900").await;
        pause(1_000).await;
        expect(&s, 1, DATA, "SADD tag# edit", "1").await;
        for _ in 0..2000 {
            let counts = replies(&s, 2, DATA, "SCARD tag#").await;
            assert!(counts.iter().all(|count| ["0", "1", "900", "901"].contains(&count.as_str())), "{counts:?}");
            if counts == ["901"; KEYS] {
                return;
            }
            pause(5).await;
        }
        panic!("the sets have not arrived");
    });
}

/// Daemon 2 has no replica of some keys.
#[test]
fn r16_a_region_without_a_replica_reads_an_element_of_a_large_collection_without_fetching_the_others() {
    play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        let value = "v".repeat(500);
        for start in (0..600).step_by(100) {
            let fields = String::from_iter((start..start + 100).map(|number| format!(" f{number} {value}")));
            expect(&s, 0, PAIR, &format!("HSET hash#{fields}"), "100").await;
        }
        pause(5_000).await;
        let received = || (0..2).map(|from| lock(&s.world.net).sent_bytes(from, 2)).sum::<u64>();
        let before = received();
        expect(&s, 2, PAIR, "HSTRLEN hash# f7", "500").await;
        for (writer, round) in [0, 2].into_iter().zip(["first", "second"]) {
            expect(&s, writer, PAIR, &format!("HSET hash# f7 {round}"), "0").await;
            pause(if writer == 2 { 0 } else { 500 }).await;
            expect(&s, 2, PAIR, "HGET hash# f7", round).await;
        }
        let bytes = received() - before;
        assert!(bytes < 150_000, "{bytes} bytes, and a hash has 300 KB");
        let began = Instant::now();
        expect(&s, 2, PAIR, "HLEN hash#", "600").await;
        assert!(began.elapsed() > Duration::from_millis(20), "no read has left the region");
        let keys = String::from_iter((0..KEYS).map(|key| format!(" hash{key}")));
        assert_eq!(send(&s, 2, PAIR, &format!("EXISTS{keys}")).await, KEYS.to_string());
    });
}
