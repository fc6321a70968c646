//! `isochrone serve --supervise`: a small parent that lets `systemctl restart` overlap two daemons.
//!
//! systemd starts a service again only after its main process has exited. On SIGINT, the unit's restart signal, this process exits at once
//! and leaves its child serving. The next run's child then takes over from it.

use std::io::Read;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use isochrone_server::process::systemd;
use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::signal::unix::{SignalKind, signal};

use super::failure::CommandFailure;

/// Marks the child. It does not start with `ISOCHRONE_`, which would make it a setting.
const CHILD_VARIABLE: &str = "_ISOCHRONE_SUPERVISED";
/// How long a child without a supervisor waits to be replaced. It keeps serving while a broken file is corrected.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn is_child() -> bool {
    std::env::var_os(CHILD_VARIABLE).is_some()
}

/// Runs this command line as a child, and returns its exit code.
pub(super) fn run() -> Result<ExitCode, CommandFailure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let supervised = runtime.and_then(|runtime| runtime.block_on(supervise()));
    supervised.map_err(|error| CommandFailure::failed("cannot run the daemon", error.to_string()))
}

async fn supervise() -> std::io::Result<ExitCode> {
    let mut restart = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut watchdog = signal(SignalKind::from_raw(Signal::ABORT.as_raw()))?;
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(CHILD_VARIABLE, "1").stdin(Stdio::piped());
    // The child inherits systemd's sockets, and no signal from a terminal.
    command.env_remove("LISTEN_PID").process_group(0);
    let mut child = tokio::process::Command::from(command).spawn()?;
    let mut stdin = child.stdin.take().ok_or_else(|| std::io::Error::other("it has no stdin"))?;
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or_else(|| std::io::Error::other("it has exited"))?;
    loop {
        let forwarded = tokio::select! {
            biased;
            status = child.wait() => {
                let status = status?;
                let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
                return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
            }
            _ = restart.recv() => {
                drop(stdin.write_all(b"\n").await);
                return Ok(ExitCode::SUCCESS);
            }
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
            _ = watchdog.recv() => Signal::ABORT,
        };
        let _ = kill_process(pid, forwarded);
        if forwarded == Signal::ABORT {
            // A stopped process would not die of it.
            let _ = kill_process(pid, Signal::CONT);
        }
    }
}

/// The child's side. A byte on stdin announces a restart. If stdin closes without one, the supervisor was killed.
pub(super) fn follow() {
    if std::io::stdin().read_exact(&mut [0]).is_err() {
        std::process::exit(1);
    }
    systemd::detach();
    std::thread::sleep(SUCCESSOR_TIMEOUT);
    // A process that has been replaced ignores this signal.
    let _ = kill_process(getpid(), Signal::INT);
}
