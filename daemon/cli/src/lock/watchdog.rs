//! A watchdog process that kills the command if `isochrone lock` itself is killed. It detects that through a pipe.
//!
//! ```text
//! lock ──pipe──> watchdog      the process group id, then "." once the command has exited
//!                   └─ EOF without ".": SIGKILL to the group, before the lease expires and another holder starts
//! ```

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use super::super::args::WATCHDOG;

/// Tells the watchdog that the command has exited.
const DONE: &[u8] = b".";

/// The end of the pipe that `isochrone lock` holds.
pub(super) struct LockWatchdog(ChildStdin);

impl LockWatchdog {
    /// Starts a watchdog, which has no group to watch yet.
    pub(super) fn start() -> io::Result<Self> {
        // This runs the same binary, even if an upgrade has replaced the file meanwhile.
        let mut command = Command::new("/proc/self/exe");
        // Its own process group keeps Ctrl-C from reaching it.
        command.arg(WATCHDOG).current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn()?.stdin.take().map(Self).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    /// Makes the watchdog kill `group` if this process dies.
    pub(super) fn watch(&mut self, group: Pid) -> io::Result<()> {
        writeln!(self.0, "{}", group.as_raw_nonzero())
    }

    /// Reports that the command has exited. Processes that it left behind keep running.
    pub(super) fn disarm(mut self) {
        // An error means that the watchdog has already exited.
        let _ = self.0.write_all(DONE);
    }
}

/// The main function of the watchdog process.
pub(crate) fn watchdog_main() {
    let mut input = Vec::new();
    // A read error counts as EOF, and the bytes before it are still used.
    let _ = io::stdin().lock().read_to_end(&mut input);
    if let Some(group) = orphaned_group(&input) {
        // An error means that no process is left.
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Returns the process group to kill if the input has a group id that is not followed by [`DONE`].
fn orphaned_group(input: &[u8]) -> Option<Pid> {
    let number = std::str::from_utf8(input).ok()?.strip_suffix('\n')?;
    // Signalling group 1 would reach every process.
    number.parse().ok().filter(|number| *number > 1).and_then(Pid::from_raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_without_the_done_marker_is_killed() {
        assert_eq!(orphaned_group(b"4711\n"), Pid::from_raw(4711));
        for input in ["4711\n.", "", "4711", "1\n", "0\n", "-5\n", "x\n", "."] {
            assert_eq!(orphaned_group(input.as_bytes()), None, "{input:?}");
        }
    }
}
