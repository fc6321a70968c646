//! The records that a cache keeps only for an absent member (C11): tombstones, and writes of keys that it does not replicate.
//!
//! ```text
//!   in memory ──it is full──> spilled: a row of the `facts` table ──past their bound──> forgotten: a few bits in a filter
//!       └──────────────────────────────┴── settled ──> collected
//! ```

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_ident::{Hlc, lock};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::eventual::memory::BorrowedName;

/// The filter has 4 MiB. With four million keys in it, 2 % of all others match too.
const FILTER_WORDS: usize = 1 << 19;

/// The times up to which records have left memory in each way. Raise one before they do.
#[derive(Default)]
pub(crate) struct SpillMarks {
    collected: AtomicU64,
    spilled: AtomicU64,
    forgotten: AtomicU64,
    /// A Bloom filter of the forgotten keys. It is empty after a start, and then matches all keys.
    filter: Mutex<Vec<u64>>,
}

/// The words and masks of a key in the filter.
fn filter_bits(name: BorrowedName<'_>) -> [(usize, u64); 4] {
    let hash = xxh3_128_with_seed(name.key, xxh3_64(name.ns));
    [0, 32, 64, 96].map(|shift| ((hash >> shift >> 6) as usize % FILTER_WORDS, 1 << ((hash >> shift) % 64)))
}

impl SpillMarks {
    pub(crate) fn collected_through(&self) -> Hlc {
        Hlc(self.collected.load(Ordering::Acquire))
    }

    pub(crate) fn collect_through(&self, time: Hlc) {
        self.collected.fetch_max(time.0, Ordering::AcqRel);
        let mut filter = lock(&self.filter);
        if self.forgotten_through().is_none() {
            *filter = Vec::new();
        }
    }

    fn unless_collected(&self, mark: &AtomicU64) -> Option<Hlc> {
        Some(Hlc(mark.load(Ordering::Acquire))).filter(|time| *time > self.collected_through())
    }

    pub(crate) fn spilled_through(&self) -> Option<Hlc> {
        self.unless_collected(&self.spilled)
    }

    pub(crate) fn spill_through(&self, time: Hlc) {
        self.spilled.fetch_max(time.0, Ordering::AcqRel);
    }

    pub(crate) fn forgotten_through(&self) -> Option<Hlc> {
        self.unless_collected(&self.forgotten)
    }

    pub(crate) fn forget(&self, name: BorrowedName<'_>, time: Hlc) {
        let mut filter = lock(&self.filter);
        if time <= self.collected_through() {
            return;
        } else if self.forgotten_through().is_none() {
            tracing::warn!(
                "the cache's tombstones for an absent member exceed `replication.hint_bytes_max` or the disk; its return will evict keys"
            );
            *filter = vec![0; FILTER_WORDS];
        }
        self.forgotten.fetch_max(time.0, Ordering::AcqRel);
        for (index, mask) in filter_bits(name) {
            if let Some(word) = filter.get_mut(index) {
                *word |= mask;
            }
        }
    }

    pub(crate) fn forget_all_through(&self, time: Hlc) {
        let mut filter = lock(&self.filter);
        *filter = Vec::new();
        self.forgotten.fetch_max(time.0, Ordering::AcqRel);
    }

    pub(crate) fn may_have_forgotten(&self, name: BorrowedName<'_>) -> bool {
        let filter = lock(&self.filter);
        filter_bits(name).into_iter().all(|(index, mask)| filter.get(index).is_none_or(|word| word & mask != 0))
    }
}
