//! Logs the expiries of an eventual namespace on time, while any daemon's hub follows it.
//!
//! It lists the store's deadlines once, and then follows the change log. If not all fit into its index, it lists them again before the
//! first dropped one is due.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use isochrone_ident::{Hlc, Key, Kind, Namespace, Version, WallMicros, lock};
use isochrone_replica::{ChangePosition, ChangeRecord};
use isochrone_store::internal::ReplicaStore;
use tokio::time::{Instant, sleep};

use super::WatchService;
use super::expiries::PendingExpiries;
use crate::cluster::view::ClusterView;

/// How many keys are listed, looked up or reported at a time.
const PAGE_KEYS: usize = 256;
const PAGE_PAUSE: Duration = Duration::from_millis(2);
/// How long before a dropped deadline the next listing begins.
const LISTING_LEAD_MS: u64 = 5_000;
/// The pause after a listing is this multiple of its duration, and at least a second.
const LISTING_PAUSE_FACTOR: u32 = 2;

/// Expiries are logged until the last reference is dropped.
pub(super) struct DeadlineLease;

struct DeadlineListing {
    after: Option<Key>,
    /// Earlier deadlines are in the index, or have been reported.
    from: WallMicros,
    began: Instant,
}

struct DeadlineFollower {
    context: Arc<WatchService>,
    ns: Namespace,
    expiries: PendingExpiries,
    place: ChangePosition,
    /// When the log was last read to its end.
    read_at: WallMicros,
    listing: Option<DeadlineListing>,
    next_listing: Instant,
}

impl WatchService {
    /// `None` for a strong namespace, whose replicas write their expiries (Q16).
    pub(super) fn follow_deadlines(self: &Arc<Self>, ns: &Namespace) -> Option<Arc<DeadlineLease>> {
        if self.local.view.load().is_strong(ns) {
            return None;
        }
        let mut leases = lock(&self.watches.deadline_leases);
        leases.retain(|_, lease| lease.strong_count() > 0);
        if let Some(lease) = leases.get(ns).and_then(Weak::upgrade) {
            return Some(lease);
        }
        let lease = Arc::new(DeadlineLease);
        leases.insert(ns.clone(), Arc::downgrade(&lease));
        let mut follower = DeadlineFollower {
            context: Arc::clone(self),
            ns: ns.clone(),
            expiries: self.pending_expiries(),
            place: self.watches.eventual.head(),
            read_at: self.local.now(),
            listing: None,
            next_listing: Instant::now(),
        };
        follower.expiries.record_dropped(follower.read_at);
        self.local.spawn(follower.run(Arc::downgrade(&lease)));
        Some(lease)
    }

    pub(super) fn pending_expiries(&self) -> PendingExpiries {
        PendingExpiries::new(self.local.options.watch.recent_bytes / 2)
    }
}

impl DeadlineFollower {
    async fn run(mut self, lease: Weak<DeadlineLease>) {
        while lease.strong_count() > 0 {
            let namespaces = lock(&self.context.watches.deadline_leases).len();
            self.expiries.bytes_max = self.context.local.options.watch.recent_bytes / namespaces.max(2);
            self.read_log().await;
            self.list_page();
            let is_busy = self.report_due() == PAGE_KEYS || self.listing.is_some();
            sleep(if is_busy { PAGE_PAUSE } else { self.context.local.options.heartbeat }).await;
        }
    }

    /// The deadline of a key that this daemon serves, unless that was deleted or flushed.
    fn deadline_of(&self, key: &Key) -> Option<(Version, WallMicros)> {
        let view = self.context.local.view.load();
        let slot = ClusterView::slot(&self.ns, key.as_bytes());
        if !view.reads_here(view.namespace(&self.ns)?, slot) {
            return None;
        }
        let flush = self.context.local.flushes.of(&self.ns);
        // An object whose last element was removed expires at time zero.
        self.context.store.deadline(slot, &self.ns, key).filter(|(version, at)| at.0 > 0 && Some(*version) > flush)
    }

    async fn read_log(&mut self) {
        let now = self.context.local.now();
        let head = self.context.watches.eventual.head();
        loop {
            let Ok(page) = self.context.watches.eventual.after(&self.ns, self.place, PAGE_KEYS) else {
                self.place = self.context.watches.eventual.head();
                self.expiries.record_dropped(self.read_at);
                break;
            };
            self.place = page.through;
            let written = page.changes.into_iter().filter(|(_, change)| !change.is_expiry).map(|(_, change)| change.key);
            for key in BTreeSet::from_iter(written) {
                self.expiries.set(&key, self.deadline_of(&key));
            }
            if self.place >= head {
                break;
            }
            tokio::task::yield_now().await;
        }
        self.read_at = now;
    }

    fn list_page(&mut self) {
        let soon = self.context.local.now().plus_millis(LISTING_LEAD_MS);
        if self.listing.is_none()
            && Instant::now() >= self.next_listing
            && let Some(from) = self.expiries.dropped_from.take_if(|at| *at <= soon)
        {
            self.listing = Some(DeadlineListing { after: None, from, began: Instant::now() });
        }
        let Some(listing) = &mut self.listing else { return };
        let after = listing.after.as_ref().map(Key::as_bytes);
        // After an error, the sweep reports the remaining keys.
        let page = self.context.store.list(&self.ns, Kind::Value, b"", after, PAGE_KEYS, &|_| true).unwrap_or_default();
        for listed in page.items {
            if let Some(at) = listed.expires_at.filter(|at| *at >= listing.from) {
                self.expiries.set(&listed.key, Some((listed.version, at)));
            }
        }
        listing.after = page.next;
        if listing.after.is_none() {
            self.next_listing = Instant::now() + (listing.began.elapsed() * LISTING_PAUSE_FACTOR).max(Duration::from_secs(1));
            self.listing = None;
        }
    }

    /// Returns how many keys were due.
    fn report_due(&mut self) -> usize {
        let now = self.context.local.now();
        let skew_ms = self.context.local.options.clock.ahead_ms_max;
        let due = Vec::from_iter(std::iter::from_fn(|| self.expiries.next(now, skew_ms)).take(PAGE_KEYS));
        let mut changes = Vec::new();
        for (key, _) in &due {
            if let Some((version, _)) = self.deadline_of(key).filter(|(_, at)| at.plus_millis(skew_ms) < now) {
                changes.push((&self.ns, ChangeRecord { key: key.clone(), version, at: Hlc::at(now), is_expiry: true }));
            }
        }
        self.context.watches.eventual.record(changes.into_iter());
        due.len()
    }
}
