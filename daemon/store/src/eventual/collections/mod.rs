//! Large durable Redis collections, of which a command reads and writes only the elements that it needs (R15).
//!
//! ```text
//!   records   slot, namespace, kind, key -> version, deadline, head, index: totals and two roots
//!   parts     id, height, number         -> a page of one of the two B-trees
//!
//!   by name    hash, kind, name -> the element      point commands, scans, random members, replication, pruning
//!   by score   score, name                          ranks and ranges of a sorted set
//! ```
//!
//! A branch has the number of live elements below each child, so a rank costs as much as a lookup. It also has their times, which lead to
//! the recent changes, the settled removals and the oldest element.

mod page;
mod snapshot;
mod tree;
mod tree_writer;

use std::ops::Range;

use bytes::Bytes;
use isochrone_ident::Hlc;
use isochrone_replica::internal::{ElementChange, ElementTotals, Selection, StoredElement, missing_elements};
use isochrone_replica::{CollectionKind, Record};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use self::page::{PageEntry, PageLink, PageTimes, Pages, page_row};
pub use self::snapshot::CollectionSnapshot;
pub(crate) use self::snapshot::OpenCollections;
use self::tree_writer::{KEY_PREFIX_BYTES, KeyChange, PageWrite, TreeWriter};
use super::layers::{RowLayer, RowView};
use super::parts::Checked;
use super::tables::RowTable;
use crate::codec::CorruptBytes;

/// Work that still lacks elements after this many excerpts gets all of them.
const EXCERPTS_MAX: usize = 8;

/// Where the elements of a collection are. It is part of the collection's row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CollectionIndex {
    /// The row keys of its pages start with this number.
    pub(crate) id: u64,
    /// What they count against the budget.
    pub(crate) cost: u64,
    last_page: u64,
    pub(crate) totals: ElementTotals,
    by_name: Option<PageLink>,
    by_score: Option<PageLink>,
}

/// The cursor of `SCAN` commands. It equals that of a collection in memory.
fn hash_of(name: &[u8]) -> u64 {
    (xxh3_64(name) >> 12) + 1
}

fn name_key(kind: CollectionKind, name: &[u8]) -> Vec<u8> {
    [&hash_of(name).to_be_bytes()[..], &[kind as u8], name].concat()
}

/// The bits of a score, changed so that they sort like it.
fn score_key(element: &StoredElement) -> Option<Box<[u8]>> {
    let bits = element.score()?.to_bits();
    let ordered = if bits >> 63 == 0 { bits | 1 << 63 } else { !bits };
    Some([&ordered.to_be_bytes()[..], element.name()].concat().into())
}

/// The number with which a key starts, and the rest of it.
fn split_key(key: &[u8]) -> (u64, &[u8]) {
    key.split_first_chunk::<KEY_PREFIX_BYTES>().map_or((0, &[]), |(number, rest)| (u64::from_be_bytes(*number), rest))
}

fn parse_score_key(key: &[u8]) -> (f64, &[u8]) {
    let (ordered, name) = split_key(key);
    (f64::from_bits(if ordered >> 63 == 1 { ordered ^ 1 << 63 } else { !ordered }), name)
}

fn times_of(element: &StoredElement) -> PageTimes {
    PageTimes { changed_at: element.changed_at(), live_since: element.live_since(), removed_at: element.removed_at() }
}

/// Consecutive elements.
struct ElementRun {
    elements: Vec<StoredElement>,
    /// The position of the last one, if more may follow.
    last: Option<Vec<u8>>,
}

/// The pages that change with a write, and the index that refers to them.
pub(crate) struct CollectionUpdate {
    pub(crate) index: CollectionIndex,
    writes: Vec<PageWrite>,
}

impl CollectionUpdate {
    pub(crate) fn write(self, batch: &mut RowLayer) -> CollectionIndex {
        for PageWrite { name, page, is_new } in self.writes {
            let row = page_row(self.index.id, name);
            match page {
                Some(page) => batch.insert(RowTable::Parts, &row, &page, is_new),
                None => batch.remove(RowTable::Parts, &row),
            }
        }
        self.index
    }
}

