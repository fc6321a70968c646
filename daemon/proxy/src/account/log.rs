//! The access log writer. Lines are sampled, queued and written by a dedicated thread, so that no client waits for the disk.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use metrics::{Counter, counter};

use super::line::{LogFormat, line_with_id};
use crate::pipeline::{CacheResult, Outcome};
use crate::route::RequestId;

/// The capacity of the queue. Further lines are dropped and counted.
const QUEUE_MAX: usize = 16_384;
/// Lines are written in batches of about this size.
const WRITE_BYTES: usize = 64 << 10;
/// How often an idle writer checks the file. If it was renamed or deleted, a new one is opened.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Where lines go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogSink {
    /// The process's standard output.
    Stdout,
    /// A file, opened for appending. Rename it to rotate it.
    File(PathBuf),
}

/// The share of requests that is logged, from 0 to 1, by result.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Samples {
    /// Cache hits.
    pub hit: f64,
    /// 5xx and truncated responses.
    pub error: f64,
    /// All others.
    pub other: f64,
}

impl Default for Samples {
    fn default() -> Self {
        Self { hit: 1.0, error: 1.0, other: 1.0 }
    }
}

/// What is logged, and where.
#[derive(Debug, Clone, PartialEq)]
pub struct LogOptions {
    /// The line format.
    pub format: LogFormat,
    /// The destination.
    pub sink: LogSink,
    /// Which requests are logged.
    pub samples: Samples,
    /// This daemon's region, which appears in each line.
    pub region: String,
}

/// Why the access log cannot be written. Nothing was started.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the access log {path}: {reason}", path = .path.display())]
pub struct LogError {
    path: PathBuf,
    reason: io::Error,
}

/// Selects every n-th request of a kind.
#[derive(Debug)]
struct LogSampler {
    share: f64,
    seen: AtomicU64,
}

impl LogSampler {
    const fn new(share: f64) -> Self {
        Self { share, seen: AtomicU64::new(0) }
    }

    /// Whether this request is logged. Of n requests, n times the share are.
    #[expect(clippy::cast_precision_loss, reason = "after 2^53 requests it is uneven by one")]
    fn sample(&self) -> bool {
        if self.share >= 1.0 {
            return true;
        }
        let before = self.seen.fetch_add(1, Ordering::Relaxed) as f64;
        ((before + 1.0) * self.share).floor() > (before * self.share).floor()
    }
}

/// The access log. Dropping it writes what is queued.
pub struct AccessLog {
    options: LogOptions,
    hit: LogSampler,
    error: LogSampler,
    other: LogSampler,
    queue: Option<SyncSender<String>>,
    writer: Option<JoinHandle<()>>,
    dropped: Counter,
}

impl AccessLog {
    /// Opens the sink, and starts its thread.
    ///
    /// # Errors
    /// [`LogError`] if the file cannot be opened or the thread cannot be started.
    pub fn start(options: LogOptions) -> Result<Self, LogError> {
        let (queue, lines) = sync_channel(QUEUE_MAX);
        let mut output = LogOutput::open(&options.sink)?;
        let error = |reason| LogError { path: PathBuf::from("-"), reason };
        let writer =
            std::thread::Builder::new().name("access-log".to_owned()).spawn(move || write_all(&lines, &mut output)).map_err(error)?;
        Ok(Self {
            hit: LogSampler::new(options.samples.hit),
            error: LogSampler::new(options.samples.error),
            other: LogSampler::new(options.samples.other),
            options,
            queue: Some(queue),
            writer: Some(writer),
            dropped: counter!("isochrone_proxy_log_lines_dropped_total"),
        })
    }

    /// Whether any hits are logged.
    #[must_use]
    pub fn logs_hits(&self) -> bool {
        self.hit.share > 0.0
    }

    /// Logs a request if it is sampled.
    pub fn log(&self, outcome: &Outcome) {
        self.log_with_id(outcome, None);
    }

