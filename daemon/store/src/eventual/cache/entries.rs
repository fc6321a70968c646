//! The cache entries of one slot.

use std::ops::Range;

use bytes::Bytes;
use isochrone_ident::{Hlc, Kind, Slot, Version, WallMicros};
use isochrone_replica::internal::{evicted_through, is_large_collection, lacks_bytes, oldest_write};
use isochrone_replica::{Live, Record, State, is_object_version};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::block::{EntryHead, Location};
use super::policies::CachePolicy;
use super::queued_size::QueuedSize;
use super::usage::CacheUsage;
use super::uses::Credits;
use super::uses::UseReport;
use crate::codec::{StoredRecord, encode_into};
use crate::eventual::cached_read::touch;
use crate::eventual::memory::{BorrowedName, CopyArena, CopyHandle, PlainValue, reserve_one};

/// The number of tags compared at a time.
const TAGS_AT_ONCE: usize = 32;
/// With more entries, a binary search is faster than a scan of the tags, so they are kept sorted.
const TAG_SCAN_MAX: usize = 4096;
/// An entry's memory beyond what its copy counts: the rest of its state, its tickets and its ghost.
const STATE_BYTES: u64 = 12;
/// A slot remembers this many uses of keys that have not arrived.
const EARLY_USES_MAX: usize = 512;
/// What a cache file holds for an entry beyond its key and the record's payload, and the part of that which is in the head.
const STORED_BYTES: usize = 64;
const HEAD_BYTES: usize = 48;
const PLACEHOLDER_BYTES_MAX: usize = 40;
/// No large collection costs less.
const COLLECTION_COST_MIN: u32 = 12 << 10;
/// The deadline of an entry that does not expire.
pub(super) const NEVER: u32 = u32::MAX;

/// An entry's flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EntryFlags(u16);

impl EntryFlags {
    /// No commit has registered the latest write yet.
    pub(super) const NEW: Self = Self(1);
    /// The entry has yet to be appended to the operation log (E5).
    pub(super) const UNLOGGED: Self = Self(1 << 1);
    /// The record is in a cache file, and memory has only its head.
    pub(super) const FLUSHED: Self = Self(1 << 2);
    /// The flushed record could not be read. The entry counts as absent.
    pub(super) const DAMAGED: Self = Self(1 << 3);
    /// The flush queue has a ticket for the entry.
    pub(super) const QUEUED: Self = Self(1 << 4);
    /// The entry has not been written since that ticket was queued.
    pub(super) const IDLE: Self = Self(1 << 5);
    /// The eviction policy has a ticket for the entry.
    pub(super) const TRACKED: Self = Self(1 << 6);
    /// The entry has been read, so the memory tier may have a copy.
    pub(super) const READ: Self = Self(1 << 7);
    /// The entry's turn has come, and another replica is expected to evict it.
    pub(super) const CONDEMNED: Self = Self(1 << 8);
    /// The record is a tombstone, an eviction, or a Redis object without contents.
    pub(super) const DELETED: Self = Self(1 << 9);
    /// A commit wrote the dirty record, so it is flushed and synced before the next WAL frame.
    pub(super) const COMMITTED: Self = Self(1 << 10);
    /// The record is never flushed.
    pub(super) const MEMORY_ONLY: Self = Self(1 << 11);
    /// The entry is never evicted.
    pub(super) const PINNED: Self = Self(1 << 12);
    /// The record is known to be a value without a content type. Cache files do not say so, and a start leaves it unset.
    pub(super) const UNTYPED: Self = Self(1 << 13);
    /// The record is a string without its bytes (C8).
    pub(super) const REMOTE: Self = Self(1 << 14);
    /// The dirty record is an eviction.
    pub(super) const EVICTED: Self = Self(1 << 15);

    pub(super) const fn has(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }

    /// Sets or clears a flag, and returns whether it was set before.
    pub(super) const fn set(&mut self, flag: Self, is_set: bool) -> bool {
        let had = self.has(flag);
        self.0 = if is_set { self.0 | flag.0 } else { self.0 & !flag.0 };
        had
    }
}

