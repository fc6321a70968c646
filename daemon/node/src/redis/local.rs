//! Eventual keys whose home is this daemon: loading them, and recording and storing their effects.

use std::sync::Arc;

use isochrone_command::{KeyVersion, Level, Refusal};
use isochrone_config::{Mode, NamespaceSpec, Retention};
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version, WallMicros, lock};
use isochrone_quorum::Revision;
use isochrone_redis::{Effect, Entry, Value};
use isochrone_replica::internal::{
    CachedValue, FillOrder, after_collected, as_large_collection, delete, deleted_unread, edit, edited_part, invalidated,
};
use isochrone_replica::{EditStamp, Record};
use isochrone_store::internal::{Access, CollectionSnapshot, Lookup, ReplicaStore, ReplicatedCache, StoredKey};
use isochrone_store::{CachedWrite, Durability, Placed, Write, WriteSet};
use tokio::time::Instant;

use super::redundant_writes::step_from;
use super::stored_collections::{refusal_of_read, selection_of};
use super::{RedisPath, records};
use crate::cluster::format::INDEXED_COLLECTIONS;
use crate::cluster::identity::HLC_HIGH;
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;
use crate::eventual::write::refusal_of;
use crate::options::Mutation;
use crate::wire;

/// What a live element may take in its record beyond its name and value: its version, and the increments of a few nodes.
const ELEMENT_OVERHEAD_BYTES: usize = 192;

/// A key as a batch sees it.
pub(super) struct LoadedKey<'a> {
    pub(super) spec: &'a NamespaceSpec,
    pub(super) slot: Slot,
    pub(super) key: Key,
    /// The version in the store.
    pub(super) stored: Option<Version>,
    /// For a missing strong key: the revision of its tombstone or expired value, or 0 if it has neither.
    pub(super) missing_since: Option<Revision>,
    /// The record, without what a flush has removed.
    pub(super) record: Option<Record>,
    /// Takes the place of the record for a large durable collection.
    pub(super) collection: Option<CollectionSnapshot>,
    pub(super) entry: Option<Entry>,
    /// Whether it was read from this daemon's store, and has other replicas that keep rules C4 and C5.
    is_replicated: bool,
    /// Whether it was read while no replica was reachable. A delete must keep rule C5 then too.
    pub(super) lacks_replica: bool,
    /// The stable time before it was read from this daemon's store.
    stable: Hlc,
    pub(super) access: KeyAccess,
    /// Whether a command has made a write that Redis would have made too.
    pub(super) has_changed: bool,
    /// Set if its first write is a fill (F6).
    pub(super) fill: Option<FillOrder>,
}

/// Why a local key is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAccess {
    Use,
    /// It does not protect the key from eviction.
    Inspect,
    /// Likewise, and a string may be read as an empty one.
    Delete,
}

impl KeyAccess {
    pub(super) fn of_store(self, spec: &NamespaceSpec) -> Access {
        if self != Self::Use && spec.keeping == Retention::Evictable { Access::Peek } else { Access::LockedUse }
    }
}

impl<'a> LoadedKey<'a> {
    pub(super) fn missing(spec: &'a NamespaceSpec, key: Key) -> Self {
        Self::in_slot(spec, ClusterView::slot(&spec.name, key.as_bytes()), key)
    }

    pub(super) const fn in_slot(spec: &'a NamespaceSpec, slot: Slot, key: Key) -> Self {
        Self {
            spec,
            slot,
            key,
            stored: None,
            missing_since: None,
            record: None,
            collection: None,
            entry: None,
            is_replicated: false,
            lacks_replica: false,
            stable: Hlc::ZERO,
            access: KeyAccess::Use,
            has_changed: false,
            fill: None,
        }
    }

    pub(super) fn exists(&self, now_ms: i64) -> bool {
        self.entry.as_ref().is_some_and(|entry| !entry.has_expired(now_ms))
    }

    /// Changes with every write of the key, and when it expires.
    pub(super) fn version(&self, now_ms: i64) -> KeyVersion {
        if let Some(revision) = self.missing_since {
            return KeyVersion(revision.0.into());
        }
        self.version_with(self.stored, now_ms)
    }

    fn version_with(&self, stored: Option<Version>, now_ms: i64) -> KeyVersion {
        KeyVersion(wire::with_encoded(&(stored, self.exists(now_ms)), xxhash_rust::xxh3::xxh3_128))
    }
}

impl RedisPath {
    /// Counts a read as a hit or a miss, and reports a hit that is a use (C9).
    pub(super) fn count_lookup(&self, view: &ClusterView, loaded: &LoadedKey<'_>, is_use: bool, now_ms: i64) {
        let is_hit = loaded.exists(now_ms) && !matches!(loaded.entry, Some(Entry { value: Value::RemoteString, .. }));
        self.local.lookups.count(&loaded.spec.name, is_hit);
        if is_hit && is_use {
            self.operations.uses.record(view, loaded.spec, loaded.slot, loaded.key.as_bytes());
        }
    }

