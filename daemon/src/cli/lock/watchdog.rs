//! Ends the command when `isochrone lock` is killed itself: a small process that waits for that at the other end of a pipe.
//!
//! ```text
//! lock ──pipe──> watchdog      the group's number, and a point once the command has ended
//!                   └─ the pipe ends without a point: SIGKILL to the group, before the lease is over and somebody else begins
//! ```

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use super::super::args::WATCHDOG;

/// What says that all is well.
const DONE: &[u8] = b".";

/// The end of the pipe that `isochrone lock` holds.
pub(super) struct LockWatchdog(ChildStdin);

impl LockWatchdog {
    /// Starts one, which does not know its group yet.
    pub(super) fn start() -> io::Result<Self> {
        // The program itself, also where another release has taken its place meanwhile.
        let mut command = Command::new("/proc/self/exe");
        // A group of its own: Ctrl-C is not for it.
        command.arg(WATCHDOG).current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn()?.stdin.take().map(Self).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    /// From now on that group ends with this process.
    pub(super) fn watch(&mut self, group: Pid) -> io::Result<()> {
        writeln!(self.0, "{}", group.as_raw_nonzero())
    }

    /// The command has ended: what it leaves behind may live.
    pub(super) fn dismiss(mut self) {
        // An error says that it is gone already.
        let _ = self.0.write_all(DONE);
    }
}

/// The watchdog's own life.
pub(crate) fn keep_watch() {
    let mut told = Vec::new();
    // Whatever ends the pipe, what came before counts.
    let _ = io::stdin().lock().read_to_end(&mut told);
    if let Some(group) = forsaken(&told) {
        // An error says that nobody is left.
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// The group whose holder has gone without a word.
fn forsaken(told: &[u8]) -> Option<Pid> {
    let number = std::str::from_utf8(told).ok()?.strip_suffix('\n')?;
    // Number 1 would be everybody.
    number.parse().ok().filter(|number| *number > 1).and_then(Pid::from_raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_without_a_last_word_is_ended() {
        assert_eq!(forsaken(b"4711\n"), Pid::from_raw(4711));
        for told in ["4711\n.", "", "4711", "1\n", "0\n", "-5\n", "x\n", "."] {
            assert_eq!(forsaken(told.as_bytes()), None, "{told:?}");
        }
    }
}