/// What is known of an entry without unpacking its copy.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EntryState {
    /// The bytes that count against the budget.
    pub(super) cost: u32,
    /// The record's hash for digests, or 0 until one needs it.
    pub(super) hash: u32,
    /// The Unix second in which the entry expires, or [`NEVER`].
    pub(super) deadline: u32,
    pub(super) flags: EntryFlags,
    /// Uses that the eviction policy has not consumed yet.
    pub(super) credits: Credits,
    /// Distinguishes entries with the same tag.
    stamp: u8,
}

impl EntryState {
    pub(super) const fn is_live(&self) -> bool {
        !self.flags.has(EntryFlags::DELETED) && !self.flags.has(EntryFlags::DAMAGED)
    }

    pub(super) fn set_type(&mut self, record: &Record) {
        self.flags.set(EntryFlags::UNTYPED, matches!(record.state, State::Live(Live { content_type: None, .. })));
    }

    fn describe(&mut self, is_live: bool, expires_at: Option<WallMicros>, cost: usize) {
        // A Redis object without contents expires at 0. Like a tombstone, it is needed until it is settled.
        let is_deleted = !is_live || expires_at == Some(WallMicros(0));
        self.hash = 0;
        self.flags.set(EntryFlags::DELETED, is_deleted);
        self.flags.set(EntryFlags::DAMAGED, false);
        self.deadline = if is_deleted { NEVER } else { expires_at.map_or(NEVER, second_of) };
        self.cost = u32::try_from(cost).unwrap_or(u32::MAX);
        if is_deleted {
            self.credits = Credits::default();
        }
    }
}

pub(super) fn second_of(time: WallMicros) -> u32 {
    u32::try_from(time.millis() / 1000).unwrap_or(NEVER)
}

/// The first position with this tag that `is_it` accepts.
pub(super) fn find_tag(tags: &[u16], tag: u16, is_it: impl Fn(usize) -> bool) -> Option<usize> {
    for (group, tags) in tags.chunks(TAGS_AT_ONCE).enumerate() {
        // Compare a whole group without exiting early, so that the loop vectorizes.
        if tags.iter().fold(false, |has_it, held| has_it | (*held == tag))
            && let Some((position, _)) = (group * TAGS_AT_ONCE..).zip(tags).find(|(position, held)| **held == tag && is_it(*position))
        {
            return Some(position);
        }
    }
    None
}

/// Refers to an entry for as long as it exists. A ticket that outlives its entry almost always refers to none.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    pub(super) slot: Slot,
    pub(super) tag: u16,
    stamp: u8,
    /// For the eviction queues.
    pub(super) size: QueuedSize,
}

/// What memory has of a flushed entry.
#[derive(Debug, Clone)]
pub(super) struct FlushedEntry {
    pub(super) head: EntryHead,
    pub(super) location: Location,
    /// The encoded [`Touch`](super::touch::Touch), or nothing. If there is one, `head` is newer than the record in the file.
    pub(super) touch: Bytes,
}

impl FlushedEntry {
    pub(super) const fn new(head: EntryHead, location: Location) -> Self {
        Self { head, location, touch: Bytes::new() }
    }
}

/// The live record of a flushed entry that has been overwritten.
struct OutdatedRecord {
    /// The entry's tag and stamp.
    entry: (u16, u8),
    flushed: FlushedEntry,
}

/// A slot's entries. A lookup scans the contiguous array of tags, because each name comparison would follow a pointer. For the same reason
/// new entries are appended, and sorted only when a listing needs that. Most are evicted before.
///
/// Positions change whenever an entry is inserted or removed, and at the next sort after an insertion.
#[derive(Default)]
pub(super) struct SlotEntries {
    /// A dirty entry's record, or a flushed entry's [`placeholder`].
    copies: Vec<CopyHandle>,
    /// Parallel to `copies`.
    tags: Vec<u16>,
    states: Vec<EntryState>,
    arena: CopyArena,
    /// The next commit kills these, touches them, or adds to their journals.
    outdated: Vec<OutdatedRecord>,
    /// The entries before this position are sorted by name.
    sorted: usize,
    /// The hash of the namespace and kind that all entries have. `None` if they may differ.
    key_space: Option<u64>,
    usage: CacheUsage,
    next_stamp: u8,
    /// The tags of missing keys that another daemon has used. A report can overtake the key.
    early_uses: Vec<(u16, Credits)>,
}

