//! Joins the caches of all daemons: purges reach every cache, and each cache key has a home daemon.
//!
//! ```text
//!   purge ──> cache, journal ──push──> every peer cache ──> its disk ──confirmation──> receipt
//!                   └────── heartbeat: what have I missed? ──> lease ──> in sync, or isolated
//!   miss ──> home in the region ──> home in the cluster ──> origin
//! ```
//!
//! Purges commute, so they need no global order. Each daemon numbers the purges that it accepts, and a version vector records which ones a
//! cache has applied.
//!
//! - **U1** A purge is applied by the daemon that accepts it, and pushed to every other cache immediately.
//! - **U2** A cache confirms a purge once its disk tier and its vector are on disk. A disk tier that is behind the vector at startup is
//!   emptied.
//! - **U3** Each heartbeat fetches the purges that the peer has applied and this cache has not. If they are no longer in the journal,
//!   everything is purged.
//! - **U4** A heartbeat that leaves no purge missing grants a lease, counted from when it was sent. A cache without a lease by U9
//!   is isolated.
//! - **U5** A purge is settled when the accepting daemon and a majority have it on disk, and every lease that they had granted has expired
//!   or is held by a cache that also has the purge. Any later majority of leases includes one of them, so a cache either has the purge or
//!   knows that it is isolated.
//! - **U6** A home daemon responds only when it has every purge that the requesting daemon had. The requester checks later purges itself.
//! - **U7** A miss only goes to a daemon that ranks higher for the key, so daemons never wait for each other in a cycle.
//! - **U8** The journal is written in the same commit as the vector, so a restarted daemon can still name the purges that it reports.
//!
//! Heartbeats and pushes go through the *relays* of each region, and the *grantors* stand for all caches. By default every cache is both
//! (see `topology`).
//!
//! - **U9** A cache gets its lease from a majority of the grantors, or from one cache, for no longer than that cache's own.
//! - **U10** A purge is settled only when a majority of the grantors also have it on disk.
//!
//! Leases rely on monotonic clocks whose rates differ by less than 5 %. They do not use wall clocks.

mod heartbeat;
mod home;
mod journal;
mod peers;
#[cfg(test)]
mod pinned;
mod receipt;
mod relay;
mod sync;
#[cfg(test)]
mod tests;
mod topology;
pub(crate) mod tunnel;
mod tunnel_limit;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_ident::WallClock;
use isochrone_ident::{Incarnation, NodeId, StoreId, lock};
use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::{Cache, PurgeEpoch};
use crate::planted::PlantedBug;
use journal::{JournalCursor, PurgeJournal, PurgeVector};
use receipt::PurgeEvent;
use topology::{CacheTopology, RoleLimits};
use tunnel_limit::TunnelLimit;
use wire::{CacheCall, PurgeEntry};

