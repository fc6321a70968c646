//! When each namespace was last flushed (R5), or some of its values were invalidated (F5). Whatever reads a value's record applies this
//! first.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use isochrone_ident::{Namespace, Version};
use isochrone_replica::Record;
use isochrone_replica::internal::invalidated;
use isochrone_store::{FactKey, Store};
use tokio::sync::{Notify, watch};

use super::identity::{self, IdentityError};
use super::invalidations::Invalidations;

pub(crate) const FLUSHES: FactKey = FactKey::fixed("flushes");

type FlushTimes = BTreeMap<Namespace, Version>;

pub(crate) struct NamespaceFlushes {
    /// The flush times that are on this daemon's disk.
    times: ArcSwap<FlushTimes>,
    pub(crate) changed: Notify,
    /// The flushes whose keys have given up the space that they can for now.
    pub(crate) freed: watch::Sender<FlushTimes>,
    pub(crate) invalidations: Invalidations,
}

impl NamespaceFlushes {
    pub(crate) fn load(store: &Store) -> Result<Self, IdentityError> {
        let times = ArcSwap::from_pointee(identity::read(store, &FLUSHES, "flush times")?.unwrap_or_default());
        Ok(Self { times, changed: Notify::new(), freed: watch::Sender::default(), invalidations: Invalidations::load(store)? })
    }

    pub(crate) fn all(&self) -> Arc<FlushTimes> {
        self.times.load_full()
    }

    pub(crate) fn set(&self, all: FlushTimes) {
        self.times.store(Arc::new(all));
        self.changed.notify_one();
    }

    pub(crate) fn of(&self, ns: &Namespace) -> Option<Version> {
        self.times.load().get(ns).copied()
    }

    /// What a reader sees of a record.
    #[inline]
    pub(crate) fn apply(&self, ns: &Namespace, key: &[u8], record: Record) -> Record {
        let record = self.after_flush(ns, record);
        match self.invalidations.eviction_time(ns, key, &record) {
            Some(named) => invalidated(record, named),
            None => record,
        }
    }

    /// What the namespace's flush has left of a record. Garbage collection goes by this, because an invalidated value must be evicted at
    /// all replicas (C2).
    pub(crate) fn after_flush(&self, ns: &Namespace, record: Record) -> Record {
        match self.of(ns) {
            Some(flush) => record.after_flush(flush),
            None => record,
        }
    }
}
