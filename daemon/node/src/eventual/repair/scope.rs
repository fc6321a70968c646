//! What two nodes compare.

use std::sync::Arc;

use isochrone_config::{NamespaceSpec, Retention};
use isochrone_ident::{Epoch, Namespace, NodeId, Slot};
use isochrone_replica::SlotDigest;
use isochrone_store::Store;
use isochrone_store::internal::{CacheCut, ReplicatedCache};

use crate::cluster::view::ClusterView;
use crate::eventual::repair::responder::DIGESTS_NOT_READY;
use crate::wire::error::ExchangeError;

/// The rows that one node may pull from another: those that it needs and that the other holds completely.
#[derive(Clone)]
pub(super) struct RepairScope {
    view: Arc<ClusterView>,
    requester: NodeId,
    responder: NodeId,
    only: Option<Namespace>,
    /// `None` leaves out the evictable namespaces, which release 0.5.0 does not compare.
    pub(super) cut: Option<CacheCut>,
    pub(super) with_durable: bool,
}

impl RepairScope {
    pub(super) const fn new(
        view: Arc<ClusterView>,
        requester: NodeId,
        responder: NodeId,
        only: Option<Namespace>,
        cut: Option<CacheCut>,
    ) -> Self {
        Self { view, requester, responder, only, cut, with_durable: true }
    }

    /// The digest of a slot's rows. It may read files.
    pub(super) fn digest(&self, store: &Store, slot: Slot) -> Result<SlotDigest, ExchangeError> {
        let counts = |ns: &Namespace| self.includes(slot, ns);
        let mut digest = self.cut.map(|cut| store.cache_digest(slot, &counts, cut)).transpose()?.unwrap_or_default();
        if self.with_durable {
            let durable = store.slot_digest(slot, counts).ok_or(ExchangeError::Unavailable(DIGESTS_NOT_READY))?;
            if digest.is_empty() {
                return Ok(durable);
            }
            digest.merge(&durable);
        }
        Ok(digest)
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
            && self
                .view
                .namespace(ns)
                .is_some_and(|spec| if spec.keeping == Retention::Durable { self.with_durable } else { self.cut.is_some() })
            && self.view.needs_writes(self.requester, ns, slot)
    }

    /// Whether there is anything to compare in a slot.
    pub(super) fn is_shared(&self, slot: Slot) -> bool {
        // Most slots fail this first test, which looks up no name.
        let has_both = |spec: &&NamespaceSpec| {
            let layout = self.view.layout_of(spec);
            layout.readers(slot).any(|node| node == self.responder) && layout.holders(slot).any(|node| node == self.requester)
        };
        self.view.namespaces().filter(has_both).any(|spec| self.includes(slot, &spec.name))
    }
}
