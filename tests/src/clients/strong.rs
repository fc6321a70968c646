//! Clients of strong namespaces, which contend for a few hot keys. Each prefers one daemon and sometimes uses others, mainly for retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use isochrone_edge::Api;
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::clients::calls::{ApiResponse, Call, request, send, version_of};
use crate::clients::request_queue::{Attempt, send_once};
use crate::linear::{Demand, Revision, Seen, Stored};
use crate::model::strong::{StrongId, StrongOp, StrongResult, value_of, writer_of};
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// Clients per preferred daemon.
const CLIENTS_EACH: usize = 2;
/// The numbers of hot and cold keys.
const KEYS: (u32, u32) = (3, 24);
/// The longest pause between operations, and the longest before a retry.
const PAUSE_MS_MAX: (u64, u64) = (200, 1_500);
/// The maximum delay from a client to a daemon.
const TRAVEL_MS_MAX: u64 = 15;
/// The maximum number of attempts per request.
const TRIES_MAX: u32 = 4;
/// The clock error allowed in the age that a daemon reports for a read copy.
const AGE_SLACK: Duration = Duration::from_millis(2);
/// The delay between retries of the final reads, and the number of retries.
const RETRY: (Duration, u32) = (Duration::from_millis(200), 5);

/// Spawns all clients on the current simulated host.
pub fn spawn_all(shared: &Arc<Shared>) {
    for number in 0..shared.shape.nodes.len() * CLIENTS_EACH {
        tokio::spawn(run(Arc::clone(shared), number));
    }
}

async fn run(shared: Arc<Shared>, number: usize) {
    let home = number % shared.shape.nodes.len();
    let rng = StdRng::seed_from_u64(shared.seed ^ 0x57_70 ^ (number as u64) << 32);
    let mut client = Client { shared, rng, number, home, requests: 0, seen: BTreeMap::new() };
    loop {
        tokio::time::sleep(Duration::from_millis(client.rng.random_range(1..=PAUSE_MS_MAX.0))).await;
        if matches!(client.shared.stage(), Stage::Work) {
            client.act().await;
        }
    }
}

struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    number: usize,
    home: usize,
    requests: u64,
    /// The newest revision that it has seen of each key.
    seen: BTreeMap<String, Revision>,
}

impl Client {
    async fn act(&mut self) {
        let key = self.key();
        match self.rng.random_range(0..100) {
            0..22 => drop(self.read(&key, "").await),
            22..32 => drop(self.read(&key, "?consistency=local").await),
            32..42 => {
                // Read-modify-write, the use case of `for=update`.
                if let Some(revision) = self.read(&key, "?for=update").await {
                    self.write(&key, StrongOp::Put(Demand::Is(revision))).await;
                }
            }
            42..45 => self.list().await,
            45..50 => self.batch().await,
            _ => {
                let op = self.generate_op(&key);
                self.write(&key, op).await;
            }
        }
    }

    fn key(&mut self) -> String {
        if self.rng.random_ratio(3, 5) {
            format!("hot{}", self.rng.random_range(0..KEYS.0))
        } else {
            format!("cold{}", self.rng.random_range(0..KEYS.1))
        }
    }

    fn daemon(&mut self) -> usize {
        if self.rng.random_ratio(5, 6) { self.home } else { self.rng.random_range(0..self.shared.shape.nodes.len()) }
    }

    fn generate_op(&mut self, key: &str) -> StrongOp {
        let demand = match (self.rng.random_range(0..10), self.seen.get(key)) {
            (0..3, Some(revision)) => Demand::Is(*revision),
            (3, _) => Demand::Absent,
            (4, _) => Demand::Present,
            _ => Demand::Anything,
        };
        // A delete that requires the key to be absent makes no sense.
        if demand != Demand::Absent && self.rng.random_ratio(1, 5) { StrongOp::Delete(demand) } else { StrongOp::Put(demand) }
    }

