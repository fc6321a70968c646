//! Messages between caches, encoded with `postcard`. The encoding is positional, so add a new message as the last variant.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_ident::{Incarnation, NodeId, StoreId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::journal::{JournalCursor, PurgeVector};
use crate::cache::{PurgeBatch, PurgeEpoch, Tag};

/// A purge with its sequence number on the daemon that accepted it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgeEntry {
    /// The daemon that accepted it.
    #[serde(rename = "taker")]
    pub(crate) source: StoreId,
    pub(crate) number: u64,
    /// The number of the previous purge. A restart leaves a gap in the numbers.
    pub(crate) previous: u64,
    /// The lowest epoch under which a cache may apply it.
    pub(crate) epoch: PurgeEpoch,
    pub(crate) batch: PurgeBatch,
}

/// A request from one cache to another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CacheCall {
    /// Purges that the caller accepted, in order. The response is a [`FlushReport`].
    Push(Vec<Arc<PurgeEntry>>),
    /// The heartbeat of 0.4.0 and earlier. It is refused, and only keeps the numbers of the later variants.
    Heartbeat { applied: PurgeVector, lease: Duration },
    /// Best-effort updates: keys invalidated by unsafe requests, and the nanoseconds of their rate limits that clients have used.
    Hints { changed: Vec<WireKey>, spent: Vec<(u64, u64)> },
    /// Requests the report of `isochrone why`. The response is JSON.
    Why {
        url: String,
        #[serde(rename = "fields")]
        headers: WireHeaders,
    },
    /// Warms the cache with a URL. The response is JSON.
    Warm { url: String },
    /// Starts or renews a subscription of `isochrone tail`, and takes its events. The filter is JSON, and the response is JSON lines.
    Tail { watcher: u64, filter: String },
    /// Ends that subscription.
    TailEnd { watcher: u64 },
    /// A heartbeat. The response is a [`SyncResponse`].
    Sync {
        /// Zero if the caller only wants the purges.
        lease: Duration,
        /// Where the caller's journal is.
        own: JournalCursor,
        /// Up to where it has the purges of the receiver's journal.
        since: JournalCursor,
    },
    /// Requests the later purges of the listed daemons. The response is a batch of them, and whether it holds all.
    Fetch(PurgeVector),
    /// Like `Push`, but the report's vector has only the daemon that accepted the purges.
    RelayedPush(Vec<Arc<PurgeEntry>>),
    /// Passes a call on to the caches of a region. The response is a list of [`RelayedResponse`]s.
    Relay(RelayRequest),
    /// Asks whether the daemon can serve the site of this host. The response is a `bool`.
    SiteHealth { host: String },
}

/// Starts the first frame of a tunnel. It is no valid number, so an earlier release drops the channel.
pub(crate) const TUNNEL_PREFIX: [u8; 11] = [0xff; 11];

/// Follows [`TUNNEL_PREFIX`]. The response is the address that was connected to, as a `String`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TunnelRequest {
    /// The site's name.
    pub(crate) site: String,
    /// One of its upstreams.
    pub(crate) url: String,
}

/// The response to [`CacheCall::Sync`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    pub(crate) cursor: JournalCursor,
    /// The part of the responder's vector that has changed since the caller's cursor.
    pub(crate) news: PurgeVector,
    /// For how long the responder's own lease still lasts, in milliseconds.
    pub(crate) lease_left_ms: u32,
}

/// A call on its way to the caches of one region.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RelayRequest {
    /// The daemon that made the call, which does not get it back.
    pub(crate) caller: NodeId,
    pub(crate) region: Arc<str>,
    /// Which of each region's relays it goes through.
    pub(crate) lane: u8,
    /// The encoded [`CacheCall`].
    pub(crate) body: Bytes,
}

/// One daemon's response to a relayed call, or the incarnation in which it has no cache. A daemon that did not respond is left out.
pub(crate) type RelayedResponse = (NodeId, Result<Bytes, Incarnation>);

