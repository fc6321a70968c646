//! Which URLs were invalidated recently, so that a response that was in flight at the time is not stored.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use isochrone_ident::lock;

/// URLs share a set by a part of their hash. All sets take half a MiB.
const SETS: usize = 4096;
const URLS_PER_SET: usize = 7;
/// The words of a [`UrlFilter`]: half a MiB.
const FILTER_WORDS: usize = 1 << 16;

/// How many invalidations there have been.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InvalidationCount(u64);

#[derive(Default)]
struct InvalidationSet {
    /// The upper half of a URL's hash, made odd so that zero is a free slot, and its last invalidation.
    urls: [(u64, InvalidationCount); URLS_PER_SET],
    /// The latest invalidation that was displaced. It counts for every URL of the set.
    displaced: InvalidationCount,
}

/// The table tells URLs apart, so that constant POSTs to one do not keep another out of the cache.
#[derive(Default)]
pub(super) struct Invalidations {
    count: AtomicU64,
    /// Allocated at the first invalidation.
    sets: OnceLock<Vec<Mutex<InvalidationSet>>>,
}

const fn set_and_tag(url: u128) -> (usize, u64) {
    (url as usize % SETS, (url >> 64) as u64 | 1)
}

impl Invalidations {
    pub(super) fn count(&self) -> InvalidationCount {
        InvalidationCount(self.count.load(Ordering::Acquire))
    }

    pub(super) fn record(&self, url: u128) {
        let (set, tag) = set_and_tag(url);
        let mut set = lock(&self.sets.get_or_init(|| (0..SETS).map(|_| Mutex::default()).collect())[set]);
        let now = InvalidationCount(self.count.fetch_add(1, Ordering::AcqRel) + 1);
        let InvalidationSet { urls, displaced } = &mut *set;
        let Some(slot) = urls.iter_mut().min_by_key(|(held, when)| (*held != tag, *when)) else { return };
        let (held, when) = std::mem::replace(slot, (tag, now));
        if held != tag {
            *displaced = when;
        }
    }

    /// Whether a URL may have been invalidated after the count was taken.
    pub(super) fn has_since(&self, url: u128, count: InvalidationCount) -> bool {
        let Some(sets) = self.sets.get().filter(|_| self.count() > count) else { return false };
        let (set, tag) = set_and_tag(url);
        let set = lock(&sets[set]);
        set.displaced > count || set.urls.iter().any(|&(held, when)| held == tag && when > count)
    }
}

/// A Bloom filter of URL hashes. It never misses a URL that was inserted.
#[derive(Default)]
pub(super) struct UrlFilter(OnceLock<Vec<AtomicU64>>);

const fn word_and_bits(url: u128) -> (usize, u64) {
    (url as usize % FILTER_WORDS, 1 << ((url >> 64) % 64) | 1 << ((url >> 72) % 64))
}

impl UrlFilter {
    pub(super) fn insert(&self, url: u128) {
        let (word, bits) = word_and_bits(url);
        self.0.get_or_init(|| (0..FILTER_WORDS).map(|_| AtomicU64::new(0)).collect())[word].fetch_or(bits, Ordering::SeqCst);
    }

    pub(super) fn may_contain(&self, url: u128) -> bool {
        let (word, bits) = word_and_bits(url);
        self.0.get().is_some_and(|words| words[word].load(Ordering::SeqCst) & bits == bits)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_url_is_missed_and_there_is_no_false_positive_until_its_set_is_full(
            before in prop::collection::vec(0..12_u128, 0..30),
            since in prop::collection::vec(0..12_u128, 0..30),
        ) {
            let (invalidated, in_one_set) = (Invalidations::default(), |name: u128| name << 65 | 5);
            before.iter().for_each(|&name| invalidated.record(in_one_set(name)));
            let count = invalidated.count();
            since.iter().for_each(|&name| invalidated.record(in_one_set(name)));
            let since = BTreeSet::from_iter(since);
            for name in 0..12 {
                prop_assert_eq!(invalidated.has_since(in_one_set(name), count), since.contains(&name) || since.len() > URLS_PER_SET);
                prop_assert!(!invalidated.has_since(in_one_set(name) + 1, count));
            }
        }
    }
}
