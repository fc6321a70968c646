//! Tracks a purge from acceptance until it is settled (U5), and reports its progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::NodeId;
use metrics::histogram;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::sync::lease_expiry;
use super::wire::{FlushReport, PurgeEntry};
use super::{CacheCluster, CacheMember, SyncState};
use crate::cache::{PurgeBatch, PurgeEpoch};
use crate::planted::PlantedBug;

const CLOSE_POLL: Duration = Duration::from_millis(10);

/// The progress of a purge in one region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionPurged {
    /// The region's name.
    pub region: Arc<str>,
    /// The number of its daemons that have a cache.
    pub daemons: usize,
    /// How many of them have confirmed.
    pub confirmed: usize,
    /// The time until the last confirmation, or until the wait ended.
    pub took: Duration,
}

impl RegionPurged {
    /// Whether all daemons in the region have applied the purge.
    #[must_use]
    pub const fn is_applied(&self) -> bool {
        self.confirmed == self.daemons
    }
}

/// The result of a purge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgeReceipt {
    /// The purge's epoch on the daemon that accepted it.
    pub epoch: PurgeEpoch,
    /// Whether every cache either has the purge or knows that it is isolated.
    pub is_settled: bool,
    /// All regions with a cache, fastest first.
    pub regions: Vec<RegionPurged>,
}

/// One cache's confirmation that it has applied a purge.
#[derive(Debug, Clone)]
pub(super) struct PurgeConfirmation {
    node: NodeId,
    at: Instant,
    is_kept: bool,
    /// The leases that the cache had granted at that time: holder and expiry.
    leases: Arc<[(NodeId, Instant)]>,
}

/// A purge that was applied locally and is propagating to the peers. Dropping this does not cancel it.
pub struct PurgeProgress {
    cluster: Arc<CacheCluster>,
    number: u64,
    epoch: PurgeEpoch,
    accepted_at: Instant,
    caches: Vec<CacheMember>,
    incoming: mpsc::UnboundedReceiver<PurgeConfirmation>,
    confirmations: BTreeMap<NodeId, PurgeConfirmation>,
}

impl CacheCluster {
    /// Whether this daemon can store a purge and send it to the other caches.
    pub(crate) fn accepts_purges(self: &Arc<Self>) -> bool {
        self.adopt_members();
        self.state().accepts_purges()
    }

    /// Accepts no more purges, and waits until the last one is on disk. The other caches then get two heartbeat intervals to confirm it.
    pub(crate) async fn close(&self) {
        let last = {
            let mut state = self.state();
            state.is_closed = true;
            state.journal.applied.of(self.store)
        };
        drop(timeout(self.options.lease, self.flushed.subscribe().wait_for(|(flushed, _)| flushed.of(self.store) >= last)).await);
        let is_confirmed = |state: &SyncState| state.caches().all(|other| state.confirmed.get(&other.member.node) >= Some(&last));
        let until = Instant::now() + 2 * self.options.heartbeat;
        while last >= self.first_number && !is_confirmed(&self.state()) && Instant::now() < until {
            sleep(CLOSE_POLL).await;
        }
    }

    /// Accepts a purge, unless [`CacheCluster::accepts_purges`] is false.
    pub(crate) fn purge(self: &Arc<Self>, batch: PurgeBatch) -> Option<PurgeProgress> {
        let (accepted_at, (confirm, incoming)) = (Instant::now(), mpsc::unbounded_channel());
        self.adopt_members();
        let mut state = self.state();
        state.accepts_purges().then_some(())?;
        let previous = state.journal.applied.of(self.store);
        let (number, epoch) = (self.first_number.max(previous + 1), PurgeEpoch(self.cache.epoch().0 + 1));
        self.accept(&mut state, Arc::new(PurgeEntry { source: self.store, number, previous, epoch, batch }));
        state.waiting.insert(number, confirm);
        let caches = state.caches().map(|other| &other.member).chain([&self.me]).cloned().collect();
        Some(PurgeProgress { cluster: self.clone(), number, epoch, accepted_at, caches, incoming, confirmations: BTreeMap::new() })
    }

