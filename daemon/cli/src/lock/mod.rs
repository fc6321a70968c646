//! `isochrone lock NAME -- COMMAND`: runs a command only for as long as a lock is held.
//!
//! ```text
//! acquire (any daemon) ──> start the command ──> it exits ────────> release the lock ──> its exit status
//!                          renew every ttl/3 ──> the lock is lost ─> TERM, grace, KILL ──> its exit status, never 0
//! ```
//!
//! The lease's validity counts from when the last successful renewal was sent, on a clock that includes suspends (rule L2). Writes to
//! strong keys with `ISOCHRONE_FENCE` are rejected once another client holds the lock, regardless of any clock (rule L5).

mod args;
mod clock;
mod launcher;
mod lease;
mod process;
mod watchdog;

use std::io;
use std::pin::pin;
use std::process::{ExitCode, ExitStatus};

use http::Method;
use isochrone_ident::Key;
use rustix::process::getpid;
use rustix::system::uname;
use serde_json::Value;

pub(crate) use self::args::LockArgs;
pub(crate) use self::launcher::launcher_main;
use self::lease::{HeldLease, LockDaemons, acquire, fence};
use self::process::{IncomingSignals, RunningCommand, exit_code};
pub(crate) use self::watchdog::watchdog_main;
use super::address::url_path;
use super::args::OutputFormat;
use super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::failure::{CommandFailure, ExitReason};
use super::output::{self, cell, show};

/// The exit codes that shells use when a command cannot be run, or does not exist.
const NOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;

/// `isochrone lock`: the exit code is the command's own.
///
/// # Errors
/// Exit code 1 if the lock is not acquired. The command is not started in that case.
pub(crate) async fn lock(args: &LockArgs, format: OutputFormat) -> Result<ExitCode, CommandFailure> {
    let path = lock_path(args.name.as_str())?;
    if args.show {
        return show_holder(args, &path, format).await.map(|()| ExitCode::SUCCESS);
    }
    let mut signals = IncomingSignals::install().map_err(|error| CommandFailure::failed("cannot listen for signals", error.to_string()))?;
    let daemons = LockDaemons::new(args, path)?;
    let owner = args.owner.clone().unwrap_or_else(this_process);
    let on_wait = |holder: &CommandFailure| {
        if format == OutputFormat::Text {
            let who = holder.detail.split(';').next().unwrap_or_default();
            output::print_notice(&format!("{who}; waiting for up to {} s", args.wait.as_secs_f64()));
        }
    };
    let lease = tokio::select! {
        biased;
        // A client that disconnects is removed from the queue.
        signal = signals.next() => return Ok(ExitCode::from(128 + signal.as_raw() as u8)),
        lease = acquire(daemons, args, &owner, on_wait) => lease.map_err(not_acquired)?,
    };
    run(args, format, lease, signals).await.map(ExitCode::from)
}

fn lock_path(name: &str) -> Result<String, CommandFailure> {
    let key = Key::new(name.as_bytes().to_vec()).ok();
    let path = key.as_ref().and_then(url_path).map(|path| format!("/v1/locks/{path}"));
    path.ok_or_else(|| {
        CommandFailure::new(ExitReason::Usage, format!("{name:?} cannot be used in a URL"), "choose another name for the lock")
    })
}

fn not_acquired(mut failure: CommandFailure) -> CommandFailure {
    if failure.exit != ExitReason::Usage {
        failure.exit = ExitReason::Failed;
        failure.advice = Some("The command was not started.".to_owned());
    }
    failure
}

/// The default owner name: user, host and process id.
fn this_process() -> String {
    let user = std::env::var("USER").unwrap_or_else(|_| "isochrone".to_owned());
    format!("{user}@{}:{}", uname().nodename().to_string_lossy(), getpid().as_raw_nonzero())
}

/// Runs the command until it ends or the lock is lost.
async fn run(args: &LockArgs, format: OutputFormat, mut lease: HeldLease, mut signals: IncomingSignals) -> Result<u8, CommandFailure> {
    let environment = [
        ("ISOCHRONE_FENCE", fence(args.name.as_str(), lease.token())),
        ("ISOCHRONE_LOCK_TOKEN", lease.token().to_string()),
        ("ISOCHRONE_LOCK_LEASE", lease.text().to_owned()),
    ];
    let mut running = match RunningCommand::start(&args.command, &environment).await {
        Ok(running) => running,
        Err(error) => {
            release_or_warn(lease, format).await;
            let program = args.command.first().map(|program| program.to_string_lossy().into_owned()).unwrap_or_default();
            CommandFailure::failed(format!("cannot run {program}"), error.to_string()).report(format);
            return Ok(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUN });
        }
    };
    let unknown = |error: io::Error| CommandFailure::failed("cannot get the command's exit status", error.to_string());
    match watch(&mut lease, &mut running, &mut signals).await.map_err(unknown)? {
        LockOutcome::Done(status) => {
            release_or_warn(lease, format).await;
            Ok(exit_code(status))
        }
        LockOutcome::Lost(reason) => {
            let title = format!("the lock `{}` is lost; terminating the command", args.name);
            CommandFailure::failed(title, reason.to_string()).report(format);
            let status = running.terminate(args.grace).await.map_err(unknown)?;
            // Never exit with 0, so that the caller does not consider the command's work complete.
            Ok(exit_code(status).max(ExitReason::Failed as u8))
        }
    }
}

/// Which happened first: the command exited, or the lock was lost.
enum LockOutcome {
    Done(ExitStatus),
    Lost(CommandFailure),
}

async fn watch(lease: &mut HeldLease, running: &mut RunningCommand, signals: &mut IncomingSignals) -> io::Result<LockOutcome> {
    let mut keep_alive = pin!(lease.keep_alive());
    loop {
        tokio::select! {
            biased;
            status = running.wait() => return status.map(LockOutcome::Done),
            lost = &mut keep_alive => return Ok(LockOutcome::Lost(lost)),
            signal = signals.next() => running.forward(signal),
        }
    }
}

async fn release_or_warn(lease: HeldLease, format: OutputFormat) {
    if let Err(failure) = lease.release().await {
        CommandFailure::failed("failed to release the lock; it will expire", failure.to_string()).report(format);
    }
}

/// `--show`: prints the lock's holder, as reported by the first daemon that responds.
async fn show_holder(args: &LockArgs, path: &str, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut result = Err(CommandFailure::failed("no daemon URL was given", ""));
    for url in &args.urls {
        result = DaemonClient::new(url, &args.access, RetryPatience::of(2), 1)?.json(&ApiRequest::new(Method::GET, path)).await;
        if !matches!(&result, Err(failure) if matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied)) {
            break;
        }
    }
    show(format, &result?, holder_text)?;
    Ok(())
}

fn holder_text(holder: &Value) -> String {
    let left = holder["expires_in_ms"].as_f64().unwrap_or_default() / 1000.0;
    let (owner, token, waiting) = (cell(&holder["owner"]), cell(&holder["token"]), cell(&holder["waiting"]));
    format!("held by {owner} with token {token}, for {left:.1} s unless it is renewed; {waiting} waiting")
}
