//! What the daemon around a cache does for it: members, messages, a place on its disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Incarnation, NodeId, StoreId};

/// A daemon of the cluster, which may have a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheMember {
    /// Its id.
    pub node: NodeId,
    /// Its region's name.
    pub region: Arc<str>,
    /// From here, where it was measured.
    pub round_trip: Option<Duration>,
}

/// Why a call has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerFault {
    /// The daemon says that it has no proxy.
    NoCache,
    /// Anything else; it may have been done.
    Unanswered,
}

/// Frames between two daemons, in order.
pub trait PeerChannel: Send + 'static {
    /// Sends one, and waits while too much is unread. `None`: the channel broke.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>>;

    /// The next one. `None`: there is no more.
    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>>;

    /// What was sent arrives even when the channel is dropped now.
    fn finish(&mut self);
}

/// The other daemons, and this one's store.
pub trait CachePeers: Send + Sync + 'static {
    /// All members, this daemon too once it is one.
    fn members(&self) -> Vec<CacheMember>;

    /// Has [`crate::Proxy::answer_call`] of another daemon answer. A bulk call may take long, and holds up no other.
    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, is_bulk: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>>;

    /// Opens a channel to [`crate::Proxy::answer_channel`] of another daemon.
    fn open(&self, to: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>>;

    /// Writes what the next start gets as [`ClusterParts::kept`], and tells whether it is on the disk.
    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool>;

    /// The members of the set `namespace/key`; `None` while it cannot be read.
    fn read_set(&self, name: &str) -> BoxFuture<'static, Option<Vec<Bytes>>>;
}

/// Bounds and periods: `[proxy.cluster]` of the node file explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterOptions {
    /// How long a heartbeat holds.
    pub lease: Duration,
    /// Between two heartbeats.
    pub heartbeat: Duration,
    /// Longest wait of a CMS's purge request.
    pub plugin_wait: Duration,
    /// Memory for recent purges.
    pub journal_bytes: usize,
    /// Longest wait for a home daemon's answer.
    pub home_wait: Duration,
    /// Misses at other daemons at a time, and of other daemons here.
    pub fills: usize,
    /// Refreshes in the background at a time.
    pub refreshes: usize,
    /// Hits near its end that make a page hot; 0: none is.
    pub hot_hits: u64,
}

/// What a proxy joins its cluster with.
pub struct ClusterParts {
    /// This daemon.
    pub me: CacheMember,
    /// Its store, under whose id it numbers purges.
    pub store: StoreId,
    /// Which start of that store this is.
    pub incarnation: Incarnation,
    /// What [`CachePeers::keep`] wrote last.
    pub kept: Option<Bytes>,
    /// The others.
    pub peers: Arc<dyn CachePeers>,
    /// Bounds and periods.
    pub options: ClusterOptions,
}