    /// Loads the keys and their locks into the processor's cache.
    pub(crate) fn prefetch(&self, ns: &Namespace, keys: &[&[u8]]) {
        let keys: Vec<_> = keys.iter().map(|key| (ClusterView::slot(ns, key), *key)).collect();
        std::hint::black_box(keys.iter().map(|(slot, _)| Arc::strong_count(self.state.locks.of(*slot))).sum::<usize>());
        self.store.prefetch(ns, &keys);
    }

    /// Reads a key from the local store. The caller holds the lock of its slot.
    pub(super) fn load_local(&self, loaded: &mut LoadedKey<'_>) -> Result<(), Refusal> {
        let stable = self.watermarks.stable();
        self.load_found(loaded, self.read_local(loaded, true)?, stable)
    }

    /// Loads what has been found in the local store.
    pub(super) fn load_found(&self, loaded: &mut LoadedKey<'_>, found: Lookup, stable: Hlc) -> Result<(), Refusal> {
        loaded.stable = stable;
        loaded.is_replicated = self.local.view.load().members.len() > 1;
        match found {
            Lookup::Indexed(snapshot) => self.load_collection(loaded, snapshot)?,
            found => self.load_record(loaded, found.in_memory().flatten()),
        }
        Ok(())
    }

    /// Prepares the delete of a key that cannot be read. It removes the members that this daemon would have if it were a replica (C5).
    pub(super) fn load_unread(&self, view: &ClusterView, loaded: &mut LoadedKey<'_>) {
        let mut received = Vec::from_iter(self.state.recent_writes.last(loaded.slot));
        // No part of a record is later than its version.
        let now = Hlc::at(self.local.now());
        let horizon = lock(&self.watermarks.horizon);
        received.extend(view.write_receivers(&loaded.spec.name, loaded.slot).map(|node| (node, horizon.heard(node).sent_through.min(now))));
        loaded.record = Some(deleted_unread(self.watermarks.highest_stable(), received));
    }

    /// The record as far as a delete needs it.
    pub(super) fn without_value(&self, loaded: &LoadedKey<'_>, record: Record) -> Record {
        if loaded.access == KeyAccess::Delete {
            self.state.views.discard(&loaded.spec.name, &loaded.key, &record);
        }
        records::without_value(self.local.flushes.apply(&loaded.spec.name, loaded.key.as_bytes(), record))
    }

    pub(super) fn read_local(&self, loaded: &LoadedKey<'_>, may_wait: bool) -> Result<Lookup, Refusal> {
        if let Some(max_ms) = loaded.spec.max_staleness.map(isochrone_config::Span::as_millis) {
            let age_ms = self.watermarks.age_ms(&self.local.view.load(), &loaded.spec.name).unwrap_or(u64::MAX);
            if age_ms > max_ms {
                return Err(Refusal::TooStale { age_ms, max_ms });
            }
        }
        let LoadedKey { spec, slot, key, .. } = loaded;
        if loaded.access == KeyAccess::Delete
            && let Some(record) = self.store.empty_value(*slot, &spec.name, key.as_bytes())
        {
            return Ok(Lookup::Hit(record));
        }
        let key = StoredKey { slot: *slot, ns: &spec.name, kind: Kind::Value, key: key.as_bytes() };
        self.store.lookup(key, loaded.access.of_store(spec), may_wait).map_err(|error| refusal_of_read(&error))
    }

    pub(super) fn load_record(&self, loaded: &mut LoadedKey<'_>, record: Option<Record>) {
        loaded.stored = record.as_ref().map(|record| record.version);
        loaded.record = match self.local.flushes.of(&loaded.spec.name).filter(|_| loaded.spec.mode == Mode::Eventual) {
            Some(flush) => Some(record.map_or_else(|| Record::tombstone(flush), |record| record.after_flush(flush))),
            None => record,
        };
        let invalidations = &self.local.flushes.invalidations;
        if let Some(named) =
            loaded.record.as_ref().and_then(|record| invalidations.eviction_time(&loaded.spec.name, loaded.key.as_bytes(), record))
        {
            loaded.record = loaded.record.take().map(|record| invalidated(record, named));
        }
        loaded.entry = loaded.record.as_ref().and_then(|record| self.state.views.take(&loaded.spec.name, &loaded.key, record));
    }

    /// Returns a key's entry to the cache of views. The entry must match the record.
    pub(super) fn unload(&self, loaded: LoadedKey<'_>) {
        if !records::lacks_value(loaded.entry.as_ref()) {
            self.state.views.keep(&loaded.spec.name, &loaded.key, loaded.record, loaded.entry);
        }
    }

