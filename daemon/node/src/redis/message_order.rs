//! Messages follow their writes (R13).
//!
//! A region's clients read each other's writes (R3), so only a message from another region has to wait. Its sender names the writes that
//! its region has acknowledged. The receiver waits until they are at every daemon from which its own region reads.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use isochrone_config::Mode;
use isochrone_ident::{CACHE, Hlc, NodeId, Slot, lock};
use tokio::time::{Instant, timeout};

use super::messages::{Arrival, EarlierWrites, RedisRequest};
use super::{REACHABILITY_POLL, RedisPath};
use crate::cluster::home_state::poll_until;
use crate::cluster::layout::ReplicaLayout;
use crate::cluster::view::ClusterView;

/// How long a sender waits for its neighbours to name their writes.
const NEIGHBOUR_WAIT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct MessageOrder {
    /// The number of messages that this daemon has published.
    pub(super) published: AtomicU64,
    /// The region's writes before that many messages. The streams to all peers share them.
    collected: tokio::sync::Mutex<(u64, EarlierWrites)>,
    distant_replicas: Mutex<DistantReplicas>,
}

/// The daemons of other regions from which this region reads, and what that was computed from.
#[derive(Default)]
struct DistantReplicas {
    applied: u64,
    available_here: Vec<NodeId>,
    nodes: BTreeSet<NodeId>,
}

impl EarlierWrites {
    fn add(&mut self, node: NodeId, time: Hlc) {
        let known = self.accepted.entry(node).or_default();
        *known = time.max(*known);
    }
}

impl RedisPath {
    /// The writes that this daemon has accepted, or has forwarded to other regions.
    pub(super) fn writes_so_far(&self) -> EarlierWrites {
        let view = self.local.view.load();
        let mut writes = EarlierWrites { flushes: self.flush_times(), ..EarlierWrites::default() };
        writes.add(self.local.id(), self.local.stamps.last_write());
        let mut forwarded = lock(&self.state.forwarded).clone();
        forwarded.prune(self.watermarks.stable());
        for home in forwarded.nodes().filter(|home| !self.is_in_region(&view, *home)) {
            writes.add(home, forwarded.latest());
        }
        writes
    }

    /// The writes that this region had acknowledged when the message with this number was published. An application's connections may
    /// use different daemons. Also returns the number of messages for which that holds.
    pub(super) async fn writes_before(&self, message: u64) -> (u64, EarlierWrites) {
        let mut collected = self.state.message_order.collected.lock().await;
        if collected.0 <= message {
            let published = self.state.message_order.published.load(Ordering::Acquire);
            let mut writes = self.writes_so_far();
            for (neighbour, theirs) in self.call_neighbours(&RedisRequest::EarlierWrites, Instant::now() + NEIGHBOUR_WAIT).await {
                let unknown = || [(neighbour, self.local.stamps.last())].into();
                for (node, time) in theirs.map_or_else(unknown, |theirs: EarlierWrites| theirs.accepted) {
                    writes.add(node, time);
                }
            }
            writes.accepted.retain(|_, time| *time > self.watermarks.stable());
            *collected = (published, writes);
        }
        collected.clone()
    }

    /// Waits until all clients of this region can read the writes. Returns `false` at the deadline.
    pub(super) async fn await_readable_in_region(&self, writes: &EarlierWrites, deadline: Instant) -> bool {
        let request = RedisRequest::AwaitReadable(writes.clone());
        let (is_readable, neighbours) = join(self.await_readable(writes, deadline), self.call_neighbours(&request, deadline)).await;
        is_readable && neighbours.iter().all(|(_, is_readable)| *is_readable == Some(true))
    }

    /// The same for this daemon's store, its read copies, and the replicas in other regions that it reads from.
    pub(super) async fn await_readable(&self, writes: &EarlierWrites, deadline: Instant) -> bool {
        let request = &RedisRequest::AwaitArrival(writes.clone());
        let at_replica = |replica| async move {
            match self.call_while_reachable(replica, request, deadline).await {
                Some(Arrival::Arrived(Some(announced))) => poll_until(deadline, || !self.reads.copies.is_behind(replica, announced)).await,
                Some(Arrival::Arrived(None)) => true,
                Some(Arrival::TimedOut) | None => false,
            }
        };
        let distant = Vec::from_iter(self.distant_replicas().into_iter().filter(|node| self.local.is_reachable(*node)).map(at_replica));
        let (here, distant) = join(self.await_arrival(self.local.id(), writes, deadline), join_all(distant)).await;
        matches!(here, Arrival::Arrived(_)) && !distant.contains(&false)
    }

    /// Waits until the store has the writes of those daemons that are reachable.
    pub(super) async fn await_arrival(&self, reader: NodeId, writes: &EarlierWrites, deadline: Instant) -> Arrival {
        if !matches!(tokio::time::timeout_at(deadline, self.record_flushes(&writes.flushes)).await, Ok(Ok(_))) {
            return Arrival::TimedOut;
        }
        let mut heard = self.watermarks.heard.subscribe();
        for (&node, &time) in writes.accepted.iter().filter(|(node, _)| **node != self.local.id()) {
            let is_missing = || lock(&self.watermarks.horizon).heard(node).sent_through < time;
            while is_missing() && self.local.is_reachable(node) {
                if Instant::now() >= deadline {
                    return Arrival::TimedOut;
                }
                self.watermarks.request_heartbeats(node);
                let _ = timeout(REACHABILITY_POLL, heard.changed()).await;
            }
        }
        Arrival::Arrived(self.reads.copies.announced_to(reader))
    }

    fn distant_replicas(&self) -> BTreeSet<NodeId> {
        let view = self.local.view.load();
        let region = view.neighbours.iter().copied().chain([self.local.id()]);
        let available_here = Vec::from_iter(region.filter(|node| self.is_available(*node)));
        let mut known = lock(&self.state.message_order.distant_replicas);
        if known.applied != view.applied || known.available_here != available_here {
            let mut nodes = BTreeSet::new();
            for layout in layouts(&view) {
                for slot in Slot::all() {
                    let replicas = || layout.readers(slot);
                    if !replicas().any(|node| available_here.contains(&node)) {
                        nodes.extend(replicas().filter(|node| !self.is_in_region(&view, *node)));
                    }
                }
            }
            *known = DistantReplicas { applied: view.applied, available_here, nodes };
        }
        known.nodes.clone()
    }
}

/// Those of the eventual namespaces that Redis clients use.
fn layouts(view: &ClusterView) -> impl Iterator<Item = ReplicaLayout<'_>> {
    let eventual = view.namespaces().filter(|spec| spec.mode == Mode::Eventual);
    let used = eventual.filter(|spec| spec.name.as_str() == CACHE || view.redis_databases.iter().any(|used| used.namespace == spec.name));
    let mut seen = BTreeSet::new();
    used.map(|spec| view.layout_of(spec)).filter(move |layout| seen.insert(layout.id()))
}
