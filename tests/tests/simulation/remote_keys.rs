//! A daemon as a cache of the keys that it is no replica of (rules E10, R3 and R4).

use std::future::Future;
use std::time::Duration;

use futures_util::future::{join, join_all};
use http::Method;
use isochrone_edge::Operator;
use isochrone_ident::{Key, Namespace};
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, CLUSTER_FILE, DATA};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use crate::full_caches::{http, send};
use crate::scripted;

/// The daemon in São Paulo. Its nearest neighbour is 120 ms away.
const REMOTE: usize = 4;
/// A request that takes longer has left its region.
const LOCAL: Duration = Duration::from_millis(30);

fn five_regions<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    play(&Plan { shape: Some(Shape::of(5, 1, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
        s.settle_with_slots().await;
        pause(3_000).await;
        script(s).await
    })
}

/// The daemons that are the replicas of a key.
pub(crate) async fn replicas(s: &Scenario, ns: &str, key: &str) -> Vec<usize> {
    let ns = Namespace::new(ns).expect("a name");
    let key = Key::new(key.to_owned()).expect("a key");
    let placed = s.at(0, async move |node, _| node.placement_of(&ns, &key).expect("placed")).await;
    let number = |node: &str| s.world.shape.nodes.iter().position(|spec| spec.node.to_string() == node).expect("a daemon");
    placed.replicas.iter().map(|replica| number(&replica.node)).collect()
}

/// `count` keys for whose replicas `is_wanted` holds.
pub(crate) async fn keys_where(s: &Scenario, ns: &str, count: usize, is_wanted: impl Fn(&[usize]) -> bool) -> Vec<String> {
    let mut keys = Vec::new();
    for number in 0.. {
        let key = format!("key{number}");
        if keys.len() == count {
            break;
        } else if is_wanted(&replicas(s, ns, &key).await) {
            keys.push(key);
        }
    }
    keys
}

async fn remote_keys(s: &Scenario, ns: &str, count: usize) -> Vec<String> {
    keys_where(s, ns, count, |replicas| !replicas.contains(&REMOTE)).await
}

pub(crate) async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let began = Instant::now();
    (work.await, began.elapsed())
}

fn received_bytes(s: &Scenario) -> u64 {
    (0..REMOTE).map(|from| lock(&s.world.net).sent_bytes(from, REMOTE)).sum()
}

#[test]
fn e10_a_value_travels_once_for_forty_readers() {
    five_regions(None, async |s| {
        let keys = remote_keys(&s, "data", 2).await;
        s.value(REMOTE, &format!("data/{}", keys[0])).await;
        let key = format!("data/{}", keys[1]);
        s.put(0, &key, &"x".repeat(200_000)).await;
        pause(3_000).await;
        let before = received_bytes(&s);
        let values = join_all((0..40).map(|_| s.value(REMOTE, &key))).await;
        pause(1_000).await;
        assert!(values.iter().all(|value| value.len() == 200_000));
        assert!(received_bytes(&s) - before < 300_000, "{} bytes", received_bytes(&s) - before);
    });
}

/// The replicas are far away. A nearer daemon overwrites the key while the first response is on its way.
#[test]
fn e10_a_read_after_an_invalidation_does_not_join_the_earlier_fetch() {
    let second_value = |mutation| {
        five_regions(mutation, async |s| {
            let keys = keys_where(&s, "data", 1, |replicas| !replicas.contains(&REMOTE) && !replicas.contains(&0)).await;
            let key = format!("data/{}", keys[0]);
            s.value(REMOTE, &key).await;
            pause(1_000).await;
            s.put(0, &key, "old").await;
            (1..REMOTE).for_each(|replica| s.set_delay([replica, REMOTE], Duration::from_millis(300)));
            pause(10_000).await;
            let later = async {
                pause(320).await;
                s.put(0, &key, "new").await;
                pause(200).await;
                s.value(REMOTE, &key).await
            };
            join(s.value(REMOTE, &key), later).await.1
        })
    };
    assert_eq!([None, Some(Mutation::JoinOutdatedFetch)].map(second_value), ["new", "old"]);
}

#[test]
fn e10_a_daemon_reads_its_own_writes_without_a_round_trip_until_they_are_replaced() {
    five_regions(None, async |s| {
        for ns in ["cache", "data"] {
            for key in remote_keys(&s, ns, 3).await {
                let key = format!("{ns}/{key}");
                s.put(REMOTE, &key, "own").await;
                for wait_ms in [0, 1_000, 4_000] {
                    pause(wait_ms).await;
                    let (value, took) = timed(s.value(REMOTE, &key)).await;
                    assert!(value == "own" && took < LOCAL, "{key} after {wait_ms} ms: {value} in {took:?}");
                }
                s.put(2, &key, "other").await;
                pause(600).await;
                assert_eq!(s.value(REMOTE, &key).await, "other");
            }
        }
    });
}

