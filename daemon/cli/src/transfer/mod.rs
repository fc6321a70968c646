//! Bulk import and export. Both use bounded memory and connections, report progress, and can be run again after an interruption.
//!
//! ```text
//! import:  files, NDJSON or another store --> at most N requests, each with its own Idempotency-Key --> journal, progress, summary
//! export:  pages of the listing --> at most N reads --> files (never outside the directory), NDJSON, or a comparison
//! ```

mod export;
mod foreign;
mod import;
mod journal;
mod line;
mod paths;
mod progress;
mod restore;
mod source;
mod sync;
mod typed;
mod verify;
mod walk;

#[cfg(test)]
mod fake_daemon;
#[cfg(test)]
mod tests;

use std::time::Duration;

use http::HeaderMap;
use isochrone_ident::{Key, Kind};
use serde_json::{Value, json};
use tokio::time::Instant;

pub(crate) use export::export;
pub(crate) use foreign::ForeignArgs;
pub(crate) use import::import;
pub(crate) use sync::{SyncArgs, sync};

use super::address::encoded;
use super::args::OutputFormat;
use super::failure::{CommandFailure, ExitReason};
use super::output::{print_notice, show};
use super::units;

/// This many failures are reported individually. The rest are only counted.
const LISTED_FAILURES_MAX: usize = 20;
/// The memory budget for buffered values, in bytes. An NDJSON line needs its whole value in memory.
const MEMORY_BYTES: usize = 64 << 20;

/// The outcome for one file or key.
#[derive(Debug)]
enum TransferOutcome {
    /// Written, read or found equal.
    Done { bytes: u64 },
    /// Skipped on purpose, with the reason if it should be printed.
    Skipped { why: Option<String> },
    /// Failed with this error.
    Failed(CommandFailure),
}

/// The totals of a run.
#[derive(Debug)]
struct TransferSummary {
    verb: &'static str,
    started: Instant,
    files: u64,
    bytes: u64,
    skipped: u64,
    failed: u64,
    /// The exit reason that all failures share, or [`ExitReason::Partly`] if they differ.
    exit: Option<ExitReason>,
    listed_failures: Vec<Value>,
    stopped: Option<String>,
}

impl TransferSummary {
    fn new(verb: &'static str) -> Self {
        Self {
            verb,
            started: Instant::now(),
            files: 0,
            bytes: 0,
            skipped: 0,
            failed: 0,
            exit: None,
            listed_failures: Vec::new(),
            stopped: None,
        }
    }

    /// Counts one outcome. Returns the message to print for it, if any.
    fn count(&mut self, label: &str, outcome: &TransferOutcome) -> Option<String> {
        match outcome {
            TransferOutcome::Done { bytes } => {
                self.files += 1;
                self.bytes += bytes;
                None
            }
            TransferOutcome::Skipped { why } => {
                self.skipped += 1;
                why.as_ref().map(|why| format!("skipped {label}: {why}"))
            }
            TransferOutcome::Failed(failure) => {
                self.failed += 1;
                self.exit = Some(self.exit.map_or(failure.exit, |exit| if exit == failure.exit { exit } else { ExitReason::Partly }));
                if self.listed_failures.len() >= LISTED_FAILURES_MAX {
                    return None;
                }
                self.listed_failures.push(json!({"key": label, "title": failure.title, "detail": failure.detail}));
                Some(format!("failed {label}: {}: {}", failure.title, failure.detail))
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.files + self.skipped + self.failed == 0
    }

    #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
    fn rate(&self, count: u64, took: Duration) -> f64 {
        count as f64 / took.as_secs_f64().max(0.001)
    }

    /// The final summary as JSON.
    fn json(&self, took: Duration) -> Value {
        json!({
            "action": self.verb, "files": self.files, "bytes": self.bytes, "seconds": round(took.as_secs_f64()),
            "files_per_second": round(self.rate(self.files, took)), "skipped": self.skipped, "failed": self.failed,
            "failures": self.listed_failures, "stopped": self.stopped,
        })
    }

    fn text(&self, took: Duration) -> String {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the rate is only displayed")]
        let bytes_per_second = self.rate(self.bytes, took) as u64;
        format!(
            "{} {} files, {} in {:.1} s ({:.0} files/s, {}/s); {} skipped, {} failed",
            self.verb,
            self.files,
            units::bytes(self.bytes),
            took.as_secs_f64(),
            self.rate(self.files, took),
            units::bytes(bytes_per_second),
            self.skipped,
            self.failed,
        )
    }

    /// If every key failed, returns the same exit code as a single request would.
    fn exit(&self) -> ExitReason {
        self.exit.filter(|_| self.files + self.skipped == 0).unwrap_or(ExitReason::Partly)
    }

    /// Prints the summary, to stderr if stdout carries the data. Turns failures into an exit code, which is 7 for partial success.
    fn finish(self, format: OutputFormat, is_stdout_taken: bool, advice: &str) -> Result<(), CommandFailure> {
        let (took, exit) = (self.started.elapsed(), self.exit());
        match (is_stdout_taken, format) {
            (false, _) => show(format, &self.json(took), |_| self.text(took))?,
            (true, OutputFormat::Json) => print_notice(&self.json(took).to_string()),
            (true, OutputFormat::Text) => print_notice(&self.text(took)),
        }
        if let Some(reason) = self.stopped {
            return Err(CommandFailure::new(exit, "stopped before the end", reason).advise(advice));
        }
        if self.failed > 0 {
            let detail = format!("{} of {}", self.failed, self.files + self.skipped + self.failed);
            return Err(CommandFailure::new(exit, "some keys failed", detail).advise(advice));
        }
        Ok(())
    }
}

/// Returns a response header as text.
fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Formats a key for journals and messages. It includes the kind, because a counter and a value with the same name are different keys.
fn label(kind: Kind, key: &Key) -> String {
    let name = encoded(key.as_bytes());
    if kind == Kind::Value { name } else { format!("{kind} {name}") }
}

fn round(number: f64) -> f64 {
    (number * 1000.0).round() / 1000.0
}
