//! The linearizability check. Clients race on one strong key with reads, writes, conditional writes and deletes. Each key's history must be
//! linearizable.
//!
//! A key that changes that often gets no read leases. So further clients keep reading a key that changes about once a second.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use http::{HeaderMap, Method};
use isochrone_edge::revision_version;
use isochrone_ident::{Version, lock};
use isochrone_linear::{Act, Demand, Operation, Revision, Seen, Stored, ValueId, Verdict, Violation};
use tokio::time::{Instant, sleep};

use super::{AttemptOutcome, GuaranteeViolation, VerifyRun, number_in};
use crate::client::ApiRequest;
use crate::failure::CommandFailure;

/// The number of operations per key, which bounds the checker's time and memory. Operations that were not applied do not count, so a
/// history can span an outage.
const HISTORY_LENGTH: usize = 300;
/// The maximum number of clients per key. Over long distances, more clients, or clients that never pause, make each other time out. That
/// proves little and triggers alerts.
const CLIENTS_PER_KEY_MAX: usize = 3;
const THINK_TIME_MAX: Duration = Duration::from_secs(2);
/// The same as [`HISTORY_LENGTH`] for a key that is rarely written. Reads cost the checker little.
const READ_MOSTLY_HISTORY_LENGTH: usize = 1_500;
const READ_PAUSE_MAX: Duration = Duration::from_millis(50);
/// The mean pause between the writes of such a key.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// One strong key that several clients read and write concurrently, and the history of their operations.
struct ContendedKey<'a> {
    run: &'a VerifyRun<'a>,
    name: String,
    last_value: Cell<u64>,
    /// The last revision that any client received.
    revision: Cell<Option<Revision>>,
    /// The operations, each with the index of its daemon.
    history: RefCell<Vec<(Operation, usize)>>,
}

pub(super) async fn check(run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
    let clients = usize::from(run.args.clients);
    let teams = clients.div_ceil(CLIENTS_PER_KEY_MAX);
    let races = join_all((0..teams).map(|team| contend_for_keys(run, (team..).step_by(teams), (clients + team) / teams)));
    let (races, read_mostly) = tokio::join!(races, use_read_mostly_keys(run));
    races.into_iter().chain([read_mostly]).collect()
}

async fn contend_for_keys(run: &VerifyRun<'_>, rounds: impl Iterator<Item = usize>, clients: usize) -> Result<(), CommandFailure> {
    for round in rounds.take_while(|_| run.should_continue()) {
        let race = ContendedKey::new(run, format!("race-{round}"));
        let first = run.any_daemon();
        let racing = (0..clients).map(|client| race.client((first + client) % run.daemons.len()));
        join_all(racing).await.into_iter().collect::<Result<(), _>>()?;
        race.finish().await?;
    }
    Ok(())
}

async fn use_read_mostly_keys(run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
    for round in (0..).take_while(|_| run.should_continue()) {
        let key = ContendedKey::new(run, format!("flag-{round}"));
        let first = run.any_daemon();
        let readers = join_all((0..CLIENTS_PER_KEY_MAX).map(|client| key.reader((first + client) % run.daemons.len())));
        let (readers, writer) = tokio::join!(readers, key.rare_writer());
        readers.into_iter().chain([writer]).collect::<Result<(), _>>()?;
        key.finish().await?;
    }
    Ok(())
}

impl<'a> ContendedKey<'a> {
    fn new(run: &'a VerifyRun<'a>, name: String) -> Self {
        Self { run, name, last_value: 0.into(), revision: None.into(), history: RefCell::default() }
    }

    fn should_continue(&self, history_length: usize) -> bool {
        self.run.should_continue() && self.history.borrow().len() < history_length
    }

    fn next_value(&self) -> ValueId {
        ValueId(self.last_value.replace(self.last_value.get() + 1))
    }

