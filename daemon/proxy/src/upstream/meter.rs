//! Metrics of an origin's upstreams. The handles are registered once, so counting is one atomic addition.

use std::time::Duration;

use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};

/// Describes the metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_counter!("isochrone_upstream_requests_total", "Upstream requests, by origin");
    describe_counter!("isochrone_upstream_tries_total", "Upstream attempts, by origin; the excess over the requests is retries");
    describe_counter!("isochrone_upstream_failures_total", "Failed attempts, by origin and kind");
    describe_counter!(
        "isochrone_upstream_connections_total",
        "Connections used by attempts, by origin and by whether they were opened or reused"
    );
    describe_histogram!("isochrone_upstream_seconds", Unit::Seconds, "Time from an upstream request to its response headers, by origin");
}

/// The metrics of one origin.
pub(super) struct UpstreamMeter {
    pub(super) requests: Counter,
    pub(super) tries: Counter,
    pub(super) opened: Counter,
    pub(super) reused: Counter,
    pub(super) refused: Counter,
    pub(super) unsent: Counter,
    pub(super) broken: Counter,
    pub(super) invalid: Counter,
    pub(super) timed_out: Counter,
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
            invalid: failures("garbage"),
            timed_out: failures("late"),
            seconds: histogram!("isochrone_upstream_seconds", "origin" => origin.clone()),
        }
    }

    pub(super) fn took(&self, time: Duration) {
        self.seconds.record(time.as_secs_f64());
    }
}
