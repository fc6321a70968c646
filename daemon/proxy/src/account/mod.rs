//! Request accounting: the access log, metrics per origin, and the last hour for the status page.
//!
//! ```text
//!   Outcome ──> Ledger ──> its origin's totals ──> metrics; every 20 s a point of the last hour ──> /v1/admin/sites
//!                     └──> a log line, if it is sampled ──> queue ──> the log's own thread ──> file or stdout
//! ```

mod escape;
mod hour;
mod ledger;
mod line;
mod log;
mod tally;
mod trouble;

use metrics::{Unit, describe_counter, describe_histogram};

#[allow(deprecated)]
pub use crate::deprecated::{OriginFigures, WordFigures};
pub(crate) use escape::escape_text;
pub use hour::{HourPoints, POINT_EVERY};
pub use ledger::{Ledger, NO_ORIGIN, OriginStats, ResultStats};
pub use line::{LogFormat, line};
pub use log::{AccessLog, LogError, LogOptions, LogSink, Samples};
pub(crate) use trouble::{log_failed, log_refused, log_skipped_include};

/// Describes this module's metrics to the installed recorder.
pub fn describe() {
    describe_counter!("isochrone_proxy_requests_total", "Client requests, by origin and cache result");
    describe_counter!("isochrone_proxy_sent_bytes_total", Unit::Bytes, "Response body bytes sent to clients, by origin and cache result");
    describe_counter!("isochrone_proxy_errors_total", "Responses with a 5xx status that clients got, by origin");
    describe_counter!("isochrone_proxy_broken_answers_total", "Responses whose body the origin truncated");
    describe_counter!("isochrone_proxy_log_lines_dropped_total", "Access log lines dropped because the queue was full");
    describe_histogram!(
        "isochrone_proxy_head_seconds",
        Unit::Seconds,
        "Time from a request to its response headers, by origin and cache result"
    );
}
