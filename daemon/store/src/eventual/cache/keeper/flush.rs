//! Flushes: moving the values of dirty entries to cache files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use isochrone_ident::{Slot, lock};
use isochrone_replica::internal::memory_bytes;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::CacheKeeper;
use super::flush_queue::{PERIOD, SYNC_PERIOD};
use crate::Driver;
use crate::codec::encode;
use crate::eventual::cache::entries::{EntryFlags, FlushedEntry, SlotEntries, Ticket};
use crate::eventual::cache::files::Stream;
use crate::eventual::cache::touch::{REWRITTEN_BYTES_MAX, Touch};
use crate::eventual::cached_read::PREFETCH_KEYS;

/// The approximate maximum number of bytes that one commit flushes.
const FLUSH_BYTES_MAX: u64 = 8 << 20;
/// A collection of this size stays in the memory tier after its flush. Its next command would otherwise decode all of it.
const KEPT_COLLECTION_BYTES_MIN: u32 = 64 << 10;

/// The syncs of flushed values.
pub(super) struct BackgroundSync {
    driver: Driver,
    running: Option<JoinHandle<()>>,
    began: Instant,
    /// When the keeper last looked for flushes and syncs to do.
    checked: Instant,
}

impl BackgroundSync {
    pub(super) fn new(driver: Driver) -> Self {
        Self { driver, running: None, began: Instant::now(), checked: Instant::now() }
    }

    fn is_running(&self) -> bool {
        self.running.as_ref().is_some_and(|sync| !sync.is_finished())
    }

    async fn finish(&mut self) {
        if let Some(sync) = self.running.take() {
            drop(sync.await);
        }
    }
}

/// Whether an entry is dirty, its latest write is registered, and its namespace uses the disk.
fn may_flush(entries: &SlotEntries, position: usize) -> bool {
    [EntryFlags::FLUSHED, EntryFlags::NEW, EntryFlags::MEMORY_ONLY].into_iter().all(|flag| !entries.has(position, flag))
}

impl CacheKeeper {
    /// When [`CacheKeeper::maintain`] has background flushes or a sync to do.
    pub(crate) fn flush_at(&self) -> Option<Instant> {
        let has_sync = self.sync.running.is_some() || self.files.needs_sync(Stream::Background);
        let due = self.flushes.due().into_iter().chain(has_sync.then_some(self.sync.began + SYNC_PERIOD)).min()?;
        Some(due.max(self.sync.checked + PERIOD))
    }

    /// Whether an entry must be flushed now, and may be.
    pub(super) fn has_flush_to_do(&self, now: Instant) -> bool {
        let is_due = || !self.failures.is_paused() && self.flushes.due().is_some_and(|due| due <= now);
        self.has_dirty_entries() && (is_due() || self.is_flush_urgent())
    }

    pub(super) fn is_flush_urgent(&self) -> bool {
        self.cache.is_closing.load(Ordering::Relaxed) || self.cache.is_memory_low()
    }

    /// Examines up to `steps` entries that are due, or of any age while memory is low. Flushes those that have been idle.
    pub(super) fn flush(&mut self, steps: usize) {
        let cache = Arc::clone(&self.cache);
        let now = Instant::now();
        self.sync.checked = now;
        let written_max = self.files.written_bytes() + FLUSH_BYTES_MAX;
        let mut tickets = Vec::new();
        for step in 0..steps {
            if !self.has_flush_to_do(now) || self.files.written_bytes() >= written_max {
                break;
            }
            if step.is_multiple_of(PREFETCH_KEYS) {
                self.flushes.prefetch(&cache);
            }
            let Some(ticket) = self.flushes.pop() else { break };
            let mut entries = cache.lock(ticket.slot);
            let Some(position) = entries.redeem(ticket) else { continue };
            let is_in_use = self.stays_dirty(&entries, position);
            let flags = &mut entries.state_mut(position).flags;
            if !flags.has(EntryFlags::FLUSHED) && (!flags.set(EntryFlags::IDLE, true) || flags.has(EntryFlags::NEW) || is_in_use) {
                self.flushes.push(ticket);
                continue;
            }
            if self.has_unchanged_base(&entries, position) {
                drop(entries);
                self.flush_to_base(ticket);
                continue;
            }
            let flags = &mut entries.state_mut(position).flags;
            flags.set(EntryFlags::QUEUED, false);
            if !flags.has(EntryFlags::COMMITTED) && self.add_to_block(ticket.slot, &entries, position) {
                tickets.push(ticket);
            }
            drop(entries);
            if self.files.is_block_full() {
                self.write_block(Stream::Background, &mut tickets);
            }
        }
        self.write_block(Stream::Background, &mut tickets);
        if self.failures.is_paused() {
            self.flushes.purge(&cache);
        }
    }

    /// Flushes the entries that commits have written since the last WAL frame.
    pub(super) fn flush_committed(&mut self) {
        let cache = Arc::clone(&self.cache);
        let mut tickets = Vec::new();
        for index in 0..self.committed.len() {
            let ticket = self.committed[index];
            let mut entries = cache.lock(ticket.slot);
            let Some(position) = entries.redeem(ticket) else { continue };
            entries.state_mut(position).flags.set(EntryFlags::COMMITTED, false);
            if self.add_to_block(ticket.slot, &entries, position) {
                tickets.push(ticket);
            }
            drop(entries);
            if self.files.is_block_full() {
                self.write_block(Stream::Committed, &mut tickets);
            }
        }
        self.write_block(Stream::Committed, &mut tickets);
        self.committed.clear();
        self.committed_bytes = 0;
    }

