//! The committer's half of the cache. It alone removes entries and writes cache files.
//!
//! For each commit, call [`CacheKeeper::claim_pending`], then [`CacheKeeper::prepare_frame`] if a WAL frame is written, then
//! [`CacheKeeper::install`] once the commit has succeeded, and finally [`CacheKeeper::maintain`].

mod collections;
mod compaction;
mod eviction;
mod flush;
mod flush_queue;
mod full_disk;
mod load;
mod queues;
mod sized_queue;
mod staged;
mod tombstones;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use isochrone_ident::{Hlc, Slot, Version, WallMicros, lock};
use isochrone_replica::internal::ObjectChanges;
use isochrone_replica::is_object_version;
use tokio::time::Instant;

use super::block::BlockPosition;
use super::entries::{EntryFlags, SlotEntries, Ticket};
use super::files::CacheFiles;
use super::pending::{ClaimedValue, ClaimedWrite, PendingFacts};
use super::policies::CachePolicies;
use super::{Cache, ClusterConditions};
use super::{EvictionForm, UseReport};
use crate::codec::encode;
use crate::eventual::cached_read::{PREFETCH_KEYS, PrefetchList};
use crate::eventual::work::{AllowedFormats, RecordToSpill};
use collections::JournalBase;
pub(crate) use eviction::Evictions;
use flush::BackgroundSync;
use flush_queue::FlushQueue;
use full_disk::WriteFailures;
use queues::EvictionQueues;
pub(crate) use staged::{StagedChange, StagedChanges};

/// The maximum number of pending writes that one commit registers. It bounds a commit's duration.
const PENDING_PER_COMMIT: usize = 4096;
/// Each kind of maintenance examines this many tickets per commit, and [`STEPS_PER_WRITE`] more for each write, so that it keeps up.
const STEPS_MIN: usize = 1024;
const STEPS_PER_WRITE: usize = 4;

pub(crate) struct CacheKeeper {
    cache: Arc<Cache>,
    files: CacheFiles,
    queues: EvictionQueues,
    /// `None` while no eviction can be logged, as at the start. An entry that must go then is lost.
    conditions: Option<ClusterConditions>,
    /// Whether a burst of evictions has begun, and is not complete.
    is_in_burst: bool,
    /// A buffer for the name of an entry that is being replaced.
    name_bytes: Vec<u8>,
    /// The evictions that the next commit logs, and the version that they share.
    unlogged: Vec<ClaimedWrite>,
    eviction_version: Option<Version>,
    /// In the order of their writing, each with the time that it had then.
    tombstones: VecDeque<(Ticket, Hlc)>,
    /// The records that the next commit spills, and their cost.
    to_spill: Vec<RecordToSpill>,
    spilling_cost: u64,
    /// The evictions that the committer has yet to report.
    evicted: Evictions,
    failures: WriteFailures,
    /// The namespaces' policies that the entries' flags reflect.
    policies: Arc<CachePolicies>,
    are_policies_saved: bool,
    flushes: FlushQueue,
    /// The collections to write once the commit has succeeded.
    journal_bases: Vec<JournalBase>,
    sync: BackgroundSync,
    /// Dirty entries that a commit wrote. They are flushed before the next WAL frame.
    committed: Vec<Ticket>,
    committed_bytes: usize,
    /// The next block of the file that is being compacted.
    compaction: Option<BlockPosition>,
    /// The value of [`CacheFiles::written_bytes`] after the last step of compaction.
    compacted_after: u64,
    /// Whether a WAL frame was written since then.
    has_new_frame: bool,
    /// The entries written since the last maintenance.
    writes: usize,
}

impl CacheKeeper {
    /// Removes pending writes from the queue, for the next commit to register.
    pub(crate) fn claim_pending(&mut self, formats: AllowedFormats) -> (Vec<ClaimedWrite>, PendingFacts) {
        let cache = Arc::clone(&self.cache);
        self.conditions = cache.host.get().map_or_else(|| Some(ClusterConditions::default()), |host| host.conditions());
        // Those of a commit that failed.
        self.journal_bases.clear();
        self.adopt_policies();
        self.remove_damaged();
        let (pending, facts) = cache.pending.take(PENDING_PER_COMMIT);
        self.flushes.advance(Instant::now());
        self.eviction_version = None;
        let mut claimed = std::mem::take(&mut self.unlogged);
        claimed.reserve(pending.len());
        let mut pending = pending.into_iter();
        while !pending.as_slice().is_empty() {
            let next: PrefetchList<_> = pending.as_slice().iter().take(PREFETCH_KEYS).map(|next| (next.slot, next.name())).collect();
            cache.prefetch(&next);
            drop(next);
            for pending in pending.by_ref().take(PREFETCH_KEYS) {
                let value = cache.edit(pending.slot, |entries| {
                    let position = entries.position_of(pending.name()).filter(|position| entries.has(*position, EntryFlags::NEW))?;
                    if formats.may_split {
                        self.touch(entries, position);
                    }
                    if formats.may_index {
                        self.journal(pending.slot, entries, position);
                    }
                    Some(self.claim(pending.slot, entries, position))
                });
                claimed.push(ClaimedWrite { pending, value });
            }
        }
        (claimed, facts)
    }

