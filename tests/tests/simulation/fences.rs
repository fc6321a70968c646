//! Fencing tokens after deletes have raised the floors (L5).

use futures_util::future::join_all;
use http::Method;
use serde_json::Value;
use tests::scenario::{Scenario, pause, play};

use crate::scripted;

async fn acquire(s: &Scenario) -> Value {
    let response = s.request(1, Method::POST, "/v1/locks/job", &[], r#"{"owner": "job", "ttl_ms": 60000, "wait_ms": 20000}"#).await;
    serde_json::from_slice(&response.body).expect("JSON")
}

/// The statuses of a put and of a transaction.
async fn write(s: &Scenario, daemon: usize, lock: &Value) -> [u16; 2] {
    let fence = format!("job={}", lock["token"]);
    let key = format!("{fence}-{daemon}");
    let headers = [("isochrone-fence", fence.as_str()), ("idempotency-key", key.as_str())];
    let puts =
        r#"{"then": [{"put": {"ns": "strong", "key": "key1", "text": "1"}}, {"put": {"ns": "strong", "key": "key2", "text": "1"}}]}"#;
    let transaction = s.request(daemon, Method::POST, "/v1/txn", &headers, puts).await;
    let put = s.request(daemon, Method::PUT, "/v1/kv/strong/key0", &headers, "1").await;
    [put, transaction].map(|response| response.status.as_u16())
}

#[test]
fn l5_a_holder_can_write_keys_that_were_erased_while_it_held_the_lock_and_its_successor_still_fences_it() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        let first = acquire(&s).await;
        let churn = async |key| {
            for _ in 0..20 {
                s.put(0, &format!("strong/key{key}"), "value").await;
            }
            s.request(0, Method::DELETE, &format!("/v1/kv/strong/key{key}"), &[], "").await
        };
        join_all((0..3).map(&churn)).await;
        pause(45_000).await;
        assert_eq!(write(&s, 1, &first).await, [201, 200]);
        assert_eq!(write(&s, 2, &first).await, [204, 200]);
        let second = acquire(&s).await;
        assert_eq!(write(&s, 0, &second).await, [204, 200]);
        assert_eq!(write(&s, 0, &first).await, [412, 412]);
    });
}
