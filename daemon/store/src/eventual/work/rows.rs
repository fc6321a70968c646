//! Reading, writing and removing a single record, together with its index entries and totals.

use isochrone_ident::{Kind, Namespace, Slot, Version};
use isochrone_replica::{Fingerprint, Record, Sequence, State};

use super::CommitWork;
use crate::codec::{StoredOperation, StoredRecord, fingerprint};
use crate::eventual::cache::CachedRecord;
use crate::eventual::digests::BucketDifference;
use crate::eventual::stats::SlotTotals;
use crate::eventual::tables::{RowTable, log_cost, record_cost};
use crate::eventual::write_set::{Before, Changed, Placed};

/// The metadata of a stored record.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldRecord {
    pub(super) cost: u64,
    /// Its position in the eviction order.
    pub(super) insertion: Option<u64>,
    /// Its fingerprint in the slot's digest. `None` if it is not counted or is corrupt.
    row_fingerprint: Option<Fingerprint>,
    /// `None` when the row is corrupt.
    pub(super) before: Option<Before>,
    /// Whether it is in the cache. If so, it has no part in the tables' totals and indices.
    is_cached: bool,
}

impl HeldRecord {
    pub(super) const fn cached(before: Before) -> Self {
        Self { cost: 0, insertion: None, row_fingerprint: None, before: Some(before), is_cached: true }
    }

    pub(super) fn version(&self) -> Option<Version> {
        self.before.map(|before| before.version)
    }
}

fn before_of(stored: &StoredRecord<'_>) -> Before {
    Before { version: stored.version, live: stored.is_live(), expires_at: stored.expires_at() }
}

impl CommitWork<'_> {
    /// Returns the metadata of the record at `self.row`.
    pub(super) fn held(&self) -> Result<Option<HeldRecord>, redb::Error> {
        match self.held_in_cache() {
            Some(held) => Ok(Some(held)),
            None => Ok(self.inspect_table_row(|_| ())?.map(|(held, ())| held)),
        }
    }

    /// Returns the metadata of the record at `self.row`, and the result of `see`, which gets `None` if the record is corrupt.
    pub(super) fn inspect_row<T>(&self, see: impl FnOnce(Option<StoredRecord<'_>>) -> T) -> Result<Option<(HeldRecord, T)>, redb::Error> {
        match self.cached_record() {
            Some(CachedRecord::Dirty(record)) => {
                let stored = StoredRecord::of(&record, None);
                if record.kind() != Kind::Value {
                    self.decoded.keep(&stored, &record, self.options.memory_bytes_max);
                }
                Ok(Some((HeldRecord::cached(Before::of(&record)), see(Some(stored)))))
            }
            Some(CachedRecord::Flushed(value)) => {
                Ok(value.stored().ok().map(|stored| (HeldRecord::cached(before_of(&stored)), see(Some(stored)))))
            }
            None => self.inspect_table_row(see),
        }
    }

    fn inspect_table_row<T>(&self, see: impl FnOnce(Option<StoredRecord<'_>>) -> T) -> Result<Option<(HeldRecord, T)>, redb::Error> {
        let Some(found) = self.view().get(RowTable::Records, &self.row)? else { return Ok(None) };
        let cost = record_cost(&self.row, found.value().len());
        let Ok(stored) = StoredRecord::unseal(&self.row, found.value()) else {
            return Ok(Some((HeldRecord { cost, insertion: None, row_fingerprint: None, before: None, is_cached: false }, see(None))));
        };
        let row_fingerprint = self.row_fingerprint(found.value());
        let held = HeldRecord { cost, insertion: stored.insertion, row_fingerprint, before: Some(before_of(&stored)), is_cached: false };
        Ok(Some((held, see(Some(stored)))))
    }

    /// Returns the digest fingerprint of `sealed` as the value of `self.row`.
    fn row_fingerprint(&self, sealed: &[u8]) -> Option<Fingerprint> {
        fingerprint(self.counting.key_for(&self.row)?, &self.row, sealed)
    }

    /// Replaces `held` at `self.row` with `record`, and marks the key as changed.
    pub(super) fn put(&mut self, placed: &Placed, record: &Record, held: Option<&HeldRecord>) {
        let is_for_cache = placed.evictable && self.may_cache;
        let (held, moved) = if held.is_some_and(|held| held.is_cached != is_for_cache) { (None, held) } else { (held, None) };
        if let Some(moved) = moved {
            self.remove(placed.slot, &placed.ns, moved);
        }
        if is_for_cache {
            self.stage(Some(record.clone()), held);
        } else {
            self.put_row(placed, record, held);
        }
        let live = !matches!(record.state, State::Tombstone);
        let Placed { slot, ns, kind, key, .. } = placed;
        self.touch(Changed { slot: *slot, ns: ns.clone(), kind: *kind, key: key.clone(), version: record.version, live, removed: false });
    }

    /// Replaces `held` at `self.row` of the tables with `record`.
    fn put_row(&mut self, placed: &Placed, record: &Record, held: Option<&HeldRecord>) {
        if let Some(insertion) = held.and_then(|held| held.insertion) {
            self.batch.remove(RowTable::Evictable, &insertion.to_be_bytes());
        }
        let insertion = placed.evictable.then(|| self.insert_evictable());
        let stored = StoredRecord::of(record, insertion);
        self.decoded.keep(&stored, record, self.options.memory_bytes_max);
        stored.seal(&self.row, &mut self.sealed);
        self.batch.insert(RowTable::Records, &self.row, &self.sealed, held.is_none());
        if held.is_none() {
            self.batch.insert(RowTable::Names, &self.row[2..], &placed.slot.number().to_be_bytes(), true);
        }
        let cost = record_cost(&self.row, self.sealed.len());
        if let Some(held) = held {
            self.account_gone(placed.slot, held);
        }
        self.account_held(placed.slot, cost, placed.evictable);
        self.count(placed.slot, &placed.ns, held, self.row_fingerprint(&self.sealed));
    }

    fn insert_evictable(&mut self) -> u64 {
        self.ledger.last_insertion += 1;
        self.batch.insert(RowTable::Evictable, &self.ledger.last_insertion.to_be_bytes(), &self.row, true);
        self.ledger.last_insertion
    }

    /// Records how the change to `self.row` affects its slot's digest (E6).
    fn count(&mut self, slot: Slot, ns: &Namespace, held: Option<&HeldRecord>, new: Option<Fingerprint>) {
        if self.counting.key_for(&self.row).is_none() {
            return;
        }
        if held.is_some_and(|held| held.before.is_none()) {
            self.recount.insert(slot);
        }
        let old = held.and_then(|held| held.row_fingerprint);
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
