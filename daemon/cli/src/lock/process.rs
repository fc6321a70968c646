//! The command that runs under a lock: its process group and signal forwarding.

use std::ffi::OsString;
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, getpgrp, getpid, kill_current_process_group, kill_process, kill_process_group, test_kill_process_group,
};
use rustix::termios::tcgetpgrp;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::super::output::print_notice;
use super::launcher::LaunchGate;
use super::watchdog::LockWatchdog;

/// The signals that are forwarded. None of them terminates `isochrone lock` itself while the command runs.
const FORWARDED: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// The interval for checking whether any process of the group is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The streams of the signals that are caught.
pub(super) struct IncomingSignals(Vec<(Signal, tokio::signal::unix::Signal)>);

impl IncomingSignals {
    /// Installs handlers, so that these signals do not terminate this process. Signals that the parent had set to be ignored, as `nohup`
    /// does, stay ignored, for the command too.
    pub(super) fn install() -> io::Result<Self> {
        let ignored = ignored(&std::fs::read_to_string("/proc/self/status").unwrap_or_default());
        let handled = FORWARDED.into_iter().filter(|kind| ignored & (1 << (kind.as_raw() - 1)) == 0);
        handled.map(|kind| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?))).collect::<io::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let come = self.0.iter_mut().find_map(|(kind, stream)| stream.poll_recv(cx).is_ready().then_some(*kind));
            come.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Parses the bit mask of ignored signals from `/proc/PID/status`.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// The process group that is signalled to reach the command and all of its children.
#[derive(Debug, Clone, Copy)]
enum ProcessGroup {
    /// The command has its own group.
    Own(Pid),
    /// The command shares the group of `isochrone lock`, which a shell has created for this job and put in the foreground. A separate group
    /// could not read from the terminal.
    Job,
}

/// The running command.
pub(super) struct RunningCommand {
    child: Child,
    pid: Pid,
    group: ProcessGroup,
    watchdog: Option<LockWatchdog>,
}

impl RunningCommand {
    /// Starts a command with additional environment variables.
    pub(super) async fn start(command: &[OsString], environment: &[(&str, String)]) -> io::Result<Self> {
        let is_job = has_terminal();
        let (gate, mut command) = LaunchGate::new(command)?;
        command.envs(environment.iter().map(|(name, value)| (name, value))).kill_on_drop(true);
        if !is_job {
            command.process_group(0);
        }
        let mut watchdog = LockWatchdog::start()?;
        let mut child = command.spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())).ok_or(io::ErrorKind::NotFound)?;
        watchdog.watch(if is_job { getpgrp() } else { pid })?;
        if let Err(error) = gate.open(&mut child).await {
            watchdog.disarm();
            return Err(error);
        }
        Ok(Self { child, pid, group: if is_job { ProcessGroup::Job } else { ProcessGroup::Own(pid) }, watchdog: Some(watchdog) })
    }

    /// Waits for the command to exit, and dismisses the watchdog.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.disarm();
        }
        status
    }

    /// Forwards a signal to the command.
    pub(super) fn forward(&self, signal: Signal) {
        // An error means that no process is left, which waiting for the command reports too.
        let _ = match self.group {
            ProcessGroup::Own(group) => kill_process_group(group, signal),
            // The terminal already sends Ctrl-C and Ctrl-\ to the whole job, and many programs treat a second signal differently.
            ProcessGroup::Job if signal == Signal::INT || signal == Signal::QUIT => Ok(()),
            ProcessGroup::Job => kill_process(self.pid, signal),
        };
    }

    /// Sends SIGTERM to the group, and SIGKILL to any process that is left after `grace`. Killing a foreground job also kills this process.
    pub(super) async fn terminate(&mut self, grace: Duration) -> io::Result<ExitStatus> {
        self.signal_all(Signal::TERM);
        // A stopped process does not handle SIGTERM until it is continued.
        self.signal_all(Signal::CONT);
        let gone = async {
            let status = self.child.wait().await;
            while self.has_processes_left() {
                sleep(POLL_INTERVAL).await;
            }
            status
        };
        if let Ok(status) = timeout(grace, gone).await {
            return status;
        }
        print_notice(&format!("the command did not exit within {} s after SIGTERM and is killed", grace.as_secs_f64()));
        self.signal_all(Signal::KILL);
        self.child.wait().await
    }

    fn has_processes_left(&self) -> bool {
        matches!(self.group, ProcessGroup::Own(group) if test_kill_process_group(group).is_ok())
    }

    fn signal_all(&self, signal: Signal) {
        // Errors are ignored as in `forward`.
        let _ = match self.group {
            ProcessGroup::Own(group) => kill_process_group(group, signal),
            ProcessGroup::Job => kill_current_process_group(signal),
        };
    }
}

/// Whether this process leads the foreground job of an interactive shell.
fn has_terminal() -> bool {
    let terminal = || tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    getpgrp() == getpid() && terminal() == Some(getpgrp())
}

/// Converts an exit status as a shell does: 128 plus the signal number if a signal killed the process.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}
