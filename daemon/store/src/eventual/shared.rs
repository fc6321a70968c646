//! What readers and the committer share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use isochrone_ident::{SLOTS, Slot, lock};

use super::digests::StoreDigests;
use super::layers::RowLayers;
use super::memory::MemoryTier;
use super::meters::EventualMeters;
use super::tables::EventualLedger;
use super::words::{Changed, SlotTotals, Stats};
use super::write_back::WriteBack;
use crate::{Medium, Observer, ReadError, WallClock};

pub(crate) struct EventualShared {
    /// What the last commit left.
    layers: RwLock<RowLayers>,
    /// Held while the tables take over a round of the log.
    turn: Mutex<()>,
    pub(crate) memory: MemoryTier,
    pub(crate) write_back: WriteBack,
    pub(crate) digests: StoreDigests,
    /// Told of every change, once there is somebody to tell.
    pub(crate) observer: OnceLock<Observer>,
    pub(crate) meters: EventualMeters,
    pub(crate) wall: WallClock,
    pub(crate) medium: Medium,
    /// The engine refuses to read since an error of the disk.
    pub(crate) reopen_wanted: AtomicBool,
    /// Whether the write-ahead log may hold patches.
    pub(crate) may_patch: AtomicBool,
    /// Up to where the log may be trimmed.
    pub(crate) trim_through: AtomicU64,
    pub(crate) queue_bytes: AtomicU64,
    /// As in `stats`; asked for with every write.
    pub(crate) log_bytes: AtomicU64,
    stats: Mutex<Stats>,
    slots: Box<[(AtomicU64, AtomicU64)]>,
}

impl EventualShared {
    pub(crate) fn new(medium: Medium, layers: RowLayers, (memory, write_back): (MemoryTier, WriteBack), wall: WallClock) -> Self {
        Self {
            layers: RwLock::new(layers),
            turn: Mutex::new(()),
            memory,
            write_back,
            digests: StoreDigests::new(),
            observer: OnceLock::new(),
            meters: EventualMeters::new(),
            wall,
            medium,
            reopen_wanted: AtomicBool::new(false),
            may_patch: AtomicBool::new(true),
            trim_through: AtomicU64::new(0),
            queue_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            stats: Mutex::default(),
            slots: (0..SLOTS).map(|_| (AtomicU64::new(0), AtomicU64::new(0))).collect(),
        }
    }

    /// Reads what the last commit left. After an error of the disk the engine refuses every read until its tables are opened again. Whoever brings them up does that when it
    /// meets the error: so a reader who meets one waits for that to end, and tries once more.
    pub(crate) fn read<T>(&self, read: impl Fn(&RowLayers) -> Result<T, ReadError>) -> Result<T, ReadError> {
        match read(&self.layers()) {
            Err(ReadError::Disk(_)) => {
                drop(self.turn());
                read(&self.layers())
            }
            result => result,
        }
    }

    pub(crate) fn layers(&self) -> RwLockReadGuard<'_, RowLayers> {
        self.layers.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps readers out.
    pub(crate) fn layers_mut(&self) -> RwLockWriteGuard<'_, RowLayers> {
        self.layers.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The tables' turn to take something over begins.
    pub(crate) fn turn(&self) -> MutexGuard<'_, ()> {
        lock(&self.turn)
    }

    /// Makes a change visible that has touched these keys, in the order that keeps stale copies out of memory: see [`super::memory`].
    pub(crate) fn show(&self, touched: &[Changed], change: impl FnOnce(&mut RowLayers)) {
        self.write_back.begin(touched);
        self.memory.begin(touched);
        change(&mut self.layers_mut());
        self.memory.end(touched);
        self.write_back.end(touched);
    }

    /// Shows what the last commit left.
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
        self.meters.show(&self.stats(), self.queue_bytes.load(Ordering::Relaxed));
    }

    pub(crate) fn stats(&self) -> Stats {
        let stats = *lock(&self.stats);
        let unwritten = self.write_back.totals();
        Stats {
            keys: stats.keys + unwritten.keys,
            bytes: stats.bytes + unwritten.bytes,
            evictable_keys: stats.evictable_keys + unwritten.keys,
            evictable_bytes: stats.evictable_bytes + unwritten.bytes,
            memory_bytes: self.memory.bytes() + unwritten.bytes,
            unwritten_bytes: unwritten.bytes,
            corrupt: self.meters.corrupt.count(),
            evicted: self.meters.evicted.count(),
            refused_full: self.meters.refused_full.count(),
            ..stats
        }
    }

    pub(crate) fn slot_totals(&self, slot: Slot) -> SlotTotals {
        let (keys, bytes) = &self.slots[slot.index()];
        let unwritten = self.write_back.slot_totals(slot);
        SlotTotals { keys: keys.load(Ordering::Relaxed) + unwritten.keys, bytes: bytes.load(Ordering::Relaxed) + unwritten.bytes }
    }
}
