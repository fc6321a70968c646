//! `isochrone verify`: runs clients against all daemons, and checks the responses against the consistency guarantees.
//!
//! ```text
//!   strong     clients race for one key, a new one every few hundred operations ──> each history is linearizable
//!              others keep reading a key that is rarely written, as leases need ──> the same
//!   eventual   sessions write at one daemon and read at another                 ──> they read their writes
//!              they send each addition to a counter twice; then the load ends   ──> all daemons agree, nothing is lost or doubled
//! ```
//!
//! A failed request violates no guarantee, so daemons may be stopped and the network partitioned during a run. All times come from this
//! process's clock.

mod eventual;
mod strong;

use std::sync::Mutex;
use std::time::Duration;

use clap::{Args, value_parser};
use isochrone_ident::{Namespace, lock};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::scratch::ScratchKeys;
use super::targets::{AttemptOutcome, TargetArgs, TargetDaemon};
use super::{RETRY_DELAY, StopFlag, run_time};
use crate::args::OutputFormat;
use crate::client::ApiRequest;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, show, table};

const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// How many lines of a history the text output shows. The JSON output has all of them.
const LINES_SHOWN: usize = 20;

/// `isochrone verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    targets: TargetArgs,
    /// How long the clients run. They stop at the first violation.
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = run_time)]
    time: Duration,
    /// The number of clients for strong keys, three per key. The same number of clients use eventual keys. Four more use a strong key
    /// that is rarely written.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u8).range(1..=64))]
    clients: u8,
    /// A strong namespace for the test keys.
    #[arg(long, default_value = "strong")]
    strong_namespace: Namespace,
    /// An eventual namespace for the test keys. It must be durable: an evicted key looks like a lost one.
    #[arg(long, default_value = "data")]
    eventual_namespace: Namespace,
    /// How long the daemons may take to converge after the clients have stopped.
    #[arg(long, default_value = "30s", value_parser = run_time)]
    settle: Duration,
}

/// The state that all clients share.
struct VerifyRun<'a> {
    args: &'a VerifyArgs,
    daemons: Vec<TargetDaemon>,
    keys: ScratchKeys,
    began: Instant,
    stop: StopFlag,
    report: Mutex<VerifyReport>,
}

#[derive(Default, Serialize)]
struct VerifyReport {
    daemons: Vec<DaemonTally>,
    strong_histories: u64,
    strong_operations: u64,
    /// The strong reads of a present key that a read lease served.
    leased_reads: u64,
    session_reads: u64,
    additions: u64,
    converged_keys: u64,
    violations: Vec<GuaranteeViolation>,
    /// The checks that were inconclusive, and why.
    undecided: Vec<String>,
    last_failure: Option<String>,
}

#[derive(Default, Serialize)]
struct DaemonTally {
    url: String,
    answered: u64,
    not_applied: u64,
    unknown: u64,
}

#[derive(Serialize)]
struct GuaranteeViolation {
    promise: &'static str,
    key: String,
    what: String,
    history: Vec<String>,
    /// The index of the most relevant line in `history`.
    at: usize,
}

/// # Errors
/// Fails if a guarantee is violated, a check is inconclusive, or a daemon returns a permanent error.
pub(crate) async fn verify(args: &VerifyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let daemons = args.targets.find(2 * usize::from(args.clients)).await?;
    let tallies = daemons.iter().map(|daemon| DaemonTally { url: daemon.url.clone(), ..DaemonTally::default() }).collect();
    let keys = ScratchKeys::new("verify", (args.time + args.settle).saturating_add(args.targets.access.timeout.saturating_mul(8)));
    print_notice(&format!("test keys are under {} in {} and {}", keys.prefix, args.strong_namespace, args.eventual_namespace));
    let report = Mutex::new(VerifyReport { daemons: tallies, ..VerifyReport::default() });
    let run = VerifyRun { args, daemons, keys, began: Instant::now(), stop: StopFlag::on_signal()?, report };
    tokio::select! {
        biased;
        (strong, eventual) = async { tokio::join!(Box::pin(strong::check(&run)), Box::pin(eventual::check(&run))) } => strong.and(eventual)?,
        () = run.print_progress() => {}
    }
    let mut report = lock(&run.report);
    report.record_inconclusive(run.stop.is_set());
    show(format, &json!(*report), |_| report.text())?;
    match (report.violations.first(), report.undecided.is_empty()) {
        (Some(violation), _) => Err(CommandFailure::failed(format!("{} is violated", violation.promise), &violation.key)
            .advise(format!("The key is kept for about {} minutes. Save this output and the daemons' logs.", run.keys.ttl_seconds / 60))),
        (None, false) => Err(CommandFailure::new(
            ExitReason::Partly,
            "no violation was found, but some checks are incomplete",
            report.undecided.join("; "),
        )),
        (None, true) => Ok(()),
    }
}

