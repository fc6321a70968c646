//! Command errors: an exit code for scripts, and a message that says what failed and what to do.

use std::fmt;
use std::io;
use std::process::ExitCode;

use serde::Deserialize;
use serde_json::{Value, json};

use super::args::OutputFormat;
use super::output::print_notice;

/// Exit codes. They are a stable interface, listed in `isochrone --help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitReason {
    /// The request was rejected, or the command failed.
    Failed = 1,
    /// Invalid command line.
    Usage = 2,
    /// The key, node or file does not exist.
    Absent = 3,
    /// The daemon cannot be reached.
    Unreachable = 4,
    /// 503: nothing was applied.
    NothingApplied = 5,
    /// 504: the write may still be applied.
    OutcomeUnknown = 6,
    /// Partial success.
    Partly = 7,
    /// The daemon must be restarted, and will then rejoin with an empty store.
    StartsOver = 8,
}

/// Why a command failed.
#[derive(Debug, Clone)]
pub(crate) struct CommandFailure {
    /// The exit code.
    pub(crate) exit: ExitReason,
    /// A short summary.
    pub(crate) title: String,
    /// The specific cause.
    pub(crate) detail: String,
    /// What to do about it.
    pub(crate) advice: Option<String>,
    /// The daemon's problem document (RFC 9457), if it rejected the request.
    pub(crate) problem: Option<Value>,
    /// Whether to exit without a message, because stdout was closed.
    pub(crate) is_silent: bool,
}

/// The fields that are read from a problem document (RFC 9457). Missing ones default to empty, since a proxy may have sent the response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ProblemBody {
    #[serde(rename = "type")]
    kind: String,
    title: String,
    detail: String,
}

impl CommandFailure {
    /// A failure without advice.
    pub(crate) fn new(exit: ExitReason, title: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { exit, title: title.into(), detail: detail.into(), advice: None, problem: None, is_silent: false }
    }

    /// A plain failure: exit code 1.
    pub(crate) fn failed(title: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(ExitReason::Failed, title, detail)
    }

    /// A file that cannot be read or written.
    pub(crate) fn file(doing: &str, path: &std::path::Path, error: &io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::NotFound { ExitReason::Absent } else { ExitReason::Failed };
        Self::new(exit, format!("cannot {doing} {}", path.display()), error.to_string())
    }

    /// Adds advice on what to do.
    #[must_use]
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    /// Converts an HTTP error response.
    #[must_use]
    pub(crate) fn from_response(status: u16, body: &[u8]) -> Self {
        let value: Option<Value> = serde_json::from_slice(body).ok().filter(Value::is_object);
        let problem: ProblemBody = value.clone().and_then(|v| serde_json::from_value(v).ok()).unwrap_or_default();
        let reason = http::StatusCode::from_u16(status).ok().and_then(|s| s.canonical_reason()).unwrap_or("error");
        let title = if problem.title.is_empty() { reason.to_owned() } else { problem.title };
        let detail = match (problem.detail.is_empty(), value.is_some()) {
            (false, _) => problem.detail,
            (true, true) => format!("the daemon responded with status {status}"),
            (true, false) => format!("status {status}: {}", excerpt(body)),
        };
        let mut failure = Self::new(exit_of(status), title, detail);
        failure.advice = advice_for(status, kind_name(&problem.kind)).map(str::to_owned);
        failure.problem = value;
        failure
    }

    /// The short name of the problem type, such as `held`.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.problem.as_ref().and_then(|problem| problem["type"].as_str()).map(kind_name)
    }

    /// Writes it to stderr in the given format.
    pub(crate) fn report(&self, format: OutputFormat) {
        if self.is_silent {
            return;
        }
        match format {
            OutputFormat::Text => print_notice(&format!("error: {self}")),
            OutputFormat::Json => print_notice(&self.json().to_string()),
        }
    }

    fn json(&self) -> Value {
        json!({"error": {
            "exit": self.exit as u8, "title": self.title, "detail": self.detail, "advice": self.advice, "problem": self.problem,
        }})
    }

    /// The process's exit code.
    pub(crate) fn exit_code(&self) -> ExitCode {
        if self.is_silent { ExitCode::SUCCESS } else { ExitCode::from(self.exit as u8) }
    }
}

