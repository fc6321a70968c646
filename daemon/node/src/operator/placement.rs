//! Reports where keys are, and what that means for each region.

use std::collections::BTreeMap;

use isochrone_command::admin::{KeyPlacement, OperatorRefusal};
use isochrone_config::{Mode, NamespaceSpec};
use isochrone_council::run_long;
use isochrone_ident::{Key, Namespace, Slot, is_cache_database};
use isochrone_placement::{Phase, expected_latencies};
use serde_json::{Value, json};

use super::AdminService;
use crate::cluster::layout::ReplicaLayout;
use crate::cluster::peers::measured_round_trips;
use crate::cluster::policies::policy_of;
use crate::cluster::view::ClusterView;

impl AdminService {
    pub(crate) fn key_placement(&self, ns: &Namespace, key: &Key) -> Result<KeyPlacement, OperatorRefusal> {
        let view = self.local.view.load_full();
        if view.namespace(ns).is_none() {
            return Err(OperatorRefusal::NotFound(format!("there is no namespace `{ns}`")));
        }
        let slot = ClusterView::slot(ns, key.as_bytes());
        if view.namespace(ns).is_some_and(|spec| spec.mode == Mode::Strong) {
            let absent = || OperatorRefusal::Conflict("the cluster has not been bootstrapped yet".to_owned());
            return self.strong_path.strong_key_placement(ns, key, slot).ok_or_else(absent);
        }
        let replicas = view.replicas(ns, slot);
        let joint = matches!(view.placement.eventual.phase(slot), Phase::Joint { .. });
        Ok(KeyPlacement {
            ns: ns.to_string(),
            key: key.to_string(),
            slot: slot.number(),
            epoch: view.epoch().0,
            phase: if joint { "joint" } else { "stable" }.to_owned(),
            replicas: self.local.replica_views(replicas.read.into_iter()),
            next: self.local.replica_views(replicas.joining.into_iter()),
            owner: None,
        })
    }

    pub(crate) fn placement_value(&self) -> Value {
        let view = self.local.view.load_full();
        let mut counts = BTreeMap::new();
        for slot in Slot::all() {
            for node in view.placement.eventual.read_set(slot) {
                *counts.entry(node).or_default() += 1;
            }
        }
        let shares: BTreeMap<String, u64> = counts.into_iter().map(|(node, count)| (node.to_string(), count)).collect();
        let summary = self.placement_summary();
        json!({
            "slots": isochrone_ident::SLOTS,
            "epoch_eventual": summary.epoch_eventual,
            "epoch_strong": summary.epoch_strong,
            "slots_moving": summary.slots_moving,
            "slots_by_node": shares,
            "regions_by_node": BTreeMap::from_iter(view.members.values().map(|member| (member.node.to_string(), &member.region))),
            "namespaces": run_long(|| self.namespace_placements(&view)),
            "strong": self.strong_path.strong_placement(),
        })
    }

    /// Each namespace's policy, and each region's share of its slots and expected latencies. While slots move, they are those afterwards.
    fn namespace_placements(&self, view: &ClusterView) -> Vec<Value> {
        let round_trips = measured_round_trips(&self.local.mesh);
        let regions = BTreeMap::from_iter(view.members.values().map(|member| (member.node, member.region.clone())));
        let regions_of = |layout: ReplicaLayout<'_>| {
            let round = |value: f64, unit: f64| (value * unit).round() / unit;
            let expected = expected_latencies(layout.class.newest(), layout.count, &regions, &round_trips);
            Value::from_iter(expected.into_iter().map(|(region, expected)| {
                json!({
                    "region": region,
                    "share": round(expected.local_share, 1000.0),
                    "first_read_ms": round(expected.first_read_ms, 10.0),
                    "majority_ms": round(expected.majority_ms, 10.0),
                })
            }))
        };
        let mut by_layout = BTreeMap::new();
        let placement_of = |spec: &NamespaceSpec| {
            let mut policy = policy_of(&view.spec, spec);
            let mut layout = view.layout_of(spec);
            if spec.mode == Mode::Strong {
                let class = view.strong_policies.tables().get(&spec.name).map_or(&view.placement.strong, |table| &table.class);
                layout = ReplicaLayout { class, count: usize::MAX };
                policy.replicas = policy.replicas.and(u8::try_from(class.newest().depth()).ok());
            }
            let regions = by_layout.entry(layout.id()).or_insert_with(|| regions_of(layout));
            json!({ "name": spec.name, "mode": spec.mode, "policy": policy.to_string(), "regions": regions })
        };
        view.namespaces().filter(|spec| !is_cache_database(spec.name.as_str())).map(placement_of).collect()
    }
}
