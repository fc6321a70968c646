//! Paginated scans: key listings, a slot's records, and the operation log.

use std::ops::Bound;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot};
use isochrone_replica::{Entry, Record, Sequence};

use super::listing::{Listed, Listing, LogPage, Logged, Page};
use super::memory::BorrowedName;
use super::tables::{RowTable, number_of};
use super::write_back::merged;
use super::write_set::RequestKey;
use crate::codec::{StoredOperation, StoredRecord, name_row, parse_name_row, parse_record_row, record_row, slot_of_row, slot_range};
use crate::{ReadError, Store};

/// The maximum number of keys examined for one page of a listing, whether or not they match. It bounds the duration of a call.
pub const LIST_EXAMINED_MAX: usize = 10_000;

/// The most keys read under one acquisition of the layers' lock.
const NAMES_AT_ONCE: usize = 512;
/// The fewest, because `want` may reject most of them.
const NAMES_AT_ONCE_MIN: usize = 16;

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
        let (mut listing, mut examined) = (Listing::default(), 0);
        loop {
            let count = limit.max(examined).clamp(NAMES_AT_ONCE_MIN, NAMES_AT_ONCE);
            let names = self.names(ns, kind, prefix, after.as_deref(), count)?;
            let is_last = names.len() < count;
            after = names.last().map(|(key, _)| key.as_bytes().to_vec());
            for (key, slot) in names {
                examined += 1;
                if want(&key) {
                    listing.items.extend(self.listed(slot, (ns, kind), &key)?);
                }
                if listing.items.len() >= limit || examined >= LIST_EXAMINED_MAX {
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
        self.shared.read(|layers| {
            let mut names = self.shared.write_back.keys(ns, kind, prefix, after, count);
            let unwritten = names.len();
            for row in layers.range(RowTable::Names, (from, Bound::Unbounded)).map_err(|error| self.disk_error(&error))? {
                let (name, slot) = row.map_err(|error| self.disk_error(&error))?;
                if names.len() == unwritten + count || !name.value().starts_with(&first) {
                    break;
                }
                if let (Ok((_, _, key)), Ok(slot)) = (parse_name_row(name.value()), slot_of_row(slot.value())) {
                    names.push((key, slot));
                }
            }
            if unwritten > 0 {
                names.sort_unstable();
                names.dedup();
                names.truncate(count);
            }
            Ok(names)
        })
    }

    pub(crate) fn listed(&self, slot: Slot, (ns, kind): (&Namespace, Kind), key: &Key) -> Result<Option<Listed>, ReadError> {
        let mut row = Vec::new();
        record_row(slot, ns, kind, key.as_bytes(), &mut row);
        let listed = |stored: &StoredRecord<'_>| {
            let (bytes, live) = (stored.value_bytes(), stored.is_live());
            Listed { key: key.clone(), version: stored.version, bytes, expires_at: stored.expires_at(), live }
        };
        self.shared.read(|layers| {
            let unwritten = self.shared.write_back.get(slot, BorrowedName::new(ns, kind, key.as_bytes()));
            let of_record = |record: Record| listed(&StoredRecord::of(&record, None));
            let Some(found) = layers.get(RowTable::Records, &row).map_err(|error| self.disk_error(&error))? else {
                return Ok(unwritten.map(of_record));
            };
            let Ok(stored) = StoredRecord::unseal(&row, found.value()) else {
                self.corrupt_record(ns, kind, key.as_bytes());
                return Ok(unwritten.map(of_record));
            };
            Ok(Some(unwritten.map_or_else(|| listed(&stored), |unwritten| of_record(merged(stored.to_record().ok(), unwritten)))))
        })
    }

    /// Returns a page of a slot's records after `after`. The page ends once its keys and values reach `bytes_max`, but covers at least one
    /// record. Corrupt records are skipped and counted.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn scan_slot(&self, slot: Slot, after: Option<&(Namespace, Kind, Key)>, bytes_max: usize) -> Result<Page, ReadError> {
        let (first, end) = slot_range(slot);
        let mut start = first.to_vec();
        if let Some((ns, kind, key)) = after {
            record_row(slot, ns, *kind, key.as_bytes(), &mut start);
        }
        self.shared.read(|layers| {
            let after = after.map(|(ns, kind, key)| BorrowedName::new(ns, *kind, key.as_bytes()));
            let (unwritten, is_all) = self.shared.write_back.scan(slot, after, bytes_max);
            let mut page = Page::default();
            let mut bytes = 0;
            let range = (Bound::Excluded(start.as_slice()), Bound::Excluded(end.as_slice()));
            for row in layers.range(RowTable::Records, range).map_err(|error| self.disk_error(&error))? {
                let (name, sealed) = row.map_err(|error| self.disk_error(&error))?;
                let Ok((_, ns, kind, key)) = parse_record_row(name.value()) else { continue };
                let at = (ns.clone(), kind, key.clone());
                match StoredRecord::unseal(name.value(), sealed.value()).and_then(|stored| stored.to_record()) {
                    Ok(record) => page.entries.push(Entry { ns, kind, key, record }),
                    Err(_) => drop(self.corrupt_record(&ns, kind, key.as_bytes())),
                }
                bytes += name.value().len() + sealed.value().len();
                if bytes >= bytes_max {
                    page.next = Some(at);
                    break;
                }
            }
            Ok(if unwritten.is_empty() { page } else { joined(page, unwritten, is_all) })
        })
    }

    /// Returns up to `count_max` entries of the operation log after `after`, in order. A corrupt entry is skipped, counted and logged, and
    /// anti-entropy (E6) delivers its write.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn log_after(&self, after: Sequence, count_max: usize) -> Result<LogPage, ReadError> {
        let first = LogPage { through: after, ..LogPage::default() };
        let after = after.0.to_be_bytes();
        self.shared.read(|layers| {
            let mut page = first.clone();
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

/// Merges a page from the tables with dirty values, up to the last key that both scans cover. If both have a key, its records are merged.
fn joined(page: Page, unwritten: Vec<Entry>, is_all: bool) -> Page {
    fn place(entry: &Entry) -> (&Namespace, Kind, &Key) {
        (&entry.ns, entry.kind, &entry.key)
    }
    let last_unwritten = unwritten.last().filter(|_| !is_all).map(|last| (last.ns.clone(), last.kind, last.key.clone()));
    let next = [page.next, last_unwritten].into_iter().flatten().min();
    let mut entries = page.entries;
    entries.extend(unwritten);
    entries.retain(|entry| next.as_ref().is_none_or(|(ns, kind, key)| place(entry) <= (ns, *kind, key)));
    entries.sort_by(|one, other| place(one).cmp(&place(other)).then(other.record.version.cmp(&one.record.version)));
    entries.dedup_by(|older, kept| {
        let is_same_key = place(older) == place(kept);
        if is_same_key {
            kept.record = merged(Some(older.record.clone()), kept.record.clone());
        }
        is_same_key
    });
    Page { entries, next }
}

fn parse_operation(sequence: u64, sealed: &[u8]) -> Option<Logged> {
    let stored = StoredOperation::unseal(sequence, sealed).ok()?;
    Some(Logged {
        sequence: Sequence(sequence),
        slot: stored.slot,
        ns: Namespace::new(stored.ns).ok()?,
        kind: stored.kind,
        key: Key::from_slice(stored.key).ok()?,
        version: stored.version,
        delta: stored.delta.and_then(|bytes| postcard::from_bytes(bytes).ok()),
        request: stored.request.and_then(|key| RequestKey::new(Bytes::copy_from_slice(key)).ok()),
    })
}