impl CollectionIndex {
    pub(crate) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    fn decode<P: Pages>(&self, pages: &P, page: &Bytes, entry: PageEntry<'_>) -> Result<StoredElement, P::Error> {
        let element =
            split_key(entry.key).1.split_first().and_then(|(kind, name)| self.totals.decode(*kind, page.slice_ref(name), entry.value));
        element.ok_or_else(|| pages.corrupt())
    }

    fn get<P: Pages>(&self, pages: &P, kind: CollectionKind, name: &[u8]) -> Result<Option<StoredElement>, P::Error> {
        let Some(root) = &self.by_name else { return Ok(None) };
        let Some(value) = tree::get(pages, root, &name_key(kind, name))? else { return Ok(None) };
        self.totals.decode(kind as u8, Bytes::copy_from_slice(name), &value).map(Some).ok_or_else(|| pages.corrupt())
    }

    fn count_below<P: Pages>(&self, pages: &P, hash: u64) -> Result<usize, P::Error> {
        self.by_name.map_or(Ok(0), |root| tree::count_before(pages, &root, &|key| split_key(key).0 < hash))
    }

    fn by_hash<P: Pages>(&self, pages: &P, ranks: Range<usize>, visit: &mut dyn FnMut(StoredElement)) -> Result<(), P::Error> {
        let Some(root) = &self.by_name else { return Ok(()) };
        tree::visit_ranks(pages, root, ranks, &mut |page, entry| self.decode(pages, page, entry).map(&mut *visit))
    }

    fn count_before<P: Pages>(&self, pages: &P, is_before: &dyn Fn(&[u8], f64) -> bool) -> Result<usize, P::Error> {
        let is_before = |key: &[u8]| {
            let (score, name) = parse_score_key(key);
            is_before(name, score)
        };
        self.by_score.map_or(Ok(0), |root| tree::count_before(pages, &root, &is_before))
    }

    fn by_score<P: Pages>(&self, pages: &P, ranks: Range<usize>) -> Result<Vec<(f64, Bytes)>, P::Error> {
        let mut members = Vec::new();
        let Some(root) = &self.by_score else { return Ok(members) };
        tree::visit_ranks(pages, root, ranks, &mut |page, entry| {
            let (score, name) = parse_score_key(entry.key);
            members.push((score, page.slice_ref(name)));
            Ok(())
        })?;
        Ok(members)
    }

    /// Runs `work` on an excerpt, and again on a larger one for as long as it has lacked elements. Returns the last excerpt and its result.
    pub(crate) fn with_excerpt<P: Pages, T>(
        &self,
        pages: &P,
        head: &Record,
        mut selection: Selection,
        mut work: impl FnMut(&Record) -> T,
    ) -> Result<(Record, T), P::Error> {
        for _ in 0..EXCERPTS_MAX {
            let excerpt = self.excerpt(pages, head, selection)?;
            let result = work(&excerpt);
            match missing_elements(&excerpt) {
                None => return Ok((excerpt, result)),
                Some(wider) => selection = wider,
            }
        }
        let whole = self.whole(pages, head)?;
        let result = work(&whole);
        Ok((whole, result))
    }

    fn whole<P: Pages>(&self, pages: &P, head: &Record) -> Result<Record, P::Error> {
        self.excerpt(pages, head, Selection::all())
    }

    /// The elements after the position `after`, up to about `bytes_max`.
    fn elements_after<P: Pages>(&self, pages: &P, after: &[u8], bytes_max: usize) -> Result<ElementRun, P::Error> {
        let root = self.by_name.as_ref().ok_or_else(|| pages.corrupt())?;
        let mut elements = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        tree::visit_after(pages, root, after, &mut |page, entry| {
            elements.push(self.decode(pages, page, entry)?);
            bytes += entry.key.len() + entry.value.len();
            if bytes >= bytes_max {
                last = Some(entry.key.to_vec());
            }
            Ok(last.is_none())
        })?;
        Ok(ElementRun { elements, last })
    }

