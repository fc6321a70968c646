//! The cache, which holds the keys of evictable namespaces (E11).
//!
//! ```text
//!   write ──> dirty entry: the whole record in memory ──> acknowledged
//!               │   └─ 1 ms later a commit registers it: appends to the operation log, notifies the observer, kills the older record
//!               └─ it has been idle, or memory is low ──> flushed entry: the value in a cache file, the rest in memory
//! ```
//!
//! Every key is in memory, so listings, eviction and expiry read no file. Data that may be lost need not wait for the disk, and a key
//! that keeps changing is not written to it. A large collection is written once, and then has a [journal](journal).
//!
//! This module has what readers and writers use. They insert and replace entries under the lock of their slot. Everything else is done by
//! the committer's [`CacheKeeper`].
//!
//! A crash loses dirty entries, which the daemon then fetches again (C10). The key's older record is dead by then, except for writes
//! within the last `sync_interval`.
//!
//! Readers look in the memory tier first. Whatever changes an entry invalidates the memory tier under the slot's lock. So a reader that
//! could have seen the new record never gets the previous one.

mod block;
mod digests;
mod directory;
mod entries;
mod files;
mod host;
mod journal;
mod keeper;
mod key_order;
mod liveness;
mod namespaces;
mod pending;
mod policies;
mod queued_size;
mod reads;
mod spill;
pub(crate) mod spilled_rows;
mod touch;
mod usage;
mod uses;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use arc_swap::ArcSwap;
use bytes::Bytes;
use isochrone_ident::{Key, Namespace, SLOTS, Slot, Version, lock};
use isochrone_replica::internal::{evicted_through, evicts_edits, is_large_collection, memory_bytes, replaces};
use isochrone_replica::{Live, Record, State, is_object_version};
use tokio::time::Instant;

use super::layers::RowLayers;
use super::losses::CacheLosses;
use super::memory::{BorrowedName, MemoryTier, PACKED_BYTES_MAX};
use super::meters::EventualMeters;
use crate::StoreOptions;
use crate::disk_waits::{DiskWaits, PageCacheMisses};
pub(crate) use block::EntryHead;
pub use digests::CacheCut;
pub use directory::cache_directory;
use entries::{EntryFlags, SlotEntries, Ticket};
use files::FileHandles;
pub use host::{CacheHost, ClusterConditions, EvictionForm, KeyRole};
pub(crate) use keeper::{CacheKeeper, Evictions, StagedChange, StagedChanges};
use key_order::ListingCursors;
use namespaces::CacheNamespaces;
pub(crate) use namespaces::NamespaceState;
use pending::PendingQueue;
pub(crate) use pending::{ClaimedValue, ClaimedWrite, PendingFacts, PendingWrite};
use policies::CachePolicies;
pub use policies::CachePolicy;
pub(crate) use reads::{CacheRead, CachedRecord, SweepFilter};
use spill::SpillMarks;
use spilled_rows::SpillIndex;
use usage::{CacheUsage, UsageTotals};
pub use uses::{CachedKey, KeyTag, UseReport};

/// The maximum number of pending writes. Above it, writers must commit normally.
const PENDING_MAX: usize = 1 << 16;
/// Above this many, replication waits, so that it leaves the rest to clients (C7).
const BACKLOG_MAX: usize = PENDING_MAX / 8;

pub(crate) struct Cache {
    slots: Box<[Mutex<SlotEntries>]>,
    usage: UsageTotals,
    files: FileHandles,
    /// The waits of the reads that hold a slot's lock. A client's read does not.
    locked_waits: DiskWaits,
    /// Even a read that does not wait starts the I/O, which takes longer than a hit in memory. So serving threads stop trying.
    page_misses: PageCacheMisses,
    /// When the next flush is due, or the sync in progress was.
    pub(crate) flush_due: Mutex<Option<Instant>>,
    cursors: ListingCursors,
    /// The entries that readers have found to be damaged. The next commit removes them, because their file may be readable again later.
    damaged: Mutex<Vec<Ticket>>,
    pub(crate) namespaces: CacheNamespaces,
    pub(crate) pending: PendingQueue,
    /// The next commit applies a change to the existing entries.
    pub(crate) policies: ArcSwap<CachePolicies>,
    memory: Arc<MemoryTier>,
    pub(crate) losses: CacheLosses,
    pub(crate) spill: SpillMarks,
    pub(crate) spill_index: SpillIndex,
    pub(crate) host: OnceLock<Box<dyn CacheHost>>,
    /// The entries that were evicted before their deadline, here or by another replica.
    pub(crate) evictions: Mutex<BTreeMap<Namespace, u64>>,
    /// The number of keys that have entered the eviction queues.
    pub(crate) admitted: AtomicU64,
    meters: Arc<EventualMeters>,
    budget_bytes: u64,
    memory_bytes_max: u64,
    write_back_percent: u64,
    /// Set before the first entry is inserted, so that a store without evictable keys takes no slot locks.
    is_in_use: AtomicBool,
    /// Whether the WAL accepts writes. If not, they go to the committer, which rejects them.
    is_open: AtomicBool,
    /// Whether cache files cannot be written, and none can be deleted either.
    is_disk_full: AtomicBool,
    /// Set before the store closes: every dirty entry is then flushed, however young.
    pub(crate) is_closing: AtomicBool,
}

