//! Reads a hash, a set or a sorted set alike, whether it is in memory or [stored](super::stored).

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use super::ranked_list::RankedList;
use super::stored::{Read, StoredItem, StoredItems};
use super::table::{NamedItem, Table, scan_cursor};
use super::{SortedSet, Value};

/// A hash, a set or a sorted set in memory.
pub(crate) trait Collection: Clone + 'static {
    /// What it has for each name.
    type Item: Clone;

    fn empty() -> &'static Self;
    fn of(value: &Value) -> Option<&Self>;
    fn table(&self) -> &Table<Self::Item>;
    fn item_of(stored: &StoredItem) -> Self::Item;
    fn put(&mut self, name: Bytes, item: Self::Item);
}

/// The elements of a collection. One that is in memory counts as written.
pub(crate) struct Elements<'a, C> {
    written: &'a C,
    /// The stored items, and those of them that no longer count.
    stored: Option<(&'a dyn StoredItems, &'a C)>,
}

impl<'a, C: Collection> Elements<'a, C> {
    pub(crate) fn empty() -> Self {
        Self { written: C::empty(), stored: None }
    }

    /// `None` for another type.
    pub(crate) fn of(value: &'a Value) -> Option<Self> {
        let Value::Stored(collection) = value else { return Some(Self { written: C::of(value)?, stored: None }) };
        Some(Self { written: C::of(&collection.written)?, stored: Some((&*collection.stored, C::of(&collection.replaced)?)) })
    }

    pub(crate) fn len(&self) -> usize {
        self.written.table().len() + self.stored.map_or(0, |(stored, replaced)| stored.count() - replaced.table().len())
    }

    pub(crate) fn get(&self, name: &[u8]) -> Read<Option<C::Item>> {
        match (self.written.table().get(name), self.stored) {
            (None, Some((stored, replaced))) if replaced.table().get(name).is_none() => Ok(stored.get(name)?.as_ref().map(C::item_of)),
            (written, _) => Ok(written.cloned()),
        }
    }

    pub(crate) fn contains(&self, name: &[u8]) -> Read<bool> {
        Ok(self.get(name)?.is_some())
    }

    pub(crate) fn whole(&self) -> Read<Cow<'a, C>> {
        let Some((stored, replaced)) = self.stored else { return Ok(Cow::Borrowed(self.written)) };
        let mut whole = self.written.clone();
        stored.by_hash(0..stored.count(), &mut |item| {
            if replaced.table().get(&item.name).is_none() {
                whole.put(item.name.clone(), C::item_of(&item));
            }
        })?;
        Ok(Cow::Owned(whole))
    }

    /// The elements with these ranks in the order of a scan.
    pub(crate) fn by_hash(&self, ranks: Range<usize>) -> Read<Vec<NamedItem<C::Item>>> {
        let written = self.written.table().items();
        let Some((stored, replaced)) = self.stored else { return Ok(written.range(ranks).cloned().collect()) };
        let read = |ranks| {
            let mut items = Vec::new();
            stored.by_hash(ranks, &mut |item| {
                items.push(NamedItem { hash: scan_cursor(&item.name), value: C::item_of(&item), name: item.name })
            })?;
            Ok(items)
        };
        let order = MergedOrder {
            read: &read,
            stored_count: stored.count(),
            replaced: replaced.table().items(),
            written,
            precedes: NamedItem::precedes,
        };
        order.range(ranks)
    }

    /// About `count` elements from `cursor` on, and the next cursor, which is 0 at the end.
    pub(crate) fn scan(&self, cursor: u64, mut count: usize) -> Read<(Vec<NamedItem<C::Item>>, u64)> {
        let count_below = |collection: &C| collection.table().items().rank(|item| item.hash < cursor);
        let mut start = count_below(self.written);
        if let Some((stored, replaced)) = self.stored {
            start += stored.count_below(cursor)?.saturating_sub(count_below(replaced));
        }
        loop {
            let mut page = self.by_hash(start..self.len().min(start.saturating_add(count).saturating_add(1)))?;
            let Some(next) = page.get(count).map(|item| item.hash) else { return Ok((page, 0)) };
            // A cursor cannot point between names with the same hash.
            page.truncate(page.partition_point(|item| item.hash < next));
            if !page.is_empty() {
                return Ok((page, next));
            }
            count *= 2;
        }
    }
}