    /// Checks the history, and deletes the key unless it shows a violation.
    async fn finish(self) -> Result<(), CommandFailure> {
        // Read from every daemon, to check that the last write was not lost.
        for daemon in 0..self.run.daemons.len() {
            self.perform(daemon, Act::Read(None)).await?;
        }
        if self.check_history() {
            self.run.keys.delete(&self.run.daemons, &self.run.args.strong_namespace, std::iter::once(self.name)).await;
        }
        Ok(())
    }

    async fn reader(&self, daemon: usize) -> Result<(), CommandFailure> {
        while self.should_continue(READ_MOSTLY_HISTORY_LENGTH) {
            let began = Instant::now();
            self.perform(daemon, Act::Read(None)).await?;
            sleep((2 * began.elapsed()).clamp(READ_PAUSE_MAX, THINK_TIME_MAX).mul_f64(rand::random())).await;
        }
        Ok(())
    }

    async fn rare_writer(&self) -> Result<(), CommandFailure> {
        while self.should_continue(READ_MOSTLY_HISTORY_LENGTH) {
            let attempt = match rand::random_range(0..8) {
                0 => Act::Delete { demand: Demand::Anything, told: false },
                _ => Act::Put { value: self.next_value(), demand: Demand::Anything, told: None },
            };
            self.perform(self.run.any_daemon(), attempt).await?;
            self.perform(self.run.any_daemon(), Act::Read(None)).await?;
            let until = Instant::now() + WRITE_PAUSE.mul_f64(rand::random_range(0.5..1.5));
            while self.run.should_continue() && Instant::now() < until {
                sleep(READ_PAUSE_MAX).await;
            }
        }
        Ok(())
    }

    async fn client(&self, daemon: usize) -> Result<(), CommandFailure> {
        while self.should_continue(HISTORY_LENGTH) {
            let value = self.next_value();
            let put = |demand| Act::Put { value, demand, told: None };
            let attempt = match rand::random_range(0..10) {
                0..4 => Act::Read(None),
                4..6 => put(Demand::Anything),
                6..8 => put(self.revision.get().map_or(Demand::Present, Demand::Is)),
                8 => put(Demand::Absent),
                _ => Act::Delete { demand: Demand::Anything, told: false },
            };
            let began = Instant::now();
            self.perform(daemon, attempt).await?;
            sleep((2 * began.elapsed()).min(THINK_TIME_MAX).mul_f64(rand::random())).await;
        }
        Ok(())
    }

    fn request(&self, attempt: Act) -> Result<ApiRequest, CommandFailure> {
        let (keys, ns) = (&self.run.keys, &self.run.args.strong_namespace);
        let request = match attempt {
            Act::Put { value, demand, .. } => {
                let put = keys.write(Method::PUT, "kv", ns, &self.name, value.0.to_string());
                match demand {
                    Demand::Anything => put,
                    Demand::Absent => put.header("if-none-match", "*")?,
                    Demand::Present => put.header("if-match", "*")?,
                    Demand::Is(revision) => put.header("if-match", &format!("\"{}\"", revision_version(revision.0)))?,
                }
            }
            Act::Delete { .. } => keys.request(Method::DELETE, "kv", ns, &self.name),
            _ => keys.request(Method::GET, "kv", ns, &self.name),
        };
        // An eventual namespace rejects this header. Otherwise it would be checked against a guarantee that it does not give.
        request.header("isochrone-consistency", "strong")
    }

    /// Performs an operation and adds it to the history. `attempt` is recorded unchanged if the outcome is unknown.
    async fn perform(&self, daemon: usize, attempt: Act) -> Result<(), CommandFailure> {
        let now = || self.run.began.elapsed().as_micros() as u64;
        let asked = now();
        let act = match (attempt, self.run.send(daemon, &self.request(attempt)?).await?) {
            (Act::Read(_), AttemptOutcome::Done { headers, body, .. }) => {
                let is_leased = headers.get("isochrone-path").is_some_and(|path| path.as_bytes().starts_with(b"way=lease"));
                lock(&self.run.report).leased_reads += u64::from(is_leased);
                Act::Read(Some(Seen { value: ValueId(number_in(&body)), revision: self.revision_in(&headers)? }))
            }
            (Act::Read(_), AttemptOutcome::Absent) => Act::Read(None),
            (Act::Read(_), _) | (_, AttemptOutcome::NotApplied(_)) => return Ok(()),
            (Act::Put { value, demand, .. }, AttemptOutcome::Done { is_created, headers, .. }) => {
                Act::Put { value, demand, told: Some(Stored { revision: self.revision_in(&headers)?, created: is_created }) }
            }
            (Act::Delete { demand, .. }, AttemptOutcome::Done { .. }) => Act::Delete { demand, told: true },
            (Act::Put { demand, .. } | Act::Delete { demand, .. }, AttemptOutcome::PreconditionFailed) => Act::Refused { demand },
            _ => attempt,
        };
        self.history.borrow_mut().push((Operation { asked, answered: now(), act }, daemon));
        Ok(())
    }

