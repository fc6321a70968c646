//! Request counts by cache key, for `cache.min_uses` and for finding popular entries.

use std::sync::atomic::{AtomicU64, Ordering};

/// How many keys are counted at a time. Two that share a slot displace each other.
const PAGES: usize = 65_536;

/// Each slot has a part of the key's hash in its upper 40 bits, and the count in the lower 24.
pub(super) struct UseCounts(Vec<AtomicU64>);

const COUNT: u64 = (1 << 24) - 1;

impl Default for UseCounts {
    fn default() -> Self {
        Self((0..PAGES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl UseCounts {
    /// Counts a use and returns the total. Of two concurrent uses, one may be lost.
    pub(super) fn count(&self, page: u128) -> u64 {
        let place = &self.0[page as usize % PAGES];
        let tag = (page >> 64) as u64 & !COUNT;
        let held = place.load(Ordering::Relaxed);
        let uses = if held & !COUNT == tag { (held & COUNT) + 1 } else { 1 };
        place.store(tag | uses.min(COUNT), Ordering::Relaxed);
        uses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_are_counted_by_key() {
        let uses = UseCounts::default();
        let (page, other) = (7 << 100, 9 << 100);
        assert_eq!((uses.count(page), uses.count(page), uses.count(page)), (1, 2, 3));
        assert_eq!(uses.count(other), 1, "it takes over the slot");
        assert_eq!(uses.count(page), 1);
    }
}
