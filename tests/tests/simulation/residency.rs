//! Namespaces that stay in their regions (rule P10).

use futures_util::future::join;
use http::Method;
use isochrone_node::Mutation;
use serde_json::json;
use tests::redis::Connection;
use tests::scenario::{Scenario, pause};
use tests::shared::lock;

use crate::full_caches::http;
use crate::strong_policies::{EU, OTHERS, apply, apply_and_settle, nine_daemons, post};
use crate::strong_watch::watch;

const MARKER: &str = "Zq7-resident-value-4xK";
/// Also the Redis databases 0 to 2.
const NAMESPACES: [(&str, &str); 3] =
    [("people", "mode = \"eventual\""), ("sessions", "mode = \"eventual\"\nkind = \"evictable\""), ("ledger", "mode = \"strong\"")];
const IN_EU: &str = "regions = [\"eu-west\"]\nstay_in_regions = true";

fn file(settings: &str) -> String {
    let tables = |(number, (name, mode))| {
        format!("[[namespace]]\nname = \"{name}\"\n{mode}\n{settings}\n[[redis_database]]\nnumber = {number}\nnamespace = \"{name}\"\n")
    };
    NAMESPACES.into_iter().enumerate().map(tables).collect()
}

/// The daemons whose disks have the marker. The search damages them.
fn disks_with_marker(s: &Scenario) -> Vec<usize> {
    let disks = lock(&s.world.disks);
    let has_marker = |daemon: &usize| {
        let disks = &disks[*daemon];
        [&disks.store, &disks.strong, &disks.council].iter().any(|disk| disk.corrupt(MARKER.as_bytes()) > 0)
    };
    (0..disks.len()).filter(has_marker).collect()
}

/// Writes and reads the marker in every way, through daemons outside.
async fn use_from_outside(s: &Scenario) {
    for (database, (ns, _)) in (0..).zip(NAMESPACES) {
        let write = async {
            pause(3_000).await;
            for daemon in OTHERS {
                assert!(s.put(daemon, &format!("{ns}/key{daemon}"), MARKER).await < 300, "{ns} at {daemon}");
                assert_eq!(s.value(daemon, &format!("{ns}/key{daemon}")).await, MARKER);
            }
        };
        assert_eq!(join(watch(s, 2, ns, None, 15), write).await.0.0, [MARKER; OTHERS.len()], "{ns}");
        assert_eq!(http(s, 3, &format!("/v1/kv/{ns}"), "").await.matches("\"key\":").count(), OTHERS.len());
        let session = async move |node, _| {
            let mut connection = Connection::open(&node);
            let mut replies = Vec::new();
            for command in ["SET r #", "WATCH r", "MULTI", "APPEND r !", "EXEC", "GET r", "DBSIZE", "SLOWLOG GET"] {
                replies.push(connection.send(database, &command.replace('#', MARKER)).await.to_string());
            }
            replies
        };
        let replies = s.at(5, session).await;
        assert!(replies[5].contains(&format!("{MARKER}!")) && replies[6] == "7", "{ns}: {replies:?}");
        assert!(replies[7].contains("SET") && !replies[7].contains(MARKER), "{ns}: {replies:?}");
    }
    assert!(http(s, 0, "/v1/sets/people/tags", &json!({"add": [MARKER]}).to_string()).await.contains(MARKER));
    assert!(http(s, 0, "/v1/sets/people/tags", "").await.contains(MARKER));
    // The record of a transaction with an idempotency key has the values that it read.
    for number in 0..10 {
        let then = json!([{"get": {"ns": "ledger", "key": "key0"}}, {"put": {"ns": "strong", "key": format!("k{number}"), "text": "v"}}]);
        let (status, done) = post(s, 6, "/v1/txn", &[("idempotency-key", &number.to_string())], &json!({"then": then})).await;
        assert!(status == 200 && done.to_string().contains(MARKER), "{done}");
    }
}

#[test]
fn p10_no_daemon_outside_has_a_value_on_its_disks_or_in_its_caches() {
    let holders = |mutation| {
        nine_daemons(mutation, async move |s| {
            apply_and_settle(&s, &file(IN_EU)).await;
            use_from_outside(&s).await;
            apply_and_settle(&s, &file(&format!("{IN_EU}\nreplicas = 1"))).await;
            assert_eq!(s.value(8, "ledger/key0").await, MARKER);
            pause(5_000).await;
            EU.into_iter().for_each(|daemon| s.kill(daemon));
            pause(15_000).await;
            let mut cached = 0;
            for (ns, _) in NAMESPACES {
                let response = s.request(0, Method::GET, &format!("/v1/kv/{ns}/key0"), &[("isochrone-consistency", "local")], "").await;
                cached += usize::from(response.status != 503);
            }
            (disks_with_marker(&s), cached)
        })
    };
    assert_eq!(holders(None), (EU.to_vec(), 0));
    let (disks, cached) = holders(Some(Mutation::NoRelay));
    assert!(disks.len() > EU.len() && cached > 0, "{disks:?}, {cached}");
}

#[test]
fn p10_a_new_namespace_takes_no_write_before_it_is_in_its_regions_and_survives_the_loss_of_a_daemon() {
    nine_daemons(None, async |s| {
        apply(&s, &file(IN_EU)).await.expect("a valid file");
        let mut statuses = Vec::new();
        while statuses.last() != Some(&201) {
            statuses.push(s.put(0, "ledger/early", MARKER).await);
            assert!(statuses.len() < 30 && matches!(statuses.last(), Some(201 | 503)), "{statuses:?}");
        }
        let large = MARKER.repeat(30_000);
        assert_eq!(s.put(2, "people/large", &large).await, 204);
        pause(2_000).await;
        for daemon in EU {
            s.kill(daemon);
            assert_eq!(s.value(0, "ledger/early").await, MARKER, "at once, without {daemon}");
            pause(5_000).await;
            assert!(s.put(0, "ledger/early", MARKER).await < 300 && s.value(2, "people/large").await == large);
            s.restart(daemon, true).await;
            s.settle(9).await;
        }
        assert_eq!(disks_with_marker(&s), EU);
    });
}

#[test]
fn p10_what_would_take_values_out_of_the_regions_is_refused() {
    nine_daemons(None, async |s| {
        let both = "regions = [\"eu-west\", \"us-east\"]";
        let second = "[[namespace]]\nname = \"second\"\nmode = \"strong\"\nregions = [\"us-east\"]\nstay_in_regions = true\n";
        apply_and_settle(&s, &(file(&format!("{both}\nstay_in_regions = true")) + second)).await;
        for (settings, reason) in [(both, "`stay_in_regions` is fixed"), (IN_EU, "us-east must be among them")] {
            let refusal = apply(&s, &(file(settings) + second)).await.expect_err(settings);
            assert!(refusal.contains(reason), "{refusal}");
        }
        let get = |ns| json!({"get": {"ns": ns, "key": "k"}});
        let put = json!({"put": {"ns": "people", "key": "k", "text": MARKER}});
        for (path, body) in [("/v1/txn", json!({"then": [get("ledger"), get("second")]})), ("/v1/sagas", json!({"steps": [{"do": put}]}))] {
            let (status, problem) = post(&s, 0, path, &[], &body).await;
            assert!(status == 409 && problem.to_string().contains("stay_in_regions"), "{problem}");
        }
    });
}
