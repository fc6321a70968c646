//! Lookups and scans of the cache.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version, WallMicros, lock};
use isochrone_replica::{Causes, Entry, Live, Record};

use super::Cache;
use super::block::{EntryHead, FlushedValue};
use super::directory::FileHandle;
use super::entries::{EntryFlags, FlushedEntry, NEVER, SlotEntries, Ticket, second_of};
use super::touch::Touch;
use crate::disk_waits::block_only_this_task;
use crate::eventual::cached_read::{PREFETCH_KEYS, PrefetchList, touch};
use crate::eventual::memory::{BorrowedName, CacheMiss, CopyArena};
use crate::{Before, Page};

/// An entry's record. A flushed one is decoded on demand, after the slot's lock is released.
pub(crate) enum CachedRecord {
    Dirty(Record),
    Flushed(FlushedValue),
    Touched(Record),
}

impl CachedRecord {
    pub(crate) fn into_record(self) -> Option<Record> {
        match self {
            Self::Dirty(record) | Self::Touched(record) => Some(record),
            Self::Flushed(value) => value.stored().and_then(|stored| stored.to_record()).ok(),
        }
    }

    pub(crate) fn into_causes(self) -> Option<Arc<Causes>> {
        match self {
            Self::Dirty(record) | Self::Touched(record) => record.causes,
            Self::Flushed(value) => value.stored().ok()?.causes,
        }
    }
}

/// The result of looking for a key in the cache.
pub(crate) enum CacheRead {
    Found(CachedRecord),
    Absent,
    OnDisk,
}

/// Limits a scan to the entries that garbage collection may drop or prune.
#[derive(Clone, Copy)]
pub(crate) struct SweepFilter<'a> {
    pub(crate) now: WallMicros,
    /// For a namespace, the time up to which any entry with contents that old is wanted.
    pub(crate) all_through: &'a dyn Fn(&Namespace) -> Hlc,
}

