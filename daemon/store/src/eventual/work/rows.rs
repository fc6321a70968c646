//! Reading, writing and removing a single record, together with its index entries and totals.

use isochrone_ident::{Namespace, Slot, Version};
use isochrone_replica::internal::{head_of, is_large};
use isochrone_replica::{Record, Sequence, State, Typed};

use super::CommitWork;
use crate::codec::{StoredOperation, StoredParts, StoredRecord, StoredState, encode, fingerprint, indexed_fingerprint, split_fingerprint};
use crate::eventual::cache::CachedRecord;
use crate::eventual::collections::{CollectionIndex, CollectionUpdate};
use crate::eventual::digests::{BucketDifference, CountedRow};
use crate::eventual::memory::BorrowedName;
use crate::eventual::parts::{self, Checked};
use crate::eventual::stats::SlotTotals;
use crate::eventual::tables::{RowTable, log_cost, record_cost};
use crate::eventual::write_set::{Before, Changed, Placed};

/// A stored record.
#[derive(Debug, Clone, Default)]
pub(super) struct HeldRecord {
    cost: u64,
    /// Its position in the eviction order.
    pub(super) insertion: Option<u64>,
    /// Its share of the slot's digest. `None` if it is not counted or is corrupt.
    counted: Option<CountedRow>,
    /// `None` when the row is corrupt.
    pub(super) before: Option<Before>,
    /// Whether it is in the cache. If so, it has no part in the tables' totals and indices.
    is_cached: bool,
    pub(super) is_spilled: bool,
    /// Set if it was asked for, or is split. `None` when it is corrupt or indexed.
    pub(super) record: Option<Record>,
    /// Set if it is split and intact.
    parts: Option<StoredParts>,
    /// The row keys of its parts, if they are corrupt.
    corrupt_parts: Vec<Vec<u8>>,
    /// The index and the head of an indexed collection.
    pub(super) indexed: Option<Box<(CollectionIndex, Record)>>,
}

impl HeldRecord {
    pub(super) fn cached(before: Before) -> Self {
        Self { before: Some(before), is_cached: true, ..Self::default() }
    }

    pub(super) fn spilled(record: Record) -> Self {
        Self { before: Some(Before::of(&record)), record: Some(record), is_cached: true, is_spilled: true, ..Self::default() }
    }

    /// For a record whose damage was found late.
    pub(super) fn mark_corrupt(&mut self) {
        self.before = None;
        self.counted = None;
    }

    pub(super) fn version(&self) -> Option<Version> {
        self.before.map(|before| before.version)
    }
}

