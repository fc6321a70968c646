//! The metrics of connections, which all listeners share.

use metrics::{Counter, Gauge, counter, gauge};

/// Counts a request or connection that a limit rejected or closed. `reason` is a metric label from a small fixed set.
pub fn refused(reason: &'static str) {
    counter!("isochrone_http_refused_total", "reason" => reason).increment(1);
}

/// The connection metrics of a listener.
pub struct ConnectionMeter {
    /// Open connections.
    pub open: Gauge,
    /// Accepted connections.
    pub accepted: Counter,
    /// TLS handshakes that failed.
    pub tls_errors: Counter,
    /// Bytes received.
    pub received: Counter,
    /// Bytes sent.
    pub sent: Counter,
}

impl ConnectionMeter {
    /// The metrics of the listener with this name.
    #[must_use]
    pub fn of(listener: &'static str) -> Self {
        Self {
            open: gauge!("isochrone_http_connections", "listener" => listener),
            accepted: counter!("isochrone_http_connections_total", "listener" => listener),
            tls_errors: counter!("isochrone_http_tls_handshake_errors_total", "listener" => listener),
            received: counter!("isochrone_http_received_bytes_total", "listener" => listener),
            sent: counter!("isochrone_http_sent_bytes_total", "listener" => listener),
        }
    }
}
