//! Bank and lock workloads. Transactions move money between accounts, and every read must see the same total. Clients also contend for a
//! lock: it must have one holder at a time, and a fenced write must never succeed after one with a higher token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use isochrone_edge::Api;
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::clients::calls::{ApiResponse, Call, request, send};
use crate::clients::request_queue::{Attempt, send_once};
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

const CLIENTS: usize = 3;
const ACCOUNTS: u32 = 4;
const OPENING_BALANCE: i64 = 100;
const TTL: Duration = Duration::from_secs(2);
/// The part of the TTL during which a holder may rely on the lock (L2).
const SAFE_TTL: Duration = Duration::from_millis(1_900);
const PAUSE_MS_MAX: u64 = 400;

/// The state of the lock as observed by all clients together.
#[derive(Debug, Default)]
pub struct ObservedLock {
    /// The client that believes it holds the lock: its fencing token and its deadline.
    holder: Option<(u64, Duration)>,
    /// The highest token granted so far.
    token: u64,
    /// The highest token under which a write was acknowledged.
    written: u64,
}

/// Spawns all clients on the current simulated host.
pub fn spawn_all(shared: &Arc<Shared>) {
    for number in 0..CLIENTS {
        let seed = shared.seed ^ 0xba_17 ^ (number as u64) << 32;
        let client = Client { shared: Arc::clone(shared), rng: StdRng::seed_from_u64(seed), number, requests: 0 };
        tokio::spawn(client.run());
    }
}

struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    number: usize,
    requests: u64,
}

impl Client {
    async fn run(mut self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..=PAUSE_MS_MAX))).await;
            if !matches!(self.shared.stage(), Stage::Work) {
                continue;
            }
            match self.rng.random_range(0..10) {
                0..5 => self.transfer().await,
                5..7 => drop(self.accounts().await),
                _ => self.use_lock().await,
            }
        }
    }

    async fn request(&mut self, call: Call) -> Option<ApiResponse> {
        let (daemon, travel) = (self.rng.random_range(0..self.shared.shape.nodes.len()), self.rng.random_range(1..15));
        let response = match send_once(&self.shared, daemon, Duration::from_millis(travel), call).await {
            Attempt::Answered(response) => Some(response),
            Attempt::NotListening | Attempt::Lost => None,
        };
        let status = response.as_ref().map_or(0, |response| response.status.as_u16());
        self.shared.record(format_args!("bank {} at {daemon} {status}", self.number));
        response.filter(|response| response.status.is_success())
    }

    async fn accounts(&mut self) -> Option<Accounts> {
        let response = self.request(transaction(&read_all(), &[])).await?;
        let (accounts, sum) = parse_accounts(&response)?;
        check_sum(&self.shared, sum);
        Some(accounts)
    }

    /// Creates the accounts if they do not exist. Otherwise transfers money, on condition that neither account has changed since it was
    /// read. Half of the requests have an idempotency key and are retried at random daemons, up to three attempts.
    async fn transfer(&mut self) {
        let Some(accounts) = self.accounts().await else { return };
        let (from, to) = (self.rng.random_range(0..ACCOUNTS), self.rng.random_range(0..ACCOUNTS));
        let amount = self.rng.random_range(1..20);
        let body = match (accounts.get(&from), accounts.get(&to)) {
            (Some((there, from_etag)), Some((other, to_etag))) if from != to => json!({
                "if": [{"ns": "bank", "key": name(from), "etag": from_etag}, {"ns": "bank", "key": name(to), "etag": to_etag}],
                "then": [put(from, there - amount), put(to, other + amount)],
            }),
            (None, _) => json!({
                "if": [{"ns": "bank", "key": name(0), "absent": true}],
                "then": (0..ACCOUNTS).map(|account| put(account, OPENING_BALANCE)).collect::<Vec<_>>(),
            }),
            _ => return,
        };
        self.requests += 1;
        let headers = [("idempotency-key", format!("bank-{}-{}", self.number, self.requests))];
        let (tries, headers) = if self.rng.random() { (3, &headers[..]) } else { (1, &headers[..0]) };
        for _ in 0..tries {
            if self.request(transaction(&body, headers)).await.is_some() {
                return;
            }
        }
    }

    /// Acquires the lock, with or without waiting, makes some fenced writes, and usually releases it.
    async fn use_lock(&mut self) {
        let wait_ms = if self.rng.random() { 3_000 } else { 0 };
        let body = json!({"owner": format!("client {}", self.number), "ttl_ms": TTL.as_millis() as u64, "wait_ms": wait_ms});
        let asked = elapsed();
        let Some(response) = self.request(post("/v1/locks/bank/door", &body, &[])).await else { return };
        let held: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let (Some(token), Some(lease)) = (held["token"].as_u64(), held["lease"].as_str()) else { return };
        // The daemon renews a waiter's lease while it waits, so only the response says how much of it is left.
        let left = Duration::from_millis(held["expires_in_ms"].as_u64().unwrap_or(0));
        let until = if wait_ms == 0 { asked + SAFE_TTL } else { elapsed() + left };
        self.record_grant(token, until.saturating_sub(Duration::from_millis(20)));
        for _ in 0..self.rng.random_range(0..4) {
            if self.may_act(token) {
                self.write(token).await;
            }
        }
        self.record_release(token);
        if self.rng.random_ratio(2, 3) {
            self.request(request(Method::DELETE, &format!("/v1/locks/bank/door?lease={lease}"), &[], bytes::Bytes::new())).await;
        } else if self.rng.random() {
            // Write after the lease has expired, like a client that was paused. Fencing exists for this case.
            tokio::time::sleep(TTL * 2).await;
            self.write(token).await;
        }
    }

    fn record_grant(&self, token: u64, until: Duration) {
        let now = elapsed();
        let mut observed_lock = lock(&self.shared.observed_lock);
        let other = observed_lock.holder.filter(|(_, until)| *until > now);
        if let Some(other) = other {
            lock(&self.shared.history)
                .violate(ViolationKind::LockOrder, format!("token {token} was granted while the lock was held: {other:?}"));
        }
        if token <= observed_lock.token {
            lock(&self.shared.history)
                .violate(ViolationKind::LockOrder, format!("token {token} was granted after {}", observed_lock.token));
        }
        observed_lock.token = token.max(observed_lock.token);
        if until > now {
            observed_lock.holder = Some((token, until));
        }
    }

    fn may_act(&self, token: u64) -> bool {
        lock(&self.shared.observed_lock).holder.is_some_and(|(own, until)| own == token && until > elapsed())
    }

    fn record_release(&self, token: u64) {
        let mut observed_lock = lock(&self.shared.observed_lock);
        observed_lock.holder = observed_lock.holder.filter(|(own, _)| *own != token);
    }

    /// Makes a fenced write. It must not be accepted after a write with a higher token.
    async fn write(&mut self, token: u64) {
        let before = lock(&self.shared.observed_lock).written;
        let headers = [("isochrone-fence", format!("bank/door={token}"))];
        let call = request(Method::PUT, "/v1/kv/bank/room", &headers, token.to_string().into());
        if self.request(call).await.is_some() {
            if token < before {
                lock(&self.shared.history)
                    .violate(ViolationKind::LockOrder, format!("a write with token {token} was accepted after one with {before}"));
            }
            let mut observed_lock = lock(&self.shared.observed_lock);
            observed_lock.written = observed_lock.written.max(token);
        }
    }
}

