//! HTTP metrics. Handles are created once, so that counting on the fast path is one atomic addition.

use std::sync::OnceLock;
use std::time::Duration;

use http::{Method, StatusCode};
use metrics::{Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use crate::route::ROUTES;

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "other"];
const STATUSES: [u16; 31] = [
    200, 201, 202, 204, 206, 304, 400, 401, 403, 404, 405, 408, 409, 412, 413, 414, 415, 416, 421, 422, 428, 429, 431, 500, 501, 502, 503,
    504, 505, 507, 0,
];

/// Describes this crate's metrics. Call it once, after the recorder is installed.
pub fn describe() {
    metrics::describe_gauge!(HEALTH_LEVEL, "What `isochrone status` reports: 0 if all is well, 1 for a warning, 2 for a problem");
    crate::namespaces::describe();
    describe_counter!("isochrone_http_requests_total", "Requests served, by route, method and status");
    describe_histogram!(
        "isochrone_http_request_seconds",
        Unit::Seconds,
        "Time from a request's headers to its response's headers, by route"
    );
    describe_gauge!("isochrone_http_requests_in_flight", "Requests in flight, excluding those served directly from memory");
    describe_counter!("isochrone_http_batch_lines_total", "Batch lines, by operation and outcome");
    describe_counter!("isochrone_http_refused_total", "Requests and connections rejected or closed by a limit, by reason");
    describe_gauge!("isochrone_http_connections", "Open connections, by listener");
    describe_counter!("isochrone_http_connections_total", "Connections accepted, by listener");
    describe_counter!(
        "isochrone_http_received_bytes_total",
        Unit::Bytes,
        "Bytes received, by listener: decrypted bytes over TCP, UDP bytes for HTTP/3"
    );
    describe_counter!(
        "isochrone_http_sent_bytes_total",
        Unit::Bytes,
        "Bytes sent, by listener: unencrypted bytes over TCP, UDP bytes for HTTP/3"
    );
    describe_gauge!("isochrone_http_file_bytes", Unit::Bytes, "Bytes of large values cached in files for sendfile");
    describe_counter!("isochrone_http_tls_handshake_errors_total", "TLS handshakes that failed, by listener");
    describe_counter!("isochrone_http_tls_reloads_total", "Reloads of the listener's certificate, by result");
}

const HEALTH_LEVEL: &str = "isochrone_health_level";

pub(crate) fn record_health(health: Option<crate::HealthSummary>) {
    let level: u8 = match health.map(|health| health.level) {
        None | Some(crate::HealthLevel::Good) => 0,
        Some(crate::HealthLevel::Warn) => 1,
        Some(crate::HealthLevel::Bad) => 2,
    };
    metrics::gauge!(HEALTH_LEVEL).set(level);
}

/// Counts of requests, by route, method and status.
pub(crate) struct RequestMeter {
    routes: Vec<RouteCounts>,
    pub(crate) in_flight: Gauge,
}

struct RouteCounts {
    label: &'static str,
    seconds: Histogram,
    requests: Vec<OnceLock<Counter>>,
}

/// A route's index in the meter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RouteIndex(usize);

impl RequestMeter {
    /// Creates the meter for routes with these labels. Requests that match no route get the label `none`.
    pub(crate) fn new(labels: impl Iterator<Item = &'static str>) -> Self {
        let routes = labels.chain(["none"]).map(RouteCounts::new).collect();
        Self { routes, in_flight: gauge!("isochrone_http_requests_in_flight") }
    }

    pub(crate) fn of_api() -> Self {
        Self::new(ROUTES.iter().map(|route| route.label))
    }

    /// The index for the label at `position`, or for unmatched requests if it is `None`.
    pub(crate) fn index(&self, position: Option<usize>) -> RouteIndex {
        RouteIndex(position.unwrap_or(self.routes.len() - 1).min(self.routes.len() - 1))
    }

    pub(crate) fn count(&self, route: RouteIndex, method: &Method, status: StatusCode, took: Duration) {
        let routed = &self.routes[route.0];
        routed.seconds.record(took.as_secs_f64());
        routed.requests(method, status).increment(1);
    }
}

impl RouteCounts {
    fn new(label: &'static str) -> Self {
        let requests = (0..METHODS.len() * STATUSES.len()).map(|_| OnceLock::new()).collect();
        Self { label, seconds: histogram!("isochrone_http_request_seconds", "route" => label), requests }
    }

    fn requests(&self, method: &Method, status: StatusCode) -> &Counter {
        let method = METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(METHODS.len() - 1);
        let code = STATUSES.iter().position(|code| *code == status.as_u16()).unwrap_or(STATUSES.len() - 1);
        self.requests[method * STATUSES.len() + code].get_or_init(|| {
            let status = if STATUSES[code] == 0 { "other".to_owned() } else { STATUSES[code].to_string() };
            counter!("isochrone_http_requests_total", "route" => self.label, "method" => METHODS[method], "status" => status)
        })
    }
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct RequestInFlight(Gauge);

impl RequestInFlight {
    pub(crate) fn begin(gauge: &Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge.clone())
    }
}

impl Drop for RequestInFlight {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
