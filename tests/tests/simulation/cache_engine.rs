//! What Redis clients see of the cache engine in a region with two daemons: counts, scans and a namespace's eviction setting.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join3;
use isochrone_edge::Operator;
use tests::redis::{CACHE, CLUSTER_FILE, Connection, Reply};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use crate::redis_scenarios::{DAEMONS, plan};
use crate::scripted;

pub(super) async fn send_all(s: &Scenario, daemon: usize, commands: impl IntoIterator<Item = String>) -> Vec<Reply> {
    let commands = Vec::from_iter(commands);
    s.at(daemon, async move |node, _| Connection::open(&node).pipeline(CACHE, &commands).await).await
}

pub(super) async fn send(s: &Scenario, daemon: usize, command: &str) -> Reply {
    send_all(s, daemon, [command.to_owned()]).await.remove(0)
}

/// Returns the keys of a whole iteration, which changes its daemon now and then.
async fn scan(s: &Scenario, count: usize) -> Vec<String> {
    let mut keys = Vec::new();
    let mut cursor = "0".to_owned();
    for page in 0.. {
        let reply = send(s, if page % 7 == 6 { 3 } else { 0 }, &format!("SCAN {cursor} COUNT {count}")).await;
        let Reply::Array(parts) = &reply else { panic!("{reply}") };
        let [next, Reply::Array(found)] = parts.as_slice() else { panic!("{reply}") };
        assert!(found.len() <= count);
        keys.extend(found.iter().map(Reply::to_string));
        cursor = next.to_string();
        if cursor == "0" {
            break;
        }
    }
    keys
}

#[test]
fn dbsize_and_scan_find_exactly_the_keys_that_exist() {
    play(&plan(None), async |s| {
        s.settle_with_slots().await;
        let each = |count: usize, command: &'static str| (0..count).map(move |number| command.replace('#', &number.to_string()));
        for command in ["SET flushed# v", "HSET begun-before# a 1", "HSET emptied# a 1"] {
            send_all(&s, 0, each(20, command)).await;
        }
        pause(3_000).await;
        send(&s, 0, "FLUSHDB").await;
        let later =
            ["HSET begun-before# b 1", "SADD emptied# a", "SREM emptied# a", "SET deleted# v", "DEL deleted#", "SET expired# v PX 100"];
        for command in later.into_iter().chain(["SET expiring# v EX 600"]) {
            send_all(&s, 0, each(20, command)).await;
        }
        send_all(&s, 0, each(1_200, "SET plain# v")).await;
        let expected: BTreeSet<String> = each(20, "begun-before#").chain(each(20, "expiring#")).chain(each(1_200, "plain#")).collect();
        // First while the values are in memory, and then when they are in files.
        for wait_ms in [101, 5_000] {
            pause(wait_ms).await;
            assert_eq!(send(&s, 0, "DBSIZE").await.to_string(), expected.len().to_string());
            for count in [30, 700] {
                assert_eq!(scan(&s, count).await, Vec::from_iter(expected.clone()));
            }
        }
    });
}

#[test]
fn e11_a_namespace_that_evicts_only_expiring_keys_keeps_the_others_in_every_region() {
    const CLUSTER_FILE: &str = "[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\nevict = \"expiring\"\n\
                                [[redis_database]]\nnumber = 0\nnamespace = \"cache\"\n";
    play(&Plan { cluster_file: CLUSTER_FILE, ..plan(None) }, async |s| {
        lock(&s.world.budgets).extend((0..DAEMONS).map(|daemon| (daemon, (32 << 10, 16 << 20))));
        s.settle_with_slots().await;
        let value = "v".repeat(1_000);
        send(&s, 0, "SADD tag entry").await;
        for turn in 0..20 {
            send_all(&s, 0, (0..10).map(|number| format!("SET entry-{turn}-{number} {value} EX 600"))).await;
            send_all(&s, 0, (0..10).map(|number| format!("GET entry-{turn}-{number}"))).await;
            pause(100).await;
        }
        pause(1_000).await;
        for daemon in 0..DAEMONS {
            assert_eq!(send(&s, daemon, "EXISTS tag").await.to_string(), "1", "daemon {daemon}");
            assert_eq!(send(&s, daemon, "EXISTS entry-0-0").await.to_string(), "0", "daemon {daemon}");
        }
        let mut rejected = 0;
        for number in 0..100 {
            rejected += usize::from(send(&s, 0, &format!("SET pinned-{number} {value}")).await.to_string().contains("OOM"));
            pause(5).await;
        }
        assert!((35..60).contains(&rejected), "{rejected}");
        assert_eq!(send(&s, 0, "EXISTS tag pinned-0").await.to_string(), "2");
    });
}