/// The balance and `ETag` of each account.
type Accounts = BTreeMap<u32, (i64, String)>;

fn name(account: u32) -> String {
    format!("account{account}")
}

fn put(account: u32, amount: i64) -> Value {
    json!({"put": {"ns": "bank", "key": name(account), "text": amount.to_string()}})
}

fn read_all() -> Value {
    json!({"then": (0..ACCOUNTS).map(|account| json!({"get": {"ns": "bank", "key": name(account)}})).collect::<Vec<_>>()})
}

fn post(path: &str, body: &Value, headers: &[(&str, String)]) -> Call {
    let headers: Vec<_> = headers.iter().cloned().chain([("content-type", "application/json".to_owned())]).collect();
    request(Method::POST, path, &headers, body.to_string().into())
}

pub(super) fn transaction(body: &Value, headers: &[(&str, String)]) -> Call {
    post("/v1/txn", body, headers)
}

/// Parses the existing accounts and their total from a response.
fn parse_accounts(response: &ApiResponse) -> Option<(Accounts, i64)> {
    let body: Value = serde_json::from_slice(&response.body).ok()?;
    let results = body["results"].as_array()?;
    let account = |(number, result): (usize, &Value)| {
        let amount = result["text"].as_str()?.parse().ok()?;
        Some((number as u32, (amount, result["etag"].as_str()?.to_owned())))
    };
    let accounts: Accounts = results.iter().enumerate().filter_map(account).collect();
    let sum = accounts.values().map(|(amount, _)| amount).sum();
    Some((accounts, sum))
}

fn check_sum(shared: &Shared, sum: i64) {
    if sum != 0 && sum != OPENING_BALANCE * i64::from(ACCOUNTS) {
        lock(&shared.history)
            .violate(ViolationKind::BankSum, format!("the bank holds {sum}, but started with {}", OPENING_BALANCE * i64::from(ACCOUNTS)));
    }
}

/// Reads all accounts at a daemon at the end of the run. Returns whether the read succeeded.
pub async fn final_read(shared: &Shared, api: &Api) -> bool {
    for _ in 0..5 {
        let response = send(api, transaction(&read_all(), &[])).await;
        if response.status == StatusCode::OK
            && let Some((_, sum)) = parse_accounts(&response)
        {
            check_sum(shared, sum);
            return true;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    false
}