    /// Applies to the key's record the effects that its entry already has. The first effect uses up `version`, which is in flight and
    /// so holds back the watermarks for the later ones too.
    pub(super) fn record_effects(
        &self,
        loaded: &mut LoadedKey<'_>,
        effects: impl Iterator<Item = Effect>,
        version: &mut Option<Version>,
        now_ms: i64,
    ) -> Result<(), Refusal> {
        let cap = records::expiry_cap(loaded.spec, loaded.entry.as_ref(), now_ms).inspect(|cap| cap.apply_to(&mut loaded.entry));
        let is_cache = loaded.is_replicated && loaded.spec.keeping == Retention::Evictable;
        if is_cache && loaded.stored.is_none() && self.store.unrecovered_loss().is_none() {
            // A new or repaired replica also lacks the stable tombstones that it was never sent.
            let collected = self.store.collected_through().max(loaded.stable);
            loaded.record = loaded.record.take().filter(|flush| flush.version.hlc > collected).or_else(|| Some(after_collected(collected)));
        }
        let now = WallMicros(0).plus_millis(now_ms.cast_unsigned());
        let first = EditStamp {
            version: version.take().unwrap_or_else(|| self.local.stamps.issue_untracked(now)),
            now,
            // A cache begins a key after the stable time, so a first deadline has nothing to discard (C2).
            stable: if is_cache { Hlc::ZERO } else { self.watermarks.stable() },
            settled: self.watermarks.settled(),
        };
        let effects = effects.chain(cap).filter(|effect| *effect != Effect::Expired);
        let is_fill = loaded.fill.is_some();
        let collection = loaded.collection.take();
        match &collection {
            Some(snapshot) => self.edit_collection(loaded, snapshot, &Vec::from_iter(effects), first)?,
            None => self.edit_record(loaded, effects, first)?,
        }
        if is_fill {
            loaded.entry = loaded.record.as_ref().and_then(records::entry_of);
        }
        if !loaded.has_changed {
            let after = loaded.version_with(loaded.record.as_ref().map(|record| record.version), now_ms);
            self.state.redundant_writes.record(step_from(&loaded.spec.name, &loaded.key, loaded.version(now_ms)), after);
        }
        if collection.is_some() {
            // It no longer matches the record, and the commit would have to save the old pages for its snapshot.
            loaded.entry = None;
        }
        Ok(())
    }

    /// Gives the key a record with only the elements that the effects change (R15).
    fn edit_collection(
        &self,
        loaded: &mut LoadedKey<'_>,
        snapshot: &CollectionSnapshot,
        effects: &[Effect],
        first: EditStamp,
    ) -> Result<(), Refusal> {
        let fill = loaded.fill;
        let edit = |excerpt: &Record| {
            loaded.fill = fill;
            loaded.record = Some(self.local.flushes.apply(&loaded.spec.name, loaded.key.as_bytes(), excerpt.clone()));
            self.edit_record(loaded, effects.iter().cloned(), first)
        };
        let edited = snapshot.with_record(selection_of(snapshot, effects), edit);
        loaded.record = loaded.record.take().map(|record| edited_part(record, first.version.hlc));
        edited.map_err(|error| refusal_of_read(&error))?
    }

    fn edit_record(&self, loaded: &mut LoadedKey<'_>, effects: impl Iterator<Item = Effect>, first: EditStamp) -> Result<(), Refusal> {
        let bytes_before = loaded.record.as_ref().map_or(0, Record::bytes);
        for (index, effect) in effects.enumerate() {
            let version = if index == 0 { first.version } else { self.local.stamps.issue_untracked(first.now) };
            loaded.record = self.record_after(loaded, effect, &EditStamp { version, ..first });
        }
        // Removed elements stay until they are settled, which a partition delays.
        let Some(object) = loaded.record.as_ref().and_then(Record::as_object) else { return Ok(()) };
        let bytes = object.bytes();
        if bytes <= bytes_before {
            return Ok(());
        }
        let overhead = if self.local.has_format(INDEXED_COLLECTIONS) { ELEMENT_OVERHEAD_BYTES * object.live_count() } else { 0 };
        if bytes > self.local.options.typed.bytes.max(self.limits(loaded.spec).value_bytes) + overhead + (1 << 10) {
            let what = "bytes, including removed elements that have not reached every replica".into();
            return Err(Refusal::TooMany { what, max: self.local.options.typed.bytes as u64 });
        }
        Ok(())
    }