impl Cache {
    /// Drops all entries from memory, and changes nothing on disk. Only for a store that is closed.
    pub(crate) fn clear_index(&self) {
        for slot in &self.slots {
            *isochrone_ident::lock(slot) = SlotEntries::default();
        }
    }

    pub(crate) fn new(options: &StoreOptions, memory: Arc<MemoryTier>, meters: Arc<EventualMeters>) -> Self {
        Self {
            slots: (0..SLOTS).map(|_| Mutex::default()).collect(),
            usage: UsageTotals::default(),
            files: FileHandles::default(),
            locked_waits: DiskWaits::default(),
            page_misses: PageCacheMisses::default(),
            flush_due: Mutex::default(),
            cursors: ListingCursors::new(),
            damaged: Mutex::default(),
            namespaces: CacheNamespaces::default(),
            pending: PendingQueue::default(),
            policies: ArcSwap::default(),
            memory,
            losses: CacheLosses::default(),
            spill: SpillMarks::default(),
            spill_index: SpillIndex::default(),
            host: OnceLock::new(),
            evictions: Mutex::default(),
            admitted: AtomicU64::new(0),
            meters,
            budget_bytes: options.evictable_bytes_max,
            memory_bytes_max: options.tier_bytes_max(),
            write_back_percent: options.write_back_percent.into(),
            is_in_use: AtomicBool::new(false),
            is_open: AtomicBool::new(true),
            is_disk_full: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
        }
    }

