//! Slot digests for anti-entropy (E6): sums of row fingerprints, updated by every commit.
//!
//! A row's [`Fingerprint`] covers its stored namespace, kind, key, version and state. The cache sums its own entries.
//! Each namespace has its own sums in each slot, because placement decides which namespaces two daemons share.
//!
//! The size of each namespace is summed in the same way.
//!
//! The sums are kept only in memory. After an open, the committer rebuilds them from the rows, one page at a time between commits:
//!
//! ```text
//!   rows of the table `records`, in order:   slot 0 ........ slot 17 | slot 17 ........ slot 4095
//!                                            counted, including mark ^ not counted yet
//! ```
//!
//! The invariant after every commit is that *the sums cover exactly the rows up to the mark*.
//!
//! - A page adds the rows that follow the mark, and advances the mark. No commit can interleave, because the same task does both.
//! - For rows up to the mark, a commit subtracts what it replaces or removes and adds what it writes. Later rows are counted when a page
//!   reaches them, in the state that they have then.
//! - A commit's differences are applied once it is visible, and not at all if it fails.
//!
//! So no old snapshot is held, writers wait for at most one page, and the sums cover the whole table once the mark passes the last row.
//! Counting restarts when the disk is reopened after an error, because it may have rolled back.
//!
//! If a counted row is found to be corrupt when it is replaced, its old fingerprint is unknown and cannot be subtracted. Its slot is then
//! recounted at once. A row that is already corrupt when a page reaches it is not counted, so anti-entropy finds it missing and restores
//! it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use isochrone_ident::{Namespace, SLOTS, Slot, lock};
use isochrone_replica::{DigestKey, Fingerprint, SlotDigest, bucket_of};

use super::collections::OpenCollections;
use super::layers::RowLayers;
use super::parts;
use super::shared::EventualShared;
use super::tables::{RowTable, record_cost};
use crate::codec::{namespace_of_row, slot_of_row, slot_range};

/// The maximum number of rows in a page. It limits a writer's wait to a millisecond if the rows are cached.
const PAGE_ROWS_MAX: usize = 512;
/// A page ends once it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// What a durable row adds to the sums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CountedRow {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) cost: u64,
}

/// An amount to add to a bucket's sum. Addition wraps, so it can also subtract.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketDifference {
    pub(crate) slot: Slot,
    ns: Namespace,
    bucket: u8,
    by: Fingerprint,
    cost: u64,
}

impl BucketDifference {
    /// Returns the difference caused by changing a row from `old` to `new`.
    pub(crate) fn of(slot: Slot, ns: Namespace, row: &[u8], old: Option<CountedRow>, new: Option<CountedRow>) -> Self {
        let [old, new] = [old, new].map(|row| row.unwrap_or(CountedRow { fingerprint: Fingerprint(0), cost: 0 }));
        let bucket = bucket_of(row.get(2..).unwrap_or_default());
        Self { slot, ns, bucket, by: Fingerprint(new.fingerprint.0.wrapping_sub(old.fingerprint.0)), cost: new.cost.wrapping_sub(old.cost) }
    }
}

/// The sums of one namespace in one slot.
#[derive(Default)]
struct NamespaceSums {
    digest: SlotDigest,
    cost: u64,
}

impl NamespaceSums {
    fn add(&mut self, difference: &BucketDifference) {
        self.digest.add(difference.bucket, difference.by);
        self.cost = self.cost.wrapping_add(difference.cost);
    }
}

/// The sums of one slot.
type ByNamespace = BTreeMap<Namespace, NamespaceSums>;

/// The sums as readers see them. A slot has no entry for a namespace without rows in it.
pub(crate) struct StoreDigests {
    slots: Box<[Mutex<ByNamespace>]>,
    ready: AtomicBool,
}

impl StoreDigests {
    pub(crate) fn new() -> Self {
        Self { slots: (0..SLOTS).map(|_| Mutex::default()).collect(), ready: AtomicBool::new(false) }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Returns the slot's digest over the namespaces that `counts` selects.
    pub(crate) fn of_slot(&self, slot: Slot, counts: impl Fn(&Namespace) -> bool) -> SlotDigest {
        let digests = self.lock(slot);
        let mut counted = digests.iter().filter(|(ns, _)| counts(ns)).map(|(_, sums)| &sums.digest);
        let mut sum = counted.next().cloned().unwrap_or_default();
        counted.for_each(|digest| sum.merge(digest));
        sum
    }

    /// Adds the size of each namespace's durable records to `totals`.
    pub(crate) fn add_costs(&self, slot: Slot, totals: &mut BTreeMap<Namespace, u64>) {
        for (ns, sums) in &*self.lock(slot) {
            *totals.entry(ns.clone()).or_default() += sums.cost;
        }
    }

    fn apply(&self, differences: &[BucketDifference]) {
        for difference in differences {
            let mut digests = self.lock(difference.slot);
            if let Some(sums) = digests.get_mut(&difference.ns) {
                sums.add(difference);
            } else {
                digests.entry(difference.ns.clone()).or_default().add(difference);
            }
        }
    }

    fn replace(&self, slot: Slot, digests: ByNamespace) {
        *self.lock(slot) = digests;
    }

    fn reset(&self) {
        self.ready.store(false, Ordering::Release);
        Slot::all().for_each(|slot| self.lock(slot).clear());
    }

    fn lock(&self, slot: Slot) -> MutexGuard<'_, ByNamespace> {
        lock(&self.slots[slot.index()])
    }
}

/// The committer's progress in rebuilding the digests.
#[derive(Debug, Clone)]
pub(crate) struct DigestCounting {
    /// `None` if digests are disabled.
    key: Option<DigestKey>,
    mark: CountingMark,
    /// Set when a page could not be read. Counting resumes after the next commit.
    paused: bool,
}

