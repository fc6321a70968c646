//! Applies sorted changes to a B-tree of [pages](super::page). Each page on their way is written once.
//!
//! A page is split when it is too large, and freed when it is empty. Pages are never merged.

use super::page::{PageEntry, PageLink, PageName, PageTimes, Pages, encode_page, entries, page_row};
use crate::codec::encode;
use crate::eventual::tables::part_cost;

/// Every write stores a page of each height, so they are small.
const LEAF_BYTES_MAX: usize = 1 << 10;
const BRANCH_BYTES_MAX: usize = 2 << 10;
/// Every key starts with a number of this size, which the keys of branches keep.
pub(super) const KEY_PREFIX_BYTES: usize = 8;

/// The new entry of a key.
pub(super) struct KeyChange {
    pub(super) key: Box<[u8]>,
    /// Its count and its value, or `None` to remove it.
    pub(super) entry: Option<(u32, Box<[u8]>)>,
}

impl KeyChange {
    fn as_entry(&self) -> Option<PageEntry<'_>> {
        self.entry.as_ref().map(|(count, value)| PageEntry { key: &self.key, count: *count, value })
    }
}

/// A page as its parent refers to it.
struct Child {
    key: Vec<u8>,
    count: u32,
    link: PageLink,
}

/// A row to write.
pub(super) struct PageWrite {
    pub(super) name: PageName,
    /// `None` frees it.
    pub(super) page: Option<Vec<u8>>,
    pub(super) is_new: bool,
}

/// The times of an entry of a leaf, or `None` if it is invalid.
pub(super) type EntryTimes<'a> = &'a dyn Fn(PageEntry<'_>) -> Option<PageTimes>;

pub(super) struct TreeWriter<'a, P> {
    pub(super) pages: &'a P,
    pub(super) last_number: u64,
    /// What all pages count against the budget.
    pub(super) cost: u64,
    pub(super) writes: Vec<PageWrite>,
}

fn cost_of(page: &[u8]) -> u64 {
    part_cost(&page_row(0, PageName::default()), page)
}

