//! Read copies (E10). This daemon caches keys with remote replicas in memory, and sends invalidations to the daemons that cache its own
//! keys.
//!
//! ```text
//!   a non-replica                                               a replica
//!   find: miss ──READ, with the stream's opening──────────────> issues a ticket, then reads the state
//!     └ ticket still valid? ─> HeldCopies <──response────────── state and ticket
//!   fast path, find: HeldCopies ─> a copy and its age           commits ─> CopyAnnouncer ─> one queue per subscriber
//!   follow: one stream from each daemon <──COPIES: invalidations, heartbeats────────────────────────┘
//! ```
//!
//! The protocol's rules are in the copies module of `isochrone_replica`. This module adds these policies:
//!
//! - **A copy is kept from the first read.** A replica tracks slots and not keys, so a second key in a slot costs it nothing. A key that is
//!   read once does not evict a hot one, because moka admits keys to a full cache by access frequency.
//! - **There is a stream from every daemon**, because any daemon may accept a write. The first daemon to have a write announces it, so a
//!   copy is invalidated one network delay after the write, however far away its replica is. A copy's age depends only on the stream from
//!   its own replica.
//! - **A copy with an active stream is served immediately.** If the stream is broken, a replica is queried first. If none responds, the
//!   copy is served with its growing age, up to the namespace's `max_staleness`.
//! - **Local writes** stay in this daemon's store until every replica has them, and are merged into a new copy. A local commit drops the
//!   key's copy, and [becomes the next one](own_writes). Concurrent misses [share a fetch](fetches).
//! - **Sessions (E9).** A copy may serve a session only if it reflects everything that the session has seen of other daemons. Any daemon
//!   may have pruned stable writes from the token, but those are never later than the stable time that this daemon has promised. So this
//!   daemon promises no more than its copies reflect, and serves no token from a copy that reflects less than that.
//! - **An absent member** stops the replica's watermark. The replica then also sends the watermarks of the other members, so that its copies
//!   still serve the sessions that have seen only their writes.
//! - **Limits.** Copies take at most `copies.bytes`. A subscription has one bit per slot. A daemon follows one stream per peer, and serves
//!   at most `copies.subscribers_max`. `copies.queue` limits both a subscriber's queue and the invalidations remembered per stream.

mod announce;
mod cache;
mod fetches;
mod follow;
mod large;
mod own_writes;
mod recent;
mod serve;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_command::admin::{CopiesView, CopyStream};
use isochrone_ident::{Hlc, Kind, NodeId, Slot, Version, lock};
use isochrone_replica::{CopyTicket, Opening, Position, copy_age_ms};
use isochrone_store::Changed;
use metrics::{Unit, describe_counter, describe_gauge};
use tokio::sync::{Notify, watch};

use crate::cluster::format::REMOTE_CACHING;
use crate::eventual::read::ReadPath;
use crate::options::CopyOptions;
use announce::CopyAnnouncer;
pub(crate) use cache::CopiedKey;
use cache::CopyCache;
pub(crate) use fetches::FetchResult;
use fetches::SharedFetches;
use follow::CopyHolder;
pub(crate) use follow::follow_all;
pub(crate) use large::COPIED_COLLECTION_BYTES_MAX;
use large::LargeCollections;
use own_writes::RecentStates;
pub(crate) use serve::{CopiedState, CopyNeeds};

/// One in this many bytes of `copies.bytes` is for states that are no copies yet.
const RECENT_SHARE: u64 = 16;

/// Counters for the read path. They are published to the metrics recorder periodically.
#[derive(Default)]
pub(crate) struct CopyMeters {
    hits: AtomicU64,
    misses: AtomicU64,
    stale_hits: AtomicU64,
    invalidated: AtomicU64,
}

impl CopyMeters {
    fn add(count: &AtomicU64) {
        count.fetch_add(1, Ordering::Relaxed);
    }

    fn lookups(&self) -> u64 {
        self.hits.load(Ordering::Relaxed) + self.misses.load(Ordering::Relaxed)
    }

    fn publish(&self) {
        metrics::counter!("isochrone_copies_hits_total").absolute(self.hits.load(Ordering::Relaxed));
        metrics::counter!("isochrone_copies_misses_total").absolute(self.misses.load(Ordering::Relaxed));
        metrics::counter!("isochrone_copies_stale_hits_total").absolute(self.stale_hits.load(Ordering::Relaxed));
        metrics::counter!("isochrone_copies_invalidated_total").absolute(self.invalidated.load(Ordering::Relaxed));
    }
}

/// This daemon's state as a holder of read copies, and as a source of invalidations.
pub(crate) struct ReadCopies {
    cache: CopyCache,
    recent: RecentStates,
    fetches: SharedFetches,
    pub(crate) large: LargeCollections,
    holder: Mutex<CopyHolder>,
    /// Changes when copies of more slots, or of more replicas, are wanted.
    wanted: watch::Sender<()>,
    announcer: CopyAnnouncer,
    /// Notified on each local commit. A read may be waiting for a write that was announced to its requester.
    committed: Notify,
    meters: CopyMeters,
    is_on: bool,
}

impl ReadCopies {
    /// Starts without copies or subscribers.
    pub(crate) fn new(options: CopyOptions, incarnation: u64, seed: u64) -> Self {
        Self {
            cache: CopyCache::new(options.bytes - options.bytes / RECENT_SHARE, seed),
            recent: RecentStates::new(options.bytes / RECENT_SHARE, seed),
            fetches: SharedFetches::default(),
            large: LargeCollections::default(),
            holder: Mutex::new(CopyHolder::new(options.queue, incarnation)),
            wanted: watch::Sender::new(()),
            announcer: CopyAnnouncer::default(),
            committed: Notify::new(),
            meters: CopyMeters::default(),
            is_on: options.bytes > 0,
        }
    }

