//! E6: what each slot holds, in sums that are kept up with every commit.
//!
//! A row's [`Fingerprint`] covers its name and its state as they lie on the disk: namespace, kind and key; version and state. What is evictable is left
//! out, since replicas need not hold the same of it. Each namespace has sums of its own in each slot: which of them two daemons share is for their placement to say.
//!
//! The sums live in memory only. After an open they are made from the rows once more, page by page, by the committer itself in between its commits:
//!
//! ```text
//!   rows of the table `records`, in order:   slot 0 ........ slot 17 | slot 17 ........ slot 4095
//!                                            counted, up to and with ^ the mark       not yet
//! ```
//!
//! What holds all along, as of the last commit: *the sums are over exactly the rows up to the mark*. A page adds the rows that follow the mark and moves it behind
//! them; nothing can change meanwhile, since the same task commits. A commit then takes what it replaces or removes out of the sums and puts what it writes in, for
//! rows up to the mark only; the others are met later by a page, in the state that they have then. So no old state of the table is held on to, writers wait for one
//! page at most, and with the mark behind the last row the sums are those of the whole table. The differences of a commit are applied once it is visible, and
//! not at all if it fails. When the disk is opened again after an error, and may have gone back in time, counting starts over.
//!
//! A row that was counted and is found damaged when it is replaced can't be taken out, because nobody knows what it was: then its slot is counted anew on the spot.
//! One that is damaged when a page meets it is not counted, so that the comparison with other replicas finds it missing, and brings it back.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use isochrone_ident::{Namespace, SLOTS, Slot, lock};
use isochrone_replica::{DigestKey, Fingerprint, SlotDigest, bucket_of};

use super::layers::RowLayers;
use super::shared::EventualShared;
use super::tables::RowTable;
use crate::codec::{StoredRecord, fingerprint, namespace_of_row, slot_of_row, slot_range};

/// Most rows of a page, so that a writer waits for a millisecond at most when the pages are in memory.
const PAGE_ROWS_MAX: usize = 512;
/// A page ends once it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// What is to be added to the sum of a bucket; a wrapping number, so that it may take away as well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketDifference {
    pub(crate) slot: Slot,
    ns: Namespace,
    bucket: u8,
    by: Fingerprint,
}

impl BucketDifference {
    /// What the change of a row makes.
    pub(crate) fn of(slot: Slot, ns: Namespace, row: &[u8], old: Option<Fingerprint>, new: Option<Fingerprint>) -> Self {
        let [old, new] = [old, new].map(|print| print.map_or(0, |print| print.0));
        let bucket = bucket_of(row.get(2..).unwrap_or_default());
        Self { slot, ns, bucket, by: Fingerprint(new.wrapping_sub(old)) }
    }
}

/// The sums of one slot.
type ByNamespace = BTreeMap<Namespace, SlotDigest>;

