//! Clients that move between daemons. Half of them send their latest session token (E9). All of them write keys of every type, retry
//! counter adds at other daemons under one idempotency key (E1), and sometimes request level `quorum`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use isochrone_ident::{Kind, Namespace};
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::clients::calls::{ApiResponse, Call, path, request};
use crate::clients::request_queue::{Attempt, send_once};
use crate::clients::{bank, strong, typed_calls};
use crate::history::{Name, ObservedValue, ValueOp, WriteId, WriteOutcome, value_of};
use crate::model::maps::Change;
use crate::model::sessions::Session;
use crate::model::typed::{CrdtOp, TypedKey, View};
use crate::model::{OpId, OpOutcome, Request, Step};
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// The number of roaming clients.
pub const CLIENTS: u64 = 6;
/// Keys per type and namespace: without a TTL, and with one.
const KEYS: (u32, u32) = (5, 2);
/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 120;
/// The maximum delay from a client to a daemon.
const TRAVEL_MS_MAX: u64 = 15;
/// A client abandons its session after more consecutive failures than this.
const FAILURES_MAX: u32 = 4;

/// Runs the host of all roaming clients. No faults are injected into it.
///
/// # Errors
/// Never. The harness stops the host.
pub async fn run(shared: Arc<Shared>) -> turmoil::Result {
    let roamers = if shared.only_strong { 0 } else { CLIENTS };
    for number in 0..roamers {
        tokio::spawn(roam(Arc::clone(&shared), number));
    }
    strong::spawn_all(&shared);
    bank::spawn_all(&shared);
    std::future::pending().await
}

async fn roam(shared: Arc<Shared>, number: u64) {
    let mut roamer = RoamingClient::new(shared, number);
    loop {
        tokio::time::sleep(Duration::from_millis(roamer.rng.random_range(1..=PAUSE_MS_MAX))).await;
        if matches!(roamer.shared.stage(), Stage::Work) {
            roamer.act().await;
        }
    }
}

struct RoamingClient {
    shared: Arc<Shared>,
    rng: StdRng,
    number: u64,
    /// Whether it sends its latest session token.
    sends_token: bool,
    token: Option<String>,
    session: Session,
    /// Counts of sessions so far, steps in this session, and consecutive failures.
    sessions: u64,
    steps: u64,
    refusals: u32,
    /// How many disks had been lost when this was last checked.
    losses: u64,
    requests: u64,
    here: usize,
    /// The plain key that it used last.
    last: Option<Name>,
    /// The CRDT key that it used last.
    last_typed_key: Option<TypedKey>,
}

/// How a request ended.
enum RequestResult {
    Refused,
    Unknown,
    Answered(ApiResponse),
}

impl RoamingClient {
    fn new(shared: Arc<Shared>, number: u64) -> Self {
        let rng = StdRng::seed_from_u64(shared.seed ^ 0x70a3 ^ number << 32);
        Self {
            shared,
            rng,
            number,
            sends_token: number.is_multiple_of(2),
            token: None,
            session: Session::default(),
            sessions: 0,
            steps: 0,
            refusals: 0,
            losses: 0,
            requests: 0,
            here: 0,
            last: None,
            last_typed_key: None,
        }
    }

    async fn act(&mut self) {
        self.reset_after_disk_loss();
        if !self.sends_token || self.rng.random_ratio(1, 3) {
            self.here = self.rng.random_range(0..self.shared.shape.nodes.len());
        }
        match self.rng.random_range(0..100) {
            0..14 => self.put_value().await,
            14..26 => self.read_value().await,
            26..30 => self.list().await,
            30..50 => {
                let typed_key = self.pick_typed_key();
                self.read(&typed_key).await;
            }
            _ => self.write().await,
        }
    }

    /// Starts a new session after a disk loss, because the old one may have seen writes that are gone.
    fn reset_after_disk_loss(&mut self) {
        let losses = lock(&self.shared.history).losses;
        if losses != self.losses {
            self.losses = losses;
            self.begin_session();
        }
    }

    fn begin_session(&mut self) {
        self.token = None;
        self.session = Session::default();
        self.sessions += 1;
        self.steps = 0;
        self.refusals = 0;
    }

    fn namespace(&mut self) -> Namespace {
        let name = ["data", "data", "data", "pair", "cache"][self.rng.random_range(0..5)];
        Namespace::new(name).expect("a namespace's name")
    }

