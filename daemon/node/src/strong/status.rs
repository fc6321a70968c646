//! Status and placement reports of the strong path, for operators.

use std::collections::BTreeMap;

use isochrone_command::admin::{KeyPlacement, StrongMoves, StrongPlacement, StrongReport};
use isochrone_council::Role;
use isochrone_ident::{Key, Namespace, Slot, lock};

use super::QuorumEngine;
use crate::strong::path::StrongPath;

impl QuorumEngine {
    fn slots_owned(&self) -> u64 {
        let proposer = lock(&self.proposer);
        Slot::all().filter(|&slot| proposer.holds(slot)).count() as u64
    }

    /// Counts the slots by phase, by replica and by owner.
    fn placement(&self) -> StrongPlacement {
        let mut placement = StrongPlacement::default();
        let mut owners = BTreeMap::new();
        let mut replicas = BTreeMap::new();
        for configuration in self.configurations.load().iter().map(|tables| tables.default_table()) {
            *placement.phases.entry(configuration.phase.0).or_default() += 1;
            *owners.entry(self.owner(configuration)).or_default() += 1;
            for member in configuration.members() {
                *replicas.entry(member.node).or_default() += 1;
            }
        }
        placement.owned_by = owners.into_iter().map(|(node, count)| (node.to_string(), count)).collect();
        placement.slots_by_node = replicas.into_iter().map(|(node, count)| (node.to_string(), count)).collect();
        placement
    }
}

impl StrongPath {
    /// The progress of slot moves, if this daemon drives them as the council's leader.
    fn strong_moves(&self) -> Option<StrongMoves> {
        let is_driving = self.local.council.status().role == Role::Leader && self.local.view.load().placement.strong.is_moving();
        is_driving.then(|| self.strong.moves.sum())
    }

    pub(crate) fn strong_report(&self) -> StrongReport {
        let (strong, stats) = (&self.strong, self.strong.store.stats());
        StrongReport {
            concerns: Vec::new(),
            keys: stats.keys,
            bytes: stats.bytes,
            dead_keys: stats.dead,
            is_full: stats.is_full,
            forgetting_waits_for: self.local.replica_views(strong.delays.nodes().into_iter()),
            slots_owned: strong.slots_owned(),
            slots_joint: strong.configurations.load().joint().count() as u64,
            moves: self.strong_moves(),
            operations: strong.meters.operations(),
        }
    }

    pub(crate) fn strong_placement(&self) -> StrongPlacement {
        StrongPlacement { moves: self.strong_moves(), ..self.strong.placement() }
    }

    /// The placement of a strong key, or `None` before the cluster is bootstrapped.
    pub(crate) fn strong_key_placement(&self, ns: &Namespace, key: &Key, slot: Slot) -> Option<KeyPlacement> {
        let configuration = self.strong.configuration_in(ns, slot)?;
        let nodes = |replicas: &[isochrone_quorum::Replica]| self.local.replica_views(replicas.iter().map(|replica| replica.member.node));
        Some(KeyPlacement {
            ns: ns.to_string(),
            key: key.to_string(),
            slot: slot.number(),
            epoch: configuration.phase.0 / 2,
            phase: if configuration.phase.is_joint() { "joint" } else { "stable" }.to_owned(),
            replicas: nodes(&configuration.current),
            next: configuration.next.as_deref().map(nodes).unwrap_or_default(),
            owner: Some(self.strong.owner(&configuration).to_string()),
        })
    }
}
