//! The configurations of strong slots, derived from the council's latest state (Q1, Q4, Q14).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use isochrone_council::ClusterState;
use isochrone_ident::{NodeId, Slot, StoreId};
use isochrone_placement::Phase as Place;
use isochrone_quorum::{Configuration, Member, Phase, Replica, TableHash};
use xxhash_rust::xxh3::xxh3_64;

/// An immutable snapshot of every slot's configuration.
#[derive(Debug, Default)]
pub(crate) struct SlotConfigurations {
    /// Indexed by slot. Empty before the cluster is bootstrapped.
    slots: Vec<Arc<Configuration>>,
    /// Those of `slots` that are moving.
    joint: Vec<Arc<Configuration>>,
    digest: u64,
    distinct: OnceLock<Vec<Arc<Configuration>>>,
}

/// The digests of the placement tables of the current epoch and the next one.
#[derive(Clone, Copy)]
struct TableDigests {
    current: TableHash,
    next: TableHash,
    joint: TableHash,
}

impl TableDigests {
    fn of(state: &ClusterState) -> Self {
        let class = &state.placement.strong;
        let (current, next) = (class.current().digest(), class.next().map_or(0, |next| next.digest()));
        let both = [current.to_le_bytes(), next.to_le_bytes()].concat();
        Self { current: TableHash(current), next: TableHash(next), joint: TableHash(xxh3_64(&both)) }
    }
}

impl SlotConfigurations {
    /// Derives the configurations from `state`. Unchanged ones are shared with `before`.
    pub(crate) fn of(state: &ClusterState, before: &Self) -> Self {
        if state.placement.strong.current().members().is_empty() {
            return Self::default();
        }
        let digests = TableDigests::of(state);
        let shared = |made: Configuration| match before.get(made.slot) {
            Some(known) if **known == made => Arc::clone(known),
            _ => Arc::new(made),
        };
        let slots: Vec<_> = Slot::all().map(|slot| shared(configuration(state, slot, &digests))).collect();
        let scopes: Vec<u8> = slots.iter().flat_map(|slot| [slot.phase.0, slot.table.0]).flat_map(u64::to_le_bytes).collect();
        let joint = slots.iter().filter(|configuration| configuration.phase.is_joint()).cloned().collect();
        Self { slots, joint, digest: xxh3_64(&scopes), distinct: OnceLock::new() }
    }

    /// A digest of the phases and tables of all slots. It is equal on daemons that have the same configurations.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// A slot's configuration, or `None` before the cluster is bootstrapped.
    pub(crate) fn get(&self, slot: Slot) -> Option<&Arc<Configuration>> {
        self.slots.get(slot.index())
    }

    /// All configurations, in slot order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Configuration>> {
        self.slots.iter()
    }

    /// One configuration for each distinct replica set.
    pub(crate) fn distinct(&self) -> Vec<Arc<Configuration>> {
        let distinct = self.distinct.get_or_init(|| {
            let mut seen = BTreeSet::new();
            self.slots.iter().filter(|&configuration| seen.insert((&configuration.current, &configuration.next))).cloned().collect()
        });
        distinct.clone()
    }

    /// The configurations of the slots that are moving between two replica sets.
    pub(crate) fn joint(&self) -> impl Iterator<Item = &Arc<Configuration>> {
        self.joint.iter()
    }
}

fn configuration(state: &ClusterState, slot: Slot, digests: &TableDigests) -> Configuration {
    let class = &state.placement.strong;
    let replica = |node: NodeId| Replica { member: member(state, node), joined: state.strong_joined(slot, node).unwrap_or_default() };
    let (current, next) = class.write_sets(slot);
    let current: Vec<Replica> = current.map(replica).collect();
    match class.phase(slot) {
        Place::Stable(epoch) => {
            let table = if epoch == class.epoch { digests.current } else { digests.next };
            Configuration { slot, phase: Phase::stable(epoch), table, current, next: None }
        }
        Place::Joint { from, .. } => {
            let next = next.map(|next| next.map(replica).collect());
            Configuration { slot, phase: Phase::stable(from).next(), table: digests.joint, current, next }
        }
    }
}

/// A node's identity in quorums. A node that is in a table but unknown to the council becomes a member that never responds.
fn member(state: &ClusterState, node: NodeId) -> Member {
    Member { node, store: state.strong_store(node).unwrap_or(StoreId(0)) }
}
