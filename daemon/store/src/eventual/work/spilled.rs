//! A commit's work on the cache's [spilled rows](crate::eventual::cache::spilled_rows).

use std::ops::Bound::{Excluded, Included};

use isochrone_ident::{Hlc, Slot, Version};
use isochrone_replica::Entry;

use super::{CLEANUP_ROWS_MAX, CommitWork};
use crate::codec::{record_row, seal, unseal};
use crate::eventual::cache::spilled_rows::{IndexChange, PREFIX, SpillTotals, SpilledRecord, TOTALS_ROW, parse_spilled_row, spilled_row};
use crate::eventual::memory::BorrowedName;
use crate::eventual::tables::RowTable;

/// A generation fits in the page cache, and is a small part of the bound.
const GENERATION_BYTES_MAX: u64 = 2 << 20;
const GENERATIONS_MIN: u64 = 8;

/// A record that takes the place of the cache's entry, if that still has this version.
pub(crate) type RecordToSpill = (Slot, Entry, Version);

#[derive(Debug, Clone, Default)]
pub(super) struct SpillProgress {
    pub(super) totals: SpillTotals,
    /// Lower bounds on the first row, and on the first that is not pinned.
    front: Vec<u8>,
    unpinned_front: Vec<u8>,
    /// The time up to which the front has been collected.
    collected: Hlc,
}

/// What the removal of a row must know.
struct HeldRow {
    row: Vec<u8>,
    time: Hlc,
    is_pinned: bool,
    bytes: u64,
}

