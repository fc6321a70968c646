//! What is told of requests: the access log, metrics by origin, and the last hour for the status page.
//!
//! ```text
//!   Outcome ──> Ledger ──> tallies of its origin ──> metrics; each 20 s a point of the last hour ──> SitesReport
//!                     └──> a line, where the sample takes it ──> queue ──> the log's own thread ──> file or stdout
//! ```

mod hour;
mod ledger;
mod line;
mod log;
mod tally;
mod trouble;

use metrics::{Unit, describe_counter, describe_histogram};

pub use hour::{HourPoints, POINT_EVERY};
pub use ledger::{Ledger, OriginFigures, WordFigures};
pub use line::{LogFormat, line};
pub use log::{AccessLog, LogError, LogOptions, LogSink, Samples};
pub(crate) use trouble::{log_failed, log_refused};

/// Describes this part's metrics to the recorder that is installed.
pub fn describe() {
    describe_counter!("isochrone_proxy_requests_total", "Requests of visitors, by origin and by where the answer came from");
    describe_counter!("isochrone_proxy_sent_bytes_total", Unit::Bytes, "Bytes of answers to visitors, likewise");
    describe_counter!("isochrone_proxy_broken_answers_total", "Answers that the origin broke off");
    describe_counter!("isochrone_proxy_log_lines_dropped_total", "Lines of the access log that found no room in its queue");
    describe_histogram!(
        "isochrone_proxy_head_seconds",
        Unit::Seconds,
        "From a request to the head of its answer, by origin and by where it came from"
    );
}
