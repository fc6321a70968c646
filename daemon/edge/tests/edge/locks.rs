//! The lock routes: acquiring, queueing, renewing, releasing and reading, with their rights and errors.

use std::sync::Arc;
use std::time::Duration;

use isochrone_edge::{Auth, ClientListener, EdgeLimits, LOCKS, ListenerOptions, Refusal, Right};
use isochrone_test_origin::until_async;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{advance, sleep, timeout};

use crate::model::{Client, Model, TestResponse, api};
use crate::rights::token;

const JOBS: &str = "/v1/locks/jobs";

impl Client {
    async fn acquire(&self, owner: &str, wait_ms: u64) -> TestResponse {
        let body = json!({ "owner": owner, "ttl_ms": 10_000, "wait_ms": wait_ms }).to_string();
        self.send("POST", JOBS, &[], body).await
    }

    async fn renew(&self, body: Value) -> TestResponse {
        self.send("PUT", JOBS, &[], body.to_string()).await
    }

    async fn release(&self, lease: &str) -> TestResponse {
        self.send("DELETE", &format!("{JOBS}?lease={lease}"), &[], "").await
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_acquired_read_renewed_and_released() {
    let client = Client::new();
    let free = client.get(JOBS).await;
    assert_eq!((free.status, free.problem().as_str(), free.header("isochrone-consistency")), (404, "lock-free", "strong"));
    let held = client.acquire("ann", 0).await;
    let body = json!({ "name": "jobs", "owner": "ann", "token": 1, "lease": "lease-1", "expires_in_ms": 10_000 });
    assert_eq!((held.status, held.json(), held.header("isochrone-consistency")), (200, body, "strong"));
    advance(Duration::from_secs(4)).await;
    let seen = json!({ "name": "jobs", "owner": "ann", "token": 1, "expires_in_ms": 6000, "waiting": 0 });
    assert_eq!(client.get(JOBS).await.json(), seen, "a read does not reveal the lease");
    assert_eq!(client.send("HEAD", JOBS, &[], "").await.status, 200);
    let renewed = client.renew(json!({ "lease": "lease-1", "ttl_ms": 20_000 })).await;
    assert_eq!((renewed.status, &renewed.json()["expires_in_ms"], &renewed.json()["token"]), (200, &json!(20_000), &json!(1)));
    assert_eq!(client.release("lease-1").await.status, 204);
    assert_eq!(client.get(JOBS).await.status, 404);
    assert_eq!(client.acquire("bo", 0).await.json()["token"], 2, "the next holder has a higher token");
}

#[tokio::test]
async fn e9_acquiring_a_lock_preserves_the_session() {
    let client = Client::new();
    (0..3).for_each(|_| _ = client.model.next_write());
    let body = || json!({ "owner": "ann", "ttl_ms": 10_000 }).to_string();
    let seen = client.send("POST", JOBS, &[("isochrone-session", "seen-3")], body()).await;
    assert_eq!((seen.status, seen.header("isochrone-session")), (200, "seen-3"));
}

#[tokio::test(start_paused = true)]
async fn a_held_lock_is_409_and_says_who_holds_it_and_for_how_long() {
    let client = Client::new();
    client.acquire("ann", 0).await;
    advance(Duration::from_millis(1500)).await;
    let refused = client.acquire("bo", 0).await;
    assert_eq!((refused.status, refused.problem().as_str(), refused.header("retry-after")), (409, "held", "9"));
    let body = refused.json();
    assert_eq!((&body["holder"], &body["retryable"]), (&json!({ "owner": "ann", "token": 1, "expires_in_ms": 8500 }), &json!(true)));
    assert!(body["detail"].as_str().unwrap().contains("`ann`"), "{body}");
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_order_and_may_outlast_the_request_timeout() {
    let client = Arc::new(Client::new());
    let first = client.acquire("ann", 0).await.json();
    let wait = |owner: &'static str, after: u64| {
        let client = Arc::clone(&client);
        tokio::spawn(async move {
            sleep(Duration::from_millis(after)).await;
            client.acquire(owner, 120_000).await
        })
    };
    let (second, third) = (wait("bo", 1), wait("cy", 2));
    sleep(Duration::from_millis(3)).await;
    assert_eq!(client.get(JOBS).await.json()["waiting"], 2);
    let full = client.acquire("di", 1000).await;
    assert_eq!((full.status, full.problem().as_str(), full.header("retry-after")), (429, "lock-queue-full", "1"));
    for _ in 0..10 {
        sleep(Duration::from_secs(6)).await;
        assert_eq!(client.renew(json!({ "lease": first["lease"], "ttl_ms": 10_000 })).await.status, 200);
    }
    assert!(!second.is_finished(), "a minute is more than `request_time`");
    client.release("lease-1").await;
    let second = second.await.unwrap().json();
    assert_eq!((&second["owner"], &second["token"]), (&json!("bo"), &json!(2)));
    assert!(!third.is_finished());
    assert_eq!(third.await.unwrap().json()["owner"], "cy", "a lease expires unless it is renewed");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_times_out_learns_the_holder() {
    let client = Client::new();
    client.send("POST", JOBS, &[], r#"{"ttl_ms": 60000}"#).await;
    let refused = client.acquire("bo", 5000).await;
    assert_eq!((refused.status, &refused.json()["holder"]["owner"]), (409, &json!("unnamed")));
    assert_eq!(client.get(JOBS).await.json()["waiting"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_not_the_holders_is_412() {
    let client = Client::new();
    client.acquire("ann", 0).await;
    for refused in [client.renew(json!({ "lease": "guess", "ttl_ms": 10_000 })).await, client.release("guess").await] {
        assert_eq!((refused.status, refused.problem().as_str(), &refused.json()["retryable"]), (412, "lease-lost", &json!(false)));
    }
    advance(Duration::from_secs(10)).await;
    assert_eq!(client.renew(json!({ "lease": "lease-1", "ttl_ms": 10_000 })).await.problem(), "lease-lost", "too late");
    client.acquire("bo", 0).await;
    assert_eq!(client.release("lease-1").await.problem(), "lease-lost", "an old lease cannot release another holder's lock");
}

#[tokio::test]
async fn l5_a_renewal_raises_the_token_above_a_keys_floor() {
    let client = Client::new();
    client.acquire("ann", 0).await;
    *client.model.failing.lock().unwrap() = Some(Refusal::FenceBelowFloor { lock: "jobs".into(), token: 1, floor: 40 });
    let refused = client.send("PUT", "/v1/kv/strong/a", &[("isochrone-fence", "jobs=1")], "1").await;
    *client.model.failing.lock().unwrap() = None;
    assert_eq!((refused.problem().as_str(), refused.header("isochrone-fence")), ("fence-below-floor", "jobs=40"));
    assert!(refused.json()["detail"].as_str().unwrap().contains("\"above\": 40"), "{refused:?}");
    let raised = client.renew(json!({ "lease": "lease-1", "ttl_ms": 10_000, "above": 40 })).await.json();
    assert_eq!((&raised["token"], &raised["lease"]), (&json!(41), &json!("lease-1")));
    let beyond = client.renew(json!({ "lease": "lease-1", "ttl_ms": 10_000, "above": 1_u64 << 53 })).await;
    assert_eq!(beyond.problem(), "malformed");
}

#[tokio::test]
async fn what_is_out_of_range_or_misspelt_is_400_and_says_what_is_allowed() {
    let client = Client::new();
    for (body, expected) in [
        (r#"{"ttl_ms": 999}"#, "`ttl_ms` is 999; it must be from 1000 to 600000 (`locks.ttl_min`, `locks.ttl_max`)"),
        (r#"{"ttl_ms": 600001}"#, "from 1000 to 600000"),
        (r#"{"ttl_ms": 1000, "wait_ms": 300001}"#, "`wait_ms` is 300001; it must be at most 300000 (`locks.wait_max`)"),
        (r#"{"ttl_ms": 1000, "wait": 1}"#, "unknown field `wait`"),
        (r#"{"owner": "ann"}"#, "missing field `ttl_ms`"),
        (r#"{"ttl_ms": -1}"#, "invalid value"),
        (r#"{"ttl_ms": 1000, "ttl_ms": 1000}"#, "duplicate field"),
        ("[1000]", "not a JSON object"),
        ("", "it is empty"),
    ] {
        let refused = client.send("POST", JOBS, &[], body).await;
        assert_eq!(refused.problem(), "malformed", "{body}");
        assert!(refused.json()["detail"].as_str().unwrap().contains(expected), "{refused:?}");
    }
    let long = json!({ "owner": "x".repeat(257), "ttl_ms": 1000 }).to_string();
    assert_eq!(client.send("POST", JOBS, &[], long).await.problem(), "malformed");
    let longer = json!({ "owner": "x".repeat(20_000), "ttl_ms": 1000 }).to_string();
    assert_eq!(client.send("POST", JOBS, &[], longer).await.status, 413);
    assert_eq!(client.send("POST", JOBS, &[("content-type", "text/plain")], "{}").await.status, 415);
    for path in ["/v1/locks/%ff", "/v1/locks/%4", &format!("/v1/locks/{}", "x".repeat(1025))] {
        assert_eq!(client.get(path).await.problem(), "malformed", "{path}");
    }
    assert_eq!(client.send("DELETE", JOBS, &[], "").await.problem(), "malformed", "a release names its lease");
    assert_eq!(client.send("PATCH", JOBS, &[], "").await.status, 405);
    assert_eq!(client.get(JOBS).await.status, 404, "nothing was acquired");
}

#[tokio::test]
async fn a_lock_is_named_as_in_its_fence() {
    let client = Client::new();
    let held = client.send("POST", "/v1/locks/a/%C3%A9%2Fb", &[], r#"{"ttl_ms": 1000}"#).await;
    assert_eq!(held.json()["name"], "a/\u{e9}/b");
    assert_eq!(client.get("/v1/locks/a/%C3%A9/b").await.status, 200);
}

#[tokio::test]
async fn a_retried_acquisition_returns_the_same_lease() {
    let client = Client::new();
    let send = |body: &'static str| {
        let client = &client;
        async move { client.send("POST", JOBS, &[("idempotency-key", "k")], body).await }
    };
    let first = send(r#"{"owner": "ann", "ttl_ms": 10000, "wait_ms": 9000}"#).await.json();
    let again = send(r#"{"owner": "ann", "ttl_ms": 10000, "wait_ms": 10}"#).await.json();
    assert_eq!((&first["token"], &first["lease"]), (&again["token"], &again["lease"]), "a shorter wait is still the same request");
    assert_eq!(send(r#"{"owner": "bo", "ttl_ms": 10000}"#).await.status, 422);
}

#[tokio::test]
async fn rights_on_locks_are_those_on_their_reserved_namespace() {
    let tokens = vec![
        token("reader", Some(LOCKS), &[Right::Read]),
        token("writer", Some(LOCKS), &[Right::Write]),
        token("other", Some("strong"), &[Right::Read, Right::Write]),
        token("all", None, &[Right::Read, Right::Write]),
    ];
    let model = Model::new();
    let client = Client { api: api(&model, Auth::tokens(tokens), EdgeLimits::default()), model };
    let send = |token: &'static str, method: &'static str| {
        let client = &client;
        let body = if method == "POST" { r#"{"ttl_ms": 1000}"# } else { "" };
        async move { client.send(method, JOBS, &[("authorization", &format!("Bearer {token}"))], body).await }
    };
    for (token, get, post) in [("reader", 404, 403), ("other", 403, 403), ("writer", 403, 200), ("all", 200, 409)] {
        assert_eq!((send(token, "GET").await.status, send(token, "POST").await.status), (get, post), "{token}");
    }
    assert_eq!(send("reader", "GET").await.json()["owner"], "writer", "the default owner is the token's name");
    assert!(send("other", "POST").await.json()["detail"].as_str().unwrap().contains("`isochrone-locks`"));
}

fn listener(model: &Arc<Model>, limits: &EdgeLimits) -> ClientListener {
    let options = ListenerOptions { address: "127.0.0.1:0".parse().unwrap(), threads: 1, tls: None, limits: limits.clone() };
    ClientListener::start(&options, api(model, Auth::none(), limits.clone())).unwrap()
}

async fn start_waiting(listener: &ClientListener) -> TcpStream {
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    let body = r#"{"owner": "bo", "ttl_ms": 1000, "wait_ms": 60000}"#;
    let request = format!("POST {JOBS} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn until_waiting(model: &Model, count: usize) {
    until_async(&format!("{count} clients wait"), Duration::from_secs(10), || model.locks.waiting("jobs") == count).await;
}

#[tokio::test]
async fn a_client_that_disconnects_leaves_the_queue() {
    let model = Model::new();
    let client = Client { api: api(&model, Auth::none(), EdgeLimits::default()), model: Arc::clone(&model) };
    client.send("POST", JOBS, &[], r#"{"ttl_ms": 60000}"#).await;
    let listener = listener(&model, &EdgeLimits::default());
    let waiting = start_waiting(&listener).await;
    until_waiting(&model, 1).await;
    drop(waiting);
    until_waiting(&model, 0).await;
}

#[tokio::test]
async fn no_timeout_of_the_listener_closes_a_queued_client() {
    let model = Model::new();
    let short = Duration::from_millis(100);
    let limits = EdgeLimits { idle: short, request_time: short, header_read: short, body_idle: short, ..EdgeLimits::default() };
    let client = Client { api: api(&model, Auth::none(), limits.clone()), model: Arc::clone(&model) };
    let lease = client.send("POST", JOBS, &[], r#"{"ttl_ms": 60000}"#).await.json()["lease"].as_str().unwrap().to_owned();
    let listener = listener(&model, &limits);
    let mut waiting = start_waiting(&listener).await;
    sleep(short * 10).await;
    assert_eq!(client.release(&lease).await.status, 204);
    let mut response = vec![0; 4096];
    let count = timeout(Duration::from_secs(10), waiting.read(&mut response)).await.unwrap().unwrap();
    let response = String::from_utf8_lossy(&response[..count]).into_owned();
    assert!(response.starts_with("HTTP/1.1 200") && response.contains(r#""owner":"bo""#), "{response}");
}
