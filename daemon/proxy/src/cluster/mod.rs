//! The caches of all daemons as one: purges reach each of them, and a page has a home among them.
//!
//! ```text
//!   purge ──> cache, journal ──push──> each other cache ──> its disk ──confirmation──> receipt
//!                   └────── heartbeat: what have I missed? ──> lease ──> in touch, or isolated
//!   miss ──> home in the region ──> home in the cluster ──> origin
//! ```
//!
//! Purges commute, so nothing orders them: each daemon numbers those that it takes, and a version vector says which ones a cache has applied.
//!
//! - **U1** A purge is applied where it is taken, and pushed to every other cache at once.
//! - **U2** A cache confirms a purge once its disk tier and its vector are on disk. A disk tier that is behind the vector at a start is emptied.
//! - **U3** Each heartbeat fetches what the other cache has applied and this one has not. Where that is in no journal any more, everything is purged.
//! - **U4** A heartbeat that left nothing missing is a lease, counted from when it was sent. A cache without leases from a majority, itself included, is isolated.
//! - **U5** A purge is settled when its taker and a majority have it on disk, and every lease that those had granted is over or held by a cache that has it too. Any later
//!   majority of leases includes one of them: a cache has the purge, or knows that it is isolated.
//! - **U6** A home daemon answers only when it has every purge that its asker had. What the asker applies later it checks itself.
//! - **U7** A miss only goes to a daemon that ranks higher for the page, so that daemons never wait for one another in a circle.
//!
//! Leases rest on monotonic clocks whose rates differ by less than 5 %. Wall clocks play no part.

mod home;
mod journal;
mod peers;
#[cfg(test)]
mod pinned;
mod receipt;
mod sync;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_edge::WallClock;
use isochrone_ident::{NodeId, StoreId, lock};
use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout_at};

use crate::cache::Cache;
use crate::planted::PlantedBug;
use journal::{PurgeJournal, PurgeVector};
use receipt::PurgeConfirmation;
use wire::{CacheCall, PurgeEntry};

pub use peers::{CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
pub use receipt::{PurgeProgress, PurgeReceipt, RegionPurged};

/// This cache among the others.
pub(crate) struct CacheCluster {
    pub(crate) me: CacheMember,
    pub(crate) options: ClusterOptions,
    pub(crate) peers: Arc<dyn CachePeers>,
    /// Room for misses that go to other daemons, and for those that come from them.
    pub(crate) fills_out: Arc<Semaphore>,
    pub(crate) fills_in: Semaphore,
    store: StoreId,
    /// The number of the first purge that this start takes.
    first_number: u64,
    cache: Arc<Cache>,
    wall: WallClock,
    background: Handle,
    started: Instant,
    /// Microseconds from the start until it is isolated: 0 before its first lease, the greatest number while there is no other cache.
    lease_micros: AtomicU64,
    has_caught_up: watch::Sender<bool>,
    state: Mutex<SyncState>,
    /// The purges that are applied.
    applied: watch::Sender<PurgeVector>,
    /// Those that were given to the disk, and whether it took them.
    flushed: watch::Sender<(PurgeVector, bool)>,
    has_unsent: Notify,
}

/// Changed under one lock, which is also held while a purge is applied.
struct SyncState {
    journal: PurgeJournal,
    is_member: bool,
    others: BTreeMap<NodeId, OtherCache>,
    /// Until when others may count on a heartbeat that was answered here.
    granted: BTreeMap<NodeId, Instant>,
    unsent: Vec<Arc<PurgeEntry>>,
    /// Up to which of the purges taken here each cache has confirmed.
    confirmed: BTreeMap<NodeId, u64>,
    /// Who waits for the confirmations of a purge, by its number. Each cache sends one.
    waiting: BTreeMap<u64, mpsc::UnboundedSender<PurgeConfirmation>>,
}

/// What is known of another member.
struct OtherCache {
    member: CacheMember,
    /// Until it says otherwise, it has one.
    has_cache: bool,
    /// When the last heartbeat left that brought all it had.
    synced_at: Option<Instant>,
}

impl SyncState {
    fn caches(&self) -> impl Iterator<Item = &OtherCache> {
        self.others.values().filter(|other| other.has_cache)
    }
}

impl CacheCluster {
    /// Takes up where the last start ended, and begins to compare purges with the others.
    pub(crate) fn start(parts: ClusterParts, cache: Arc<Cache>, wall: WallClock, background: Handle) -> Arc<Self> {
        let vector = sync::recall(parts.kept.as_deref(), &cache, wall());
        let state = SyncState {
            journal: PurgeJournal::new(vector.clone(), parts.options.journal_bytes),
            is_member: false,
            others: BTreeMap::new(),
            granted: BTreeMap::new(),
            unsent: Vec::new(),
            confirmed: BTreeMap::new(),
            waiting: BTreeMap::new(),
        };
        let cluster = Arc::new(Self {
            me: parts.me,
            fills_out: Arc::new(Semaphore::new(parts.options.fills)),
            fills_in: Semaphore::new(parts.options.fills),
            options: parts.options,
            peers: parts.peers,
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

    /// Whether it may lack a purge that was settled (U4). On the path of every hit: no lock.
    pub(crate) fn is_isolated(&self) -> bool {
        let lease = self.lease_micros.load(Ordering::Acquire);
        lease != u64::MAX && self.started.elapsed() >= Duration::from_micros(lease) && !PlantedBug::LeaseNeverEnds.is_planted()
    }

    /// The same, once a daemon that has just started has had the time of a lease to catch up.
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

    /// Asks all other caches at once; `None` of those that do not answer in time.
    pub(crate) async fn call_all(&self, call: &CacheCall, deadline: Duration) -> Vec<(CacheMember, Option<Bytes>)> {
        let members: Vec<_> = self.state().caches().map(|other| other.member.clone()).collect();
        let (body, is_bulk) = (wire::encode(call), matches!(call, CacheCall::Warm { .. }));
        let answers = join_all(members.iter().map(|member| self.peers.call(member.node, body.clone(), deadline, is_bulk))).await;
        members.into_iter().zip(answers.into_iter().map(Result::ok)).collect()
    }
}

/// Describes this part's metrics to the recorder that is installed.
pub(crate) fn describe() {
    describe_counter!("isochrone_proxy_purges_total", "Purges that were applied here, wherever they were taken");
    describe_counter!("isochrone_proxy_purges_refused_total", "Purge requests that were refused, by status");
    describe_counter!(
        "isochrone_proxy_purge_gaps_total",
        "Times that the cache was emptied since the purges that it had missed were in no journal"
    );
    describe_histogram!("isochrone_proxy_purge_seconds", Unit::Seconds, "From taking a purge to a region's confirmation");
    describe_gauge!("isochrone_proxy_isolated", "1 while this daemon is cut off from the majority and may miss purges");
    describe_counter!("isochrone_proxy_home_requests_total", "Misses that went to a home daemon, by outcome");
    describe_counter!("isochrone_proxy_rate_limited_total", "Requests beyond a rate limit, by origin; those of a dry run too");
}
