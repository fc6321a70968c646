//! The interface between a node and the caching proxy next to it. Both import this crate, and neither imports the other.
//!
//! ```text
//!   node ──CacheHook───> proxy   calls and channels that arrive from other daemons' caches
//!   node <──CachePeers── proxy   the member list, outgoing calls and channels, one durable record
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Incarnation, NodeId, StoreId};

/// A cluster member, which may run a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheMember {
    /// Its id.
    pub node: NodeId,
    /// Its region's name.
    pub region: Arc<str>,
    /// The round-trip time from this daemon, if it has been measured.
    pub round_trip: Option<Duration>,
}

/// Why a call to another daemon's cache failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerFault {
    /// The daemon runs no proxy.
    NoCache,
    /// Any other failure. The peer may have processed the call.
    Unanswered,
}

/// An ordered stream of frames between two daemons.
pub trait PeerChannel: Send + 'static {
    /// Sends a frame, with backpressure. Returns `None` if the channel is broken.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>>;

    /// Returns the next frame, or `None` at the end of the stream.
    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>>;

    /// Ends the stream cleanly: frames that were sent arrive even if the channel is dropped now.
    fn finish(&mut self);

    /// Returns a half that only sends and one that only receives, for use at the same time. The default returns `None`.
    fn split(self: Box<Self>) -> Option<[Box<dyn PeerChannel>; 2]> {
        None
    }
}

/// What a node provides to its cache: the other daemons, and the local store.
pub trait CachePeers: Send + Sync + 'static {
    /// All members, including this daemon once it has joined.
    fn members(&self) -> Vec<CacheMember>;

    /// `None` in a full mesh. In a sparse one, where a call may have to open a connection, a number that changes whenever the members or
    /// [`CachePeers::reachable_incarnation`] do.
    fn sparse_version(&self) -> Option<u64> {
        None
    }

    /// In a sparse mesh, the incarnation of a member that seems reachable.
    fn reachable_incarnation(&self, member: NodeId) -> Option<Incarnation> {
        let _ = member;
        None
    }

    /// Calls [`CacheService::call`] on another daemon. A bulk call may be slow, and does not delay other calls.
    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, is_bulk: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>>;

    /// Opens a channel to [`CacheService::serve`] on another daemon.
    fn open(&self, to: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>>;

    /// Writes the record that the next start gets as [`ClusterParts::kept`]. Returns whether it is on disk.
    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool>;

    /// As [`CachePeers::keep`], and appends `segments` to the purge journal in the same commit. The oldest segments beyond
    /// [`ClusterOptions::journal_bytes`] are dropped. The default keeps no journal.
    fn keep_with_journal(&self, kept: Bytes, segments: Vec<Bytes>) -> BoxFuture<'static, bool> {
        drop(segments);
        self.keep(kept)
    }

    /// The journal's segments from earlier runs, oldest first. Called once, at the start.
    fn take_journal(&self) -> Vec<Bytes> {
        Vec::new()
    }

    /// The members of the set `namespace/key`. While it cannot be read, those of an earlier read or `None`.
    fn read_set(&self, name: &str) -> BoxFuture<'static, Option<Vec<Bytes>>>;
}

/// What a cache provides to its node: it handles the messages of other daemons' caches.
pub trait CacheService: Send + Sync + 'static {
    /// Handles a call. Returns `None` if the cache has not joined yet or does not know the message.
    fn call(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Option<Bytes>>;

    /// Serves a channel until it ends.
    fn serve(&self, channel: Box<dyn PeerChannel>) -> BoxFuture<'static, ()>;
}

/// The cache that a node is started with. The proxy converts into one: `CacheHook::from(&proxy)`.
#[derive(Clone)]
pub struct CacheHook(pub Arc<dyn CacheService>);

/// Limits and intervals. `[proxy.cluster]` in the node file explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterOptions {
    /// How long a heartbeat is valid.
    pub lease: Duration,
    /// The interval between heartbeats.
    pub heartbeat: Duration,
    /// The longest wait of a CMS's purge request.
    pub plugin_wait: Duration,
    /// Memory for recent purges.
    pub journal_bytes: usize,
    /// The longest wait for a home daemon's response.
    pub home_wait: Duration,
    /// Concurrent misses sent to other daemons, and received from them.
    pub fills: usize,
    /// Concurrent background refreshes.
    pub refreshes: usize,
    /// Hits shortly before expiry that make a cache entry hot. 0 turns this off.
    pub hot_hits: u64,
}

/// What a proxy needs to join its cluster.
pub struct ClusterParts {
    /// This daemon.
    pub me: CacheMember,
    /// Its store. Purges are numbered per store.
    pub store: StoreId,
    /// Which start of that store this is.
    pub incarnation: Incarnation,
    /// What [`CachePeers::keep`] wrote last.
    pub kept: Option<Bytes>,
    /// The other daemons.
    pub peers: Arc<dyn CachePeers>,
    /// Limits and intervals.
    pub options: ClusterOptions,
}
