//! Sagas over HTTP (T5): what is begun, what is told of it, and what is refused before anything is done.

use std::time::Duration;

use isochrone_edge::{Auth, EdgeLimits, HttpCall, LOCKS, Refusal, Right, SAGAS, SagaAct, SagaId, SagaState, StepResult, StepState};
use serde_json::{Value, json};

use crate::model::{Answer, Client, Model, api};
use crate::rights::token;

impl Client {
    async fn begin(&self, steps: Value) -> Answer {
        self.ask("POST", "/v1/sagas", &[], json!({ "steps": steps }).to_string()).await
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
async fn a_saga_is_taken_and_told_of_without_its_values() {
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
    assert_eq!((begun.status, begun.field("location")), (202, "/v1/sagas/00000000000000000000000000000001"));
    assert!(!begun.text().contains("secret"), "{}", begun.text());
    let seen = client.get(begun.field("location")).await;
    assert_eq!((seen.status, seen.json()), (200, begun.json()));
    let place = json!({ "ns": "data", "key": "sold", "by": -1 });
    assert_eq!(seen.json()["steps"][2]["undo"], json!({ "add": place }));
    assert_eq!(
        seen.json()["steps"][3],
        json!({ "do": { "http": { "method": "POST", "url": "https://pay.example/charge" } }, "state": "waiting" })
    );
    let held = client.model.tales.saga(SagaId(1));
    let SagaAct::Call(HttpCall { url, headers, body, .. }) = &held.steps[3].step.act else { panic!("{held:?}") };
    assert_eq!((url.as_ref(), body.as_ref()), ("https://pay.example/charge?token=secret", &b"secret"[..]));
    assert_eq!(headers[..], [("x-key".into(), "secret".into())]);
    assert!(matches!(&held.steps[4].step.act, SagaAct::Unlock { step: 0, .. }));
}

#[tokio::test]
async fn it_is_told_how_far_a_saga_is_and_why_it_turned_back() {
    let client = Client::new();
    client.begin(json!([step(put("data", "a"), delete("data", "a")), { "do": put("strong", "b") }])).await;
    client.model.pass(Duration::from_millis(70));
    client.model.tales.set(SagaId(1), |saga| {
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
async fn a_saga_can_turn_back_until_everything_is_done() {
    let client = Client::new();
    for _ in 0..2 {
        client.begin(json!([{ "do": put("data", "a") }])).await;
    }
    let path = "/v1/sagas/00000000000000000000000000000001";
    for _ in 0..2 {
        let cancelled = client.ask("DELETE", path, &[], "").await;
        assert_eq!((cancelled.status, &cancelled.json()["why"]), (202, &json!("cancelled by its client")), "twice is as good as once");
    }
    client.model.tales.set(SagaId(2), |saga| saga.state = SagaState::Done);
    assert_eq!(client.ask("DELETE", "/v1/sagas/00000000000000000000000000000002", &[], "").await.problem(), "saga-ended");
    assert_eq!(client.ask("DELETE", "/v1/sagas/00000000000000000000000000000003", &[], "").await.problem(), "no-such-saga");
}

#[tokio::test]
async fn sagas_are_listed_page_by_page() {
    let client = Client::new();
    for _ in 0..3 {
        client.begin(json!([{ "do": put("data", "a") }])).await;
    }
    let first = client.get("/v1/sagas?limit=2").await;
    assert_eq!(first.text().lines().count(), 2);
    let next = first.field("link").strip_prefix('<').unwrap().split('>').next().unwrap().to_owned();
    let last = client.get(&next).await;
    assert_eq!((last.json()["id"].as_str().unwrap(), last.field("link")), ("00000000000000000000000000000003", ""));
    assert!(last.json().get("steps").is_none());
    for bad in ["limit=0", "limit=1001", "after=x", "state=done"] {
        assert_eq!(client.get(&format!("/v1/sagas?{bad}")).await.problem(), "malformed", "{bad}");
    }
}

#[tokio::test]
async fn a_repeat_begins_nothing_and_another_saga_under_its_key_is_refused() {
    let client = Client::new();
    let ask = async |key: &str| {
        let body = json!({ "steps": [{ "do": put("data", key) }] });
        client.ask("POST", "/v1/sagas", &[("idempotency-key", "k")], body.to_string()).await
    };
    let (first, again, other) = (ask("a").await, ask("a").await, ask("b").await);
    assert_eq!((again.status, again.json(), again.field("idempotent-replayed")), (202, first.json(), "true"));
    assert_eq!(other.problem(), "idempotency-key-reused");
    assert_eq!(client.model.tales.count(), 1);
}

#[tokio::test]
async fn what_cannot_be_undone_or_understood_is_refused_at_the_start() {
    let client = calling();
    let lock = |name: &str| json!({ "do": { "lock": { "name": name } } });
    let last = json!({ "do": put("data", "z") });
    let call = |more: Value| {
        let mut http = json!({ "url": "https://pay.example/" });
        http.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({ "do": { "http": http } })
    };
    for (steps, told) in [
        (json!([{ "do": put("data", "a") }, last]), "step 0: it has no `undo`"),
        (json!([step(put("data", "a"), lock("l")["do"].clone()), last]), "a lock cannot undo anything"),
        (json!([step(lock("l")["do"].clone(), delete("data", "a")), last]), "leave `undo` out"),
        (json!([lock("l"), last]), "step 0: the lock `l` is never given back"),
        (json!([lock("l"), lock("l")]), "step 1: an earlier step has acquired this lock already"),
        (json!([{ "do": { "unlock": { "name": "l" } } }]), "no earlier step"),
        (json!([step(put("data", "a"), json!({ "delete": { "ns": "strong", "key": "a", "exists": true } })), last]), "no precondition"),
        (json!([{ "do": { "put": { "ns": "data", "key": "a" } } }]), "one of `text` and `base64`"),
        (json!([{ "do": { "get": { "ns": "data", "key": "a" } } }]), "unknown variant `get`"),
        (json!([{ "do": put("data", "a"), "redo": 1 }]), "unknown field `redo`"),
        (json!([{ "do": { "put": { "ns": "strong", "key": "a", "text": "", "etag": "1" } } }]), "quotes included"),
        (json!([call(json!({ "method": "CONNECT" }))]), "`method` is one of"),
        (json!([call(json!({ "headers": { "Host": "evil.example" } }))]), "the call's own"),
        (json!([call(json!({ "headers": { "x": "a\r\nb: c" } }))]), "no header field"),
        (json!([call(json!({ "url": "https://me@pay.example/" }))]), "a whole URL"),
        (json!([call(json!({ "headers": Value::from_iter((0..1001).map(|n| (format!("x{n}"), ""))) }))]), "at most 1000 headers"),
        (json!([]), "at least one step"),
    ] {
        let refused = client.begin(steps.clone()).await;
        assert_eq!(refused.problem(), "malformed", "{steps}");
        assert!(refused.json()["detail"].as_str().unwrap().contains(told), "{refused:?}");
    }
    let barred = client.begin(json!([call(json!({ "url": "https://evil.example/" }))])).await;
    assert_eq!(barred.problem(), "host-barred");
    let eventual = json!([{ "do": { "put": { "ns": "data", "key": "a", "text": "", "absent": true } } }]);
    assert_eq!(client.begin(eventual).await.problem(), "wrong-mode");
    let counter = json!([{ "do": { "add": { "ns": "strong", "key": "a", "by": 1 } } }]);
    assert_eq!(client.begin(counter).await.problem(), "wrong-mode");
    assert_eq!(client.begin(json!([{ "do": put("nowhere", "a") }])).await.problem(), "no-such-namespace");
    assert_eq!(client.model.tales.count(), 0);
}

#[tokio::test]
async fn a_saga_has_a_size() {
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
    let ask = async |token: &str, method: &str, path: &str| {
        client.ask(method, path, &[("authorization", &format!("Bearer {token}"))], body.to_string()).await
    };
    assert_eq!(ask("all", "POST", "/v1/sagas").await.status, 202);
    for refused in [ask("data", "POST", "/v1/sagas").await, ask("reader", "POST", "/v1/sagas").await, ask("all", "GET", "/v1/sagas").await]
    {
        assert_eq!(refused.problem(), "forbidden");
    }
    assert_eq!(ask("reader", "GET", "/v1/sagas").await.status, 200);
    let path = "/v1/sagas/00000000000000000000000000000001";
    assert_eq!(ask("reader", "DELETE", path).await.problem(), "forbidden");
    assert_eq!(ask("all", "DELETE", path).await.json()["why"], "cancelled by all");
}

#[tokio::test]
async fn a_backend_that_refuses_is_heard() {
    let client = Client::new();
    *client.model.failing.lock().unwrap() = Some(Refusal::NoQuorum { detail: "alone".into() });
    assert_eq!(client.begin(json!([{ "do": put("data", "a") }])).await.problem(), "no-quorum");
    assert_eq!(client.get("/v1/sagas").await.problem(), "no-quorum");
}
