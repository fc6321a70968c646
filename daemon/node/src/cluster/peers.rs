//! Whether other members can be reached.

use std::time::Duration;

use isochrone_command::admin::ReplicaView;
use isochrone_gossip::{Liveness, Mesh};
use isochrone_ident::NodeId;
use isochrone_placement::RoundTrips;
use tokio::time::Instant;

use crate::cluster::local::LocalNode;

impl LocalNode {
    pub(crate) fn liveness(&self, node: NodeId) -> &'static str {
        if node == self.id() {
            return "alive";
        }
        match self.mesh.peers().get(node).map(|p| p.liveness) {
            Some(Liveness::Alive) => "alive",
            Some(Liveness::Suspect) => "suspect",
            Some(Liveness::Down) => "down",
            Some(Liveness::Left) => "left",
            None => "unknown",
        }
    }

    pub(crate) fn replica_views(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<ReplicaView> {
        let view = self.view.load();
        nodes
            .map(|node| ReplicaView {
                node: node.to_string(),
                region: view.members.get(&node).map_or_else(String::new, |m| m.region.to_string()),
                liveness: self.liveness(node).to_owned(),
            })
            .collect()
    }
}

/// Sleeps for `pause`, but returns early if `peer` reconnects.
pub(crate) async fn wait_for_peer(local: &LocalNode, peer: NodeId, pause: Duration) {
    let alive = |local: &LocalNode| local.mesh.is_connected(peer);
    let was_alive = alive(local);
    let mut changed = local.mesh.changed();
    let until = Instant::now() + pause;
    while let Ok(Ok(())) = tokio::time::timeout_at(until, changed.changed()).await {
        if !was_alive && alive(local) {
            return;
        }
    }
}

/// The round trips between regions, as the mesh has measured them (M6).
pub(crate) fn measured_round_trips(mesh: &Mesh) -> RoundTrips {
    let mut round_trips = RoundTrips::default();
    for (a, b, round_trip) in mesh.round_trips().cells() {
        round_trips.insert(a, b, u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX));
    }
    round_trips
}