impl SlotEntries {
    pub(super) const fn len(&self) -> usize {
        self.copies.len()
    }

    pub(super) const fn usage(&self) -> CacheUsage {
        self.usage
    }

    /// Finds an entry, even a damaged one.
    pub(super) fn position_of(&self, name: BorrowedName<'_>) -> Option<usize> {
        if self.len() > TAG_SCAN_MAX {
            return self.copies.binary_search_by(|copy| self.arena.name(*copy).cmp(&name)).ok();
        }
        self.find_by_tag(name.tag(), |position| self.name_at(position) == name)
    }

    /// Finds an entry that is not known to be damaged.
    pub(super) fn intact(&self, name: BorrowedName<'_>) -> Option<usize> {
        self.position_of(name).filter(|position| !self.has(*position, EntryFlags::DAMAGED))
    }

    pub(super) fn redeem(&self, ticket: Ticket) -> Option<usize> {
        self.find_by_tag(ticket.tag, |position| self.states[position].stamp == ticket.stamp)
    }

    pub(super) fn ticket(&self, slot: Slot, position: usize) -> Ticket {
        let EntryState { stamp, cost, .. } = self.states[position];
        Ticket { slot, tag: self.tags[position], stamp, size: QueuedSize::of(cost) }
    }

    fn find_by_tag(&self, tag: u16, is_it: impl Fn(usize) -> bool) -> Option<usize> {
        find_tag(&self.tags, tag, is_it)
    }

    /// Starts the loads that a lookup would otherwise make one after another.
    pub(super) fn prefetch_tags(&self) {
        touch([self.copies.first().copied(), self.copies.last().copied()]);
        self.arena.prefetch();
        touch([self.tags.first().copied(), self.tags.get(self.tags.len() / 2).copied(), self.tags.last().copied()]);
    }

    /// Starts the further loads that a change makes.
    pub(super) fn prefetch_for_change(&self) {
        touch([self.states.last().map(|state| state.flags)]);
        touch([(self.usage.keys, self.usage.remote_cost, self.early_uses.len(), self.outdated.len())]);
        self.arena.prefetch_holes();
    }

    /// The entry that a lookup would compare first.
    pub(super) fn likely_position(&self, tag: u16) -> Option<usize> {
        self.find_by_tag(tag, |_| true)
    }

    /// Returns an entry's copy for prefetching, and loads its state.
    pub(super) fn copy_to_prefetch(&self, position: usize) -> Option<(&CopyArena, &CopyHandle)> {
        touch([self.states.get(position)?.flags]);
        Some((&self.arena, &self.copies[position]))
    }

    /// Sorts the entries, and returns the first position whose name `is_before` rejects.
    pub(super) fn partition_point(&mut self, is_before: impl Fn(BorrowedName<'_>) -> bool) -> usize {
        self.sort();
        self.copies.partition_point(|copy| is_before(self.arena.name(*copy)))
    }

    fn sort(&mut self) {
        for next in self.sorted..self.len() {
            let name = self.name_at(next);
            let position = self.copies[..next].partition_point(|copy| self.arena.name(*copy) < name);
            self.copies[position..=next].rotate_right(1);
            self.tags[position..=next].rotate_right(1);
            self.states[position..=next].rotate_right(1);
        }
        self.sorted = self.len();
    }

    /// Returns the positions of each namespace and kind, in order. Most slots have only one, and are not sorted for that.
    pub(super) fn key_spaces(&mut self) -> SmallVec<Range<usize>, 2> {
        if self.key_space.is_none() {
            self.sort();
        }
        let mut ranges = SmallVec::new();
        let mut start = 0;
        while start < self.len() {
            let is_same = |copy: &CopyHandle| {
                let [first, name] = [self.name_at(start), self.arena.name(*copy)];
                (first.ns, first.kind) == (name.ns, name.kind)
            };
            let end = if self.key_space.is_some() { self.len() } else { start + self.copies[start..].partition_point(is_same) };
            ranges.push(start..end);
            start = end;
        }
        ranges
    }

    pub(super) fn name_at(&self, position: usize) -> BorrowedName<'_> {
        self.arena.name(self.copies[position])
    }

