//! Clients that run on a daemon's own host and call its API directly, whatever state the daemon is in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use isochrone_edge::Api;
use isochrone_ident::{Namespace, Version};
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::clients::calls::{Call, outcome_of, path, request, send, version_of};
use crate::clients::typed_calls;
use crate::history::{Name, ObservedValue, ValueOp, WriteId, WriteOutcome, value_of};
use crate::model::typed::{TypedKey, View};
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// Clients of each daemon.
pub const CLIENTS: u64 = 2;
/// Keys per namespace. There are few, so that writes conflict.
const KEYS: u32 = 48;
/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 120;
/// The delay before a retry.
const RETRY: Duration = Duration::from_millis(200);

/// The pause between rereads. It is also the time allowed for the last write to invalidate read copies.
const REREAD_EVERY: Duration = Duration::from_secs(1);

/// Runs one client until its daemon stops.
pub async fn client(shared: Arc<Shared>, api: Api, node: usize, incarnation: u64, number: u64) {
    let seed = shared.seed ^ (node as u64) << 48 ^ incarnation << 40 ^ number << 32;
    let mut client = Client { rng: StdRng::seed_from_u64(seed), shared, api, node, incarnation, number, requests: 0 };
    loop {
        tokio::time::sleep(Duration::from_millis(client.rng.random_range(1..=PAUSE_MS_MAX))).await;
        if matches!(client.shared.stage(), Stage::Work) && client.shared.is_listening(node) {
            client.request().await;
        }
    }
}

struct Client {
    shared: Arc<Shared>,
    api: Api,
    node: usize,
    rng: StdRng,
    incarnation: u64,
    number: u64,
    requests: u64,
}

impl Client {
    async fn request(&mut self) {
        let name = self.name();
        let (kind, ttl_ms) = (self.rng.random_range(0..100), self.rng.random_range(1_000..4_000));
        match kind {
            0..45 => self.put(&name, None).await,
            45..52 => self.put(&name, Some(ttl_ms)).await,
            52..66 => {
                let id = self.begin(&name, ValueOp::Delete);
                self.write(id, request(Method::DELETE, &path(&name), &[], Bytes::new())).await;
            }
            66..72 => self.put_twice(&name).await,
            72..78 => self.batch().await,
            78..82 => self.list(&name.0).await,
            _ => read(&self.shared, &self.api, self.node, &name).await,
        }
    }

    fn name(&mut self) -> Name {
        let ns = ["data", "data", "data", "pair", "cache"][self.rng.random_range(0..5)];
        (Namespace::new(ns).expect("a namespace's name"), format!("k{}", self.rng.random_range(0..KEYS)))
    }

    fn begin(&self, name: &Name, op: ValueOp) -> WriteId {
        lock(&self.shared.history).begin(self.node, name, op)
    }

    fn begin_put(&mut self, name: &Name, expires: bool) -> (WriteId, Bytes) {
        let length = if self.rng.random_ratio(1, 30) { self.rng.random_range(5_000..60_000) } else { self.rng.random_range(8..300) };
        let value = value_of(lock(&self.shared.history).next_id(), length);
        (self.begin(name, ValueOp::Put { value: value.clone(), expires }), value)
    }

    async fn put(&mut self, name: &Name, ttl_ms: Option<u64>) {
        let (id, value) = self.begin_put(name, ttl_ms.is_some());
        let query = ttl_ms.map_or_else(String::new, |ms| format!("?ttl={ms}ms"));
        self.write(id, request(Method::PUT, &format!("{}{query}", path(name)), &[], value)).await;
    }

