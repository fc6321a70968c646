//! A purge from when it is taken until it is settled (U5), and what is told of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::NodeId;
use metrics::histogram;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::sync::end_of;
use super::wire::{FlushReport, PurgeEntry};
use super::{CacheCluster, CacheMember, SyncState};
use crate::cache::{PurgeBatch, PurgeEpoch};
use crate::planted::PlantedBug;

/// How one region took a purge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionPurged {
    /// Its name.
    pub region: Arc<str>,
    /// Its daemons with a cache.
    pub daemons: usize,
    /// Those of them that have confirmed.
    pub confirmed: usize,
    /// Until the last of them had, or until the wait ended.
    pub took: Duration,
}

impl RegionPurged {
    /// Whether all its daemons have applied it.
    #[must_use]
    pub const fn is_applied(&self) -> bool {
        self.confirmed == self.daemons
    }
}

/// What came of a purge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgeReceipt {
    /// Its number where it was taken.
    pub epoch: PurgeEpoch,
    /// Whether every cache has it, or knows that it is isolated.
    pub is_settled: bool,
    /// All regions with a cache, the quickest first.
    pub regions: Vec<RegionPurged>,
}

/// A cache has applied a purge.
#[derive(Debug, Clone)]
pub(super) struct PurgeConfirmation {
    node: NodeId,
    at: Instant,
    is_kept: bool,
    /// Who held a lease of it then, and until when.
    leases: Arc<[(NodeId, Instant)]>,
}

/// A purge that is applied here and on its way to the others. It goes on when this is dropped.
pub struct PurgeProgress {
    cluster: Arc<CacheCluster>,
    number: u64,
    epoch: PurgeEpoch,
    taken: Instant,
    caches: Vec<CacheMember>,
    coming: mpsc::UnboundedReceiver<PurgeConfirmation>,
    confirmations: BTreeMap<NodeId, PurgeConfirmation>,
}

impl CacheCluster {
    /// Takes a purge.
    pub(crate) fn purge(self: &Arc<Self>, batch: PurgeBatch) -> PurgeProgress {
        let (taken, (confirm, coming)) = (Instant::now(), mpsc::unbounded_channel());
        self.adopt_members();
        let mut state = self.state();
        let previous = state.journal.applied.of(self.store);
        let (number, epoch) = (self.first_number.max(previous + 1), PurgeEpoch(self.cache.epoch().0 + 1));
        self.take(&mut state, Arc::new(PurgeEntry { taker: self.store, number, previous, epoch, batch }));
        state.waiting.insert(number, confirm);
        let caches = state.caches().map(|other| &other.member).chain([&self.me]).cloned().collect();
        PurgeProgress { cluster: self.clone(), number, epoch, taken, caches, coming, confirmations: BTreeMap::new() }
    }

    /// Tells those who wait how far a cache is with the purges that were taken here.
    pub(super) fn confirm(&self, state: &mut SyncState, node: NodeId, report: &FlushReport) {
        let (before, through) = (state.confirmed.entry(node).or_default(), report.flushed.of(self.store));
        if through <= *before {
            return;
        }
        let leases = report.leases.iter().map(|(holder, left)| (*holder, end_of(*left))).collect();
        let confirmation = PurgeConfirmation { node, at: Instant::now(), is_kept: report.is_kept, leases };
        for (_, waiter) in state.waiting.range(std::mem::replace(before, through) + 1..=through) {
            // A waiter takes itself off the list before it goes.
            drop(waiter.send(confirmation.clone()));
        }
    }
}

impl PurgeProgress {
    /// The next region all of whose daemons have confirmed. `None` when the purge is settled, or there is no hope of that within two leases.
    pub async fn next_region(&mut self) -> Option<RegionPurged> {
        let lease = self.cluster.options.lease;
        loop {
            let has_all = self.caches.iter().all(|cache| self.confirmations.contains_key(&cache.node));
            let unsettled = if has_all { self.taken } else { self.taken + lease };
            let until = self.settles_at().map_or(unsettled, |at| at.min(self.taken + 2 * lease));
            let confirmation = match until <= Instant::now() {
                true => self.coming.try_recv().ok()?,
                false => timeout_at(until, self.coming.recv()).await.ok()??,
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

    /// Waits for all of them.
    pub async fn settle(&mut self) {
        while self.next_region().await.is_some() {}
    }

    /// How it stands now.
    #[must_use]
    pub fn receipt(&self) -> PurgeReceipt {
        let regions: BTreeMap<_, _> = self.caches.iter().map(|cache| (&cache.region, self.region(&cache.region))).collect();
        let mut regions: Vec<_> = regions.into_values().collect();
        regions.sort_by_key(|region| (!region.is_applied(), region.took));
        let is_settled = self.settles_at().is_some_and(|at| at <= Instant::now()) && self.cluster.state().is_member;
        PurgeReceipt { epoch: self.epoch, is_settled, regions }
    }

    /// U5. `None` while the majority is lacking.
    fn settles_at(&self) -> Option<Instant> {
        let has_kept = |node| self.confirmations.get(&node).is_some_and(|confirmation| confirmation.is_kept);
        let has_majority = self.caches.iter().filter(|cache| has_kept(cache.node)).count() > self.caches.len() / 2;
        let leases = self.confirmations.values().flat_map(|confirmation| confirmation.leases.iter());
        let open = leases.filter(|(holder, _)| !self.confirmations.contains_key(holder) && !PlantedBug::LeasesNotAwaited.is_planted());
        (has_majority && has_kept(self.cluster.me.node)).then(|| open.map(|(_, until)| *until).max().unwrap_or(self.taken))
    }

    fn region(&self, name: &Arc<str>) -> RegionPurged {
        let daemons = self.caches.iter().filter(|cache| cache.region == *name);
        let times: Vec<_> = daemons.map(|cache| self.confirmations.get(&cache.node).map(|confirmation| confirmation.at)).collect();
        let last = times.iter().map(|at| at.unwrap_or_else(Instant::now)).max().unwrap_or(self.taken);
        RegionPurged { region: name.clone(), daemons: times.len(), confirmed: times.iter().flatten().count(), took: last - self.taken }
    }
}

impl Drop for PurgeProgress {
    fn drop(&mut self) {
        self.cluster.state().waiting.remove(&self.number);
    }
}
