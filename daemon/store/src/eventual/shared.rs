//! The state shared by readers and the committer.

use std::borrow::Borrow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use isochrone_ident::{SLOTS, Slot, lock};

use super::cache::Cache;
use super::collections::OpenCollections;
use super::digests::StoreDigests;
use super::layers::{RowLayer, RowLayers};
use super::lookup::IoThreads;
use super::memory::MemoryTier;
use super::meters::EventualMeters;
use super::stats::{SlotTotals, Stats};
use super::tables::EventualLedger;
use super::write_set::Changed;
use crate::disk_waits::{DiskWaits, block_only_this_task};
use crate::{Medium, Observer, ReadError, Registrar, StoreOptions, WallClock};

pub(crate) struct EventualShared {
    /// The state after the last commit.
    layers: RwLock<RowLayers>,
    /// The waits of the tables' reads, which hold `layers`.
    pub(crate) table_waits: Arc<DiskWaits>,
    pub(crate) io_threads: IoThreads,
    /// Held during a checkpoint.
    checkpoint_lock: Mutex<()>,
    pub(crate) memory: Arc<MemoryTier>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) collections: OpenCollections,
    pub(crate) digests: StoreDigests,
    /// Called with every change, once it is set.
    pub(crate) observer: OnceLock<Observer>,
    /// The allowed clock skew in milliseconds, and the observer of keys that are evicted that long after their deadline.
    pub(crate) expiry_observer: OnceLock<(u64, Observer)>,
    pub(crate) registrar: OnceLock<Box<dyn Registrar>>,
    pub(crate) meters: Arc<EventualMeters>,
    pub(crate) wall: WallClock,
    pub(crate) medium: Medium,
    /// Set when redb rejects reads after an I/O error.
    pub(crate) reopen_wanted: AtomicBool,
    /// Whether a large record may be stored apart from its version and deadline.
    pub(crate) may_split: AtomicBool,
    /// Whether a large collection may be indexed.
    pub(crate) may_index: AtomicBool,
    /// Whether evictable keys are written to the cache, and not to the tables.
    pub(crate) may_cache: AtomicBool,
    /// Whether to migrate the tables' evictable keys even before the cache is used.
    pub(crate) wants_migration: AtomicBool,
    /// Whether the next commit deletes a cache file, because the strong store lacks disk space.
    pub(crate) wants_disk_space: AtomicBool,
    /// The sequence number up to which the operation log may be trimmed.
    pub(crate) trim_through: AtomicU64,
    pub(crate) queue_bytes: AtomicU64,
    /// A lock-free copy of the value in `stats`, because every write reads it.
    pub(crate) log_bytes: AtomicU64,
    stats: Mutex<Stats>,
    slots: Box<[(AtomicU64, AtomicU64)]>,
}

impl EventualShared {
    pub(crate) fn new(medium: Medium, layers: RowLayers, table_waits: Arc<DiskWaits>, options: &StoreOptions) -> Self {
        let memory = Arc::new(MemoryTier::new(options.tier_bytes_max(), options.seed));
        let meters = Arc::new(EventualMeters::new());
        Self {
            layers: RwLock::new(layers),
            table_waits,
            io_threads: IoThreads::new(options.driver),
            checkpoint_lock: Mutex::new(()),
            cache: Arc::new(Cache::new(options, Arc::clone(&memory), Arc::clone(&meters))),
            memory,
            collections: OpenCollections::default(),
            digests: StoreDigests::new(),
            observer: OnceLock::new(),
            expiry_observer: OnceLock::new(),
            registrar: OnceLock::new(),
            meters,
            wall: Arc::clone(&options.wall),
            medium,
            reopen_wanted: AtomicBool::new(false),
            may_split: AtomicBool::new(true),
            may_index: AtomicBool::new(true),
            may_cache: AtomicBool::new(true),
            wants_migration: AtomicBool::new(false),
            wants_disk_space: AtomicBool::new(false),
            trim_through: AtomicU64::new(0),
            queue_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            stats: Mutex::default(),
            slots: (0..SLOTS).map(|_| (AtomicU64::new(0), AtomicU64::new(0))).collect(),
        }
    }

