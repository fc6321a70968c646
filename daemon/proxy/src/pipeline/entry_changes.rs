//! Counts the changes of cache entries, so that each thread can keep its popular ones without going through the shared index.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::cache::{Cache, PackedObject};
use crate::route::CacheKey;

/// Keys share these counters by a part of their hash.
const COUNTERS: usize = 16_384;
/// The slots of a thread's table. Two keys that share one displace each other.
const SLOTS: usize = 2048;
/// The first hit in each tick and one in this many go through the index, so that the entry is not evicted as unused.
const INDEX_EVERY: u32 = 64;

/// How many caches this process has had.
static CACHES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static RECENT: RefCell<Vec<Option<RecentEntry>>> = RefCell::new((0..SLOTS).map(|_| None).collect());
}

/// The only variant under a key, as a thread last found it. Whether a request may share it is checked separately.
struct RecentEntry {
    cache: u64,
    changes: u32,
    hits_left: u32,
    /// Weak, because the cache may need the memory.
    entry: Weak<PackedObject>,
}

/// The change counters of one cache.
pub(super) struct EntryChanges {
    cache: u64,
    counters: Vec<AtomicU32>,
}

impl Default for EntryChanges {
    fn default() -> Self {
        Self { cache: CACHES.fetch_add(1, Ordering::Relaxed), counters: (0..COUNTERS).map(|_| AtomicU32::new(0)).collect() }
    }
}

impl EntryChanges {
    /// Call after the entries under a key have changed.
    pub(super) fn record(&self, key: u128) {
        self.counter(key).fetch_add(1, Ordering::Release);
    }

    /// Calls `select` with the unpurged variants in memory under a key, if there are any.
    pub(super) fn find<T>(&self, cache: &Cache, key: &CacheKey, select: impl FnOnce(&[Arc<PackedObject>]) -> Option<T>) -> Option<T> {
        let changes = self.counter(key.hash).load(Ordering::Acquire).wrapping_add(cache.tick() as u32);
        RECENT.with_borrow_mut(|slots| {
            let slot = &mut slots[(key.hash >> 64) as usize % SLOTS];
            if let Some(recent) =
                slot.as_mut().filter(|recent| (recent.cache, recent.changes) == (self.cache, changes) && recent.hits_left > 0)
                && let Some(entry) = recent.entry.upgrade().filter(|entry| entry.is_of(key))
                && (entry.checked() >= cache.epoch() || cache.passes(&entry))
            {
                recent.hits_left -= 1;
                return select(&[entry]);
            }
            let cached = cache.packed_if_present(key)?;
            if let [entry] = cached.variants() {
                *slot = Some(RecentEntry { cache: self.cache, changes, hits_left: INDEX_EVERY, entry: Arc::downgrade(entry) });
            }
            select(cached.variants())
        })
    }

    fn counter(&self, key: u128) -> &AtomicU32 {
        &self.counters[key as usize % COUNTERS]
    }
}
