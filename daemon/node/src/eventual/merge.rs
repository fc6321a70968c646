//! Validates states from other nodes, and turns them into writes to the local store.

use std::sync::Arc;

use isochrone_ident::Hlc;
use isochrone_ident::Key;
use isochrone_ident::Kind;
use isochrone_ident::Namespace;
use isochrone_ident::Slot;
use isochrone_ident::Version;
use isochrone_replica::internal::{oldest_write, without_contents, without_lives};
use isochrone_replica::{Entry, Record};
use isochrone_store::Committed;
use isochrone_store::Durability;
use isochrone_store::Placed;
use isochrone_store::Store;
use isochrone_store::WriteSet;
use isochrone_store::internal::ReplicaStore;
use tokio::sync::RwLock;

use crate::cluster::identity::HLC_HIGH;
use crate::cluster::local::LocalNode;
use crate::cluster::slot_locks::SlotLocks;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

/// By then a reachable region's extension has arrived, and in a healthy cluster the value is settled.
const EXPIRED_FOR_MS: u64 = 5_000;
const PLENTIFUL_USAGE_MAX: f64 = 0.25;

/// Exchanges whole states of keys with other nodes.
pub(crate) struct StateExchange {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) announcements: Arc<super::announcements::Announcements>,
    pub(crate) store: Store,
    /// Shared by commits of peers' writes, from their check against the losses until they are stored. Revalidation waits for them after it
    /// has recorded a loss, or it would miss a key that must go (C2).
    pub(crate) admission: RwLock<()>,
    /// Held by Redis commands from reading a key until its new record is readable.
    pub(crate) edits: SlotLocks,
}

impl StateExchange {
    /// Advances this node's clock past the records' timestamps. Fails if one is too far in the future (E4).
    pub(crate) fn observe_times(&self, entries: &[Entry]) -> Result<(), ExchangeError> {
        self.observe_latest(entries.iter().map(|entry| entry.record.latest()).max())
    }

    pub(crate) fn observe_latest(&self, latest: Option<Hlc>) -> Result<(), ExchangeError> {
        let Some(latest) = latest else { return Ok(()) };
        match self.local.stamps.observe(latest, self.local.now()) {
            Ok(observed) => {
                metrics::gauge!("isochrone_node_peer_clock_ahead_seconds").set(observed.ahead_ms as f64 / 1e3);
                if observed.alarming {
                    metrics::counter!("isochrone_node_clock_alarms_total").increment(1);
                }
                Ok(())
            }
            Err(ahead) => Err(ahead.into()),
        }
    }

    /// Rejects records of a namespace that this node does not know yet. It cannot tell whether they are evictable, or which nodes need
    /// them.
    pub(crate) fn check_namespaces(&self, entries: &[Entry]) -> Result<(), ExchangeError> {
        let view = self.local.view.load();
        let unknown = entries.iter().find(|entry| view.namespace(&entry.ns).is_none());
        unknown.map_or(Ok(()), |entry| Err(ExchangeError::UnknownNamespace(entry.ns.clone())))
    }

    /// Merges other nodes' records into the store. With `log`, it replicates those that change a key.
    pub(crate) async fn merge(&self, entries: Vec<Entry>, log: bool) -> Result<Committed, ExchangeError> {
        self.evict(&self.outdated_by(&entries)).await?;
        let _admitting = self.admission.read().await;
        Ok(self.store.commit(WriteSet { log, ..self.merge_set(entries) }).await?)
    }

    fn merge_set(&self, entries: Vec<Entry>) -> WriteSet {
        let view = self.local.view.load();
        let placed = |Entry { ns, kind, key, record }| {
            let slot = ClusterView::slot(&ns, key.as_bytes());
            let evictable = view.is_evictable(&ns);
            let record = if evictable && self.local.has_cache_rules() {
                self.admit(slot, self.cached(slot, &ns, kind, &key).as_ref(), record)?
            } else {
                record
            };
            Some(Placed::merging(slot, Entry { ns, kind, key, record }, evictable))
        };
        self.write_set(entries.into_iter().filter_map(placed).collect())
    }

    /// The commit for other nodes' writes.
    pub(super) fn write_set(&self, entries: Vec<Placed>) -> WriteSet {
        WriteSet {
            durability: if entries.iter().all(|placed| placed.evictable) { Durability::Relaxed } else { Durability::AtOnce },
            entries,
            facts: vec![(HLC_HIGH, Some(wire::encode(&self.local.stamps.last())))],
            ..WriteSet::default()
        }
    }

    /// The small record that replaces a durable key which has expired or was flushed, but is not settled (C7). If another region has
    /// extended the deadline, a collection may return without the elements that this one has added meanwhile. So it stays while space is
    /// plentiful.
    pub(crate) fn remainder_of(&self, Entry { ns, kind, record, .. }: &Entry) -> Option<Record> {
        let is_visible = self.local.flushes.apply(ns, record.clone()).is_visible(self.local.now(), EXPIRED_FOR_MS);
        let has_expired = !is_visible && oldest_write(record).is_some();
        if !has_expired || !self.local.has_cache_rule(Mutation::KeepExpired) || self.local.view.load().is_evictable(ns) {
            return None;
        }
        let is_collection = *kind != Kind::Value || record.as_object().is_some_and(|object| object.collection_kind().is_some());
        if is_collection && self.store.durable_usage() < PLENTIFUL_USAGE_MAX {
            return None;
        }
        let remainder = match kind {
            Kind::Value => Some(without_contents(record.clone())),
            _ => without_lives(record, self.watermarks.stable()),
        };
        remainder.filter(|remainder| 2 * remainder.bytes() < record.bytes())
    }
}

/// A record to drop, provided that it still has this version.
pub(crate) type RecordToDrop = (Slot, Namespace, Kind, Key, Version);
