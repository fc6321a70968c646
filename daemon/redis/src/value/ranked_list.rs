//! A sorted sequence with access by rank, which `BTreeSet` lacks.

use std::ops::Range;

/// An insertion moves at most this many items.
const CHUNK_ITEMS_MAX: usize = 256;

/// Items in chunks, none of them empty. A search is logarithmic. Converting to or from a rank visits each chunk's length.
///
/// The caller defines the order: `is_before` must be true for a prefix of the items and false for the rest.
#[derive(Clone, Debug)]
pub(crate) struct RankedList<T> {
    chunks: Vec<Vec<T>>,
    len: usize,
}

/// A place in a list, valid until the list changes.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    chunk: usize,
    offset: usize,
}

impl<T> RankedList<T> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The position of the first item for which `is_before` is false, or the end.
    pub(crate) fn search(&self, is_before: impl Fn(&T) -> bool) -> Position {
        let chunk = self.chunks.partition_point(|chunk| chunk.last().is_some_and(&is_before)).min(self.chunks.len().saturating_sub(1));
        Position { chunk, offset: self.chunks.get(chunk).map_or(0, |items| items.partition_point(&is_before)) }
    }

    /// The number of items for which `is_before` is true.
    pub(crate) fn rank(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let position = self.search(is_before);
        self.chunks[..position.chunk].iter().map(Vec::len).sum::<usize>() + position.offset
    }

    pub(crate) fn get(&self, position: Position) -> Option<&T> {
        self.chunks.get(position.chunk)?.get(position.offset)
    }

    pub(crate) fn get_mut(&mut self, position: Position) -> Option<&mut T> {
        self.chunks.get_mut(position.chunk)?.get_mut(position.offset)
    }

    pub(crate) fn insert(&mut self, position: Position, item: T) {
        self.len += 1;
        let Some(items) = self.chunks.get_mut(position.chunk) else {
            self.chunks.push(vec![item]);
            return;
        };
        items.insert(position.offset, item);
        if items.len() == CHUNK_ITEMS_MAX {
            let upper_half = items.split_off(CHUNK_ITEMS_MAX / 2);
            self.chunks.insert(position.chunk + 1, upper_half);
        }
    }

    /// `position` must hold an item.
    pub(crate) fn remove(&mut self, position: Position) -> T {
        self.len -= 1;
        let items = &mut self.chunks[position.chunk];
        let item = items.remove(position.offset);
        if items.is_empty() {
            self.chunks.remove(position.chunk);
        } else if items.len() * 4 < items.capacity() {
            items.shrink_to(items.len() * 2);
        }
        item
    }

    pub(crate) fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = &T> {
        self.iter_from(ranks.start).take(ranks.len())
    }

    pub(crate) fn iter_from(&self, mut rank: usize) -> impl Iterator<Item = &T> {
        let mut chunks = self.chunks.as_slice();
        while let Some((first, rest)) = chunks.split_first()
            && rank >= first.len()
        {
            rank -= first.len();
            chunks = rest;
        }
        chunks.iter().flatten().skip(rank)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn it_behaves_like_a_sorted_vector_while_it_grows_to_many_chunks_and_empties() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut list, mut model) = (RankedList::new(), Vec::<u16>::new());
        for step in 0..40_000 {
            let item = random.random_range(0..2000);
            let (position, rank) = (list.search(|other| *other < item), model.partition_point(|other| *other < item));
            assert_eq!(list.rank(|other| *other < item), rank);
            assert_eq!(list.get(position), model.get(rank));
            assert!(list.iter_from(rank).take(300).eq(model[rank..].iter().take(300)));
            if model.get(rank) == Some(&item) {
                assert_eq!(list.remove(position), model.remove(rank));
            } else if step < 10_000 {
                list.insert(position, item);
                model.insert(rank, item);
            }
            assert_eq!(list.len(), model.len());
            assert!(step != 9_999 || list.chunks.len() > 3);
        }
        assert!(list.chunks.is_empty());
    }
}
