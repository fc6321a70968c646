//! Paginated scans: key listings, a slot's records, and the operation log.

use std::ops::Bound;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot};
use isochrone_replica::{Entry, Sequence};

use super::cache::{EntryHead, SweepFilter};
use super::listing::{BoundedPage, Listed, Listing, LogPage, Logged, Page};
use super::lookup::{Lookup, StoredKey};
use super::memory::BorrowedName;
use super::tables::{RowTable, number_of};
use super::write_set::RequestKey;
use crate::codec::{StoredOperation, StoredRecord, name_row, parse_name_row, parse_record_row, record_row, slot_of_row, slot_range};
use crate::{ReadError, Store};

/// The maximum number of keys examined for one page of a listing, whether or not they match. It bounds the duration of a call.
pub const LIST_EXAMINED_MAX: usize = 10_000;

/// The most keys read under one acquisition of the layers' lock.
const NAMES_AT_ONCE: usize = 512;
/// The fewest, because `want` may reject most of them.
const NAMES_AT_ONCE_MIN: usize = 16;
/// The most operations for which a page of the log reserves memory in advance.
const LOG_PAGE_RESERVED_MAX: usize = 512;

impl Store {
    /// Returns a page of the keys of one namespace and kind that start with `prefix` and come after `after`. The page has at most `limit`
    /// keys that `want` accepts, and at most [`LIST_EXAMINED_MAX`] are examined. Corrupt records are skipped and counted.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn list(
        &self,
        ns: &Namespace,
        kind: Kind,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        want: &dyn Fn(&Key) -> bool,
    ) -> Result<Listing, ReadError> {
        let mut after = after.filter(|after| *after >= prefix).map(<[u8]>::to_vec);
        let mut listing = Listing::default();
        let mut examined = 0;
        let mut key_bytes = 0;
        loop {
            let count = limit.max(examined).clamp(NAMES_AT_ONCE_MIN, NAMES_AT_ONCE);
            let names = self.names(ns, kind, prefix, after.as_deref(), count)?;
            let is_last = names.len() < count;
            after = names.last().map(|(key, _)| key.as_bytes().to_vec());
            for (key, slot) in names {
                examined += 1;
                if want(&key) {
                    key_bytes += key.as_bytes().len();
                    listing.items.extend(self.listed(slot, (ns, kind), &key)?);
                }
                if listing.items.len() >= limit || examined >= LIST_EXAMINED_MAX || key_bytes > crate::internal::PAGE_KEY_BYTES_MAX {
                    listing.next = Some(key);
                    return Ok(listing);
                }
            }
            if is_last {
                return Ok(listing);
            }
        }
    }

    /// Returns the next `count` keys that start with `prefix`. It blocks the committer meanwhile.
    fn names(&self, ns: &Namespace, kind: Kind, prefix: &[u8], after: Option<&[u8]>, count: usize) -> Result<Vec<(Key, Slot)>, ReadError> {
        let (mut first, mut start) = (Vec::new(), Vec::new());
        name_row(ns, kind, prefix, &mut first);
        name_row(ns, kind, after.unwrap_or_default(), &mut start);
        let from = if after.is_some() { Bound::Excluded(start.as_slice()) } else { Bound::Included(first.as_slice()) };
        let mut names = self.shared.read(|layers| {
            let mut names = Vec::new();
            for row in layers.range(RowTable::Names, (from, Bound::Unbounded)).map_err(|error| self.disk_error(&error))? {
                let (name, slot) = row.map_err(|error| self.disk_error(&error))?;
                if names.len() == count || !name.value().starts_with(&first) {
                    break;
                }
                if let (Ok((_, _, key)), Ok(slot)) = (parse_name_row(name.value()), slot_of_row(slot.value())) {
                    names.push((key, slot));
                }
            }
            Ok(names)
        })?;
        // The cache is read last, because a migrating key enters it before it leaves the tables.
        let cached = self.shared.cache.keys(ns, kind, prefix, after, count);
        if names.is_empty() {
            return Ok(cached);
        } else if !cached.is_empty() {
            names.extend(cached);
            names.sort_unstable();
            names.dedup();
            names.truncate(count);
        }
        Ok(names)
    }

    pub(crate) fn listed(&self, slot: Slot, (ns, kind): (&Namespace, Kind), key: &Key) -> Result<Option<Listed>, ReadError> {
        let in_cache = || self.shared.cache.head(slot, BorrowedName::new(ns, kind, key.as_bytes()));
        let head = match self.find(slot, (ns, kind, key.as_bytes()), in_cache, |_, stored| Ok(Ok(EntryHead::of(stored)))) {
            Err(ReadError::Corrupt { .. }) => None,
            found => found?,
        };
        let Some(EntryHead { version, is_live, expires_at, value_bytes, .. }) = head else { return Ok(None) };
        Ok(Some(Listed { key: key.clone(), version, bytes: value_bytes.into(), expires_at, live: is_live }))
    }

    /// Returns a page of a slot's records after `after`. The page ends once its keys and values reach `bytes_max`, but covers at least one
    /// record. Corrupt records are skipped and counted.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn scan_slot(&self, slot: Slot, after: Option<&(Namespace, Kind, Key)>, bytes_max: usize) -> Result<Page, ReadError> {
        Ok(self.scan(slot, after, bytes_max, usize::MAX, None)?.page)
    }

    /// An indexed collection of more than `whole_bytes_max` is only named.
    pub(crate) fn scan(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        whole_bytes_max: usize,
        filter: Option<SweepFilter<'_>>,
    ) -> Result<BoundedPage, ReadError> {
        let BoundedPage { page, mut omitted } = self.scan_tables(slot, after, bytes_max, whole_bytes_max, filter)?;
        let page = joined(page, self.shared.cache.scan(slot, after, bytes_max, filter));
        omitted.retain(|name| page.next.as_ref().is_none_or(|last| name <= last));
        Ok(BoundedPage { page, omitted })
    }

    fn scan_tables(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        whole_bytes_max: usize,
        filter: Option<SweepFilter<'_>>,
    ) -> Result<BoundedPage, ReadError> {
        let (first, end) = slot_range(slot);
        let mut start = first.to_vec();
        if let Some((ns, kind, key)) = after {
            record_row(slot, ns, *kind, key.as_bytes(), &mut start);
        }
        let (rows, next) = self.shared.read(|layers| {
            let mut rows = Vec::new();
            let mut bytes = 0;
            let range = (Bound::Excluded(start.as_slice()), Bound::Excluded(end.as_slice()));
            for row in layers.range(RowTable::Records, range).map_err(|error| self.disk_error(&error))? {
                let (name, sealed) = row.map_err(|error| self.disk_error(&error))?;
                let Ok((_, ns, kind, key)) = parse_record_row(name.value()) else { continue };
                let found = match StoredRecord::unseal(name.value(), sealed.value()) {
                    Ok(stored) if filter.is_some_and(|filter| is_spared_by(filter, &ns, &stored)) => continue,
                    Ok(stored) => {
                        bytes += stored.parts_cost() as usize;
                        let key = StoredKey { slot, ns: &ns, kind, key: key.as_bytes() };
                        self.open_row(key, layers.view(None), &stored).map_err(|error| self.disk_error(&error))?
                    }
                    Err(corrupt) => Err(corrupt),
                };
                match found {
                    Ok(found) => rows.push((ns.clone(), kind, key.clone(), found)),
                    Err(_) => drop(self.corrupt_record(&ns, kind, key.as_bytes())),
                }
                bytes += name.value().len() + sealed.value().len();
                if bytes >= bytes_max {
                    return Ok((rows, Some((ns, kind, key))));
                }
            }
            Ok((rows, None))
        })?;
        // A collection is read now, so that it does not hold up the committer.
        let mut entries = Vec::with_capacity(rows.len());
        let mut omitted = Vec::new();
        for (ns, kind, key, found) in rows {
            if matches!(&found, Lookup::Indexed(collection) if collection.bytes() > whole_bytes_max) {
                omitted.push((ns, kind, key));
                continue;
            }
            match found.into_whole() {
                Ok(record) => entries.extend(record.map(|record| Entry { ns, kind, key, record })),
                Err(ReadError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(BoundedPage { page: Page { entries, next }, omitted })
    }

    /// Returns up to `count_max` entries of the operation log after `after`, in order. A corrupt entry is skipped, counted and logged, and
    /// anti-entropy (E6) delivers its write.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn log_after(&self, after: Sequence, count_max: usize) -> Result<LogPage, ReadError> {
        let first = LogPage { through: after, ..LogPage::default() };
        let expected = count_max.min(self.stats().last_sequence.0.saturating_sub(after.0) as usize);
        let after = after.0.to_be_bytes();
        self.shared.read(|layers| {
            let mut page = LogPage { operations: Vec::with_capacity(expected.min(LOG_PAGE_RESERVED_MAX)), ..first.clone() };
            let rows = layers.range(RowTable::Log, (Bound::Excluded(&after), Bound::Unbounded)).map_err(|error| self.disk_error(&error))?;
            for row in rows.take(count_max) {
                let (sequence, sealed) = row.map_err(|error| self.disk_error(&error))?;
                let sequence = number_of(sequence.value());
                page.through = Sequence(sequence);
                match parse_operation(sequence, sealed.value()) {
                    Some(operation) => page.operations.push(operation),
                    None => {
                        page.skipped += 1;
                        self.shared.meters.corrupt.add(1);
                        tracing::error!(sequence, "an operation log entry fails its checksum");
                    }
                }
            }
            Ok(page)
        })
    }
}

/// Whether a sweep has nothing to do with an indexed collection, because it has not expired and nothing of it is wanted.
fn is_spared_by(filter: SweepFilter<'_>, ns: &Namespace, stored: &StoredRecord<'_>) -> bool {
    let is_newer = stored.index().is_some_and(|index| index.totals.earliest() > Some((filter.all_through)(ns)));
    is_newer && stored.expires_at().is_none_or(|at| at > filter.now)
}

/// Merges a page from the tables with a later one from the cache, up to the last key that both cover.
fn joined(rows: Page, cached: Page) -> Page {
    fn place(entry: &Entry) -> (&Namespace, Kind, &Key) {
        (&entry.ns, entry.kind, &entry.key)
    }
    if cached.entries.is_empty() {
        return rows;
    }
    let next = [rows.next, cached.next].into_iter().flatten().min();
    let mut entries = cached.entries;
    entries.extend(rows.entries);
    entries.retain(|entry| next.as_ref().is_none_or(|(ns, kind, key)| place(entry) <= (ns, *kind, key)));
    // The sort is stable, so a key that has just migrated keeps its record from the cache.
    entries.sort_by(|one, other| place(one).cmp(&place(other)));
    entries.dedup_by(|one, other| place(one) == place(other));
    Page { entries, next }
}

fn parse_operation(sequence: u64, sealed: &[u8]) -> Option<Logged> {
    let stored = StoredOperation::unseal(sequence, sealed).ok()?;
    Some(Logged {
        sequence: Sequence(sequence),
        slot: stored.slot,
        ns: Namespace::new(stored.ns).ok()?,
        kind: stored.kind,
        key: Key::long(stored.key).ok()?,
        version: stored.version,
        delta: stored.delta.and_then(|bytes| postcard::from_bytes(bytes).ok()),
        request: stored.request.and_then(|key| RequestKey::new(Bytes::copy_from_slice(key)).ok()),
    })
}
