//! Tracks the proposals and transactions that run at other daemons, so that a peer can stop without leaving their outcome unknown (Q20).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use isochrone_ident::{Incarnation, NodeId, lock};
use tokio::time::Instant;

use super::QuorumEngine;
use crate::cluster::home_state::poll_until;
use crate::options::Mutation;

/// Held while a forwarded operation may be running at a peer.
pub(super) type ForwardTicket = Arc<()>;

#[derive(Debug, Default)]
struct ForwardTarget {
    ticket: ForwardTicket,
    /// The peer's incarnation that has announced its stop.
    stopping: Option<Incarnation>,
}

#[derive(Debug, Default)]
pub(super) struct ForwardTargets(Mutex<BTreeMap<NodeId, ForwardTarget>>);

impl QuorumEngine {
    fn is_stopping(&self, peer: NodeId, target: &ForwardTarget) -> bool {
        target.stopping.is_some() && target.stopping == self.mesh.reachable_incarnation(peer)
    }

    /// Whether a daemon can be a slot's owner or an arbiter: it is reachable, and is not about to stop.
    pub(super) fn can_forward_to(&self, node: NodeId) -> bool {
        let is_stopping = lock(&self.forward_targets.0).get(&node).is_some_and(|target| self.is_stopping(node, target));
        !is_stopping && self.round_trip_micros(node).is_some()
    }

    /// Returns `None` if the peer is about to stop.
    pub(super) fn forward_ticket(&self, peer: NodeId) -> Option<ForwardTicket> {
        let mut targets = lock(&self.forward_targets.0);
        let target = targets.entry(peer).or_default();
        if self.is_stopping(peer, target) {
            return None;
        }
        Some(Arc::clone(&target.ticket))
    }

    /// Forwards nothing more to a peer until it has restarted, and waits for the operations that it is running.
    pub(crate) async fn drain_forwards(&self, peer: NodeId, deadline: Instant) {
        if Mutation::ForwardToStoppingPeer.is_planted(self.mutation) {
            return;
        }
        let ticket = {
            let mut targets = lock(&self.forward_targets.0);
            targets.retain(|node, target| self.mesh.is_connected(*node) || Arc::strong_count(&target.ticket) > 1);
            let target = targets.entry(peer).or_default();
            target.stopping = self.mesh.reachable_incarnation(peer);
            std::mem::take(&mut target.ticket)
        };
        poll_until(deadline, || Arc::strong_count(&ticket) == 1).await;
    }
}
