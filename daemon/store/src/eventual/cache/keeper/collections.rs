//! Large collections, whose writes must not cost as much as storing them again (R15).
//!
//! ```text
//!   a write ──> the record is written to a file, and the entry stays dirty ──> later writes append to its journal
//!                       ^                                                        │            │
//!                       └──────────────────── the journal is full <──────────────┘            └──> idle, or memory is low: a flush
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::Slot;
use isochrone_replica::internal::{changes_between, is_large_collection};
use isochrone_replica::{Record, RedisObject};

use super::CacheKeeper;
use crate::eventual::cache::entries::{EntryFlags, FlushedEntry, SlotEntries, Ticket};
use crate::eventual::cache::files::Stream;
use crate::eventual::cache::journal::Journal;
use crate::eventual::cache::reads::CachedRecord;

/// A collection is flushed once it has been idle for this long per element. That is a few hundred times what the flush takes.
const IDLE_PER_ELEMENT: Duration = Duration::from_micros(100);

/// A registered state of a collection, which is to be written whole.
pub(super) struct JournalBase {
    pub(super) ticket: Ticket,
    record: Record,
}

impl CacheKeeper {
    fn journal_of(&mut self, entries: &SlotEntries, position: usize) -> Option<&mut Journal> {
        self.files.live.journals.get_mut(entries.outdated_at(position)?.location.id())
    }

    /// Records the write that is being registered, if the entry is a large collection.
    pub(super) fn journal(&mut self, slot: Slot, entries: &SlotEntries, position: usize) {
        if !entries.is_collection_at(position) || self.policies.of(entries.name_at(position).ns).is_memory_only || self.failures.is_paused()
        {
            return;
        }
        let Some(record) = entries.copy_at(position) else { return };
        if let Some(journal) = self.journal_of(entries, position)
            && let Some(changes) = changes_between(&journal.state, &record)
        {
            journal.append(&changes, record.clone());
            if !journal.is_full() {
                return;
            }
        }
        let ticket = entries.ticket(slot, position);
        self.journal_bases.retain(|base| base.ticket.slot != slot || entries.redeem(base.ticket) != Some(position));
        self.journal_bases.push(JournalBase { ticket, record });
    }

    /// Whether a dirty entry's outdated record and its journal have all of its registered writes.
    pub(super) fn is_journaled(&mut self, entries: &SlotEntries, position: usize) -> bool {
        if !entries.is_collection_at(position) || entries.has(position, EntryFlags::MEMORY_ONLY) {
            return false;
        }
        let Some(journal) = self.journal_of(entries, position) else { return false };
        entries.has(position, EntryFlags::NEW) || journal.state.version == entries.version_at(position)
    }

    /// Writes the collections that need a new journal. Their slots are not locked meanwhile, so they may have further direct writes.
    pub(super) fn write_journal_bases(&mut self) {
        let cache = Arc::clone(&self.cache);
        let mut name_bytes = Vec::new();
        for JournalBase { ticket, record } in std::mem::take(&mut self.journal_bases) {
            let entries = cache.lock(ticket.slot);
            let Some(position) = entries.redeem(ticket) else { continue };
            let name = entries.name_at(position).copy_into(&mut name_bytes);
            drop(entries);
            self.files.block.push(ticket.slot, name, &record);
            let written = self.files.append(Stream::Background).inspect_err(|error| self.failures.record(error));
            let Some((head, location)) = written.ok().and_then(|mut records| records.pop()) else { continue };
            let mut entries = cache.lock(ticket.slot);
            let Some(position) = entries.redeem(ticket).filter(|position| !entries.has(*position, EntryFlags::FLUSHED)) else { continue };
            if let Some(previous) = entries.replace_outdated(position, Some(FlushedEntry::new(head, location))) {
                self.files.set_live(previous, false);
            }
            self.files.set_live(location, true);
            self.files.live.journals.begin(location.id(), record);
        }
    }

    /// Whether a journaled collection is in use, and may stay in memory.
    pub(super) fn stays_dirty(&mut self, entries: &SlotEntries, position: usize) -> bool {
        if self.cache.is_closing.load(Ordering::Relaxed) || self.cache.are_collections_too_large() {
            return false;
        }
        self.journal_of(entries, position).is_some_and(|journal| {
            let elements = journal.state.as_object().map_or(0, RedisObject::live_count);
            journal.written_at.elapsed() < IDLE_PER_ELEMENT * elements as u32
        })
    }

    /// Whether an entry has a journal that is empty, so that its file already has all of it.
    pub(super) fn has_unchanged_base(&mut self, entries: &SlotEntries, position: usize) -> bool {
        !entries.has(position, EntryFlags::NEW) && self.journal_of(entries, position).is_some_and(|journal| journal.is_empty())
    }

    /// Flushes such an entry without writing it.
    pub(super) fn flush_to_base(&mut self, ticket: Ticket) {
        Arc::clone(&self.cache).edit(ticket.slot, |entries| {
            let Some(position) = entries.redeem(ticket) else { return };
            if !self.has_unchanged_base(entries, position) {
                return self.flushes.push(ticket);
            }
            let Some(base) = entries.outdated_at(position).cloned() else { return };
            self.files.live.journals.remove(base.location.id());
            entries.state_mut(position).flags.set(EntryFlags::QUEUED, false);
            self.mark_flushed(entries, position, &base);
        });
    }

    /// Makes a loaded entry dirty again, with the changes in its journal. Returns `None` if any of that is damaged.
    pub(super) fn replay_journal(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<()> {
        let id = entries.location_at(position)?.id();
        let base = self.cache.read_at(slot, entries, position).and_then(CachedRecord::into_record)?;
        let record = self.files.live.journals.replay(id, base).filter(is_large_collection)?;
        let mut name_bytes = Vec::new();
        let name = entries.name_at(position).copy_into(&mut name_bytes);
        entries.put_dirty(Some(position), name, &record)?;
        entries.state_mut(position).flags.set(EntryFlags::QUEUED, true);
        self.flushes.push(entries.ticket(slot, position));
        Some(())
    }
}
