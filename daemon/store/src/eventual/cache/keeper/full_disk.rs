//! What the cache does when its files cannot be written, or their space is needed (E11). No failure here fails a commit.
//!
//! ```text
//!   a write fails ──> the values stay in memory ──memory is low──> the oldest file is deleted ──there is none──> the values are evicted
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::CacheKeeper;
use crate::eventual::cache::block::{BlockPosition, FileId, read_heads};
use crate::eventual::cache::entries::{EntryFlags, Ticket};

/// The same failure is logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct WriteFailures {
    pause: Duration,
    /// Until then, only urgent writes are tried.
    paused_until: Option<Instant>,
    /// Whether memory is low, and the last failure has freed nothing.
    pub(super) is_stalled: bool,
    logged_at: Option<Instant>,
}

impl WriteFailures {
    pub(super) const fn new(pause: Duration) -> Self {
        Self { pause, paused_until: None, is_stalled: false, logged_at: None }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(super) fn record(&mut self, error: &io::Error) {
        self.paused_until = Some(Instant::now() + self.pause);
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(%error, "cannot write to the cache files, so keys are evicted early; free disk space, or lower store.evictable_bytes");
        }
    }
}

impl CacheKeeper {
    /// Ends the pause after a failure, if it is over and the volume has space.
    pub(super) fn resume_writes(&mut self) {
        self.failures.is_stalled = false;
        if self.failures.paused_until.is_some_and(|until| until <= Instant::now()) && self.files.has_space() {
            self.failures.paused_until = None;
            self.cache.is_disk_full.store(false, Ordering::Relaxed);
        }
    }

    /// Handles the failed write of a block with the entries of `tickets`.
    pub(super) fn handle_failed_write(&mut self, error: &io::Error, tickets: &[Ticket]) {
        self.failures.record(error);
        let is_urgent = self.is_flush_urgent();
        if (is_urgent || self.cache.usage().pinned_cost > 0) && self.drop_oldest_file() {
            self.failures.paused_until = None;
            return;
        }
        self.cache.is_disk_full.store(true, Ordering::Relaxed);
        if is_urgent {
            let keys = self.cache.usage().live_keys();
            self.evict_where(tickets, |flags| !flags.has(EntryFlags::NEW) && !flags.has(EntryFlags::PINNED));
            self.failures.is_stalled = self.cache.usage().live_keys() >= keys;
        }
    }

    /// Deletes the oldest file that has no pinned entry, and evicts its entries. Returns whether there was one.
    pub(crate) fn drop_oldest_file(&mut self) -> bool {
        for id in self.files.eviction_order() {
            if let Some(tickets) = self.entries_in(id, true) {
                self.drop_file(id, &tickets);
                return true;
            }
        }
        false
    }

    /// Call it when a WAL frame could not be written. That frame would have killed the records of overwritten and deleted keys, and the
    /// only other way to keep them from returning is to delete the files.
    pub(crate) fn drop_outdated_files(&mut self) {
        if self.files.live.is_saved() && self.cache.pending.is_empty() {
            return;
        }
        for id in self.files.eviction_order() {
            let tickets = self.entries_in(id, false).unwrap_or_default();
            // No eviction can be logged, so these entries are lost.
            self.conditions = None;
            self.drop_file(id, &tickets);
        }
    }

    fn drop_file(&mut self, id: FileId, tickets: &[Ticket]) {
        self.evict_where(tickets, |flags| flags.has(EntryFlags::FLUSHED));
        // The records that remain are outdated or unreadable. An entry for one becomes a miss when it is read.
        self.files.retire(BlockPosition::start_of(id));
        self.files.remove(id);
    }

    /// Returns the entries whose values are in a file. With `spares_pinned`, it returns `None` if one of them is pinned.
    fn entries_in(&self, id: FileId, spares_pinned: bool) -> Option<Vec<Ticket>> {
        let file = self.files.get(id)?;
        let mut tickets = Vec::new();
        let mut buffer = Vec::new();
        let mut at = BlockPosition::start_of(id);
        while !file.is_empty() && at.offset < file.end.offset {
            let Ok((records, next)) = read_heads(&*file.handle, self.files.salt(), at, &mut buffer) else {
                self.cache.losses.record();
                break;
            };
            for record in records.iter().filter(|record| self.files.live.is_live(record.location)) {
                let entries = self.cache.lock(record.slot);
                let Some(position) = entries.position_of(record.name) else { continue };
                if spares_pinned && entries.has(position, EntryFlags::PINNED) {
                    return None;
                }
                if entries.location_at(position) == Some(record.location) {
                    tickets.push(entries.ticket(record.slot, position));
                }
            }
            at = next;
        }
        Some(tickets)
    }

    fn evict_where(&mut self, tickets: &[Ticket], is_evictable: impl Fn(EntryFlags) -> bool) {
        let cache = Arc::clone(&self.cache);
        for &ticket in tickets {
            let slot = ticket.slot;
            cache.edit(slot, |entries| {
                let Some(position) = entries.redeem(ticket).filter(|position| is_evictable(entries.states()[*position].flags)) else {
                    return;
                };
                if entries.has(position, EntryFlags::DELETED) {
                    self.keep_in_memory(slot, entries, position);
                } else {
                    self.evict_entry(slot, entries, position, false);
                }
            });
        }
    }
}
