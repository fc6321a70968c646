//! How often a page was asked for, where only what is asked for again is stored.

use std::sync::atomic::{AtomicU64, Ordering};

/// Pages that are counted at a time; two that share a place drive each other out.
const PAGES: usize = 65_536;

/// Counts of pages: which page in the upper 40 bits, how often in the lower 24.
pub(super) struct PageUses(Vec<AtomicU64>);

const COUNT: u64 = (1 << 24) - 1;

impl Default for PageUses {
    fn default() -> Self {
        Self((0..PAGES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl PageUses {
    /// Counts one more use of a page, and tells how many that makes. A use that is counted at the same moment by somebody else may be lost.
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
    fn uses_are_counted_by_page() {
        let uses = PageUses::default();
        let (page, other) = (7 << 100, 9 << 100);
        assert_eq!((uses.count(page), uses.count(page), uses.count(page)), (1, 2, 3));
        assert_eq!(uses.count(other), 1, "it takes the place");
        assert_eq!(uses.count(page), 1);
    }
}
