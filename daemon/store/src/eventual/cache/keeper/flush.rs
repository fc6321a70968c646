//! Flushes: moving the values of dirty entries to cache files.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::Slot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::{CacheKeeper, purge, push};
use crate::Driver;
use crate::codec::encode;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::{EntryFlags, FlushedEntry, SlotEntries, Ticket};
use crate::eventual::cache::files::Stream;
use crate::eventual::cache::touch::{REWRITTEN_BYTES_MAX, Touch};
use crate::eventual::cached_read::PREFETCH_KEYS;

/// The period of background flushes.
const PERIOD: Duration = Duration::from_millis(50);
/// An entry is flushed once it has not been written for this many periods.
const IDLE_PERIODS: usize = 20;
const FLUSHES_PER_PERIOD: usize = 2_000;
/// With more writes than this in a period, most flushed values would soon be written again. Fewer are flushed until the load falls.
const BUSY_WRITES: usize = 500;
const BUSY_FLUSHES_PER_PERIOD: usize = 20;
/// A period examines this many tickets for each flush that it may make, because those of rewritten entries are only queued again.
const STEPS_PER_FLUSH: usize = 10;
/// The approximate maximum number of bytes that one commit flushes.
const FLUSH_BYTES_MAX: u64 = 8 << 20;
/// A collection of this size stays in the memory tier after its flush. Its next command would otherwise decode all of it.
const KEPT_COLLECTION_BYTES_MIN: u32 = 64 << 10;
/// How often flushed values are synced.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// The dirty entries, oldest first.
pub(super) struct FlushQueue {
    tickets: VecDeque<Ticket>,
    /// How many were queued in each of the latest periods, this one first, and the sum of those.
    queued: [usize; IDLE_PERIODS],
    young: usize,
    next_period_at: Option<Instant>,
    /// The direct writes in this period.
    pub(super) recent_writes: usize,
    driver: Driver,
    sync: Option<JoinHandle<()>>,
    synced_at: Instant,
}

impl FlushQueue {
    pub(super) fn new(driver: Driver) -> Self {
        Self {
            tickets: VecDeque::new(),
            queued: [0; IDLE_PERIODS],
            young: 0,
            next_period_at: None,
            recent_writes: 0,
            driver,
            sync: None,
            synced_at: Instant::now(),
        }
    }

    pub(super) fn push(&mut self, ticket: Ticket) {
        push(&mut self.tickets, ticket);
        self.queued[0] += 1;
        self.young += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tickets.is_empty()
    }

    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        purge(&mut self.tickets, cache, steps);
    }

    /// Starts the next period if that is due. Returns how many idle entries may be flushed now.
    fn advance(&mut self, has_work: bool) -> usize {
        if !has_work {
            self.next_period_at = None;
            return 0;
        }
        let now = Instant::now();
        if *self.next_period_at.get_or_insert(now + PERIOD) > now {
            return 0;
        }
        self.next_period_at = Some(now + PERIOD);
        self.queued.rotate_right(1);
        self.young -= std::mem::take(&mut self.queued[0]);
        if std::mem::take(&mut self.recent_writes) > BUSY_WRITES { BUSY_FLUSHES_PER_PERIOD } else { FLUSHES_PER_PERIOD }
    }

    fn pop(&mut self, is_urgent: bool) -> Option<Ticket> {
        if is_urgent || self.tickets.len() > self.young { self.tickets.pop_front() } else { None }
    }
}

/// Whether an entry is dirty, its latest write is registered, and its namespace uses the disk.
fn may_flush(entries: &SlotEntries, position: usize) -> bool {
    [EntryFlags::FLUSHED, EntryFlags::NEW, EntryFlags::MEMORY_ONLY].into_iter().all(|flag| !entries.has(position, flag))
}

impl CacheKeeper {
    /// When [`CacheKeeper::maintain`] has background flushes or a sync to do.
    pub(crate) const fn flush_at(&self) -> Option<Instant> {
        self.flushes.next_period_at
    }

