//! The list of regions for clients, built from the members' last summaries and the current link states.

use std::collections::BTreeMap;

use isochrone_edge::{PublicDaemon, PublicRegion, RegionList, ServingState};
use isochrone_ident::NodeId;
use isochrone_node::Node;

use super::messages::DaemonSummary;

/// The states that a daemon can report about itself, with their wire names.
const STATE_NAMES: [(ServingState, &str); 4] = [
    (ServingState::Serving, "serving"),
    (ServingState::CutOff, "cut_off"),
    (ServingState::Draining, "draining"),
    (ServingState::NotReady, "not_ready"),
];

pub(super) fn state_name(state: ServingState) -> &'static str {
    STATE_NAMES.iter().find(|(known, _)| *known == state).map_or("", |(_, word)| word)
}

impl DaemonSummary {
    pub(super) fn serving_state(&self) -> ServingState {
        STATE_NAMES.iter().find(|(_, word)| *word == self.state).map_or(ServingState::Unknown, |(state, _)| *state)
    }

    /// Resets everything but the URL, so that a partitioned daemon can still point clients to the others.
    pub(super) fn mark_unknown(&mut self) {
        *self = Self { url: self.url.take(), ..Self::default() };
    }
}

pub(super) fn list(node: &Node, own: &DaemonSummary, summaries: &BTreeMap<NodeId, DaemonSummary>) -> RegionList {
    let (me, peers, unknown) = (&node.mesh().me().identity, node.mesh().peers(), DaemonSummary::default());
    let mut regions = Vec::new();
    for members in node.surveyed_members().chunk_by(|a, b| a.region == b.region) {
        let daemon = |member| {
            let summary = if member == me.node { own } else { summaries.get(&member).unwrap_or(&unknown) };
            let state = if node.reaches(member) { summary.serving_state() } else { ServingState::Unreachable };
            PublicDaemon { url: summary.url.clone(), state, requests_per_second: summary.requests_per_second }
        };
        let mut daemons: Vec<PublicDaemon> = members.iter().map(|member| daemon(member.node)).collect();
        daemons.sort_by_key(|daemon| (daemon.state, daemon.requests_per_second.map(|rate| rate as u64)));
        let trips = members.iter().filter_map(|member| peers.get(member.node)?.round_trip);
        let round_trip_ms = if members[0].region == me.region { Some(0.0) } else { trips.min().map(|trip| trip.as_micros() as f64 / 1e3) };
        regions.push(PublicRegion { name: members[0].region.to_string(), state: daemons[0].state, round_trip_ms, daemons });
    }
    regions.sort_by_key(|region| (region.state, region.round_trip_ms.map_or(u64::MAX, |ms| (ms * 1e3) as u64)));
    RegionList { here: me.region.to_string(), regions }
}