    /// Notifies the waiters of the locally accepted purges that `node` has newly confirmed.
    pub(super) fn confirm(&self, state: &mut SyncState, node: NodeId, report: &FlushReport) {
        let (before, through) = (state.confirmed.entry(node).or_default(), report.flushed.of(self.store));
        if through <= *before {
            return;
        }
        let leases = report.leases.iter().map(|(holder, left)| (*holder, lease_expiry(*left))).collect();
        let confirmation = PurgeConfirmation { node, at: Instant::now(), is_kept: report.is_kept, leases };
        for (_, waiter) in state.waiting.range(std::mem::replace(before, through) + 1..=through) {
            // A waiter unregisters itself before it is dropped.
            drop(waiter.send(confirmation.clone()));
        }
    }
}

impl PurgeProgress {
    /// Waits for the next region whose daemons have all confirmed. Returns `None` when the purge is settled, or cannot settle within two
    /// lease periods.
    pub async fn next_region(&mut self) -> Option<RegionPurged> {
        let lease = self.cluster.options.lease;
        loop {
            let has_all = self.caches.iter().all(|cache| self.confirmations.contains_key(&cache.node));
            let unsettled = if has_all { self.accepted_at } else { self.accepted_at + lease };
            let until = self.settles_at().map_or(unsettled, |at| at.min(self.accepted_at + 2 * lease));
            let confirmation = match until <= Instant::now() {
                true => self.incoming.try_recv().ok()?,
                false => timeout_at(until, self.incoming.recv()).await.ok()??,
            };
            let node = confirmation.node;
            self.confirmations.insert(node, confirmation);
            let region = self.caches.iter().find(|cache| cache.node == node).map(|cache| self.region(&cache.region));
            if let Some(region) = region.filter(RegionPurged::is_applied) {
                histogram!("isochrone_proxy_purge_seconds", "region" => region.region.clone()).record(region.took);
                return Some(region);
            }
        }
    }

    /// Waits for all regions.
    pub async fn settle(&mut self) {
        while self.next_region().await.is_some() {}
    }

    /// The current state of the purge.
    #[must_use]
    pub fn receipt(&self) -> PurgeReceipt {
        let regions: BTreeMap<_, _> = self.caches.iter().map(|cache| (&cache.region, self.region(&cache.region))).collect();
        let mut regions: Vec<_> = regions.into_values().collect();
        regions.sort_by_key(|region| (!region.is_applied(), region.took));
        let is_settled = self.settles_at().is_some_and(|at| at <= Instant::now()) && self.cluster.state().is_member;
        PurgeReceipt { epoch: self.epoch, is_settled, regions }
    }

    /// When the purge settles (U5). `None` until this daemon and a majority have it on disk.
    fn settles_at(&self) -> Option<Instant> {
        let has_kept = |node| self.confirmations.get(&node).is_some_and(|confirmation| confirmation.is_kept);
        let has_majority = self.caches.iter().filter(|cache| has_kept(cache.node)).count() > self.caches.len() / 2;
        let leases = self.confirmations.values().flat_map(|confirmation| confirmation.leases.iter());
        let open = leases.filter(|(holder, _)| !self.confirmations.contains_key(holder) && !PlantedBug::LeasesNotAwaited.is_planted());
        (has_majority && has_kept(self.cluster.me.node)).then(|| open.map(|(_, until)| *until).max().unwrap_or(self.accepted_at))
    }

    fn region(&self, name: &Arc<str>) -> RegionPurged {
        let daemons = self.caches.iter().filter(|cache| cache.region == *name);
        let times: Vec<_> = daemons.map(|cache| self.confirmations.get(&cache.node).map(|confirmation| confirmation.at)).collect();
        let last = times.iter().map(|at| at.unwrap_or_else(Instant::now)).max().unwrap_or(self.accepted_at);
        RegionPurged {
            region: name.clone(),
            daemons: times.len(),
            confirmed: times.iter().flatten().count(),
            took: last - self.accepted_at,
        }
    }
}

impl Drop for PurgeProgress {
    fn drop(&mut self) {
        self.cluster.state().waiting.remove(&self.number);
    }
}
