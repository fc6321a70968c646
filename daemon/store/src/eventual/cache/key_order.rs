//! Lists the entries of all slots in key order.
//!
//! A page is a merge of 4,096 sorted slots. Searching all of them for the start of the page takes milliseconds. A cursor
//! therefore remembers each slot's first key, and the next page searches only the slots that have changed. Cursors never affect the result.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_ident::{Key, Kind, Namespace, SLOTS, Slot, lock};

use super::Cache;
use crate::eventual::cached_read::{PREFETCH_KEYS, PrefetchList};
use crate::eventual::memory::BorrowedName;

/// Each takes about 230 KiB.
const CURSORS_MAX: usize = 8;

/// A slot's first key from some point on. The default is that of a slot that has never had a value.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SlotHead {
    key: Option<Key>,
    position: usize,
    generation: u64,
}

struct ListingCursor {
    ns: Namespace,
    kind: Kind,
    /// The heads are the first keys that are not less than this.
    from: Vec<u8>,
    heads: Vec<SlotHead>,
}

/// The cursors of the latest listings.
pub(super) struct ListingCursors {
    oldest_first: Mutex<VecDeque<ListingCursor>>,
    /// For each slot, the number of insertions and removals.
    generations: Box<[AtomicU64]>,
}

impl ListingCursors {
    pub(super) fn new() -> Self {
        Self { oldest_first: Mutex::default(), generations: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Call this under the slot's lock when a key is inserted or removed.
    pub(super) fn invalidate(&self, slot: Slot) {
        self.generations[slot.index()].fetch_add(1, Ordering::Release);
    }

    fn generation(&self, slot: Slot) -> u64 {
        self.generations[slot.index()].load(Ordering::Acquire)
    }

    /// Takes the heads of the nearest cursor that is not beyond `from`.
    fn take(&self, ns: &Namespace, kind: Kind, from: &[u8]) -> Option<Vec<SlotHead>> {
        let mut cursors = lock(&self.oldest_first);
        let usable = cursors.iter().enumerate().filter(|(_, cursor)| cursor.ns == *ns && cursor.kind == kind && *cursor.from <= *from);
        let (nearest, _) = usable.max_by_key(|(_, cursor)| &cursor.from)?;
        Some(cursors.remove(nearest)?.heads)
    }

    fn keep(&self, cursor: ListingCursor) {
        let keys = cursor.heads.iter().filter_map(|head| head.key.as_ref());
        if keys.map(|key| key.as_bytes().len()).sum::<usize>() > crate::internal::PAGE_KEY_BYTES_MAX {
            return;
        }
        let mut cursors = lock(&self.oldest_first);
        if cursors.len() == CURSORS_MAX {
            cursors.pop_front();
        }
        cursors.push_back(cursor);
    }
}

impl Cache {
    /// Returns the first `count_max` keys that start with `prefix` and come after `after`, in order, with their slots. `after` must not be
    /// less than `prefix`.
    pub(crate) fn keys(&self, ns: &Namespace, kind: Kind, prefix: &[u8], after: Option<&[u8]>, count_max: usize) -> Vec<(Key, Slot)> {
        if !self.namespaces.get(ns).has_entries {
            return Vec::new();
        }
        let from = after.map_or_else(|| prefix.to_vec(), successor);
        let mut heads = self.cursors.take(ns, kind, &from).unwrap_or_else(|| vec![SlotHead::default(); SLOTS.into()]);
        for (slot, head) in Slot::all().zip(&mut heads) {
            if head.generation != self.cursors.generation(slot) || head.key.as_ref().is_some_and(|key| *key.as_bytes() < *from) {
                *head = self.advance(slot, head, (ns, kind), &from);
            }
        }
        let mut first: Vec<_> = Slot::all().zip(&heads).filter_map(|(slot, head)| Some((head.key.as_ref()?.as_bytes(), slot))).collect();
        if first.len() > count_max {
            first.select_nth_unstable(count_max);
            first.truncate(count_max);
        }
        for some in first.chunks(PREFETCH_KEYS) {
            let positions: PrefetchList<_> = some.iter().map(|(_, slot)| (*slot, heads[slot.index()].position)).collect();
            self.prefetch_with(&positions, |_, position| Some(*position));
            self.prefetch_with(&positions, |_, position| Some(position + 1));
        }
        let mut next: BinaryHeap<_> = first.into_iter().map(|(_, slot)| Reverse((heads[slot.index()].clone(), slot))).collect();
        let mut keys = Vec::new();
        while keys.len() < count_max
            && let Some(Reverse((head, slot))) = next.pop()
        {
            if let Some(key) = head.key.clone().filter(|key| key.as_bytes().starts_with(prefix)) {
                next.push(Reverse((self.advance(slot, &head, (ns, kind), &successor(key.as_bytes())), slot)));
                keys.push((key, slot));
            }
        }
        self.cursors.keep(ListingCursor { ns: ns.clone(), kind, from, heads });
        keys
    }

    /// Returns the slot's first key that is not less than `from`. `head` is less than that, unless the slot has changed since.
    fn advance(&self, slot: Slot, head: &SlotHead, (ns, kind): (&Namespace, Kind), from: &[u8]) -> SlotHead {
        let mut entries = self.lock(slot);
        let from = BorrowedName::new(ns, kind, from);
        let generation = self.cursors.generation(slot);
        let next = head.position + 1;
        let is_adjacent = head.generation == generation && (next >= entries.len() || entries.name_at(next) >= from);
        let position = if is_adjacent { next } else { entries.partition_point(|name| name < from) };
        let name = (position < entries.len()).then(|| entries.name_at(position));
        let key = name.and_then(|name| Key::long(name.key_in(ns, kind)?).ok());
        SlotHead { key, position, generation }
    }
}

/// The least byte string that is greater than `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use isochrone_ident::{Version, WallMicros};
    use isochrone_replica::{Live, Record};
    use proptest::prelude::*;

    use super::*;
    use crate::eventual::cache::DirectWrite;
    use crate::eventual::memory::MemoryTier;
    use crate::eventual::meters::EventualMeters;
    use crate::{Driver, StoreOptions};

    #[derive(Debug, Clone)]
    enum Step {
        Put,
        Remove,
        /// The prefix is the first bytes of the step's key.
        List {
            prefix_bytes: usize,
            is_after_key: bool,
            count: usize,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let list = (0..2_usize, any::<bool>(), 1..8_usize);
        let list = list.prop_map(|(prefix_bytes, is_after_key, count)| Step::List { prefix_bytes, is_after_key, count });
        prop_oneof![2 => Just(Step::Put), 1 => Just(Step::Remove), 2 => list]
    }

    proptest! {
        #[test]
        fn a_page_is_the_same_whatever_was_listed_before(
            steps in prop::collection::vec((0..2_usize, prop::collection::vec(0..3_u8, 1..4), step()), 0..150),
        ) {
            let options = StoreOptions::new(Driver::Thread, Arc::new(|| WallMicros(0)), Arc::new(|_| ()));
            let cache = Cache::new(&options, MemoryTier::new(1 << 20, 1).into(), EventualMeters::new().into());
            let mut models = ["one", "other"].map(|name| (Namespace::new(name).expect("a name"), BTreeSet::new()));
            let record = Record::live(Version::default(), Live { value: "v".into(), content_type: None, expires_at: None });
            for (model, key, step) in steps {
                let ((ns, model), slot) = (&mut models[model], Slot::of_hash(xxhash_rust::xxh3::xxh3_64(&key) % 5));
                let (name, listed) = (BorrowedName::new(ns, Kind::Value, &key), (Key::from_slice(&key).expect("a key"), slot));
                match step {
                    Step::Put => {
                        cache.namespaces.record_entry(ns);
                        cache.put(DirectWrite { slot, name, record: &record, includes: None, is_unlogged: false }, None);
                        model.insert(listed);
                    }
                    Step::Remove => {
                        cache.edit(slot, |entries| entries.position_of(name).map(|position| entries.remove(position)));
                        model.remove(&listed);
                    }
                    Step::List { prefix_bytes, is_after_key, count } => {
                        let (prefix, after) = (&key[..prefix_bytes], is_after_key.then_some(&key[..]));
                        let wanted = model.iter().filter(|(key, _)| key.as_bytes().starts_with(prefix) && Some(key.as_bytes()) > after);
                        let expected: Vec<_> = wanted.take(count).cloned().collect();
                        prop_assert_eq!(cache.keys(ns, Kind::Value, prefix, after, count), expected);
                    }
                }
            }
        }
    }
}