impl CommitWork<'_> {
    /// Returns the record at `self.row`, without decoding it.
    pub(super) fn held(&self) -> Result<Option<HeldRecord>, redb::Error> {
        self.inspect_row(|_| false)
    }

    /// Returns the record at `self.row`, and decodes it if `needs_state` accepts its version.
    pub(super) fn inspect_row(&self, needs_state: impl Fn(Version) -> bool) -> Result<Option<HeldRecord>, redb::Error> {
        match self.held_in_cache() {
            None => self.inspect_table_row(needs_state),
            Some(held) if held.version().is_some_and(needs_state) => {
                let record = self.cached_record().and_then(CachedRecord::into_record);
                Ok(record.map(|record| HeldRecord { before: Some(Before::of(&record)), record: Some(record), ..held }))
            }
            held => Ok(held),
        }
    }

    fn inspect_table_row(&self, needs_state: impl Fn(Version) -> bool) -> Result<Option<HeldRecord>, redb::Error> {
        let Some(sealed) = self.view().get(RowTable::Records, &self.row)? else { return Ok(None) };
        let mut held = HeldRecord { cost: record_cost(&self.row, sealed.value().len()), ..HeldRecord::default() };
        let Ok(stored) = StoredRecord::unseal(&self.row, sealed.value()) else { return Ok(Some(held)) };
        held.cost += stored.parts_cost();
        if let Some(index) = stored.index() {
            let Ok(head) = stored.to_head() else { return Ok(Some(held)) };
            held.indexed = Some(Box::new((index.clone(), head)));
            if self.collections.is_damaged(index.id) {
                return Ok(Some(held));
            }
        } else if let Some(parts) = stored.parts() {
            let Ok(record) = self.load_split(&stored)? else {
                for row in parts::rows(self.view(), parts)? {
                    held.corrupt_parts.push(row?.0.value().to_vec());
                }
                return Ok(Some(held));
            };
            held.record = Some(record);
            held.parts = Some(parts);
        } else if needs_state(stored.version) {
            held.record = stored.to_record().ok();
        }
        held.insertion = stored.insertion;
        held.counted = self.counted(&stored, sealed.value(), held.record.as_ref(), held.cost);
        held.before = Some(Before { version: stored.version, live: stored.is_live(), expires_at: stored.expires_at() });
        Ok(Some(held))
    }

    /// Decodes the split record at `self.row`. Its parts are read only if it is not in memory.
    fn load_split(&self, stored: &StoredRecord<'_>) -> Checked<Record> {
        let in_memory = || self.memory.lookup_in_stripe(BorrowedName::of_row(&self.row)?)?;
        let is_written = self.batch.value(RowTable::Records, &self.row).is_some();
        let decoded = if is_written { self.decoded.get(&self.row).cloned() } else { in_memory() };
        match decoded.filter(|record| record.version == stored.version) {
            Some(record) => Ok(Ok(record)),
            None => parts::load(self.view(), stored),
        }
    }

    /// Returns what the value of `self.row` adds to its slot's digest. `record` is needed if it is split.
    fn counted(&self, stored: &StoredRecord<'_>, sealed: &[u8], record: Option<&Record>, cost: u64) -> Option<CountedRow> {
        let key = self.counting.key_for(&self.row)?;
        let fingerprint = match stored.state {
            StoredState::Split { .. } => split_fingerprint(key, &self.row, stored, record?),
            StoredState::Indexed { .. } => indexed_fingerprint(key, &self.row, stored)?,
            _ => fingerprint(key, &self.row, sealed)?,
        };
        Some(CountedRow { fingerprint, cost })
    }

    /// Replaces `held` at `self.row` with `record`, and marks the key as changed. With an `update`, the record may be an excerpt.
    pub(super) fn put(&mut self, placed: &Placed, record: &Record, held: Option<&HeldRecord>, update: Option<CollectionUpdate>) {
        let is_for_cache = placed.evictable && self.formats.may_cache;
        let (held, moved) = if held.is_some_and(|held| held.is_cached != is_for_cache) { (None, held) } else { (held, None) };
        if let Some(moved) = moved {
            self.remove(placed.slot, &placed.ns, moved);
        }
        if is_for_cache {
            self.stage(Some(record.clone()), held);
        } else {
            self.put_row(placed, record, held, update);
        }
        let live = !matches!(record.state, State::Tombstone);
        let Placed { slot, ns, kind, key, .. } = placed;
        self.touch(Changed { slot: *slot, ns: ns.clone(), kind: *kind, key: key.clone(), version: record.version, live, removed: false });
    }

    fn should_split(&self, placed: &Placed, record: &Record) -> bool {
        self.formats.may_split && !placed.evictable && is_large(record)
    }

    /// Stores a collection of an earlier cluster format as this one would. Its fingerprint differs from that at other replicas until then.
    pub(super) fn update_layout(&mut self, placed: &Placed, held: &HeldRecord) {
        if let HeldRecord { record: Some(record @ Record { state: State::Typed(_), .. }), parts, is_cached: false, .. } = held
            && (self.should_index(placed, record) || (parts.is_none() && self.should_split(placed, record)))
        {
            self.put_row(placed, record, Some(held), None);
        }
    }

    /// Replaces `held` at `self.row` of the tables with `record`.
    fn put_row(&mut self, placed: &Placed, record: &Record, held: Option<&HeldRecord>, update: Option<CollectionUpdate>) {
        if let Some(insertion) = held.and_then(|held| held.insertion) {
            self.batch.remove(RowTable::Evictable, &insertion.to_be_bytes());
        }
        let index = self.write_index(placed, record, held, update);
        let is_split = index.is_none() && self.should_split(placed, record);
        let parts = self.write_parts(held, is_split.then_some(record));
        let head = if is_split || index.is_some() { encode(&StoredRecord::of(&head_of(record), None).state) } else { Vec::new() };
        let value_bytes = match &record.state {
            State::Live(live) => live.value.len() as u64,
            _ => record.as_typed().map_or(0, Typed::bytes) as u64,
        };
        let with_state = |state| StoredRecord { insertion: None, version: record.version, state, causes: record.causes.clone() };
        let stored = match (index, parts) {
            (Some(index), _) => with_state(StoredState::Indexed { expires_at: record.expires_at(), value_bytes, head: &head, index }),
            (_, Some(parts)) => with_state(StoredState::Split { expires_at: record.expires_at(), value_bytes, head: &head, parts }),
            (None, None) => StoredRecord::of(record, placed.evictable.then(|| self.insert_evictable())),
        };
        stored.seal(&self.row, &mut self.sealed);
        self.batch.insert(RowTable::Records, &self.row, &self.sealed, held.is_none());
        if held.is_none() {
            self.batch.insert(RowTable::Names, &self.row[2..], &placed.slot.number().to_be_bytes(), true);
        }
        let cost = record_cost(&self.row, self.sealed.len()) + stored.parts_cost();
        if let Some(held) = held {
            self.account_gone(placed.slot, held);
        }
        self.account_held(placed.slot, cost, placed.evictable);
        self.count(placed.slot, &placed.ns, held, self.counted(&stored, &self.sealed, Some(record), cost));
    }

    /// Replaces the pages of `held`, if it has any, with those of `record`. Returns the latter.
    fn write_index(
        &mut self,
        placed: &Placed,
        record: &Record,
        held: Option<&HeldRecord>,
        update: Option<CollectionUpdate>,
    ) -> Option<Box<CollectionIndex>> {
        if let Some(update) = update {
            return Some(Box::new(update.write(&mut self.batch)));
        }
        if let Some((index, _)) = held.and_then(|held| held.indexed.as_deref()) {
            self.discard(index);
        }
        self.should_index(placed, record).then(|| Box::new(self.write_new_index(record)))
    }

    /// Replaces the parts of `held`, if it has any, with those of `record`. Returns the latter.
    fn write_parts(&mut self, held: Option<&HeldRecord>, record: Option<&Record>) -> Option<StoredParts> {
        for row in held.iter().flat_map(|held| &held.corrupt_parts) {
            self.batch.remove(RowTable::Parts, row);
        }
        let (mut parts, old) = match held {
            Some(HeldRecord { parts: Some(parts), record: old, .. }) => (*parts, old.as_ref()),
            _ if record.is_some() => {
                self.ledger.last_insertion += 1;
                (StoredParts { id: self.ledger.last_insertion, ..StoredParts::default() }, None)
            }
            _ => return None,
        };
        parts::write(&mut self.batch, &mut parts, old, record);
        match record.filter(|record| record.as_typed().is_some()) {
            Some(record) => self.decoded.insert(self.row.clone(), record.clone()),
            None => self.decoded.remove(&self.row),
        };
        record.is_some().then_some(parts)
    }

    fn insert_evictable(&mut self) -> u64 {
        self.ledger.last_insertion += 1;
        self.batch.insert(RowTable::Evictable, &self.ledger.last_insertion.to_be_bytes(), &self.row, true);
        self.ledger.last_insertion
    }

    /// Records how the change to `self.row` affects its slot's digest (E6).
    fn count(&mut self, slot: Slot, ns: &Namespace, held: Option<&HeldRecord>, new: Option<CountedRow>) {
        if self.counting.key_for(&self.row).is_none() {
            return;
        }
        if held.is_some_and(|held| held.before.is_none()) {
            self.recount.insert(slot);
        }
        let old = held.and_then(|held| held.counted);
        if old != new {
            self.differences.push(BucketDifference::of(slot, ns.clone(), &self.row, old, new));
        }
    }

    pub(super) fn touch(&mut self, changed: Changed) {
        self.touched.push(changed);
    }

    /// Removes the record `held` at `self.row`, and its index entries.
    pub(super) fn remove(&mut self, slot: Slot, ns: &Namespace, held: &HeldRecord) {
        if held.is_cached {
            return self.stage(None, Some(held));
        }
        self.write_parts(Some(held), None);
        if let Some((index, _)) = held.indexed.as_deref() {
            self.discard(index);
        }
        self.batch.remove(RowTable::Records, &self.row);
        self.batch.remove(RowTable::Names, &self.row[2..]);
        if let Some(insertion) = held.insertion {
            self.batch.remove(RowTable::Evictable, &insertion.to_be_bytes());
        }
        self.account_gone(slot, held);
        self.count(slot, ns, Some(held), None);
    }

    fn slot_totals(&mut self, slot: Slot) -> &mut SlotTotals {
        self.changed_slots.entry(slot).or_insert_with(|| self.slots.totals(slot))
    }

    fn account_held(&mut self, slot: Slot, cost: u64, evictable: bool) {
        self.ledger.keys += 1;
        self.ledger.bytes += cost;
        if evictable {
            self.ledger.evictable_keys += 1;
            self.ledger.evictable_bytes += cost;
        }
        let totals = self.slot_totals(slot);
        totals.keys += 1;
        totals.bytes += cost;
    }

    fn account_gone(&mut self, slot: Slot, held: &HeldRecord) {
        self.ledger.keys = self.ledger.keys.saturating_sub(1);
        self.ledger.bytes = self.ledger.bytes.saturating_sub(held.cost);
        if held.insertion.is_some() {
            self.ledger.evictable_keys = self.ledger.evictable_keys.saturating_sub(1);
            self.ledger.evictable_bytes = self.ledger.evictable_bytes.saturating_sub(held.cost);
        }
        let totals = self.slot_totals(slot);
        totals.keys = totals.keys.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(held.cost);
    }

    /// Appends to the operation log.
    pub(super) fn append(&mut self, operation: &StoredOperation<'_>) -> Sequence {
        let sequence = self.ledger.last_sequence + 1;
        operation.seal(sequence, &mut self.sealed);
        self.batch.insert(RowTable::Log, &sequence.to_be_bytes(), &self.sealed, true);
        self.ledger.last_sequence = sequence;
        self.appended += 1;
        self.ledger.log_entries += 1;
        self.ledger.log_bytes += log_cost(self.sealed.len());
        Sequence(sequence)
    }
}
