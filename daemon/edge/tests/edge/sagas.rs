//! Sagas over HTTP (T5): starting and reading them, and validation before any step runs.

use std::assert_matches;
use std::time::Duration;

use isochrone_edge::{Auth, EdgeLimits, HttpCall, LOCKS, Refusal, Right, SAGAS, SagaAct, SagaId, SagaState, StepResult, StepState};
use serde_json::{Value, json};

use crate::model::{Client, Model, TestResponse, api};
use crate::rights::token;

impl Client {
    async fn begin(&self, steps: Value) -> TestResponse {
        self.send("POST", "/v1/sagas", &[], json!({ "steps": steps }).to_string()).await
    }
}

fn put(ns: &str, key: &str) -> Value {
    json!({ "put": { "ns": ns, "key": key, "text": "secret" } })
}

fn delete(ns: &str, key: &str) -> Value {
    json!({ "delete": { "ns": ns, "key": key } })
}

fn step(act: Value, undo: Value) -> Value {
    Value::from_iter([("do", act), ("undo", undo)])
}

fn calling() -> Client {
    let model = Model::new();
    let limits = EdgeLimits { saga_hosts: ["pay.example:443".to_owned()].into(), ..EdgeLimits::default() };
    Client { api: api(&model, Auth::none(), limits), model }
}

#[tokio::test]
async fn a_saga_is_accepted_and_reported_without_its_values() {
    let client = calling();
    let charge =
        json!({ "http": { "url": "https://pay.example/charge?token=secret", "headers": { "X-Key": "secret" }, "text": "secret" } });
    let begun = client
        .begin(json!([
            { "do": { "lock": { "name": "seat/12", "wait_ms": 500 } } },
            step(put("strong", "seat/12"), delete("strong", "seat/12")),
            step(json!({ "add": { "ns": "data", "key": "sold", "by": 1 } }), json!({ "add": { "ns": "data", "key": "sold", "by": -1 } })),
            step(charge, Value::Null),
            { "do": { "unlock": { "name": "seat/12" } } },
        ]))
        .await;
    assert_eq!((begun.status, begun.header("location")), (202, "/v1/sagas/00000000000000000000000000000001"));
    assert!(!begun.text().contains("secret"), "{}", begun.text());
    let seen = client.get(begun.header("location")).await;
    assert_eq!((seen.status, seen.json()), (200, begun.json()));
    let place = json!({ "ns": "data", "key": "sold", "by": -1 });
    assert_eq!(seen.json()["steps"][2]["undo"], json!({ "add": place }));
    assert_eq!(
        seen.json()["steps"][3],
        json!({ "do": { "http": { "method": "POST", "url": "https://pay.example/charge" } }, "state": "waiting" })
    );
    let held = client.model.sagas.saga(SagaId(1));
    let SagaAct::Call(HttpCall { url, headers, body, .. }) = &held.steps[3].step.act else { panic!("{held:?}") };
    assert_eq!((url.as_ref(), body.as_ref()), ("https://pay.example/charge?token=secret", &b"secret"[..]));
    assert_eq!(headers[..], [("x-key".into(), "secret".into())]);
    assert_matches!(&held.steps[4].step.act, SagaAct::Unlock { step: 0, .. });
}

#[tokio::test]
async fn a_saga_reports_its_progress_and_why_it_rolled_back() {
    let client = Client::new();
    client.begin(json!([step(put("data", "a"), delete("data", "a")), { "do": put("strong", "b") }])).await;
    client.model.pass(Duration::from_millis(70));
    client.model.sagas.set(SagaId(1), |saga| {
        (saga.state, saga.at, saga.why) = (SagaState::Undoing, Some(0), Some("full".into()));
        (saga.steps[0].state, saga.steps[0].result) = (StepState::Done, StepResult::Answer { status: 201, body: Some("ok".into()) });
        (saga.steps[1].state, saga.steps[1].why) = (StepState::Refused, Some("full".into()));
    });
    let seen = client.get("/v1/sagas/00000000000000000000000000000001").await.json();
    assert_eq!(
        (&seen["state"], &seen["at"], &seen["why"], &seen["began_ms_ago"]),
        (&json!("undoing"), &json!(0), &json!("full"), &json!(70))
    );
    assert_eq!((&seen["steps"][0]["state"], &seen["steps"][0]["result"]), (&json!("done"), &json!({ "status": 201, "text": "ok" })));
    assert_eq!((&seen["steps"][1]["state"], &seen["steps"][1]["why"]), (&json!("refused"), &json!("full")));
    for nothing in ["00000000000000000000000000000002", "1", "x"] {
        assert_eq!(client.get(&format!("/v1/sagas/{nothing}")).await.problem(), "no-such-saga", "{nothing}");
    }
}

