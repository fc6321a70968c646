//! Heartbeats in a sparse mesh (U9). They carry only what has changed, and pass a relay's lease on to its region.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId};
use tokio::time::Instant;

use super::journal::{JournalCursor, PurgeVector};
use super::receipt::PurgeEvent;
use super::sync::lease_expiry;
use super::wire::{CacheCall, PurgeEntry, SyncResponse, encode};
use super::{CacheCluster, PeerCache, PeerFault, SyncState};
use crate::planted::PlantedBug;

/// A lease is renewed this many times in its duration. It has to last for two of these intervals and a round trip, because it is passed on.
const RENEWALS: u32 = 4;

impl PeerCache {
    /// Records what gossip says about the peer. A restart may have given it a cache.
    pub(super) fn set_reachable(&mut self, incarnation: Option<Incarnation>) {
        self.is_reachable = incarnation.is_some();
        if let Some(incarnation) = incarnation.filter(|incarnation| *incarnation != self.incarnation) {
            (self.incarnation, self.has_cache, self.cursor) = (incarnation, true, JournalCursor::default());
        }
    }
}

impl CacheCluster {
    /// Sends one heartbeat. Returns the interval until the next.
    pub(super) async fn sparse_heartbeat(self: &Arc<Self>, node: NodeId) -> Duration {
        let (sent, lease) = (Instant::now(), self.options.lease);
        let Some(peer_lease) = self.sync_with(node, lease).await else { return self.options.heartbeat };
        let peer_lease = if PlantedBug::RelayExtendsLease.is_planted() { lease } else { peer_lease };
        let state = &mut *self.state();
        state.others.entry(node).and_modify(|other| other.synced_at = other.synced_at.max(Some(sent)));
        // The peer's clock may run faster than this one.
        state.relayed_lease = state.relayed_lease.max(Some(sent + lease.min(peer_lease * 19 / 20)));
        self.renew_lease(state);
        self.options.heartbeat.max(lease / RENEWALS)
    }

    /// Fetches the purges that a peer has applied and this cache has not. Returns how long the peer's lease still lasted.
    async fn sync_with(self: &Arc<Self>, node: NodeId, lease: Duration) -> Option<Duration> {
        let (own, since) = {
            let state = self.state();
            (state.journal.cursor, state.others.get(&node)?.cursor)
        };
        let deadline = self.options.lease / 2;
        let SyncResponse { cursor, news, lease_left_ms } =
            match self.call(node, encode(&CacheCall::Sync { lease, own, since }), deadline).await {
                Ok(response) => response,
                Err(PeerFault::Unanswered) => return None,
                Err(PeerFault::NoCache) => {
                    self.record_no_cache(node, None);
                    return None;
                }
            };
        loop {
            let known = self.state().journal.applied.behind(&news);
            if known == PurgeVector::default() {
                break;
            }
            let (missed, is_all): (_, bool) = self.call(node, encode(&CacheCall::Fetch(known.clone())), deadline).await.ok()?;
            let state = &mut *self.state();
            self.apply(state, missed, is_all.then_some(&news));
            if state.journal.applied.behind(&news) == known {
                return None;
            }
        }
        self.state().others.get_mut(&node)?.cursor = cursor;
        Some(Duration::from_millis(lease_left_ms.into()))
    }

    /// Records that a member has no cache, unless it has restarted since `incarnation`. Returns its current incarnation.
    pub(super) fn record_no_cache(self: &Arc<Self>, node: NodeId, incarnation: Option<Incarnation>) -> Incarnation {
        let state = &mut *self.state();
        let Some(other) = state.others.get_mut(&node) else { return Incarnation::default() };
        let current = other.incarnation;
        if incarnation.is_none_or(|incarnation| incarnation == current) && std::mem::replace(&mut other.has_cache, false) {
            state.waiting.values().for_each(|waiter| drop(waiter.send(PurgeEvent::NoCache(node))));
            self.start_heartbeats(state);
        }
        current
    }

    /// Fetches a peer's purges once, unless a task does that already.
    fn sync_once(self: &Arc<Self>, other: &mut PeerCache) {
        if !std::mem::replace(&mut other.has_task, true) {
            let (cluster, node) = (self.clone(), other.member.node);
            self.background.spawn(async move {
                cluster.sync_with(node, Duration::ZERO).await;
                // It may have become one of those that get heartbeats meanwhile.
                cluster.send_heartbeats(node).await;
            });
        }
    }

    /// In a sparse mesh, finds out whether a member that this cache has never heard from has a cache at all.
    pub(super) fn check_has_cache(self: &Arc<Self>, state: &mut SyncState, node: NodeId) {
        if let Some(other) =
            state.others.get_mut(&node).filter(|other| state.topology.is_some() && other.cursor == JournalCursor::default())
        {
            self.sync_once(other);
        }
    }

    /// Handles a heartbeat, and grants a lease if the peer wants one.
    pub(crate) fn handle_sync(
        self: &Arc<Self>,
        from: NodeId,
        lease: Duration,
        theirs: JournalCursor,
        since: JournalCursor,
    ) -> SyncResponse {
        let state = &mut *self.state();
        if !lease.is_zero() {
            state.granted.insert(from, lease_expiry(lease));
            if state.others.get_mut(&from).is_some_and(|other| !std::mem::replace(&mut other.has_cache, true)) {
                self.start_heartbeats(state);
            }
            // This cache sends the peer no heartbeats, so it would never learn of a purge whose push was lost.
            if let Some(other) =
                state.others.get_mut(&from).filter(|other| other.cursor != theirs && !PlantedBug::NoReverseSync.is_planted())
            {
                self.sync_once(other);
            }
        }
        let own_lease = Duration::from_micros(self.lease_micros.load(Ordering::Acquire)).saturating_sub(self.started.elapsed());
        let lease_left_ms = u32::try_from(own_lease.min(self.options.lease).as_millis()).unwrap_or(u32::MAX);
        SyncResponse { cursor: state.journal.cursor, news: state.journal.changes_since(since), lease_left_ms }
    }

    pub(crate) fn handle_fetch(&self, known: &PurgeVector) -> (Vec<Arc<PurgeEntry>>, bool) {
        self.state().journal.after_listed(known)
    }
}
