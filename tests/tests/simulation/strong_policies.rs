//! Strong namespaces that choose their placement (rules P9 and Q21). There are three regions with three daemons each.

use std::time::Duration;

use futures_util::future::{join, join_all};
use http::Method;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use serde_json::{Value, json};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::remote_keys::{replicas, timed};
use crate::scripted;
use crate::strong_watch::watch;

pub(crate) const EU: [usize; 3] = [1, 4, 7];
pub(crate) const OTHERS: [usize; 6] = [0, 2, 3, 5, 6, 8];
const KEYS: usize = 20;
/// The nearest other region is 75 ms away.
const REGIONAL: Duration = Duration::from_millis(40);

pub(crate) fn nine_daemons<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    let shape = Some(Shape::of(3, 3, false, 1));
    play(&Plan { shape, cluster_file: "", time: Duration::from_secs(900), ..scripted(mutation) }, async |s| {
        s.settle_with_slots().await;
        script(s).await
    })
}

/// Returns the changes or the refusal.
pub(crate) async fn apply(s: &Scenario, text: &str) -> Result<String, String> {
    let text = text.to_owned();
    let applied = s.at(1, async move |node, _| node.apply(ApplyRequest { text, dry_run: false, expected_revision: None }).await).await;
    applied.map(|applied| applied.changes.join("\n")).map_err(|refusal| format!("{refusal:?}"))
}

pub(crate) async fn apply_and_settle(s: &Scenario, text: &str) {
    apply(s, text).await.expect("a valid file");
    pause(1_000).await;
    s.settle(s.world.shape.nodes.len()).await;
}

fn file(settings: &str) -> String {
    format!("[[namespace]]\nname = \"eu\"\nmode = \"strong\"\n{settings}\n")
}

pub(crate) async fn post(s: &Scenario, daemon: usize, path: &str, headers: &[(&str, &str)], body: &Value) -> (u16, Value) {
    let response = s.request(daemon, Method::POST, path, headers, &body.to_string()).await;
    (response.status.as_u16(), serde_json::from_slice(&response.body).expect("JSON"))
}

async fn sorted_replicas(s: &Scenario, ns: &str, key: &str) -> Vec<usize> {
    let mut set = replicas(s, ns, key).await;
    set.sort_unstable();
    set
}

/// Acquires a lock, writes under it and releases it.
async fn write_under_lock(s: &Scenario, daemon: usize, value: &str) {
    let (status, held) = post(s, daemon, "/v1/locks/eu/job", &[], &json!({"ttl_ms": 10_000, "wait_ms": 10_000})).await;
    assert_eq!(status, 200, "{held}");
    let fence = format!("eu/job={}", held["token"]);
    let written = s.request(daemon, Method::PUT, "/v1/kv/eu/fenced", &[("isochrone-fence", &fence)], value).await;
    assert!(written.status.is_success(), "{written:?}");
    let release = format!("/v1/locks/eu/job?lease={}", held["lease"].as_str().expect("a lease"));
    assert_eq!(s.request(daemon, Method::DELETE, &release, &[], "").await.status, 204);
}