    fn travel(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(1..=TRAVEL_MS_MAX))
    }

    /// Makes one attempt at an operation.
    async fn request(&mut self, id: StrongId, daemon: usize, op: StrongOp, call: Call) -> StrongResult {
        let (asked, travel) = (elapsed(), self.travel());
        let result = match send_once(&self.shared, daemon, travel, call).await {
            Attempt::NotListening => StrongResult::NotApplied,
            Attempt::Lost => StrongResult::Unknown,
            Attempt::Answered(response) => self.interpret(daemon, op, &response),
        };
        self.shared.record(format_args!("strong {} at {daemon} {} {result:?}", self.number, id.0));
        lock(&self.shared.strong).end(id, daemon, asked, elapsed(), result);
        result
    }

    fn interpret(&self, daemon: usize, op: StrongOp, response: &ApiResponse) -> StrongResult {
        lock(&self.shared.history).responses += 1;
        match result_of(op, response) {
            Ok(result) => result,
            Err(text) => {
                lock(&self.shared.history)
                    .violate(ViolationKind::BadResponse, format!("strong client {} got from daemon {daemon}: {text}", self.number));
                StrongResult::NotApplied
            }
        }
    }

    async fn read(&mut self, key: &str, query: &str) -> Option<Revision> {
        let daemon = self.daemon();
        let id = lock(&self.shared.strong).begin(key, StrongOp::Read, elapsed());
        let call = request(Method::GET, &format!("{}{query}", path(key)), &[], Bytes::new());
        let StrongResult::Read(Some(seen), _) = self.request(id, daemon, StrongOp::Read, call).await else { return None };
        self.record_seen(key, seen.revision);
        Some(seen.revision)
    }

    fn record_seen(&mut self, key: &str, revision: Revision) {
        let newest = self.seen.entry(key.to_owned()).or_insert(revision);
        *newest = (*newest).max(revision);
    }

    /// Writes a key. Half of the writes have an idempotency key and are retried at any daemon until they get a definite result. A
    /// successful put is sometimes retried even then. Other finished writes are not: one that changed nothing leaves no record, so its
    /// retry would be evaluated again.
    async fn write(&mut self, key: &str, op: StrongOp) {
        let id = lock(&self.shared.strong).begin(key, op, elapsed());
        let mut headers = headers_of(op);
        let tries = if self.rng.random() { self.rng.random_range(1..=TRIES_MAX) } else { 0 };
        if tries > 0 {
            self.requests += 1;
            headers.push(("idempotency-key", format!("strong-{}-{}", self.number, self.requests)));
        }
        let mut daemon = self.daemon();
        for left in (0..tries.max(1)).rev() {
            let result = self.request(id, daemon, op, call_of(key, id, op, &headers)).await;
            if let StrongResult::Stored(stored) = result {
                self.record_seen(key, stored.revision);
            }
            let is_answered = !matches!(result, StrongResult::NotApplied | StrongResult::Unknown);
            let is_kept = matches!(result, StrongResult::Stored(_));
            if left == 0 || is_answered && (!is_kept || self.rng.random_ratio(3, 4)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..=PAUSE_MS_MAX.1))).await;
            daemon = self.rng.random_range(0..self.shared.shape.nodes.len());
        }
    }

    /// Puts, deletes and reads of different keys in one request.
    async fn batch(&mut self) {
        let (daemon, asked, travel) = (self.daemon(), elapsed(), self.travel());
        let mut keys: Vec<String> = (0..self.rng.random_range(2..6)).map(|_| self.key()).collect();
        keys.sort();
        keys.dedup();
        let mut lines: Vec<(StrongId, StrongOp)> = Vec::new();
        let mut body = String::new();
        for key in keys {
            let op = [StrongOp::Read, StrongOp::Put(Demand::Anything), StrongOp::Delete(Demand::Anything)][self.rng.random_range(0..3)];
            let id = lock(&self.shared.strong).begin(&key, op, asked);
            let line = match op {
                StrongOp::Read => json!({"op": "get", "ns": "strong", "key": key}),
                StrongOp::Put(_) => json!({"op": "put", "ns": "strong", "key": key, "text": String::from_utf8_lossy(&value_of(id))}),
                StrongOp::Delete(_) => json!({"op": "delete", "ns": "strong", "key": key}),
            };
            lines.push((id, op));
            body.push_str(&format!("{line}\n"));
        }
        let headers = [("content-type", "application/x-ndjson".to_owned())];
        let call = request(Method::POST, "/v1/batch", &headers, body.into());
        let (otherwise, responses) = match send_once(&self.shared, daemon, travel, call).await {
            Attempt::NotListening => (StrongResult::NotApplied, Vec::new()),
            Attempt::Lost => (StrongResult::Unknown, Vec::new()),
            Attempt::Answered(response) => (StrongResult::Unknown, response.lines()),
        };
        for (at, (id, op)) in lines.into_iter().enumerate() {
            let result = responses.get(at).map_or(otherwise, |response| result_of_line(op, response));
            self.shared.record(format_args!("strong {} line at {daemon} {} {result:?}", self.number, id.0));
            lock(&self.shared.strong).end(id, daemon, asked, elapsed(), result);
        }
    }

    async fn list(&mut self) {
        let (daemon, travel) = (self.daemon(), self.travel());
        let uri = format!("/v1/kv/strong?limit={}", self.rng.random_range(1..=KEYS.1));
        let call = request(Method::GET, &uri, &[], Bytes::new());
        let Attempt::Answered(response) = send_once(&self.shared, daemon, travel, call).await else { return };
        let entries = if response.status == StatusCode::OK { response.lines() } else { Vec::new() };
        self.shared.record(format_args!("strong {} list at {daemon} {} {}", self.number, response.status.as_u16(), entries.len()));
        let keys: Vec<&str> = entries.iter().filter_map(|entry| entry["key"].as_str()).collect();
        if keys.len() != entries.len() || !keys.is_sorted_by(|a, b| a < b) {
            lock(&self.shared.history).violate(
                ViolationKind::BadResponse,
                format!("strong client {} got the invalid listing {keys:?} from daemon {daemon}", self.number),
            );
        }
        for entry in &entries {
            if let (Some(key), Some(revision)) = (entry["key"].as_str(), entry["etag"].as_str().and_then(revision_of)) {
                lock(&self.shared.strong).list(daemon, key, revision);
            }
        }
    }
}

