//! Validates states from other nodes, and turns them into writes to the local store.

use std::sync::Arc;

use isochrone_ident::Key;
use isochrone_ident::Kind;
use isochrone_ident::Namespace;
use isochrone_ident::Slot;
use isochrone_ident::Version;
use isochrone_ident::{Hlc, NodeId};
use isochrone_replica::internal::{oldest_write, without_contents, without_lives};
use isochrone_replica::{Entry, Record};
use isochrone_store::Placed;
use isochrone_store::Store;
use isochrone_store::Write;
use isochrone_store::WriteSet;
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Durability, WriteError};

use crate::cluster::identity::HLC_HIGH;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::cache::remote_strings::ByteAudits;
use crate::eventual::log::OperationLog;
use crate::eventual::pull::RecordName;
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
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) audits: ByteAudits,
    /// Held while a collection is received in parts, which bounds the memory that this takes.
    pub(crate) collection_turn: tokio::sync::Mutex<()>,
}

/// What peers' evictable records need besides being stored.
#[derive(Default)]
pub(super) struct CacheFollowUp {
    pub(super) to_evict: Vec<(RecordName, Hlc)>,
    /// Strings that have arrived without their bytes (C8).
    to_fetch: Vec<RecordName>,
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

    /// Validates the records that were fetched from `source`, and merges them into the store. Returns how many keys changed.
    pub(crate) async fn merge(self: &Arc<Self>, source: Option<NodeId>, entries: Vec<Entry>) -> Result<u64, ExchangeError> {
        self.check_namespaces(&entries)?;
        self.observe_times(&entries)?;
        let mut follow_up = CacheFollowUp::default();
        let mut durable = Vec::new();
        let mut cached = Vec::new();
        for entry in entries {
            let placed = self.placed(entry);
            if !placed.evictable {
                durable.push(placed);
            } else if self.admit(&self.local.view.load(), source, &placed, &mut follow_up) {
                cached.push(placed);
            }
        }
        let changed = self.commit_or_evict(cached, &mut follow_up).await?;
        self.follow_up(source, follow_up).await?;
        Ok(changed + self.commit(durable, false).await?)
    }

    pub(super) fn placed(&self, entry: Entry) -> Placed {
        let evictable = self.local.view.load().is_evictable(&entry.ns);
        Placed::merging(ClusterView::slot(&entry.ns, entry.key.as_bytes()), entry, evictable)
    }

    /// Whether a peer's evictable write may be stored.
    pub(super) fn admit(&self, view: &ClusterView, source: Option<NodeId>, placed: &Placed, follow_up: &mut CacheFollowUp) -> bool {
        let Write::Merge(record) = &placed.write else { return true };
        if self.may_be_deleted(|| name_of(placed), record) {
            follow_up.to_evict.push((name_of(placed), record.version.hlc));
            return false;
        }
        if source.is_some_and(|peer| self.record_announcement(view, peer, placed, record)) {
            follow_up.to_fetch.push(name_of(placed));
        }
        true
    }

    /// Call this once the admitted writes are stored.
    pub(super) async fn follow_up(self: &Arc<Self>, source: Option<NodeId>, follow_up: CacheFollowUp) -> Result<(), WriteError> {
        if let Some(peer) = source
            && !follow_up.to_fetch.is_empty()
        {
            self.fetch_announced(peer, follow_up.to_fetch);
        }
        self.evict(follow_up.to_evict).await
    }

    /// A write that this cache cannot hold is evicted everywhere, or anti-entropy would fetch it for ever (C10).
    async fn commit_or_evict(&self, entries: Vec<Placed>, follow_up: &mut CacheFollowUp) -> Result<u64, WriteError> {
        match self.commit(entries.clone(), false).await {
            Err(WriteError::Full(_)) => {}
            result => return result,
        }
        let mut changed = 0;
        for placed in entries {
            match self.commit(vec![placed.clone()], false).await {
                Err(WriteError::Full(_)) => follow_up.evict(&placed),
                result => changed += result?,
            }
        }
        Ok(changed)
    }

    pub(super) async fn commit(&self, entries: Vec<Placed>, log: bool) -> Result<u64, WriteError> {
        if entries.is_empty() {
            return Ok(0);
        }
        let committed = self.store.commit(WriteSet { log, ..self.write_set(entries) }).await?;
        self.operations.logged_by(&committed);
        Ok(committed.outcomes.iter().filter(|outcome| outcome.taken).count() as u64)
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
        let is_visible = self.local.flushes.after_flush(ns, record.clone()).is_visible(self.local.now(), EXPIRED_FOR_MS);
        let has_expired = !is_visible && oldest_write(record).is_some();
        if !has_expired || self.local.options.has_planted_bug(Mutation::KeepExpired) || self.local.view.load().is_evictable(ns) {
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

impl CacheFollowUp {
    pub(super) fn evict(&mut self, placed: &Placed) {
        if let Write::Merge(Record { version, .. }) | Write::Apply { version, .. } = &placed.write {
            self.to_evict.push((name_of(placed), version.hlc));
        }
    }
}

pub(super) fn name_of(placed: &Placed) -> RecordName {
    (placed.ns.clone(), placed.kind, placed.key.clone())
}

/// A record to drop, provided that it still has this version.
pub(crate) type RecordToDrop = (Slot, Namespace, Kind, Key, Version);
