//! `isochrone verify`: runs clients against all daemons, and checks that what they are told keeps the promises.
//!
//! ```text
//!   strong     clients race for one key, a new one every few hundred operations ──> each history is linearizable
//!   eventual   sessions write at one daemon and read at another                 ──> they read their writes
//!              they send each addition to a counter twice; then the load ends   ──> all daemons agree, nothing is lost or doubled
//! ```
//!
//! A request that fails breaks no promise, so daemons may be stopped and links cut meanwhile. All times are of this process's clock.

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
use super::targets::{TargetArgs, TargetDaemon, TryOutcome};
use super::{EarlyEnd, PAUSE, run_time};
use crate::cli::args::OutputFormat;
use crate::cli::client::ApiRequest;
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::{show, table, tell};

const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Lines of a history that are shown as text; JSON has all.
const LINES_SHOWN: usize = 20;

/// `isochrone verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    targets: TargetArgs,
    /// How long the clients run. They stop at the first violation.
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = run_time)]
    time: Duration,
    /// Clients of strong keys, three a key; as many again use eventual ones.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u8).range(1..=64))]
    clients: u8,
    /// A strong namespace for the test keys.
    #[arg(long, default_value = "strong")]
    strong_namespace: Namespace,
    /// An eventual namespace for the test keys. It must be durable: an evicted key looks like a lost one.
    #[arg(long, default_value = "data")]
    eventual_namespace: Namespace,
    /// How long the daemons may take to agree after the clients have stopped.
    #[arg(long, default_value = "30s", value_parser = run_time)]
    settle: Duration,
}

/// What all clients share.
struct VerifyRun<'a> {
    args: &'a VerifyArgs,
    daemons: Vec<TargetDaemon>,
    keys: ScratchKeys,
    began: Instant,
    early: EarlyEnd,
    report: Mutex<VerifyReport>,
}

#[derive(Default, Serialize)]
struct VerifyReport {
    daemons: Vec<DaemonTally>,
    strong_histories: u64,
    strong_operations: u64,
    session_reads: u64,
    additions: u64,
    converged_keys: u64,
    violations: Vec<BrokenPromise>,
    /// What could not be judged, and why.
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
struct BrokenPromise {
    promise: &'static str,
    key: String,
    what: String,
    history: Vec<String>,
    /// The line of the history that matters most.
    at: usize,
}

/// # Errors
/// When a promise is broken, something could not be judged, or a daemon refuses for good.
pub(crate) async fn verify(args: &VerifyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let daemons = args.targets.find(2 * usize::from(args.clients)).await?;
    let tallies = daemons.iter().map(|daemon| DaemonTally { url: daemon.url.clone(), ..DaemonTally::default() }).collect();
    let keys = ScratchKeys::new("verify", (args.time + args.settle).saturating_add(args.targets.access.timeout.saturating_mul(8)));
    tell(&format!("test keys lie under {} in {} and {}", keys.prefix, args.strong_namespace, args.eventual_namespace));
    let report = Mutex::new(VerifyReport { daemons: tallies, ..VerifyReport::default() });
    let run = VerifyRun { args, daemons, keys, began: Instant::now(), early: EarlyEnd::on_signal()?, report };
    tokio::select! {
        biased;
        (strong, eventual) = async { tokio::join!(Box::pin(strong::check(&run)), Box::pin(eventual::check(&run))) } => strong.and(eventual)?,
        () = run.tell_progress() => {}
    }
    let mut report = lock(&run.report);
    report.note_gaps(run.early.is_asked());
    show(format, &json!(*report), |_| report.text())?;
    match (report.violations.first(), report.undecided.is_empty()) {
        (Some(broken), _) => Err(CommandFailure::failed(format!("{} is violated", broken.promise), &broken.key)
            .advise(format!("The key is kept for about {} minutes. Save this output and the daemons' logs.", run.keys.ttl_seconds / 60))),
        (None, false) => {
            Err(CommandFailure::new(ExitReason::Partly, "no violation was found, but not all was checked", report.undecided.join("; ")))
        }
        (None, true) => Ok(()),
    }
}

impl VerifyRun<'_> {
    fn goes_on(&self) -> bool {
        self.early.goes_on_until(self.began + self.args.time)
    }

