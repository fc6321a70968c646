//! The command that runs under a lock: its process group, and the signals that are passed on to it.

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
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::super::output::tell;
use super::watchdog::LockWatchdog;

/// What is passed on. None of them ends `isochrone lock` itself while the command runs.
const PASSED_ON: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// How often it is looked whether anybody of the group is left.
const LOOK: Duration = Duration::from_millis(20);

/// The signals that come in.
pub(super) struct IncomingSignals(Vec<(Signal, tokio::signal::unix::Signal)>);

impl IncomingSignals {
    /// From now on none of them ends this process. Those that whoever started it had ignored, as `nohup` does, stay so, for the command too.
    pub(super) fn catch() -> io::Result<Self> {
        let ignored = ignored(&std::fs::read_to_string("/proc/self/status").unwrap_or_default());
        let heard = PASSED_ON.into_iter().filter(|kind| ignored & (1 << (kind.as_raw() - 1)) == 0);
        heard.map(|kind| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?))).collect::<io::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let come = self.0.iter_mut().find_map(|(kind, stream)| stream.poll_recv(cx).is_ready().then_some(*kind));
            come.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The signals that a process ignores, a bit each, as `/proc/PID/status` tells them.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// Who is reached when the command and all that it has started are signalled.
#[derive(Debug, Clone, Copy)]
enum ProcessGroup {
    /// A group of its own.
    Own(Pid),
    /// That of `isochrone lock`, which a shell has made for this job alone and has given the terminal: another group could not read from it.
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
    /// Starts a command with more in its environment.
    pub(super) fn start(command: &[OsString], environment: &[(&str, String)]) -> io::Result<Self> {
        let is_job = has_terminal();
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments).envs(environment.iter().map(|(name, value)| (name, value))).kill_on_drop(true);
        if !is_job {
            command.process_group(0);
        }
        let mut watchdog = LockWatchdog::start()?;
        let child = command.spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())).ok_or(io::ErrorKind::NotFound)?;
        watchdog.watch(if is_job { getpgrp() } else { pid })?;
        Ok(Self { child, pid, group: if is_job { ProcessGroup::Job } else { ProcessGroup::Own(pid) }, watchdog: Some(watchdog) })
    }

    /// Its end.
    pub(super) async fn ended(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.dismiss();
        }
        status
    }

    /// Passes a signal on.
    pub(super) fn pass_on(&self, signal: Signal) {
        // An error says that nobody is left, which its end tells as well.
        let _ = match self.group {
            ProcessGroup::Own(group) => kill_process_group(group, signal),
            // Ctrl-C and Ctrl-\ reach the whole job by themselves, and twice means something else to many programs.
            ProcessGroup::Job if signal == Signal::INT || signal == Signal::QUIT => Ok(()),
            ProcessGroup::Job => kill_process(self.pid, signal),
        };
    }

    /// SIGTERM to all of the group, and SIGKILL to who is left of it after the grace. Killing a job that has the terminal ends this process too.
    pub(super) async fn end(&mut self, grace: Duration) -> io::Result<ExitStatus> {
        self.signal_all(Signal::TERM);
        // One that was stopped does not hear it otherwise.
        self.signal_all(Signal::CONT);
        let gone = async {
            let status = self.child.wait().await;
            while self.is_anybody_left() {
                sleep(LOOK).await;
            }
            status
        };
        if let Ok(status) = timeout(grace, gone).await {
            return status;
        }
        tell(&format!("the command did not end within {} s after SIGTERM and is killed", grace.as_secs_f64()));
        self.signal_all(Signal::KILL);
        self.child.wait().await
    }

    fn is_anybody_left(&self) -> bool {
        matches!(self.group, ProcessGroup::Own(group) if test_kill_process_group(group).is_ok())
    }

    fn signal_all(&self, signal: Signal) {
        // As for `pass_on`.
        let _ = match self.group {
            ProcessGroup::Own(group) => kill_process_group(group, signal),
            ProcessGroup::Job => kill_current_process_group(signal),
        };
    }
}

/// Whether this process leads a job of an interactive shell, and the terminal is the job's.
fn has_terminal() -> bool {
    let terminal = || tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    getpgrp() == getpid() && terminal() == Some(getpgrp())
}

/// An exit status as a shell tells it: 128 and the signal where one ended it.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}