impl<P: Pages> TreeWriter<'_, P> {
    /// Returns the new root. No two changes may have one key.
    pub(super) fn apply(
        &mut self,
        root: Option<PageLink>,
        changes: &[KeyChange],
        times: EntryTimes<'_>,
    ) -> Result<Option<PageLink>, P::Error> {
        if changes.is_empty() {
            return Ok(root);
        }
        let mut level = match root {
            None => self.write_leaves(None, &Vec::from_iter(changes.iter().filter_map(KeyChange::as_entry)), times)?,
            Some(root) if root.height == 0 => self.update(&root, changes, times)?,
            Some(root) => {
                let children = self.update_children(&root, changes, times)?;
                if children.len() > 1 {
                    self.write_branches(Some(root), &children)
                } else {
                    self.free(&root);
                    children
                }
            }
        };
        while level.len() > 1 {
            level = self.write_branches(None, &level);
        }
        Ok(level.pop().map(|child| child.link))
    }

    /// Returns the pages that replace one.
    fn update(&mut self, link: &PageLink, changes: &[KeyChange], times: EntryTimes<'_>) -> Result<Vec<Child>, P::Error> {
        if link.height > 0 {
            let children = self.update_children(link, changes, times)?;
            return Ok(self.write_branches(Some(*link), &children));
        }
        let page = self.pages.page(link)?;
        self.cost = self.cost.saturating_sub(cost_of(&page));
        let mut merged = Vec::new();
        let mut held = entries(&page).peekable();
        for change in changes {
            merged.extend(std::iter::from_fn(|| held.next_if(|entry| *entry.key < *change.key)));
            held.next_if(|entry| *entry.key == *change.key);
            merged.extend(change.as_entry());
        }
        merged.extend(held);
        self.write_leaves(Some(*link), &merged, times)
    }

    fn update_children(&mut self, link: &PageLink, mut changes: &[KeyChange], times: EntryTimes<'_>) -> Result<Vec<Child>, P::Error> {
        let page = self.pages.page(link)?;
        self.cost = self.cost.saturating_sub(cost_of(&page));
        let mut children = Vec::new();
        let mut held = entries(&page).peekable();
        while let Some(entry) = held.next() {
            let count = held.peek().map_or(changes.len(), |next| changes.partition_point(|change| *change.key < *next.key));
            let (own, later) = changes.split_at(count);
            changes = later;
            let link = self.pages.child(entry.value)?;
            if own.is_empty() {
                children.push(Child { key: entry.key.to_vec(), count: entry.count, link });
                continue;
            }
            let mut replacements = self.update(&link, own, times)?;
            if let Some(first) = replacements.first_mut() {
                first.key = entry.key.to_vec();
            }
            children.append(&mut replacements);
        }
        Ok(children)
    }

    fn write_leaves(
        &mut self,
        mut replaced: Option<PageLink>,
        entries: &[PageEntry<'_>],
        times_of: EntryTimes<'_>,
    ) -> Result<Vec<Child>, P::Error> {
        let mut leaves = Vec::new();
        let mut previous: &[u8] = &[];
        for chunk in chunks(entries, LEAF_BYTES_MAX, 1) {
            let mut times = PageTimes::default();
            for entry in chunk {
                times = times.joined(times_of(*entry).ok_or_else(|| self.pages.corrupt())?);
            }
            leaves.push(self.write(replaced.take(), 0, separator(previous, chunk[0].key), chunk, times));
            previous = chunk[chunk.len() - 1].key;
        }
        if let Some(empty) = replaced {
            self.free(&empty);
        }
        Ok(leaves)
    }

    fn write_branches(&mut self, mut replaced: Option<PageLink>, mut children: &[Child]) -> Vec<Child> {
        let links = Vec::from_iter(children.iter().map(|child| encode(&child.link)));
        let entries =
            Vec::from_iter(children.iter().zip(&links).map(|(child, value)| PageEntry { key: &child.key, count: child.count, value }));
        let mut branches = Vec::new();
        // With two entries each, every level is smaller than the one below, however long the keys are.
        for chunk in chunks(&entries, BRANCH_BYTES_MAX, 2) {
            let (own, later) = children.split_at(chunk.len());
            children = later;
            let times = own.iter().map(|child| child.link.times).fold(PageTimes::default(), PageTimes::joined);
            branches.push(self.write(replaced.take(), own[0].link.height + 1, chunk[0].key, chunk, times));
        }
        if let Some(empty) = replaced {
            self.free(&empty);
        }
        branches
    }

    fn write(&mut self, replaced: Option<PageLink>, height: u8, key: &[u8], entries: &[PageEntry<'_>], times: PageTimes) -> Child {
        let page = encode_page(entries);
        let number = replaced.map_or_else(
            || {
                self.last_number += 1;
                self.last_number
            },
            |replaced| replaced.number,
        );
        let link = PageLink::new(height, number, &page, times);
        self.cost += cost_of(&page);
        self.writes.push(PageWrite { name: link.name(), page: Some(page), is_new: replaced.is_none() });
        Child { key: key.to_vec(), count: entries.iter().map(|entry| entry.count).sum(), link }
    }

    fn free(&mut self, link: &PageLink) {
        self.writes.push(PageWrite { name: link.name(), page: None, is_new: false });
    }
}

/// The shortest prefix of `key` that is above the lower key `previous`.
fn separator<'k>(previous: &[u8], key: &'k [u8]) -> &'k [u8] {
    let common = previous.iter().zip(key).take_while(|(one, other)| one == other).count();
    &key[..(common + 1).max(KEY_PREFIX_BYTES).min(key.len())]
}

/// Divides entries into pages of about equal size. Each but the last has at least `count_min`, even if that makes it too large.
fn chunks<'e, 'p>(mut entries: &'e [PageEntry<'p>], bytes_max: usize, count_min: usize) -> impl Iterator<Item = &'e [PageEntry<'p>]> {
    let total: usize = entries.iter().map(PageEntry::bytes).sum();
    let share = total.div_ceil(total.div_ceil(bytes_max).max(1));
    std::iter::from_fn(move || {
        let mut count = 0;
        let mut bytes = 0;
        while let Some(entry) = entries.get(count)
            && (count < count_min || (bytes < share && bytes + entry.bytes() <= bytes_max))
        {
            count += 1;
            bytes += entry.bytes();
        }
        entries.split_off(..count).filter(|chunk| !chunk.is_empty())
    })
}
