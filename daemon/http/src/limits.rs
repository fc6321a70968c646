//! All limits that a client can reach. The daemon maps a setting onto each.

use std::sync::Arc;
use std::time::Duration;

use crate::http1::RequestLimits;
use crate::sendfile::FileOptions;

/// The limits of a listener and of the API behind it. Each field says what happens when it is exceeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EdgeLimits {
    /// The host names that are accepted in addition to private ones, or `None` to accept all. Any other gets a 421. This does not apply if
    /// tokens are required.
    pub hosts: Option<Arc<[String]>>,
    /// The origins whose web pages may use the API, as browsers send them. `*` allows all, and is meant for listeners that require tokens.
    pub cors_origins: Arc<[String]>,
    /// The size of the request line and headers, at least 1 KiB. If exceeded: 431. Beyond twice the limit, the connection is also closed.
    pub header_bytes: usize,
    /// The number of request headers, at least 8. If exceeded: as for `header_bytes`.
    /// HTTP/1 allows at most 256.
    pub headers: usize,
    /// Open connections, across all threads of a listener. If exceeded: 503 and close, or just close with TLS.
    pub connections: usize,
    /// Requests and batch lines in flight in the backend, across all connections. Reads from memory do not count. Nor do lock requests,
    /// which may queue and must be able to renew a lease. If exceeded: 503 with `Retry-After`.
    pub requests: usize,
    /// The timeout for a request's headers, from their first byte or the start of the connection. If exceeded: 408 and close.
    pub header_read: Duration,
    /// How long a connection may be idle, or a client may stop reading its response. If exceeded: close.
    pub idle: Duration,
    /// The longest pause within a request body. If exceeded: 408 and close.
    pub body_idle: Duration,
    /// The minimum rate of a request body after `body_grace`, in bytes per second. If slower: 408 and close.
    pub body_rate: u64,
    /// How long a body may be slower than `body_rate`.
    pub body_grace: Duration,
    /// The timeout from a request's headers to its response's headers, excluding the upload. If exceeded: 503 for reads, 504 for writes.
    pub request_time: Duration,
    /// The timeout for a TLS handshake. If exceeded: close.
    pub tls_handshake: Duration,
    /// Concurrent requests on one HTTP/2 connection. The limit is advertised to the client, and further streams are refused.
    pub h2_streams: u32,
    /// The default page size of a listing.
    pub list_default: usize,
    /// The maximum page size of a listing. If exceeded: 400.
    pub list_max: usize,
    /// The size of one batch line. If exceeded: that line fails with 413.
    pub batch_line_bytes: usize,
    /// The number of non-blank lines in a batch. If exceeded: the first extra line fails with 413, and no later one is executed.
    pub batch_lines: usize,
    /// The size of a batch's body. If exceeded: 413, immediately if `Content-Length` shows it, and otherwise as the last result. The same
    /// limit applies to buffered results, and ends the batch of a client that reads none.
    pub batch_bytes: u64,
    /// The concurrent lines of one batch. While none completes, this grows up to an eighth of `requests`.
    pub batch_ahead: usize,
    /// The total size of those lines. One line is always admitted.
    pub batch_ahead_bytes: usize,
    /// Memory for the request bodies of all clients, from their arrival until the response. If exceeded: 503 with `Retry-After`.
    pub bodies_bytes: u64,
    /// The minimum and maximum TTL of a lock's lease. If outside: 400.
    pub lock_ttl: (Duration, Duration),
    /// The longest wait in a lock's queue, in addition to `request_time`. If exceeded: 400.
    pub lock_wait: Duration,
    /// The keys in a transaction's conditions and both branches. If exceeded: 413.
    pub transaction_keys: usize,
    /// The size of the values that a transaction writes in both branches. If exceeded: 413.
    pub transaction_bytes: u64,
    /// As `request_time`, for transactions.
    pub transaction_time: Duration,
    /// The steps of a saga. If exceeded: 413.
    pub saga_steps: usize,
    /// The size of the keys, values, URLs and bodies in a saga's actions and undos. If exceeded: 413.
    pub saga_bytes: u64,
    /// The hosts that saga steps may call, each as `host:port`. Any other gets a 403.
    pub saga_hosts: Arc<[String]>,
    /// Where to cache large values as files for `sendfile`. With `None`, they are sent from memory.
    pub files: Option<FileOptions>,
    /// How long the client's input is discarded after a connection's last response, so that a reset does not destroy that response.
    pub linger: Duration,
    /// While draining, how long an idle connection is kept for a request that may be in transit.
    pub drain_idle: Duration,
}