/// The replica has the later write before the subscription arrives, so it announces nothing.
#[test]
fn e10_an_own_write_that_loses_at_the_replicas_is_served_only_for_about_a_round_trip() {
    five_regions(None, async |s| {
        s.set_clock(0, 400);
        pause(5_000).await;
        for key in remote_keys(&s, "data", 8).await {
            let key = format!("data/{key}");
            join(s.put(0, &key, "later"), s.put(REMOTE, &key, "earlier")).await;
            pause(500).await;
            assert_eq!(s.value(REMOTE, &key).await, "later", "{key}");
        }
    });
}

#[test]
fn r3_a_redis_client_reads_its_own_write_without_a_round_trip() {
    five_regions(None, async |s| {
        let keys = remote_keys(&s, "cache", 8).await;
        // A write opens the invalidation stream from its home.
        join_all(keys.iter().map(async |key| send(&s, REMOTE, CACHE, &format!("SET {key} first")).await)).await;
        let large = "x".repeat(5_000);
        for (key, (write, expected)) in keys.iter().zip([(format!("SET {large}"), large.as_str()), ("APPEND !".to_owned(), "first!")]) {
            send(&s, REMOTE, CACHE, &write.replacen(' ', &format!(" {key} "), 1)).await;
            for wait_ms in [0, 3_000] {
                pause(wait_ms).await;
                let (value, took) = timed(send(&s, REMOTE, CACHE, &format!("GET {key}"))).await;
                assert!(value == expected && took < LOCAL, "{key} after {wait_ms} ms: {} bytes in {took:?}", value.len());
            }
        }
    });
}

#[test]
fn e10_a_partitioned_region_reads_its_own_writes_and_misses_other_cache_keys() {
    five_regions(None, async |s| {
        let keys = remote_keys(&s, "cache", 2).await;
        let durable = format!("data/{}", remote_keys(&s, "data", 1).await[0]);
        s.put(REMOTE, &format!("cache/{}", keys[0]), "own").await;
        s.put(0, &format!("cache/{}", keys[1]), "other").await;
        pause(5_000).await;
        s.cut(REMOTE, true);
        pause(15_000).await;
        assert_eq!(s.value(REMOTE, &format!("cache/{}", keys[0])).await, "own");
        assert_eq!(s.value(REMOTE, &format!("cache/{}", keys[1])).await, "404");
        assert_eq!(send(&s, REMOTE, CACHE, &format!("EXISTS {}", keys[1])).await, "0");
        assert_eq!(s.value(REMOTE, &durable).await, "503", "a durable key is not missing");
        let edit = send(&s, REMOTE, CACHE, &format!("APPEND {} more", keys[1])).await;
        assert!(edit.contains("replica"), "no edit builds on such a miss: {edit}");
    });
}

#[test]
fn e1_increments_of_a_remote_counter_wait_for_no_other_region() {
    five_regions(None, async |s| {
        for ns in ["data", "cache"] {
            let path = format!("/v1/counters/{ns}/{}", remote_keys(&s, ns, 1).await[0]);
            let add = async |daemon, amount: u64| {
                let (body, took) = timed(http(&s, daemon, &path, &format!("{{\"add\": {amount}}}"))).await;
                (serde_json::from_str::<serde_json::Value>(&body).expect("JSON")["value"].as_u64().expect("a value"), took)
            };
            add(0, 1_000).await;
            pause(1_000).await;
            for own in 1..=30 {
                // A pause lets no state grow old, unless another region writes.
                pause(if own == 20 { 10_000 } else { 100 }).await;
                let (value, took) = add(REMOTE, 1).await;
                assert!(value == 1_000 + own && (own < 3 || took < LOCAL), "{ns}, increment {own}: {value} in {took:?}");
            }
            add(2, 1_000).await;
            pause(3_000).await;
            assert_eq!(add(REMOTE, 1).await.0, 2_031);
        }
    });
}

#[test]
fn q9_a_repeated_strong_read_does_not_transfer_the_value_again() {
    five_regions(None, async |s| {
        let key = format!("strong/{}", remote_keys(&s, "strong", 1).await[0]);
        for letter in ["a", "b"] {
            let value = letter.repeat(100_000);
            s.put(0, &key, &value).await;
            pause(2_000).await;
            assert!(s.value(REMOTE, &key).await == value);
            pause(2_000).await;
            let before = received_bytes(&s);
            assert!(join_all((0..10).map(|_| s.value(REMOTE, &key))).await.iter().all(|read| *read == value));
            assert!(received_bytes(&s) - before < 50_000, "{} bytes", received_bytes(&s) - before);
        }
    });
}

