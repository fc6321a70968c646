//! N1 to N3: removing a namespace, and declaring its name again.

use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::elapsed;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

const KEYS: usize = 24;
const REMOVED: &str = "removed_namespaces = ['orders']";

fn plan() -> Plan {
    Plan { shape: Some(Shape::of(4, 1, false, 1)), cluster_file: "", ..Plan::new(1, Duration::from_secs(400)) }
}

fn declared(mode: &str, replicas: u8) -> String {
    format!("[[namespace]]\nname = 'orders'\nmode = '{mode}'\nreplicas = {replicas}\n")
}

async fn apply(s: &Scenario, daemon: usize, text: &str) -> Result<(), String> {
    let request = ApplyRequest { text: text.to_owned(), dry_run: false, expected_revision: None };
    s.at(daemon, async |node, _| node.apply(request).await).await.map(drop).map_err(|refusal| refusal.to_string())
}

async fn apply_once_erased(s: &Scenario, text: &str) {
    while let Err(refusal) = apply(s, 0, text).await {
        assert!(refusal.contains("is still being erased"), "{refusal}");
    }
}

async fn put_all(s: &Scenario, daemon: usize, value: &str) {
    let put = async |key| s.put(daemon, &format!("orders/{key}"), value).await;
    assert!(join_all((0..KEYS).map(put)).await.iter().all(|status| (200..300).contains(status)));
}

/// The distinct results of reading all keys at these daemons at level `local`, which uses read copies.
async fn served(s: &Scenario, daemons: std::ops::Range<usize>) -> Vec<String> {
    let get = async |(daemon, key)| s.value(daemon, &format!("orders/{key}?consistency=local")).await;
    let mut values = join_all(daemons.flat_map(|daemon| (0..KEYS).map(move |key| (daemon, key))).map(get)).await;
    values.sort();
    values.dedup();
    values
}

async fn start_with(s: &Scenario, mode: &str, replicas: u8) {
    s.settle(4).await;
    pause(3_000).await;
    s.settle(4).await;
    apply(s, 0, &declared(mode, replicas)).await.expect("declared");
    put_all(s, 1, "old").await;
    pause(1_000).await;
    assert_eq!([served(s, 0..4).await, served(s, 0..4).await], [["old"], ["old"]]);
}

#[test]
fn n1_a_removed_namespace_starts_empty_when_it_is_declared_again() {
    for mode in ["eventual", "strong"] {
        play(&plan(), async move |s| {
            start_with(&s, mode, 2).await;
            let counted = s.request(2, Method::POST, "/v1/counters/orders/n", &[], "{\"add\": 5}").await;
            assert_eq!(counted.status.is_success(), mode == "eventual");
            assert!(apply(&s, 0, "").await.is_err_and(|refusal| refusal.contains("removed_namespaces = [\"orders\"]")));

            apply(&s, 3, REMOVED).await.expect("removed");
            assert_eq!((s.put(0, "orders/0", "late").await, served(&s, 0..4).await), (404, vec!["404".to_owned()]));
            apply_once_erased(&s, &declared(mode, 2)).await;
            assert_eq!(served(&s, 0..4).await, ["404"], "{mode}");
            assert!(!s.request(2, Method::GET, "/v1/counters/orders/n", &[], "").await.status.is_success());
            assert_eq!(s.request(1, Method::GET, "/v1/kv/orders", &[], "").await.body, "");

            // A second removal waits for requests in flight again, even though the namespace is empty.
            apply(&s, 0, REMOVED).await.expect("removed again");
            let removed_at = elapsed();
            apply(&s, 0, "").await.expect("erased within the wait of one `apply`");
            assert!(elapsed() > removed_at + Duration::from_secs(1));
        });
    }
}

/// Daemon 3 keeps writes of the namespace in its log, and learns of the removal late.
#[test]
fn n3_a_name_stays_listed_until_a_partitioned_daemon_has_erased_it_and_its_log_holds_up_no_other_write() {
    play(&plan(), async |s| {
        start_with(&s, "eventual", 3).await;
        s.cut(3, true);
        apply(&s, 0, REMOVED).await.expect("removed");
        assert_eq!(s.request(3, Method::POST, "/v1/sets/orders/s", &[], "{\"add\": [\"a\"]}").await.status, 200);
        put_all(&s, 3, "late").await;
        assert_eq!(s.put(3, "data/behind", "v").await, 204);
        pause(25_000).await;
        assert!(apply(&s, 0, "").await.is_err_and(|refusal| refusal.contains("is unreachable")));

        s.restart(3, true).await;
        s.cut(3, false);
        pause(10_000).await;
        assert_eq!(s.value(0, "data/behind").await, "v");
        apply_once_erased(&s, &declared("strong", 3)).await;
        assert_eq!(served(&s, 0..4).await, ["404"]);
    });
}

/// Daemon 3 receives nothing from the council's leader, but is a replica for the others' writes.
#[test]
fn n2_a_daemon_that_has_not_heard_that_the_name_is_in_use_again_deletes_no_new_key() {
    play(&plan(), async |s| {
        start_with(&s, "strong", 3).await;
        apply(&s, 0, REMOVED).await.expect("removed");
        pause(45_000).await;
        let leader = s.at(0, async |node, _| node.status()).await.council.leader;
        assert_eq!(leader, Some(s.world.shape.nodes[0].node.to_string()));
        s.set_delay([0, 3], Duration::from_millis(10));
        let partition = async {
            pause(100).await;
            lock(&s.world.net).cut(0, 3, true);
        };
        let text = declared("strong", 3);
        tokio::join!(apply(&s, 0, &text), partition).0.expect("declared");
        put_all(&s, 1, "new").await;
        pause(35_000).await;
        assert_eq!(s.put(3, "orders/0", "new").await, 404, "daemon 3 is still behind");
        for key in 0..KEYS {
            assert_eq!(s.value(1, &format!("orders/{key}")).await, "new");
        }
    });
}
