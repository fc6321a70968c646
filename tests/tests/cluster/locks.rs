//! Locks on one daemon: how long they are held, and that only the holder's token is valid, regardless of earlier writes to the key (L5).

use std::time::Duration;

use http::Method;
use isochrone_simulator::shape::Shape;
use serde_json::{Value, json};
use tests::clients::calls::ApiResponse;
use tests::clients::request_queue::Attempt;
use tests::process::{Authority, Daemon, Spec, try_request};
use tests::run::Plan;
use tests::scenario::{pause, play};

const DOOR: &str = "/v1/locks/door";

struct Setup(Daemon);

impl Setup {
    fn request(&self, method: &str, path: &str, headers: &[(&str, String)], body: &[u8]) -> ApiResponse {
        match try_request(self.0.http, method, path, headers, body, Duration::from_secs(10)) {
            Attempt::Answered(response) => response,
            Attempt::NotListening | Attempt::Lost => panic!("{method} {path} got no response"),
        }
    }

    /// Requests the lock and waits for it.
    fn wait(&self, path: &str, ttl_ms: u64) -> Value {
        let response = self.request("POST", path, &[], json!({"owner": "x", "ttl_ms": ttl_ms, "wait_ms": 20_000}).to_string().as_bytes());
        serde_json::from_slice(&response.body).expect("JSON")
    }

    /// Acquires the lock, and returns its token and lease.
    fn acquire(&self) -> (u64, String) {
        let body = self.wait(DOOR, 60_000);
        (body["token"].as_u64().expect("a token"), body["lease"].as_str().expect("a lease").to_owned())
    }

    /// Makes a write fenced by `token`. Returns the status and the response's `Isochrone-Fence` header.
    fn write(&self, token: u64, more: &[(&str, String)]) -> (u16, Option<String>) {
        let headers = [&[("isochrone-fence", format!("door={token}"))], more].concat();
        let response = self.request("PUT", "/v1/kv/strong/room", &headers, b"x");
        (response.status.as_u16(), response.text("isochrone-fence").map(str::to_owned))
    }

    fn commit(&self, token: u64) -> u16 {
        let body = json!({"then": [{"put": {"ns": "strong", "key": "hall", "text": "x"}}]}).to_string();
        self.request("POST", "/v1/txn", &[("isochrone-fence", format!("door={token}"))], body.as_bytes()).status.as_u16()
    }
}

fn setup() -> Setup {
    let setup = Setup(Daemon::start(&Authority::new(), &Spec::new("us-east", 1)));
    setup.0.wait_ready();
    setup
}

#[test]
fn a_lock_acquired_after_a_wait_has_nearly_its_full_ttl_left() {
    let left = play(&Plan { shape: Some(Shape::of(1, 1, false, 1)), ..Plan::new(1, Duration::from_secs(60)) }, async |s| {
        let wait = async |ttl_ms: u64| -> Value {
            let body = json!({"owner": "x", "ttl_ms": ttl_ms, "wait_ms": 20_000}).to_string();
            serde_json::from_slice(&s.request(0, Method::POST, DOOR, &[], &body).await.body).expect("JSON")
        };
        s.settle(1).await;
        let release = format!("{DOOR}?lease={}", wait(60_000).await["lease"].as_str().expect("a lease"));
        let (got, ()) = tokio::join!(wait(6_000), async {
            // By then the waiter's lease has been renewed once, and the next renewal is almost due.
            pause(3_800).await;
            assert_eq!(s.request(0, Method::DELETE, &release, &[], "").await.status, 204);
        });
        got["expires_in_ms"].as_u64().expect("a time")
    });
    assert!((5_000..=5_700).contains(&left), "{left} ms of 6000 are left");
}

#[test]
fn l5_a_token_is_valid_only_while_it_holds_the_lock() {
    let setup = setup();
    let named = [("idempotency-key", "first".to_owned())];

    let (ann, lease) = setup.acquire();
    assert_eq!(setup.write(ann + 1_000_000, &[]), (412, Some(format!("door={ann}"))), "that token was never granted");
    assert_eq!(setup.write(ann, &named).0, 201);
    assert_eq!((setup.commit(ann), setup.commit(ann + 1)), (200, 412));

    assert_eq!(setup.request("DELETE", &format!("{DOOR}?lease={lease}"), &[], b"").status, 204);
    assert_eq!(setup.write(ann, &[]), (412, None), "nobody holds the lock");
    assert_eq!(setup.write(ann, &named).0, 201, "a retry gets the result of the first attempt");
    assert_eq!(setup.write(ann, &[("idempotency-key", "second".to_owned())]).0, 412);

    let (bo, _) = setup.acquire();
    assert_eq!(setup.write(ann, &[]), (412, Some(format!("door={bo}"))), "although bo has written nothing yet");
    assert_eq!((setup.write(bo, &[]).0, setup.commit(ann), setup.commit(bo)), (204, 412, 200));
}
