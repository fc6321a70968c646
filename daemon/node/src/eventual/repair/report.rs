//! Replication status for operators and metrics.

use std::collections::BTreeMap;

use isochrone_command::admin::{Away, Divergence, PeerReplication, ReplicationReport};
use isochrone_gossip::Liveness;
use isochrone_ident::{Hlc, Namespace, NodeId, Slot, lock};
use isochrone_replica::Sequence;

use crate::cluster::view::ClusterView;
use crate::eventual::repair::AntiEntropy;
use crate::eventual::sender::StreamFailure;

impl AntiEntropy {
    /// The replication status of eventual keys.
    pub(crate) fn replication_report(&self) -> ReplicationReport {
        let stable = self.watermarks.stable();
        let stable_lag_ms = (stable > Hlc::ZERO).then(|| self.local.now().millis().saturating_sub(stable.wall().millis()));
        ReplicationReport {
            peers: self.peer_reports(),
            divergence: self.divergence_report(),
            copies: self.reads.copies_view(),
            under_replicated_keys: self.under_replicated_keys(),
            stable_lag_ms,
            age_ms: isochrone_replica::copy_age_ms(self.watermarks.current_through(), self.local.now()),
            away: self.unreachable_members(),
            ..ReplicationReport::default()
        }
    }

    fn peer_reports(&self) -> Vec<PeerReplication> {
        let head = *self.operations.head.borrow();
        let places: Vec<(NodeId, Sequence, Sequence)> = {
            let delivery = lock(&self.operations.delivery);
            delivery.peers().map(|(peer, has)| (peer, has, delivery.resume(peer).map_or(has, |(_, at)| at))).collect()
        };
        let stats = self.store.stats();
        let average = stats.log_bytes / stats.log_entries.max(1);
        let mut reports: Vec<PeerReplication> = places
            .into_iter()
            .map(|(peer, has, at)| PeerReplication {
                node: peer.to_string(),
                region: self.region_of(peer),
                backlog: head.0.saturating_sub(has.0),
                backlog_bytes: Some(head.0.saturating_sub(at.0).saturating_mul(average)),
                oldest_ms: self.age_of_next(at, head),
                lapsed_since: lock(&self.repair.lapsed_since).get(&peer).map(|since| since.millis()),
                refusal: match lock(&self.operations.refusals_of_peers).get(&peer) {
                    Some(StreamFailure::Refused(reason)) => Some(reason.clone()),
                    Some(StreamFailure::Other(_)) | None => None,
                },
            })
            .collect();
        reports.sort_by(|a, b| (&a.region, &a.node).cmp(&(&b.region, &b.node)));
        reports
    }

    /// The age of the first operation after position `at`, in milliseconds.
    fn age_of_next(&self, at: Sequence, head: Sequence) -> Option<u64> {
        let page = (at < head).then(|| self.store.log_after(at, 1).ok())??;
        let logged = page.operations.into_iter().next()?;
        Some(self.local.now().millis().saturating_sub(logged.version.hlc.wall().millis()))
    }

    fn divergence_report(&self) -> Vec<Divergence> {
        let view = self.local.view.load();
        let divergence = self.repair.divergence(|peer, slot| self.is_compared(&view, peer, slot));
        let of_peer = |(peer, slots): (NodeId, BTreeMap<Slot, u64>)| {
            let region = self.region_of(peer);
            let of_slot =
                move |(slot, keys): (Slot, u64)| Divergence { peer: peer.to_string(), region: region.clone(), slot: slot.number(), keys };
            slots.into_iter().map(of_slot).collect::<Vec<Divergence>>()
        };
        divergence.into_iter().flat_map(of_peer).collect()
    }

    /// Whether this daemon and `peer` both replicate `slot` in some namespace.
    fn is_compared(&self, view: &ClusterView, peer: NodeId, slot: Slot) -> bool {
        let needs = |node, ns| view.needs_writes(node, ns, slot);
        view.members.contains_key(&peer) && view.namespaces().any(|spec| needs(self.local.id(), &spec.name) && needs(peer, &spec.name))
    }

