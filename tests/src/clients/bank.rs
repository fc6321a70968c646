//! A bank on transactions, and a door with a lock: money goes from account to account and none is made or lost, at every moment that anybody can see; one at a time has the
//! key to the door, and what is written under it never goes back to an earlier holder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use isochrone_edge::Api;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::clients::calls::{Answer, Call, request, send};
use crate::clients::desks::{Visit, visit};
use crate::shared::{Shared, Stage, elapsed, lock};
use crate::violation::ViolationKind;

const CLIENTS: usize = 3;
const ACCOUNTS: u32 = 4;
const EACH: i64 = 100;
const TTL: Duration = Duration::from_secs(2);
/// What a holder may act upon of its time to live (L2).
const HELD: Duration = Duration::from_millis(1_900);
const PAUSE_MS_MAX: u64 = 400;

/// What all clients together know of the door.
#[derive(Debug, Default)]
pub struct Door {
    /// Who may act, by its own word: its token, and until when.
    holder: Option<(u64, Duration)>,
    /// The highest token that anybody was given.
    token: u64,
    /// The highest token under which a write was acknowledged.
    written: u64,
}

/// Starts all clients, on the host that runs at the moment.
pub fn spawn_all(shared: &Arc<Shared>) {
    for number in 0..CLIENTS {
        let seed = shared.seed ^ 0xba_17 ^ (number as u64) << 32;
        let client = Client { shared: Arc::clone(shared), rng: StdRng::seed_from_u64(seed), number, requests: 0 };
        tokio::spawn(client.live());
    }
}

struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    number: usize,
    requests: u64,
}

