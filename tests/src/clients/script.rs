//! A fixed list of timed requests, which replaces the random clients in a directed run.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use isochrone_ident::Namespace;
use isochrone_simulator::world::elapsed;

use super::calls::{ApiResponse, Call, path, request};
use super::request_queue::{Attempt, send_once};
use super::typed_calls;
use crate::history::{Name, ObservedValue, ValueOp, WriteOutcome, value_of};
use crate::model::typed::{CrdtOp, TypedKey};
use crate::model::{OpOutcome, Request};
use crate::shared::{Shared, Stage, lock};

/// One request.
#[derive(Debug, Clone)]
pub struct ScriptedRequest {
    /// When it is sent, on the same time scale as faults.
    pub at: Duration,
    /// The daemon that receives it.
    pub daemon: usize,
    /// The namespace.
    pub ns: &'static str,
    /// The key.
    pub key: &'static str,
    /// Whether it asks for level `quorum`.
    pub quorum: bool,
    /// The operation.
    pub op: ScriptOp,
}

/// The operation of a scripted request.
#[derive(Debug, Clone)]
pub enum ScriptOp {
    /// Puts a value of this many bytes.
    Put(usize),
    /// Deletes the key.
    Delete,
    /// Reads the key.
    Read,
    /// Updates a counter, set, map or register, optionally under an idempotency key. A later request with the same key is a retry.
    Change(CrdtOp, Option<&'static str>),
}

/// Runs the host that sends the requests, concurrently. No faults are injected into it.
///
/// # Errors
/// Never. The harness stops the host.
pub async fn run(shared: Arc<Shared>, lines: Vec<ScriptedRequest>) -> turmoil::Result {
    while !matches!(shared.stage(), Stage::Work) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for line in lines {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            tokio::time::sleep(line.at).await;
            line.send_request(&shared).await;
        });
    }
    std::future::pending().await
}

impl ScriptedRequest {
    async fn send_request(&self, shared: &Shared) {
        let name: Name = (Namespace::new(self.ns).expect("a namespace's name"), self.key.to_owned());
        match self.op {
            ScriptOp::Put(length) => {
                let value = value_of(lock(&shared.history).next_id(), length);
                let call = self.call(Method::PUT, &name, value.clone());
                self.write(shared, &name, ValueOp::Put { value, expires: false }, call).await;
            }
            ScriptOp::Delete => {
                let call = self.call(Method::DELETE, &name, Bytes::new());
                self.write(shared, &name, ValueOp::Delete, call).await;
            }
            ScriptOp::Read => self.read(shared, &name).await,
            ScriptOp::Change(ref op, idempotency_key) => self.change(shared, name, op, idempotency_key).await,
        }
    }

    async fn change(&self, shared: &Shared, name: Name, op: &CrdtOp, idempotency_key: Option<&'static str>) {
        let typed_key = TypedKey { kind: op.kind(), name };
        let asked = Request { daemon: self.daemon, step: None, quorum: self.quorum, begun: elapsed() };
        let id = lock(&shared.typed).begin_or_retry(asked, &typed_key, op, idempotency_key);
        let headers = idempotency_key.map(|key| ("idempotency-key", key.to_owned()));
        let call = typed_calls::write(&typed_key, id, op, None, None, &Vec::from_iter(headers));
        let ending = match send_once(shared, self.daemon, Duration::ZERO, call).await {
            Attempt::NotListening => OpOutcome::Refused,
            Attempt::Lost => OpOutcome::Unknown,
            Attempt::Answered(response) => typed_calls::outcome_of(response.status.as_u16()),
        };
        shared.record(format_args!("act {} {} {ending:?}", self.daemon, id.0));
        lock(&shared.typed).end(id, ending, elapsed());
    }

    fn call(&self, method: Method, name: &Name, body: Bytes) -> Call {
        let level = self.quorum.then(|| ("isochrone-consistency", "quorum".to_owned()));
        request(method, &path(name), &Vec::from_iter(level), body)
    }

    async fn write(&self, shared: &Shared, name: &Name, op: ValueOp, call: Call) {
        let id = lock(&shared.history).begin(self.daemon, name, op);
        let outcome = match send_once(shared, self.daemon, Duration::ZERO, call).await {
            Attempt::NotListening => WriteOutcome::Refused,
            Attempt::Lost => WriteOutcome::Unknown,
            Attempt::Answered(response) => response.outcome(),
        };
        shared.record(format_args!("write {} {} {outcome:?}", self.daemon, id.0));
        lock(&shared.history).end(id, outcome);
    }

    async fn read(&self, shared: &Shared, name: &Name) {
        let Attempt::Answered(response) = send_once(shared, self.daemon, Duration::ZERO, self.call(Method::GET, name, Bytes::new())).await
        else {
            return;
        };
        shared.record(format_args!("read {} {}/{} {}", self.daemon, name.0, name.1, response.status.as_u16()));
        if response.status == StatusCode::OK || response.is_key_missing() {
            lock(&shared.history).read(self.daemon, name, None, shown_of(&response).as_ref());
        }
    }
}

fn shown_of(response: &ApiResponse) -> Option<ObservedValue> {
    let version = response.version().filter(|_| response.status == StatusCode::OK)?;
    Some(ObservedValue { version, value: Some(response.body.clone()) })
}
