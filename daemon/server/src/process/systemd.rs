//! Notifications for systemd (`sd_notify(3)`), and priorities for its journal.

use std::io::{self, Stderr, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

pub(super) const WATCHDOG_INTERVAL: Duration = Duration::from_secs(5);

static IS_DETACHED: AtomicBool = AtomicBool::new(false);

/// Ends the notifications. systemd would take them for those of the service's next run.
pub fn detach() {
    IS_DETACHED.store(true, Ordering::Release);
}

pub(super) fn notify(states: &[NotifyState<'_>]) {
    if !IS_DETACHED.load(Ordering::Acquire) {
        let _ = sd_notify::notify(states);
    }
}

/// Notifies the watchdog until it is cancelled.
pub(super) async fn feed_watchdog() {
    loop {
        notify(&[NotifyState::Watchdog]);
        tokio::time::sleep(WATCHDOG_INTERVAL).await;
    }
}

/// Writes log events to stderr. If that is the journal, each line starts with its priority (`sd-daemon(3)`).
pub(super) struct LogOutput {
    is_journal: bool,
}

impl LogOutput {
    pub(super) fn new() -> Self {
        // A child process inherits the variable even if its stderr is redirected (systemd.exec(5)).
        let own = rustix::fs::fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
        Self { is_journal: own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own)) }
    }
}

impl MakeWriter<'_> for LogOutput {
    type Writer = EventWriter;

    fn make_writer(&self) -> EventWriter {
        EventWriter { stderr: io::stderr(), priority: None }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> EventWriter {
        let priority = match *event.level() {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        EventWriter { stderr: io::stderr(), priority: self.is_journal.then_some(priority) }
    }
}

/// Gets one event in one write.
pub(super) struct EventWriter {
    stderr: Stderr,
    priority: Option<&'static [u8; 3]>,
}

impl Write for EventWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        match self.priority {
            None => self.stderr.write_all(event)?,
            Some(priority) => {
                let lines: Vec<&[u8]> = event.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [&priority[..], line]).collect();
                self.stderr.write_all(&lines.concat())?;
            }
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stderr.flush()
    }
}
