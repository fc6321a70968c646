//! Removals: garbage collection, dropped slots, eviction, trimming of the operation log, and expiry of stored responses.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};

use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Record, Sequence};

use super::rows::HeldRecord;
use super::{CLEANUP_ROWS_MAX, CommitWork};
use crate::codec::{parse_record_row, record_row, slot_range};

use crate::eventual::tables::{RowTable, log_cost, number_of};
use crate::eventual::write_set::{Changed, Placed, Write};

/// A commit that drops a slot ends at this size, because one record can have many parts.
const DROPPED_BYTES_MAX: u64 = 4 << 20;

impl CommitWork<'_> {
    /// Removes a record if it still has exactly this version (E7). Returns whether it did.
    pub(crate) fn forget(&mut self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key, version: Version) -> Result<bool, redb::Error> {
        record_row(slot, ns, kind, key.as_bytes(), &mut self.row);
        let Some(held) = self.held()?.filter(|held| held.version() == Some(version)) else { return Ok(false) };
        self.remove(slot, ns, &held);
        self.touch(Changed { slot, ns: ns.clone(), kind, key: key.clone(), version, live: false, removed: true });
        Ok(true)
    }

    /// Replaces a record if it is still `expected` (C7). Returns whether it did.
    pub(crate) fn replace(&mut self, placed: &Placed, expected: &Record) -> Result<bool, redb::Error> {
        self.set_row(placed);
        let Write::Merge(record) = &placed.write else { return Ok(false) };
        let is_expected = |held: &HeldRecord| match &held.record {
            Some(record) => record == expected,
            None => held.indexed.is_some() && held.version() == Some(expected.version),
        };
        let Some(held) = self.inspect_row(|_| true)?.filter(is_expected) else { return Ok(false) };
        self.put(placed, record, Some(&held), None);
        Ok(true)
    }

    /// Removes up to [`CLEANUP_ROWS_MAX`] of a slot's rows, and as many of its cache entries. Returns the number removed.
    pub(crate) fn drop_of_slot(&mut self, slot: Slot) -> Result<u64, redb::Error> {
        let (from, to) = slot_range(slot);
        let mut rows: BTreeSet<Vec<u8>> = self.staged.range(from.to_vec()..to.to_vec()).map(|(row, _)| row.clone()).collect();
        for row in self.view().range(RowTable::Records, (Included(&from), Excluded(&to)))?.take(CLEANUP_ROWS_MAX) {
            rows.insert(row?.0.value().to_vec());
        }
        for (ns, kind, key) in self.cache.names(slot, CLEANUP_ROWS_MAX) {
            record_row(slot, &ns, kind, key.as_bytes(), &mut self.row);
            rows.insert(self.row.clone());
        }
        let mut count = 0;
        for row in rows {
            self.row = row;
            count += u64::from(self.remove_row()?);
            if self.batch.bytes() >= DROPPED_BYTES_MAX && count > 0 {
                break;
            }
        }
        Ok(count)
    }

    /// Removes the row at `self.row`, whatever it holds. Returns whether there was one.
    fn remove_row(&mut self) -> Result<bool, redb::Error> {
        let Some(held) = self.held()? else { return Ok(false) };
        match parse_record_row(&self.row) {
            Ok((slot, ns, kind, key)) => {
                self.remove(slot, &ns, &held);
                let version = held.version().unwrap_or_default();
                self.touch(Changed { slot, ns, kind, key, version, live: false, removed: true });
            }
            Err(_) => self.batch.remove(RowTable::Records, &self.row),
        }
        Ok(true)
    }

    /// Evicts the oldest evictable rows while their budget is exceeded (E11), trims the operation log, and drops expired or excess
    /// responses and the pages of discarded collections. Each step is bounded. Returns whether work remains.
    pub(crate) fn clean_up(&mut self, trim_through: Sequence, now: WallMicros) -> Result<bool, redb::Error> {
        let evicting = self.evict()?;
        let trimming = self.trim(trim_through)?;
        let expiring = self.expire_responses(now)?;
        let discarding = self.remove_discarded_pages()?;
        Ok(evicting || trimming || expiring || discarding)
    }

    /// The tables have evictable rows only until they are migrated. They are evicted before any entry of the cache.
    fn evict(&mut self) -> Result<bool, redb::Error> {
        for _ in 0..CLEANUP_ROWS_MAX {
            if self.ledger.evictable_keys == 0 || self.ledger.evictable_bytes + self.cache.usage().cost <= self.options.evictable_bytes_max
            {
                return Ok(false);
            }
            let front = self.fronts.evictable.to_be_bytes();
            let oldest = self
                .view()
                .range(RowTable::Evictable, (Included(&front), Unbounded))?
                .next()
                .transpose()?
                .map(|(name, row)| (number_of(name.value()), row.value().to_vec()));
            let Some((insertion, row)) = oldest else { return Ok(false) };
            self.batch.remove(RowTable::Evictable, &insertion.to_be_bytes());
            self.fronts.evictable = insertion + 1;
            self.row = row;
            if self.held()?.is_some_and(|held| held.insertion == Some(insertion)) {
                self.remove_row()?;
                self.meters.evicted.add(1);
            }
        }
        Ok(true)
    }

    fn trim(&mut self, through: Sequence) -> Result<bool, redb::Error> {
        let bounds = (self.fronts.log.to_be_bytes(), through.0.to_be_bytes());
        // Trim more than this commit appended. Otherwise the log would keep growing under a stream of large commits.
        let (most, mut trimmed) = (CLEANUP_ROWS_MAX + 2 * self.appended, Vec::new());
        for row in self.view().range(RowTable::Log, (Included(&bounds.0), Included(&bounds.1)))?.take(most) {
            let (name, sealed) = row?;
            trimmed.push((number_of(name.value()), log_cost(sealed.value().len())));
        }
        for (sequence, cost) in &trimmed {
            self.batch.remove(RowTable::Log, &sequence.to_be_bytes());
            self.fronts.log = sequence + 1;
            self.ledger.log_entries = self.ledger.log_entries.saturating_sub(1);
            self.ledger.log_bytes = self.ledger.log_bytes.saturating_sub(*cost);
        }
        Ok(trimmed.len() == most)
    }

    fn expire_responses(&mut self, now: WallMicros) -> Result<bool, redb::Error> {
        for _ in 0..CLEANUP_ROWS_MAX {
            if self.ledger.answers == 0 {
                return Ok(false);
            }
            let Some(first) = self.view().range(RowTable::Expiry, (Included(&self.fronts.expiry), Unbounded))?.next() else {
                return Ok(false);
            };
            let due = first?.0.value().to_vec();
            if number_of(&due) > now.0 && self.ledger.answers <= self.options.answers_max {
                return Ok(false);
            }
            self.batch.remove(RowTable::Expiry, &due);
            self.remove_response(due.get(size_of::<u64>()..).unwrap_or_default())?;
            self.fronts.expiry = due;
        }
        Ok(true)
    }
}