impl Cache {
    /// Reads the record at `position`, and keeps the slot locked even while it waits for the disk. If its file does not return it, the
    /// entry becomes a loss (C10).
    pub(super) fn read_at(&self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<CachedRecord> {
        let Some(flushed) = entries.flushed_at(position) else {
            return entries.copy_at(position).map(CachedRecord::Dirty);
        };
        let bytes = match self.bytes_in_memory(&flushed) {
            Some(bytes) => Ok(bytes),
            None => self.locked_waits.wait(|| self.bytes_from_disk(&flushed)),
        };
        let record = bytes.and_then(|bytes| flushed_record(bytes, entries.name_at(position), &flushed));
        record.inspect_err(|error| self.mark_damaged(slot, entries, position, error)).ok()
    }

    fn mark_damaged(&self, slot: Slot, entries: &mut SlotEntries, position: usize, error: &io::Error) {
        tracing::debug!(location = ?entries.location_at(position), %error, "cannot read a cache entry; it is a miss");
        self.meters.cache_damaged.increment(1);
        self.losses.record();
        self.memory.invalidate(entries.name_at(position));
        entries.state_mut(position).flags.set(EntryFlags::DAMAGED, true);
        lock(&self.damaged).push(entries.ticket(slot, position));
    }

    fn file_of(&self, flushed: &FlushedEntry) -> Option<FileHandle> {
        self.files.read().unwrap_or_else(PoisonError::into_inner).get(&flushed.location.file).cloned()
    }

    fn bytes_in_memory(&self, flushed: &FlushedEntry) -> Option<Vec<u8>> {
        let mut bytes = vec![0; flushed.location.length as usize];
        let is_hit = self.file_of(flushed)?.read_without_waiting(flushed.location.offset.into(), &mut bytes);
        self.page_misses.record(is_hit);
        is_hit.then_some(bytes)
    }

    fn bytes_from_disk(&self, flushed: &FlushedEntry) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; flushed.location.length as usize];
        self.file_of(flushed).ok_or(io::ErrorKind::NotFound)?.read(flushed.location.offset.into(), &mut bytes)?;
        Ok(bytes)
    }

    /// Reads a key's record. The slot is not locked while its file is read.
    ///
    /// With `missed`, which the memory tier has returned, the read is a use. A frequently read dirty record is then promoted to the hot
    /// copies.
    pub(crate) fn read(&self, slot: Slot, name: BorrowedName<'_>, missed: Option<&CacheMiss>, may_wait: bool) -> CacheRead {
        loop {
            let Some(mut entries) = self.lock_if_used(slot) else { return CacheRead::Absent };
            entries.prefetch_tags();
            let Some(position) = entries.intact(name) else { return CacheRead::Absent };
            let flushed = entries.flushed_at(position);
            let mut bytes = None;
            if !may_wait && let Some(flushed) = &flushed {
                if !self.page_misses.are_frequent() {
                    bytes = self.bytes_in_memory(flushed);
                }
                if bytes.is_none() {
                    return CacheRead::OnDisk;
                }
            }
            if missed.is_some() {
                entries.state_mut(position).credits.add_local(1);
            }
            // The caller may keep any flushed record in the memory tier, even if the read is no use.
            if missed.is_some() || flushed.is_some() {
                entries.state_mut(position).flags.set(EntryFlags::READ, true);
            }
            let Some(flushed) = flushed else {
                let Some(record) = entries.copy_at(position) else { return CacheRead::Absent };
                if let Some(missed) = missed {
                    self.memory.promote(missed, name, &record);
                }
                return CacheRead::Found(CachedRecord::Dirty(record));
            };
            drop(entries);
            let bytes = bytes.or_else(|| self.bytes_in_memory(&flushed));
            let bytes = bytes.map_or_else(|| block_only_this_task(|| self.bytes_from_disk(&flushed)), Ok);
            let error = match bytes.and_then(|bytes| flushed_record(bytes, name, &flushed)) {
                Ok(record) => return CacheRead::Found(record),
                Err(error) => error,
            };
            // The record may have moved since, and its file may be gone.
            let mut entries = self.lock(slot);
            let is_unmoved = |position: &usize| entries.flushed_at(*position).is_some_and(|now| now.location == flushed.location);
            if let Some(position) = entries.intact(name).filter(is_unmoved) {
                self.mark_damaged(slot, &mut entries, position, &error);
            }
        }
    }

    /// Returns a key's record. That does not count as a use.
    pub(crate) fn peek(&self, slot: Slot, name: BorrowedName<'_>) -> Option<CachedRecord> {
        match self.read(slot, name, None, true) {
            CacheRead::Found(record) => Some(record),
            CacheRead::Absent | CacheRead::OnDisk => None,
        }
    }

    /// The size of a key's record in a file, or `None` if it has no entry.
    pub(crate) fn flushed_bytes(&self, slot: Slot, name: BorrowedName<'_>) -> Option<u64> {
        let entries = self.lock_if_used(slot)?;
        Some(entries.flushed_at(entries.intact(name)?).map_or(0, |flushed| flushed.location.length.into()))
    }

    /// Whether reading a key would probably wait for the disk, or `None` if it has no entry.
    pub(crate) fn is_on_disk(&self, slot: Slot, name: BorrowedName<'_>) -> Option<bool> {
        let entries = self.lock_if_used(slot)?;
        let flushed = entries.flushed_at(entries.intact(name)?);
        drop(entries);
        Some(flushed.is_some_and(|flushed| self.page_misses.are_frequent() || self.bytes_in_memory(&flushed).is_none()))
    }

    /// Returns an empty value with a key's version and deadline, if the key is known to be a value without a content type.
    pub(crate) fn empty_value(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Record> {
        let entries = self.lock_if_used(slot)?;
        entries.prefetch_tags();
        let position = entries.intact(name).filter(|position| entries.has(*position, EntryFlags::UNTYPED))?;
        let copy = entries.copy_at(position)?;
        Some(Record::live(copy.version, Live { value: Bytes::new(), content_type: None, expires_at: copy.expires_at() }))
    }

    /// Returns a key's record if it is dirty.
    pub(crate) fn dirty_record(&self, slot: Slot, name: BorrowedName<'_>, is_use: bool) -> Option<Record> {
        let mut entries = self.lock_if_used(slot)?;
        entries.prefetch_tags();
        let position = entries.position_of(name).filter(|position| !entries.has(*position, EntryFlags::FLUSHED))?;
        if is_use {
            entries.state_mut(position).credits.add_local(1);
        }
        entries.copy_at(position)
    }

    pub(crate) fn head(&self, slot: Slot, name: BorrowedName<'_>) -> Option<EntryHead> {
        let entries = self.lock_if_used(slot)?;
        entries.head_at(entries.intact(name)?)
    }

    /// Like [`Self::head`], without the length, for which a dirty collection would have to be encoded.
    pub(crate) fn before(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Before> {
        let entries = self.lock_if_used(slot)?;
        let position = entries.intact(name)?;
        match entries.flushed_at(position) {
            Some(FlushedEntry { head, .. }) => Some(Before { version: head.version, live: head.is_live, expires_at: head.expires_at }),
            None => Some(Before::of(&entries.copy_at(position)?)),
        }
    }

    /// See [`Store::prefetch`](crate::Store::prefetch).
    pub(crate) fn prefetch(&self, names: &[(Slot, BorrowedName<'_>)]) {
        self.prefetch_with(names, |entries, name| entries.likely_position(name.tag()));
    }

    /// Prefetches the entries of the first tickets.
    pub(super) fn prefetch_tickets<'t>(&self, tickets: impl IntoIterator<Item = &'t Ticket>) {
        let tags: PrefetchList<_> = tickets.into_iter().take(PREFETCH_KEYS).map(|ticket| (ticket.slot, ticket.tag)).collect();
        self.prefetch_for_change(&tags);
    }

    /// Prefetches the entries with these tags, or the places where they would be inserted.
    pub(crate) fn prefetch_for_change(&self, tags: &[(Slot, u16)]) {
        self.prefetch_with(tags, |entries, tag| {
            entries.prefetch_for_change();
            entries.likely_position(*tag)
        });
    }

    /// Prefetches one entry in each of some slots.
    pub(super) fn prefetch_with<T>(&self, wanted: &[(Slot, T)], position_of: impl Fn(&SlotEntries, &T) -> Option<usize>) {
        if !self.is_in_use() {
            return;
        }
        touch(wanted.iter().map(|(slot, _)| self.slots[slot.index()].is_poisoned()));
        let locked: PrefetchList<_> =
            wanted.iter().filter_map(|(slot, entry)| Some((self.slots[slot.index()].try_lock().ok()?, entry))).collect();
        locked.iter().for_each(|(entries, _)| entries.prefetch_tags());
        let copies: PrefetchList<_> =
            locked.iter().filter_map(|(entries, entry)| entries.copy_to_prefetch(position_of(entries, entry)?)).collect();
        CopyArena::prefetch_copies(&copies);
    }

    /// Counts a slot's values in `ns` that exist at `now`, in whole milliseconds. It reads only the objects that a flush has cut.
    pub(crate) fn count_values(&self, slot: Slot, ns: &Namespace, now: WallMicros, flush: Option<Version>, only_expiring: bool) -> u64 {
        let Some(mut entries) = self.lock_if_used(slot) else { return 0 };
        let mut ranges = entries.key_spaces().into_iter();
        let Some(range) = ranges.find(|range| entries.name_at(range.start).key_in(ns, Kind::Value).is_some()) else { return 0 };
        let second = second_of(now);
        let is_unexpired = |record: Record| record.expires_at().is_none_or(|at| at.millis() >= now.millis());
        let mut count = 0;
        for position in range {
            let state = entries.states()[position];
            let exists = match flush {
                _ if only_expiring && state.deadline == NEVER => false,
                _ if state.flags.has(EntryFlags::DELETED) || state.flags.has(EntryFlags::DAMAGED) => false,
                Some(flush) if entries.version_at(position) < flush => false,
                // The flush may have removed a part of the object.
                Some(flush) if entries.oldest_at(position) <= flush.hlc => {
                    let record = self.read_at(slot, &mut entries, position).and_then(CachedRecord::into_record);
                    record.is_some_and(|record| is_unexpired(record.after_flush(flush)))
                }
                _ if state.deadline == second => entries.copy_at(position).is_some_and(is_unexpired),
                _ => state.deadline > second,
            };
            count += u64::from(exists);
        }
        count
    }

    /// Adds the size of each namespace's entries in a slot to `totals`.
    pub(crate) fn add_costs(&self, slot: Slot, totals: &mut BTreeMap<Namespace, u64>) {
        let Some(mut entries) = self.lock_if_used(slot) else { return };
        for range in entries.key_spaces() {
            let ns = entries.name_at(range.start).namespace();
            let cost = if range.len() == entries.len() { entries.usage().cost } else { entries.cost_of(range) };
            if let Some(ns) = ns {
                *totals.entry(ns).or_default() += cost;
            }
        }
    }

    /// Returns the names of up to `count_max` of a slot's entries.
    pub(crate) fn names(&self, slot: Slot, count_max: usize) -> Vec<(Namespace, Kind, Key)> {
        let Some(entries) = self.lock_if_used(slot) else { return Vec::new() };
        let intact = (0..entries.len()).filter(|position| !entries.has(*position, EntryFlags::DAMAGED));
        intact.filter_map(|position| entries.name_at(position).parse()).take(count_max).collect()
    }

    /// Returns a slot's entries after `after` until they reach `bytes_max`. The slot is locked for one entry at a time.
    pub(crate) fn scan(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        filter: Option<SweepFilter<'_>>,
    ) -> Page {
        let mut page = Page { entries: Vec::new(), next: after.cloned() };
        let mut bytes = 0;
        while let Some(mut entries) = self.lock_if_used(slot) {
            let after = page.next.as_ref().map(|(ns, kind, key)| BorrowedName::new(ns, *kind, key.as_bytes()));
            // Most sweeps of a slot find nothing, and need not sort it.
            if after.is_none() && next_match(&mut entries, 0, filter).is_none() {
                break;
            }
            let start = entries.partition_point(|name| Some(name) <= after);
            let Some(position) = next_match(&mut entries, start, filter) else { break };
            if bytes >= bytes_max.max(1) {
                return page;
            }
            let Some((ns, kind, key)) = entries.name_at(position).parse() else { break };
            drop(entries);
            let found = self.peek(slot, BorrowedName::new(&ns, kind, key.as_bytes()));
            page.next = Some((ns.clone(), kind, key.clone()));
            if let Some(record) = found.and_then(CachedRecord::into_record) {
                bytes += key.as_bytes().len() + record.bytes();
                page.entries.push(Entry { ns, kind, key, record });
            }
        }
        Page { next: None, ..page }
    }
}

fn flushed_record(bytes: Vec<u8>, name: BorrowedName<'_>, flushed: &FlushedEntry) -> io::Result<CachedRecord> {
    if flushed.touch.is_empty() {
        return FlushedValue::verify(bytes, name, flushed.head.version).map(CachedRecord::Flushed);
    }
    let touch = Touch::decode(&flushed.touch).ok_or(io::ErrorKind::InvalidData)?;
    let written = CachedRecord::Flushed(FlushedValue::verify(bytes, name, touch.written)?).into_record();
    Ok(CachedRecord::Touched(written.and_then(|written| touch.apply(&written)).ok_or(io::ErrorKind::InvalidData)?))
}

/// Returns the first intact entry from `start` on that the filter accepts.
fn next_match(entries: &mut SlotEntries, start: usize, filter: Option<SweepFilter<'_>>) -> Option<usize> {
    let ranges = entries.key_spaces();
    let is_intact = |position: &usize| !entries.has(*position, EntryFlags::DAMAGED);
    let Some(filter) = filter else { return (start..entries.len()).find(is_intact) };
    let now = second_of(filter.now);
    ranges.into_iter().filter(|range| range.end > start).find_map(|range| {
        let through = entries.name_at(range.start).namespace().map_or(Hlc::ZERO, |ns| (filter.all_through)(&ns));
        let is_typed = !entries.is_value_at(range.start);
        let is_wanted = |position: &usize| {
            let state = &entries.states()[*position];
            // The keeper collects tombstones.
            state.is_live() && (state.deadline <= now || is_typed || through > Hlc::ZERO && entries.oldest_at(*position) <= through)
        };
        (range.start.max(start)..range.end).filter(is_wanted).find(is_intact)
    })
}