    /// Sends a put twice under one idempotency key. Both must count as one write.
    async fn put_twice(&mut self, name: &Name) {
        self.requests += 1;
        let key = format!("{}-{}-{}-{}", self.node, self.incarnation, self.number, self.requests);
        let (id, value) = self.begin_put(name, false);
        for _ in 0..2 {
            self.write(id, request(Method::PUT, &path(name), &[("idempotency-key", key.clone())], value.clone())).await;
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..400))).await;
        }
    }

    async fn write(&self, id: WriteId, call: Call) {
        let response = send(&self.api, call).await;
        let outcome = response.outcome();
        self.shared.record(format_args!("write {} {} {} {outcome:?}", self.node, id.0, response.status.as_u16()));
        lock(&self.shared.history).end(id, outcome);
    }

    /// A few puts and deletes in one batch.
    async fn batch(&mut self) {
        let (mut ids, mut body) = (Vec::new(), String::new());
        for _ in 0..self.rng.random_range(2..6) {
            let name = self.name();
            let (id, line) = if self.rng.random_ratio(1, 4) {
                (self.begin(&name, ValueOp::Delete), json!({"op": "delete", "ns": name.0.as_str(), "key": name.1}))
            } else {
                let (id, value) = self.begin_put(&name, false);
                let text = String::from_utf8_lossy(&value);
                (id, json!({"op": "put", "ns": name.0.as_str(), "key": name.1, "text": text}))
            };
            ids.push(id);
            body.push_str(&format!("{line}\n"));
        }
        let headers = [("content-type", "application/x-ndjson".to_owned())];
        let response = send(&self.api, request(Method::POST, "/v1/batch", &headers, body.into())).await;
        let responses = response.lines();
        self.shared.record(format_args!("batch {} {} {}", self.node, response.status.as_u16(), responses.len()));
        for (id, response) in ids.into_iter().zip(responses) {
            let status = response["status"].as_u64().and_then(|s| u16::try_from(s).ok()).unwrap_or(500);
            let outcome = outcome_of(status, response["etag"].as_str().and_then(version_of));
            self.shared.record(format_args!("line {} {} {status} {outcome:?}", self.node, id.0));
            lock(&self.shared.history).end(id, outcome);
        }
    }

    /// Reads one page of a listing, and checks that it is sorted and that every entry has a version.
    async fn list(&mut self, ns: &Namespace) {
        let uri = format!("/v1/kv/{ns}?limit={}", self.rng.random_range(1..=KEYS));
        let response = send(&self.api, request(Method::GET, &uri, &[], Bytes::new())).await;
        let entries = if response.status == StatusCode::OK { response.lines() } else { Vec::new() };
        self.shared.record(format_args!("list {} {} {}", self.node, response.status.as_u16(), entries.len()));
        let mut history = lock(&self.shared.history);
        let mut before = None;
        for entry in &entries {
            let (key, version) = (entry["key"].as_str().unwrap_or(""), entry["etag"].as_str().and_then(version_of));
            if version.is_none() || before.is_some_and(|b: &str| b >= key) {
                history.violate(ViolationKind::BadResponse, format!("daemon {} lists {entry} after {before:?}", self.node));
            }
            before = Some(key);
        }
    }
}

/// Keeps reading the durable keys once every write is delivered. The run continues until every daemon has swept its tombstones and the
/// records that it is not a replica of, so these reads span the time in which a deleted key could reappear.
pub async fn reread_after_delivery(shared: Arc<Shared>, api: Api, node: usize) {
    let mut rng = StdRng::seed_from_u64(shared.seed ^ node as u64);
    loop {
        tokio::time::sleep(REREAD_EVERY).await;
        if lock(&shared.delivered_since).is_none_or(|since| elapsed() < since + REREAD_EVERY) {
            continue;
        }
        let names = lock(&shared.history).names();
        let reread = async |name: &Name| {
            if let Ok(Some(shown)) = fetch(&shared, &api, node, name).await {
                lock(&shared.history).read_after_delivery(node, name, &shown);
            }
        };
        let shared_keys = names.iter().filter(|name| crate::cluster::is_durable(&name.0) && name.1.starts_with('k'));
        // A key that is read at once gets a read copy, which would hide a leftover for the rest of the run.
        let shared_keys: Vec<_> = shared_keys.filter(|_| rng.random_ratio(1, 4)).collect();
        futures_util::future::join_all(shared_keys.into_iter().map(reread)).await;
    }
}

/// Reads one key and checks the response against the history.
async fn read(shared: &Shared, api: &Api, node: usize, name: &Name) {
    let floor = lock(&shared.history).floor(node, name).filter(|_| crate::cluster::is_durable(&name.0));
    let Ok(shown) = fetch(shared, api, node, name).await else { return };
    lock(&shared.history).read(node, name, floor, shown.as_ref());
}

