//! The cache's tombstones, which are deletes and evictions. They wait outside the budgets until they are settled (C2, C11).

use std::sync::Arc;

use isochrone_ident::{Hlc, Slot};
use isochrone_replica::Entry;
use isochrone_replica::internal::without_bytes;

use super::CacheKeeper;
use crate::eventual::cache::entries::{EntryFlags, SlotEntries, Ticket};
use crate::eventual::cache::{CachedRecord, EvictionForm};
use crate::eventual::cached_read::PREFETCH_KEYS;
use crate::eventual::work::RecordToSpill;

impl CacheKeeper {
    pub(super) fn queue_tombstone(&mut self, slot: Slot, entries: &SlotEntries, position: usize) {
        self.tombstones.push_back((entries.ticket(slot, position), entries.version_at(position).hlc));
    }

    /// How many tombstones must leave memory. They may take an eighth of it, and less while a member is away, because none settles then.
    fn excess_tombstones(&self) -> usize {
        let is_member_away = self.conditions.as_ref().is_some_and(|conditions| !conditions.unreachable.is_empty());
        let share_bytes = self.cache.memory_bytes_max / 8;
        let bytes_max = if is_member_away { share_bytes.min(self.cache.budget_bytes) / 4 } else { share_bytes };
        let count = self.tombstones.len() as u64;
        let bytes = self.cache.usage().tombstone_bytes + count * size_of::<(Ticket, Hlc)>() as u64;
        (count * bytes.saturating_sub(bytes_max) / bytes.max(1)) as usize
    }

    /// Removes the settled tombstones, and spills the oldest others if there are too many. Returns whether `steps` were too few.
    pub(super) fn collect_tombstones(&mut self, steps: usize) -> bool {
        let Some(form) = self.conditions.as_ref().map(|conditions| conditions.form) else { return false };
        let cache = Arc::clone(&self.cache);
        let collected = cache.spill.collected_through();
        let excess = self.excess_tombstones();
        for step in 0..steps {
            let Some((ticket, time)) = self.tombstones.pop_front_if(|(_, time)| *time <= collected || step < excess) else {
                if self.tombstones.len() < self.tombstones.capacity() / 4 {
                    self.tombstones.shrink_to_fit();
                }
                return false;
            };
            if step.is_multiple_of(PREFETCH_KEYS) {
                cache.prefetch_tickets(self.tombstones.iter().map(|(ticket, _)| ticket));
            }
            cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket) else { return };
                // A later tombstone has a ticket of its own.
                if !entries.has(position, EntryFlags::DELETED)
                    || entries.has(position, EntryFlags::NEW)
                    || entries.version_at(position).hlc != time
                {
                    return;
                }
                if time <= collected || form == EvictionForm::Silent {
                    self.remove_entry(entries, position);
                } else {
                    self.spill_entry(ticket.slot, entries, position);
                }
            });
        }
        true
    }

    /// Has the next commit move an entry to the tables, without the bytes of its string.
    pub(super) fn spill_entry(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<()> {
        let (ns, kind, key) = entries.name_at(position).parse()?;
        let record = self.cache.read_at(slot, entries, position)?.into_record()?;
        let state = entries.states()[position];
        self.spilling_cost += if state.is_live() { state.cost.into() } else { 0 };
        let entry = Entry { ns, kind, key, record: without_bytes(&record).unwrap_or(record) };
        self.to_spill.push((slot, entry, entries.version_at(position)));
        Some(())
    }

    pub(crate) fn take_records_to_spill(&mut self) -> Vec<RecordToSpill> {
        self.spilling_cost = 0;
        std::mem::take(&mut self.to_spill)
    }

    pub(crate) fn retry_spill(&mut self, records: Vec<RecordToSpill>) {
        self.to_spill.extend(records);
    }

    pub(crate) fn spilled_bytes_max(&self) -> u64 {
        self.conditions.as_ref().map_or(u64::MAX, |conditions| conditions.spilled_bytes_max)
    }

    /// Reads a tombstone back from a file that is about to be deleted.
    pub(super) fn keep_in_memory(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) {
        if entries.has(position, EntryFlags::FLUSHED)
            && let Some(record) = self.cache.read_at(slot, entries, position).and_then(CachedRecord::into_record)
        {
            self.replace_entry(slot, entries, position, &record);
        }
    }

    /// Call this when the store closes.
    pub(crate) fn queue_tombstones_for_flush(&mut self) {
        self.requeue(&Vec::from_iter(self.tombstones.iter().map(|(ticket, _)| *ticket)));
    }
}