/// The sums as readers see them. A namespace without rows in a slot has none there.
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

    /// The digest of the rows of those namespaces that count.
    pub(crate) fn of_slot(&self, slot: Slot, counts: impl Fn(&Namespace) -> bool) -> SlotDigest {
        let digests = self.lock(slot);
        let mut counted = digests.iter().filter(|(ns, _)| counts(ns)).map(|(_, digest)| digest);
        let mut sum = counted.next().cloned().unwrap_or_default();
        counted.for_each(|digest| sum.merge(digest));
        sum
    }

    fn apply(&self, differences: &[BucketDifference]) {
        for difference in differences {
            let mut digests = self.lock(difference.slot);
            if let Some(digest) = digests.get_mut(&difference.ns) {
                digest.add(difference.bucket, difference.by);
            } else {
                digests.entry(difference.ns.clone()).or_default().add(difference.bucket, difference.by);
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

/// How far the rows are counted: the committer's part.
#[derive(Debug, Clone)]
pub(crate) struct DigestCounting {
    /// `None`: no digests are kept.
    key: Option<DigestKey>,
    mark: CountingMark,
    /// A page could not be read; goes on after the next commit.
    paused: bool,
}

/// Up to which row.
#[derive(Debug, Clone)]
enum CountingMark {
    /// Up to and with this one; before the first when it is empty.
    Through(Vec<u8>),
    All,
}

impl DigestCounting {
    pub(crate) const fn new(key: Option<DigestKey>) -> Self {
        Self { key, mark: CountingMark::Through(Vec::new()), paused: false }
    }

    /// The key to fingerprint a row with, if it is counted.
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

    /// A commit has become visible.
    pub(crate) fn committed<'s>(
        &mut self,
        shared: &EventualShared,
        differences: &[BucketDifference],
        recount: impl Iterator<Item = &'s Slot>,
    ) {
        shared.digests.apply(differences);
        for &slot in recount {
            if let Err(error) = self.recount(shared, slot) {
                tracing::warn!(%slot, error, "the slot's digest could not be made anew; all are");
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
        match read(shared, |layers| CountedPage::after(layers, key, mark, None)) {
            Ok(page) => {
                shared.digests.apply(&page.rows);
                shared.meters.corrupt.add(page.corrupt);
                self.mark = page.last.map_or(CountingMark::All, CountingMark::Through);
                shared.digests.ready.store(matches!(self.mark, CountingMark::All), Ordering::Release);
            }
            Err(error) => {
                tracing::warn!(error, "the records could not be read for their digests; tried again after the next commit");
                self.paused = true;
            }
        }
    }

    /// Makes the digest of a slot anew, of its rows up to the mark.
    fn recount(&self, shared: &EventualShared, slot: Slot) -> Result<(), String> {
        let Some(key) = self.key else { return Ok(()) };
        let (first, end) = slot_range(slot);
        let mut digests = ByNamespace::new();
        let mut next = Some(first.to_vec());
        while let Some(from) = next {
            let page = read(shared, |layers| CountedPage::after(layers, key, &from, Some(&end)))?;
            let is_counted = |row: &Vec<u8>| self.key_for(row).is_some();
            for (row, _) in page.rows.into_iter().zip(&page.names).filter(|(_, row)| is_counted(row)) {
                digests.entry(row.ns).or_default().add(row.bucket, row.by);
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

/// Rows in order.
#[derive(Default)]
struct CountedPage {
    rows: Vec<BucketDifference>,
    /// The names of `rows`.
    names: Vec<Vec<u8>>,
    corrupt: u64,
    /// The last row that was looked at; `None` when there are no more.
    last: Option<Vec<u8>>,
}

impl CountedPage {
    /// The rows after `mark` and before `end`.
    fn after(layers: &RowLayers, key: DigestKey, mark: &[u8], end: Option<&[u8]>) -> Result<Self, redb::Error> {
        let (mut page, mut bytes) = (Self::default(), 0);
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        for (count, row) in (1..).zip(layers.range(RowTable::Records, (Bound::Excluded(mark), end))?) {
            let (name, sealed) = row?;
            page.take(key, name.value(), sealed.value());
            bytes += name.value().len() + sealed.value().len();
            if count >= PAGE_ROWS_MAX || bytes >= PAGE_BYTES {
                page.last = Some(name.value().to_vec());
                return Ok(page);
            }
        }
        Ok(page)
    }

    fn take(&mut self, key: DigestKey, row: &[u8], sealed: &[u8]) {
        let (Ok(slot), Ok(ns), Ok(_)) = (slot_of_row(row), namespace_of_row(row), StoredRecord::unseal(row, sealed)) else {
            self.corrupt += 1;
            return;
        };
        let Some(print) = fingerprint(key, row, sealed) else { return };
        self.rows.push(BucketDifference::of(slot, ns, row, None, Some(print)));
        self.names.push(row.to_vec());
    }
}
