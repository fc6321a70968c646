//! What a rolling upgrade needs of purge replication: the heartbeat of earlier releases, which carries the whole vector.
//!
//! Release 0.4.0 sends it in a full mesh. Releases before that also accept no other.

use std::sync::Arc;

use isochrone_ident::NodeId;
use tokio::time::{Duration, Instant};

use super::CacheCluster;
use super::journal::PurgeVector;
use super::wire::{CacheCall, CatchUp, encode};

impl CacheCluster {
    /// Handles such a heartbeat, and grants a lease (U4).
    pub(crate) fn handle_full_heartbeat(self: &Arc<Self>, from: NodeId, known: &PurgeVector, lease: Duration) -> CatchUp {
        let state = &mut *self.state();
        self.grant_lease(state, from, lease);
        if let Some(other) = state.others.get_mut(&from) {
            other.full_heartbeat_at = Some(Instant::now());
        }
        let (missed, is_all) = state.journal.after(known);
        CatchUp { missed, applied: is_all.then(|| state.journal.applied.clone()), report: self.report(state) }
    }

    /// Sends such a heartbeat if the peer has recently sent one. Returns whether this cache then has all of the peer's purges.
    pub(super) async fn send_full_heartbeat(&self, node: NodeId) -> bool {
        let lease = self.options.lease;
        let heard_at = self.state().others.get(&node).and_then(|other| other.full_heartbeat_at);
        if heard_at.is_none_or(|at| at.elapsed() > lease) {
            return false;
        }
        let call = encode(&CacheCall::Heartbeat { applied: self.applied(), lease });
        let Ok(CatchUp { missed, applied, .. }) = self.call(node, call, lease / 2).await else { return false };
        self.apply(&mut self.state(), missed, applied.as_ref());
        applied.is_some()
    }
}