#[tokio::test]
async fn a_saga_can_be_cancelled_until_it_is_done() {
    let client = Client::new();
    for _ in 0..2 {
        client.begin(json!([{ "do": put("data", "a") }])).await;
    }
    let path = "/v1/sagas/00000000000000000000000000000001";
    for _ in 0..2 {
        let cancelled = client.send("DELETE", path, &[], "").await;
        assert_eq!((cancelled.status, &cancelled.json()["why"]), (202, &json!("cancelled by its client")), "cancelling is idempotent");
    }
    client.model.sagas.set(SagaId(2), |saga| saga.state = SagaState::Done);
    assert_eq!(client.send("DELETE", "/v1/sagas/00000000000000000000000000000002", &[], "").await.problem(), "saga-ended");
    assert_eq!(client.send("DELETE", "/v1/sagas/00000000000000000000000000000003", &[], "").await.problem(), "no-such-saga");
}

#[tokio::test]
async fn sagas_are_listed_page_by_page() {
    let client = Client::new();
    for _ in 0..3 {
        client.begin(json!([{ "do": put("data", "a") }])).await;
    }
    let first = client.get("/v1/sagas?limit=2").await;
    assert_eq!(first.text().lines().count(), 2);
    let next = first.header("link").strip_prefix('<').unwrap().split('>').next().unwrap().to_owned();
    let last = client.get(&next).await;
    assert_eq!((last.json()["id"].as_str().unwrap(), last.header("link")), ("00000000000000000000000000000003", ""));
    assert!(last.json().get("steps").is_none());
    for bad in ["limit=0", "limit=1001", "after=x", "state=done"] {
        assert_eq!(client.get(&format!("/v1/sagas?{bad}")).await.problem(), "malformed", "{bad}");
    }
}

#[tokio::test]
async fn a_retry_starts_nothing_and_a_different_saga_with_its_key_is_rejected() {
    let client = Client::new();
    let send = async |key: &str| {
        let body = json!({ "steps": [{ "do": put("data", key) }] });
        client.send("POST", "/v1/sagas", &[("idempotency-key", "k")], body.to_string()).await
    };
    let (first, again, other) = (send("a").await, send("a").await, send("b").await);
    assert_eq!((again.status, again.json(), again.header("idempotent-replayed")), (202, first.json(), "true"));
    assert_eq!(other.problem(), "idempotency-key-reused");
    assert_eq!(client.model.sagas.count(), 1);
}

#[tokio::test]
async fn invalid_steps_and_missing_undos_are_rejected_before_the_start() {
    let client = calling();
    let lock = |name: &str| json!({ "do": { "lock": { "name": name } } });
    let last = json!({ "do": put("data", "z") });
    let call = |more: Value| {
        let mut http = json!({ "url": "https://pay.example/" });
        http.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({ "do": { "http": http } })
    };
    for (steps, expected) in [
        (json!([{ "do": put("data", "a") }, last]), "step 0: it has no `undo`"),
        (json!([step(put("data", "a"), lock("l")["do"].clone()), last]), "cannot be used as an `undo`"),
        (json!([step(lock("l")["do"].clone(), delete("data", "a")), last]), "leave `undo` out"),
        (json!([lock("l"), last]), "step 0: the lock `l` is never released"),
        (json!([lock("l"), lock("l")]), "step 1: an earlier step already holds this lock"),
        (json!([{ "do": { "unlock": { "name": "l" } } }]), "no earlier step"),
        (json!([step(put("data", "a"), json!({ "delete": { "ns": "strong", "key": "a", "exists": true } })), last]), "no precondition"),
        (json!([{ "do": { "put": { "ns": "data", "key": "a" } } }]), "one of `text` and `base64`"),
        (json!([{ "do": { "get": { "ns": "data", "key": "a" } } }]), "unknown variant `get`"),
        (json!([{ "do": put("data", "a"), "redo": 1 }]), "unknown field `redo`"),
        (json!([{ "do": { "put": { "ns": "strong", "key": "a", "text": "", "etag": "1" } } }]), "quotes included"),
        (json!([call(json!({ "method": "CONNECT" }))]), "`method` must be one of"),
        (json!([call(json!({ "headers": { "Host": "evil.example" } }))]), "reserved for the daemon"),
        (json!([call(json!({ "headers": { "x": "a\r\nb: c" } }))]), "invalid name or value"),
        (json!([call(json!({ "url": "https://me@pay.example/" }))]), "an absolute http or https URL"),
        (json!([call(json!({ "headers": Value::from_iter((0..1001).map(|n| (format!("x{n}"), ""))) }))]), "at most 1000 headers"),
        (json!([]), "at least one step"),
    ] {
        let refused = client.begin(steps.clone()).await;
        assert_eq!(refused.problem(), "malformed", "{steps}");
        assert!(refused.json()["detail"].as_str().unwrap().contains(expected), "{refused:?}");
    }
    let barred = client.begin(json!([call(json!({ "url": "https://evil.example/" }))])).await;
    assert_eq!(barred.problem(), "host-barred");
    let eventual = json!([{ "do": { "put": { "ns": "data", "key": "a", "text": "", "absent": true } } }]);
    assert_eq!(client.begin(eventual).await.problem(), "wrong-mode");
    let counter = json!([{ "do": { "add": { "ns": "strong", "key": "a", "by": 1 } } }]);
    assert_eq!(client.begin(counter).await.problem(), "wrong-mode");
    assert_eq!(client.begin(json!([{ "do": put("nowhere", "a") }])).await.problem(), "no-such-namespace");
    assert_eq!(client.model.sagas.count(), 0);
}