    /// Adds an entry to the block if it may be flushed. Returns whether it did.
    fn add_to_block(&mut self, slot: Slot, entries: &SlotEntries, position: usize) -> bool {
        if !may_flush(entries, position) {
            return false;
        }
        let Some(record) = entries.copy_at(position) else { return false };
        self.files.block.push(slot, entries.name_at(position), &record);
        true
    }

    /// Writes the block, which has the entries of `tickets`. Those that have not been written meanwhile become flushed entries.
    fn write_block(&mut self, stream: Stream, tickets: &mut Vec<Ticket>) {
        let records = match self.files.append(stream) {
            Ok(records) => records,
            Err(error) => {
                self.handle_failed_write(&error, tickets);
                self.requeue(&std::mem::take(tickets));
                return;
            }
        };
        self.cache.meters.written_back.increment(records.len() as u64);
        let cache = Arc::clone(&self.cache);
        for (ticket, (head, location)) in tickets.drain(..).zip(records) {
            cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket).filter(|position| may_flush(entries, *position)) else { return };
                if let Some(journaled) = entries.location_at(position) {
                    self.files.set_live(journaled, false);
                }
                self.mark_flushed(entries, position, &FlushedEntry::new(head, location));
                self.files.set_live(location, true);
            });
        }
    }

    /// Takes the value of a dirty entry out of the cache's memory.
    pub(super) fn mark_flushed(&mut self, entries: &mut SlotEntries, position: usize, flushed: &FlushedEntry) {
        let name = entries.name_at(position).copy_into(&mut self.name_bytes);
        let collection = if flushed.location.length >= KEPT_COLLECTION_BYTES_MIN { entries.copy_at(position) } else { None };
        entries.put_flushed(Some(position), name, flushed);
        if let Some(record) = collection.filter(|record| record.as_object().is_some_and(|object| object.collection_kind().is_some())) {
            entries.state_mut(position).flags.set(EntryFlags::READ, true);
            self.cache.memory.repay(memory_bytes(&record) as u64);
            self.cache.memory.fill(self.cache.memory.ticket(name), name, Some(&record));
        }
    }

    /// If a write has left a large flushed string as it was, makes the entry a flushed one again by saving a touch.
    pub(super) fn touch(&mut self, entries: &mut SlotEntries, position: usize) -> Option<()> {
        let outdated = entries.outdated_at(position)?;
        let location = outdated.location;
        if location.length <= REWRITTEN_BYTES_MAX || entries.has(position, EntryFlags::MEMORY_ONLY) || !self.files.live.is_live(location) {
            return None;
        }
        let written = if outdated.touch.is_empty() { outdated.head.version } else { Touch::decode(&outdated.touch)?.written };
        let touch = Touch::of(&entries.copy_at(position)?, &outdated.head, written)?;
        let encoded = encode(&touch);
        let mut name_bytes = Vec::new();
        let name = entries.name_at(position).copy_into(&mut name_bytes);
        entries.put_flushed(Some(position), name, &FlushedEntry { head: touch.head, location, touch: encoded.clone().into() })?;
        self.files.live.touches.set(location.id(), encoded);
        Some(())
    }

    pub(super) fn requeue(&mut self, tickets: &[Ticket]) {
        for &ticket in tickets {
            let mut entries = self.cache.lock(ticket.slot);
            if entries.redeem(ticket).is_some_and(|position| !entries.state_mut(position).flags.set(EntryFlags::QUEUED, true)) {
                self.flushes.push(ticket);
            }
        }
    }

    /// Starts a sync of the flushed values if one is due. In a simulation it runs inline.
    pub(super) async fn sync_in_background(&mut self) {
        if !self.sync.is_running() {
            self.sync.finish().await;
            if self.files.needs_sync(Stream::Background) && self.sync.began.elapsed() >= SYNC_PERIOD {
                self.sync.began = Instant::now();
                let job = self.files.take_sync_job(Stream::Background);
                match self.sync.driver {
                    Driver::Task { .. } => job.run(),
                    Driver::Thread => self.sync.running = Some(spawn_blocking(move || job.run())),
                }
            }
        }
        let sync_due = self.sync.running.as_ref().map(|_| self.sync.began + SYNC_PERIOD);
        *lock(&self.cache.flush_due) = self.flushes.due().into_iter().chain(sync_due).min();
    }

    /// Whether background flushes have work left that they can do.
    pub(crate) fn has_dirty_entries(&self) -> bool {
        !self.flushes.is_empty() && !self.failures.is_stalled
    }

    /// Syncs what was flushed, and records the entries that are still dirty as a loss (C10).
    pub(crate) async fn finish_close(&mut self) {
        self.remove_damaged();
        let bytes = self.cache.usage().dirty_bytes;
        if bytes > 0 {
            tracing::warn!(bytes, "dropped evictable values that could not be flushed before shutdown");
        }
        if Slot::all().any(|slot| self.cache.lock(slot).states().iter().any(|state| !state.flags.has(EntryFlags::FLUSHED))) {
            self.cache.losses.record();
        }
        self.sync.finish().await;
        self.files.take_sync_job(Stream::Background).run();
    }
}
