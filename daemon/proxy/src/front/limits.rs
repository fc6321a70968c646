//! What visitors run into, and when.

use std::time::Duration;

use isochrone_edge::FileOptions;
use isochrone_edge::serving::ConnectionLimits;

use crate::http1::{HEADERS_MAX, RequestLimits};

/// The bounds of a listener for visitors. There is none for the length of a body, nor for how long one may take: only silence ends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrontLimits {
    /// Connections at a time, all threads together. Above: 503 and closed (with TLS: closed).
    pub connections: usize,
    /// Bytes of a request's line and fields together. Above: 431 and closed.
    pub head_bytes: usize,
    /// Bytes of one line of them. Above: 414 for the request's line, else 431, and closed.
    pub line_bytes: usize,
    /// Fields of a request, at most [`FrontLimits::FIELDS_MAX`]. Above: 431 and closed.
    pub fields: usize,
    /// From the first byte of a request's head, or from the connection's start, to the head's end. Above: 408 and closed.
    pub header_read: Duration,
    /// How long a connection may have nothing to do. Above: closed. Likewise a visitor who takes nothing of what he asked for.
    pub idle: Duration,
    /// The longest silence inside a request's body while it is asked for. Above: the body ends with [`BodyError::Silent`](crate::BodyError::Silent).
    pub body_idle: Duration,
    /// A TLS handshake, the header of the PROXY protocol before it included. Above: closed.
    pub handshake: Duration,
    /// Requests at a time on one HTTP/2 connection; the visitor is told, and one more is refused.
    pub http2_streams: u32,
    /// Where large bodies that are asked for again and again may lie in files besides, from which the kernel sends them. `None`: they are sent from memory.
    pub files: Option<FileOptions>,
    /// After the last answer of a connection: how long what the visitor still sends is read and thrown away, so that the answer is not lost to a reset.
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
    /// Room for so many fields is set aside whenever a head is read.
    pub const FIELDS_MAX: usize = HEADERS_MAX;

    pub(super) const fn of_requests(&self) -> RequestLimits {
        RequestLimits { head_bytes: self.head_bytes, line_bytes: self.line_bytes, headers: self.fields }
    }

    pub(super) const fn of_connections(&self) -> ConnectionLimits {
        let &Self { header_read, idle, linger, drain_idle, .. } = self;
        ConnectionLimits { header_read, idle, request_time: None, linger, drain_idle }
    }
}
