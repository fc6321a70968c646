//! Q12: which way a write goes, from measured round trips.

use std::time::Duration;

use isochrone_gossip::LinkState;
use isochrone_ident::{NodeId, Region, Slot};
use isochrone_quorum::{Ask, Asker, Configuration, Estimates, Member, QUORUM_MICROS, Request, nearest_quorum_micros};

use super::QuorumEngine;
use crate::strong::path::StrongPath;

/// What a read from a quorum may take beside its round trips.
const READ_MARGIN: Duration = Duration::from_millis(50);
/// A link counts as slowed down once its round trip exceeds the least by more than this.
const JITTER: Duration = Duration::from_millis(50);
/// A round trip inside a region of which nothing was measured, in microseconds.
const NEAR_MICROS: u64 = 500;

fn micros(trip: Duration) -> u64 {
    u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)
}

impl QuorumEngine {
    /// The round trip to a daemon, in microseconds, doubled where much is lost; `None` while nobody answers there.
    pub(crate) fn micros_to(&self, node: NodeId) -> Option<u64> {
        if node == self.me.node {
            return Some(0);
        }
        let peers = self.mesh.peers();
        let peer = peers.get(node)?;
        let least = peer.round_trip.filter(|_| self.mesh.is_connected(node))?;
        let trip = micros(peer.round_trip_now.filter(|now| *now > least + JITTER).unwrap_or(least));
        match peer.link.state {
            LinkState::Healthy => Some(trip),
            // So a link looks for some seconds after a cut. Whoever took it for broken would take over the slots of those behind it.
            LinkState::Lossy | LinkState::Failing => Some(2 * trip),
            LinkState::Disconnected | LinkState::Silent | LinkState::Unheard => None,
        }
    }

    /// How long it takes to ask the nearest quorum of the slots for which that is farthest, of some that are looked at; 0 where none can be reached.
    pub(crate) fn quorum_micros(&self) -> u64 {
        let configurations = self.configurations.load();
        let some = configurations.iter().step_by(SAMPLED_EVERY);
        some.filter_map(|configuration| self.majority_micros(configuration)).max().map_or(0, |farthest| farthest + QUORUM_MICROS)
    }

    /// The round trip from here to the slot's nearest quorum.
    pub(crate) fn majority_micros(&self, configuration: &Configuration) -> Option<u64> {
        nearest_quorum_micros(configuration, |member| self.micros_to(member.node))
    }

    /// How long a read should wait for the slot's nearest quorum where it could be answered without one; `None`: none is within reach.
    pub(crate) fn patience(&self, slot: Slot) -> Option<Duration> {
        let configuration = self.configuration(slot)?;
        self.majority_micros(&configuration).map(|micros| Duration::from_micros(2 * micros) + READ_MARGIN)
    }
}

/// Of so many slots one says how far quorums are.
const SAMPLED_EVERY: usize = 256;
/// A replica that a read should not need is asked once the nearer ones are late by half their round trip and this.
const HEDGE_MARGIN: Duration = Duration::from_millis(5);

impl QuorumEngine {
    /// How long to hold back a read of a replica that is farther than the nearest quorum (M8); `None`: it is to be sent at once. Writes go to all, so that each
    /// replica has them.
    pub(crate) fn hedge_after(&self, to: Member, request: &Request) -> Option<Duration> {
        if !matches!(request.ask, Ask::Read { .. }) || request.tag.asker() != Asker::Proposer {
            return None;
        }
        let configuration = self.configuration(request.scope.slot).filter(|configuration| configuration.next.is_none())?;
        let rank = |member: Member| self.micros_to(member.node).map(|micros| (micros, member));
        let mut nearest: Vec<(u64, Member)> = configuration.members().filter_map(rank).collect();
        nearest.sort_unstable();
        let needed = configuration.current.len() / 2 + 1;
        let &(majority, _) = nearest.get(needed - 1)?;
        let is_needed = nearest[..needed].iter().any(|&(_, member)| member == to);
        (!is_needed).then(|| Duration::from_micros(majority + majority / 2) + HEDGE_MARGIN)
    }
}

impl StrongPath {
    /// What the ways cost for a write of a slot whose owner that is.
    pub(super) fn estimates(&self, configuration: &Configuration, owner: NodeId, is_warm: bool) -> Estimates {
        let majority_micros = self.strong.majority_micros(configuration);
        let is_here = owner == self.local.id();
        let owner_micros = if is_here { None } else { self.strong.micros_to(owner) };
        let owner_majority_micros = owner_micros.and_then(|_| self.majority_micros_of(configuration, owner));
        Estimates { majority_micros, is_warm, owner_micros, owner_majority_micros }
    }

    /// The round trip from another daemon to the slot's nearest quorum, by the regions' matrix (M6). The matrix remembers who is gone for a while: whom this daemon
    /// cannot reach is left out.
    pub(super) fn majority_micros_of(&self, configuration: &Configuration, node: NodeId) -> Option<u64> {
        let (view, matrix) = (self.local.view.load(), self.local.mesh.round_trips());
        let region_of = |node: NodeId| view.members.get(&node).map(|member| &member.region);
        let from = region_of(node)?;
        let between = |to: &Region| if to == from { Some(NEAR_MICROS) } else { matrix.get(from, to).map(micros) };
        nearest_quorum_micros(configuration, |member: Member| match member.node {
            itself if itself == node => Some(0),
            other => self.strong.micros_to(other).and_then(|_| between(region_of(other)?)),
        })
    }
}