#[test]
fn p9_regional_keys_locks_and_transactions_need_no_other_region() {
    nine_daemons(None, async |s| {
        apply_and_settle(&s, &file(r#"regions = ["eu-west"]"#)).await;
        assert_eq!(sorted_replicas(&s, "eu", "key").await, EU);
        assert_eq!(s.put(2, "eu/from-afar", "far").await, 201);
        for is_partitioned in [false, true] {
            if is_partitioned {
                OTHERS.into_iter().for_each(|daemon| s.kill(daemon));
                pause(5_000).await;
            }
            for daemon in EU {
                let key = format!("key-{daemon}-{is_partitioned}");
                let put = |name: &str| json!({"put": {"ns": "eu", "key": format!("{name}-{key}"), "text": "both"}});
                let transaction = json!({"then": [put("left"), put("right")]});
                let (status, write) = timed(s.put(daemon, &format!("eu/{key}"), "v")).await;
                let (value, read) = timed(s.value(daemon, "eu/from-afar")).await;
                let ((_, done), commit) = timed(post(&s, daemon, "/v1/txn", &[], &transaction)).await;
                assert_eq!((status, value.as_str(), &done["committed"]), (201, "far", &json!(true)));
                assert!(write.max(read).max(commit) < REGIONAL, "{write:?}, {read:?}, {commit:?}");
                let ((), locked) = timed(write_under_lock(&s, daemon, &key)).await;
                assert!(locked < 2 * REGIONAL, "{locked:?}");
            }
            let (_, contended) = timed(join_all(EU.map(|daemon| write_under_lock(&s, daemon, "contended")))).await;
            assert!(contended < 8 * REGIONAL, "{contended:?}");
        }
        assert_eq!(s.put(EU[0], "strong/global", "v").await, 503, "the default table has lost its majorities");
    });
}

/// Daemons in the namespace's region drive its moves if the council's leader is elsewhere.
#[test]
fn q21_a_namespace_with_its_own_table_moves_within_seconds() {
    nine_daemons(None, async |s| {
        for settings in [r#"regions = ["eu-west"]"#, r#"regions = ["ap-northeast"]"#, "replicas = 5"] {
            let (_, took) = timed(apply_and_settle(&s, &file(settings))).await;
            assert!(took < Duration::from_secs(8), "{settings}: {took:?}");
        }
    });
}

#[test]
fn p9_keys_and_held_locks_move_with_each_change_of_policy() {
    nine_daemons(None, async |s| {
        apply_and_settle(&s, &file("")).await;
        let acquire = json!({"ttl_ms": 60_000, "owner": "first"});
        let named = [("idempotency-key", "once")];
        let (_, held) = post(&s, 0, "/v1/locks/eu/job", &named, &acquire).await;
        assert_eq!(s.put(0, "strong/other", "stays").await, 201);
        let mut value = String::new();
        for (settings, count) in [
            (r#"regions = ["eu-west"]"#, 3),
            ("replicas_per_region = 2", 6),
            ("replicas = 1", 1),
            ("replicas = 8", 9),
            (r#"regions = ["eu-west"]"#, 3),
        ] {
            value = format!("before {settings}");
            for number in 0..KEYS {
                assert!(s.put(number % 9, &format!("eu/key{number}"), &value).await < 300);
            }
            // A replica that is left out of a delete, and then returns, must not bring the key back.
            assert!(s.request(0, Method::DELETE, "/v1/kv/eu/key0", &[], "").await.status.is_success());
            apply_and_settle(&s, &file(settings)).await;
            assert_eq!(replicas(&s, "eu", "key1").await.len(), count, "{settings}");
            assert_eq!(s.value(3, "eu/key0").await, "404");
            for number in 1..KEYS {
                assert_eq!(s.value((number + 1) % 9, &format!("eu/key{number}")).await, value);
            }
            let (status, retried) = post(&s, 5, "/v1/locks/eu/job", &named, &acquire).await;
            assert_eq!((status, &retried["lease"], &retried["token"]), (200, &held["lease"], &held["token"]), "{settings}");
            assert_eq!(post(&s, 4, "/v1/locks/eu/job", &[], &json!({"ttl_ms": 1_000})).await.0, 409);
        }
        let listed = s.request(2, Method::GET, "/v1/kv/eu", &[], "").await;
        assert_eq!(String::from_utf8_lossy(&listed.body).matches("\"key\":").count(), KEYS - 1);
        let write = async {
            pause(3_000).await;
            s.put(0, "eu/key1", "watched").await
        };
        assert_eq!(join(watch(&s, 2, "eu", None, 6), write).await.0.0, ["watched"]);
        assert_eq!(s.value(8, "strong/other").await, "stays");
        for daemon in OTHERS {
            let keys = s.at(daemon, async |node, _| node.strong().expect("a report").keys).await;
            assert!(keys <= 2, "daemon {daemon} has {keys} keys after {value}: more than `other` and the lock's session");
        }
    });
}

#[test]
fn p9_tombstones_are_collected_on_a_table_of_its_own_while_other_regions_are_down() {
    nine_daemons(None, async |s| {
        apply_and_settle(&s, &file(r#"regions = ["eu-west"]"#)).await;
        OTHERS.into_iter().for_each(|daemon| s.kill(daemon));
        let stored = async || s.at(EU[0], async |node, _| node.strong().expect("a report").keys).await;
        for number in 0..KEYS {
            assert_eq!(s.put(EU[number % 3], &format!("eu/key{number}"), "v").await, 201);
        }
        pause(5_000).await;
        assert_eq!(stored().await, KEYS as u64);
        for number in 0..KEYS {
            assert_eq!(s.request(EU[0], Method::DELETE, &format!("/v1/kv/eu/key{number}"), &[], "").await.status, 204);
        }
        pause(60_000).await;
        assert_eq!(stored().await, 0);
    });
}

#[test]
fn p9_a_lost_member_is_replaced_within_the_regions_and_a_lost_majority_needs_an_operator() {
    nine_daemons(None, async |s| {
        apply_and_settle(&s, &file("regions = [\"eu-west\"]")).await;
        assert_eq!(s.put(0, "eu/key", "kept").await, 201);
        let remove = async |daemon: usize| {
            let node = s.world.shape.nodes[daemon].node;
            s.at(0, async move |operator, _| operator.remove_member(node, false).await.map_err(|refusal| refusal.to_string())).await
        };
        s.kill(EU[1]);
        s.kill(EU[2]);
        pause(30_000).await;
        assert_eq!(s.value(0, "eu/key").await, "503");
        remove(EU[1]).await.expect("the other two are a majority");
        let refusal = remove(EU[2]).await.expect_err("it may have the only copy of a write");
        assert!(refusal.contains("majority"), "{refusal}");
        s.restart(EU[2], true).await;
        for _ in 0..300 {
            pause(1_000).await;
            if s.at(0, async |node, _| node.status().placement.slots_moving).await == 0 {
                break;
            }
        }
        assert_eq!(sorted_replicas(&s, "eu", "key").await, [EU[0], EU[2]]);
        assert_eq!(s.value(0, "eu/key").await, "kept");
    });
}