    /// Takes the key's record, and returns it after an effect.
    fn record_after(&self, loaded: &mut LoadedKey<'_>, effect: Effect, stamp: &EditStamp) -> Option<Record> {
        let held = loaded.record.take();
        let has_bug = |bug| self.local.options.has_planted_bug(bug);
        let spares_unseen = loaded.is_replicated || loaded.lacks_replica;
        match effect {
            Effect::Replace(entry) if loaded.fill.is_some() => {
                let value = CachedValue { live: records::live_of(&entry), tags: Vec::new(), stale_window_ms: 0, fill: loaded.fill.take() };
                Some(value.into_record(stamp.version, self.local.options.clock.ahead_ms_max))
            }
            Effect::Replace(entry) => {
                let record = Record::live(stamp.version, records::live_of(&entry));
                let may_index = loaded.spec.keeping == Retention::Durable && self.local.has_format(INDEXED_COLLECTIONS);
                // Only an object is stored by element.
                if may_index && let Some(object) = as_large_collection(&record) { Some(object) } else { Some(record) }
            }
            Effect::Delete if spares_unseen && !has_bug(Mutation::DeleteUnseen) => Some(delete(held, stamp)),
            Effect::Delete => Some(Record::tombstone(stamp.version)),
            effect => match records::edit_of(effect) {
                Some(change) if loaded.is_replicated && !has_bug(Mutation::ForgetDeadline) => Some(edit(held, change, stamp)),
                Some(change) => Some(Record::edited(held, change, stamp)),
                None => held,
            },
        }
    }

    /// Stores an evictable key's record without waiting, if the cache accepts it. That settles `issued`.
    pub(super) fn put_in_memory(&self, loaded: &LoadedKey<'_>, issued: Version) -> bool {
        let LoadedKey { spec, slot, key, stored, record: Some(record), .. } = loaded else { return false };
        let write = CachedWrite { slot: *slot, ns: &spec.name, key, record, includes: *stored, issued: issued.hlc };
        spec.keeping == Retention::Evictable && self.store.put_in_memory(write)
    }

    /// Records the effects on keys of one eventual namespace, and stores them in one commit. The locks are released once the records are
    /// readable, even if the caller stops waiting. Nothing is stored with a version after `fence` (R4).
    pub(super) async fn commit_local(
        &self,
        view: &ClusterView,
        mut written: Vec<(&mut LoadedKey<'_>, Vec<Effect>)>,
        guards: Vec<SlotGuard>,
        now_ms: i64,
        fence: Option<Hlc>,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let Some((first, _)) = written.first() else { return Ok(()) };
        let evictable = self.writes.check_write(view, &first.spec.name, &first.key, Level::Local)?;
        // In this order the store need not search the set for repeated keys.
        written.sort_by_cached_key(|(loaded, _)| (loaded.slot, loaded.key.clone()));
        let issued = self.local.stamps.issue(self.local.now());
        let mut unused = Some(issued);
        for (loaded, effects) in &mut written {
            self.record_effects(loaded, effects.drain(..), &mut unused, now_ms).inspect_err(|_| self.local.stamps.settle(issued))?;
        }
        if fence.is_some_and(|fence| self.local.stamps.last() > fence) {
            self.local.stamps.settle(issued);
            return Err(Refusal::DeadlineBefore);
        }
        let placed = |(loaded, _): &(&mut LoadedKey<'_>, _)| {
            let (ns, key, write) = (loaded.spec.name.clone(), loaded.key.clone(), Write::Merge(loaded.record.clone()?));
            Some(Placed { slot: loaded.slot, ns, kind: Kind::Value, key, write, evictable })
        };
        let is_unsynced = evictable || self.local.options.has_planted_bug(Mutation::AcknowledgeUnsynced);
        let set = WriteSet {
            entries: written.iter().filter_map(placed).collect(),
            log: true,
            facts: vec![(HLC_HIGH, Some(wire::encode::<Hlc>(&self.local.stamps.last())))],
            durability: if is_unsynced { Durability::Relaxed } else { Durability::AtOnce },
            ..WriteSet::default()
        };
        let Err(set) = self.store.commit_in_memory(set, || self.writes.commit_callback(issued)) else { return Ok(()) };
        let callback = self.writes.commit_callback(issued);
        let committed = self.store.commit_then(
            set,
            Box::new(move |result| {
                callback(result);
                drop(guards);
            }),
        );
        match tokio::time::timeout_at(deadline, committed).await {
            Ok(Ok(committed)) if committed.outcomes.iter().any(|outcome| outcome.gap) => {
                Err(Refusal::OutcomeUnknown { detail: "a collection fails its checksum, and was not written".into() })
            }
            Ok(committed) => committed.map(drop).map_err(|error| refusal_of(&error)),
            Err(_) => Err(Refusal::OutcomeUnknown { detail: "the disk write timed out".into() }),
        }
    }
}
