//! Which daemons are the replicas of a namespace's slots.

use isochrone_ident::{Namespace, NodeId, Slot};
use isochrone_placement::ClassPlacement;
use serde::{Deserialize, Serialize};

/// A table's first `count` replicas of each slot. That is all of them in a policy's table. The namespaces on the default table may use
/// different numbers. No method allocates (P4).
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplicaLayout<'a> {
    pub(crate) class: &'a ClassPlacement,
    pub(crate) count: usize,
}

impl<'a> ReplicaLayout<'a> {
    /// Equal for the namespaces of one view that have the same replicas.
    pub(crate) fn id(self) -> (usize, usize) {
        (std::ptr::from_ref(self.class).addr(), self.count)
    }

    /// The replicas with complete data, in order of preference.
    #[inline]
    pub(crate) fn readers(self, slot: Slot) -> impl Iterator<Item = NodeId> + Clone + use<'a> {
        self.class.read_set(slot).take(self.count)
    }

    /// The replicas that the slot is moving to, if it is moving.
    pub(crate) fn next(self, slot: Slot) -> Option<impl Iterator<Item = NodeId> + Clone + use<'a>> {
        self.class.write_sets(slot).1.map(|next| next.take(self.count))
    }

    /// The nodes that need the slot's writes: the replicas, and those that are becoming one. A node may appear twice.
    pub(crate) fn holders(self, slot: Slot) -> impl Iterator<Item = NodeId> + use<'a> {
        self.readers(slot).chain(self.next(slot).into_iter().flatten())
    }

    /// The nodes that are still fetching the slot.
    pub(crate) fn joiners(self, slot: Slot) -> impl Iterator<Item = NodeId> + use<'a> {
        self.next(slot).into_iter().flatten().filter(move |node| !self.readers(slot).any(|reader| reader == *node))
    }

    /// The nodes in the current or the next table, whether or not the slot has moved. A node may appear twice.
    pub(crate) fn receivers(self, slot: Slot) -> impl Iterator<Item = NodeId> + use<'a> {
        std::iter::once(self.class.current()).chain(self.class.next()).flat_map(move |table| table.replicas(slot).take(self.count))
    }
}

/// The namespaces that share a table. A new replica fetches them together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum TableNamespaces {
    /// Those on the default table: all but these, which are sorted.
    Except(Vec<Namespace>),
    /// Those of a policy, sorted.
    Only(Vec<Namespace>),
}

impl TableNamespaces {
    pub(crate) const ALL: Self = Self::Except(Vec::new());

    pub(crate) fn contains(&self, ns: &Namespace) -> bool {
        match self {
            Self::Except(others) => others.binary_search(ns).is_err(),
            Self::Only(own) => own.binary_search(ns).is_ok(),
        }
    }
}

/// One table, with its namespaces and the numbers of replicas that they use, ascending.
#[derive(Debug, Clone)]
pub(crate) struct TableLayouts<'a> {
    pub(crate) namespaces: TableNamespaces,
    pub(crate) layouts: Vec<ReplicaLayout<'a>>,
}

impl TableLayouts<'_> {
    /// Whether `node` becomes a replica of the slot in one of the namespaces. It can also do that by moving up in rank.
    pub(crate) fn is_joining(&self, node: NodeId, slot: Slot) -> bool {
        self.layouts.iter().any(|layout| layout.joiners(slot).any(|joiner| joiner == node))
    }

    /// The nodes for which `is_usable` holds, and which have the slot in all of the namespaces. If there are none, those that have part of it.
    pub(crate) fn sources(&self, slot: Slot, is_usable: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let Some(&narrowest) = self.layouts.first() else { return Vec::new() };
        let whole = Vec::from_iter(narrowest.readers(slot).filter(&is_usable));
        if whole.is_empty() { narrowest.class.read_set(slot).filter(&is_usable).collect() } else { whole }
    }
}
