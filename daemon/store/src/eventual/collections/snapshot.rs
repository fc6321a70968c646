//! A collection as it was at one time, whose pages are read as they are needed.
//!
//! Commits overwrite pages in place. Before one becomes visible, it hands their old contents to the snapshots of their collection.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Version, lock};
use isochrone_replica::internal::{ElementTotals, Selection, StoredElement, part_with};
use isochrone_replica::{CollectionKind, Record};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::page::{PageLink, PageName, Pages, page_row};
use super::{CollectionIndex, ElementRun};
use crate::disk_waits::block_only_this_task;
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;
use crate::{ReadError, Store};

/// A snapshot keeps this many of the pages that it has read. A command goes down one path several times.
const READ_PAGES_MAX: usize = 64;
const RECENT_KEYS_MAX: usize = 1024;

/// The pages of a snapshot that are in memory. `None` is one that did not exist, or could not be read.
type SavedPages = Mutex<BTreeMap<PageName, Option<Bytes>>>;

/// What readers and the committer share about collections.
pub(crate) struct OpenCollections {
    /// The hashes of some keys that were collections at their last read.
    recent: [AtomicU64; RECENT_KEYS_MAX],
    /// By the id of their collection.
    snapshots: Mutex<Vec<(u64, Weak<SavedPages>)>>,
    /// The ids of those with a damaged page. The digests may not count them, so no write may build on them (E6).
    damaged: Mutex<BTreeSet<u64>>,
}

impl Default for OpenCollections {
    fn default() -> Self {
        Self { recent: [const { AtomicU64::new(0) }; RECENT_KEYS_MAX], snapshots: Mutex::default(), damaged: Mutex::default() }
    }
}

impl OpenCollections {
    fn recent_place(&self, ns: &Namespace, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = xxh3_64_with_seed(key, xxh3_64(ns.as_str().as_bytes()));
        (&self.recent[hash as usize % RECENT_KEYS_MAX], hash)
    }

    /// Whether a key is probably a collection. Its pages are read where they are needed, so an I/O thread would gain nothing for its head.
    pub(crate) fn is_recent(&self, ns: &Namespace, key: &[u8]) -> bool {
        let (place, hash) = self.recent_place(ns, key);
        place.load(Ordering::Relaxed) == hash
    }

    /// Saves the pages that `batch` changes. The caller holds the layers exclusively, and makes it visible next.
    pub(crate) fn save_pages(&self, layers: &RowLayers, batch: &RowLayer) {
        let mut snapshots = lock(&self.snapshots);
        snapshots.retain(|(_, saved)| saved.strong_count() > 0);
        for (id, saved) in snapshots.iter() {
            let Some(saved) = saved.upgrade() else { continue };
            let mut saved = lock(&saved);
            for row in batch.names_with_prefix(RowTable::Parts, &id.to_be_bytes()) {
                let Some(name) = row.last_chunk() else { continue };
                let read = || Some(Bytes::copy_from_slice(layers.get(RowTable::Parts, row).ok()??.value()));
                saved.entry(*name).or_insert_with(read);
            }
        }
    }

    /// Returns whether that is news.
    pub(crate) fn mark_damaged(&self, id: u64) -> bool {
        lock(&self.damaged).insert(id)
    }

    pub(crate) fn is_damaged(&self, id: u64) -> bool {
        lock(&self.damaged).contains(&id)
    }
}

/// One state of a large durable collection. Its reads may wait for the disk, which blocks only the calling task. While it exists, it keeps
/// a copy of each page that changes.
#[derive(Clone)]
pub struct CollectionSnapshot(Arc<SnapshotState>);

struct SnapshotState {
    store: Store,
    ns: Namespace,
    key: Key,
    head: Record,
    bytes: u64,
    index: CollectionIndex,
    saved: Arc<SavedPages>,
}

impl Pages for SnapshotState {
    type Error = ReadError;

    fn page(&self, link: &PageLink) -> Result<Bytes, ReadError> {
        let name = link.name();
        let saved = || lock(&self.saved).get(&name).cloned();
        let page = match saved() {
            Some(page) => page,
            None => self.store.shared.read(|layers| {
                if let Some(page) = saved() {
                    return Ok(page);
                }
                let row = page_row(self.index.id, name);
                let found = layers.get(RowTable::Parts, &row).map_err(|error| self.store.disk_error(&error))?;
                let page = found.map(|page| Bytes::copy_from_slice(page.value()));
                let mut saved = lock(&self.saved);
                if saved.len() < READ_PAGES_MAX {
                    saved.insert(name, page.clone());
                }
                Ok(page)
            })?,
        };
        page.filter(|page| link.is_intact(page)).ok_or_else(|| self.corrupt())
    }

