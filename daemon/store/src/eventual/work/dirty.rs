//! A commit's work on dirty values (see [`crate::eventual::write_back`]).

use isochrone_ident::{Kind, Slot, Version};
use isochrone_replica::{Record, Sequence, supersedes};

use super::CommitWork;
use super::rows::HeldRecord;
use crate::codec::{StoredOperation, record_row};
use crate::eventual::memory::BorrowedName;
use crate::eventual::write_back::{ClaimedValue, PendingWrite, merged};
use crate::eventual::write_set::{Changed, Placed, Write};

/// The result of registering a dirty value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Registration {
    /// The tables have a newer record.
    Outdated,
    /// The value was accepted. Holds its position in the operation log, if it was logged, and its version after merging.
    Taken(Option<Sequence>, Version),
}

impl CommitWork<'_> {
    /// Registers a dirty value. An older value in the tables is removed, so that a crash cannot bring it back. An older tombstone stays,
    /// because it must still suppress older writes (E7).
    pub(crate) fn register_dirty(&mut self, pending: &PendingWrite, value: ClaimedValue) -> Result<Registration, redb::Error> {
        let PendingWrite { slot, ns, key, .. } = pending;
        record_row(*slot, ns, Kind::Value, key.as_bytes(), &mut self.row);
        let held = if value.is_authoritative { None } else { self.held()? };
        let mut version = value.version;
        if let Some(held) = held {
            match held.version() {
                Some(stored) if supersedes(version, stored) => {}
                Some(stored) if supersedes(stored, version) => return Ok(Registration::Outdated),
                _ => {
                    let absorbed = self.stored_record()?.and_then(|stored| self.write_back.absorb(*slot, pending.name(), stored));
                    version = absorbed.unwrap_or(version);
                }
            }
            if held.before.is_none_or(|before| before.live) {
                self.remove(*slot, ns, &held);
            }
        }
        let kind = Kind::Value;
        self.dirty_changes.push(Changed { slot: *slot, ns: ns.clone(), kind, key: key.clone(), version, live: true, removed: false });
        let operation = StoredOperation { slot: *slot, ns: ns.as_str(), key: key.as_bytes(), version, kind, delta: None, request: None };
        Ok(Registration::Taken(value.is_unlogged.then(|| self.append(&operation)), version))
    }

    /// Flushes a dirty value to the tables, unless they have a newer record.
    pub(crate) fn write_back(&mut self, placed: &Placed) -> Result<(), redb::Error> {
        let Write::Merge(record) = &placed.write else { return Ok(()) };
        self.set_row(placed);
        let held = self.held()?;
        match held.as_ref().and_then(HeldRecord::version) {
            Some(stored) if supersedes(stored, record.version) => return Ok(()),
            Some(stored) if !supersedes(record.version, stored) => {
                self.put(placed, &merged(self.stored_record()?, record.clone()), held.as_ref())
            }
            _ => drop(self.put_row(placed, record, held.as_ref())),
        }
        self.meters.written_back.increment(1);
        Ok(())
    }

    /// Merges the record at `self.row` into the key's dirty object, which would lack its writes once the row is evicted (C1).
    pub(super) fn merge_into_dirty(&self, slot: Slot, name: BorrowedName<'_>) -> Result<(), redb::Error> {
        if self.write_back.version_of(slot, name).is_some()
            && let Some(stored) = self.stored_record()?.filter(|stored| stored.as_object().is_some())
        {
            self.write_back.absorb(slot, name, stored);
        }
        Ok(())
    }

    /// The record at `self.row`, unless it is corrupt.
    fn stored_record(&self) -> Result<Option<Record>, redb::Error> {
        Ok(self.inspect_row(|stored| stored?.to_record().ok())?.and_then(|(_, record)| record))
    }

    /// Whether the write-back cache has a value that supersedes the record to merge.
    pub(super) fn is_covered_in_memory(&self, placed: &Placed) -> bool {
        let Write::Merge(record) = &placed.write else { return false };
        let held = || self.write_back.version_of(placed.slot, BorrowedName::new(&placed.ns, placed.kind, placed.key.as_bytes()));
        placed.evictable && placed.kind == Kind::Value && held().is_some_and(|held| supersedes(held, record.version))
    }

    /// Marks all of a slot's dirty values as removed, and returns their number.
    pub(super) fn drop_from_memory(&mut self, slot: Slot) -> u64 {
        let (entries, _) = self.write_back.scan(slot, None, usize::MAX);
        let count = entries.len() as u64;
        self.touched.extend(entries.into_iter().map(|entry| Changed {
            slot,
            ns: entry.ns,
            kind: entry.kind,
            key: entry.key,
            version: entry.record.version,
            live: false,
            removed: true,
        }));
        count
    }
}