pub use peers::{CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
pub use receipt::{PurgeProgress, PurgeReceipt, RegionPurged};

/// This daemon's membership in the cluster of caches.
pub(crate) struct CacheCluster {
    pub(crate) me: CacheMember,
    pub(crate) options: ClusterOptions,
    pub(crate) peers: Arc<dyn CachePeers>,
    /// Concurrency limits for misses sent to other daemons, and for misses received from them.
    pub(crate) fills_out: Arc<Semaphore>,
    pub(crate) fills_in: Semaphore,
    /// The same for tunnels.
    tunnels_out: Arc<TunnelLimit>,
    pub(crate) tunnels_in: Arc<TunnelLimit>,
    /// The epoch of the purges that the previous run had applied.
    pub(crate) start_epoch: PurgeEpoch,
    store: StoreId,
    /// The number of the first purge that this process accepts.
    first_number: u64,
    cache: Arc<Cache>,
    wall: WallClock,
    background: Handle,
    started: Instant,
    /// When the lease expires, in microseconds since startup. It is 0 before the first lease, and `u64::MAX` while there is no other cache.
    lease_micros: AtomicU64,
    has_caught_up: watch::Sender<bool>,
    state: Mutex<SyncState>,
    /// The applied purges.
    applied: watch::Sender<PurgeVector>,
    /// The purges that were flushed to disk, and whether the write succeeded.
    flushed: watch::Sender<(PurgeVector, bool)>,
    has_unsent: Notify,
}

/// State guarded by one lock, which is also held while a purge is applied.
struct SyncState {
    journal: PurgeJournal,
    is_member: bool,
    /// The daemon is stopping.
    is_closed: bool,
    others: BTreeMap<NodeId, PeerCache>,
    topology: CacheTopology,
    /// The version of the member list that `others` is from, if the node reports one.
    members_version: Option<u64>,
    /// Until when another cache has passed its lease on to this one (U9).
    relayed_lease: Option<Instant>,
    /// When each lease that this daemon granted expires.
    granted: BTreeMap<NodeId, Instant>,
    unsent: Vec<Arc<PurgeEntry>>,
    /// The latest purge that this process has pushed.
    last_pushed: Option<Arc<PurgeEntry>>,
    /// For each cache, the highest locally accepted purge that it has confirmed.
    confirmed: BTreeMap<NodeId, u64>,
    /// The waiter for each purge's confirmations, by purge number. Each cache confirms once.
    waiting: BTreeMap<u64, mpsc::UnboundedSender<PurgeEvent>>,
}

/// The state of a peer.
struct PeerCache {
    member: CacheMember,
    /// Assumed true until the peer reports otherwise.
    has_cache: bool,
    /// The send time of the last heartbeat that returned all missing purges.
    synced_at: Option<Instant>,
    /// Whether a task sends it heartbeats or fetches its purges.
    has_task: bool,
    /// Whether it seems reachable, and its incarnation when it last did.
    is_reachable: bool,
    incarnation: Incarnation,
    /// Up to where this cache has the purges of its journal.
    cursor: JournalCursor,
}

impl PeerCache {
    fn new(member: CacheMember) -> Self {
        Self {
            member,
            has_cache: true,
            synced_at: None,
            has_task: false,
            is_reachable: false,
            incarnation: Incarnation::default(),
            cursor: JournalCursor::default(),
        }
    }
}

impl SyncState {
    const fn accepts_purges(&self) -> bool {
        self.is_member && !self.is_closed
    }

    fn caches(&self) -> impl Iterator<Item = &PeerCache> {
        self.others.values().filter(|other| other.has_cache)
    }
}

impl CacheCluster {
    /// Restores the state of the previous run and starts synchronizing purges with the peers.
    pub(crate) fn start(parts: ClusterParts, cache: Arc<Cache>, wall: WallClock, background: Handle) -> Arc<Self> {
        let vector = sync::restore_vector(parts.kept.as_deref(), &cache, wall());
        let segments = if PlantedBug::JournalNotKept.is_planted() { Vec::new() } else { parts.peers.take_journal() };
        let run = xxh3_64_with_seed(&parts.store.0.to_le_bytes(), parts.incarnation.0) as u32;
        let state = SyncState {
            journal: PurgeJournal::restore(vector.clone(), &segments, parts.options.journal_bytes, run),
            is_member: false,
            is_closed: false,
            others: BTreeMap::new(),
            topology: CacheTopology::of(RoleLimits::of(None), &parts.me, std::iter::empty()),
            members_version: None,
            relayed_lease: None,
            granted: BTreeMap::new(),
            unsent: Vec::new(),
            last_pushed: None,
            confirmed: BTreeMap::new(),
            waiting: BTreeMap::new(),
        };
        let cluster = Arc::new(Self {
            me: parts.me,
            fills_out: Arc::new(Semaphore::new(parts.options.fills)),
            fills_in: Semaphore::new(parts.options.fills),
            tunnels_out: TunnelLimit::new(parts.options.fills),
            tunnels_in: TunnelLimit::new(parts.options.fills),
            options: parts.options,
            peers: parts.peers,
            start_epoch: cache.epoch(),
            store: parts.store,
            first_number: parts.incarnation.0 << 40,
            cache,
            wall,
            background,
            started: Instant::now(),
            lease_micros: AtomicU64::new(0),
            has_caught_up: watch::Sender::new(false),
            state: Mutex::new(state),
            applied: watch::Sender::new(vector.clone()),
            flushed: watch::Sender::new((vector, true)),
            has_unsent: Notify::new(),
        });
        cluster.adopt_members();
        cluster.background.spawn(cluster.clone().push());
        cluster.background.spawn(cluster.clone().flush(cluster.applied.subscribe()));
        cluster
    }

    fn state(&self) -> MutexGuard<'_, SyncState> {
        lock(&self.state)
    }

    /// Whether this cache may lack a settled purge (U4). Lock-free, because every hit calls it.
    pub(crate) fn is_isolated(&self) -> bool {
        let lease = self.lease_micros.load(Ordering::Acquire);
        lease != u64::MAX && self.started.elapsed() >= Duration::from_micros(lease) && !PlantedBug::LeaseNeverEnds.is_planted()
    }

    /// Like `is_isolated`, but a daemon that has just started first gets up to one lease period to catch up.
    pub(crate) async fn stays_isolated(self: &Arc<Self>) -> bool {
        if !self.is_isolated() {
            return false;
        }
        if !*self.has_caught_up.borrow() && self.started.elapsed() < self.options.lease {
            self.adopt_members();
            let mut has_caught_up = self.has_caught_up.subscribe();
            drop(timeout_at(self.started + self.options.lease, has_caught_up.wait_for(|has| *has)).await);
        }
        self.is_isolated()
    }

    /// Calls all other caches concurrently. A cache that does not respond in time yields `None`.
    pub(crate) async fn call_all(&self, call: &CacheCall, deadline: Duration) -> Vec<(CacheMember, Option<Bytes>)> {
        let members: Vec<_> = self.state().caches().map(|other| other.member.clone()).collect();
        let (body, is_bulk) = (wire::encode(call), matches!(call, CacheCall::Warm { .. }));
        let responses = join_all(members.iter().map(|member| self.peers.call(member.node, body.clone(), deadline, is_bulk))).await;
        members.into_iter().zip(responses.into_iter().map(Result::ok)).collect()
    }
}

/// Describes this module's metrics to the installed recorder.
pub(crate) fn describe() {
    describe_counter!("isochrone_proxy_purges_total", "Purges applied on this daemon, whichever daemon accepted them");
    describe_counter!("isochrone_proxy_purges_refused_total", "Rejected purge requests, by status");
    describe_counter!(
        "isochrone_proxy_purge_gaps_total",
        "Times the whole cache was purged because missed purges were no longer in any journal"
    );
    describe_histogram!("isochrone_proxy_purge_seconds", Unit::Seconds, "Time from accepting a purge until a region confirms it");
    describe_gauge!("isochrone_proxy_isolated", "1 while this daemon is partitioned from the majority and may miss purges");
    describe_counter!("isochrone_proxy_home_requests_total", "Misses that went to a home daemon, by outcome");
    describe_counter!("isochrone_proxy_rate_limited_total", "Requests over a rate limit, including dry runs, by origin");
}