/// The URL path of a strong key.
pub(super) fn path(key: &str) -> String {
    format!("/v1/kv/strong/{key}")
}

pub(super) fn revision_of(etag: &str) -> Option<Revision> {
    version_of(etag).map(|version| Revision(version.hlc.0))
}

fn etag_of(revision: Revision) -> String {
    let version = isochrone_edge::revision_version(revision.0);
    format!("\"{version}\"")
}

/// The precondition headers of a write.
pub(super) fn headers_of(op: StrongOp) -> Vec<(&'static str, String)> {
    let (StrongOp::Put(demand) | StrongOp::Delete(demand)) = op else { return Vec::new() };
    match demand {
        Demand::Anything => Vec::new(),
        Demand::Absent => vec![("if-none-match", "*".to_owned())],
        Demand::Present => vec![("if-match", "*".to_owned())],
        Demand::Is(revision) => vec![("if-match", etag_of(revision))],
    }
}

fn call_of(key: &str, id: StrongId, op: StrongOp, headers: &[(&str, String)]) -> Call {
    match op {
        StrongOp::Read => request(Method::GET, &path(key), headers, Bytes::new()),
        StrongOp::Put(_) => request(Method::PUT, &path(key), headers, value_of(id)),
        StrongOp::Delete(_) => request(Method::DELETE, &path(key), headers, Bytes::new()),
    }
}

/// Interprets a response. `Err` means that it is invalid: a value that no client wrote, or a weaker guarantee than requested.
pub(super) fn result_of(op: StrongOp, response: &ApiResponse) -> Result<StrongResult, String> {
    let revision = response.text("etag").and_then(revision_of);
    match (op, response.status.as_u16(), revision) {
        (StrongOp::Read, 200, Some(revision)) => {
            let value = writer_of(&response.body).ok_or_else(|| format!("{:?}, which no client wrote", response.body))?;
            Ok(StrongResult::Read(Some(Seen { value, revision }), age_of(response)?))
        }
        (StrongOp::Read, _, _) if response.is_key_missing() => Ok(StrongResult::Read(None, age_of(response)?)),
        (StrongOp::Put(_), status @ (201 | 204), Some(revision)) => Ok(StrongResult::Stored(Stored { revision, created: status == 201 })),
        (StrongOp::Delete(_), 204, _) => Ok(StrongResult::Deleted),
        (_, 200..=299, _) => Err(format!("{} in response to {op:?}, with the revision {revision:?}", response.status)),
        (_, status, _) => Ok(result_of_failure(status)),
    }
}

