//! Tracks a purge from acceptance until it is settled (U5), and reports its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::NodeId;
use metrics::histogram;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::sync::lease_expiry;
use super::topology::grantors;
use super::wire::{FlushReport, PurgeEntry};
use super::{CacheCluster, SyncState};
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

/// What the waiter for a purge is notified of.
#[derive(Debug, Clone)]
pub(super) enum PurgeEvent {
    Confirmed(PurgeConfirmation),
    /// A member that was assumed to have a cache has none.
    NoCache(NodeId),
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
    /// The region of each cache.
    caches: BTreeMap<NodeId, Arc<str>>,
    /// The grantors (U10), and how many there may be.
    grantors: BTreeSet<NodeId>,
    grantors_max: usize,
    incoming: mpsc::UnboundedReceiver<PurgeEvent>,
    /// The daemons that have confirmed, and those of the caches that have it on disk.
    confirmed: BTreeSet<NodeId>,
    kept: BTreeSet<NodeId>,
    /// The progress of each region. `took` is the time until its latest confirmation.
    regions: BTreeMap<Arc<str>, RegionPurged>,
    /// The leases that those daemons had granted to caches that have not confirmed, with their expiry.
    open_leases: BTreeMap<NodeId, Instant>,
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
        let accepted_at = Instant::now();
        let (confirm, incoming) = mpsc::unbounded_channel();
        self.adopt_members();
        let mut state = self.state();
        if !state.accepts_purges() {
            return None;
        }
        let previous = state.journal.applied.of(self.store);
        let (number, epoch) = (self.first_number.max(previous + 1), PurgeEpoch(self.cache.epoch().0 + 1));
        self.accept(&mut state, Arc::new(PurgeEntry { source: self.store, number, previous, epoch, batch }));
        state.waiting.insert(number, confirm);
        let caches = state.caches().map(|other| &other.member).chain([&self.me]);
        let caches: BTreeMap<_, _> = caches.map(|cache| (cache.node, cache.region.clone())).collect();
        let mut regions = BTreeMap::new();
        for region in caches.values() {
            let unconfirmed = || RegionPurged { region: region.clone(), daemons: 0, confirmed: 0, took: Duration::ZERO };
            regions.entry(region.clone()).or_insert_with(unconfirmed).daemons += 1;
        }
        Some(PurgeProgress {
            cluster: self.clone(),
            number,
            epoch,
            accepted_at,
            caches,
            grantors: state.topology.grantors.clone(),
            grantors_max: state.topology.limits.grantors,
            incoming,
            confirmed: BTreeSet::new(),
            kept: BTreeSet::new(),
            regions,
            open_leases: BTreeMap::new(),
        })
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
            drop(waiter.send(PurgeEvent::Confirmed(confirmation.clone())));
        }
    }
}

impl PurgeProgress {
    /// Waits for the next region whose daemons have all confirmed. Returns `None` when the purge is settled, or cannot settle within two
    /// lease periods.
    pub async fn next_region(&mut self) -> Option<RegionPurged> {
        let lease = self.cluster.options.lease;
        loop {
            let has_all = self.regions.values().all(RegionPurged::is_applied);
            let unsettled = if has_all { self.accepted_at } else { self.accepted_at + lease };
            let until = self.settles_at().map_or(unsettled, |at| at.min(self.accepted_at + 2 * lease));
            let event = match until <= Instant::now() {
                true => self.incoming.try_recv().ok()?,
                false => timeout_at(until, self.incoming.recv()).await.ok()??,
            };
            let region = match event {
                PurgeEvent::Confirmed(confirmation) => self.record(&confirmation),
                PurgeEvent::NoCache(node) => self.leave_out(node),
            };
            if let Some(region) = region.filter(RegionPurged::is_applied) {
                histogram!("isochrone_proxy_purge_seconds", "region" => region.region.clone()).record(region.took);
                return Some(region);
            }
        }
    }

    /// Records a confirmation. Returns the progress of its region.
    fn record(&mut self, confirmation: &PurgeConfirmation) -> Option<RegionPurged> {
        let node = confirmation.node;
        self.confirmed.insert(node).then_some(())?;
        self.open_leases.remove(&node);
        for (holder, until) in confirmation.leases.iter().filter(|(holder, _)| !self.confirmed.contains(holder)) {
            self.open_leases.entry(*holder).and_modify(|latest| *latest = *until.max(latest)).or_insert(*until);
        }
        let region = self.regions.get_mut(self.caches.get(&node)?)?;
        self.kept.extend(confirmation.is_kept.then_some(node));
        (region.confirmed, region.took) = (region.confirmed + 1, region.took.max(confirmation.at - self.accepted_at));
        Some(region.clone())
    }

    /// Stops waiting for a daemon without a cache. Returns the progress of its region.
    fn leave_out(&mut self, node: NodeId) -> Option<RegionPurged> {
        if self.confirmed.contains(&node) {
            return None;
        }
        // A lease that it seems to hold is still awaited, because it may have restarted with a cache.
        let name = self.caches.remove(&node)?;
        if self.grantors.contains(&node) {
            self.grantors = grantors(self.caches.iter().map(|(node, region)| (*node, region)), self.grantors_max);
        }
        self.regions.get_mut(&name)?.daemons -= 1;
        self.regions.retain(|_, region| region.daemons > 0);
        self.regions.get(&name).cloned()
    }

    /// Waits for all regions.
    pub async fn settle(&mut self) {
        while self.next_region().await.is_some() {}
    }

    /// The current state of the purge.
    #[must_use]
    pub fn receipt(&self) -> PurgeReceipt {
        let mut regions: Vec<_> = self.regions.values().cloned().collect();
        regions.iter_mut().filter(|region| !region.is_applied()).for_each(|region| region.took = self.accepted_at.elapsed());
        regions.sort_by_key(|region| (!region.is_applied(), region.took));
        let is_settled = self.settles_at().is_some_and(|at| at <= Instant::now()) && self.cluster.state().is_member;
        PurgeReceipt { epoch: self.epoch, is_settled, regions }
    }

    /// When the purge settles (U5, U10). `None` until this daemon and a majority have it on disk.
    fn settles_at(&self) -> Option<Instant> {
        let has_grantors =
            self.grantors.intersection(&self.kept).count() > self.grantors.len() / 2 || PlantedBug::GrantorsNotAwaited.is_planted();
        let has_majority = has_grantors && self.kept.len() > self.caches.len() / 2 && self.kept.contains(&self.cluster.me.node);
        let open = self.open_leases.values().filter(|_| !PlantedBug::LeasesNotAwaited.is_planted());
        has_majority.then(|| open.copied().max().unwrap_or(self.accepted_at))
    }
}

impl Drop for PurgeProgress {
    fn drop(&mut self) {
        self.cluster.state().waiting.remove(&self.number);
    }
}
