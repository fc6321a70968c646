//! Limits and timeouts for clients.

use std::time::Duration;

use isochrone_http::limits::ConnectionLimits;
use isochrone_http::sendfile::FileOptions;

use crate::http1::RequestLimits;

/// The limits of a client-facing listener. A body has no limit on its length or duration, only on its pauses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrontLimits {
    /// Open connections over all threads. Further ones get 503, or with TLS are just closed.
    pub connections: usize,
    /// Bytes of the request line and headers together. More gets 431 and closes the connection.
    pub head_bytes: usize,
    /// Bytes of the target (414) or of one header (431). More closes the connection.
    pub line_bytes: usize,
    /// Headers per request, at most [`FrontLimits::HEADERS_MAX`]. More gets 431 and closes the connection.
    pub fields: usize,
    /// Timeout from the first byte of a request, or the start of the connection, to the end of the headers. It gives 408 and closes the
    /// connection.
    pub header_read: Duration,
    /// Timeout for an idle connection, and for a client that does not read its response.
    pub idle: Duration,
    /// The longest pause in a request body that is being read. After it the body fails with [`BodyError::Silent`](crate::BodyError::Silent).
    pub body_idle: Duration,
    /// Timeout for the PROXY header and for the TLS handshake.
    pub handshake: Duration,
    /// Concurrent requests on one HTTP/2 connection.
    pub http2_streams: u32,
    /// Where large, popular bodies may be copied to files for `sendfile`. With `None` they are sent from memory.
    pub files: Option<FileOptions>,
    /// How long input is discarded after a connection's last response, so that a TCP reset does not overtake that response.
    pub linger: Duration,
    /// While draining: how long an idle connection is kept for a request that may be on its way.
    pub drain_idle: Duration,
}

impl Default for FrontLimits {
    fn default() -> Self {
        Self {
            connections: 10_000,
            head_bytes: 64 << 10,
            line_bytes: 32 << 10,
            fields: 200,
            header_read: Duration::from_secs(15),
            idle: Duration::from_secs(75),
            body_idle: Duration::from_secs(60),
            handshake: Duration::from_secs(10),
            http2_streams: 128,
            files: None,
            linger: Duration::from_secs(1),
            drain_idle: Duration::from_millis(300),
        }
    }
}

impl FrontLimits {
    /// The parser has stack space for this many headers.
    pub const HEADERS_MAX: usize = crate::http1::HEADERS_MAX;

    pub(super) const fn of_requests(&self) -> RequestLimits {
        RequestLimits { head_bytes: self.head_bytes, line_bytes: self.line_bytes, headers: self.fields }
    }

    pub(super) const fn of_connections(&self) -> ConnectionLimits {
        let &Self { header_read, idle, linger, drain_idle, .. } = self;
        ConnectionLimits { header_read, idle, request_time: None, linger, drain_idle }
    }
}