    pub(super) fn is_flush_urgent(&self) -> bool {
        self.cache.is_closing.load(Ordering::Relaxed) || self.cache.is_memory_low()
    }

    /// Flushes idle entries. While memory is low, it examines up to `steps` entries of any age.
    pub(super) fn flush(&mut self, steps: usize) {
        let cache = Arc::clone(&self.cache);
        let has_work = !self.flushes.is_empty() || self.files.needs_sync(Stream::Background);
        let mut idle_flushes = self.flushes.advance(has_work);
        if self.failures.is_paused() {
            idle_flushes = 0;
        }
        let written_max = self.files.written_bytes() + FLUSH_BYTES_MAX;
        let mut tickets = Vec::new();
        let steps = if self.is_flush_urgent() { steps } else { 0 };
        for step in 0..steps.max(STEPS_PER_FLUSH * idle_flushes) {
            let is_urgent = self.is_flush_urgent();
            if !is_urgent && idle_flushes == 0 || self.files.written_bytes() >= written_max || self.failures.is_stalled {
                break;
            }
            if is_urgent && step.is_multiple_of(PREFETCH_KEYS) {
                cache.prefetch_tickets(&self.flushes.tickets);
            }
            let Some(ticket) = self.flushes.pop(is_urgent) else { break };
            let mut entries = cache.lock(ticket.slot);
            let Some(position) = entries.redeem(ticket) else { continue };
            let flags = &mut entries.state_mut(position).flags;
            if !flags.has(EntryFlags::FLUSHED) && (!flags.set(EntryFlags::IDLE, true) || flags.has(EntryFlags::NEW)) {
                self.flushes.push(ticket);
                continue;
            }
            flags.set(EntryFlags::QUEUED, false);
            idle_flushes = idle_flushes.saturating_sub(1);
            if !flags.has(EntryFlags::COMMITTED) && self.add_to_block(ticket.slot, &entries, position) {
                tickets.push(ticket);
            }
            drop(entries);
            if self.files.is_block_full() {
                self.write_block(Stream::Background, &mut tickets);
                if self.failures.is_paused() {
                    idle_flushes = 0;
                }
            }
        }
        self.write_block(Stream::Background, &mut tickets);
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
        let mut name_bytes = Vec::new();
        for (ticket, (head, location)) in tickets.drain(..).zip(records) {
            self.cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket).filter(|position| may_flush(entries, *position)) else { return };
                let name = entries.name_at(position).copy_into(&mut name_bytes);
                if location.length >= KEPT_COLLECTION_BYTES_MIN
                    && let Some(record) = entries.copy_at(position)
                    && record.as_object().is_some_and(|object| object.collection_kind().is_some())
                {
                    entries.state_mut(position).flags.set(EntryFlags::READ, true);
                    self.cache.memory.fill(self.cache.memory.ticket(name), name, Some(&record));
                }
                entries.put_flushed(Some(position), name, &FlushedEntry::new(head, location));
                self.files.set_live(location, true);
            });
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
        let is_running = self.flushes.sync.as_ref().is_some_and(|sync| !sync.is_finished());
        if is_running || !self.files.needs_sync(Stream::Background) || self.flushes.synced_at.elapsed() < SYNC_PERIOD {
            return;
        }
        self.finish_sync().await;
        self.flushes.synced_at = Instant::now();
        let job = self.files.take_sync_job(Stream::Background);
        match self.flushes.driver {
            Driver::Task { .. } => job.run(),
            Driver::Thread => self.flushes.sync = Some(spawn_blocking(move || job.run())),
        }
    }

    async fn finish_sync(&mut self) {
        if let Some(sync) = self.flushes.sync.take() {
            drop(sync.await);
        }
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
        self.finish_sync().await;
        self.files.take_sync_job(Stream::Background).run();
    }
}