    /// Picks a CRDT key. Half of the time it is the previous one, as for plain values.
    fn pick_typed_key(&mut self) -> TypedKey {
        if let Some(last) = self.last_typed_key.clone().filter(|_| self.rng.random()) {
            return last;
        }
        let kind = [Kind::Counter, Kind::Set, Kind::Map, Kind::Register][self.rng.random_range(0..4)];
        let key = match self.rng.random_range(0..8) {
            0 => format!("x{}", self.rng.random_range(0..KEYS.1)),
            // A key that only this client writes, so it knows the exact state.
            1 => format!("own{}", self.number),
            _ => format!("k{}", self.rng.random_range(0..KEYS.0)),
        };
        let typed_key = TypedKey { kind, name: (self.namespace(), key) };
        self.last_typed_key = Some(typed_key.clone());
        typed_key
    }

    /// Returns the history entry and the headers for the next request.
    fn begin(&mut self, quorum: bool) -> (Request, Vec<(&'static str, String)>) {
        let step = self.sends_token.then(|| Step { session: self.number * 1_000_000 + self.sessions, number: self.steps });
        self.steps += 1;
        let mut headers = Vec::new();
        if let Some(token) = self.token.clone().filter(|_| self.sends_token) {
            headers.push(("isochrone-session", token));
        }
        if quorum {
            headers.push(("isochrone-consistency", "quorum".to_owned()));
        }
        (Request { daemon: self.here, step, quorum, begun: elapsed() }, headers)
    }

    fn wants_quorum(&mut self) -> bool {
        self.rng.random_ratio(1, 6)
    }

    async fn request(&mut self, request: Request, call: Call) -> RequestResult {
        let travel = Duration::from_millis(self.rng.random_range(1..=TRAVEL_MS_MAX));
        let response = match send_once(&self.shared, request.daemon, travel, call).await {
            Attempt::NotListening => return RequestResult::Refused,
            Attempt::Lost => return RequestResult::Unknown,
            Attempt::Answered(response) => response,
        };
        self.shared.record(format_args!("roamer {} at {} {}", self.number, request.daemon, response.status.as_u16()));
        lock(&self.shared.history).responses += 1;
        let good = response.status.is_success() || response.is_key_missing();
        if good && request.quorum && response.text("isochrone-consistency") != Some("quorum") {
            let given = response.text("isochrone-consistency").map(str::to_owned);
            self.violate(ViolationKind::BadResponse, &format!("requested a quorum at daemon {} and got {given:?}", request.daemon));
        }
        self.update_session(&response, good);
        if good { RequestResult::Answered(response) } else { classify_error(&response) }
    }

    /// Stores the response's session token. Starts a new session if a success has no token, or after too many failures.
    fn update_session(&mut self, response: &ApiResponse, good: bool) {
        if !self.sends_token {
            return;
        }
        self.refusals = if good { 0 } else { self.refusals + 1 };
        match response.text("isochrone-session") {
            Some(token) => self.token = Some(token.to_owned()),
            None if good => self.begin_session(),
            None if self.refusals > FAILURES_MAX => self.begin_session(),
            None => {}
        }
    }

    fn violate(&self, kind: ViolationKind, text: &str) {
        lock(&self.shared.history).violate(kind, format!("roamer {} {text}", self.number));
    }

    /// Picks a plain key. Half of the time it is the previous one, so that a read soon after a write elsewhere tests the session
    /// guarantees.
    fn value_name(&mut self) -> Name {
        if let Some(last) = self.last.clone().filter(|_| self.rng.random()) {
            return last;
        }
        let key = if self.rng.random_ratio(1, 3) { "r" } else { "k" };
        let name = (self.namespace(), format!("{key}{}", self.rng.random_range(0..12)));
        self.last = Some(name.clone());
        name
    }

    async fn put_value(&mut self) {
        let (name, quorum) = (self.value_name(), self.wants_quorum());
        let deletes = self.rng.random_ratio(1, 6);
        let (asked, headers) = self.begin(quorum);
        let (id, call) = self.begin_value(asked, &name, deletes, &headers);
        let before = self.sessions;
        let outcome = match self.request(asked, call).await {
            RequestResult::Refused => WriteOutcome::Refused,
            RequestResult::Unknown => WriteOutcome::Unknown,
            RequestResult::Answered(response) => response.outcome(),
        };
        self.shared.record(format_args!("write {} {} {outcome:?}", asked.daemon, id.0));
        let mut history = lock(&self.shared.history);
        history.end(id, outcome);
        if outcome == WriteOutcome::Done && before == self.sessions {
            self.session.deleted(&name);
        }
        let WriteOutcome::Acknowledged(version) = outcome else { return };
        if quorum {
            history.acknowledge_quorum(&name, version);
        }
        if self.sends_token
            && before == self.sessions
            && let Err(text) = self.session.wrote(&name, version)
        {
            history.violate(
                ViolationKind::SessionOrder,
                format!("session of roamer {} {text}: a later write must have a higher version", self.number),
            );
        }
    }

    fn begin_value(&self, asked: Request, name: &Name, deletes: bool, headers: &[(&str, String)]) -> (WriteId, Call) {
        let mut history = lock(&self.shared.history);
        if deletes {
            let id = history.begin(asked.daemon, name, ValueOp::Delete);
            return (id, request(Method::DELETE, &path(name), headers, Bytes::new()));
        }
        let value = value_of(history.next_id(), 24);
        let id = history.begin(asked.daemon, name, ValueOp::Put { value: value.clone(), expires: false });
        (id, request(Method::PUT, &path(name), headers, value))
    }

    async fn read_value(&mut self) {
        let (name, quorum) = (self.value_name(), self.wants_quorum());
        let (asked, headers) = self.begin(quorum);
        let durable = crate::cluster::is_durable(&name.0);
        let floor = {
            let history = lock(&self.shared.history);
            let by_quorum = history.quorum_floor(&name).filter(|_| quorum);
            history.floor(asked.daemon, &name).max(by_quorum).max(self.session.floor(&name)).filter(|_| durable)
        };
        let before = (self.sessions, self.losses);
        let RequestResult::Answered(response) = self.request(asked, request(Method::GET, &path(&name), &headers, Bytes::new())).await
        else {
            return;
        };
        let mut history = lock(&self.shared.history);
        let shown = response
            .version()
            .filter(|_| response.status.is_success())
            .map(|version| ObservedValue { version, value: Some(response.body) });
        let floor = floor.filter(|_| history.losses == before.1);
        history.read(asked.daemon, &name, floor, shown.as_ref());
        if let Some(shown) = shown.filter(|_| self.sends_token && before.0 == self.sessions && durable)
            && let Err(text) = self.session.read(&name, shown.version)
        {
            history.violate(
                ViolationKind::SessionOrder,
                format!("session of roamer {} {text}: it had been acknowledged or read", self.number),
            );
        }
    }

    async fn list(&mut self) {
        let mut typed_key = self.pick_typed_key();
        typed_key.name.1.clear();
        let (asked, headers) = self.begin(false);
        let uri = typed_calls::path(&typed_key);
        let call = request(Method::GET, uri.trim_end_matches('/'), &headers, Bytes::new());
        let RequestResult::Answered(response) = self.request(asked, call).await else { return };
        let lines = response.lines();
        let keys: Vec<&str> = lines.iter().filter_map(|line| line["key"].as_str()).collect();
        if response.status.is_success() && (keys.len() != lines.len() || !keys.is_sorted()) {
            self.violate(ViolationKind::BadResponse, &format!("got the invalid listing {keys:?} from daemon {}", asked.daemon));
        }
    }

    /// Reads a CRDT key. For a register, returns its causal context and the writes whose values it covers.
    async fn read(&mut self, typed_key: &TypedKey) -> Option<(String, BTreeSet<OpId>)> {
        let quorum = self.wants_quorum();
        let (asked, headers) = self.begin(quorum);
        let id = lock(&self.shared.typed).begin_read(asked);
        let RequestResult::Answered(response) = self.request(asked, typed_calls::read(typed_key, &headers)).await else { return None };
        let shown = if response.status.is_success() { Some(self.view(typed_key, &response)?) } else { None };
        if response.text("isochrone-age-ms").is_none() {
            lock(&self.shared.typed).mark_ageless(id);
        }
        let checked = lock(&self.shared.typed).read(id, elapsed(), typed_key, shown.as_ref().map(|(view, _)| view));
        self.report_violation(asked, typed_key, checked);
        match shown {
            Some((View::Register(values), Some(context))) => Some((context, values)),
            _ => None,
        }
    }

    fn view(&self, typed_key: &TypedKey, response: &ApiResponse) -> Option<(View, Option<String>)> {
        let view = typed_calls::view_of(typed_key.kind, &response.body);
        if view.is_none() {
            self.violate(
                ViolationKind::PhantomValue,
                &format!("read {} from {typed_key:?}, which no client can have written", String::from_utf8_lossy(&response.body)),
            );
        }
        view
    }

    fn report_violation(&self, asked: Request, typed_key: &TypedKey, checked: Result<(), Vec<String>>) {
        let Err(why) = checked else { return };
        let (ns, key) = &typed_key.name;
        self.violate(
            ViolationKind::TypedState,
            &format!("read the {} {ns}/{key} at daemon {}: {}", typed_key.kind, asked.daemon, why.join("\n        ")),
        );
    }

    async fn write(&mut self) {
        let typed_key = self.pick_typed_key();
        let seen = match typed_key.kind {
            Kind::Register if self.rng.random_ratio(9, 10) => self.read(&typed_key).await,
            _ => None,
        };
        let quorum = self.wants_quorum();
        let (mut asked, mut headers) = self.begin(quorum);
        let ttl_ms = typed_key.expires().then(|| self.rng.random_range(1_000..4_000));
        let op = self.generate_op(&typed_key, seen.as_ref().map(|(_, values)| values));
        let retries = if typed_key.kind == Kind::Counter { self.rng.random_range(0..3) } else { 0 };
        if retries > 0 {
            self.requests += 1;
            headers.push(("idempotency-key", format!("roamer-{}-{}", self.number, self.requests)));
        }
        let id = lock(&self.shared.typed).begin(asked, &typed_key, op.clone());
        for left in (0..=retries).rev() {
            let call = typed_calls::write(&typed_key, id, &op, seen.as_ref().map(|(context, _)| context.as_str()), ttl_ms, &headers);
            self.write_once(asked, &typed_key, id, call).await;
            if left > 0 {
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..600))).await;
                self.here = self.rng.random_range(0..self.shared.shape.nodes.len());
                let key = headers.pop();
                (asked, headers) = self.begin(quorum);
                headers.extend(key);
                lock(&self.shared.typed).retry(id, asked);
            }
        }
    }

    async fn write_once(&mut self, asked: Request, typed_key: &TypedKey, id: OpId, call: Call) {
        let ended = self.request(asked, call).await;
        let (ending, shown) = match &ended {
            RequestResult::Refused => (OpOutcome::Refused, None),
            RequestResult::Unknown => (OpOutcome::Unknown, None),
            RequestResult::Answered(response) => match typed_calls::outcome_of(response.status.as_u16()) {
                OpOutcome::Acknowledged => (OpOutcome::Acknowledged, self.view(typed_key, response)),
                ending => (ending, None),
            },
        };
        self.shared.record(format_args!("act {} {} {ending:?}", asked.daemon, id.0));
        let mut typed = lock(&self.shared.typed);
        typed.end(id, ending, elapsed());
        let checked = shown.map_or(Ok(()), |(view, _)| typed.check_response(id, typed_key, &view));
        drop(typed);
        self.report_violation(asked, typed_key, checked);
    }

    fn generate_op(&mut self, typed_key: &TypedKey, seen: Option<&BTreeSet<OpId>>) -> CrdtOp {
        match typed_key.kind {
            Kind::Set => self.update(),
            Kind::Map => CrdtOp::Change(self.changes()),
            Kind::Register => CrdtOp::Put { replaces: seen.cloned().unwrap_or_default() },
            _ => CrdtOp::Add([-7, -1, 1, 2, 5, 100][self.rng.random_range(0..6)]),
        }
    }

    /// Adds or removes one to three set members. Some members are private to this client.
    fn update(&mut self) -> CrdtOp {
        let (mut add, mut remove) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..self.rng.random_range(1..=3) {
            let member = if self.rng.random_ratio(1, 2) {
                format!("own{}-{}", self.number, self.rng.random_range(0..2))
            } else {
                format!("m{}", self.rng.random_range(0..5))
            };
            if self.rng.random_ratio(3, 5) {
                add.insert(member)
            } else {
                remove.insert(member)
            };
        }
        remove.retain(|member| !add.contains(member));
        CrdtOp::Update { add: add.into_iter().collect(), remove: remove.into_iter().collect() }
    }

    /// Changes one or two map fields. Names that start with `f` hold values, and those with `c` hold counters.
    fn changes(&mut self) -> Vec<(String, Change)> {
        let mut names = vec!["f0".to_owned(), "f1".to_owned(), "c0".to_owned(), "c1".to_owned()];
        names.extend([format!("f-own{}", self.number), format!("c-own{}", self.number)]);
        let count = self.rng.random_range(1..=2);
        let chosen: Vec<String> = names.sample(&mut self.rng, count).cloned().collect();
        chosen.into_iter().map(|name| (name.clone(), self.change(&name))).collect()
    }

    fn change(&mut self, name: &str) -> Change {
        match self.rng.random_range(0..10) {
            0..3 => Change::Remove,
            _ if name.starts_with('c') => Change::Add(self.rng.random_range(1..20)),
            _ => Change::Set,
        }
    }
}

/// Classifies an error response: definitely not applied, or unknown.
fn classify_error(response: &ApiResponse) -> RequestResult {
    match typed_calls::outcome_of(response.status.as_u16()) {
        OpOutcome::Refused => RequestResult::Refused,
        _ => RequestResult::Unknown,
    }
}
