//! Request counts by cache key, for `cache.min_uses` and for finding popular entries.

use std::sync::atomic::{AtomicU64, Ordering};

/// How many keys are counted at a time. Two that share a slot displace each other.
const SLOTS: usize = 65_536;

/// Each slot has a part of the key's hash in its upper 40 bits, and the count in the lower 24.
pub(super) struct UseCounts(Vec<AtomicU64>);

const COUNT: u64 = (1 << 24) - 1;

impl Default for UseCounts {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl UseCounts {
    /// Counts a use and returns the total. Of two concurrent uses, one may be lost.
    pub(super) fn count(&self, hash: u128) -> u64 {
        let slot = &self.0[hash as usize % SLOTS];
        let tag = (hash >> 64) as u64 & !COUNT;
        let stored = slot.load(Ordering::Relaxed);
        let uses = if stored & !COUNT == tag { (stored & COUNT) + 1 } else { 1 };
        slot.store(tag | uses.min(COUNT), Ordering::Relaxed);
        uses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_are_counted_by_key() {
        let uses = UseCounts::default();
        let (hash, other) = (7 << 100, 9 << 100);
        assert_eq!((uses.count(hash), uses.count(hash), uses.count(hash)), (1, 2, 3));
        assert_eq!(uses.count(other), 1, "it takes over the slot");
        assert_eq!(uses.count(hash), 1);
    }
}