#[tokio::test]
async fn a_saga_has_size_limits() {
    let model = Model::new();
    let limits = EdgeLimits { saga_steps: 2, saga_bytes: 20, ..EdgeLimits::default() };
    let client = Client { api: api(&model, Auth::none(), limits), model };
    let one = || step(delete("data", "a"), Value::Null);
    let many = client.begin(json!([one(), one(), one()])).await;
    assert!(many.problem() == "saga-too-large" && many.json()["detail"].as_str().unwrap().contains("`sagas.steps_max`"));
    let put = |text: &str| json!([{ "do": { "put": { "ns": "data", "key": "a", "text": text } } }]);
    assert_eq!(client.begin(put(&"x".repeat(19))).await.status, 202);
    let long = client.begin(put(&"x".repeat(20))).await;
    assert!(long.problem() == "saga-too-large" && long.json()["detail"].as_str().unwrap().contains("`sagas.bytes_max`"));
    assert_eq!(client.begin(put(&"x".repeat(40_000))).await.problem(), "saga-too-large");
}

#[tokio::test]
async fn each_step_needs_the_right_to_do_it() {
    let model = Model::new();
    let grant = |text: &str, places: &[&str]| {
        let mut all = token(text, Some(SAGAS), &[Right::Write]);
        all.grants.extend(places.iter().flat_map(|place| token("", Some(place), &[Right::Write]).grants));
        all
    };
    let tokens = vec![grant("all", &["data", LOCKS]), grant("data", &["data"]), token("reader", Some(SAGAS), &[Right::Read])];
    let client = Client { api: api(&model, Auth::tokens(tokens), EdgeLimits::default()), model };
    let body = json!({ "steps": [{ "do": { "lock": { "name": "l" } } }, step(put("data", "a"), Value::Null), { "do": { "unlock": { "name": "l" } } }] });
    let send = async |token: &str, method: &str, path: &str| {
        client.send(method, path, &[("authorization", &format!("Bearer {token}"))], body.to_string()).await
    };
    assert_eq!(send("all", "POST", "/v1/sagas").await.status, 202);
    for refused in
        [send("data", "POST", "/v1/sagas").await, send("reader", "POST", "/v1/sagas").await, send("all", "GET", "/v1/sagas").await]
    {
        assert_eq!(refused.problem(), "forbidden");
    }
    assert_eq!(send("reader", "GET", "/v1/sagas").await.status, 200);
    let path = "/v1/sagas/00000000000000000000000000000001";
    assert_eq!(send("reader", "DELETE", path).await.problem(), "forbidden");
    assert_eq!(send("all", "DELETE", path).await.json()["why"], "cancelled by all");
}

#[tokio::test]
async fn backend_errors_reach_the_client() {
    let client = Client::new();
    *client.model.failing.lock().unwrap() = Some(Refusal::NoQuorum { detail: "alone".into() });
    assert_eq!(client.begin(json!([{ "do": put("data", "a") }])).await.problem(), "no-quorum");
    assert_eq!(client.get("/v1/sagas").await.problem(), "no-quorum");
}
