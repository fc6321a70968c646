//! What is asked of an origin's upstreams, and what comes of it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Response};

use crate::body::ResponseBody;
use crate::visitor::Interim;

/// What one request needs beside itself.
#[derive(Clone)]
pub struct Sending {
    /// The visitor, for balancing and the PROXY protocol.
    pub client: IpAddr,
    /// Where interim answers go.
    pub interim: Arc<dyn Interim>,
}

/// A request without a body or an upgrade that stays its sender's, so that its fields need no copy.
#[derive(Clone, Copy)]
pub(crate) struct LentRequest<'a> {
    pub(crate) head: &'a Parts,
    /// Sent in place of the head's own; `None`: none is sent.
    pub(crate) accept_encoding: Option<&'a HeaderValue>,
}

/// One try to reach an upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Try {
    /// Its URL.
    pub upstream: Arc<str>,
    /// How long it took to have a connection; zero for one that was there.
    pub connected: Duration,
    /// Until the head of the answer, or the failure.
    pub took: Duration,
    /// Why it failed.
    pub failure: Option<String>,
}

/// What an origin answered.
#[derive(Debug)]
pub struct Fetched {
    /// The answer. One with 101 carries hyper's `OnUpgrade` in its extensions.
    pub response: Response<ResponseBody>,
    /// All tries; the last one gave the answer.
    pub tries: Vec<Try>,
}

/// No answer, and what was tried for one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct FetchFailure {
    /// Why.
    pub error: UpstreamError,
    /// All tries, as in [`Fetched`].
    pub tries: Vec<Try>,
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamError {
    /// The request never left: no upstream could be reached. 502, or stale.
    #[error("no upstream could be reached: {0}")]
    Unreachable(String),
    /// It may have run; the connection broke before an answer. 502.
    #[error("the origin broke off before it answered: {0}")]
    Broken(String),
    /// Nothing came in time. 504.
    #[error("the origin did not answer in time")]
    Late,
    /// What came is not HTTP, or beyond the limits. 502.
    #[error("the origin's answer cannot be used: {0}")]
    Garbage(String),
    /// A bound of the settings; it names the setting. 503.
    #[error("{0}")]
    Full(String),
}

/// How an upstream is.
#[derive(Debug, Clone, PartialEq)]
pub struct UpstreamHealth {
    /// Its URL.
    pub upstream: Arc<str>,
    /// Whether it gets requests.
    pub is_up: bool,
    /// Why not.
    pub reason: Option<String>,
    /// Its requests under way.
    pub in_flight: usize,
    /// How long it takes to answer, smoothed.
    pub latency: Duration,
}