    /// Runs `read` on the state after the last commit.
    ///
    /// After an I/O error, redb rejects every read until the tables are reopened. A checkpoint that hits the error reopens them, so a
    /// failed read waits for the running checkpoint and retries once.
    pub(crate) fn read<T>(&self, read: impl Fn(&RowLayers) -> Result<T, ReadError>) -> Result<T, ReadError> {
        match read(&self.layers()) {
            Err(ReadError::Disk(_)) => {
                drop(block_only_this_task(|| self.checkpoint_lock()));
                read(&self.layers())
            }
            result => result,
        }
    }

    pub(crate) fn layers(&self) -> RwLockReadGuard<'_, RowLayers> {
        // A reader queues behind a writer, which may be waiting for a read from the disk.
        let wait = |_| self.table_waits.wait_for_lock(|| self.layers.read().unwrap_or_else(PoisonError::into_inner));
        self.layers.try_read().unwrap_or_else(wait)
    }

    /// Locks the layers, blocking readers.
    pub(crate) fn layers_mut(&self) -> RwLockWriteGuard<'_, RowLayers> {
        self.layers.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock that a checkpoint holds while it runs.
    pub(crate) fn checkpoint_lock(&self) -> MutexGuard<'_, ()> {
        lock(&self.checkpoint_lock)
    }

    /// Makes a commit of the `touched` keys visible, in the order that prevents stale cache fills (see [`super::memory`]). `change` moves
    /// its rows into the layers.
    pub(crate) fn make_visible<B: Borrow<RowLayer>>(&self, touched: &[Changed], batch: B, change: impl FnOnce(&mut RowLayers, B)) {
        self.memory.begin(touched);
        let mut layers = self.layers_mut();
        self.collections.save_pages(&layers, batch.borrow());
        change(&mut layers, batch);
        drop(layers);
        self.memory.end(touched);
    }

    /// Publishes the last commit's totals to the statistics and metrics.
    pub(crate) fn publish(&self, ledger: &EventualLedger, syncs: u64, changed: impl Iterator<Item = (Slot, SlotTotals)>) {
        for (slot, totals) in changed {
            let (keys, bytes) = &self.slots[slot.index()];
            keys.store(totals.keys, Ordering::Relaxed);
            bytes.store(totals.bytes, Ordering::Relaxed);
        }
        let stats = Stats {
            keys: ledger.keys,
            bytes: ledger.bytes,
            evictable_keys: ledger.evictable_keys,
            evictable_bytes: ledger.evictable_bytes,
            log_entries: ledger.log_entries,
            log_bytes: ledger.log_bytes,
            last_sequence: isochrone_replica::Sequence(ledger.last_sequence),
            answers: ledger.answers,
            answers_bytes: ledger.answers_bytes,
            syncs,
            ..Stats::default()
        };
        self.log_bytes.store(stats.log_bytes, Ordering::Relaxed);
        *lock(&self.stats) = stats;
    }

    pub(crate) fn update_meters(&self) {
        self.meters.update(&self.stats(), self.queue_bytes.load(Ordering::Relaxed));
    }

    pub(crate) fn stats(&self) -> Stats {
        let stats = *lock(&self.stats);
        let cached = self.cache.usage();
        Stats {
            keys: stats.keys + cached.keys,
            bytes: stats.bytes + cached.cost,
            evictable_keys: stats.evictable_keys + cached.keys,
            evictable_bytes: stats.evictable_bytes + cached.cost,
            memory_bytes: self.memory.bytes() + cached.memory_bytes(),
            unwritten_bytes: cached.unwritten_cost,
            corrupt: self.meters.corrupt.count(),
            evicted: self.meters.evicted.count(),
            refused_full: self.meters.refused_full.count(),
            ..stats
        }
    }

    pub(crate) fn slot_totals(&self, slot: Slot) -> SlotTotals {
        let (keys, bytes) = &self.slots[slot.index()];
        let cached = self.cache.slot_usage(slot);
        SlotTotals { keys: keys.load(Ordering::Relaxed) + cached.keys, bytes: bytes.load(Ordering::Relaxed) + cached.cost }
    }
}