impl fmt::Display for CommandFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.title)?;
        if !self.detail.is_empty() && self.detail != self.title {
            write!(f, ": {}", self.detail)?;
        }
        self.advice.as_ref().map_or(Ok(()), |advice| write!(f, "\n  {advice}"))
    }
}

impl std::error::Error for CommandFailure {}

impl From<anyhow::Error> for CommandFailure {
    fn from(error: anyhow::Error) -> Self {
        let detail = error.chain().skip(1).map(ToString::to_string).collect::<Vec<_>>().join(": ");
        Self::failed(error.to_string(), detail)
    }
}

/// Only writes to stdout use `?` on a bare `io::Error`. Other I/O errors name their file ([`CommandFailure::file`]).
impl From<io::Error> for CommandFailure {
    fn from(error: io::Error) -> Self {
        let mut failure = Self::failed("cannot write the result", error.to_string());
        failure.is_silent = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }
}

fn exit_of(status: u16) -> ExitReason {
    match status {
        404 => ExitReason::Absent,
        502 | 503 => ExitReason::NothingApplied,
        504 => ExitReason::OutcomeUnknown,
        _ => ExitReason::Failed,
    }
}

/// The last segment of a problem's `type` URI.
fn kind_name(kind: &str) -> &str {
    kind.rsplit(['/', '#', ':']).next().unwrap_or(kind)
}

fn advice_for(status: u16, kind: &str) -> Option<&'static str> {
    Some(match (status, kind) {
        (_, "no-such-namespace") => "Declare the namespace in the cluster file and run `isochrone apply FILE`.",
        (_, "wrong-mode") => "A namespace's mode is fixed at creation. Use another namespace or another consistency level.",
        (401, _) => "Pass a token with --token-file FILE or ISOCHRONE_TOKEN.",
        (403, _) => {
            "This token lacks the required right. Use another token, or grant the right in the cluster file and run `isochrone apply`."
        }
        (412, _) => "The precondition no longer holds. Read the current state before you retry.",
        (413, _) => "Send less data, or raise the limit ([limits] in the node file, or the namespace's own limit).",
        (429, _) => "Wait, then retry at a lower rate.",
        (503, _) => "Nothing was applied, so it is safe to retry.",
        (504, _) => "The write may still be applied. Retry with the same --idempotency-key, or read the key to find out.",
        (507, _) => "The store is full. Delete data, or raise store.disk_bytes.",
        _ => return None,
    })
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(200)]);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_body_gives_title_detail_and_advice() {
        let body =
            br#"{"type":"/problems/outcome-unknown","title":"Outcome unknown","status":504,"detail":"timed out in 2 s","retryable":true}"#;
        let failure = CommandFailure::from_response(504, body);
        assert_eq!(failure.exit, ExitReason::OutcomeUnknown);
        let text = failure.to_string();
        assert!(text.starts_with("Outcome unknown: timed out in 2 s\n"), "{text}");
        assert!(text.contains("--idempotency-key"), "{text}");
        assert_eq!(failure.json()["error"]["problem"]["retryable"], true);
    }

    #[test]
    fn a_response_without_a_problem_document_gives_a_readable_error() {
        let failure = CommandFailure::from_response(502, b"<html>\n bad   gateway</html>");
        assert_eq!(failure.to_string().lines().next(), Some("Bad Gateway: status 502: <html> bad gateway</html>"));
        assert_eq!(CommandFailure::from_response(404, b"").exit, ExitReason::Absent);
    }

    #[test]
    fn a_closed_pipe_exits_silently() {
        let failure = CommandFailure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.is_silent);
    }
}