    /// Returns a dirty entry's record. For a flushed entry, only the version and the expiry time are valid.
    pub(super) fn copy_at(&self, position: usize) -> Option<Record> {
        self.arena.record(self.copies[position])?
    }

    /// Returns what memory has of a flushed entry, or `None` for a dirty one.
    pub(super) fn flushed_at(&self, position: usize) -> Option<FlushedEntry> {
        if !self.has(position, EntryFlags::FLUSHED) {
            return None;
        }
        parse_placeholder(self.arena.plain_value(self.copies[position])?)
    }

    pub(super) fn head_at(&self, position: usize) -> Option<EntryHead> {
        match self.flushed_at(position) {
            Some(flushed) => Some(flushed.head),
            None if self.is_collection_at(position) => Some(EntryHead::estimated(&self.copy_at(position)?)),
            None => Some(EntryHead::of(&StoredRecord::of(&self.copy_at(position)?, None))),
        }
    }

    /// The entry's live record in a cache file, which is outdated if the entry is dirty.
    pub(super) fn location_at(&self, position: usize) -> Option<Location> {
        let outdated = || Some(self.outdated_at(position)?.location);
        self.flushed_at(position).map(|flushed| flushed.location).or_else(outdated)
    }

    pub(super) fn outdated_at(&self, position: usize) -> Option<&FlushedEntry> {
        Some(&self.outdated[self.outdated_index(position)?].flushed)
    }

    fn outdated_index(&self, position: usize) -> Option<usize> {
        self.outdated.iter().position(|outdated| outdated.entry == (self.tags[position], self.states[position].stamp))
    }

    /// Sets a dirty entry's outdated record, and returns the location of the previous one.
    pub(super) fn replace_outdated(&mut self, position: usize, flushed: Option<FlushedEntry>) -> Option<Location> {
        let previous = self.outdated_index(position).map(|index| self.outdated.swap_remove(index).flushed.location);
        let entry = (self.tags[position], self.states[position].stamp);
        self.outdated.extend(flushed.map(|flushed| OutdatedRecord { entry, flushed }));
        previous
    }

    pub(super) fn version_at(&self, position: usize) -> Version {
        self.arena.version(self.copies[position]).unwrap_or_default()
    }

    /// The time of the oldest write that an entry's contents come from.
    pub(super) fn oldest_at(&self, position: usize) -> Hlc {
        let version = self.version_at(position);
        if !is_object_version(version) {
            return version.hlc;
        }
        let oldest = match self.flushed_at(position) {
            Some(flushed) => flushed.head.oldest,
            None => self.copy_at(position).as_ref().and_then(oldest_write),
        };
        oldest.unwrap_or(version.hlc)
    }

    pub(super) fn has(&self, position: usize, flag: EntryFlags) -> bool {
        self.states[position].flags.has(flag)
    }

    /// Whether the memory tier may have a copy of the entry, or of its absence.
    pub(super) fn may_be_in_memory_tier(&self, position: usize) -> bool {
        self.has(position, EntryFlags::READ) || self.has(position, EntryFlags::DAMAGED)
    }

    pub(super) fn states(&self) -> &[EntryState] {
        &self.states
    }

    pub(super) fn tags(&self) -> &[u16] {
        &self.tags
    }

    /// Whether the entry is a dirty [large collection](is_large_collection) that exists.
    #[inline]
    pub(super) fn is_collection_at(&self, position: usize) -> bool {
        let state = &self.states[position];
        state.cost >= COLLECTION_COST_MIN
            && !state.flags.has(EntryFlags::DELETED)
            && self.copy_at(position).as_ref().is_some_and(is_large_collection)
    }

