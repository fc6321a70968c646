//! A request of each kind whose answer shows whether it was carried out twice.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::client::{TokenRequest, content, look};
use crate::process::until;

/// Requests that were answered once.
pub struct FirstTries {
    name: String,
    answers: Vec<Value>,
}

impl FirstTries {
    /// Sends them, on keys of that name.
    #[must_use]
    pub fn send(to: SocketAddr, name: &str) -> Self {
        Self { name: name.to_owned(), answers: try_all(to, name) }
    }

    /// Sends them again, and panics unless each is recognised.
    pub fn repeat(&self, to: SocketAddr) {
        until("the eventual writes have arrived", || look(to, &format!("/v1/counters/data/{}", self.name))["value"].is_number());
        assert_eq!(try_all(to, &self.name), self.answers, "a repeat of `{}` was not recognised", self.name);
    }
}

fn try_all(to: SocketAddr, name: &str) -> Vec<Value> {
    let key = format!("{name}-txn");
    let create =
        json!({"if": [{"ns": "strong", "key": key, "absent": true}], "then": [{"put": {"ns": "strong", "key": key, "text": "t"}}]});
    let saga = json!({"steps": [{"do": {"add": {"ns": "data", "key": format!("{name}-saga"), "by": 1}}}]});
    let requests = [
        (TokenRequest::new(format!("PUT /v1/kv/data/{name}"), "v"), None),
        (TokenRequest::new(format!("POST /v1/counters/data/{name}"), json!({"add": 1})), Some("value")),
        (TokenRequest::new(format!("PUT /v1/kv/strong/{name}"), "v").with("if-none-match", "*"), None),
        (TokenRequest::new("POST /v1/txn", create), Some("committed")),
        (TokenRequest::new(format!("POST /v1/locks/{name}"), json!({"owner": "ann", "ttl_ms": 300_000})), Some("lease")),
        (TokenRequest::new("POST /v1/sagas", saga), Some("id")),
    ];
    let telling = |(at, (request, field)): (usize, (TokenRequest, Option<&str>))| {
        let answer = request.with("idempotency-key", format!("{name}-{at}")).succeed(to);
        match field {
            Some(field) => content(&answer).get(field).expect("a field of the answer").clone(),
            None => answer.headers["etag"].to_str().expect("text").into(),
        }
    };
    requests.into_iter().enumerate().map(telling).collect()
}
