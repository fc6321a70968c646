//! The size of the cache's entries.

use std::sync::atomic::{AtomicU64, Ordering};

/// The size of some entries. A *cost* counts against the budget of evictable data, and the other sizes are memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CacheUsage {
    pub(crate) keys: u64,
    pub(crate) cost: u64,
    /// The part of `cost` that is not on disk.
    pub(crate) unwritten_cost: u64,
    /// The memory of flushed entries.
    pub(crate) index_bytes: u64,
    /// The memory of the entries that a flush would shrink.
    pub(crate) dirty_bytes: u64,
    /// The memory of the entries that are never flushed.
    pub(crate) memory_only_bytes: u64,
    /// The parts of `cost` and of [`Self::resident_bytes`] that cannot be evicted.
    pub(crate) pinned_cost: u64,
    pub(crate) pinned_bytes: u64,
    /// The part of `keys` that is tombstones.
    pub(crate) tombstones: u64,
    /// The memory of tombstones. They count against no budget, and are in none of the other sizes.
    pub(crate) tombstone_bytes: u64,
    /// The part of `cost` that other replicas are expected to evict.
    pub(crate) condemned_cost: u64,
    /// The part of `cost` that strings without their bytes take.
    pub(crate) remote_cost: u64,
    /// The part of `dirty_bytes` that large collections take.
    pub(crate) collection_bytes: u64,
}

impl CacheUsage {
    pub(crate) const fn live_keys(&self) -> u64 {
        self.keys.saturating_sub(self.tombstones)
    }

    /// The memory that only eviction frees.
    pub(crate) const fn resident_bytes(&self) -> u64 {
        self.index_bytes + self.memory_only_bytes
    }

    /// The memory of the dirty entries other than large collections.
    pub(super) const fn plain_dirty_bytes(&self) -> u64 {
        self.dirty_bytes.saturating_sub(self.collection_bytes)
    }

    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.resident_bytes() + self.dirty_bytes + self.tombstone_bytes
    }

    const fn fields(self) -> [u64; 13] {
        let Self {
            keys,
            cost,
            unwritten_cost,
            index_bytes,
            dirty_bytes,
            memory_only_bytes,
            pinned_cost,
            pinned_bytes,
            tombstones,
            tombstone_bytes,
            condemned_cost,
            remote_cost,
            collection_bytes,
        } = self;
        [
            keys,
            cost,
            unwritten_cost,
            index_bytes,
            dirty_bytes,
            memory_only_bytes,
            pinned_cost,
            pinned_bytes,
            tombstones,
            tombstone_bytes,
            condemned_cost,
            remote_cost,
            collection_bytes,
        ]
    }
}

/// The sum of all slots' usage.
#[derive(Default)]
pub(super) struct UsageTotals([AtomicU64; 13]);

impl UsageTotals {
    pub(super) fn get(&self) -> CacheUsage {
        let [
            keys,
            cost,
            unwritten_cost,
            index_bytes,
            dirty_bytes,
            memory_only_bytes,
            pinned_cost,
            pinned_bytes,
            tombstones,
            tombstone_bytes,
            condemned_cost,
            remote_cost,
            collection_bytes,
        ] = self.0.each_ref().map(|total| total.load(Ordering::Relaxed));
        CacheUsage {
            keys,
            cost,
            unwritten_cost,
            index_bytes,
            dirty_bytes,
            memory_only_bytes,
            pinned_cost,
            pinned_bytes,
            tombstones,
            tombstone_bytes,
            condemned_cost,
            remote_cost,
            collection_bytes,
        }
    }

    /// Call this under the slot's lock, so that no total falls below zero.
    pub(super) fn change(&self, before: CacheUsage, after: CacheUsage) {
        for ((total, before), after) in self.0.iter().zip(before.fields()).zip(after.fields()) {
            if before != after {
                total.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }
}