    /// Drops all copies of a namespace.
    pub(crate) fn drop_namespace(&self, ns: &isochrone_ident::Namespace) {
        self.cache.drop_namespace(ns);
        self.recent.drop_namespace(ns);
    }

    /// Drops what is known of a key that has changed.
    pub(crate) fn invalidate(&self, name: &CopiedKey<'_>) {
        self.drop_unless(name, |_| false);
    }

    /// Drops what would hide a new state in the local store. A copy of that very write stays.
    pub(crate) fn stored_here(&self, name: &CopiedKey<'_>, version: Version) {
        self.drop_unless(name, |known| name.kind == Kind::Value && known == version);
    }

    fn drop_unless(&self, name: &CopiedKey<'_>, is_kept: impl Fn(Version) -> bool) {
        if self.cache.is_in_use() {
            let hash = name.hash();
            self.fetches.invalidate(hash);
            self.recent.drop_write(hash, &is_kept);
            self.cache.own_changed(hash, &is_kept);
        }
    }

    /// Issues the ticket for a subscriber's read. See [`CopyAnnouncer::ticket`].
    pub(crate) fn ticket(&self, peer: NodeId, opening: Opening, slot: Slot, watermark: Hlc, served_fingerprint: u64) -> Option<CopyTicket> {
        self.announcer.ticket(peer, opening, slot, watermark, served_fingerprint)
    }

    /// The last invalidation that was queued for `peer`, if it holds copies.
    pub(crate) fn announced_to(&self, peer: NodeId) -> Option<(Opening, Position)> {
        self.announcer.position(peer)
    }

    /// Whether copies from `replica` may be served although the invalidations that it has `announced` have not been applied.
    pub(crate) fn is_behind(&self, replica: NodeId, announced: (Opening, Position)) -> bool {
        lock(&self.holder).is_behind(replica, announced)
    }

    /// The highest stable time that this daemon may promise, given the copies that it holds.
    pub(crate) fn promise_max(&self) -> Option<Hlc> {
        lock(&self.holder).min_watermark()
    }

    /// Publishes the metrics. Called periodically.
    pub(crate) fn gauges(&self) {
        self.meters.publish();
        let (entries, bytes) = self.cache.size();
        metrics::gauge!("isochrone_copies_entries").set(entries as f64);
        metrics::gauge!("isochrone_copies_bytes").set(bytes as f64);
        metrics::gauge!("isochrone_copies_streams").set(lock(&self.holder).live_count() as f64);
        metrics::gauge!("isochrone_copies_subscribers").set(self.announcer.len() as f64);
    }
}

impl ReadPath {
    /// Handles a commit of the local store.
    pub(crate) fn committed(&self, changed: &[Changed]) {
        self.copies.announcer.announce(changed, |change| {
            let view = self.local.view.load();
            let is_served = self.local.has_format(REMOTE_CACHING) && view.is_full(self.local.id(), &change.ns, change.slot);
            is_served.then(|| view.served_fingerprint())
        });
        self.copies.committed.notify_waiters();
        for change in changed {
            self.copies.stored_here(&CopiedKey { ns: &change.ns, kind: change.kind, key: change.key.as_bytes() }, change.version);
        }
    }

    /// The operator's report on the copies held here.
    pub(crate) fn copies_view(&self) -> CopiesView {
        let (copies, view) = (&self.copies, self.local.view.load_full());
        let (entries, bytes) = copies.cache.size();
        let stream = |(node, watermark): (NodeId, Hlc)| CopyStream {
            node: node.to_string(),
            region: view.members.get(&node).map_or_else(String::new, |member| member.region.to_string()),
            age_ms: copy_age_ms(watermark, self.local.now()),
        };
        let (hits, misses) = (copies.meters.hits.load(Ordering::Relaxed), copies.meters.misses.load(Ordering::Relaxed));
        CopiesView { entries, bytes, hits, misses, streams: lock(&copies.holder).watermark().map(stream).collect() }
    }
}

/// Registers the metrics' descriptions with the active recorder.
pub(crate) fn describe() {
    describe_counter!("isochrone_copies_hits_total", "Reads of keys with remote replicas that were served from a read copy");
    describe_counter!("isochrone_copies_misses_total", "Reads of keys with remote replicas that were sent to a replica");
    describe_counter!(
        "isochrone_copies_stale_hits_total",
        "Hits that were served from an aging read copy because no replica was reachable"
    );
    describe_counter!("isochrone_copies_invalidated_total", "Read copies invalidated by a write at another daemon");
    describe_counter!(
        "isochrone_copies_overflows_total",
        "Invalidation streams that were closed because the subscriber's queue overflowed"
    );
    describe_counter!("isochrone_copies_streams_broken_total", "Invalidation streams that broke or could not be opened");
    describe_gauge!("isochrone_copies_entries", "Read copies in memory");
    describe_gauge!("isochrone_copies_bytes", Unit::Bytes, "Memory used by read copies");
    describe_gauge!("isochrone_copies_streams", "Daemons that send invalidations to this one");
    describe_gauge!("isochrone_copies_subscribers", "Daemons that this one sends invalidations to");
}