    fn any_daemon(&self) -> usize {
        rand::random_range(0..self.daemons.len())
    }

    /// Sends it once and counts it. A refusal for good ends the run.
    async fn send(&self, daemon: usize, ask: &ApiRequest) -> Result<TryOutcome, CommandFailure> {
        let outcome = self.daemons[daemon].try_once(ask).await.inspect_err(|_| self.early.ask())?;
        match (&outcome, &mut lock(&self.report).daemons[daemon]) {
            (TryOutcome::NotApplied(_), tally) => tally.not_applied += 1,
            (TryOutcome::Unknown(_), tally) => tally.unknown += 1,
            (_, tally) => tally.answered += 1,
        }
        if let TryOutcome::NotApplied(failure) | TryOutcome::Unknown(failure) = &outcome {
            lock(&self.report).last_failure = Some(format!("{}: {}", failure.title, failure.detail));
            sleep(PAUSE).await;
        }
        Ok(outcome)
    }

    fn key_text(&self, ns: &Namespace, name: &str) -> String {
        format!("{ns}/{}{name}", self.keys.prefix)
    }

    fn violated(&self, broken: BrokenPromise) {
        lock(&self.report).violations.push(broken);
        self.early.ask();
    }

    async fn tell_progress(&self) {
        loop {
            sleep(PROGRESS_EVERY).await;
            let sum = |count: fn(&DaemonTally) -> u64| lock(&self.report).daemons.iter().map(count).sum::<u64>();
            let (answered, failed) = (sum(|tally| tally.answered), sum(|tally| tally.not_applied + tally.unknown));
            tell(&format!("{} s: {answered} requests answered, {failed} failed", self.began.elapsed().as_secs()));
        }
    }
}

impl VerifyReport {
    /// A run in which nothing was answered has proven nothing.
    fn note_gaps(&mut self, has_ended_early: bool) {
        let gaps = [
            (has_ended_early, "the run ended early"),
            (self.strong_operations == 0, "no strong operation was checked"),
            (self.session_reads == 0, "no read of a session was checked"),
        ];
        self.undecided.extend(gaps.into_iter().filter(|(is_so, _)| *is_so).map(|(_, gap)| gap.to_owned()));
    }

    fn text(&self) -> String {
        let row = |one: &DaemonTally| vec![one.url.clone(), one.answered.to_string(), one.not_applied.to_string(), one.unknown.to_string()];
        let mut text = table(&["daemon", "answered", "not applied", "unknown"], &Vec::from_iter(self.daemons.iter().map(row)));
        text.extend(self.last_failure.iter().map(|failure| format!("the last failure: {failure}\n")));
        text += &format!("\nlinearizable       {} operations, histories: {}\n", self.strong_operations, self.strong_histories);
        text += &format!("read their writes  {} reads\n", self.session_reads);
        text += &format!("converged          {} keys, after {} additions to the counter\n", self.converged_keys, self.additions);
        for broken in &self.violations {
            text += &format!("\nVIOLATION of {} in {}: {}\n", broken.promise, broken.key, broken.what);
            text.extend(
                broken.history.iter().skip(broken.at.saturating_sub(LINES_SHOWN / 2)).take(LINES_SHOWN).map(|line| format!("  {line}\n")),
            );
        }
        if self.violations.is_empty() && self.undecided.is_empty() {
            text += "no violation\n";
        }
        text
    }
}

/// The number that a test value is. Other bytes give one that nobody writes.
fn number_in(body: &[u8]) -> u64 {
    std::str::from_utf8(body).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}
