//! An ordered map whose clones share their entries. Every write to a set creates a new state while readers keep the old one. With this map,
//! the write copies only the chunk that it changes.

use std::sync::Arc;

/// A chunk is split in two when it has more entries than this.
const CHUNK_ENTRIES_MAX: usize = 64;

/// Entries in the order of their keys, in chunks that are copied on write. No chunk is empty.
#[derive(Debug, Clone)]
pub(crate) struct SharedMap<K, V> {
    chunks: Vec<Arc<Vec<(K, V)>>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { chunks: Vec::new() }
    }
}

impl<K, V> SharedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    /// All entries, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let (chunk, index) = self.find(key)?;
        Some(&self.chunks[chunk][index.ok()?].1)
    }

    /// The entries that `other` lacks or has with another value. Chunks that the two share are skipped.
    pub(crate) fn entries_not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a (K, V)>
    where
        V: PartialEq,
    {
        let is_shared = |chunk: &Arc<Vec<(K, V)>>| {
            let place = chunk.first().and_then(|(key, _)| other.find(key));
            place.is_some_and(|(index, _)| Arc::ptr_eq(chunk, &other.chunks[index]))
        };
        let unshared = self.chunks.iter().filter(move |chunk| !is_shared(chunk)).flat_map(|chunk| chunk.iter());
        unshared.filter(|(key, value)| other.get(key) != Some(value))
    }

    /// Inserts an entry, and returns the previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let Some((at, index)) = self.find(&key) else {
            // The key is the largest. Appending keeps the chunks full when a map is filled in order.
            match self.chunks.last_mut().filter(|last| last.len() < CHUNK_ENTRIES_MAX) {
                Some(last) => Arc::make_mut(last).push((key, value)),
                None => self.chunks.push(Arc::new(vec![(key, value)])),
            }
            return None;
        };
        let chunk = Arc::make_mut(&mut self.chunks[at]);
        match index {
            Ok(index) => return Some(std::mem::replace(&mut chunk[index].1, value)),
            Err(index) => chunk.insert(index, (key, value)),
        }
        if chunk.len() > CHUNK_ENTRIES_MAX {
            let upper = chunk.split_off(chunk.len() / 2);
            self.chunks.insert(at + 1, Arc::new(upper));
        }
        None
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (at, Ok(index)) = self.find(key)? else { return None };
        let (_, value) = Arc::make_mut(&mut self.chunks[at]).remove(index);
        if self.chunks[at].is_empty() {
            self.chunks.remove(at);
        }
        Some(value)
    }

    /// The index of the key's chunk, and the result of a binary search in it. `None` if the key is greater than all others.
    fn find(&self, key: &K) -> Option<(usize, Result<usize, usize>)> {
        let ends_before = |chunk: &Arc<Vec<(K, V)>>| chunk.last().is_none_or(|(last, _)| last < key);
        if self.chunks.last().is_none_or(ends_before) {
            return None;
        }
        let at = self.chunks.partition_point(ends_before);
        Some((at, self.chunks[at].binary_search_by(|(held, _)| held.cmp(key))))
    }
}

/// Compares the entries, regardless of chunk boundaries.
impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SharedMap<K, V> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_write_copies_one_chunk_and_leaves_the_clone_alone() {
        let mut map = SharedMap::default();
        assert!((0..10_000).all(|key| map.insert(key, 0).is_none()));
        let before = map.clone();
        map.insert(5000, 1);
        assert_eq!(map.chunks.iter().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 1);
        assert_eq!((before.get(&5000), map.get(&5000)), (Some(&0), Some(&1)));
    }

    proptest! {
        #[test]
        fn it_behaves_like_an_ordered_map(steps in prop::collection::vec(any::<(u8, Option<u8>)>(), 0..600)) {
            let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
            for (key, value) in steps {
                prop_assert_eq!(map.get(&key), model.get(&key));
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                }
            }
            prop_assert!(map.len() == model.len() && map.iter().copied().eq(model));
        }
    }
}
