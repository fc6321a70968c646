//! A commit's work on the keys of the cache (see [`crate::eventual::cache`]).

use std::ops::Bound::{Excluded, Unbounded};

use isochrone_replica::{Record, Sequence};

use super::rows::HeldRecord;
use super::{CLEANUP_ROWS_MAX, CommitWork};
use crate::codec::{StoredOperation, StoredRecord, parse_record_row, slot_of_row};
use crate::eventual::cache::{CachedRecord, ClaimedValue, PendingWrite, StagedChange};
use crate::eventual::memory::BorrowedName;
use crate::eventual::tables::RowTable;
use crate::eventual::write_set::{Before, Changed};

/// The approximate maximum number of bytes that one commit migrates.
const MIGRATED_BYTES_MAX: usize = 4 << 20;

impl CommitWork<'_> {
    /// Registers a direct write. Returns its position in the operation log, if it is logged.
    pub(crate) fn register(&mut self, pending: &PendingWrite, value: &ClaimedValue) -> Option<Sequence> {
        let PendingWrite { slot, ns, kind, key, .. } = pending;
        let ClaimedValue { version, is_unlogged, .. } = *value;
        let delta = value.edits.as_deref();
        let kind = *kind;
        self.registered.push(Changed { slot: *slot, ns: ns.clone(), kind, key: key.clone(), version, live: true, removed: false });
        let operation = StoredOperation { slot: *slot, ns: ns.as_str(), key: key.as_bytes(), version, kind, delta, request: None };
        is_unlogged.then(|| self.append(&operation))
    }

    /// Returns the metadata of the cache's entry for `self.row`, without reading a file.
    pub(super) fn held_in_cache(&self) -> Option<HeldRecord> {
        let before = match self.staged.get(&self.row) {
            Some(change) => Before::of(change.record.as_ref()?),
            None if self.cache.is_in_use() => self.cache.before(slot_of_row(&self.row).ok()?, BorrowedName::of_row(&self.row)?)?,
            None => return None,
        };
        Some(HeldRecord::cached(before))
    }

    /// Returns the spilled record for `self.row`.
    pub(super) fn held_spilled(&self) -> Result<Option<HeldRecord>, redb::Error> {
        let (Some(_), Ok(slot), Some(name)) = (self.cache.spill.spilled_through(), slot_of_row(&self.row), BorrowedName::of_row(&self.row))
        else {
            return Ok(None);
        };
        Ok(self.cache.find_spilled(self.view(), slot, name)?.map(HeldRecord::spilled))
    }

    /// Returns the cache's record for `self.row`.
    pub(super) fn cached_record(&self) -> Option<CachedRecord> {
        match self.staged.get(&self.row) {
            Some(change) => change.record.clone().map(CachedRecord::Dirty),
            None if self.cache.is_in_use() => self.cache.peek(slot_of_row(&self.row).ok()?, BorrowedName::of_row(&self.row)?),
            None => None,
        }
    }

    /// Replaces the cache's entry for `self.row`, which is `held`, or removes it if `record` is `None`.
    pub(super) fn stage(&mut self, record: Option<Record>, held: Option<&HeldRecord>) {
        let Ok(name) = parse_record_row(&self.row) else { return };
        let change = self.staged.entry(self.row.clone()).or_insert_with(|| StagedChange::new(name, held.and_then(HeldRecord::version)));
        change.record = record;
    }

    /// Moves some evictable rows, which an earlier release has written, from the tables to the cache. The commit does both or neither.
    pub(crate) fn migrate(&mut self) -> Result<(), redb::Error> {
        let Some(after) = self.fronts.migrated.take() else { return Ok(()) };
        let mut evictable = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for row in self.view().range(RowTable::Records, (Excluded(&after), Unbounded))?.take(CLEANUP_ROWS_MAX) {
            let (name, sealed) = row?;
            let stored = StoredRecord::unseal(name.value(), sealed.value()).ok().filter(|stored| stored.insertion.is_some());
            evictable.extend(stored.and_then(|stored| Some((name.value().to_vec(), stored.to_record().ok()?))));
            last = Some(name.value().to_vec());
            bytes += sealed.value().len();
            if bytes >= MIGRATED_BYTES_MAX {
                break;
            }
        }
        for (row, record) in evictable {
            self.row = row;
            if let (Some(held), Ok((slot, ns, ..))) = (self.held()?, parse_record_row(&self.row)) {
                self.remove(slot, &ns, &held);
                self.stage(Some(record), None);
            }
        }
        self.fronts.migrated = if self.ledger.evictable_keys > 0 { last } else { None };
        Ok(())
    }
}
