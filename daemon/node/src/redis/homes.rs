//! Which daemon runs the commands on an eventual key (R3).

use std::sync::Mutex;

use futures_util::future::join_all;
use isochrone_command::RedisDatabase;
use isochrone_config::NamespaceSpec;
use isochrone_gossip::{Liveness, Peer};
use isochrone_ident::{Hlc, Key, Kind, NodeId, SLOTS, Slot, lock};
use isochrone_replica::Session;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::RedisPath;
use super::messages::RedisRequest;
use crate::cluster::format::EVICTIONS;
use crate::cluster::view::ClusterView;
use crate::eventual::copies::CopiedKey;
use crate::options::Mutation;

/// The daemon to which a write was forwarded, and its clock afterwards.
type ForwardedWrite = (NodeId, Hlc);

/// The last write of each slot that this daemon has forwarded, or a neighbour has forwarded to another region.
pub(super) struct RecentWrites(Box<[Mutex<Option<ForwardedWrite>>]>);

impl Default for RecentWrites {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl RecentWrites {
    pub(super) fn record(&self, slots: &[Slot], home: NodeId, clock: Hlc) {
        for slot in slots {
            let mut last = lock(&self.0[slot.index()]);
            if last.is_none_or(|(_, at)| at < clock) {
                *last = Some((home, clock));
            }
        }
    }

    pub(super) fn last(&self, slot: Slot) -> Option<ForwardedWrite> {
        *lock(&self.0[slot.index()])
    }
}

impl RedisPath {
    pub(super) fn is_in_region(&self, view: &ClusterView, node: NodeId) -> bool {
        node == self.local.id() || view.members.get(&node).is_some_and(|member| member.region == self.local.me.region)
    }

    /// Whether a replica is reachable, and no other stands in for it (C3).
    pub(super) fn is_available(&self, node: NodeId) -> bool {
        if node == self.local.id() {
            !self.local.home.phase().is_away()
        } else {
            self.local.is_reachable(node) && !self.state.away.contains(node)
        }
    }

    /// Whether this daemon may run commands on a slot of which it is the home. They wait during a hand-over (C3).
    pub(super) fn is_serving(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot) -> bool {
        self.local.home.is_serving() && !self.is_home_moving(view, spec, slot)
    }

    /// The first available replica in this region, or else a [stand-in](Self::stand_in). `None` if no replica is reachable.
    pub(super) fn home_of(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot) -> Option<NodeId> {
        let replicas = || view.layout_of(spec).readers(slot);
        for node in replicas().filter(|node| self.is_in_region(view, *node)) {
            if self.is_available(node) {
                return Some(node);
            } else if node != self.local.id() && self.hands_over() {
                // It will lack what the region does meanwhile.
                self.state.away.insert(node);
            }
        }
        let available: Vec<NodeId> = replicas().filter(|node| self.is_available(*node)).collect();
        self.stand_in(view, slot, &available).or_else(|| replicas().find(|node| self.local.is_reachable(*node)))
    }

    /// Chooses among the available replicas of other regions, which are in the order of the placement.
    ///
    /// All daemons of a region must choose the same one (C6). So only one without neighbours may go by its own round trips. They stay
    /// with the replica that got the region's last write until all have it, because one that returns may be behind (C3).
    fn stand_in(&self, view: &ClusterView, slot: Slot, available: &[NodeId]) -> Option<NodeId> {
        let neighbours = if self.local.options.has_planted_bug(Mutation::NearestStandIn) { &[][..] } else { &view.neighbours };
        let is_alone = || !neighbours.iter().any(|node| self.local.is_reachable(*node));
        if let Some((home, clock)) = self.state.recent_writes.last(slot)
            && available.contains(&home)
            && ((self.shares_forwarded_writes() && clock > self.watermarks.stable()) || is_alone())
        {
            return Some(home);
        }
        if neighbours.is_empty() { self.local.mesh.rank(available).first().copied() } else { available.first().copied() }
    }

    fn shares_forwarded_writes(&self) -> bool {
        if self.local.options.has_planted_bug(Mutation::HideForwardedWrites) {
            return false;
        }
        self.local.has_format(EVICTIONS)
    }

    /// Call this before a forwarded write is acknowledged. If it has left the region, the neighbours learn of it too, so that their clients
    /// read it and use the same home.
    pub(super) async fn record_forwarded(&self, database: &RedisDatabase, keys: &[Key], write: ForwardedWrite, deadline: Instant) {
        let (home, clock) = write;
        let view = self.local.view.load_full();
        let eventual = keys.iter().filter(|key| !view.is_strong(database.namespace_of(key.as_bytes())));
        let mut slots = Vec::from_iter(eventual.map(|key| ClusterView::slot(&database.namespace, key.as_bytes())));
        self.state.recent_writes.record(&slots, home, clock);
        if slots.is_empty() || self.is_in_region(&view, home) || !self.shares_forwarded_writes() {
            return;
        }
        slots.sort_unstable();
        slots.dedup();
        self.call_neighbours::<()>(&RedisRequest::Written { slots, home, clock }, deadline).await;
    }

    /// Calls the reachable daemons of this region, with a request that changes no key.
    pub(super) async fn call_neighbours<T: DeserializeOwned>(&self, request: &RedisRequest, deadline: Instant) -> Vec<(NodeId, Option<T>)> {
        let call = |node| async move { (node, self.call_while_reachable(node, request, deadline).await) };
        let calls =
            Vec::from_iter(self.local.view.load().neighbours.iter().copied().filter(|node| self.local.is_reachable(*node)).map(call));
        join_all(calls).await
    }

    /// Whether reads go to a key's home. If that is in another region, a read copy saves the round trip. A replica that is catching up keeps
    /// no copies.
    pub(super) fn reads_at_home(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot, home: NodeId) -> bool {
        self.is_in_region(view, home) || view.reads_here(spec, slot)
    }

    /// Whether a key in another region was recently too large for a read copy (R16).
    pub(super) fn is_known_as_large(&self, spec: &NamespaceSpec, key: &Key) -> bool {
        self.reads.copies.large.contains(&CopiedKey { ns: &spec.name, kind: Kind::Value, key: key.as_bytes() })
    }

    /// Whether a daemon that does not respond may only have stalled.
    fn may_return(&self, node: NodeId) -> bool {
        let is_up = |peer: &Peer| matches!(peer.liveness, Liveness::Alive | Liveness::Suspect);
        !self.local.options.has_planted_bug(Mutation::ReadPastSilentHome) && self.local.mesh.peers().get(node).is_some_and(is_up)
    }

    /// The session with which a read copy or another replica shows what this region has written to the slot. Reads stop waiting for those
    /// writes once their home is declared dead.
    pub(super) fn session_for(&self, slot: Slot) -> Session {
        let mut session = Session::default();
        if let Some((home, clock)) = self.state.recent_writes.last(slot)
            && (self.local.is_reachable(home) || self.may_return(home))
        {
            session.note(home, clock);
            session.prune(self.watermarks.stable());
        }
        session
    }
}
