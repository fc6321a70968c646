//! What became of a request: everything that an access log, metrics and statistics tell of it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode, Uri, Version};
use isochrone_freshness::{ForwardReason, NotStored};
use isochrone_ident::WallMicros;

use crate::route::Origin;
use crate::upstream::Try;

/// Is told of every request when it is over. It is called where requests are served, so it returns at once.
pub trait Observer: Send + Sync + 'static {
    /// A request is over: its last byte was handed out, or its visitor has left.
    fn answered(&self, outcome: Outcome);

    /// Whether every hit has to be told so. Otherwise those that are answered at a glance come as sums, which costs a hit less.
    fn wants_each_hit(&self) -> bool {
        true
    }

    /// Hits of an origin that were answered at a glance, and the bytes of their bodies.
    fn glanced(&self, _origin: &Origin, _hits: u64, _bytes: u64) {}
}

/// For those who want to know nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoObserver;

impl Observer for NoObserver {
    fn answered(&self, _outcome: Outcome) {}

    fn wants_each_hit(&self) -> bool {
        false
    }
}

/// Where an answer came from, in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AnsweredBy {
    /// The cache, with a fresh answer.
    Hit,
    /// The cache, with a stale answer that is being revalidated.
    Updating,
    /// The cache, with a stale answer, since the origin fails.
    Stale,
    /// The cache, after the origin had said that its answer still holds.
    Revalidated,
    /// The origin, through the cache.
    Miss,
    /// The origin, past the cache.
    Bypass,
    /// This daemon itself: a redirect, a refusal, an error.
    Daemon,
}

impl AnsweredBy {
    /// As it is shown.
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
}

/// How the body of an answer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BodyEnd {
    /// All of it was handed out.
    Whole,
    /// The visitor left before.
    Left,
    /// The origin broke it off.
    Broken,
}

/// A request and its answer.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// When the request's head was there.
    pub began: WallMicros,
    /// The visitor, seen through trusted proxies.
    pub client: IpAddr,
    /// The visitor's protocol.
    pub version: Version,
    /// Whether the visitor's connection has TLS.
    pub is_tls: bool,
    /// The request's method.
    pub method: Method,
    /// The target as the visitor wrote it, absolute.
    pub target: Uri,
    /// The origin; `None` where none has the host, or the request was refused before.
    pub origin: Option<Arc<Origin>>,
    /// The rule that held, by its place in the origin's list.
    pub rule: Option<usize>,
    /// The answer's status; 499 where the visitor left before there was one.
    pub status: StatusCode,
    /// The bytes of its body.
    pub bytes: u64,
    /// How its body ended.
    pub end: BodyEnd,
    /// Where it came from.
    pub answered_by: AnsweredBy,
    /// Why the request went on to the origin.
    pub forwarded: Option<ForwardReason>,
    /// Why the origin's answer was not stored, as far as that was known when it was over.
    pub not_stored: Option<NotStored>,
    /// The `detail` of its `Cache-Status` where that tells more than the two above: why it was refused, how the origin failed.
    pub detail: Option<&'static str>,
    /// The trace that its `traceparent` names (W3C Trace Context).
    pub trace_id: Option<u128>,
    /// Whether it shared the origin's answer to somebody else's request.
    pub is_collapsed: bool,
    /// All tries to reach an upstream; the last one gave the answer.
    pub tries: Vec<Try>,
    /// From the request's head to the answer's.
    pub head_took: Duration,
    /// From the request's head to the end of the answer's body.
    pub took: Duration,
}

/// The trace in a `traceparent`: `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
pub(super) fn trace_id(traceparent: &[u8]) -> Option<u128> {
    let digits = traceparent.split(|byte| *byte == b'-').nth(1).filter(|id| id.len() == 32 && id.iter().all(u8::is_ascii_hexdigit))?;
    u128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().filter(|id| *id != 0)
}