/// A cache's progress in persisting purges.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FlushReport {
    pub(crate) flushed: PurgeVector,
    /// Whether the disk write succeeded.
    pub(crate) is_kept: bool,
    /// The leases that the cache has granted: holder and remaining time.
    pub(crate) leases: Vec<(NodeId, Duration)>,
}

/// The host, path and remainder of a cache key.
pub(crate) type WireKey = [Box<str>; 3];

/// A routed request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireRequest {
    /// A fingerprint of all settings of its origin.
    pub(crate) settings: u64,
    pub(crate) rule: Option<usize>,
    pub(crate) key: WireKey,
    pub(crate) target: String,
    pub(crate) origin_target: String,
    #[serde(rename = "fields")]
    pub(crate) headers: WireHeaders,
    pub(crate) client: IpAddr,
    pub(crate) port: Option<u16>,
}

/// The first frame to a home daemon, followed in the same frame by the request's [`crate::details`]. The home sends [`HomeEvent`]s, or drops
/// the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HomeRequest {
    pub(crate) applied: PurgeVector,
    #[serde(rename = "errand")]
    pub(crate) routed: WireRequest,
    pub(crate) is_refresh: bool,
    #[serde(rename = "is_shielded")]
    pub(crate) is_warming: bool,
}

/// What a home daemon sends before a body.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HomeEvent {
    /// It is still waiting for the origin.
    Waiting,
    Interim {
        status: u16,
        headers: WireHeaders,
    },
    /// Followed by the pieces of the body, an empty frame, and the trailers as [`WireHeaders`].
    Response {
        head: HomeHead,
        details: WireHeaders,
    },
    /// The origin got the request and failed. This is the `detail` of `Cache-Status`.
    OriginFailed {
        detail: String,
    },
}

/// The status and headers of a home daemon's response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HomeHead {
    pub(crate) status: u16,
    #[serde(rename = "fields")]
    pub(crate) headers: WireHeaders,
    pub(crate) length: Option<u64>,
    /// `None` if the response came straight from the origin and is for this request only.
    pub(crate) copy: Option<HomeCopy>,
}

/// Metadata of a cached response that its headers do not carry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HomeCopy {
    pub(crate) tags: Arc<[Tag]>,
    pub(crate) age: Duration,
    pub(crate) lifetime: Duration,
}

/// HTTP headers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireHeaders(Vec<(String, Vec<u8>)>);

impl WireHeaders {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        Self(headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect())
    }

    /// Returns `None` if a header is invalid, or if there are so many that adding another one later could panic.
    pub(crate) fn read(&self) -> Option<HeaderMap> {
        const HEADERS_MAX: usize = 4096;
        if self.0.len() > HEADERS_MAX {
            return None;
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &self.0 {
            headers.try_append(name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(value).ok()?).ok()?;
        }
        Some(headers)
    }
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(message).expect("messages contain only serializable values").into()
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
        let read = |count| WireHeaders((0..count).map(|n| (format!("x{n}"), Vec::new())).collect()).read().map(|headers| headers.len());
        assert_eq!((read(4096), read(24_576)), (Some(4096), None));
    }

    #[test]
    fn the_bytes_of_a_purge_and_of_a_heartbeat_are_pinned() {
        let batch = Purge { what: PurgeWhat::Tag("a".to_owned()), soft: true }.into();
        let entry = PurgeEntry { source: StoreId(9), number: 8, previous: 7, epoch: PurgeEpoch(6), batch };
        assert_eq!(encode(&CacheCall::Push(vec![entry.into()]))[..], [0, 1, 9, 8, 7, 6, 0, 1, 3, 1, b'a', 0, 1]);
        assert_eq!(encode(&CacheCall::Heartbeat { applied: PurgeVector::default(), lease: Duration::from_secs(3) })[..], [1, 0, 3, 0]);
    }
}
