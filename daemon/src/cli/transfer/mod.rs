//! Import and export: many keys at once, bounded in memory and connections, told as they go, and taken up again where they
//! stopped.
//!
//! ```text
//! import:  walk, lines or another store --> at most N requests, each repeated under its own Idempotency-Key --> journal, progress, summary
//! export:  pages of the listing --> at most N reads --> files (never outside the directory), lines, or a comparison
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
use super::output::{show, tell};
use super::units;

/// So many failures are named one by one; the rest is counted.
const NAMED_FAILURES_MAX: usize = 20;
/// Values that are in memory at one time, in bytes: whole lines need whole values.
const MEMORY_BYTES: usize = 64 << 20;

/// What became of one file or key.
#[derive(Debug)]
enum TransferOutcome {
    /// Written, read or found equal; so many bytes.
    Done { bytes: u64 },
    /// Left out on purpose, with the reason where it is worth telling.
    Skipped { why: Option<String> },
    /// Not done.
    Failed(CommandFailure),
}

/// The count of a whole run.
#[derive(Debug)]
struct TransferSummary {
    verb: &'static str,
    started: Instant,
    files: u64,
    bytes: u64,
    skipped: u64,
    failed: u64,
    /// How all that failed did; [`ExitReason::Partly`] where they differ.
    exit: Option<ExitReason>,
    named: Vec<Value>,
    stopped: Option<String>,
}

impl TransferSummary {
    fn new(verb: &'static str) -> Self {
        Self { verb, started: Instant::now(), files: 0, bytes: 0, skipped: 0, failed: 0, exit: None, named: Vec::new(), stopped: None }
    }

    /// Counts one outcome, and gives the line that tells of it, if it is one to be told.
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
                if self.named.len() >= NAMED_FAILURES_MAX {
                    return None;
                }
                self.named.push(json!({"key": label, "title": failure.title, "detail": failure.detail}));
                Some(format!("failed {label}: {}: {}", failure.title, failure.detail))
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.files + self.skipped + self.failed == 0
    }

    #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
    fn rate(&self, count: u64, took: Duration) -> f64 {
        count as f64 / took.as_secs_f64().max(0.001)
    }

    /// The line a run ends with.
    fn json(&self, took: Duration) -> Value {
        json!({
            "action": self.verb, "files": self.files, "bytes": self.bytes, "seconds": round(took.as_secs_f64()),
            "files_per_second": round(self.rate(self.files, took)), "skipped": self.skipped, "failed": self.failed,
            "failures": self.named, "stopped": self.stopped,
        })
    }

    fn text(&self, took: Duration) -> String {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate for people")]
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

    /// Where nothing at all was done, the exit code says why, as that of a single request does.
    fn exit(&self) -> ExitReason {
        self.exit.filter(|_| self.files + self.skipped == 0).unwrap_or(ExitReason::Partly)
    }

    /// Writes the summary (to stderr when stdout carries the data), and turns failures into an exit code: 7 where some of it was done.
    fn finish(self, format: OutputFormat, is_stdout_taken: bool, advice: &str) -> Result<(), CommandFailure> {
        let (took, exit) = (self.started.elapsed(), self.exit());
        match (is_stdout_taken, format) {
            (false, _) => show(format, &self.json(took), |_| self.text(took))?,
            (true, OutputFormat::Json) => tell(&self.json(took).to_string()),
            (true, OutputFormat::Text) => tell(&self.text(took)),
        }
        if let Some(reason) = self.stopped {
            return Err(CommandFailure::new(exit, "stopped before the end", reason).advise(advice));
        }
        if self.failed > 0 {
            let detail = format!("{} of {}", self.failed, self.files + self.skipped + self.failed);
            return Err(CommandFailure::new(exit, "not all of it was done", detail).advise(advice));
        }
        Ok(())
    }
}

/// A field that an answer carries.
fn text_of(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// How journals and messages write a key. The kinds share no names: a counter and a value of one name are two keys.
fn label(kind: Kind, key: &Key) -> String {
    let name = encoded(key.as_bytes());
    if kind == Kind::Value { name } else { format!("{kind} {name}") }
}

fn round(number: f64) -> f64 {
    (number * 1000.0).round() / 1000.0
}