impl VerifyRun<'_> {
    fn should_continue(&self) -> bool {
        self.stop.should_continue_until(self.began + self.args.time)
    }

    fn any_daemon(&self) -> usize {
        rand::random_range(0..self.daemons.len())
    }

    /// Sends a request once, and counts its outcome. A permanent error stops the run.
    async fn send(&self, daemon: usize, request: &ApiRequest) -> Result<AttemptOutcome, CommandFailure> {
        let outcome = self.daemons[daemon].try_once(request).await.inspect_err(|_| self.stop.set())?;
        match (&outcome, &mut lock(&self.report).daemons[daemon]) {
            (AttemptOutcome::NotApplied(_), tally) => tally.not_applied += 1,
            (AttemptOutcome::Unknown(_), tally) => tally.unknown += 1,
            (_, tally) => tally.answered += 1,
        }
        if let AttemptOutcome::NotApplied(failure) | AttemptOutcome::Unknown(failure) = &outcome {
            lock(&self.report).last_failure = Some(format!("{}: {}", failure.title, failure.detail));
            sleep(RETRY_DELAY).await;
        }
        Ok(outcome)
    }

    fn key_text(&self, ns: &Namespace, name: &str) -> String {
        format!("{ns}/{}{name}", self.keys.prefix)
    }

    fn report_violation(&self, violation: GuaranteeViolation) {
        lock(&self.report).violations.push(violation);
        self.stop.set();
    }

    async fn print_progress(&self) {
        loop {
            sleep(PROGRESS_EVERY).await;
            let sum = |count: fn(&DaemonTally) -> u64| lock(&self.report).daemons.iter().map(count).sum::<u64>();
            let (answered, failed) = (sum(|tally| tally.answered), sum(|tally| tally.not_applied + tally.unknown));
            print_notice(&format!("{} s: {answered} requests answered, {failed} failed", self.began.elapsed().as_secs()));
        }
    }
}

impl VerifyReport {
    /// Marks the run as inconclusive if it ended early, or if a check had no successful requests to examine.
    fn record_inconclusive(&mut self, has_ended_early: bool) {
        let gaps = [
            (has_ended_early, "the run ended early"),
            (self.strong_operations == 0, "no strong operation was checked"),
            (self.session_reads == 0, "no read of a session was checked"),
        ];
        self.undecided.extend(gaps.into_iter().filter(|(is_so, _)| *is_so).map(|(_, gap)| gap.to_owned()));
    }

    fn text(&self) -> String {
        let row = |tally: &DaemonTally| {
            vec![tally.url.clone(), tally.answered.to_string(), tally.not_applied.to_string(), tally.unknown.to_string()]
        };
        let mut text = table(&["daemon", "answered", "not applied", "unknown"], &Vec::from_iter(self.daemons.iter().map(row)));
        text.extend(self.last_failure.iter().map(|failure| format!("the last failure: {failure}\n")));
        text += &format!("\nlinearizable       {} operations, histories: {}\n", self.strong_operations, self.strong_histories);
        if self.leased_reads > 0 {
            text += &format!("under read leases  {} of those operations\n", self.leased_reads);
        }
        text += &format!("read their writes  {} reads\n", self.session_reads);
        text += &format!("converged          {} keys, after {} additions to the counter\n", self.converged_keys, self.additions);
        for violation in &self.violations {
            text += &format!("\nVIOLATION of {} in {}: {}\n", violation.promise, violation.key, violation.what);
            text.extend(
                violation
                    .history
                    .iter()
                    .skip(violation.at.saturating_sub(LINES_SHOWN / 2))
                    .take(LINES_SHOWN)
                    .map(|line| format!("  {line}\n")),
            );
        }
        if self.violations.is_empty() && self.undecided.is_empty() {
            text += "no violation\n";
        }
        text
    }
}

/// Parses a test value. Invalid bytes give `u64::MAX`, which no client writes.
fn number_in(body: &[u8]) -> u64 {
    std::str::from_utf8(body).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}
