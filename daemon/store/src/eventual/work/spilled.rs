//! A commit's work on the cache's [spilled records](crate::eventual::cache::spill).

use std::ops::Bound::Excluded;

use isochrone_ident::{Hlc, Slot, Version};
use isochrone_replica::Entry;

use super::{CLEANUP_ROWS_MAX, CommitWork};
use crate::codec::{record_row, seal, unseal};
use crate::eventual::cache::spill::{PREFIX, SpillTotals, SpilledRecord, TOTALS_ROW};
use crate::eventual::memory::BorrowedName;
use crate::eventual::tables::RowTable;

/// A record that takes the place of the cache's entry, if that still has this version.
pub(crate) type RecordToSpill = (Slot, Entry, Version);

#[derive(Debug, Clone, Default)]
pub(super) struct SpillProgress {
    pub(super) totals: SpillTotals,
    /// The last row of the pass in progress, and the time up to which it forgets.
    pass: Option<(Vec<u8>, Hlc)>,
    /// What was collected when the last pass began.
    collected: Hlc,
}

impl CommitWork<'_> {
    /// Spills the records, and collects or forgets some older ones. Returns whether work remains.
    pub(crate) fn spill(&mut self, records: &[RecordToSpill], bytes_max: u64) -> Result<bool, redb::Error> {
        let before = self.fronts.spill.totals;
        for record in records {
            self.spill_one(record)?;
        }
        self.begin_pass(bytes_max);
        self.continue_pass(CLEANUP_ROWS_MAX + 4 * records.len())?;
        let totals = &mut self.fronts.spill.totals;
        totals.forgotten_through = self.cache.spill.forgotten_through().unwrap_or_default();
        if *totals != before {
            seal(TOTALS_ROW, totals, &mut self.sealed);
            self.batch.insert(RowTable::Facts, TOTALS_ROW, &self.sealed, false);
            self.meters.cache_spilled_bytes.set(totals.bytes as f64);
        }
        Ok(self.fronts.spill.pass.is_some())
    }

    fn spill_one(&mut self, (slot, Entry { ns, kind, key, record }, version): &RecordToSpill) -> Result<(), redb::Error> {
        record_row(*slot, ns, *kind, key.as_bytes(), &mut self.row);
        let Some(held) = self.held_in_cache().filter(|held| held.version() == Some(*version)) else { return Ok(()) };
        self.stage(None, Some(&held));
        let name = BorrowedName::new(ns, *kind, key.as_bytes());
        let spilled = SpilledRecord::of(record, self.cache.evicts_only_expiring(ns));
        let row = [PREFIX, &self.row].concat();
        let had_row = self.remove_spilled(&row)?;
        seal(&row, &spilled, &mut self.sealed);
        let bytes = (row.len() + self.sealed.len()) as u64;
        if bytes > self.disk_bytes && !spilled.is_pinned {
            self.cache.spill.forget(name, version.hlc);
            return Ok(());
        }
        self.disk_bytes = self.disk_bytes.saturating_sub(bytes);
        self.cache.spill.spill_through(version.hlc);
        self.batch.insert(RowTable::Facts, &row, &self.sealed, !had_row);
        let totals = &mut self.fronts.spill.totals;
        totals.rows += 1;
        totals.latest = totals.latest.max(version.hlc);
        if !spilled.is_pinned {
            totals.oldest = if totals.bytes == 0 { version.hlc } else { totals.oldest.min(version.hlc) };
            totals.bytes += bytes;
        }
        Ok(())
    }

    /// Returns whether there was such a row.
    fn remove_spilled(&mut self, row: &[u8]) -> Result<bool, redb::Error> {
        let Some(sealed) = self.view().get(RowTable::Facts, row)? else { return Ok(false) };
        let is_pinned = unseal::<SpilledRecord<'_>>(row, sealed.value()).is_ok_and(|spilled| spilled.is_pinned);
        let bytes = if is_pinned { 0 } else { row.len() + sealed.value().len() };
        drop(sealed);
        self.batch.remove(RowTable::Facts, row);
        let totals = &mut self.fronts.spill.totals;
        totals.rows = totals.rows.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(bytes as u64);
        Ok(true)
    }

    /// Past the bound, a pass forgets the older half of the time that the rows cover.
    fn begin_pass(&mut self, bytes_max: u64) {
        let SpillProgress { totals, pass, collected } = &mut self.fronts.spill;
        let is_over = totals.bytes > bytes_max && totals.oldest <= totals.latest;
        if pass.is_some() || totals.rows == 0 || (!is_over && *collected == self.cache.spill.collected_through()) {
            return;
        }
        *collected = self.cache.spill.collected_through();
        let forgets_through = if is_over { Hlc(totals.oldest.0.midpoint(totals.latest.0)) } else { Hlc::ZERO };
        totals.oldest = totals.oldest.max(forgets_through.next());
        *pass = Some((PREFIX.to_vec(), forgets_through));
    }

    fn continue_pass(&mut self, rows_max: usize) -> Result<(), redb::Error> {
        let Some((after, forgets_through)) = self.fronts.spill.pass.take() else { return Ok(()) };
        let mut removed = Vec::new();
        let mut last = None;
        for row in self.view().range(RowTable::Facts, (Excluded(&after), Excluded(TOTALS_ROW)))?.take(rows_max) {
            let (row, sealed) = row?;
            let row = last.insert(row.value().to_vec());
            let (time, is_due) = match unseal(row, sealed.value()) {
                Ok(SpilledRecord { stored, is_pinned, .. }) => (stored.version.hlc, !is_pinned && stored.version.hlc <= forgets_through),
                Err(_) => (self.fronts.spill.totals.latest, true),
            };
            if is_due || time <= self.cache.spill.collected_through() {
                self.cache.spill.forget(BorrowedName::of_row(&row[PREFIX.len()..]).unwrap_or_default(), time);
                removed.push(row.clone());
            }
        }
        for row in removed {
            self.remove_spilled(&row)?;
        }
        self.fronts.spill.pass = last.map(|row| (row, forgets_through));
        Ok(())
    }
}
