//! `verify` and `bench` against a key-value server that has one planted fault, or none.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{Request, Response, request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use isochrone_ident::lock;
use serde_json::{Value, json};

use crate::operators::isochrone;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PlantedFault {
    #[default]
    None,
    /// No fault: some writes end in 504, and half of those are applied.
    UnknownOutcomes,
    StaleStrongReads,
    AppliesDespite503,
    IgnoresConditions,
    LosesEventualWrites,
    CountsRetries,
    RefusesAll,
}

#[derive(Default)]
struct FaultyStore {
    fault: PlantedFault,
    /// Each key's ETag and value.
    values: BTreeMap<String, (String, String)>,
    overwritten: BTreeMap<String, (String, String)>,
    additions: BTreeSet<String>,
    requests: Vec<String>,
}

impl FaultyStore {
    /// Returns the status, ETag and body.
    fn respond(&mut self, head: &request::Parts, body: String) -> (u16, (String, String)) {
        let plain = |status, body: Value| (status, (String::new(), body.to_string()));
        let problem = |status: u16, kind: &str| plain(status, json!({ "type": format!("/problems/{kind}"), "status": status }));
        let field = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let key = head.uri.path().to_owned();
        if key == "/v1/regions" {
            return problem(404, "no-such-route");
        }
        self.requests.push(format!("{} {}", head.method, head.uri));
        let (number, is_strong, held) = (self.requests.len(), key.starts_with("/v1/kv/strong/"), self.values.get(&key).cloned());
        let is_met = field("if-match").is_none_or(|tag| held.as_ref().is_some_and(|(etag, _)| tag == "*" || tag == etag))
            && (field("if-none-match").is_none() || held.is_none());
        match (head.method.as_str(), self.fault) {
            (_, PlantedFault::RefusesAll) => problem(503, "no-quorum"),
            ("POST", PlantedFault::CountsRetries) => plain(200, self.additions.insert(number.to_string()).into()),
            ("POST", _) => plain(200, self.additions.insert(field("idempotency-key").expect("it is sent").to_owned()).into()),
            ("GET", _) if key.starts_with("/v1/counters/") => plain(200, json!({ "value": self.additions.len() })),
            ("GET", PlantedFault::StaleStrongReads) if is_strong && self.overwritten.contains_key(&key) => {
                (200, self.overwritten[&key].clone())
            }
            ("GET", _) => held.map_or_else(|| problem(404, "not-found"), |value| (200, value)),
            ("DELETE", _) => plain(204, self.values.remove(&key).is_some().into()),
            (_, fault) if !is_met && fault != PlantedFault::IgnoresConditions => problem(412, "precondition-failed"),
            (_, PlantedFault::LosesEventualWrites) if !is_strong && number % 7 == 0 => plain(204, Value::Null),
            (_, PlantedFault::UnknownOutcomes) if number % 7 == 1 => problem(504, "outcome-unknown"),
            (_, fault) => {
                let etag = format!("\"{number:x}-0-0\"");
                self.overwritten.extend(self.values.insert(key.clone(), (etag.clone(), body)).map(|old| (key, old)));
                match fault {
                    PlantedFault::UnknownOutcomes if number % 7 == 0 => problem(504, "outcome-unknown"),
                    PlantedFault::AppliesDespite503 if is_strong && number % 7 == 0 => problem(503, "no-quorum"),
                    _ => (if held.is_some() { 204 } else { 201 }, (etag, String::new())),
                }
            }
        }
    }
}

async fn serve(store: Arc<Mutex<FaultyStore>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let (status, (etag, body)) = lock(&store).respond(&head, String::from_utf8_lossy(&body).into_owned());
    Ok(Response::builder().status(status).header("etag", etag).body(body.into()).expect("a response"))
}

/// The command's exit code and JSON, and the server afterwards.
async fn run_against(fault: PlantedFault, words: &str) -> (Option<i32>, Value, FaultyStore) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let store = Arc::new(Mutex::new(FaultyStore { fault, ..FaultyStore::default() }));
    let shared = Arc::clone(&store);
    let service = hyper::service::service_fn(move |request| serve(Arc::clone(&shared), request));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                hyper::server::conn::http1::Builder::new().serve_connection(hyper_util::rt::TokioIo::new(stream), service.clone()),
            );
        }
    });
    let output = tokio::process::Command::from(isochrone())
        .args(words.split(' '))
        .args(["-o", "json", "--url", &url])
        .output()
        .await
        .expect("it runs");
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    (output.status.code(), report, std::mem::take(&mut *lock(&store)))
}

#[tokio::test]
async fn verify_catches_each_planted_fault() {
    for (fault, time, promise) in [
        (PlantedFault::StaleStrongReads, "30s", "linearizability"),
        (PlantedFault::AppliesDespite503, "30s", "linearizability"),
        (PlantedFault::IgnoresConditions, "30s", "linearizability"),
        (PlantedFault::LosesEventualWrites, "30s", "read-your-writes"),
        (PlantedFault::CountsRetries, "500ms", "convergence"),
    ] {
        let (code, report, _) = run_against(fault, &format!("verify --for {time} --settle 100ms")).await;
        assert_eq!((code, report["violations"][0]["promise"].as_str()), (Some(1), Some(promise)), "{fault:?}: {report}");
    }
}

#[tokio::test]
async fn a_correct_server_passes_and_only_expiring_keys_under_the_prefix_are_touched() {
    for (fault, command) in [(PlantedFault::UnknownOutcomes, "verify --for 1s"), (PlantedFault::None, "bench --for 300ms --namespace data")]
    {
        let (code, report, store) = run_against(fault, command).await;
        assert_eq!((code, store.values.len()), (Some(0), 0), "{report}");
        for request in &store.requests {
            assert_matches!(request.split('/').nth(4), Some("isochrone-verify" | "isochrone-bench"), "{request}");
            assert_eq!(request.starts_with('P'), request.contains("?ttl="), "{request}");
        }
        if let Some(writes) = report["results"][0]["answered"].as_u64() {
            assert_eq!(writes, store.requests.iter().filter(|request| request.starts_with("PUT")).count() as u64);
        }
    }
}

#[tokio::test]
async fn a_server_that_refuses_everything_does_not_pass() {
    for command in ["verify --for 300ms --settle 100ms", "bench --for 300ms --namespace data"] {
        assert_eq!(run_against(PlantedFault::RefusesAll, command).await.0, Some(7), "{command}");
    }
}