#[test]
fn q22_a_strong_value_travels_once_for_forty_first_readers() {
    let received = |mutation, copies_bytes_is_zero| {
        let tune: fn(&mut NodeOptions) = if copies_bytes_is_zero { |options| options.strong.copies_bytes = 0 } else { |_| {} };
        play(&Plan { shape: Some(Shape::of(5, 1, false, 1)), tune: Some(tune), ..scripted(mutation) }, async |s| {
            s.settle_with_slots().await;
            let key = format!("strong/{}", remote_keys(&s, "strong", 1).await[0]);
            let value = "a".repeat(20_000);
            s.put(0, &key, &value).await;
            pause(30_000).await;
            let before = received_bytes(&s);
            assert!(join_all((0..40).map(|_| s.value(REMOTE, &key))).await.iter().all(|read| *read == value));
            received_bytes(&s) - before
        })
    };
    let [once, uncached, planted] = [received(None, false), received(None, true), received(Some(Mutation::RecordFromEach), false)];
    assert!(once < 40_000 && uncached < 60_000 && planted > 800_000, "{once}, {uncached} and {planted} bytes");
}

#[test]
fn q22_strong_reads_succeed_whichever_replica_dies_before_it_sends_the_value() {
    for dying in 0..3 {
        five_regions(None, async move |s| {
            let name = remote_keys(&s, "strong", 1).await.remove(0);
            let key = format!("strong/{name}");
            let value = "a".repeat(20_000);
            s.put(0, &key, &value).await;
            pause(2_000).await;
            s.kill(replicas(&s, "strong", &name).await[dying]);
            let (reads, took) = timed(join_all((0..10).map(|_| s.value(REMOTE, &key)))).await;
            assert!(reads.iter().all(|read| *read == value) && took < Duration::from_millis(1_500), "replica {dying}: {took:?}");
        });
    }
}

/// Daemons 0 and 3 share a region.
fn pairs<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(mutation) }, async |s| {
        s.settle_with_slots().await;
        pause(3_000).await;
        script(s).await
    })
}

#[test]
fn r3_repeated_reads_stay_in_a_region_whose_other_daemon_is_down() {
    for crashes in [false, true] {
        pairs(None, async move |s| {
            let keys = keys_where(&s, "cache", 10, |replicas| replicas.contains(&3)).await;
            send(&s, 0, CACHE, &format!("SET {} before", keys[0])).await;
            pause(1_000).await;
            if crashes {
                s.power_off(3).await
            } else {
                s.stop(3).await
            }
            pause(15_000).await;
            for key in &keys[1..] {
                send(&s, 0, CACHE, &format!("SET {key} during")).await;
            }
            for round in 0..3 {
                pause(1_000).await;
                for key in &keys {
                    let (value, took) = timed(send(&s, 0, CACHE, &format!("GET {key}"))).await;
                    assert_eq!(value, if *key == keys[0] { "before" } else { "during" });
                    let (response, http_took) = timed(s.request(0, Method::GET, &format!("/v1/kv/cache/{key}"), &[], "")).await;
                    assert!(response.status.is_success());
                    assert!(round < 2 || took.max(http_took) < LOCAL, "{key}: {took:?} and {http_took:?}");
                }
            }
            send(&s, 1, CACHE, &format!("SET {} elsewhere", keys[0])).await;
            pause(500).await;
            assert_eq!(send(&s, 0, CACHE, &format!("GET {}", keys[0])).await, "elsewhere");
        });
    }
}

/// The neighbour receives a forwarded write only after its sender has given up, and has written the key again elsewhere.
#[test]
fn r4_a_write_that_was_given_up_cannot_replace_the_next_one() {
    let last_value = |mutation| {
        pairs(mutation, async |s| {
            let key = &keys_where(&s, "data", 1, |replicas| replicas.contains(&3)).await[0];
            s.set_delay([0, 3], Duration::from_millis(2_000));
            pause(10).await;
            let (reply, took) = timed(send(&s, 0, DATA, &format!("SET {key} first"))).await;
            assert!(reply.contains("UNKNOWN") && took < Duration::from_millis(1_600), "{reply} after {took:?}");
            assert_eq!(send(&s, 0, DATA, &format!("SET {key} second")).await, "OK");
            pause(4_000).await;
            s.set_delay([0, 3], Duration::from_millis(1));
            pause(10_000).await;
            send(&s, 1, DATA, &format!("GET {key}")).await
        })
    };
    assert_eq!([None, Some(Mutation::IgnoreFence)].map(last_value), ["second", "first"]);
}
