//! The outcome of a request: everything that the access log, metrics and statistics record.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode, Uri, Version};
use isochrone_freshness::{ForwardReason, NotStored};
use isochrone_ident::WallMicros;

use crate::route::{Origin, RequestId};
use crate::upstream::Try;

/// Is notified of every finished request. It runs on the serving threads, so it must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called when the last byte of the response was handed to the connection, or the client disconnected.
    fn answered(&self, outcome: Outcome);

    /// [`Observer::answered`], with the request's id if its route uses one. It is not a supported API.
    #[doc(hidden)]
    fn answered_with_id(&self, outcome: Outcome, _id: Option<RequestId>) {
        self.answered(outcome);
    }

    /// Whether every hit needs its own outcome. Otherwise fast-path hits are reported as totals, which is cheaper.
    fn wants_each_hit(&self) -> bool {
        true
    }

    /// Reports an origin's fast-path hits and their body bytes.
    fn fast_path_hits(&self, origin: &Origin, hits: u64, bytes: u64) {
        #[allow(deprecated)]
        self.glanced(origin, hits, bytes);
    }

    /// The former name of [`Observer::fast_path_hits`], whose default calls this one.
    #[deprecated(note = "renamed to `fast_path_hits`")]
    fn glanced(&self, _origin: &Origin, _hits: u64, _bytes: u64) {}
}

/// An observer that ignores everything.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoObserver;

impl Observer for NoObserver {
    fn answered(&self, _outcome: Outcome) {}

    fn wants_each_hit(&self) -> bool {
        false
    }
}

/// The cache result: where a response came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CacheResult {
    /// A fresh cached response.
    Hit,
    /// A stale cached response, served while it is revalidated.
    Updating,
    /// A stale cached response, served because the origin failed.
    Stale,
    /// A cached response that the origin has just validated.
    Revalidated,
    /// The origin, through the cache.
    Miss,
    /// The origin, bypassing the cache.
    Bypass,
    /// This daemon itself: a redirect, a refusal or an error.
    Daemon,
}

impl CacheResult {
    /// The name in logs and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Updating => "updating",
            Self::Stale => "stale",
            Self::Revalidated => "revalidated",
            Self::Miss => "miss",
            Self::Bypass => "bypass",
            Self::Daemon => "daemon",
        }
    }

    /// The value of `{cache_status}`, spelled as in nginx.
    pub(super) const fn as_placeholder(self) -> &'static str {
        match self {
            Self::Hit => "HIT",
            Self::Updating => "UPDATING",
            Self::Stale => "STALE",
            Self::Revalidated => "REVALIDATED",
            Self::Miss => "MISS",
            Self::Bypass => "BYPASS",
            Self::Daemon => "",
        }
    }
}

/// How a response body ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BodyEnd {
    /// It was sent completely.
    Whole,
    /// The client disconnected first.
    Left,
    /// The origin truncated it.
    Broken,
}

/// A finished request and its response.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// When the request headers had arrived.
    pub began: WallMicros,
    /// The client's address, seen through trusted proxies.
    pub client: IpAddr,
    /// The client's HTTP version.
    pub version: Version,
    /// Whether the client's connection uses TLS.
    pub is_tls: bool,
    /// The request's method.
    pub method: Method,
    /// The client's target, as an absolute URI.
    pub target: Uri,
    /// The origin. `None` if no origin serves the host, or the request was refused before one was found.
    pub origin: Option<Arc<Origin>>,
    /// The index of the matching rule in the origin's list.
    pub rule: Option<usize>,
    /// The response status, or 499 if the client disconnected before there was one.
    pub status: StatusCode,
    /// Response body bytes.
    pub bytes: u64,
    /// How the body ended.
    pub end: BodyEnd,
    /// Where the response came from.
    pub answered_by: CacheResult,
    /// Why the request was forwarded to the origin.
    pub forwarded: Option<ForwardReason>,
    /// Why the origin's response was not stored, if that was known when the request finished.
    pub not_stored: Option<NotStored>,
    /// The `detail` of `Cache-Status`, if it adds to the two fields above: why the request was refused, or how the origin failed.
    pub detail: Option<&'static str>,
    /// The trace id from `traceparent` (W3C Trace Context).
    pub trace_id: Option<u128>,
    /// Whether it was collapsed into another request's upstream fetch.
    pub is_collapsed: bool,
    /// All upstream attempts. The last one produced the response.
    pub tries: Vec<Try>,
    /// The time from the request headers to the response headers.
    pub head_took: Duration,
    /// The time from the request headers to the end of the response body.
    pub took: Duration,
}

/// Parses the trace id from a `traceparent` such as `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
pub(super) fn trace_id(traceparent: &[u8]) -> Option<u128> {
    let digits = traceparent.split(|byte| *byte == b'-').nth(1).filter(|id| id.len() == 32 && id.iter().all(u8::is_ascii_hexdigit))?;
    u128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().filter(|id| *id != 0)
}