    fn lock(&self, slot: Slot) -> MutexGuard<'_, SlotEntries> {
        let entries = &self.slots[slot.index()];
        entries.try_lock().unwrap_or_else(|_| self.locked_waits.wait_for_lock(|| lock(entries)))
    }

    /// Locks a slot, unless the cache has never had an entry.
    fn lock_if_used(&self, slot: Slot) -> Option<MutexGuard<'_, SlotEntries>> {
        self.is_in_use().then(|| self.lock(slot))
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Acquire)
    }

    /// Runs `change`, which may insert, replace or remove one of a slot's entries.
    fn edit<T>(&self, slot: Slot, change: impl FnOnce(&mut SlotEntries) -> T) -> T {
        if !self.is_in_use() {
            self.is_in_use.store(true, Ordering::Release);
        }
        let mut entries = self.lock(slot);
        let before = entries.usage();
        let result = change(&mut entries);
        if entries.usage().keys != before.keys {
            self.cursors.invalidate(slot);
        }
        self.usage.change(before, entries.usage());
        result
    }

    pub(crate) fn usage(&self) -> CacheUsage {
        self.usage.get()
    }

    pub(crate) fn slot_usage(&self, slot: Slot) -> CacheUsage {
        self.lock_if_used(slot).map(|entries| entries.usage()).unwrap_or_default()
    }

    /// Entries are evicted once [`CacheUsage::resident_bytes`] exceeds this.
    pub(crate) const fn resident_bytes_max(&self) -> u64 {
        self.memory_bytes_max / 4 * 3
    }

    /// The memory for values, whether they are dirty or in the memory tier.
    fn value_bytes_max(&self, usage: &CacheUsage) -> u64 {
        let record_bytes = usage.tombstone_bytes + self.spill_index.memory_bytes();
        self.memory_bytes_max.saturating_sub(usage.resident_bytes() + record_bytes + self.memory.withheld())
    }

    /// The limit of the dirty entries other than large collections.
    fn dirty_bytes_max(&self, usage: &CacheUsage) -> u64 {
        self.value_bytes_max(usage).saturating_sub(usage.collection_bytes) / 100 * self.write_back_percent
    }

    /// A large collection must be in memory to be written, so they may take most of it.
    fn collection_bytes_max(&self, usage: &CacheUsage) -> u64 {
        self.value_bytes_max(usage) / 8 * 7
    }

    fn are_collections_too_large(&self) -> bool {
        let usage = self.usage();
        usage.collection_bytes > self.collection_bytes_max(&usage)
    }

    /// Whether entries must be flushed to admit new ones.
    fn is_memory_low(&self) -> bool {
        let usage = self.usage();
        usage.plain_dirty_bytes() > self.dirty_bytes_max(&usage) / 8 * 7 || usage.collection_bytes > self.collection_bytes_max(&usage)
    }

    /// Takes the cache's memory from the memory tier's budget.
    fn borrow_memory(&self) {
        self.memory.lend(self.usage().memory_bytes() + self.spill_index.memory_bytes());
    }

    /// Sets whether the WAL accepts writes.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// The share of the scarcer budget that is in use. At 1, each new entry evicts another.
    pub(crate) fn fullness(&self) -> f64 {
        let usage = self.usage();
        let share = |used: u64, max: u64| used as f64 / max.max(1) as f64;
        share(usage.cost, self.budget_bytes).max(share(usage.resident_bytes(), self.resident_bytes_max()))
    }

    /// The share that pinned entries take of what they may. The last tenth of the budgets is left to the other entries.
    pub(crate) fn pinned_fullness(&self) -> f64 {
        let usage = self.usage();
        let share = |used: u64, max: u64| used as f64 / (max / 10 * 9).max(1) as f64;
        share(usage.pinned_cost, self.budget_bytes).max(share(usage.pinned_bytes, self.resident_bytes_max()))
    }

    /// Whether a write to the namespace must be rejected if it pins a key.
    pub(crate) fn is_full_for(&self, ns: &Namespace) -> bool {
        self.usage().pinned_cost > 0
            && (self.pinned_fullness() >= 1.0 || self.is_disk_full.load(Ordering::Relaxed))
            && self.evicts_only_expiring(ns)
    }

    /// Whether the last tenth of the budgets has space for more pinned entries.
    pub(crate) fn has_pinned_reserve(&self) -> bool {
        self.host.get().is_some() && self.pinned_fullness() < 10.0 / 9.0 && !self.is_disk_full.load(Ordering::Relaxed)
    }

    pub(crate) fn evicts_only_expiring(&self, ns: &Namespace) -> bool {
        self.policies.load().of(ns.as_str().as_bytes()).evicts_only_expiring
    }

    fn count_eviction(&self, ns: &Namespace) {
        self.meters.evicted.add(1);
        *lock(&self.evictions).entry(ns.clone()).or_default() += 1;
    }

    /// Counts another replica's eviction, if `record` is one that replaces the entry at `held`.
    fn count_if_eviction(&self, entries: &SlotEntries, held: Option<usize>, record: &Record) {
        if let Some(position) = held
            && evicted_through(record).is_some()
            && entries.states()[position].is_live()
            && let Some(ns) = entries.name_at(position).namespace()
        {
            self.count_eviction(&ns);
        }
    }

    pub(crate) fn is_backlogged(&self) -> bool {
        self.is_open.load(Ordering::Relaxed) && self.pending.len() > BACKLOG_MAX
    }

    /// Whether a direct write of these keys and records is accepted.
    pub(crate) fn has_capacity_for<'r>(&self, writes: impl IntoIterator<Item = (&'r Key, &'r Record)>) -> bool {
        let usage = self.usage();
        let mut cost = 0;
        let mut bytes = 0;
        for (key, record) in writes {
            let record_bytes = (key.as_bytes().len() + record.bytes()) as u64;
            cost += record_bytes;
            if !is_large_collection(record) {
                bytes += record_bytes;
            } else if memory_bytes(record) as u64 > self.collection_bytes_max(&usage)
                || usage.collection_bytes > self.value_bytes_max(&usage)
            {
                return false;
            }
        }
        let dirty_bytes_max = self.dirty_bytes_max(&usage);
        cost <= self.budget_bytes / 2
            && dirty_bytes_max > 0
            && bytes <= dirty_bytes_max / 8
            && usage.plain_dirty_bytes() + bytes <= dirty_bytes_max
            && self.is_open.load(Ordering::Relaxed)
            && self.pending.len() < PENDING_MAX
    }

    /// Merges a value into the cached one. It is readable immediately. The caller then queues a [`PendingWrite`].
    ///
    /// Returns `false`, having done nothing, if it needs `layers` to look for a spilled record. They must be locked before the slot.
    pub(crate) fn put(&self, write: DirectWrite<'_>, layers: Option<&RowLayers>) -> bool {
        let DirectWrite { slot, name, record, includes, is_unlogged } = write;
        let mut has_grown = false;
        let is_done = self.edit(slot, |entries| {
            let held = entries.position_of(name);
            let may_be_spilled = |hlc| !replaces(record, Version { hlc, ..record.version });
            let merged = if held.is_none() && self.spill.spilled_through().is_some_and(may_be_spilled) {
                let Some(layers) = layers else { return false };
                let spilled = self.find_spilled(layers.view(None), slot, name).inspect_err(|_| self.losses.record()).ok().flatten();
                let merged = MergedWrite::of(spilled.as_ref(), record);
                // A backlog repeats most evictions, and each would be spilled again.
                let is_known = !is_unlogged && evicted_through(record).is_some() && spilled.as_ref() == Some(&*merged.record);
                (!is_known).then_some(merged)
            } else {
                self.merge_with_held(slot, entries, held, record, includes)
            };
            let Some(MergedWrite { record, has_evicted_edits }) = merged else { return true };
            let before = entries.usage().memory_bytes();
            if held.is_none_or(|position| entries.may_be_in_memory_tier(position)) {
                self.memory.invalidate(name);
            }
            self.count_if_eviction(entries, held, &record);
            let Some(position) = entries.put_dirty(held, name, &record) else { return true };
            let state = entries.state_mut(position);
            state.flags.set(EntryFlags::NEW, true);
            state.flags.set(EntryFlags::UNLOGGED, is_unlogged || has_evicted_edits || state.flags.has(EntryFlags::UNLOGGED));
            has_grown = entries.usage().memory_bytes() > before;
            true
        });
        if has_grown {
            self.borrow_memory();
        }
        is_done
    }

    /// Returns what to store for a write of `record`, or `None` if the entry at `held` includes it.
    fn merge_with_held<'r>(
        &self,
        slot: Slot,
        entries: &mut SlotEntries,
        held: Option<usize>,
        record: &'r Record,
        includes: Option<Version>,
    ) -> Option<MergedWrite<'r>> {
        let Some(position) = held.filter(|position| !entries.has(*position, EntryFlags::DAMAGED)) else {
            return Some(MergedWrite::of(None, record));
        };
        let version = entries.version_at(position);
        if version >= record.version && !is_object_version(version) {
            return None;
        }
        if includes == Some(version) || replaces(record, version) {
            return Some(MergedWrite::of(None, record));
        }
        // A Redis object may lack older writes (R1), or the bytes of its string.
        let held = self.read_at(slot, entries, position).and_then(CachedRecord::into_record);
        Some(MergedWrite::of(held.as_ref(), record)).filter(|merged| Some(&*merged.record) != held.as_ref())
    }
}