    fn claim(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> ClaimedValue {
        entries.state_mut(position).flags.set(EntryFlags::NEW, false);
        self.track(slot, entries, position);
        let is_unlogged = entries.state_mut(position).flags.set(EntryFlags::UNLOGGED, false);
        let version = entries.version_at(position);
        let edits = if is_unlogged && is_object_version(version) { self.edits_to_log(entries, position) } else { None };
        ClaimedValue { version, is_unlogged, edits }
    }

    /// A key that keeps changing is never flushed, and always has an edit that no peer has received. Each crash would evict it.
    fn edits_to_log(&self, entries: &SlotEntries, position: usize) -> Option<Vec<u8>> {
        let conditions = self.conditions.as_ref()?;
        if conditions.form != EvictionForm::Record
            || entries.has(position, EntryFlags::FLUSHED)
            || entries.has(position, EntryFlags::MEMORY_ONLY)
        {
            return None;
        }
        let record = entries.copy_at(position)?;
        Some(encode(&ObjectChanges::for_log(record.as_object()?, conditions.node, conditions.delivered_through)?))
    }

    /// Requeues the pending writes of a failed commit for the next one.
    pub(crate) fn requeue_pending(&self, claimed: Vec<ClaimedWrite>, facts: PendingFacts) {
        for ClaimedWrite { pending, value } in &claimed {
            let mut entries = self.cache.lock(pending.slot);
            if let (Some(value), Some(position)) = (value, entries.position_of(pending.name())) {
                let flags = &mut entries.state_mut(position).flags;
                flags.set(EntryFlags::NEW, true);
                flags.set(EntryFlags::UNLOGGED, value.is_unlogged || flags.has(EntryFlags::UNLOGGED));
            }
        }
        self.cache.pending.push_back(claimed.into_iter().map(|claimed| claimed.pending), facts);
    }

    fn remove_damaged(&mut self) {
        let cache = Arc::clone(&self.cache);
        let damaged = std::mem::take(&mut *lock(&cache.damaged));
        for ticket in damaged {
            cache.edit(ticket.slot, |entries| {
                if let Some(position) = entries.redeem(ticket).filter(|position| entries.has(*position, EntryFlags::DAMAGED)) {
                    self.remove_entry(entries, position);
                }
            });
        }
    }

    /// Applies changed policies to all entries.
    fn adopt_policies(&mut self) {
        let cache = Arc::clone(&self.cache);
        let policies = cache.policies.load();
        if Arc::ptr_eq(&policies, &self.policies) {
            return;
        }
        self.policies = Arc::clone(&policies);
        self.are_policies_saved = false;
        for slot in Slot::all().filter(|slot| cache.slot_usage(*slot).keys > 0) {
            cache.edit(slot, |entries| {
                for position in 0..entries.len() {
                    entries.apply_policy(position, policies.of(entries.name_at(position).ns));
                    self.queue(slot, entries, position);
                }
            });
        }
    }

    /// Does the bookkeeping for an entry that was written. A write to a known entry is a use, unless it deletes the key.
    fn track(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) {
        self.writes += 1;
        if !self.policies.is_empty() {
            entries.apply_policy(position, self.policies.of(entries.name_at(position).ns));
        }
        let state = entries.state_mut(position);
        if state.is_live() {
            if state.flags.has(EntryFlags::TRACKED) {
                state.credits.add_local(1);
                if self.form() == Some(EvictionForm::Record) {
                    state.credits.add_shared(UseReport::Repeated);
                }
            }
            entries.claim_early_use(position);
        }
        self.queue(slot, entries, position);
    }

    /// Gives an entry the tickets that it lacks, and kills its outdated record unless a journal has brought that up to date.
    fn queue(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) {
        let is_deleted = entries.has(position, EntryFlags::DELETED);
        if is_deleted {
            self.queue_tombstone(slot, entries, position);
        }
        self.queues.admit(&self.cache, slot, entries, position);
        if entries.has(position, EntryFlags::FLUSHED) {
            return;
        }
        let ticket = entries.ticket(slot, position);
        if !self.is_journaled(entries, position)
            && let Some(outdated) = entries.replace_outdated(position, None)
        {
            self.files.set_live(outdated, false);
        }
        // An eviction is collected within seconds, and a crash that loses it only makes it again.
        let is_short_lived = entries.has(position, EntryFlags::EVICTED) && !self.cache.is_closing.load(Ordering::Relaxed);
        let state = entries.state_mut(position);
        if !is_short_lived && !state.flags.has(EntryFlags::MEMORY_ONLY) && !state.flags.set(EntryFlags::QUEUED, true) {
            state.flags.set(EntryFlags::IDLE, true);
            self.flushes.push(ticket);
        }
    }

    /// Evicts, flushes and compacts, each for a bounded time. Returns whether work remains.
    pub(crate) async fn maintain(&mut self, now: WallMicros) -> bool {
        if !self.cache.is_in_use() {
            return false;
        }
        let steps = STEPS_MIN + STEPS_PER_WRITE * std::mem::take(&mut self.writes);
        self.write_journal_bases();
        let is_evicting = self.evict(now, steps);
        let is_collecting = self.collect_tombstones(steps);
        self.resume_writes();
        self.flush(steps);
        let is_compacting = !self.failures.is_paused() && self.compact();
        self.queues.purge(&self.cache, steps);
        self.cache.borrow_memory();
        self.sync_in_background().await;
        is_compacting || is_evicting || is_collecting || !self.to_spill.is_empty() || self.has_flush_to_do(Instant::now())
    }

    pub(crate) fn take_evictions(&mut self) -> Evictions {
        std::mem::take(&mut self.evicted)
    }

    /// The size of the cache files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.files.bytes()
    }
}
