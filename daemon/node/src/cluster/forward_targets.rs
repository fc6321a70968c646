//! Tracks the writes that run at other daemons, so that a peer can stop without leaving their outcome unknown (Q20).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use isochrone_gossip::Mesh;
use isochrone_ident::{Incarnation, NodeId, lock};
use tokio::time::Instant;

use super::home_state::poll_until;
use crate::options::{Mutation, NodeOptions};

/// Held while a forwarded operation may be running at a peer.
pub(crate) type ForwardTicket = Arc<()>;

#[derive(Debug, Default)]
struct ForwardTarget {
    ticket: ForwardTicket,
    /// The peer's incarnation that has announced its stop.
    stopping: Option<Incarnation>,
}

/// The peers that get this daemon's proposals, transactions and relayed requests.
pub(crate) struct ForwardTargets {
    mesh: Mesh,
    mutation: Option<Mutation>,
    targets: Mutex<BTreeMap<NodeId, ForwardTarget>>,
}

impl ForwardTargets {
    pub(crate) fn new(mesh: Mesh, options: &NodeOptions) -> Self {
        Self { mesh, mutation: options.mutation, targets: Mutex::default() }
    }

    fn has_announced_stop(&self, peer: NodeId, target: &ForwardTarget) -> bool {
        target.stopping.is_some() && target.stopping == self.mesh.reachable_incarnation(peer)
    }

    /// Whether a peer is about to stop.
    pub(crate) fn is_stopping(&self, peer: NodeId) -> bool {
        lock(&self.targets).get(&peer).is_some_and(|target| self.has_announced_stop(peer, target))
    }

    /// Returns `None` if the peer is about to stop.
    pub(crate) fn ticket(&self, peer: NodeId) -> Option<ForwardTicket> {
        let mut targets = lock(&self.targets);
        let target = targets.entry(peer).or_default();
        if self.has_announced_stop(peer, target) {
            return None;
        }
        Some(Arc::clone(&target.ticket))
    }

    /// Forwards nothing more to a peer until it has restarted, and waits for the operations that it is running.
    pub(crate) async fn drain(&self, peer: NodeId, deadline: Instant) {
        if Mutation::ForwardToStoppingPeer.is_planted(self.mutation) {
            return;
        }
        let ticket = {
            let mut targets = lock(&self.targets);
            targets.retain(|node, target| self.mesh.is_connected(*node) || Arc::strong_count(&target.ticket) > 1);
            let target = targets.entry(peer).or_default();
            target.stopping = self.mesh.reachable_incarnation(peer);
            std::mem::take(&mut target.ticket)
        };
        poll_until(deadline, || Arc::strong_count(&ticket) == 1).await;
    }
}
