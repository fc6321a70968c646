//! Admission control for peers: rejects removed nodes and retired stores.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use isochrone_council::ClusterState;
use isochrone_council::Retired;
use isochrone_gossip::Admission;
use isochrone_gossip::PeerIdentity;
use isochrone_gossip::Profile;
use isochrone_ident::NodeId;
use isochrone_ident::StoreId;
use tokio::time::Instant;

use super::rollback::RollbackDetector;

/// Rejects the peers that the council has removed (M2). A node that an operator removed is rejected by its id. A node that was unreachable
/// for too long is rejected by its store id (E7).
#[derive(Default)]
pub(crate) struct PeerAdmission {
    gone: ArcSwap<RemovedMembers>,
    rollbacks: Option<Arc<RollbackDetector>>,
}

#[derive(Default)]
struct RemovedMembers {
    nodes: BTreeSet<NodeId>,
    retired: Retired,
}

impl PeerAdmission {
    pub(crate) fn new(rollbacks: Arc<RollbackDetector>) -> Self {
        Self { gone: ArcSwap::default(), rollbacks: Some(rollbacks) }
    }

    /// Updates the removed nodes and retired stores from the council's state.
    pub(crate) fn adopt(&self, state: &ClusterState) {
        let nodes = state.removed.keys().copied().filter(|node| !state.retired.contains_key(node)).collect();
        self.gone.store(Arc::new(RemovedMembers { nodes, retired: state.retired.clone() }));
    }
}

impl Admission for PeerAdmission {
    fn admit(&self, peer: &PeerIdentity) -> Result<(), String> {
        if self.gone.load().nodes.contains(&peer.node) {
            return Err(format!(
                "node {} was removed from the cluster; it needs a new data directory and certificate to join as a new member",
                peer.node
            ));
        }
        Ok(())
    }

    fn admit_store(&self, peer: &PeerIdentity, store: StoreId) -> Result<(), String> {
        if self.gone.load().retired.get(&peer.node).is_some_and(|stores| stores.contains(&store)) {
            return Err(format!("store {store} of node {} was retired; the node starts over with an empty one", peer.node));
        }
        Ok(())
    }

    fn note_for(&self, peer: &PeerIdentity) -> Bytes {
        self.rollbacks.as_ref().map(|rollbacks| rollbacks.note_for(peer.node)).unwrap_or_default()
    }

    fn admit_note(&self, peer: &Profile, note: &[u8], began: Instant) -> Result<(), String> {
        self.rollbacks.as_ref().map_or(Ok(()), |rollbacks| rollbacks.check(peer.identity.node, peer.store, note, began))
    }

    fn is_clone(&self, peer: NodeId, note: &[u8]) -> bool {
        self.rollbacks.as_ref().is_some_and(|rollbacks| rollbacks.is_clone(peer, note))
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{ClusterName, Region};

    use super::*;

    fn peer(node: u128) -> PeerIdentity {
        let region = Region::new("here").expect("a name");
        PeerIdentity { cluster: ClusterName::new("test").expect("a name"), region, node: NodeId(node) }
    }

    #[test]
    fn m2_a_removed_node_is_kept_out_by_its_id_and_a_retired_one_by_its_store() {
        let mut state = ClusterState::new(ClusterName::new("test").expect("a name"));
        state.removed.insert(NodeId(1), BTreeSet::from([StoreId(11)]));
        state.removed.insert(NodeId(2), BTreeSet::from([StoreId(22)]));
        state.retired.insert(NodeId(2), BTreeSet::from([StoreId(22)]));
        let admission = PeerAdmission::default();
        admission.adopt(&state);
        assert!(admission.admit(&peer(1)).is_err(), "whatever its store");
        assert!(admission.admit(&peer(2)).is_ok() && admission.admit_store(&peer(2), StoreId(22)).is_err(), "E7");
        assert!(admission.admit_store(&peer(2), StoreId(23)).is_ok(), "it comes back empty");
        assert!(admission.admit(&peer(3)).is_ok() && admission.admit_store(&peer(3), StoreId(22)).is_ok());
    }
}
