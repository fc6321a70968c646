//! `audit.outbox` in the data directory: the events that are not in the cluster yet, as JSON lines. All methods block.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use isochrone_gossip::certs::write_secret;

use super::AuditEvent;

/// Further events are dropped.
const BYTES_MAX: usize = 16 << 20;
/// A batch ends with the event that exceeds this.
const BATCH_BYTES: usize = 256 << 10;

pub(super) struct Outbox {
    path: PathBuf,
    lines: VecDeque<String>,
    bytes: usize,
}

fn warn_on_error(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot write audit.outbox; the pending audit events are lost if the daemon stops");
    }
}

impl Outbox {
    /// Skips a line that a crash has cut short.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("audit.outbox");
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap_or_default()).into_owned();
        let lines: VecDeque<_> =
            text.lines().filter(|line| serde_json::from_str::<AuditEvent>(line).is_ok()).map(|line| format!("{line}\n")).collect();
        Self { path, bytes: lines.iter().map(String::len).sum(), lines }
    }

    pub(super) fn len(&self) -> usize {
        self.lines.len()
    }

    /// Returns how many events did not fit.
    pub(super) fn append(&mut self, events: &[AuditEvent]) -> usize {
        // The empty line ends one that is incomplete.
        let (mut text, before) = ("\n".to_owned(), self.lines.len());
        for line in events.iter().flat_map(serde_json::to_string).map(|line| line + "\n") {
            if self.bytes + line.len() <= BYTES_MAX {
                text += &line;
                self.bytes += line.len();
                self.lines.push_back(line);
            }
        }
        if self.lines.len() > before {
            warn_on_error(self.write(&text, before == 0));
        }
        events.len() - (self.lines.len() - before)
    }

    fn write(&self, text: &str, is_new: bool) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        file.write_all(text.as_bytes())?;
        file.sync_data()?;
        self.path.parent().filter(|_| is_new).map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }

    /// The number of events in the next batch, and their lines.
    pub(super) fn first_batch(&self) -> (usize, String) {
        let mut text = String::new();
        (self.lines.iter().map_while(|line| (text.len() < BATCH_BYTES).then(|| text.push_str(line))).count(), text)
    }

    pub(super) fn remove_first(&mut self, count: usize) {
        self.bytes -= self.lines.drain(..count).map(|line| line.len()).sum::<usize>();
        let rest: String = self.lines.iter().map(String::as_str).collect();
        warn_on_error(if rest.is_empty() { std::fs::remove_file(&self.path) } else { write_secret(&self.path, rest.as_bytes()) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: &str, bytes: usize) -> AuditEvent {
        AuditEvent { id: id.to_owned(), details: vec!["x".repeat(bytes)], ..AuditEvent::default() }
    }

    #[test]
    fn events_survive_a_restart_and_a_torn_line_until_they_are_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = || Outbox::open(directory.path());
        open().append(&[event("a", 0)]);
        open().write("{\"id\":\"to", false).expect("written");
        open().append(&[event("b", 1)]);
        let mut outbox = open();
        assert_eq!(outbox.len(), 2);
        outbox.remove_first(1);
        let pinned = r#"{"id":"b","at_ms":0,"node":"","region":"","actor":"","action":"","details":["x"],"confirmed":false}"#;
        assert_eq!(open().first_batch(), (1, format!("{pinned}\n")));
        outbox.remove_first(1);
        assert_eq!(open().len(), 0);
    }

    #[test]
    fn the_outbox_and_its_batches_are_bounded() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut outbox = Outbox::open(directory.path());
        assert_eq!(outbox.append(&vec![event("a", 200_000); 100]), 17);
        assert_eq!(outbox.first_batch().0, 2);
    }
}
