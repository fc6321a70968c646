//! Heartbeats (U3, U4). They carry only what has changed, and pass the responder's lease on (U9).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId};
use tokio::time::{Instant, sleep_until};

use super::journal::{JournalCursor, PurgeVector};
use super::receipt::PurgeEvent;
use super::sync::lease_expiry;
use super::wire::{CacheCall, PurgeEntry, SyncResponse, encode};
use super::{CacheCluster, PeerCache, PeerFault, SyncState};
use crate::planted::PlantedBug;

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
    /// Sends heartbeats to a daemon for as long as it is a member that needs them.
    pub(super) async fn send_heartbeats(self: Arc<Self>, node: NodeId) {
        loop {
            {
                let state = &mut *self.state();
                let Some(other) = state.others.get_mut(&node) else { return };
                other.has_task = state.topology.gets_heartbeats(node);
                if !other.has_task {
                    return;
                }
            }
            let sent = Instant::now();
            let pause = self.send_heartbeat(node, sent).await;
            sleep_until(sent + pause).await;
        }
    }

    /// Sends one heartbeat. Returns the interval until the next.
    async fn send_heartbeat(self: &Arc<Self>, node: NodeId, sent: Instant) -> Duration {
        let lease = self.options.lease;
        let last_pushed = self.state().last_pushed.clone();
        let Some(peer_lease) = self.sync_with(node, lease).await else { return self.options.heartbeat };
        let peer_lease = if PlantedBug::RelayExtendsLease.is_planted() { lease } else { peer_lease };
        let state = &mut *self.state();
        state.others.entry(node).and_modify(|other| other.synced_at = other.synced_at.max(Some(sent)));
        if !peer_lease.is_zero() {
            // The peer's clock may run faster than this one.
            state.relayed_lease = state.relayed_lease.max(Some(sent + lease.min(peer_lease * 19 / 20)));
        }
        self.renew_lease(state);
        // A push or its response was lost, or the peer's disk was slow. A repeated push changes nothing, and returns the confirmation.
        if let Some(entry) = last_pushed
            && state.confirmed.get(&node) < Some(&entry.number)
        {
            self.push_to(node, encode(&CacheCall::Push(vec![entry])));
        }
        state.topology.limits.heartbeat(&self.options)
    }

    /// Fetches the purges that a peer has applied and this cache has not. Returns how long the peer's lease still lasted.
    async fn sync_with(self: &Arc<Self>, node: NodeId, lease: Duration) -> Option<Duration> {
        let (own, since, granted) = {
            let state = self.state();
            (state.journal.cursor, state.others.get(&node)?.cursor, state.granted.get(&node).copied())
        };
        let deadline = self.options.lease / 2;
        let SyncResponse { cursor, news, lease_left_ms } =
            match self.call(node, encode(&CacheCall::Sync { lease, own, since }), deadline).await {
                Ok(response) => response,
                Err(PeerFault::Unanswered) => return None,
                Err(PeerFault::NoCache) => {
                    self.record_no_cache(node, None);
                    // Its lease has ended with its cache, unless it has restarted and got a new one since.
                    self.state().granted.retain(|holder, until| *holder != node || Some(*until) != granted);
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

    /// Finds out whether a member that this cache has never heard from has a cache at all.
    pub(super) fn check_has_cache(self: &Arc<Self>, state: &mut SyncState, node: NodeId) {
        if let Some(other) = state.others.get_mut(&node).filter(|other| other.cursor == JournalCursor::default()) {
            self.sync_once(other);
        }
    }

    /// Records a lease. A peer that requests one has a cache.
    pub(super) fn grant_lease(self: &Arc<Self>, state: &mut SyncState, from: NodeId, lease: Duration) {
        state.granted.insert(from, lease_expiry(lease));
        if state.others.get_mut(&from).is_some_and(|other| !std::mem::replace(&mut other.has_cache, true)) {
            self.start_heartbeats(state);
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
            self.grant_lease(state, from, lease);
            // If this cache sends the peer no heartbeats, it would never learn of a purge whose push was lost.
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
