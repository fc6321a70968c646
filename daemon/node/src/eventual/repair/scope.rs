//! What two nodes compare.

use std::sync::Arc;

use isochrone_config::Retention;
use isochrone_ident::{Epoch, Namespace, NodeId, Slot};

use crate::cluster::view::ClusterView;

/// The rows that one node may pull from another: those that it needs and that the other holds completely. Evictable namespaces are
/// excluded, because their replicas need not hold the same keys.
pub(super) struct RepairScope {
    view: Arc<ClusterView>,
    requester: NodeId,
    responder: NodeId,
    only: Option<Namespace>,
}

impl RepairScope {
    pub(super) const fn new(view: Arc<ClusterView>, requester: NodeId, responder: NodeId, only: Option<Namespace>) -> Self {
        Self { view, requester, responder, only }
    }

    /// The placement phase for which this scope is valid.
    pub(super) fn phase(&self) -> Epoch {
        self.view.phase_number()
    }

    /// Whether a namespace's rows in a slot are compared.
    pub(super) fn includes(&self, slot: Slot, ns: &Namespace) -> bool {
        self.is_requested(slot, ns) && self.view.is_full(self.responder, ns, slot)
    }

    /// Whether the requester needs a namespace's rows in a slot, but the responder does not hold them completely.
    pub(super) fn is_needed_but_incomplete(&self, slot: Slot, ns: &Namespace) -> bool {
        self.is_requested(slot, ns) && !self.view.is_full(self.responder, ns, slot)
    }

    fn is_requested(&self, slot: Slot, ns: &Namespace) -> bool {
        self.only.as_ref().is_none_or(|only| only == ns)
            && self.view.namespace(ns).is_some_and(|spec| spec.keeping == Retention::Durable)
            && self.view.needs_writes(self.requester, ns, slot)
    }

    /// Whether there is anything to compare in a slot.
    pub(super) fn is_shared(&self, slot: Slot) -> bool {
        self.view.namespaces().any(|spec| self.includes(slot, &spec.name))
    }
}
