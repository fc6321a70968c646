//! The expiry sweep of strong keys while many locks have lost both their holder and the daemon that granted them (Q16e).

use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use isochrone_node::Mutation;
use serde_json::{Value, json};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::scripted;

/// More than the sweep reads at a time.
const LOCKS: usize = 300;
const TTL_MS: u64 = 60_000;

async fn post(s: &Scenario, daemon: usize, path: &str, body: &Value) {
    let response = s.request(daemon, Method::POST, path, &[], &body.to_string()).await;
    assert!(response.status.is_success(), "{path}: {}", response.status);
}

/// Returns what a saga's last step has written, 25 s after its driver lost power.
fn last_step(mutation: Option<Mutation>) -> String {
    play(&Plan { time: Duration::from_secs(300), ..scripted(mutation) }, async |s| {
        s.settle(3).await;
        let request = json!({"owner": "job", "ttl_ms": TTL_MS});
        for batch in Vec::from_iter(0..LOCKS).chunks(50) {
            join_all(batch.iter().map(async |lock| post(&s, 2, &format!("/v1/locks/{lock}"), &request).await)).await;
        }
        // After a restart, a daemon does not know when it saw the last renewal, so it must wait for a whole TTL.
        for daemon in [2, 0, 1] {
            s.restart(daemon, true).await;
            s.settle(3).await;
        }
        pause(2 * TTL_MS).await;
        let put = |key: &str| json!({"do": {"put": {"ns": "data", "key": key, "text": "done"}}, "undo": null});
        post(&s, 2, "/v1/sagas", &json!({"steps": [put("first"), put("second"), put("last")]})).await;
        s.power_off(2).await;
        pause(25_000).await;
        s.value(0, "data/last").await
    })
}

#[test]
fn q16e_abandoned_locks_do_not_delay_the_takeover_of_a_saga() {
    assert_eq!(last_step(None), "done");
    assert_eq!(last_step(Some(Mutation::ExpireOnePage)), "404");
}