/// The last row that has been counted.
#[derive(Debug, Clone)]
enum CountingMark {
    /// Up to and including this row key. An empty key means that nothing has been counted.
    Through(Vec<u8>),
    All,
}

impl DigestCounting {
    pub(crate) const fn new(key: Option<DigestKey>) -> Self {
        Self { key, mark: CountingMark::Through(Vec::new()), paused: false }
    }

    /// Returns the key for fingerprinting `row`, or `None` if the row is not counted.
    pub(crate) fn key_for(&self, row: &[u8]) -> Option<DigestKey> {
        match &self.mark {
            CountingMark::Through(mark) if row > mark.as_slice() => None,
            _ => self.key,
        }
    }

    /// Whether there are pages to be counted.
    pub(crate) const fn is_running(&self) -> bool {
        self.key.is_some() && !self.paused && matches!(self.mark, CountingMark::Through(_))
    }

    /// Starts over.
    pub(crate) fn restart(&mut self, shared: &EventualShared) {
        shared.digests.reset();
        *self = Self::new(self.key);
    }

    /// Applies the digest changes of a commit that has become visible.
    pub(crate) fn committed<'s>(
        &mut self,
        shared: &EventualShared,
        differences: &[BucketDifference],
        recount: impl Iterator<Item = &'s Slot>,
    ) {
        shared.digests.apply(differences);
        for &slot in recount {
            if let Err(error) = self.recount(shared, slot) {
                tracing::warn!(%slot, error, "cannot rebuild the slot's digest; rebuilding all digests");
                self.restart(shared);
                self.paused = true;
                return;
            }
        }
        self.paused = false;
    }

    /// Counts the next page.
    pub(crate) fn count_page(&mut self, shared: &EventualShared) {
        let (Some(key), CountingMark::Through(mark), false) = (self.key, &self.mark, self.paused) else { return };
        match read(shared, |layers| CountedPage::after(layers, &shared.collections, key, mark, None)) {
            Ok(page) => {
                shared.digests.apply(&page.rows);
                shared.meters.corrupt.add(page.corrupt);
                self.mark = page.last.map_or(CountingMark::All, CountingMark::Through);
                shared.digests.ready.store(matches!(self.mark, CountingMark::All), Ordering::Release);
            }
            Err(error) => {
                tracing::warn!(error, "cannot read records to build their digests; retrying after the next commit");
                self.paused = true;
            }
        }
    }

    /// Rebuilds a slot's digest from its rows up to the mark.
    fn recount(&self, shared: &EventualShared, slot: Slot) -> Result<(), String> {
        let Some(key) = self.key else { return Ok(()) };
        let (first, end) = slot_range(slot);
        let mut digests = ByNamespace::new();
        let mut next = Some(first.to_vec());
        while let Some(from) = next {
            let page = read(shared, |layers| CountedPage::after(layers, &shared.collections, key, &from, Some(&end)))?;
            let is_counted = |row: &Vec<u8>| self.key_for(row).is_some();
            for (row, _) in page.rows.into_iter().zip(&page.names).filter(|(_, row)| is_counted(row)) {
                digests.entry(row.ns.clone()).or_default().add(&row);
            }
            next = page.last;
        }
        shared.digests.replace(slot, digests);
        Ok(())
    }
}

fn read<T>(shared: &EventualShared, read: impl FnOnce(&RowLayers) -> Result<T, redb::Error>) -> Result<T, String> {
    read(&shared.layers()).map_err(|error| error.to_string())
}

/// The fingerprints of one page of rows, in key order.
#[derive(Default)]
struct CountedPage {
    rows: Vec<BucketDifference>,
    /// The row keys of `rows`.
    names: Vec<Vec<u8>>,
    corrupt: u64,
    /// The last row that was examined, or `None` if no rows remain.
    last: Option<Vec<u8>>,
}

impl CountedPage {
    /// Reads a page of the rows after `mark` and before `end`.
    fn after(
        layers: &RowLayers,
        collections: &OpenCollections,
        key: DigestKey,
        mark: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Self, redb::Error> {
        let (mut page, mut bytes) = (Self::default(), 0);
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        for (count, row) in (1..).zip(layers.range(RowTable::Records, (Bound::Excluded(mark), end))?) {
            let (name, sealed) = row?;
            bytes += page.take(layers, collections, key, name.value(), sealed.value())?;
            bytes += name.value().len() + sealed.value().len();
            if count >= PAGE_ROWS_MAX || bytes >= PAGE_BYTES {
                page.last = Some(name.value().to_vec());
                return Ok(page);
            }
        }
        Ok(page)
    }

    /// Counts a row, and returns the size of its parts.
    fn take(
        &mut self,
        layers: &RowLayers,
        collections: &OpenCollections,
        key: DigestKey,
        row: &[u8],
        sealed: &[u8],
    ) -> Result<usize, redb::Error> {
        let verified = parts::verify(layers.view(None), collections, key, row, sealed)?;
        let (Ok(slot), Ok(ns), Ok((stored, fingerprint))) = (slot_of_row(row), namespace_of_row(row), verified) else {
            self.corrupt += 1;
            return Ok(0);
        };
        let parts_cost = stored.parts_cost();
        if let Some(fingerprint) = fingerprint {
            let counted = CountedRow { fingerprint, cost: record_cost(row, sealed.len()) + parts_cost };
            self.rows.push(BucketDifference::of(slot, ns, row, None, Some(counted)));
            self.names.push(row.to_vec());
        }
        Ok(parts_cost as usize)
    }
}