    fn excerpt<P: Pages>(&self, pages: &P, head: &Record, selection: Selection) -> Result<Record, P::Error> {
        let root = self.by_name.as_ref().ok_or_else(|| pages.corrupt())?;
        let mut keys = Vec::from_iter(selection.names().map(|(kind, name)| name_key(kind, name)));
        keys.sort_unstable();
        let wants = |times: &PageTimes| selection.has_times(times.changed_at, times.removed_at);
        let is_selected =
            |key: &[u8], element: &StoredElement| wants(&times_of(element)) || keys.binary_search_by(|own| own[..].cmp(key)).is_ok();
        let mut elements = Vec::new();
        tree::visit_selected(pages, root, &keys, &wants, &mut |page, entry| {
            let element = self.decode(pages, page, entry)?;
            if is_selected(entry.key, &element) {
                elements.push(element);
            }
            Ok(())
        })?;
        let mut oldest = None::<(Hlc, StoredElement)>;
        if selection.has_oldest {
            tree::visit_oldest(pages, root, &mut None, &mut |page, entry| {
                let element = self.decode(pages, page, entry)?;
                let since = element.live_since().filter(|since| oldest.as_ref().is_none_or(|(oldest, _)| since < oldest));
                let Some(since) = since else { return Ok(None) };
                if is_selected(entry.key, &element) {
                    return Ok(None);
                }
                oldest = Some((since, element));
                Ok(Some(since))
            })?;
        }
        Ok(self.totals.excerpt(head.clone(), selection, elements, oldest.map(|(_, element)| element)))
    }

    /// Plans the change from the excerpt `old` to `new`, which must continue it. A new collection has no `old`.
    pub(crate) fn update<P: Pages>(&self, pages: &P, old: Option<&Record>, new: &Record) -> Result<CollectionUpdate, P::Error> {
        let mut totals = self.totals.clone();
        let mut names = Vec::new();
        let mut scores = Vec::new();
        totals.update(old, new, &mut |ElementChange { old, new }| {
            let old_score = old.as_ref().and_then(score_key);
            let new_score = new.as_ref().and_then(|(element, _)| score_key(element));
            if old_score != new_score {
                scores.extend(old_score.map(|key| KeyChange { key, entry: None }));
                scores.extend(new_score.map(|key| KeyChange { key, entry: Some((1, Box::default())) }));
            }
            let Some(element) = old.as_ref().or(new.as_ref().map(|(element, _)| element)) else { return };
            let key = name_key(element.kind(), element.name()).into();
            names.push(KeyChange { key, entry: new.map(|(element, encoded)| (element.removed_at().is_none().into(), encoded.into())) });
        });
        names.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        scores.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let element_times = |entry: PageEntry<'_>| Some(times_of(&totals.decode(0, Bytes::new(), entry.value)?));
        let mut writer = TreeWriter { pages, last_number: self.last_page, cost: self.cost, writes: Vec::new() };
        let by_name = writer.apply(self.by_name, &std::mem::take(&mut names), &element_times)?;
        let by_score = writer.apply(self.by_score, &scores, &|_| Some(PageTimes::default()))?;
        let index = Self { id: self.id, cost: writer.cost, last_page: writer.last_number, totals, by_name, by_score };
        Ok(CollectionUpdate { index, writes: writer.writes })
    }

    pub(crate) fn verify<P: Pages>(&self, pages: &P) -> Result<(), P::Error> {
        [self.by_name, self.by_score].iter().flatten().try_for_each(|root| tree::verify(pages, root))
    }

    /// Its pages in a view that cannot change.
    pub(crate) const fn pages_in<'v>(&self, view: RowView<'v>) -> ViewPages<'v> {
        ViewPages { view, id: self.id }
    }
}

pub(crate) struct ViewPages<'v> {
    view: RowView<'v>,
    id: u64,
}

pub(crate) enum PageError {
    Tables(redb::Error),
    Corrupt,
}

/// Separates damage from the errors of the tables.
pub(crate) fn checked<T>(result: Result<T, PageError>) -> Checked<T> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(PageError::Corrupt) => Ok(Err(CorruptBytes)),
        Err(PageError::Tables(error)) => Err(error),
    }
}

impl Pages for ViewPages<'_> {
    type Error = PageError;

    fn page(&self, link: &PageLink) -> Result<Bytes, PageError> {
        let row = page_row(self.id, link.name());
        let found = self.view.get(RowTable::Parts, &row).map_err(PageError::Tables)?;
        found.filter(|page| link.is_intact(page.value())).map(|page| Bytes::copy_from_slice(page.value())).ok_or(PageError::Corrupt)
    }

    fn corrupt(&self) -> PageError {
        PageError::Corrupt
    }
}