    pub(super) fn is_value_at(&self, position: usize) -> bool {
        self.name_at(position).kind == Kind::Value.number()
    }

    pub(super) fn cost_of(&self, positions: Range<usize>) -> u64 {
        self.states[positions].iter().filter(|state| state.is_live()).map(|state| u64::from(state.cost)).sum()
    }

    pub(super) fn record_use(&mut self, tag: u16, report: UseReport) {
        let mut is_found = false;
        for (state, _) in self.states.iter_mut().zip(&self.tags).filter(|(state, held)| **held == tag && state.is_live()) {
            state.credits.add_shared(report);
            is_found = true;
        }
        if !is_found {
            let mut credits = self.take_early_use(tag).unwrap_or_default();
            credits.add_shared(report);
            self.push_early_use(tag, credits);
        }
    }

    fn push_early_use(&mut self, tag: u16, credits: Credits) {
        if self.early_uses.len() >= EARLY_USES_MAX {
            self.early_uses.remove(0);
        }
        self.early_uses.push((tag, credits));
    }

    /// Remembers the uses of an entry that is about to be dropped here alone. A new replica does that before it stores the fetched key.
    pub(super) fn keep_uses(&mut self, position: usize) {
        let credits = self.states[position].credits;
        if credits.shared() > 0 {
            self.push_early_use(self.tags[position], credits);
        }
    }

    fn take_early_use(&mut self, tag: u16) -> Option<Credits> {
        let index = self.early_uses.iter().position(|(early, _)| *early == tag)?;
        Some(self.early_uses.remove(index).1)
    }

    /// Credits an entry with a use that was reported before it was written.
    pub(super) fn claim_early_use(&mut self, position: usize) {
        if let Some(early) = self.take_early_use(self.tags[position]) {
            self.states[position].credits.add_shared(UseReport::Credits(early.shared()));
        }
    }

    pub(super) fn set_condemned(&mut self, position: usize, is_condemned: bool) {
        let state = &mut self.states[position];
        if state.flags.set(EntryFlags::CONDEMNED, is_condemned) != is_condemned && !state.flags.has(EntryFlags::DELETED) {
            let apply = if is_condemned { u64::wrapping_add } else { u64::wrapping_sub };
            self.usage.condemned_cost = apply(self.usage.condemned_cost, state.cost.into());
        }
    }

    pub(super) fn state_mut(&mut self, position: usize) -> &mut EntryState {
        &mut self.states[position]
    }

    /// Stores a dirty record. `held` is the position of the entry with this name, if there is one. Returns `None` if the name is too long.
    pub(super) fn put_dirty(&mut self, held: Option<usize>, name: BorrowedName<'_>, record: &Record) -> Option<usize> {
        if let Some(position) = held
            && let Some(flushed) = self.flushed_at(position)
        {
            self.replace_outdated(position, Some(flushed));
        }
        let position = self.put_copy(held, name, record)?;
        let state = &mut self.states[position];
        let is_live = !matches!(record.state, State::Tombstone);
        state.describe(is_live, record.expires_at(), name.key.len() + record.bytes() + STORED_BYTES);
        state.set_type(record);
        state.flags.set(EntryFlags::EVICTED, evicted_through(record).is_some());
        state.flags.set(EntryFlags::FLUSHED, false);
        state.flags.set(EntryFlags::IDLE, false);
        self.set_remote(position, lacks_bytes(record));
        self.count(position, u64::wrapping_add);
        Some(position)
    }

    /// Like [`Self::put_dirty`], for a record that is in a cache file. The caller kills the record that the entry had.
    pub(super) fn put_flushed(&mut self, held: Option<usize>, name: BorrowedName<'_>, flushed: &FlushedEntry) -> Option<usize> {
        let FlushedEntry { head, location, .. } = flushed;
        let position = self.put_copy(held, name, &placeholder(flushed))?;
        self.replace_outdated(position, None);
        let state = &mut self.states[position];
        state.describe(head.is_live, head.expires_at, name.key.len() + location.length as usize + HEAD_BYTES);
        state.flags.set(EntryFlags::FLUSHED, true);
        self.set_remote(position, head.lacks_bytes());
        self.count(position, u64::wrapping_add);
        Some(position)
    }