    fn corrupt(&self) -> ReadError {
        self.store.corrupt_record(&self.ns, Kind::Value, self.key.as_bytes())
    }
}

impl CollectionSnapshot {
    /// The caller has read the head and the index from the layers, and still holds them.
    pub(crate) fn open(store: &Store, ns: Namespace, key: Key, head: Record, bytes: u64, index: CollectionIndex) -> Self {
        let (place, hash) = store.shared.collections.recent_place(&ns, key.as_bytes());
        place.store(hash, Ordering::Relaxed);
        let saved = Arc::default();
        let mut snapshots = lock(&store.shared.collections.snapshots);
        if snapshots.len() == snapshots.capacity() {
            snapshots.retain(|(_, saved)| saved.strong_count() > 0);
        }
        snapshots.push((index.id, Arc::downgrade(&saved)));
        Self(Arc::new(SnapshotState { store: store.clone(), ns, key, head, bytes, index, saved }))
    }

    /// The version of its record.
    #[must_use]
    pub fn version(&self) -> Version {
        self.0.head.version
    }

    /// The approximate size of its record.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes as usize
    }

    /// The totals of its elements.
    #[must_use]
    pub fn totals(&self) -> &ElementTotals {
        &self.0.index.totals
    }

    /// Returns what `work` would for the whole record. It starts with the selected elements, and runs again if it has needed others. Its
    /// result must not contain the record, unless it has called `require_whole`.
    pub fn with_record<T>(&self, selection: Selection, work: impl FnMut(&Record) -> T) -> Result<T, ReadError> {
        Ok(self.0.index.with_excerpt(&*self.0, &self.0.head, selection, work)?.1)
    }

    /// Reads all of it.
    pub fn whole(&self) -> Result<Record, ReadError> {
        block_only_this_task(|| self.0.index.whole(&*self.0, &self.0.head))
    }

    /// Reads it in parts of about `part_bytes`, which merge into the whole record. An error is the last item.
    pub fn parts(self, part_bytes: usize) -> impl Iterator<Item = Result<Record, ReadError>> {
        let mut position = Some(Vec::new());
        std::iter::from_fn(move || {
            let read = self.0.index.elements_after(&*self.0, &position.take()?, part_bytes);
            Some(read.map(|ElementRun { elements, last }| {
                position = last;
                part_with(self.0.head.clone(), elements)
            }))
        })
    }

    /// Whether a write has found a damaged page. The next record from a peer then replaces it, and so must be whole.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.0.store.shared.collections.is_damaged(self.0.index.id)
    }

    /// An element, which may have been removed.
    pub fn get(&self, kind: CollectionKind, name: &[u8]) -> Result<Option<StoredElement>, ReadError> {
        self.0.index.get(&*self.0, kind, name)
    }

    /// The number of live elements whose scan cursor is lower.
    pub fn count_below(&self, cursor: u64) -> Result<usize, ReadError> {
        self.0.index.count_below(&*self.0, cursor)
    }

    /// Visits the live elements with these ranks in the order of a scan.
    pub fn by_hash(&self, ranks: Range<usize>, visit: &mut dyn FnMut(StoredElement)) -> Result<(), ReadError> {
        self.0.index.by_hash(&*self.0, ranks, visit)
    }

    /// The number of leading members of a sorted set for which `is_before` is true.
    pub fn count_before(&self, is_before: &dyn Fn(&[u8], f64) -> bool) -> Result<usize, ReadError> {
        self.0.index.count_before(&*self.0, is_before)
    }

    /// The scores and members of a sorted set with these ranks.
    pub fn by_score(&self, ranks: Range<usize>) -> Result<Vec<(f64, Bytes)>, ReadError> {
        self.0.index.by_score(&*self.0, ranks)
    }
}

impl fmt::Debug for CollectionSnapshot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CollectionSnapshot").field("key", &self.0.key).field("version", &self.version()).finish_non_exhaustive()
    }
}

impl PartialEq for CollectionSnapshot {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for CollectionSnapshot {}
