//! What caches say to each other, in `postcard`. Fields count by their places: a new message is a new variant at the end.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_ident::{NodeId, StoreId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::journal::PurgeVector;
use crate::cache::{PurgeBatch, PurgeEpoch, Tag};

/// A purge with its place among those that its taker took.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgeEntry {
    pub(crate) taker: StoreId,
    pub(crate) number: u64,
    /// The number of the one before. A start leaves a gap between them.
    pub(crate) previous: u64,
    /// No cache applies it under a lower one.
    pub(crate) epoch: PurgeEpoch,
    pub(crate) batch: PurgeBatch,
}

/// A call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CacheCall {
    /// Purges that the caller took, in order. Answered with a [`FlushReport`].
    Push(Vec<Arc<PurgeEntry>>),
    /// What the caller has, and for how long it counts on the answer, a [`CatchUp`].
    Heartbeat { applied: PurgeVector, lease: Duration },
    /// What does no harm where it is lost: pages that unsafe requests changed, and nanoseconds that clients used of their rate limits.
    Hints { changed: Vec<WireKey>, spent: Vec<(u64, u64)> },
    /// Answered with what `isochrone why` tells, in JSON.
    Why { url: String, fields: WireFields },
    /// Has a page fetched. Answered in JSON.
    Warm { url: String },
}

/// How far a cache is.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FlushReport {
    pub(crate) flushed: PurgeVector,
    /// Whether its disk took that.
    pub(crate) is_kept: bool,
    /// Who holds a lease of it, and for how much longer.
    pub(crate) leases: Vec<(NodeId, Duration)>,
}

/// The answer to a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CatchUp {
    pub(crate) missed: Vec<Arc<PurgeEntry>>,
    /// All that was applied there; `None` where its journal has more that was missed.
    pub(crate) applied: Option<PurgeVector>,
    pub(crate) report: FlushReport,
}

/// Host, path and rest of a page's key.
pub(crate) type WireKey = [Box<str>; 3];

/// A request as its route has left it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireErrand {
    /// Stands for all settings of its origin.
    pub(crate) settings: u64,
    pub(crate) rule: Option<usize>,
    pub(crate) key: WireKey,
    pub(crate) target: String,
    pub(crate) origin_target: String,
    pub(crate) fields: WireFields,
    pub(crate) client: IpAddr,
    pub(crate) port: Option<u16>,
}

/// The first frame to a home daemon, followed in the same frame by the request's [`crate::details`]. The home sends [`HomeEvent`]s, or drops
/// the channel. A home of release 0.3.0 always drops it, because [`WireErrand::settings`] differs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HomeRequest {
    pub(crate) applied: PurgeVector,
    pub(crate) errand: WireErrand,
    pub(crate) is_refresh: bool,
    pub(crate) is_shielded: bool,
}

/// What a home daemon sends before a body.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HomeEvent {
    /// It is still waiting for the origin.
    Waiting,
    Interim {
        status: u16,
        headers: WireFields,
    },
    /// Followed by the pieces of the body, an empty frame, and the trailers as [`WireFields`].
    Response {
        head: HomeHead,
        details: WireFields,
    },
    /// The origin got the request and failed. This is the `detail` of `Cache-Status`.
    OriginFailed {
        detail: String,
    },
}

/// The head of a home daemon's response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HomeHead {
    pub(crate) status: u16,
    pub(crate) fields: WireFields,
    pub(crate) length: Option<u64>,
    /// `None`: the answer is the origin's own, for this request alone.
    pub(crate) copy: Option<HomeCopy>,
}

/// What a stored answer's fields do not tell.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HomeCopy {
    pub(crate) tags: Arc<[Tag]>,
    pub(crate) age: Duration,
    pub(crate) lifetime: Duration,
}

/// Header fields.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireFields(Vec<(String, Vec<u8>)>);

impl WireFields {
    pub(crate) fn of(fields: &HeaderMap) -> Self {
        Self(fields.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect())
    }

    /// Returns `None` if a header is invalid, or if there are so many that adding another one later could panic.
    pub(crate) fn read(&self) -> Option<HeaderMap> {
        const HEADERS_MAX: usize = 4096;
        if self.0.len() > HEADERS_MAX {
            return None;
        }
        let mut fields = HeaderMap::new();
        for (name, value) in &self.0 {
            fields.try_append(name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(value).ok()?).ok()?;
        }
        Some(fields)
    }
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message).expect("messages are plain values").into()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::{Purge, PurgeWhat};

    #[test]
    fn a_peer_cannot_fill_a_header_map() {
        let read = |count| WireFields((0..count).map(|n| (format!("x{n}"), Vec::new())).collect()).read().map(|headers| headers.len());
        assert_eq!((read(4096), read(24_576)), (Some(4096), None));
    }

    #[test]
    fn the_bytes_of_a_purge_and_of_a_heartbeat_are_pinned() {
        let batch = Purge { what: PurgeWhat::Tag("a".to_owned()), soft: true }.into();
        let entry = PurgeEntry { taker: StoreId(9), number: 8, previous: 7, epoch: PurgeEpoch(6), batch };
        assert_eq!(encode(&CacheCall::Push(vec![entry.into()]))[..], [0, 1, 9, 8, 7, 6, 0, 1, 3, 1, b'a', 0, 1]);
        assert_eq!(encode(&CacheCall::Heartbeat { applied: PurgeVector::default(), lease: Duration::from_secs(3) })[..], [1, 0, 3, 0]);
    }
}