    fn revision_in(&self, headers: &HeaderMap) -> Result<Revision, CommandFailure> {
        let version = headers.get("etag").and_then(|etag| etag.to_str().ok()?.trim_matches('"').parse::<Version>().ok());
        self.revision.set(version.map(|version| Revision(version.hlc.0)));
        self.revision.get().ok_or_else(|| {
            self.run.stop.set();
            CommandFailure::failed("a response has no valid Isochrone ETag", "a proxy in between may remove or change it")
        })
    }

    /// Checks the history. Returns whether the key may be deleted, which it may unless there was a violation.
    fn check_history(&self) -> bool {
        let (history, key) = (self.history.borrow(), self.run.key_text(&self.run.args.strong_namespace, &self.name));
        let operations: Vec<Operation> = history.iter().map(|(operation, _)| *operation).collect();
        let violation = match isochrone_linear::check(&operations) {
            Verdict::Violated(violation) => violation,
            Verdict::GaveUp { .. } => {
                lock(&self.run.report).undecided.push(format!("{key} has too many possible orders"));
                return true;
            }
            Verdict::Linearizable => {
                let is_known =
                    |operation: &&Operation| !matches!(operation.act, Act::Put { told: None, .. } | Act::Delete { told: false, .. });
                let mut report = lock(&self.run.report);
                report.strong_histories += 1;
                report.strong_operations += operations.iter().filter(is_known).count() as u64;
                return true;
            }
        };
        let at = match &violation {
            Violation::NobodyWrote(at) | Violation::TwoRevisions { at, .. } | Violation::TwoValues { at, .. } => *at,
            Violation::Stuck { waiting, .. } => waiting.iter().copied().min().unwrap_or(0),
        };
        let lines = history.iter().enumerate().map(|(number, (operation, daemon))| {
            let [asked, answered] = [operation.asked, operation.answered].map(|micros| micros as f64 / 1e6);
            format!("{number:>3}  {asked:.6} to {answered:.6} s  {}  {}", self.run.daemons[*daemon].url, act_text(operation.act))
        });
        self.run.report_violation(GuaranteeViolation {
            promise: "linearizability",
            key,
            what: violation.to_string(),
            history: lines.collect(),
            at,
        });
        false
    }
}

fn act_text(act: Act) -> String {
    let condition = |demand| match demand {
        Demand::Anything => String::new(),
        Demand::Absent => " if absent".to_owned(),
        Demand::Present => " if present".to_owned(),
        Demand::Is(Revision(revision)) => format!(" if at revision {revision}"),
    };
    match act {
        Act::Read(None) => "read: absent".to_owned(),
        Act::Read(Some(seen)) => format!("read: value {}, revision {}", seen.value.0, seen.revision.0),
        Act::Put { value, demand, told: None } => format!("put {}{}: outcome unknown", value.0, condition(demand)),
        Act::Put { value, demand, told: Some(Stored { revision, created }) } => {
            format!("put {}{}: {}, revision {}", value.0, condition(demand), if created { "created" } else { "replaced" }, revision.0)
        }
        Act::Delete { told, .. } => format!("delete: {}", if told { "done" } else { "outcome unknown" }),
        Act::Refused { demand } => format!("write{}: precondition failed", condition(demand)),
    }
}
