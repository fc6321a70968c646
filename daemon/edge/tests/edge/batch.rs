//! `POST /v1/batch`.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_edge::{Auth, EdgeLimits, RequestBody};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::model::{Client, Model, TestResponse, api};

async fn batch(client: &Client, lines: &str) -> Vec<Value> {
    let response = client.send("POST", "/v1/batch", &[("content-type", "application/x-ndjson; charset=utf-8")], lines.to_owned()).await;
    assert_eq!((response.status, response.header("content-type")), (200, "application/x-ndjson"));
    response.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn each_line_gets_its_result_in_order() {
    let client = Client::new();
    let lines = [
        json!({"op": "put", "ns": "data", "key": "a", "text": "é"}),
        json!({"op": "put", "ns": "data", "key": "b", "base64": "/w==", "ttl_ms": 5000}),
        json!({"op": "get", "ns": "data", "key": "a"}),
        json!({"op": "get", "ns": "data", "key": "b"}),
        json!({"op": "delete", "ns": "data", "key": "a"}),
        json!({"op": "get", "ns": "data", "key": "a"}),
        json!({"op": "put", "ns": "strong", "key": "s", "text": "1", "if_none_match": "*"}),
        json!({"op": "put", "ns": "strong", "key": "s", "text": "2", "if_none_match": "*"}),
    ];
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let results = batch(&client, text.trim_end()).await;
    let statuses: Vec<_> = results.iter().map(|response| response["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [204, 204, 200, 200, 204, 404, 201, 412]);
    assert_eq!((&results[2]["text"], &results[3]["base64"]), (&json!("é"), &json!("/w==")));
    assert_eq!(results[2]["etag"], results[0]["etag"]);
    assert_eq!(results[7]["problem"]["type"], "/problems/precondition-failed");
}

#[tokio::test]
async fn a_get_has_the_type_and_the_encoding_of_its_value() {
    let client = Client::new();
    let headers = [("content-type", "application/json"), ("content-encoding", "gzip")];
    assert_eq!(client.send("PUT", "/v1/kv/data/a", &headers, "compressed".to_owned()).await.status, 204);
    let result = batch(&client, r#"{"op":"get","ns":"data","key":"a"}"#).await.remove(0);
    assert_eq!((&result["content_type"], &result["content_encoding"]), (&json!("application/json"), &json!("gzip")));
}

#[tokio::test]
async fn one_bad_line_fails_alone() {
    let client = Client::new();
    let bad = [
        "{",
        "[]",
        r#"["get","value","data","a"]"#,
        "\u{0}",
        r#"{"op":"get"}"#,
        r#"{"op":"get","ns":"data","key":"a","ttl":1}"#,
        r#"{"op":"put","ns":"data","key":"a"}"#,
        r#"{"op":"put","ns":"data","key":"a","text":"1","base64":"MQ=="}"#,
        r#"{"op":"put","ns":"data","key":"a","base64":"%"}"#,
        r#"{"op":"put","ns":"data","key":"","text":"1"}"#,
        r#"{"op":"get","ns":"data","key":"a","text":"1"}"#,
        r#"{"op":"put","ns":"data","key":"a","text":"1","ttl_ms":0}"#,
        r#"{"op":"put","ns":"NO","key":"a","text":"1"}"#,
    ];
    for line in bad {
        let good = json!({"op": "put", "ns": "data", "key": "z", "text": "1"});
        let results = batch(&client, &format!("{good}\n\n{line}\n{good}\n")).await;
        let statuses: Vec<_> = results.iter().map(|response| response["status"].as_u64().unwrap()).collect();
        assert_eq!(statuses, [204, 400, 204], "{line}");
    }
    let wrong_mode = batch(&client, r#"{"op":"put","ns":"data","key":"a","text":"1","if_match":"*"}"#).await;
    assert_eq!(wrong_mode[0]["problem"]["type"], "/problems/wrong-mode");
    let large = batch(&client, &json!({"op": "put", "ns": "data", "key": "a", "text": "x".repeat(1001)}).to_string()).await;
    assert_eq!(large[0]["status"], 413);
}

#[tokio::test]
async fn a_body_that_is_not_ndjson_is_415() {
    let client = Client::new();
    let text = client.send("POST", "/v1/batch", &[("content-type", "text/plain")], "{}").await;
    assert_eq!(text.problem(), "unsupported-media-type");
    let coded = client.send("POST", "/v1/batch", &[("content-encoding", "gzip")], "{}").await;
    assert_eq!((coded.problem().as_str(), coded.header("accept-encoding")), ("unsupported-media-type", "identity"));
    let untold = client.send("POST", "/v1/batch", &[("content-type", "application/x-www-form-urlencoded")], "{}").await;
    assert_eq!(untold.status, 200, "the default content type of `curl -d` is accepted");
}

#[tokio::test]
async fn a_retried_line_with_an_idempotency_key_applies_once() {
    let client = Client::new();
    let line = json!({"op": "put", "ns": "data", "key": "a", "text": "1", "idempotency_key": "k"}).to_string();
    let results = batch(&client, &format!("{line}\n{line}\n")).await;
    assert_eq!(results[0], results[1]);
    assert_eq!(client.model.writes(), 1);
}

#[tokio::test]
async fn a_retried_batch_with_an_idempotency_key_applies_once() {
    let client = Client::new();
    let put = |key: &str| json!({"op": "put", "ns": "data", "key": key, "text": "1"}).to_string();
    let (body, headers) = ([put("a"), put("b"), put("a")].join("\n"), [("idempotency-key", "k")]);
    let first = client.send("POST", "/v1/batch", &headers, body.clone()).await;
    assert_eq!(client.model.writes(), 3, "each line is a write of its own");
    let again = client.send("POST", "/v1/batch", &headers, body.clone()).await;
    assert_eq!((first.text(), client.model.writes()), (again.text(), 3));
    let long = "k".repeat(117);
    assert_eq!(client.send("POST", "/v1/batch", &[("idempotency-key", &long)], body).await.problem(), "malformed");
}

#[tokio::test(start_paused = true)]
async fn lines_run_concurrently_except_those_for_one_key() {
    let client = Client::new();
    *client.model.delay.lock().unwrap() = Some(Duration::from_millis(100));
    let line = |key: usize| json!({"op": "put", "ns": "data", "key": key.to_string(), "text": "1"}).to_string() + "\n";
    let started = tokio::time::Instant::now();
    batch(&client, &(0..64).map(line).collect::<String>()).await;
    assert!(started.elapsed() < Duration::from_millis(150), "64 lines run concurrently");
    let started = tokio::time::Instant::now();
    batch(&client, &(0..5).map(|_| line(0)).collect::<String>()).await;
    assert!(started.elapsed() >= Duration::from_millis(500), "lines for one key wait for each other");
}

/// A batch of `count` writes, which signals `sent` after the last one.
fn writes(count: usize, sent: oneshot::Sender<()>) -> Request<impl RequestBody> {
    let mut sent = Some(sent);
    let frames = stream::iter(0..=count).filter_map(move |n| {
        let line = json!({"op": "put", "ns": "data", "key": n.to_string(), "text": "1"}).to_string() + "\n";
        let frame = if n < count { Some(Ok::<_, Infallible>(Frame::data(Bytes::from(line)))) } else { None };
        if n == count {
            let _ = sent.take().unwrap().send(());
        }
        std::future::ready(frame)
    });
    Request::post("/v1/batch").body(StreamBody::new(frames.boxed())).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_everything_before_it_reads_gets_its_results() {
    let client = Client::new();
    let (sent, all_sent) = oneshot::channel();
    let response = client.api.handle(writes(5_000, sent)).await;
    timeout(Duration::from_secs(60), all_sent).await.expect("all lines are consumed, although no result is read").unwrap();
    let response = TestResponse::of(response).await;
    assert_eq!(response.text().matches(r#"{"status":204"#).count(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn a_full_result_buffer_ends_the_batch_and_the_rest_of_the_body_is_discarded() {
    let model = Model::new();
    // A result is longer than its line.
    let limits = EdgeLimits { batch_bytes: 100_000, bodies_bytes: 300_000, ..EdgeLimits::default() };
    let api = api(&model, Auth::none(), limits);
    for _ in 0..3 {
        let before = model.writes();
        let (sent, all_sent) = oneshot::channel();
        let response = api.handle(writes(1_500, sent)).await;
        timeout(Duration::from_secs(60), all_sent).await.expect("the client finishes sending").unwrap();
        let response = TestResponse::of(response).await;
        let statuses: Vec<Value> = response.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let (last, done) = statuses.split_last().unwrap();
        assert_eq!((&last["status"], &last["problem"]["type"]), (&json!(413), &json!("/problems/too-large")));
        assert!(done.iter().all(|response| response["status"] == 204) && (500..1_500).contains(&done.len()), "{}", done.len());
        assert_eq!(model.writes() - before, done.len() as u64, "every executed line has a result");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_does_not_wait_for_each_slow_line_in_turn() {
    let client = Client::new();
    *client.model.delay.lock().unwrap() = Some(Duration::from_secs(2));
    let line = |key: usize| json!({"op": "get", "ns": "strong", "key": key.to_string()}).to_string() + "\n";
    let started = tokio::time::Instant::now();
    assert_eq!(batch(&client, &(0..400).map(line).collect::<String>()).await.len(), 400);
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test]
async fn results_stream_while_lines_are_still_being_sent() {
    let model = Model::new();
    let limits = EdgeLimits { batch_ahead: 2, ..EdgeLimits::default() };
    let api = api(&model, Auth::none(), limits);
    let line = Bytes::from_static(b"{\"op\":\"put\",\"ns\":\"data\",\"key\":\"a\",\"text\":\"1\"}\n");
    let frames = stream::repeat(line).map(|line| Ok::<_, Infallible>(Frame::data(line)));
    let request = Request::post("/v1/batch").body(StreamBody::new(frames.boxed())).unwrap();
    let mut body = api.handle(request).await.into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(first.starts_with(b"{"), "a result of an endless batch: {first:?}");
}

/// A batch with one line per frame and no `Content-Length`.
fn unannounced(lines: usize) -> Request<impl RequestBody> {
    let line =
        |n: usize| Frame::data(Bytes::from(json!({"op": "put", "ns": "data", "key": n.to_string(), "text": "1"}).to_string() + "\n"));
    let frames = stream::iter((0..lines).map(move |n| Ok::<_, Infallible>(line(n))));
    Request::post("/v1/batch").body(StreamBody::new(frames.boxed())).unwrap()
}

async fn statuses(api: &isochrone_edge::Api, lines: usize) -> (Vec<u64>, Value) {
    let response = TestResponse::of(api.handle(unannounced(lines)).await).await;
    let results: Vec<Value> = response.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    (results.iter().map(|response| response["status"].as_u64().unwrap()).collect(), results.last().unwrap().clone())
}

#[tokio::test]
async fn a_line_over_the_limit_is_413_and_ends_the_batch() {
    let model = Model::new();
    let api = api(&model, Auth::none(), EdgeLimits { batch_lines: 3, ..EdgeLimits::default() });
    assert_eq!(statuses(&api, 3).await.0, [204; 3]);
    assert_eq!(statuses(&api, 9).await.0, [204, 204, 204, 413]);
    assert_eq!(model.writes(), 6);
}

#[tokio::test]
async fn an_oversized_batch_is_413_at_once_with_a_content_length_and_at_its_end_without() {
    let model = Model::new();
    let line = json!({"op": "put", "ns": "data", "key": "0", "text": "1"}).to_string() + "\n";
    let limits = EdgeLimits { batch_bytes: 2 * line.len() as u64, ..EdgeLimits::default() };
    let client = Client { api: api(&model, Auth::none(), limits), model };
    let announced = client.send("POST", "/v1/batch", &[], line.repeat(3)).await;
    assert_eq!((announced.status, announced.problem().as_str(), client.model.writes()), (413, "too-large", 0));
    assert!(announced.text().contains("`limits.batch_bytes_max`"), "{announced:?}");
    assert_eq!(client.send("POST", "/v1/batch", &[], line.repeat(2)).await.status, 200);
    assert_eq!(statuses(&client.api, 3).await.0, [204, 204, 413]);
}

#[tokio::test]
async fn a_batch_over_the_memory_budget_is_503_and_releases_its_reservation() {
    let model = Model::new();
    let line = json!({"op": "put", "ns": "data", "key": "0", "text": "1"}).to_string() + "\n";
    let limits = EdgeLimits { bodies_bytes: 3 * line.len() as u64, ..EdgeLimits::default() };
    let client = Client { api: api(&model, Auth::none(), limits), model };
    let announced = client.send("POST", "/v1/batch", &[], line.repeat(4)).await;
    assert_eq!((announced.status, announced.problem().as_str(), announced.header("retry-after")), (503, "too-busy", "1"));
    *client.model.delay.lock().unwrap() = Some(Duration::from_millis(1));
    let (all, last) = statuses(&client.api, 9).await;
    assert_eq!((all.len(), all.last(), &last["problem"]["type"]), (4, Some(&503), &json!("/problems/too-busy")), "{all:?}");
    for _ in 0..3 {
        assert_eq!(client.send("POST", "/v1/batch", &[], line.repeat(3)).await.status, 200);
    }
}

#[tokio::test]
async fn bodies_are_read_as_they_were_saved_or_pasted() {
    let line = "{\"op\":\u{a0}\"put\",\"ns\":\"data\",\"key\":\"a\",\"text\":\"1\u{a0}km\"}";
    let forms: [fn(&str) -> Vec<u8>; 3] = [
        |text| format!("\u{feff}{text}\r\n").into(),
        |text| format!("```json\n{text}\n```\n").into(),
        |text| format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    for saved in forms {
        let client = Client::new();
        assert_eq!(client.send("POST", "/v1/batch", &[], saved(line)).await.json()["status"], 204);
        assert_eq!(client.get("/v1/kv/data/a").await.text(), "1\u{a0}km");
        assert_eq!(client.send("POST", "/v1/counters/data/c", &[], saved(r#"{"add": 2}"#)).await.json()["value"], 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_skips_only_the_namespace_that_has_used_up_its_time() {
    let client = Client::new();
    *client.model.delay.lock().unwrap() = Some(Duration::from_secs(2));
    *client.model.failing.lock().unwrap() = Some(isochrone_edge::Refusal::NoQuorum { detail: "no replica responds".into() });
    let line = |ns| json!({"op": "put", "ns": ns, "key": "a", "text": "1"}).to_string() + "\n";
    let started = tokio::time::Instant::now();
    let results = batch(&client, &(line("strong").repeat(1000) + &line("data"))).await;
    let tried: Vec<_> = (0..=1000).filter(|at| results[*at]["problem"]["type"] == "/problems/no-quorum").collect();
    assert_eq!(tried, [0, 1, 2, 3, 4, 1000]);
    assert!(results.iter().all(|response| response["status"] == 503) && started.elapsed() < Duration::from_secs(13));
}