impl Client {
    async fn live(mut self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..=PAUSE_MS_MAX))).await;
            if !matches!(self.shared.stage(), Stage::Work) {
                continue;
            }
            match self.rng.random_range(0..10) {
                0..5 => self.transfer().await,
                5..7 => drop(self.accounts().await),
                _ => self.enter().await,
            }
        }
    }

    async fn ask(&mut self, call: Call) -> Option<Answer> {
        let (daemon, travel) = (self.rng.random_range(0..self.shared.shape.nodes.len()), self.rng.random_range(1..15));
        let answer = match visit(&self.shared, daemon, Duration::from_millis(travel), call).await {
            Visit::Answered(answer) => Some(answer),
            Visit::Nobody | Visit::Lost => None,
        };
        let status = answer.as_ref().map_or(0, |answer| answer.status.as_u16());
        self.shared.note(format_args!("bank {} at {daemon} {status}", self.number));
        answer.filter(|answer| answer.status.is_success())
    }

    async fn accounts(&mut self) -> Option<Accounts> {
        let answer = self.ask(transaction(&read_all(), &[])).await?;
        let (accounts, sum) = understood(&answer)?;
        check_sum(&self.shared, sum);
        Some(accounts)
    }

    /// Opens the bank where there is none; else moves some money, if nobody else has moved any of it meanwhile. Half of the requests have a name, and are repeated elsewhere
    /// until they are answered.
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
                "then": (0..ACCOUNTS).map(|account| put(account, EACH)).collect::<Vec<_>>(),
            }),
            _ => return,
        };
        self.requests += 1;
        let fields = [("idempotency-key", format!("bank-{}-{}", self.number, self.requests))];
        let (tries, fields) = if self.rng.random() { (3, &fields[..]) } else { (1, &fields[..0]) };
        for _ in 0..tries {
            if self.ask(transaction(&body, fields)).await.is_some() {
                return;
            }
        }
    }

    /// Takes the key to the door, or waits for it; writes under it for a while, and gives it back, or does not.
    async fn enter(&mut self) {
        let wait_ms = if self.rng.random() { 3_000 } else { 0 };
        let body = json!({"owner": format!("client {}", self.number), "ttl_ms": TTL.as_millis() as u64, "wait_ms": wait_ms});
        let asked = elapsed();
        let Some(answer) = self.ask(post("/v1/locks/door", &body, &[])).await else { return };
        let held: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let (Some(token), Some(lease)) = (held["token"].as_u64(), held["lease"].as_str()) else { return };
        // Who has waited was kept alive by its daemon: only that knows since when.
        let left = Duration::from_millis(held["expires_in_ms"].as_u64().unwrap_or(0));
        let until = if wait_ms == 0 { asked + HELD } else { elapsed() + left };
        self.took(token, until.saturating_sub(Duration::from_millis(20)));
        for _ in 0..self.rng.random_range(0..4) {
            if self.may_act(token) {
                self.write(token).await;
            }
        }
        self.leave(token);
        if self.rng.random_ratio(2, 3) {
            self.ask(request(Method::DELETE, &format!("/v1/locks/door?lease={lease}"), &[], bytes::Bytes::new())).await;
        } else if self.rng.random() {
            // It has slept for too long, and writes all the same: the fence is there for that.
            tokio::time::sleep(TTL * 2).await;
            self.write(token).await;
        }
    }

    fn took(&self, token: u64, until: Duration) {
        let now = elapsed();
        let mut door = lock(&self.shared.door);
        let other = door.holder.filter(|(_, until)| *until > now);
        if let Some(other) = other {
            lock(&self.shared.history)
                .violate(ViolationKind::LockOrder, format!("the token {token} was given while its holder may act upon {other:?}"));
        }
        if token <= door.token {
            lock(&self.shared.history).violate(ViolationKind::LockOrder, format!("the token {token} was given after {}", door.token));
        }
        door.token = token.max(door.token);
        if until > now {
            door.holder = Some((token, until));
        }
    }

    fn may_act(&self, token: u64) -> bool {
        lock(&self.shared.door).holder.is_some_and(|(own, until)| own == token && until > elapsed())
    }

    fn leave(&self, token: u64) {
        let mut door = lock(&self.shared.door);
        door.holder = door.holder.filter(|(own, _)| *own != token);
    }

    /// A write under the fence: one that is acknowledged follows nobody's with a higher token.
    async fn write(&mut self, token: u64) {
        let before = lock(&self.shared.door).written;
        let fields = [("isochrone-fence", format!("door={token}"))];
        let call = request(Method::PUT, "/v1/kv/bank/room", &fields, token.to_string().into());
        if self.ask(call).await.is_some() {
            if token < before {
                lock(&self.shared.history)
                    .violate(ViolationKind::LockOrder, format!("a write under the token {token} was taken after one under {before}"));
            }
            let mut door = lock(&self.shared.door);
            door.written = door.written.max(token);
        }
    }
}

/// What is in each account, and its entity tag.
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

fn post(path: &str, body: &Value, fields: &[(&str, String)]) -> Call {
    let fields: Vec<_> = fields.iter().cloned().chain([("content-type", "application/json".to_owned())]).collect();
    request(Method::POST, path, &fields, body.to_string().into())
}

fn transaction(body: &Value, fields: &[(&str, String)]) -> Call {
    post("/v1/txn", body, fields)
}

/// The accounts that there are, and what is in them together.
fn understood(answer: &Answer) -> Option<(Accounts, i64)> {
    let body: Value = serde_json::from_slice(&answer.body).ok()?;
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
    if sum != 0 && sum != EACH * i64::from(ACCOUNTS) {
        lock(&shared.history)
            .violate(ViolationKind::BankSum, format!("the bank holds {sum}, and was founded with {}", EACH * i64::from(ACCOUNTS)));
    }
}

/// Reads every account at a daemon once more; says whether it was answered.
pub async fn read_in_the_end(shared: &Shared, api: &Api) -> bool {
    for _ in 0..5 {
        let answer = send(api, transaction(&read_all(), &[])).await;
        if answer.status == StatusCode::OK
            && let Some((_, sum)) = understood(&answer)
        {
            check_sum(shared, sum);
            return true;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    false
}