impl Default for EdgeLimits {
    fn default() -> Self {
        Self {
            hosts: None,
            cors_origins: Arc::from([]),
            header_bytes: 16 << 10,
            headers: 100,
            connections: 10_000,
            requests: 4096,
            header_read: Duration::from_secs(10),
            idle: Duration::from_secs(75),
            body_idle: Duration::from_secs(15),
            body_rate: 1024,
            body_grace: Duration::from_secs(10),
            request_time: Duration::from_secs(10),
            tls_handshake: Duration::from_secs(10),
            h2_streams: 128,
            list_default: 1000,
            list_max: 10_000,
            batch_line_bytes: 24 << 20,
            batch_lines: 10_000,
            batch_bytes: 64 << 20,
            batch_ahead: 64,
            batch_ahead_bytes: 32 << 20,
            bodies_bytes: 256 << 20,
            lock_ttl: (Duration::from_secs(1), Duration::from_secs(600)),
            lock_wait: Duration::from_secs(300),
            transaction_keys: 64,
            transaction_bytes: 4 << 20,
            transaction_time: Duration::from_secs(5),
            saga_steps: 64,
            saga_bytes: 256 << 10,
            saga_hosts: Arc::from([]),
            files: None,
            linger: Duration::from_secs(1),
            drain_idle: Duration::from_millis(300),
        }
    }
}

/// The timeouts of a connection, for any handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The timeout for a request's headers, from their first byte or the start of the connection.
    pub header_read: Duration,
    /// How long a connection may be idle, or a client may stop reading its response.
    pub idle: Duration,
    /// How much longer than `idle` a connection may be silent while a request is in flight. With `None` there is no limit, unless the
    /// client stops reading.
    pub request_time: Option<Duration>,
    /// How long the client's input is discarded after the last response.
    pub linger: Duration,
    /// While draining, how long an idle connection is kept for a request that may be in transit.
    pub drain_idle: Duration,
}

impl EdgeLimits {
    #[doc(hidden)]
    pub const fn of_connections(&self) -> ConnectionLimits {
        let &Self { header_read, idle, request_time, linger, drain_idle, .. } = self;
        ConnectionLimits { header_read, idle, request_time: Some(request_time), linger, drain_idle }
    }

    /// The parser's own limit, which closes the connection. It is twice `header_bytes`, so that a client slightly over the limit keeps its
    /// connection.
    #[doc(hidden)]
    pub const fn header_bytes_hard(&self) -> usize {
        self.header_bytes.saturating_mul(2)
    }

    /// The largest body of a transaction. Values grow by a third as base64 and up to double as escaped text, and each key may appear
    /// several times.
    #[doc(hidden)]
    pub const fn transaction_body_bytes(&self) -> u64 {
        self.transaction_bytes.saturating_mul(2).saturating_add((self.transaction_keys as u64).saturating_mul(16 << 10))
    }

    /// The largest body of a saga, calculated in the same way.
    #[doc(hidden)]
    pub const fn saga_body_bytes(&self) -> u64 {
        self.saga_bytes.saturating_mul(2).saturating_add((self.saga_steps as u64).saturating_mul(16 << 10))
    }

    /// The limits at which the HTTP/1 parser gives up. A request between these and the configured ones keeps its connection.
    #[doc(hidden)]
    pub const fn of_requests(&self) -> RequestLimits {
        RequestLimits { head_bytes: self.header_bytes_hard(), line_bytes: usize::MAX, headers: self.headers.saturating_mul(2) }
    }
}