/// The maximum age that a read response claims for its value.
fn age_of(response: &ApiResponse) -> Result<Option<Duration>, String> {
    match response.text("isochrone-consistency") {
        Some("strong") => Ok(Some(Duration::ZERO)),
        Some("local") => {
            let millis = response.text("isochrone-age-ms").and_then(|text| text.parse().ok());
            Ok(millis.map(|millis| Duration::from_millis(millis) + AGE_SLACK))
        }
        given => Err(format!("a response with consistency {given:?}")),
    }
}

/// 503, 507 and every 4xx guarantee that the operation was not applied.
pub(super) const fn result_of_failure(status: u16) -> StrongResult {
    match status {
        412 => StrongResult::ConditionFailed,
        400..=499 | 501 | 503 | 507 => StrongResult::NotApplied,
        _ => StrongResult::Unknown,
    }
}

/// Interprets one line of a batch response.
fn result_of_line(op: StrongOp, response: &serde_json::Value) -> StrongResult {
    let status = response["status"].as_u64().and_then(|status| u16::try_from(status).ok()).unwrap_or(500);
    let revision = response["etag"].as_str().and_then(revision_of);
    match (op, status, revision) {
        (StrongOp::Read, 200, Some(revision)) => {
            let value = response["text"].as_str().and_then(|text| writer_of(text.as_bytes()));
            value.map_or(StrongResult::Unknown, |value| StrongResult::Read(Some(Seen { value, revision }), Some(Duration::ZERO)))
        }
        // A namespace that the daemon does not know yet also gives 404, with another problem type.
        (StrongOp::Read, 404, _) if response["problem"]["type"] == "/problems/not-found" => StrongResult::Read(None, Some(Duration::ZERO)),
        (StrongOp::Put(_), 201 | 204, Some(revision)) => StrongResult::Stored(Stored { revision, created: status == 201 }),
        (StrongOp::Delete(_), 204, _) => StrongResult::Deleted,
        (_, status, _) => result_of_failure(status),
    }
}

/// Runs one operation directly on a daemon's API and records the result.
pub(super) async fn call_locally(shared: &Shared, api: &Api, node: usize, key: &str, op: StrongOp) -> StrongResult {
    let asked = elapsed();
    let id = lock(&shared.strong).begin(key, op, asked);
    let response = send(api, call_of(key, id, op, &[])).await;
    lock(&shared.strong).leased_reads += u64::from(response.text("isochrone-path").is_some_and(|path| path.starts_with("way=lease")));
    let result = result_of(op, &response).unwrap_or_else(|text| {
        lock(&shared.history).violate(ViolationKind::BadResponse, format!("daemon {node} shows {text}"));
        StrongResult::NotApplied
    });
    shared.record(format_args!("strong end {node} {key} {} {result:?}", id.0));
    lock(&shared.strong).end(id, node, asked, elapsed(), result);
    result
}

/// Writes a key that only this daemon writes. Returns whether the write was acknowledged.
pub async fn write_once(shared: &Shared, api: &Api, node: usize) -> bool {
    let result = call_locally(shared, api, node, &format!("healed{node}"), StrongOp::Put(Demand::Anything)).await;
    matches!(result, StrongResult::Stored(_))
}

/// Reads every key at a daemon. Returns whether every read succeeded.
pub async fn read_all(shared: &Shared, api: &Api, node: usize) -> bool {
    let keys = lock(&shared.strong).keys();
    for key in keys {
        let mut tries = 0;
        while !matches!(call_locally(shared, api, node, &key, StrongOp::Read).await, StrongResult::Read(..)) {
            if tries == RETRY.1 {
                return false;
            }
            tries += 1;
            tokio::time::sleep(RETRY.0).await;
        }
    }
    true
}