/// Reads one key. `Err` holds the status of an error response.
async fn fetch(shared: &Shared, api: &Api, node: usize, name: &Name) -> Result<Option<ObservedValue>, StatusCode> {
    let response = send(api, request(Method::GET, &path(name), &[], Bytes::new())).await;
    let version = response.version();
    shared.record(format_args!("read {node} {}/{} {} {version:?}", name.0, name.1, response.status.as_u16()));
    match (response.status, version) {
        (StatusCode::OK, Some(version)) => Ok(Some(ObservedValue { version, value: Some(response.body) })),
        _ if response.is_key_missing() => Ok(None),
        (status, _) => Err(status),
    }
}

/// Writes a key that only this daemon writes. Returns whether the write was acknowledged.
pub async fn write_once(shared: &Shared, api: &Api, node: usize) -> bool {
    put_once(shared, api, node, "data", format!("healed-{node}")).await
}

pub(super) async fn put_once(shared: &Shared, api: &Api, node: usize, ns: &str, key: String) -> bool {
    let name = (Namespace::new(ns).expect("a namespace's name"), key);
    let value = value_of(lock(&shared.history).next_id(), 16);
    let id = lock(&shared.history).begin(node, &name, ValueOp::Put { value: value.clone(), expires: false });
    let response = send(api, request(Method::PUT, &path(&name), &[], value)).await;
    let outcome = response.outcome();
    shared.record(format_args!("write {node} {} {} {outcome:?}", id.0, response.status.as_u16()));
    lock(&shared.history).end(id, outcome);
    matches!(outcome, WriteOutcome::Acknowledged(_))
}

/// Reads every key and compares it with the stores' final state. Returns whether every read succeeded.
pub async fn read_all(shared: &Shared, api: &Api, node: usize, end: &BTreeMap<Name, Option<Version>>) -> bool {
    for (name, expected) in end {
        let mut tries = 0;
        let shown = loop {
            match fetch(shared, api, node, name).await {
                Ok(shown) => break shown,
                Err(_) if tries < 5 => tries += 1,
                Err(_) => return false,
            }
            tokio::time::sleep(RETRY).await;
        };
        let mut history = lock(&shared.history);
        history.read(node, name, None, shown.as_ref());
        let version = shown.map(|s| s.version);
        if version != *expected {
            history.violate(
                ViolationKind::Divergence,
                format!("in the end daemon {node} shows {version:?} of {}/{}, and the stores hold {expected:?}", name.0, name.1),
            );
        }
    }
    true
}

/// Reads every durable CRDT key, and checks it against the model and against the other daemons. Returns whether every read succeeded.
pub async fn read_all_typed(shared: &Shared, api: &Api, node: usize) -> bool {
    let places = lock(&shared.typed).keys();
    for typed_key in places.iter().filter(|typed_key| crate::cluster::is_durable(&typed_key.name.0)) {
        let Some(shown) = fetch_typed(shared, api, node, typed_key).await else { return false };
        let checked = lock(&shared.typed).check_end(typed_key, shown.as_ref());
        let (kind, (ns, key)) = (typed_key.kind, &typed_key.name);
        let mut history = lock(&shared.history);
        if let Err(why) = checked {
            history.violate(
                ViolationKind::TypedState,
                format!("in the end daemon {node} shows of the {kind} {ns}/{key} {}", why.join("\n        ")),
            );
        }
        let mut ends = lock(&shared.typed_final_states);
        let first = ends.entry(typed_key.clone()).or_insert_with(|| (node, shown.clone()));
        if first.1 != shown {
            history.violate(
                ViolationKind::Divergence,
                format!(
                    "in the end the {kind} {ns}/{key} should be equal everywhere: daemon {} shows {:?}, daemon {node} {shown:?}",
                    first.0, first.1
                ),
            );
        }
    }
    true
}

/// Reads a CRDT key, with retries. The outer `None` means that every attempt failed or that the body is invalid.
async fn fetch_typed(shared: &Shared, api: &Api, node: usize, typed_key: &TypedKey) -> Option<Option<View>> {
    for _ in 0..5 {
        let response = send(api, typed_calls::read(typed_key, &[])).await;
        shared.record(format_args!("read {node} {:?} {}", typed_key.name, response.status.as_u16()));
        match response.status {
            _ if response.is_key_missing() => return Some(None),
            StatusCode::OK => return typed_calls::view_of(typed_key.kind, &response.body).map(|(view, _)| Some(view)),
            _ => tokio::time::sleep(RETRY).await,
        }
    }
    None
}