    /// A member's region, or an empty string for a non-member.
    pub(super) fn region_of(&self, node: NodeId) -> String {
        self.local.view.load().members.get(&node).map_or_else(String::new, |member| member.region.to_string())
    }

    /// Whether this node needs `slot` in the namespace `only`, or in any if that is `None`.
    pub(super) fn holds(&self, only: Option<&Namespace>, slot: Slot) -> bool {
        let view = self.local.view.load();
        let is_meant = |ns: &Namespace| only.is_none_or(|only| only == ns);
        view.namespaces().any(|spec| is_meant(&spec.name) && view.needs_writes(self.local.id(), &spec.name, slot))
    }

    /// Counts the keys in slots with a removed or unreachable replica. Removing a member automatically starts a move that replaces it.
    fn under_replicated_keys(&self) -> u64 {
        let (view, peers) = (self.local.view.load(), self.local.mesh.peers());
        let is_gone = |node: NodeId| {
            let is_seen = || peers.get(node).is_some_and(|peer| matches!(peer.liveness, Liveness::Alive | Liveness::Suspect));
            !view.members.contains_key(&node) || (node != self.local.id() && !is_seen())
        };
        let gone: BTreeMap<NodeId, bool> = replicas(&view).map(|node| (node, is_gone(node))).collect();
        if !gone.values().any(|is_gone| *is_gone) {
            return 0;
        }
        let keys = |slot: Slot| {
            let layouts = view.layouts().filter(|layout| layout.holders(slot).any(|node| node == self.local.id()));
            let mut replicas = layouts.flat_map(|layout| layout.readers(slot));
            let is_short = replicas.any(|node| gone.get(&node).copied().unwrap_or(true));
            if is_short && self.holds(None, slot) { self.store.slot_totals(slot).keys } else { 0 }
        };
        Slot::all().map(keys).sum()
    }

    /// The unreachable members, each with the time since its last heartbeat.
    fn unreachable_members(&self) -> Vec<Away> {
        let peers = self.local.mesh.peers();
        let is_away = |node: &NodeId| peers.get(*node).is_none_or(|peer| matches!(peer.liveness, Liveness::Down | Liveness::Left));
        let away = self.local.others().into_iter().filter(|node| is_away(node) && !self.local.mesh.is_connected(*node));
        let heard = |node| lock(&self.watermarks.horizon).heard(node).sent_through;
        away.map(|node| Away { node: node.to_string(), seconds: self.seconds_since(heard(node)) }).collect()
    }

    fn seconds_since(&self, heard: Hlc) -> u64 {
        if heard == Hlc::ZERO { 0 } else { self.local.now().millis().saturating_sub(heard.wall().millis()) / 1000 }
    }

    /// Publishes the divergence, lapse and under-replication gauges.
    pub(crate) fn repair_gauges(&self) {
        let view = self.local.view.load();
        let mut by_region: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        for member in view.members.values().filter(|member| member.node != self.local.id()) {
            by_region.entry(member.region.to_string()).or_default();
        }
        for (peer, slots) in self.repair.divergence(|peer, slot| self.is_compared(&view, peer, slot)) {
            let (keys, count) = by_region.entry(self.region_of(peer)).or_default();
            *keys += slots.values().sum::<u64>();
            *count += slots.len() as u64;
        }
        for (peer_region, (keys, slots)) in by_region {
            let labels = [("region", self.local.me.region.to_string()), ("peer_region", peer_region)];
            metrics::gauge!("isochrone_repair_divergent_keys", &labels).set(keys as f64);
            metrics::gauge!("isochrone_repair_divergent_slots", &labels).set(slots as f64);
        }
        metrics::gauge!("isochrone_node_lapsed_peers").set(lock(&self.repair.lapsed_since).len() as f64);
        metrics::gauge!("isochrone_node_under_replicated_keys").set(self.under_replicated_keys() as f64);
    }
}

fn replicas(view: &ClusterView) -> impl Iterator<Item = NodeId> + '_ {
    let class = &view.placement.eventual;
    std::iter::once(class.current()).chain(class.next()).flat_map(|table| table.members().iter().copied())
}