    /// An entry that gets its bytes gives up its tickets, because it must change queues.
    fn set_remote(&mut self, position: usize, is_remote: bool) {
        if !self.states[position].flags.set(EntryFlags::REMOTE, is_remote) || is_remote {
            return;
        }
        let stamp = self.unused_stamp(self.tags[position]);
        if let Some(index) = self.outdated_index(position) {
            self.outdated[index].entry.1 = stamp;
        }
        let state = &mut self.states[position];
        state.stamp = stamp;
        for flag in [EntryFlags::TRACKED, EntryFlags::CONDEMNED, EntryFlags::QUEUED, EntryFlags::COMMITTED] {
            state.flags.set(flag, false);
        }
    }

    /// The caller counts the entry once it has updated its state.
    fn put_copy(&mut self, held: Option<usize>, name: BorrowedName<'_>, record: &Record) -> Option<usize> {
        if let Some(position) = held {
            self.count(position, u64::wrapping_sub);
            self.arena.replace(&mut self.copies[position], name, record);
            self.arena.compact(self.copies.iter_mut());
            return Some(position);
        }
        let copy = self.arena.insert(name, Some(record))?;
        let tag = name.tag();
        let stamp = self.unused_stamp(tag);
        let key_space = Some(xxh3_64_with_seed(name.ns, name.kind.into()));
        self.key_space = if self.copies.is_empty() || self.key_space == key_space { key_space } else { None };
        reserve_one(&mut self.copies);
        reserve_one(&mut self.tags);
        reserve_one(&mut self.states);
        self.copies.push(copy);
        self.tags.push(tag);
        self.states.push(EntryState { stamp, ..EntryState::default() });
        Some(if self.len() > TAG_SCAN_MAX { self.partition_point(|held| held < name) } else { self.len() - 1 })
    }

    /// Returns a stamp that no entry with this tag has, unless there are 256 of them.
    fn unused_stamp(&mut self, tag: u16) -> u8 {
        for _ in 0..=u8::MAX {
            self.next_stamp = self.next_stamp.wrapping_add(1);
            if self.find_by_tag(tag, |position| self.states[position].stamp == self.next_stamp).is_none() {
                break;
            }
        }
        self.next_stamp
    }

    /// Sets the flags that follow from the policy of the entry's namespace.
    pub(super) fn apply_policy(&mut self, position: usize, policy: CachePolicy) {
        let EntryState { mut flags, deadline, .. } = self.states[position];
        flags.set(EntryFlags::MEMORY_ONLY, policy.is_memory_only);
        flags.set(EntryFlags::PINNED, policy.evicts_only_expiring && deadline == NEVER && !flags.has(EntryFlags::DELETED));
        if flags != self.states[position].flags {
            self.count(position, u64::wrapping_sub);
            self.states[position].flags = flags;
            self.count(position, u64::wrapping_add);
        }
    }

    /// Removes an entry, and returns the location that it had.
    pub(super) fn remove(&mut self, position: usize) -> Option<Location> {
        let location = self.location_at(position);
        self.replace_outdated(position, None);
        self.count(position, u64::wrapping_sub);
        self.arena.remove(self.copies.remove(position));
        self.arena.compact(self.copies.iter_mut());
        self.tags.remove(position);
        self.states.remove(position);
        self.sorted -= usize::from(position < self.sorted);
        if self.copies.len() < self.copies.capacity() / 4 {
            let capacity = self.copies.len() * 2;
            self.copies.shrink_to(capacity);
            self.tags.shrink_to(capacity);
            self.states.shrink_to(capacity);
        }
        location
    }

