//! `isochrone lock NAME -- COMMAND`: a command that runs while a lock is held, and not longer.
//!
//! ```text
//! acquire (any daemon) ──> start the command ──> it ends ─────────> give the lock back ──> its exit status
//!                          renew every ttl/3 ──> the lock is lost ─> TERM, grace, KILL ──> its exit status, never 0
//! ```
//!
//! Until when the holder may act is told by the time at which the last good renewal was sent, by a clock that counts sleep (rule L2). What the command
//! writes to strong keys under `ISOCHRONE_FENCE` is refused by them once somebody else holds the lock, whatever any clock says (rule L5).

mod args;
mod clock;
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
use self::lease::{HeldLease, LockDaemons, acquire, fence};
use self::process::{IncomingSignals, RunningCommand, exit_code};
pub(crate) use self::watchdog::keep_watch;
use super::address::url_path;
use super::args::OutputFormat;
use super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::failure::{CommandFailure, ExitReason};
use super::output::{self, cell, show};

/// What shells exit with when a command cannot be run, or does not exist.
const NOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;

/// `isochrone lock`: the exit code is the command's own.
///
/// # Errors
/// Exit code 1 when the lock is not had: the command was not started.
pub(crate) async fn lock(args: &LockArgs, format: OutputFormat) -> Result<ExitCode, CommandFailure> {
    let path = lock_path(args.name.as_str())?;
    if args.show {
        return tell(args, &path, format).await.map(|()| ExitCode::SUCCESS);
    }
    let mut signals = IncomingSignals::catch().map_err(|error| CommandFailure::failed("cannot listen for signals", error.to_string()))?;
    let daemons = LockDaemons::new(args, path)?;
    let owner = args.owner.clone().unwrap_or_else(this_process);
    let on_wait = |held: &CommandFailure| {
        if format == OutputFormat::Text {
            let who = held.detail.split(';').next().unwrap_or_default();
            output::tell(&format!("{who}; waiting for up to {} s", args.wait.as_secs_f64()));
        }
    };
    let lease = tokio::select! {
        biased;
        // Whoever has asked and goes away leaves the line.
        signal = signals.next() => return Ok(ExitCode::from(128 + signal.as_raw() as u8)),
        lease = acquire(daemons, args, &owner, on_wait) => lease.map_err(not_had)?,
    };
    run(args, format, lease, signals).await.map(ExitCode::from)
}

fn lock_path(name: &str) -> Result<String, CommandFailure> {
    let key = Key::new(name.as_bytes().to_vec()).ok();
    let path = key.as_ref().and_then(url_path).map(|path| format!("/v1/locks/{path}"));
    path.ok_or_else(|| {
        CommandFailure::new(ExitReason::Usage, format!("{name:?} cannot stand in a URL"), "choose another name for the lock")
    })
}

fn not_had(mut failure: CommandFailure) -> CommandFailure {
    if failure.exit != ExitReason::Usage {
        failure.exit = ExitReason::Failed;
        failure.advice = Some("The command was not started.".to_owned());
    }
    failure
}

/// Who holds the lock, for people: user, host and process.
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
    let mut running = match RunningCommand::start(&args.command, &environment) {
        Ok(running) => running,
        Err(error) => {
            give_back(lease, format).await;
            let program = args.command.first().map(|program| program.to_string_lossy().into_owned()).unwrap_or_default();
            CommandFailure::failed(format!("cannot run {program}"), error.to_string()).report(format);
            return Ok(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUN });
        }
    };
    let unknown = |error: io::Error| CommandFailure::failed("the command's end cannot be known", error.to_string());
    match watch(&mut lease, &mut running, &mut signals).await.map_err(unknown)? {
        LockEnd::Done(status) => {
            give_back(lease, format).await;
            Ok(exit_code(status))
        }
        LockEnd::Lost(reason) => {
            let title = format!("the lock `{}` is lost, and the command is ended", args.name);
            CommandFailure::failed(title, reason.to_string()).report(format);
            let status = running.end(args.grace).await.map_err(unknown)?;
            // Whatever it says of its end: nobody is to take its work for done.
            Ok(exit_code(status).max(ExitReason::Failed as u8))
        }
    }
}

/// What came first.
enum LockEnd {
    Done(ExitStatus),
    Lost(CommandFailure),
}

async fn watch(lease: &mut HeldLease, running: &mut RunningCommand, signals: &mut IncomingSignals) -> io::Result<LockEnd> {
    let mut kept = pin!(lease.keep());
    loop {
        tokio::select! {
            biased;
            status = running.ended() => return status.map(LockEnd::Done),
            lost = &mut kept => return Ok(LockEnd::Lost(lost)),
            signal = signals.next() => running.pass_on(signal),
        }
    }
}

async fn give_back(lease: HeldLease, format: OutputFormat) {
    if let Err(failure) = lease.release().await {
        CommandFailure::failed("the lock was not given back; it ends by itself", failure.to_string()).report(format);
    }
}

/// `--show`: who holds it, by the first daemon that answers.
async fn tell(args: &LockArgs, path: &str, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut result = Err(CommandFailure::failed("no daemon was asked", ""));
    for url in &args.urls {
        result = DaemonClient::new(url, &args.access, RetryPatience::of(2), 1)?.json(&ApiRequest::new(Method::GET, path)).await;
        if !matches!(&result, Err(failure) if matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied)) {
            break;
        }
    }
    show(format, &result?, holder_text)?;
    Ok(())
}

fn holder_text(held: &Value) -> String {
    let left = held["expires_in_ms"].as_f64().unwrap_or_default() / 1000.0;
    let (owner, token, waiting) = (cell(&held["owner"]), cell(&held["token"]), cell(&held["waiting"]));
    format!("held by {owner} with token {token}, for {left:.1} s unless it is renewed; {waiting} in line")
}