impl CommitWork<'_> {
    /// Spills the records, and collects or forgets some older ones. Returns whether work remains. Call it after the commit's writes, which
    /// would not find the new rows.
    pub(crate) fn spill(&mut self, records: &[RecordToSpill], bytes_max: u64) -> Result<bool, redb::Error> {
        let before = self.fronts.spill.totals;
        let totals = &mut self.fronts.spill.totals;
        if totals.generation_bytes >= GENERATION_BYTES_MAX.min(bytes_max / GENERATIONS_MIN).max(1) {
            totals.generation = if totals.rows == 0 { 0 } else { totals.generation + 1 };
            totals.generation_bytes = 0;
        }
        for record in records {
            self.spill_one(record)?;
        }
        let rows_max = CLEANUP_ROWS_MAX + 2 * records.len();
        let has_work = self.fronts.spill.totals.rows > 0 && (self.collect_spilled(rows_max)? || self.forget_excess(rows_max, bytes_max)?);
        let totals = &mut self.fronts.spill.totals;
        totals.forgotten_through = self.cache.spill.forgotten_through().unwrap_or_default();
        if *totals != before {
            seal(TOTALS_ROW, totals, &mut self.sealed);
            self.batch.insert(RowTable::Facts, TOTALS_ROW, &self.sealed, false);
            self.meters.cache_spilled_bytes.set(totals.bytes as f64);
        }
        Ok(has_work)
    }

    fn spill_one(&mut self, (slot, Entry { ns, kind, key, record }, version): &RecordToSpill) -> Result<(), redb::Error> {
        record_row(*slot, ns, *kind, key.as_bytes(), &mut self.row);
        if self.staged.contains_key(&self.row) {
            return Ok(());
        }
        let Some(held) = self.held_in_cache().filter(|held| held.version() == Some(*version)) else { return Ok(()) };
        self.stage(None, Some(&held));
        let name = BorrowedName::new(ns, *kind, key.as_bytes());
        let spilled = SpilledRecord::of(record, self.cache.evicts_only_expiring(ns));
        let row = spilled_row(self.fronts.spill.totals.generation, *slot, name);
        seal(&row, &spilled, &mut self.sealed);
        let bytes = (row.len() + self.sealed.len()) as u64;
        let is_forgotten = bytes > self.disk_bytes && !spilled.is_pinned;
        for generation in self.cache.spill_index.generations_of(*slot, name) {
            let Some(earlier) = self.find_row(&spilled_row(generation, *slot, name))? else { continue };
            // An earlier row may stay only if the new one outlasts it.
            if !is_forgotten && !earlier.is_pinned && earlier.row != row {
                break;
            }
            self.remove_spilled(&earlier);
        }
        if is_forgotten {
            self.cache.spill.forget(name, version.hlc);
            return Ok(());
        }
        self.disk_bytes = self.disk_bytes.saturating_sub(bytes);
        self.cache.spill.spill_through(version.hlc);
        self.batch.insert(RowTable::Facts, &row, &self.sealed, true);
        self.spilled.extend(IndexChange::of(&row, true));
        let SpillProgress { totals, front, unpinned_front, .. } = &mut self.fronts.spill;
        totals.rows += 1;
        totals.bytes += if spilled.is_pinned { 0 } else { bytes };
        totals.generation_bytes += bytes;
        totals.latest = totals.latest.max(version.hlc);
        if row < *front {
            front.clone_from(&row);
        }
        if row < *unpinned_front && !spilled.is_pinned {
            *unpinned_front = row;
        }
        Ok(())
    }

    /// A corrupt row counts as the latest.
    fn held_row(&self, row: &[u8], sealed: &[u8]) -> HeldRow {
        let spilled = unseal::<SpilledRecord<'_>>(row, sealed).ok();
        HeldRow {
            row: row.to_vec(),
            time: spilled.as_ref().map_or(self.fronts.spill.totals.latest, |spilled| spilled.stored.version.hlc),
            is_pinned: spilled.is_some_and(|spilled| spilled.is_pinned),
            bytes: (row.len() + sealed.len()) as u64,
        }
    }

    fn find_row(&self, row: &[u8]) -> Result<Option<HeldRow>, redb::Error> {
        Ok(self.view().get(RowTable::Facts, row)?.map(|sealed| self.held_row(row, sealed.value())))
    }

    /// The rows from `first` on, until one is later than `through`.
    fn rows_from(&self, first: &[u8], through: Hlc, rows_max: usize) -> Result<Vec<HeldRow>, redb::Error> {
        let mut rows = Vec::new();
        for row in self.view().range(RowTable::Facts, (Included(first.max(PREFIX)), Excluded(TOTALS_ROW)))?.take(rows_max) {
            let (row, sealed) = row?;
            let held = self.held_row(row.value(), sealed.value());
            if held.time > through {
                break;
            }
            rows.push(held);
        }
        Ok(rows)
    }

    fn remove_spilled(&mut self, held: &HeldRow) {
        self.batch.remove(RowTable::Facts, &held.row);
        self.spilled.extend(IndexChange::of(&held.row, false));
        let totals = &mut self.fronts.spill.totals;
        totals.rows = totals.rows.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(if held.is_pinned { 0 } else { held.bytes });
    }

    /// Removes the settled rows at the front. Returns whether there may be more.
    fn collect_spilled(&mut self, rows_max: usize) -> Result<bool, redb::Error> {
        let collected = self.cache.spill.collected_through();
        if collected == self.fronts.spill.collected {
            return Ok(false);
        }
        let rows = self.rows_from(&self.fronts.spill.front, collected, rows_max)?;
        let has_more = rows.len() == rows_max;
        for held in rows {
            self.remove_spilled(&held);
            self.fronts.spill.front = held.row;
        }
        if !has_more {
            self.fronts.spill.collected = collected;
        }
        Ok(has_more)
    }

    /// Forgets the oldest rows while there are too many. Returns whether `rows_max` were too few.
    fn forget_excess(&mut self, rows_max: usize, bytes_max: u64) -> Result<bool, redb::Error> {
        const ROWS_AT_ONCE: usize = 32;
        for _ in 0..rows_max / ROWS_AT_ONCE {
            let SpillProgress { totals, unpinned_front, .. } = &self.fronts.spill;
            if totals.bytes <= bytes_max && totals.rows <= self.cache.spilled_rows_max() {
                return Ok(false);
            }
            let rows = self.rows_from(unpinned_front, Hlc(u64::MAX), ROWS_AT_ONCE)?;
            let is_last = rows.len() < ROWS_AT_ONCE;
            for held in rows {
                if !held.is_pinned {
                    self.cache.spill.forget(parse_spilled_row(&held.row).map(|(_, _, name)| name).unwrap_or_default(), held.time);
                    self.remove_spilled(&held);
                }
                self.fronts.spill.unpinned_front = held.row;
            }
            if is_last {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