#[test]
fn a_read_protects_a_key_from_eviction_an_inspection_does_not_and_both_are_counted() {
    play(&plan(None), async |s| {
        lock(&s.world.budgets).extend((0..DAEMONS).map(|daemon| (daemon, (32 << 10, 16 << 20))));
        s.settle_with_slots().await;
        let value = "v".repeat(1_000);
        send_all(&s, 0, ["read", "inspected"].map(|key| format!("SET {key} {value}"))).await;
        for turn in 0..40 {
            for (daemon, command) in [(0, "GET read"), (0, "EXISTS inspected"), (3, "TTL inspected"), (3, "TYPE inspected")] {
                send(&s, daemon, command).await;
            }
            send_all(&s, 0, (0..5).map(|number| format!("SET entry-{turn}-{number} {value}"))).await;
            pause(50).await;
        }
        assert_eq!(send(&s, 0, "GET read").await.to_string(), value);
        assert_eq!(send(&s, 0, "GET inspected").await, Reply::Nil);
        let mut lookups = [0, 0];
        for daemon in [0, 3] {
            let usage = s.at(daemon, async |node, _| node.namespaces()).await;
            let cache = usage.iter().find(|usage| usage.name == "cache").expect("it is built in");
            assert!(cache.evictions > 40 && cache.fullness > 0.9 && !cache.rejects_when_full, "{cache:?}");
            assert!(cache.bytes.is_some_and(|bytes| (29 << 10..=32 << 10).contains(&bytes)), "{cache:?}");
            lookups = [lookups[0] + cache.hits, lookups[1] + cache.misses];
        }
        assert!(lookups[0] > 41 && lookups[1] > 1 && lookups[0] + lookups[1] == 4 * 40 + 2, "{lookups:?}");
    });
}

/// After the restart, every value is on disk.
#[test]
fn a_client_that_waits_for_the_disk_delays_no_other() {
    const LATENCY: Duration = Duration::from_millis(500);
    play(&Plan { cluster_file: CLUSTER_FILE, ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        send_all(&s, 0, ["hot", "cold", "replaced", "over-http"].map(|key| format!("SET {key} {key}"))).await;
        pause(3_000).await;
        s.stop(0).await;
        lock(&s.world.disks)[0].store.slow_reads(LATENCY);
        s.restart(0, true).await;
        s.settle_with_slots().await;
        pause(10_000).await;
        let timed = async |command: &str, reply: &str| {
            let began = Instant::now();
            assert_eq!(send(&s, 0, command).await.to_string(), reply);
            began.elapsed()
        };
        assert!(timed("GET hot", "hot").await >= LATENCY);
        let others = async {
            pause(10).await;
            timed("GET hot", "hot").await + timed("SET replaced new", "OK").await
        };
        let (cold, _, others) = join3(timed("GET cold", "cold"), send(&s, 0, "GET replaced"), others).await;
        assert!(cold >= LATENCY && others < LATENCY / 5, "{cold:?}, {others:?}");
        timed("GET replaced", "new").await;
        let began = Instant::now();
        assert_eq!(s.value(0, "cache/over-http").await, "over-http");
        assert!(began.elapsed() >= LATENCY);
    });
}
