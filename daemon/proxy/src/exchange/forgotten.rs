//! Which pages were forgotten lately: an answer that was on its way then is not stored.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use isochrone_ident::lock;

/// Pages share a set by a part of their hash. All sets take half a MiB.
const SETS: usize = 4096;
const PAGES_PER_SET: usize = 7;

/// How many times pages have been forgotten, all together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ForgetCount(u64);

#[derive(Default)]
struct ForgottenSet {
    /// The upper half of a page's hash, odd so that none is that of a free place, and when it was last forgotten.
    pages: [(u64, ForgetCount); PAGES_PER_SET],
    /// The latest of those that had to make room. It holds for every page of the set: too much, never too little.
    displaced: ForgetCount,
}

/// Tells pages apart, so that a URL that is posted to all the time keeps no other one out of the cache.
#[derive(Default)]
pub(super) struct ForgottenPages {
    count: AtomicU64,
    /// Made when the first page is forgotten.
    sets: OnceLock<Vec<Mutex<ForgottenSet>>>,
}

const fn place_of(page: u128) -> (usize, u64) {
    (page as usize % SETS, (page >> 64) as u64 | 1)
}

impl ForgottenPages {
    pub(super) fn count(&self) -> ForgetCount {
        ForgetCount(self.count.load(Ordering::Acquire))
    }

    pub(super) fn note(&self, page: u128) {
        let (set, name) = place_of(page);
        let mut set = lock(&self.sets.get_or_init(|| (0..SETS).map(|_| Mutex::default()).collect())[set]);
        let now = ForgetCount(self.count.fetch_add(1, Ordering::AcqRel) + 1);
        let ForgottenSet { pages, displaced } = &mut *set;
        let Some(place) = pages.iter_mut().min_by_key(|(held, when)| (*held != name, *when)) else { return };
        let (held, when) = std::mem::replace(place, (name, now));
        if held != name {
            *displaced = when;
        }
    }

    /// Whether that page may have been forgotten after the count was taken.
    pub(super) fn has_since(&self, page: u128, count: ForgetCount) -> bool {
        let Some(sets) = self.sets.get().filter(|_| self.count() > count) else { return false };
        let (set, name) = place_of(page);
        let set = lock(&sets[set]);
        set.displaced > count || set.pages.iter().any(|&(held, when)| held == name && when > count)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_page_is_missed_and_none_is_mistaken_while_its_set_has_room(
            before in prop::collection::vec(0..12_u128, 0..30),
            since in prop::collection::vec(0..12_u128, 0..30),
        ) {
            let (forgotten, in_one_set) = (ForgottenPages::default(), |name: u128| name << 65 | 5);
            before.iter().for_each(|&name| forgotten.note(in_one_set(name)));
            let count = forgotten.count();
            since.iter().for_each(|&name| forgotten.note(in_one_set(name)));
            let since = BTreeSet::from_iter(since);
            for name in 0..12 {
                prop_assert_eq!(forgotten.has_since(in_one_set(name), count), since.contains(&name) || since.len() > PAGES_PER_SET);
                prop_assert!(!forgotten.has_since(in_one_set(name) + 1, count));
            }
        }
    }
}
