//! Latency estimates from measured round trips, for routing writes (Q12) and hedging reads (M8).

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_gossip::LinkState;
use isochrone_ident::{Namespace, NodeId, Region};
use isochrone_placement::slot_of;
use isochrone_quorum::{
    AcceptorRequest, Configuration, Estimates, KeyName, Member, QUORUM_MICROS, Request, Requester, nearest_quorum_micros,
};

use super::QuorumEngine;
use crate::strong::path::StrongPath;

/// The time allowed for a quorum read in addition to its round trips.
const READ_MARGIN: Duration = Duration::from_millis(50);
/// A link counts as congested once its current round trip exceeds its minimum by more than this.
const JITTER: Duration = Duration::from_millis(50);
/// The assumed round trip within a region, in microseconds.
const NEAR_MICROS: u64 = 500;

fn micros(trip: Duration) -> u64 {
    u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)
}

impl QuorumEngine {
    /// The round trip to a daemon in microseconds, doubled on a lossy link. `None` if it is unreachable.
    pub(crate) fn round_trip_micros(&self, node: NodeId) -> Option<u64> {
        if node == self.me.node {
            return Some(0);
        }
        let peers = self.mesh.peers();
        let peer = peers.get(node)?;
        let least = peer.round_trip.filter(|_| self.mesh.is_connected(node))?;
        let trip = micros(peer.round_trip_now.filter(|now| *now > least + JITTER).unwrap_or(least));
        match peer.link.state {
            LinkState::Healthy => Some(trip),
            // A link looks like this for a few seconds after a partition heals. Treating it as down would make this daemon take over the
            // peer's slots.
            LinkState::Lossy | LinkState::Failing => Some(2 * trip),
            LinkState::Disconnected | LinkState::Silent | LinkState::Unheard => None,
        }
    }

    /// The latency of the nearest quorum, maximized over a sample of slots: for the default table, and for each namespace with its own. It
    /// is 0 if no quorum is reachable.
    pub(super) fn quorum_micros_by_table(&self) -> (u64, BTreeMap<Namespace, u64>) {
        let micros = |configuration: &Configuration| self.majority_micros(configuration).map_or(0, |micros| micros + QUORUM_MICROS);
        let mut default = 0;
        let mut own = BTreeMap::new();
        for tables in self.configurations.load().iter().step_by(SAMPLED_EVERY) {
            default = default.max(micros(tables.default_table()));
            for (ns, configuration) in tables.own() {
                let farthest: &mut u64 = own.entry(ns.clone()).or_default();
                *farthest = micros(configuration).max(*farthest);
            }
        }
        (default, own)
    }

    /// The highest of these latencies.
    pub(crate) fn quorum_micros(&self) -> u64 {
        let (default, own) = self.quorum_micros_by_table();
        own.into_values().fold(default, u64::max)
    }

    /// The round trip from here to the slot's nearest quorum.
    pub(crate) fn majority_micros(&self, configuration: &Configuration) -> Option<u64> {
        nearest_quorum_micros(configuration, |member| self.round_trip_micros(member.node))
    }

    /// How long a read that has a fallback should wait for the slot's nearest quorum. `None` if no quorum is reachable.
    pub(crate) fn quorum_timeout(&self, configuration: &Configuration) -> Option<Duration> {
        self.majority_micros(configuration).map(|micros| Duration::from_micros(2 * micros) + READ_MARGIN)
    }

    /// The same for a key.
    pub(super) fn quorum_timeout_of(&self, key: &KeyName) -> Option<Duration> {
        self.quorum_timeout(&*self.configuration(slot_of(&key.namespace, key.key.as_bytes()), key)?)
    }
}

/// One in this many slots is sampled to estimate quorum latency.
const SAMPLED_EVERY: usize = 256;
/// A hedged read is sent after 1.5 round trips to the nearest quorum, plus this.
const HEDGE_MARGIN: Duration = Duration::from_millis(5);

/// The time after which a response is late, given the round trip in microseconds.
pub(super) fn hedge_delay(micros: u64) -> Duration {
    Duration::from_micros(micros + micros / 2) + HEDGE_MARGIN
}

impl QuorumEngine {
    /// How long to delay a read from a replica outside the nearest quorum (M8), or `None` to send the request at once. Writes are never
    /// delayed, so that every replica gets them.
    pub(crate) fn hedge_after(&self, to: Member, request: &Request) -> Option<Duration> {
        if !matches!(request.ask, AcceptorRequest::Read { .. }) || request.tag.asker() != Requester::Proposer {
            return None;
        }
        let configuration =
            self.configuration(request.scope.slot, request.ask.key()?).filter(|configuration| configuration.next.is_none())?;
        let rank = |member: Member| self.round_trip_micros(member.node).map(|micros| (micros, member));
        let mut nearest: Vec<(u64, Member)> = configuration.members().filter_map(rank).collect();
        nearest.sort_unstable();
        let needed = configuration.current.len() / 2 + 1;
        let &(majority, _) = nearest.get(needed - 1)?;
        let is_needed = nearest[..needed].iter().any(|&(_, member)| member == to);
        (!is_needed).then(|| hedge_delay(majority))
    }
}

impl StrongPath {
    /// Estimates the latency of a write that is proposed locally, and of one that is forwarded to `owner`.
    pub(super) fn estimates(&self, configuration: &Configuration, owner: NodeId, is_warm: bool) -> Estimates {
        let majority_micros = self.strong.majority_micros(configuration);
        let is_here = owner == self.local.id();
        let owner_micros = if is_here { None } else { self.strong.round_trip_micros(owner) };
        // Without a grant, the owner needs a prepare too.
        let owner_trips = if self.strong.is_default_table(configuration) { 1 } else { 2 };
        let owner_majority_micros = owner_micros.and_then(|_| Some(owner_trips * self.majority_micros_of(configuration, owner)?));
        Estimates { majority_micros, is_warm, owner_micros, owner_majority_micros }
    }

    /// The round trip from another daemon to the slot's nearest quorum, from the matrix of regions (M6). The matrix keeps dead daemons for
    /// a while, so replicas that this daemon cannot reach are left out.
    pub(super) fn majority_micros_of(&self, configuration: &Configuration, node: NodeId) -> Option<u64> {
        let (view, matrix) = (self.local.view.load(), self.local.mesh.round_trips());
        let region_of = |node: NodeId| view.members.get(&node).map(|member| &member.region);
        let from = region_of(node)?;
        let between = |to: &Region| if to == from { Some(NEAR_MICROS) } else { matrix.get(from, to).map(micros) };
        nearest_quorum_micros(configuration, |member: Member| match member.node {
            itself if itself == node => Some(0),
            other => self.strong.round_trip_micros(other).and_then(|_| between(region_of(other)?)),
        })
    }
}