    /// Adds an entry to the usage, or subtracts it.
    fn count(&mut self, position: usize, apply: impl Fn(u64, u64) -> u64) {
        let is_collection = self.is_collection_at(position);
        let state = &self.states[position];
        let usage = &mut self.usage;
        usage.keys = apply(usage.keys, 1);
        let memory_bytes = self.arena.get(self.copies[position]).bytes() as u64 + STATE_BYTES;
        if state.flags.has(EntryFlags::DELETED) {
            usage.tombstones = apply(usage.tombstones, 1);
            usage.tombstone_bytes = apply(usage.tombstone_bytes, memory_bytes);
            return;
        }
        usage.cost = apply(usage.cost, state.cost.into());
        if state.flags.has(EntryFlags::CONDEMNED) {
            usage.condemned_cost = apply(usage.condemned_cost, state.cost.into());
        }
        if state.flags.has(EntryFlags::REMOTE) {
            usage.remote_cost = apply(usage.remote_cost, state.cost.into());
        }
        let is_flushed = state.flags.has(EntryFlags::FLUSHED);
        let is_memory_only = state.flags.has(EntryFlags::MEMORY_ONLY);
        let memory = match (is_flushed, is_memory_only) {
            (true, _) => &mut usage.index_bytes,
            (false, true) => &mut usage.memory_only_bytes,
            (false, false) => &mut usage.dirty_bytes,
        };
        *memory = apply(*memory, memory_bytes);
        if is_collection && !is_memory_only {
            usage.collection_bytes = apply(usage.collection_bytes, memory_bytes);
        }
        if !is_flushed {
            usage.unwritten_cost = apply(usage.unwritten_cost, state.cost.into());
        }
        if state.flags.has(EntryFlags::PINNED) {
            usage.pinned_cost = apply(usage.pinned_cost, state.cost.into());
            usage.pinned_bytes = apply(usage.pinned_bytes, if is_flushed || is_memory_only { memory_bytes } else { 0 });
        }
    }
}

/// Encodes a flushed entry as a record that the arena can pack. Its value has the fields for which a record has no place.
fn placeholder(FlushedEntry { head, location, touch }: &FlushedEntry) -> Record {
    let mut value = Vec::with_capacity(PLACEHOLDER_BYTES_MAX);
    encode_into(&(head.is_live, head.value_bytes, head.oldest, location), &mut value);
    value.extend_from_slice(touch);
    Record::live(head.version, Live { value: value.into(), content_type: None, expires_at: head.expires_at })
}

fn parse_placeholder(PlainValue { version, expires_at, bytes }: PlainValue<'_>) -> Option<FlushedEntry> {
    let ((is_live, value_bytes, oldest, location), touch) = postcard::take_from_bytes(bytes).ok()?;
    let head = EntryHead { version, is_live, expires_at, value_bytes, oldest };
    Some(FlushedEntry { head, location, touch: Bytes::copy_from_slice(touch) })
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Namespace;

    use super::*;

    /// Uses enough keys that some tags collide, and that both kinds of search are used.
    #[test]
    fn each_entry_is_found_by_its_name_and_its_ticket_and_no_other_is() {
        let ns = Namespace::new("cache").expect("a name");
        for count in [2_000, 2 * TAG_SCAN_MAX] {
            let keys: Vec<[u8; 8]> = (0..count + 1_000).map(usize::to_be_bytes).collect();
            let name = |key: usize| BorrowedName::new(&ns, Kind::Value, &keys[key]);
            let mut entries = SlotEntries::default();
            let mut tickets = Vec::new();
            for key in 0..count {
                let record = Record::tombstone(Version { hlc: Hlc(key as u64), ..Version::default() });
                let position = entries.put_dirty(None, name(key), &record).expect("a short name");
                tickets.push(entries.ticket(Slot::of_hash(0), position));
            }
            let mut tags = entries.tags.clone();
            tags.sort_unstable();
            assert!(tags.windows(2).any(|two| two[0] == two[1]), "some tags collide");
            for key in (0..count).step_by(3) {
                entries.remove(entries.position_of(name(key)).expect("it is there"));
            }
            for key in 0..keys.len() {
                let position = entries.position_of(name(key));
                let found = position.map(|position| entries.version_at(position).hlc.0);
                assert_eq!(found, (key < count && key % 3 > 0).then_some(key as u64));
                assert_eq!(tickets.get(key).and_then(|ticket| entries.redeem(*ticket)), position);
            }
        }
    }
}
