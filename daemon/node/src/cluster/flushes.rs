//! When each namespace was last flushed (R5). Whatever reads a value's record applies this first.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use isochrone_ident::{Namespace, Version};
use isochrone_replica::Record;
use isochrone_store::{FactKey, Store};

use super::identity::{self, IdentityError};

pub(crate) const FLUSHES: FactKey = FactKey::fixed("flushes");

/// The flush times that are on this daemon's disk.
pub(crate) struct NamespaceFlushes(ArcSwap<BTreeMap<Namespace, Version>>);

impl NamespaceFlushes {
    pub(crate) fn load(store: &Store) -> Result<Self, IdentityError> {
        Ok(Self(ArcSwap::from_pointee(identity::read(store, &FLUSHES, "flush times")?.unwrap_or_default())))
    }

    pub(crate) fn all(&self) -> Arc<BTreeMap<Namespace, Version>> {
        self.0.load_full()
    }

    pub(crate) fn set(&self, all: BTreeMap<Namespace, Version>) {
        self.0.store(Arc::new(all));
    }

    pub(crate) fn of(&self, ns: &Namespace) -> Option<Version> {
        self.0.load().get(ns).copied()
    }

    /// What the namespace's flush has left of a record.
    pub(crate) fn apply(&self, ns: &Namespace, record: Record) -> Record {
        match self.of(ns) {
            Some(flush) => record.after_flush(flush),
            None => record,
        }
    }
}
