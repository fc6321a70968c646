//! Which links a daemon keeps, which of them get heartbeats, and what it assumes about members to which it has none (M16).

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId, Region, WallMicros};
use rand::seq::IndexedRandom;

use super::{Liveness, PeerTracker};
use crate::health::{HeartbeatMode, LinkHealth, LinkState};
use crate::membership::view::MemberView;
use crate::membership::wire::{GossipMessage, message_datagram};
use crate::tuning::MeshTuning;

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
    pub(crate) fn tuning(&self) -> &'static MeshTuning {
        self.membership.tuning()
    }

    /// Selects the tuning that the cluster file names.
    pub(crate) fn configure(&mut self, now: Duration, tuning: &'static MeshTuning) {
        self.is_mesh_configured = true;
        self.switch(now, tuning);
    }

    /// Adopts a peer's tuning until the cluster file arrives. A new daemon would otherwise dial every member of a large cluster.
    pub(super) fn adopt_from_peer(&mut self, now: Duration, tuning: &'static MeshTuning) {
        if !self.is_mesh_configured {
            self.switch(now, tuning);
        }
    }

    fn switch(&mut self, now: Duration, tuning: &'static MeshTuning) {
        if tuning != self.tuning() {
            self.membership.set_tuning(now, tuning);
            self.links.set_interval(now, tuning.link_heartbeat);
            self.last_row.clear();
            self.tick_due = now;
            self.has_switched = true;
        }
    }

    /// Decides again whether this daemon is a publisher, after it has learned of members.
    pub(crate) fn reconsider_role(&mut self, now: Duration) {
        self.membership.process_pool_output(now);
    }

    /// Records that the connection to `node` broke, or could not be established.
    pub(crate) fn unreachable(&mut self, now: Duration, node: NodeId) {
        if let Some(peer) = self.table.get(node) {
            self.dirty |= self.unreachable.insert(node, (peer.incarnation, now + UNREACHABLE_FOR)).is_none();
        }
    }

    /// The next member to dial once.
    pub(crate) fn poll_dial(&mut self) -> Option<NodeId> {
        self.dials.pop()
    }

    /// The link's health. An idle link counts as healthy, so that routing does not avoid a near member for lack of a connection.
    pub(super) fn link_health(&self, member: &MemberView<'_>) -> LinkHealth {
        let node = member.identity.node;
        let health = self.links.health(node);
        if self.tuning().all_are_gateways || health.state != LinkState::Disconnected || member.liveness != Liveness::Alive {
            return health;
        }
        let has_failed = self.unreachable.get(&node).is_some_and(|(incarnation, _)| *incarnation >= member.identity.incarnation);
        if has_failed { health } else { IDLE_LINK }
    }

    /// The round trip to a member in `region` that has not been measured, and may never be.
    pub(super) fn estimated_round_trip(&self, region: &Region) -> Option<Duration> {
        if self.tuning().all_are_gateways {
            return None;
        }
        let own = &self.options.me.identity.region;
        Some(self.matrix.get(own, region).unwrap_or(if own == region { ASSUMED_NEAR } else { ASSUMED_FAR }))
    }

    /// Sends a new peer what it would otherwise wait minutes for.
    pub(super) fn greet(&mut self, node: NodeId) {
        self.membership.send_tuning(node);
        let is_neighbor = self.table.get(node).is_some_and(|peer| self.table.is_neighbor(peer, &self.options.me.identity.region));
        if self.membership.is_publisher() && is_neighbor {
            self.sends.extend(self.round_trips.rows().map(|row| (node, message_datagram(&GossipMessage::Row(row)))));
        }
    }

    pub(super) fn send_heartbeats(&mut self, now: Duration, wall: WallMicros) {
        let is_gateway = self.membership.is_gateway();
        let mode_of = |node| match self.table.get(node) {
            Some(peer) if is_gateway && peer.gateway => HeartbeatMode::Exchange,
            Some(peer) if !is_gateway && peer.liveness == Liveness::Alive => HeartbeatMode::Off,
            // A gateway's heartbeats carry its clock. To a peer that seems dead they are probes, so that its connection closes if it is.
            _ => HeartbeatMode::Send,
        };
        for (node, beat) in self.links.due_heartbeats(now, wall, |node| self.round_trips.min(node), mode_of) {
            self.sends.push_back((node, message_datagram(&GossipMessage::Beat(beat))));
        }
    }

    pub(super) fn expire_unreachable(&mut self, now: Duration) {
        let before = self.unreachable.len();
        self.unreachable.retain(|_, (_, until)| *until > now);
        self.dirty |= self.unreachable.len() != before;
    }

    /// A publisher picks a random member of each region without a link. Its gateways may have died, or may not be known yet.
    pub(super) fn dial_unlinked_regions(&mut self) {
        if !self.membership.is_publisher() {
            return;
        }
        let linked = self.membership.linked_regions();
        let own = &self.options.me.identity.region;
        let mut unlinked: BTreeMap<&Region, Vec<NodeId>> = BTreeMap::new();
        for peer in self.table.peers.values().filter(|peer| peer.identity.region != *own && !linked.contains(&peer.identity.region)) {
            unlinked.entry(&peer.identity.region).or_default().push(peer.identity.node);
        }
        self.dials = unlinked.values().filter_map(|members| members.choose(&mut self.rng).copied()).collect();
    }
}