/// A value that bypasses the committer.
#[derive(Clone, Copy)]
pub(crate) struct DirectWrite<'a> {
    pub(crate) slot: Slot,
    pub(crate) name: BorrowedName<'a>,
    pub(crate) record: &'a Record,
    /// A version that the record is known to include.
    pub(crate) includes: Option<Version>,
    pub(crate) is_unlogged: bool,
}

struct MergedWrite<'r> {
    record: Cow<'r, Record>,
    /// If so, it is logged even if a peer sent the write (C2).
    has_evicted_edits: bool,
}

impl<'r> MergedWrite<'r> {
    fn of(held: Option<&Record>, record: &'r Record) -> Self {
        let merged = held.and_then(|held| held.clone().merge(record.clone()).ok());
        let has_evicted_edits = held.is_some_and(|held| evicts_edits(held, record) && merged.as_ref() != Some(held));
        Self { record: merged.map_or_else(|| with_own_bytes(record), Cow::Owned), has_evicted_edits }
    }
}

/// Whether the record is a value, and not a tombstone or a counter, set, map or register.
pub(crate) fn is_cacheable(record: &Record) -> bool {
    matches!(record.state, State::Live(_)) || record.as_object().is_some()
}

/// Copies a large value into its own allocation. A client's value is a slice of the connection's read buffer, and would keep all of it
/// alive.
fn with_own_bytes(record: &Record) -> Cow<'_, Record> {
    match &record.state {
        State::Live(live) if live.value.len() > PACKED_BYTES_MAX => {
            let live = Live { value: Bytes::copy_from_slice(&live.value), ..live.clone() };
            Cow::Owned(Record { state: State::Live(live), ..record.clone() })
        }
        _ => Cow::Borrowed(record),
    }
}
