//! Purge replication: the accepting daemon pushes purges, heartbeats fetch missed ones, and each cache persists them (U1 to U4).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{NodeId, WallMicros};
use metrics::{counter, gauge};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::journal::PurgeVector;
use super::topology::{CacheTopology, RoleLimits};
use super::wire::{FlushReport, PurgeEntry, decode, encode};
use super::{CacheCluster, PeerCache, PeerFault, SyncState};
use crate::cache::{Cache, Purge, PurgeEpoch, PurgeWhat};
use crate::planted::PlantedBug;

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
        let state = &mut *self.state();
        let version = self.peers.sparse_version();
        if version.is_some() && version == state.members_version {
            return;
        }
        let mut members: BTreeMap<_, _> = self.peers.members().into_iter().map(|member| (member.node, member)).collect();
        (state.is_member, state.members_version) = (members.remove(&self.me.node).is_some(), version);
        state.others.retain(|node, _| members.contains_key(node));
        for (node, member) in members {
            let other = match state.others.entry(node) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => {
                    // The peer may hold a lease granted before this daemon restarted.
                    state.granted.entry(node).or_insert_with(|| lease_expiry(self.options.lease));
                    place.insert(PeerCache::new(member.clone()))
                }
            };
            other.member = member;
            if version.is_some() {
                other.set_reachable(self.peers.reachable_incarnation(node));
            } else {
                // The node does not say, so only heartbeats decide.
                other.is_reachable = true;
            }
        }
        self.start_heartbeats(state);
    }

    /// Decides which peers get heartbeats, and starts a task for each that has none.
    pub(super) fn start_heartbeats(self: &Arc<Self>, state: &mut SyncState) {
        let caches = state.caches().map(|other| (&other.member, other.is_reachable));
        state.topology = CacheTopology::of(RoleLimits::of(state.members_version), &self.me, caches);
        for (node, other) in &mut state.others {
            if state.topology.gets_heartbeats(*node) && !std::mem::replace(&mut other.has_task, true) {
                self.background.spawn(self.clone().send_heartbeats(*node));
            }
        }
        self.renew_lease(state);
    }

    /// Recomputes the lease from the latest heartbeats (U4, U9).
    pub(super) fn renew_lease(&self, state: &SyncState) {
        let grantors = &state.topology.grantors;
        let is_grantor = grantors.contains(&self.me.node);
        let mut synced: Vec<_> = grantors.iter().filter_map(|grantor| state.others.get(grantor)).map(|other| other.synced_at).collect();
        synced.sort_unstable();
        let micros = |at: Instant| (at - self.started).as_micros() as u64;
        let end = |from: Instant| micros(from + self.options.lease);
        let held = self.lease_micros.load(Ordering::Acquire).min(end(Instant::now()));
        let lease = match synced.get(synced.len().saturating_sub(usize::from(!is_grantor)) / 2) {
            _ if !state.is_member => held,
            None => u64::MAX,
            Some(majority) => majority.map_or(0, end).max(state.relayed_lease.map_or(0, micros)).max(held),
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

    /// Calls a peer and decodes its response.
    pub(super) async fn call<T: DeserializeOwned>(&self, node: NodeId, call: Bytes, deadline: Duration) -> Result<T, PeerFault> {
        self.peers.call(node, call, deadline, false).await.and_then(|bytes| decode(&bytes).ok_or(PeerFault::Unanswered))
    }

    /// Applies the new purges. If any are missing before them, or up to `reach`, everything is purged (U3).
    pub(super) fn apply(&self, state: &mut SyncState, entries: Vec<Arc<PurgeEntry>>, reach: Option<&PurgeVector>) {
        let (now, before, mut has_gap) = ((self.wall)(), state.journal.cursor, false);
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
            state.journal.skip_to(reach);
        }
        if has_gap && !PlantedBug::GapIgnored.is_planted() {
            tracing::warn!(
                "purging the whole cache: it missed purges that are no longer in the peer's journal (proxy.cluster.journal_bytes)"
            );
            counter!("isochrone_proxy_purge_gaps_total").increment(1);
            self.cache.purge(&EVERYTHING, now);
        }
        if state.journal.cursor != before {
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
            let pause = self.state().topology.limits.push_pause;
            sleep(pause).await;
        }
    }

    fn push_unsent(self: &Arc<Self>) {
        let mut state = self.state();
        if state.unsent.is_empty() {
            return;
        }
        let unsent = std::mem::take(&mut state.unsent);
        state.last_pushed = unsent.last().cloned();
        self.push_to_all(&state, unsent);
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

    pub(super) fn report(&self, state: &mut SyncState) -> FlushReport {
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
}
