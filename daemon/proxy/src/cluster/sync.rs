//! Purge replication: the accepting daemon pushes purges, heartbeats fetch missed ones, and each cache persists them (U1 to U4).

use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{NodeId, WallMicros};
use metrics::{counter, gauge};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::journal::PurgeVector;
use super::wire::{CacheCall, CatchUp, FlushReport, PurgeEntry, decode, encode};
use super::{CacheCluster, PeerCache, PeerFault, SyncState};
use crate::cache::{Cache, Purge, PurgeEpoch, PurgeWhat};
use crate::planted::PlantedBug;

/// Purges that arrive within this time after a push are batched into the next one.
const PUSH_PAUSE: Duration = Duration::from_millis(3);
/// The longest lease that a daemon requests.
const LEASE_MAX: Duration = Duration::from_secs(60);

const EVERYTHING: Purge = Purge { what: PurgeWhat::All(true), soft: false };

/// Restores the vector of purges applied before this start. Empties the cache if it lacks any of them (U2).
pub(super) fn restore_vector(kept: Option<&[u8]>, cache: &Cache, now: WallMicros) -> PurgeVector {
    let kept = kept.filter(|_| !PlantedBug::VectorNotKept.is_planted());
    let (vector, epoch): (PurgeVector, PurgeEpoch) = kept.and_then(decode).unwrap_or_default();
    if cache.epoch() < epoch && !PlantedBug::DiskTierNotSynced.is_planted() {
        cache.purge_numbered(&EVERYTHING.into(), epoch, now);
    }
    vector
}

/// When a lease that starts now has expired on every clock, allowing for drift.
pub(super) fn lease_expiry(lease: Duration) -> Instant {
    Instant::now() + lease.min(LEASE_MAX) * 21 / 20
}

impl CacheCluster {
    /// Updates the peers from the council's member list.
    pub(crate) fn adopt_members(self: &Arc<Self>) {
        let mut guard = self.state();
        let (state, members) = (&mut *guard, self.peers.members());
        state.is_member = members.iter().any(|member| member.node == self.me.node);
        state.others.retain(|node, _| members.iter().any(|member| member.node == *node));
        for member in members.into_iter().filter(|member| member.node != self.me.node) {
            match state.others.entry(member.node) {
                Entry::Occupied(known) => known.into_mut().member = member,
                Entry::Vacant(place) => {
                    // The peer may hold a lease granted before this daemon restarted.
                    state.granted.entry(member.node).or_insert_with(|| lease_expiry(self.options.lease));
                    self.background.spawn(self.clone().send_heartbeats(member.node));
                    place.insert(PeerCache { member, has_cache: true, synced_at: None });
                }
            }
        }
        self.renew_lease(state);
    }

    /// Recomputes the lease from the latest heartbeats (U4).
    fn renew_lease(&self, state: &SyncState) {
        let mut synced: Vec<_> = state.caches().map(|other| other.synced_at).collect();
        synced.sort_unstable();
        let end = |from: Instant| (from + self.options.lease - self.started).as_micros() as u64;
        let held = self.lease_micros.load(Ordering::Acquire).min(end(Instant::now()));
        let lease = match synced.get(synced.len() / 2) {
            _ if !state.is_member => held,
            None => u64::MAX,
            Some(majority) => majority.map_or(0, end).max(held),
        };
        self.lease_micros.store(lease, Ordering::Release);
        self.has_caught_up.send_if_modified(|has| lease > 0 && !std::mem::replace(has, true));
    }

    /// Logs when the daemon becomes isolated or recovers, and updates the gauge. Returns whether it is isolated.
    pub(crate) fn report_isolation(&self, was_isolated: bool) -> bool {
        let is_isolated = self.is_isolated() && self.started.elapsed() > self.options.lease;
        gauge!("isochrone_proxy_isolated").set(u8::from(is_isolated));
        match (was_isolated, is_isolated) {
            (false, true) => tracing::warn!("the proxy is partitioned from the majority of caches and may miss purges"),
            (true, false) => tracing::info!("the proxy has caught up with the purges of the other caches"),
            _ => {}
        }
        is_isolated
    }

    /// Sends heartbeats to a daemon for as long as it is a member (U3).
    async fn send_heartbeats(self: Arc<Self>, node: NodeId) {
        loop {
            let (sent, lease) = (Instant::now(), self.options.lease);
            let call = encode(&CacheCall::Heartbeat { applied: self.applied(), lease });
            let response =
                self.peers.call(node, call, lease / 2, false).await.and_then(|bytes| decode(&bytes).ok_or(PeerFault::Unanswered));
            let Some(pause) = self.handle_catch_up(node, sent, response) else { return };
            sleep_until(sent + pause).await;
        }
    }

    /// Handles a heartbeat response. Returns the delay until the next heartbeat, or `None` if the peer is no longer a member.
    fn handle_catch_up(&self, node: NodeId, sent: Instant, response: Result<CatchUp, PeerFault>) -> Option<Duration> {
        let mut state = self.state();
        let other = state.others.get_mut(&node)?;
        let pause = match response {
            Err(PeerFault::Unanswered) => self.options.heartbeat,
            Err(PeerFault::NoCache) => {
                other.has_cache = false;
                state.granted.remove(&node);
                self.options.lease
            }
            Ok(CatchUp { missed, applied, report }) => {
                other.has_cache = true;
                other.synced_at = other.synced_at.max(applied.is_some().then_some(sent));
                self.apply(&mut state, missed, applied.as_ref());
                self.confirm(&mut state, node, &report);
                if applied.is_some() { self.options.heartbeat } else { Duration::ZERO }
            }
        };
        self.renew_lease(&state);
        Some(pause)
    }

