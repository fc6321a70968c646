//! The configurations of strong slots, derived from the council's latest state (Q1, Q4, Q14, Q21).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use isochrone_council::ClusterState;
use isochrone_ident::{Epoch, Namespace, NodeId, Slot, StoreId};
use isochrone_placement::{ClassPlacement, Phase as SlotPhase, Placement};
use isochrone_quorum::{Configuration, Member, OwnTables, Phase, Replica, SlotTables, TableHash};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// An immutable snapshot of every slot's configurations.
#[derive(Debug, Default)]
pub(crate) struct SlotConfigurations {
    /// What they were derived from. The council allocates another whenever a strong table changes.
    placement: Arc<Placement>,
    /// Indexed by slot. Empty before the cluster is bootstrapped.
    slots: Vec<Arc<SlotTables>>,
    /// Those of `slots` that are moving.
    joint: Vec<Arc<SlotTables>>,
    namespaces: OwnTables,
    digest: u64,
    /// For each table, one configuration for each distinct replica set. The default table is under `None`.
    distinct: OnceLock<BTreeMap<Option<Namespace>, Vec<Arc<Configuration>>>>,
}

/// One table's placement, with the digests of the current epoch and the next one.
struct DigestedClass<'a> {
    class: &'a ClassPlacement,
    current: TableHash,
    next: TableHash,
    joint: TableHash,
}

impl<'a> DigestedClass<'a> {
    /// Two namespaces may have the same table, so its digests include `ns`.
    fn new(class: &'a ClassPlacement, ns: Option<&Namespace>) -> Self {
        let named = |digest| TableHash(ns.map_or(digest, |ns| xxh3_64_with_seed(ns.as_str().as_bytes(), digest)));
        let current = class.current().digest();
        let next = class.next().map_or(0, |next| next.digest());
        let both = [current.to_le_bytes(), next.to_le_bytes()].concat();
        Self { class, current: named(current), next: named(next), joint: named(xxh3_64(&both)) }
    }

    fn configuration(&self, state: &ClusterState, slot: Slot, joined: impl Fn(NodeId) -> Option<Epoch>) -> Arc<Configuration> {
        let replica = |node: NodeId| Replica { member: member(state, node), joined: joined(node).unwrap_or_default() };
        let (current, next) = self.class.write_sets(slot);
        let (phase, table) = match self.class.phase(slot) {
            SlotPhase::Stable(epoch) if epoch == self.class.epoch => (Phase::stable(epoch), self.current),
            SlotPhase::Stable(epoch) => (Phase::stable(epoch), self.next),
            SlotPhase::Joint { from, .. } => (Phase::stable(from).next(), self.joint),
        };
        let next = next.map(|next| next.map(replica).collect());
        Arc::new(Configuration { slot, phase, table, current: current.map(replica).collect(), next })
    }
}

impl SlotConfigurations {
    /// Derives the configurations from `state`. Unchanged ones are shared with `before`.
    pub(crate) fn of(state: &ClusterState, before: &Arc<Self>) -> Arc<Self> {
        if Arc::ptr_eq(&state.placement, &before.placement) {
            return Arc::clone(before);
        } else if state.placement.strong.current().members().is_empty() {
            return Arc::default();
        }
        let own_tables = state.strong_policies.tables();
        let namespaces = OwnTables::from_iter(own_tables.keys().cloned());
        let default = DigestedClass::new(&state.placement.strong, None);
        let own = BTreeMap::from_iter(own_tables.iter().map(|(ns, table)| (ns, DigestedClass::new(&table.class, Some(ns)))));

        let tables_of = |slot| {
            let default = default.configuration(state, slot, |node| state.strong_joined(slot, node));
            // Within a phase, no table of a slot changes.
            if let Some(known) = before.tables(slot).filter(|known| *known.default_table() == default) {
                return Arc::clone(known);
            }
            let of_namespace = |ns: &Namespace| {
                let table = &own_tables[ns];
                own[ns].configuration(state, slot, |node| table.joins.of(&table.class, slot, node))
            };
            Arc::new(SlotTables::new(default, namespaces.clone(), of_namespace))
        };
        let slots = Vec::from_iter(Slot::all().map(tables_of));
        let scopes = slots.iter().flat_map(|tables| [tables.phase().0, tables.default_table().table.0]);
        let digest = xxh3_64(&Vec::from_iter(scopes.flat_map(u64::to_le_bytes)));
        let joint = slots.iter().filter(|tables| tables.phase().is_joint()).cloned().collect();
        Arc::new(Self { placement: Arc::clone(&state.placement), slots, joint, namespaces, digest, distinct: OnceLock::new() })
    }

    /// A digest of the phases and tables of all slots. It is equal on daemons that have the same configurations.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// The namespaces that have a table of their own.
    pub(crate) const fn namespaces(&self) -> &OwnTables {
        &self.namespaces
    }

    /// A slot's configurations, or `None` before the cluster is bootstrapped.
    pub(crate) fn tables(&self, slot: Slot) -> Option<&Arc<SlotTables>> {
        self.slots.get(slot.index())
    }

    /// The configuration of a namespace's keys in a slot.
    pub(crate) fn in_namespace(&self, ns: &Namespace, slot: Slot) -> Option<&Arc<Configuration>> {
        Some(self.tables(slot)?.of_namespace(ns))
    }

    /// The configurations of all slots, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<SlotTables>> {
        self.slots.iter()
    }

    fn distinct_by_table(&self) -> &BTreeMap<Option<Namespace>, Vec<Arc<Configuration>>> {
        self.distinct.get_or_init(|| {
            let mut seen = BTreeSet::new();
            let mut distinct = BTreeMap::<_, Vec<_>>::new();
            for tables in &self.slots {
                let own = tables.own().map(|(ns, configuration)| (Some(ns), configuration));
                for (ns, configuration) in own.chain([(None, tables.default_table())]) {
                    if seen.insert((ns, &configuration.current, &configuration.next)) {
                        distinct.entry(ns.cloned()).or_default().push(Arc::clone(configuration));
                    }
                }
            }
            distinct
        })
    }

    /// One configuration for each distinct replica set of each table.
    pub(crate) fn distinct(&self) -> Vec<Arc<Configuration>> {
        self.distinct_by_table().values().flatten().cloned().collect()
    }

    /// The same for the table of one namespace.
    pub(crate) fn distinct_in(&self, ns: &Namespace) -> &[Arc<Configuration>] {
        let by_table = self.distinct_by_table();
        by_table.get(&Some(ns.clone())).or_else(|| by_table.get(&None)).map_or(&[], Vec::as_slice)
    }

    /// The configurations of the slots that are moving between two replica sets.
    pub(crate) fn joint(&self) -> impl Iterator<Item = &Arc<SlotTables>> {
        self.joint.iter()
    }
}

/// A node's identity in quorums. A node that is in a table but unknown to the council becomes a member that never responds.
fn member(state: &ClusterState, node: NodeId) -> Member {
    Member { node, store: state.strong_store(node).unwrap_or(StoreId(0)) }
}
