//! What is counted about an origin's upstreams. Handles are made once: a count is one atomic addition.

use std::time::Duration;

use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};

/// Tells the recorder what each metric is. Call once, after the recorder is in place.
pub fn describe() {
    describe_counter!("isochrone_upstream_requests_total", "Requests that went to an origin, by origin");
    describe_counter!(
        "isochrone_upstream_tries_total",
        "Tries to have them answered, by origin; the rest above the requests are repetitions"
    );
    describe_counter!("isochrone_upstream_failures_total", "Tries that failed, by origin and kind");
    describe_counter!(
        "isochrone_upstream_connections_total",
        "Connections that tries went over, by origin and whether they were opened for it"
    );
    describe_histogram!("isochrone_upstream_seconds", Unit::Seconds, "From a request to the head of its answer, by origin");
}

/// The counts of one origin.
pub(super) struct UpstreamMeter {
    pub(super) requests: Counter,
    pub(super) tries: Counter,
    pub(super) opened: Counter,
    pub(super) reused: Counter,
    pub(super) refused: Counter,
    pub(super) unsent: Counter,
    pub(super) broken: Counter,
    pub(super) garbage: Counter,
    pub(super) late: Counter,
    seconds: Histogram,
}

impl UpstreamMeter {
    pub(super) fn new(origin: &str) -> Self {
        let origin = origin.to_owned();
        let failures = |kind: &'static str| counter!("isochrone_upstream_failures_total", "origin" => origin.clone(), "kind" => kind);
        let connections = |how: &'static str| counter!("isochrone_upstream_connections_total", "origin" => origin.clone(), "how" => how);
        Self {
            requests: counter!("isochrone_upstream_requests_total", "origin" => origin.clone()),
            tries: counter!("isochrone_upstream_tries_total", "origin" => origin.clone()),
            opened: connections("opened"),
            reused: connections("reused"),
            refused: failures("connect"),
            unsent: failures("unsent"),
            broken: failures("broken"),
            garbage: failures("garbage"),
            late: failures("late"),
            seconds: histogram!("isochrone_upstream_seconds", "origin" => origin.clone()),
        }
    }

    pub(super) fn took(&self, time: Duration) {
        self.seconds.record(time.as_secs_f64());
    }
}