    /// Applies the new purges. If any are missing before them, or up to `reach`, everything is purged (U3).
    fn apply(&self, state: &mut SyncState, entries: Vec<Arc<PurgeEntry>>, reach: Option<&PurgeVector>) {
        let (now, mut has_gap) = ((self.wall)(), false);
        for entry in entries {
            let known = state.journal.applied.of(entry.source);
            if entry.number > known {
                has_gap |= entry.previous > known;
                self.cache.purge_numbered(&entry.batch, entry.epoch, now);
                state.journal.add(entry);
                counter!("isochrone_proxy_purges_total").increment(1);
            }
        }
        if let Some(reach) = reach {
            has_gap |= !state.journal.applied.covers(reach);
            state.journal.applied.join(reach);
        }
        if has_gap && !PlantedBug::GapIgnored.is_planted() {
            tracing::warn!(
                "purging the whole cache: it missed purges that are no longer in the peer's journal (proxy.cluster.journal_bytes)"
            );
            counter!("isochrone_proxy_purge_gaps_total").increment(1);
            self.cache.purge(&EVERYTHING, now);
        }
        if *self.applied.borrow() != state.journal.applied {
            self.applied.send_replace(state.journal.applied.clone());
        }
    }

    /// Applies a locally accepted purge and queues it for the next push (U1).
    pub(super) fn accept(&self, state: &mut SyncState, entry: Arc<PurgeEntry>) {
        self.apply(state, vec![entry.clone()], None);
        state.unsent.push(entry);
        self.has_unsent.notify_one();
    }

    /// The vector of all purges applied so far.
    pub(crate) fn applied(&self) -> PurgeVector {
        self.state().journal.applied.clone()
    }

    /// Waits up to one heartbeat interval for the `wanted` purges. Returns whether they have been applied (U6).
    pub(crate) async fn reaches(&self, wanted: &PurgeVector) -> bool {
        let mut applied = self.applied.subscribe();
        PlantedBug::HomeLagsBehind.is_planted()
            || timeout(self.options.heartbeat, applied.wait_for(|applied| applied.covers(wanted))).await.is_ok()
    }

    /// Pushes locally accepted purges to all peers. There is no retry, because heartbeats repair lost pushes.
    pub(super) async fn push(self: Arc<Self>) {
        loop {
            self.has_unsent.notified().await;
            self.push_unsent();
            sleep(PUSH_PAUSE).await;
        }
    }

    fn push_unsent(self: &Arc<Self>) {
        let mut state = self.state();
        if state.unsent.is_empty() {
            return;
        }
        let body = encode(&CacheCall::Push(std::mem::take(&mut state.unsent)));
        for node in state.caches().map(|other| other.member.node) {
            let (cluster, body) = (self.clone(), body.clone());
            self.background.spawn(async move {
                let response = cluster.peers.call(node, body, cluster.options.lease / 2, false).await;
                if let Some(report) = response.ok().and_then(|bytes| decode(&bytes)) {
                    cluster.confirm(&mut cluster.state(), node, &report);
                }
            });
        }
    }

    /// Persists applied purges in batches (U2, U8).
    pub(super) async fn flush(self: Arc<Self>, mut applied: watch::Receiver<PurgeVector>) {
        let mut saved = self.flushed.borrow().0.clone();
        while applied.changed().await.is_ok() {
            let (kept, batches) = {
                let state = self.state();
                ((state.journal.applied.clone(), self.cache.epoch()), state.journal.batches_after(saved.clone()))
            };
            if !PlantedBug::DiskTierNotSynced.is_planted() {
                self.cache.sync_purges().await;
            }
            let is_kept = self.peers.keep_with_journal(encode(&kept), batches.iter().map(encode).collect()).await;
            if is_kept {
                saved.clone_from(&kept.0);
            }
            self.flushed.send_replace((kept.0, is_kept));
            let mut state = self.state();
            let report = self.report(&mut state);
            self.confirm(&mut state, self.me.node, &report);
        }
    }

    fn report(&self, state: &mut SyncState) -> FlushReport {
        let (now, (flushed, is_kept)) = (Instant::now(), self.flushed.borrow().clone());
        state.granted.retain(|_, until| *until > now);
        FlushReport { flushed, is_kept, leases: state.granted.iter().map(|(node, until)| (*node, *until - now)).collect() }
    }

    /// Handles a push. Pushes can arrive out of order, so it waits briefly for earlier ones.
    pub(crate) async fn handle_push(&self, entries: Vec<Arc<PurgeEntry>>) -> Option<FlushReport> {
        let (first, last) = (entries.first()?.clone(), entries.last()?.number);
        let (mut applied, mut flushed) = (self.applied.subscribe(), self.flushed.subscribe());
        if timeout(self.options.heartbeat, applied.wait_for(|applied| applied.of(first.source) >= first.previous)).await.is_ok() {
            self.apply(&mut self.state(), entries, None);
            drop(timeout(self.options.heartbeat, flushed.wait_for(|(flushed, _)| flushed.of(first.source) >= last)).await);
        }
        Some(self.report(&mut self.state()))
    }

    /// Handles a heartbeat and grants a lease (U4).
    pub(crate) fn handle_heartbeat(&self, from: NodeId, known: &PurgeVector, lease: Duration) -> CatchUp {
        let mut state = self.state();
        state.granted.insert(from, lease_expiry(lease));
        if let Some(other) = state.others.get_mut(&from) {
            other.has_cache = true;
        }
        let (missed, is_all) = state.journal.after(known);
        CatchUp { missed, applied: is_all.then(|| state.journal.applied.clone()), report: self.report(&mut state) }
    }
}