    pub(super) fn log_with_id(&self, outcome: &Outcome, id: Option<RequestId>) {
        if outcome.origin.as_ref().is_some_and(|origin| !origin.is_logged(outcome.rule)) {
            return;
        }
        let is_error = outcome.status.is_server_error() || outcome.end == crate::pipeline::BodyEnd::Broken;
        let sampler = match outcome.answered_by {
            _ if is_error => &self.error,
            CacheResult::Hit => &self.hit,
            _ => &self.other,
        };
        if !sampler.sample() {
            return;
        }
        let line = line_with_id(outcome, id, &self.options.region, self.options.format);
        if self.queue.as_ref().is_none_or(|queue| queue.try_send(line).is_err()) {
            self.dropped.increment(1);
        }
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(writer) = self.writer.take() {
            // A panic in the writer has already been reported.
            let _ = writer.join();
        }
    }
}

/// Writes lines until the queue is closed. A write error is logged once, and lines are dropped until writing works again.
fn write_all(lines: &Receiver<String>, output: &mut LogOutput) {
    let mut buffer = String::with_capacity(WRITE_BYTES);
    let mut has_warned = false;
    loop {
        match lines.recv_timeout(CHECK_INTERVAL) {
            Ok(line) => buffer.push_str(&line),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        while buffer.len() < WRITE_BYTES
            && let Ok(line) = lines.try_recv()
        {
            buffer.push_str(&line);
        }
        match output.write(buffer.as_bytes()) {
            Ok(()) => has_warned = false,
            Err(error) if !has_warned => {
                tracing::warn!(%error, "cannot write the access log; lines are dropped until a write succeeds");
                has_warned = true;
            }
            Err(_) => {}
        }
        buffer.clear();
    }
}

/// An open sink.
enum LogOutput {
    Stdout,
    File { path: PathBuf, file: File },
}

impl LogOutput {
    fn open(sink: &LogSink) -> Result<Self, LogError> {
        match sink {
            LogSink::Stdout => Ok(Self::Stdout),
            LogSink::File(path) => match append(path) {
                Ok(file) => Ok(Self::File { path: path.clone(), file }),
                Err(reason) => Err(LogError { path: path.clone(), reason }),
            },
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout if bytes.is_empty() => Ok(()),
            Self::Stdout => {
                let mut out = io::stdout().lock();
                out.write_all(bytes)?;
                out.flush()
            }
            Self::File { path, file } => {
                // Log rotation renames the file and expects a new one at the same path.
                let is_same = std::fs::metadata(&*path).is_ok_and(|there| file.metadata().is_ok_and(|own| own.ino() == there.ino()));
                if !is_same {
                    *file = append(path)?;
                }
                file.write_all(bytes)
            }
        }
    }
}

fn append(path: &PathBuf) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::outcome;
    use super::*;

    fn options(path: &std::path::Path, samples: Samples) -> LogOptions {
        LogOptions { format: LogFormat::Json, sink: LogSink::File(path.to_owned()), samples, region: "us-east".to_owned() }
    }

    #[test]
    fn a_hundredth_of_the_hits_and_every_error_are_logged() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("access.log");
        let log = AccessLog::start(options(&path, Samples { hit: 0.01, error: 1.0, other: 0.0 })).expect("a file");
        let hit = Outcome { answered_by: CacheResult::Hit, ..outcome() };
        let error = Outcome { status: http::StatusCode::BAD_GATEWAY, ..outcome() };
        (0..500).for_each(|_| log.log(&hit));
        (0..3).for_each(|_| log.log(&error));
        log.log(&outcome());
        drop(log);
        let text = std::fs::read_to_string(&path).expect("written");
        assert_eq!(text.matches("\"cache\":\"hit\"").count(), 5);
        assert_eq!(text.matches("\"status\":502").count(), 3);
        assert_eq!(text.lines().count(), 8);
    }

    #[test]
    fn a_renamed_file_is_followed_by_a_new_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("access.log");
        let mut output = LogOutput::open(&LogSink::File(path.clone())).expect("a file");
        output.write(b"one\n").expect("written");
        std::fs::rename(&path, dir.path().join("access.log.1")).expect("renamed");
        output.write(b"two\n").expect("written");
        assert_eq!(std::fs::read_to_string(&path).expect("a new file"), "two\n");
    }
}
