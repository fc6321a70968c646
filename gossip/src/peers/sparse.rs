//! The peer tracker in a sparse mesh (M16): which links a daemon keeps, and what it assumes about members to which it has none.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId, Region, WallMicros};
use rand::seq::IndexedRandom;

use super::{Liveness, PeerTracker};
use crate::health::{LinkHealth, LinkState};
use crate::membership::view::MemberView;
use crate::membership::wire::{GossipMessage, message_datagram};

/// The interval between the heartbeats and digests of a gateway's links.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// How long a member counts as unreachable after its connection broke or could not be established, unless it restarts.
const UNREACHABLE_FOR: Duration = Duration::from_secs(5);

/// The assumed round trips within a region and between regions, until the matrix has them.
const ASSUMED_NEAR: Duration = Duration::from_millis(1);
const ASSUMED_FAR: Duration = Duration::from_millis(150);

/// The link to a member that is alive and can be dialed when it is needed.
const IDLE_LINK: LinkHealth = LinkHealth { state: LinkState::Healthy, score: 100, loss_permille: 0, failures: 0 };

/// The members that this node has recently failed to reach: in which incarnation, and until when that counts.
pub(super) type UnreachableMembers = BTreeMap<NodeId, (Incarnation, Duration)>;

impl PeerTracker {
    /// Whether the mesh is sparse.
    pub(crate) fn is_sparse(&self) -> bool {
        self.membership.is_sparse()
    }

    /// Switches between a full and a sparse mesh, as the cluster file says.
    pub(crate) fn set_sparse(&mut self, now: Duration, is_sparse: bool) {
        self.is_mesh_configured = true;
        self.switch(now, is_sparse);
    }

    /// Decides again whether this daemon is a gateway, after it has learned of members.
    pub(crate) fn reconsider_role(&mut self, now: Duration) {
        self.membership.process_pool_output(now);
    }

    /// Handles a peer's notice that the mesh is sparse. A daemon that has not received the cluster file yet would dial every member.
    pub(super) fn peer_is_sparse(&mut self, now: Duration) {
        if !self.is_mesh_configured {
            self.switch(now, true);
        }
    }

    fn switch(&mut self, now: Duration, is_sparse: bool) {
        if is_sparse != self.is_sparse() {
            self.membership.set_sparse(now, is_sparse);
            self.links.set_sparse(now, is_sparse);
            self.round_trips.set_sparse(is_sparse);
            (self.row_due, self.tick_due, self.has_switched) = (now, now, true);
        }
    }

    /// Whether this daemon keeps a connection to `node` while it has nothing to send: in a sparse mesh, to the members of its region, and
    /// from gateway to gateway.
    pub(crate) fn is_neighbor(&self, node: NodeId) -> bool {
        self.table.get(node).is_some_and(|peer| self.table.is_neighbor(peer, &self.options.me.identity.region, self.is_sparse()))
    }

    /// Records that the connection to `node` broke, or could not be established.
    pub(crate) fn unreachable(&mut self, now: Duration, node: NodeId) {
        if let Some(peer) = self.table.get(node).filter(|_| self.is_sparse()) {
            self.dirty |= self.unreachable.insert(node, (peer.incarnation, now + UNREACHABLE_FOR)).is_none();
        }
    }

    /// The next member to dial once.
    pub(crate) fn poll_dial(&mut self) -> Option<NodeId> {
        self.dials.pop()
    }

    /// The link's health. An idle link counts as healthy, so that routing does not avoid a near member for lack of a connection.
    pub(super) fn link_health(&self, member: &MemberView<'_>) -> LinkHealth {
        let (node, health) = (member.identity.node, self.links.health(member.identity.node));
        let has_failed = || self.unreachable.get(&node).is_some_and(|(incarnation, _)| *incarnation >= member.identity.incarnation);
        let is_idle = self.is_sparse() && health.state == LinkState::Disconnected && member.liveness == Liveness::Alive && !has_failed();
        if is_idle { IDLE_LINK } else { health }
    }

    /// The round trip to a member in `region` that has not been measured.
    pub(super) fn estimated_round_trip(&self, region: &Region) -> Option<Duration> {
        let own = &self.options.me.identity.region;
        self.is_sparse().then(|| self.matrix.get(own, region).unwrap_or(if own == region { ASSUMED_NEAR } else { ASSUMED_FAR }))
    }

    /// Sends a new peer what it would otherwise wait minutes for.
    pub(super) fn greet_sparse(&mut self, node: NodeId) {
        self.sends.push_back((node, message_datagram(&GossipMessage::Sparse)));
        if self.membership.is_gateway() && self.is_neighbor(node) {
            self.send_rows(node);
        }
    }

    pub(super) fn send_rows(&mut self, to: NodeId) {
        self.sends.extend(self.round_trips.rows().map(|row| (to, message_datagram(&GossipMessage::Row(row)))));
    }

    /// Sends heartbeats and digests, and looks for regions to which there is no link.
    pub(super) fn tick_sparse(&mut self, now: Duration, wall: WallMicros) {
        let before = self.unreachable.len();
        self.unreachable.retain(|_, (_, until)| *until > now);
        self.dirty |= self.unreachable.len() != before;
        // A gateway's heartbeats carry its clock. To a peer that seems dead they are probes, so that its connection closes if it is.
        let is_gateway = self.membership.is_gateway();
        let needs_heartbeat = |node: &NodeId| is_gateway || self.table.get(*node).is_none_or(|peer| peer.liveness != Liveness::Alive);
        let peers: Vec<NodeId> = self.membership.links().iter().copied().filter(needs_heartbeat).collect();
        for (node, beat) in self.links.heartbeats_to(now, wall, peers, TICK) {
            self.sends.push_back((node, message_datagram(&GossipMessage::Beat(beat))));
        }
        self.membership.send_digests();
        if is_gateway {
            self.dial_unlinked_regions();
        }
    }

    /// Picks a random member of each region without a link. Its gateways may have died, or may not be known yet.
    fn dial_unlinked_regions(&mut self) {
        let (linked, own) = (self.membership.linked_regions(), &self.options.me.identity.region);
        let mut unlinked: BTreeMap<&Region, Vec<NodeId>> = BTreeMap::new();
        for peer in self.table.peers.values().filter(|peer| peer.identity.region != *own && !linked.contains(&peer.identity.region)) {
            unlinked.entry(&peer.identity.region).or_default().push(peer.identity.node);
        }
        self.dials = unlinked.values().filter_map(|members| members.choose(&mut self.rng).copied()).collect();
    }
}