impl Elements<'_, SortedSet> {
    /// The number of leading members for which `is_before` is true.
    pub(crate) fn count_before(&self, is_before: impl Fn(&[u8], f64) -> bool) -> Read<usize> {
        let count_in = |set: &SortedSet| set.order().rank(|(score, member)| is_before(member, *score));
        let Some((stored, replaced)) = self.stored else { return Ok(count_in(self.written)) };
        // A range by name has no defined result if the scores differ, but it must stay within the set.
        Ok((stored.count_before(&is_before)?.saturating_sub(count_in(replaced)) + count_in(self.written)).min(self.len()))
    }

    pub(crate) fn rank(&self, member: &[u8]) -> Read<Option<usize>> {
        self.get(member)?.map(|score| self.count_before(|other, other_score| (other_score, other) < (score, member))).transpose()
    }

    /// The scores and members with these ranks.
    pub(crate) fn by_score(&self, ranks: Range<usize>) -> Read<Vec<(f64, Bytes)>> {
        let written = self.written.order();
        let Some((stored, replaced)) = self.stored else { return Ok(written.range(ranks).cloned().collect()) };
        let read = |ranks| stored.by_score(ranks);
        MergedOrder { read: &read, stored_count: stored.count(), replaced: replaced.order(), written, precedes: PartialOrd::lt }
            .range(ranks)
    }
}

/// One order of a stored collection, with the changes of a batch.
struct MergedOrder<'a, T> {
    /// Reads the stored items with some ranks.
    read: &'a dyn Fn(Range<usize>) -> Read<Vec<T>>,
    stored_count: usize,
    replaced: &'a RankedList<T>,
    written: &'a RankedList<T>,
    precedes: fn(&T, &T) -> bool,
}

impl<T: Clone> MergedOrder<'_, T> {
    fn range(&self, ranks: Range<usize>) -> Read<Vec<T>> {
        if ranks.is_empty() {
            return Ok(Vec::new());
        } else if self.replaced.len() + self.written.len() == 0 {
            return (self.read)(ranks);
        }
        let start = self.first_stored_from(ranks.start)?;
        let end = self.first_stored_from(ranks.end)?;
        let is_current = |item: &T| {
            let replaced = self.replaced.get(self.replaced.search(|other| (self.precedes)(other, item)));
            replaced.is_none_or(|replaced| (self.precedes)(item, replaced))
        };
        let mut stored = (self.read)(start..end)?.into_iter().filter(is_current).peekable();
        let (stored_before, _) = self.counts_before(start)?;
        let mut written = self.written.iter_from(ranks.start.saturating_sub(stored_before)).peekable();
        let next = || {
            let earlier = written.next_if(|written| stored.peek().is_none_or(|stored| (self.precedes)(written, stored)));
            earlier.cloned().or_else(|| stored.next())
        };
        Ok(std::iter::from_fn(next).take(ranks.len()).collect())
    }

    /// The numbers of current stored items and of written ones before a stored item, or before the end.
    fn counts_before(&self, stored_rank: usize) -> Read<(usize, usize)> {
        let item = (self.read)(stored_rank..self.stored_count.min(stored_rank + 1))?.pop();
        let count_in = |list: &RankedList<T>| list.rank(|other| item.as_ref().is_none_or(|item| (self.precedes)(other, item)));
        Ok((stored_rank.saturating_sub(count_in(self.replaced)), count_in(self.written)))
    }

    /// The first stored item that has at least `rank` items before it. The changes bound how far it is from the stored one of that rank.
    fn first_stored_from(&self, rank: usize) -> Read<usize> {
        let mut high = self.stored_count.min(rank + self.replaced.len());
        let mut low = high.min(rank.saturating_sub(self.written.len()));
        while low < high {
            let middle = low.midpoint(high);
            let (stored, written) = self.counts_before(middle)?;
            if stored + written < rank {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}
