//! The arguments and results of an upstream fetch.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Response};

use crate::body::ResponseBody;
use crate::client_info::Interim;

/// What a fetch needs besides the request.
#[derive(Clone)]
pub struct Sending {
    /// The client's address, for balancing and the PROXY protocol.
    pub client: IpAddr,
    /// Receives interim responses.
    pub interim: Arc<dyn Interim>,
}

/// A borrowed request without a body or an upgrade. Its headers are not copied.
#[derive(Clone, Copy)]
pub(crate) struct BorrowedRequest<'a> {
    pub(crate) head: &'a Parts,
    /// Replaces the `Accept-Encoding` of `head`. With `None`, none is sent.
    pub(crate) accept_encoding: Option<&'a HeaderValue>,
}

/// One attempt at an upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Try {
    /// The upstream's URL.
    pub upstream: Arc<str>,
    /// How long it took to get a connection. Zero for a reused one.
    pub connected: Duration,
    /// The time until the response headers or the failure.
    pub took: Duration,
    /// Why it failed.
    pub failure: Option<String>,
}

/// An origin's response.
#[derive(Debug)]
pub struct Fetched {
    /// The response. A 101 carries hyper's `OnUpgrade` in its extensions.
    pub response: Response<ResponseBody>,
    /// All attempts. The last one produced the response.
    pub tries: Vec<Try>,
}

/// A fetch that got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct FetchFailure {
    /// The reason.
    pub error: UpstreamError,
    /// All attempts, as in [`Fetched`].
    pub tries: Vec<Try>,
}

/// Why there is no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamError {
    /// The request was never sent. 502, or a stale response.
    #[error("no upstream could be reached: {0}")]
    Unreachable(String),
    /// The connection failed before a response, and the request may have run. 502.
    #[error("the connection to the origin failed before a response: {0}")]
    Broken(String),
    /// `first_byte_timeout` has passed. 504.
    #[error("timed out waiting for the origin")]
    Late,
    /// The response is not HTTP, or exceeds the limits. 502.
    #[error("invalid response from the origin: {0}")]
    Garbage(String),
    /// A configured limit was reached. The text names the setting. 503.
    #[error("{0}")]
    Full(String),
}

/// The health of an upstream.
#[derive(Debug, Clone, PartialEq)]
pub struct UpstreamHealth {
    /// Its URL.
    pub upstream: Arc<str>,
    /// Whether it gets requests.
    pub is_up: bool,
    /// Why it is down.
    pub reason: Option<String>,
    /// Its requests in flight.
    pub in_flight: usize,
    /// Its average response time.
    pub latency: Duration,
}
