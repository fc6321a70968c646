//! The write-back cache, which holds the *dirty* values of evictable namespaces: those that are not on disk yet (E11).
//!
//! ```text
//!   commit_in_memory ──> the value is stored under its slot ──> acknowledged
//!                          └─ pending write ──1 ms later──> a commit registers it: appends to the operation log,
//!                                                           notifies the observer, removes the older value from the tables
//!   not rewritten for a second, or memory is low ──> flushed to the WAL and the tables like any record, and removed from here
//! ```
//!
//! Data that may be lost need not wait for the disk or pay for it. Most of it is replaced or expires before it would be read from there. A
//! value is either here or in the tables, and briefly in both. The newer version always wins, so no order of these steps can bring back an
//! older one.
//!
//! The exception is a Redis object, which may lack older writes (R1). Wherever neither of two records supersedes the other, they are merged.
//!
//! A crash loses dirty values as if they had been evicted. The removal of the key's older value is synced by then, except for writes within
//! the last `sync_interval`.
//!
//! Readers look in the memory tier, then here, then in the tables. They may promote a value found here to the hot copies while they hold
//! its slot's lock. A writer invalidates the memory tier under the same lock before it inserts a value. So a reader that could have seen
//! the new value never gets the previous one.

mod key_order;
mod pending;
mod values;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use isochrone_ident::{Kind, SLOTS, Slot, Version, lock};
use isochrone_replica::{Entry, Live, Record, State, supersedes};

use super::cached_read::{PREFETCH_KEYS, PrefetchList, touch};
use super::memory::{BorrowedName, CacheMiss, CopyArena, MemoryTier, PACKED_BYTES_MAX};
use super::stats::SlotTotals;
use super::write_set::{Changed, Durability, Placed, Write, WriteSet};
use key_order::ListingCursors;
use pending::PendingQueue;
pub(crate) use pending::{ClaimedValue, ClaimedWrite, PendingFacts, PendingWrite};
use values::{SlotValues, ValueFlags};

/// The maximum number of pending writes. Above it, writers must commit normally.
const PENDING_MAX: usize = 1 << 16;
/// The maximum number of pending writes that one commit registers. It bounds a commit's duration.
const PENDING_PER_COMMIT: usize = 4096;
/// The approximate maximum number of bytes flushed at a time.
const DUE_BYTES_MAX: usize = 4 << 20;

/// A value, and a version that it includes.
pub(crate) type MergedValue<'a> = (&'a Record, Option<Version>);

pub(crate) struct WriteBack {
    slots: Box<[Mutex<SlotValues>]>,
    /// The number of values in all slots. A value is counted before it can be found, so a reader that sees 0 misses nothing.
    keys: AtomicUsize,
    bytes: AtomicU64,
    bytes_max: u64,
    /// The namespaces that have ever had a value here. Listings of other namespaces skip the scan of all slots.
    namespaces: RwLock<BTreeSet<Vec<u8>>>,
    /// The size of the largest write set that is accepted.
    set_bytes_max: u64,
    queue: PendingQueue,
    cursors: ListingCursors,
    /// Whether the disk accepts writes. If not, they bypass this cache so that the committer rejects them.
    is_open: AtomicBool,
    /// The clock hand: the next slot to flush.
    hand: AtomicUsize,
}

impl WriteBack {
    /// Creates a cache of `bytes_max` for sets of up to `set_bytes_max`. With a size of 0, every write goes to disk.
    pub(crate) fn new(bytes_max: u64, set_bytes_max: u64) -> Self {
        Self {
            slots: (0..SLOTS).map(|_| Mutex::default()).collect(),
            keys: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            bytes_max,
            namespaces: RwLock::default(),
            set_bytes_max: set_bytes_max.min(bytes_max / 8),
            queue: PendingQueue::default(),
            cursors: ListingCursors::new(),
            is_open: AtomicBool::new(true),
            hand: AtomicUsize::new(0),
        }
    }

    fn lock(&self, slot: Slot) -> MutexGuard<'_, SlotValues> {
        lock(&self.slots[slot.index()])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.load(Ordering::Acquire) == 0
    }

    /// Returns the number of values and their approximate memory usage.
    pub(crate) fn totals(&self) -> SlotTotals {
        SlotTotals { keys: self.keys.load(Ordering::Relaxed) as u64, bytes: self.bytes.load(Ordering::Relaxed) }
    }

    pub(crate) fn slot_totals(&self, slot: Slot) -> SlotTotals {
        if self.is_empty() {
            return SlotTotals::default();
        }
        let values = self.lock(slot);
        SlotTotals { keys: values.len() as u64, bytes: values.bytes() }
    }

    /// Sets whether the disk accepts writes.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// Whether the cache accepts a set: it may be lost, contains only whole values, and fits.
    pub(crate) fn accepts(&self, set: &WriteSet) -> bool {
        let is_value = |placed: &Placed| {
            placed.evictable && placed.kind == Kind::Value && matches!(&placed.write, Write::Merge(record) if is_cacheable(record))
        };
        let bytes = set.bytes();
        set.durability == Durability::Relaxed
            && set.answers.is_empty()
            && set.learned.is_empty()
            && !set.entries.is_empty()
            && set.entries.iter().all(is_value)
            && self.has_room_for(bytes)
    }

    /// Whether the cache accepts that many more bytes.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        bytes <= self.set_bytes_max
            && self.totals().bytes + bytes <= self.bytes_max
            && self.is_open.load(Ordering::Relaxed)
            && self.queue.len() < PENDING_MAX
    }

    /// Merges a value into the cached one. It is readable immediately. `includes` is a version that the value is known to include.
    pub(crate) fn put(
        &self,
        slot: Slot,
        name: BorrowedName<'_>,
        (record, includes): MergedValue<'_>,
        is_unlogged: bool,
        memory: &MemoryTier,
    ) {
        if !self.has_held(name.ns()) {
            self.namespaces.write().unwrap_or_else(PoisonError::into_inner).insert(name.ns().to_vec());
        }
        let mut values = self.lock(slot);
        let held = values.position_of(name);
        let record = match held.and_then(|position| Some((position, values.version_at(position)?))) {
            Some((_, held)) if supersedes(held, record.version) => return,
            Some((position, held)) if includes != Some(held) && !supersedes(record.version, held) => {
                Cow::Owned(merged(values.record_at(position), record.clone()))
            }
            _ => with_own_bytes(record),
        };
        // A new key is counted before the memory tier lets readers look here.
        if held.is_none() {
            self.keys.fetch_add(1, Ordering::AcqRel);
            self.cursors.invalidate(slot);
        }
        memory.invalidate(name);
        let before = (values.len(), values.bytes());
        values.put(held, name, &record, is_unlogged);
        if held.is_none() && values.len() == before.0 {
            self.keys.fetch_sub(1, Ordering::AcqRel);
        }
        if values.bytes() != before.1 {
            self.bytes.fetch_add(values.bytes().wrapping_sub(before.1), Ordering::Relaxed);
            drop(values);
            memory.lend(self.totals().bytes);
        }
    }

    /// Merges the tables' record of a key into its dirty value, and returns the new version. Readers see no change, because they merge
    /// the two until the value is authoritative.
    pub(crate) fn absorb(&self, slot: Slot, name: BorrowedName<'_>, stored: Record) -> Option<Version> {
        let mut values = self.lock(slot);
        let (position, before) = (values.position_of(name)?, values.bytes());
        let record = merged(values.record_at(position), stored);
        values.replace(position, name, &record);
        self.bytes.fetch_add(values.bytes().wrapping_sub(before), Ordering::Relaxed);
        Some(record.version)
    }

    fn has_held(&self, ns: &[u8]) -> bool {
        self.namespaces.read().unwrap_or_else(PoisonError::into_inner).contains(ns)
    }

    /// Queues inserted values for the committer to register.
    pub(crate) fn enqueue(&self, pending: impl IntoIterator<Item = PendingWrite>, facts: PendingFacts) {
        self.queue.push(pending, facts);
    }

    /// Waits until there are pending writes.
    pub(crate) async fn wait_for_pending(&self) {
        self.queue.wait_for_pending().await;
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.queue.len() > 0
    }

    /// Returns a key's value if it is authoritative, so that the tables need not be read. A frequently read value is promoted to the hot
    /// copies of the memory tier, whose lookup returned `missed`.
    pub(crate) fn find(&self, slot: Slot, name: BorrowedName<'_>, missed: &CacheMiss, memory: &MemoryTier) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        let mut values = self.lock(slot);
        values.prefetch_tags();
        let position = values.position_of(name)?;
        let record = if values.flags_at(position).has(ValueFlags::AUTHORITATIVE) { values.record_at(position)? } else { return None };
        memory.promote(missed, name, &record);
        Some(record)
    }

    /// See [`Store::prefetch`](crate::Store::prefetch). Returns the names that seem to have no value here.
    pub(crate) fn prefetch<'a>(&self, names: &[(Slot, BorrowedName<'a>)]) -> PrefetchList<BorrowedName<'a>> {
        if self.is_empty() {
            return names.iter().map(|(_, name)| *name).collect();
        }
        touch(names.iter().map(|(slot, _)| self.slots[slot.index()].is_poisoned()));
        let mut locked = PrefetchList::new();
        let (mut copies, mut absent) = (PrefetchList::new(), PrefetchList::new());
        locked.extend(names.iter().filter_map(|(slot, name)| Some((self.slots[slot.index()].try_lock().ok()?, name))));
        locked.iter().for_each(|(values, _)| values.prefetch_tags());
        for (values, name) in &locked {
            match values.likely_copy(**name) {
                Some(copy) => copies.push(copy),
                None => absent.push(**name),
            }
        }
        CopyArena::prefetch_copies(&copies);
        absent
    }

    /// Returns a key's dirty value. The tables may have a newer record.
    pub(crate) fn get(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        let values = self.lock(slot);
        values.record_at(values.position_of(name)?)
    }

    pub(crate) fn version_of(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Version> {
        if self.is_empty() {
            return None;
        }
        let values = self.lock(slot);
        values.version_at(values.position_of(name)?)
    }

    /// Returns the slot's values after `after` until they reach `bytes_max`, and whether the scan reached the end.
    pub(crate) fn scan(&self, slot: Slot, after: Option<BorrowedName<'_>>, bytes_max: usize) -> (Vec<Entry>, bool) {
        let mut entries = Vec::new();
        if self.is_empty() {
            return (entries, true);
        }
        let values = self.lock(slot);
        let start = after.map_or(0, |after| values.start(after));
        let start = start + usize::from(after.is_some() && values.name_at(start) == after);
        let mut bytes = 0;
        for position in start..values.len() {
            if bytes >= bytes_max {
                return (entries, false);
            }
            let entry = values.record_at(position).and_then(|record| entry(values.name_at(position)?, record));
            bytes += entry.as_ref().map_or(0, |entry| entry.key.as_bytes().len() + entry.record.bytes());
            entries.extend(entry);
        }
        (entries, true)
    }

    /// Removes pending writes from the queue, for the next commit to register.
    pub(crate) fn claim_pending(&self) -> (Vec<ClaimedWrite>, PendingFacts) {
        let (pending, facts) = self.queue.take(PENDING_PER_COMMIT);
        let claimed = |pending: PendingWrite| {
            let mut values = self.lock(pending.slot);
            let held = values.position_of(pending.name());
            let value = held
                .and_then(|position| Some((values.version_at(position)?, values.flags_at(position))))
                .filter(|(_, flags)| flags.has(ValueFlags::NEW));
            let value = value.map(|(version, flags)| {
                flags.set(ValueFlags::NEW, false);
                flags.set(ValueFlags::OVERLAID, false);
                ClaimedValue {
                    version,
                    is_unlogged: flags.set(ValueFlags::UNLOGGED, false),
                    is_authoritative: flags.has(ValueFlags::AUTHORITATIVE),
                }
            });
            drop(values);
            ClaimedWrite { pending, value }
        };
        let (mut all, mut pending) = (Vec::with_capacity(pending.len()), pending.into_iter());
        while !pending.as_slice().is_empty() {
            self.prefetch(&pending.as_slice().iter().take(PREFETCH_KEYS).map(|next| (next.slot, next.name())).collect::<PrefetchList<_>>());
            all.extend(pending.by_ref().take(PREFETCH_KEYS).map(claimed));
        }
        (all, facts)
    }

    /// Requeues the pending writes of a failed commit for the next one.
    pub(crate) fn requeue_pending(&self, claimed: Vec<ClaimedWrite>, facts: PendingFacts) {
        for ClaimedWrite { pending, value } in &claimed {
            let mut values = self.lock(pending.slot);
            if let (Some(value), Some(position)) = (value, values.position_of(pending.name())) {
                let flags = values.flags_at(position);
                flags.set(ValueFlags::NEW, true);
                flags.set(ValueFlags::UNLOGGED, value.is_unlogged || flags.has(ValueFlags::UNLOGGED));
            }
        }
        self.queue.push_back(claimed.into_iter().map(|claimed| claimed.pending), facts);
    }

    /// Marks a value as authoritative. Call this once the commit that registered it is visible, when the tables have no value and no newer
    /// record for the key.
    pub(crate) fn mark_authoritative(&self, pending: &PendingWrite, version: Version) {
        let mut values = self.lock(pending.slot);
        if let Some(position) = values.position_of(pending.name()).filter(|position| values.version_at(*position) == Some(version)) {
            let flags = values.flags_at(position);
            flags.set(ValueFlags::AUTHORITATIVE, !flags.has(ValueFlags::OVERLAID));
        }
    }

    /// Advances the hand over up to `slots_max` slots, and returns up to `values_max` values to flush. These are the values that were not
    /// rewritten since the hand last passed them.
    pub(crate) fn due(&self, values_max: usize, slots_max: usize) -> Vec<Placed> {
        let (mut due, mut bytes) = (Vec::new(), 0);
        for _ in 0..slots_max {
            if self.is_empty() {
                break;
            }
            let slot = Slot::of_hash(self.hand.fetch_add(1, Ordering::Relaxed) as u64);
            let mut values = self.lock(slot);
            for position in 0..values.len() {
                if due.len() >= values_max || bytes >= DUE_BYTES_MAX {
                    return due;
                }
                let flags = values.flags_at(position);
                if flags.set(ValueFlags::PASSED, true) && !flags.has(ValueFlags::NEW) {
                    let entry = values.record_at(position).and_then(|record| entry(values.name_at(position)?, record));
                    bytes += entry.as_ref().map_or(0, |entry| entry.record.bytes());
                    due.extend(entry.map(|entry| Placed::merging(slot, entry, true)));
                }
            }
        }
        due
    }

    /// Whether the cache is nearly full, so that values must be flushed to admit new ones.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.totals().bytes > self.bytes_max / 8 * 7
    }

    /// Makes readers of these keys check the tables too. Call this before a commit that changes them becomes visible.
    pub(crate) fn begin(&self, changed: &[Changed]) {
        self.of_values(changed, |values, change| {
            if let Some(position) = values.position_of(BorrowedName::of(change)) {
                values.flags_at(position).set(ValueFlags::AUTHORITATIVE, false);
            }
        });
    }

    /// Drops the values that a commit has superseded. Call this after the commit has become visible.
    pub(crate) fn end(&self, changed: &[Changed]) {
        self.of_values(changed, |values, change| {
            self.remove_from(change.slot, values, BorrowedName::of(change), change.version);
            let lacks_it = |position: &usize| values.version_at(*position).is_some_and(|held| !supersedes(held, change.version));
            if let Some(position) = values.position_of(BorrowedName::of(change)).filter(|position| !change.removed && lacks_it(position)) {
                values.flags_at(position).set(ValueFlags::OVERLAID, true);
            }
        });
    }

    fn of_values(&self, changed: &[Changed], with: impl Fn(&mut SlotValues, &Changed)) {
        if !self.is_empty() {
            changed.iter().filter(|change| change.kind == Kind::Value).for_each(|change| with(&mut self.lock(change.slot), change));
        }
    }

    /// Handles a record of `version` reaching the tables. Removes the dirty value if that record supersedes it. Otherwise it stops being
    /// authoritative.
    pub(crate) fn remove(&self, slot: Slot, name: BorrowedName<'_>, version: Version) {
        if !self.is_empty() {
            self.remove_from(slot, &mut self.lock(slot), name, version);
        }
    }

    fn remove_from(&self, slot: Slot, values: &mut SlotValues, name: BorrowedName<'_>, version: Version) {
        let before = values.bytes();
        let Some(position) = values.position_of(name) else { return };
        if values.version_at(position).is_some_and(|held| !supersedes(version, held)) {
            values.flags_at(position).set(ValueFlags::AUTHORITATIVE, false);
        } else {
            values.remove(position);
            self.cursors.invalidate(slot);
            self.bytes.fetch_sub(before - values.bytes(), Ordering::Relaxed);
            self.keys.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// Whether the record is a value, and not a tombstone or a counter, set, map or register.
pub(crate) fn is_cacheable(record: &Record) -> bool {
    matches!(record.state, State::Live(_)) || record.as_object().is_some()
}

/// Merges two records of a value.
pub(crate) fn merged(held: Option<Record>, record: Record) -> Record {
    match held {
        Some(held) if !supersedes(record.version, held.version) => held.merge(record.clone()).unwrap_or(record),
        _ => record,
    }
}

/// Copies a large value into its own allocation. A client's value is a slice of the connection's read buffer, and would keep all of it
/// alive.
fn with_own_bytes(record: &Record) -> Cow<'_, Record> {
    match &record.state {
        State::Live(live) if live.value.len() > PACKED_BYTES_MAX => {
            let live = Live { value: Bytes::copy_from_slice(&live.value), ..live.clone() };
            Cow::Owned(Record { state: State::Live(live), ..record.clone() })
        }
        _ => Cow::Borrowed(record),
    }
}

fn entry(name: BorrowedName<'_>, record: Record) -> Option<Entry> {
    let (ns, kind, key) = name.parse()?;
    Some(Entry { ns, kind, key, record })
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Hlc, Key, Namespace};

    use super::*;
    use crate::eventual::job::CommitListener;

    fn version(hlc: u64) -> Version {
        Version { hlc: Hlc(hlc), ..Version::default() }
    }

    fn record(hlc: u64) -> Record {
        Record::live(version(hlc), Live { value: Bytes::new(), content_type: None, expires_at: None })
    }

    /// Sets up a key with an authoritative dirty value.
    fn fixture() -> (MemoryTier, WriteBack, PendingWrite) {
        let (memory, write_back) = (MemoryTier::new(1 << 20, 1), WriteBack::new(1 << 20, 1 << 20));
        let (ns, key) = (Namespace::new("cache").expect("a name"), Key::new("k").expect("a key"));
        let pending = PendingWrite { slot: Slot::of_hash(1), ns, key, ended: CommitListener::none(), issued: None };
        write_back.put(pending.slot, pending.name(), (&record(1), None), false, &memory);
        assert_eq!(find(&memory, &write_back, &pending), None, "not authoritative before the tables are checked");
        write_back.mark_authoritative(&pending, version(1));
        assert_eq!(find(&memory, &write_back, &pending), Some(record(1)));
        (memory, write_back, pending)
    }

    /// Looks up a value without reading the tables or promoting it.
    fn find(memory: &MemoryTier, write_back: &WriteBack, pending: &PendingWrite) -> Option<Record> {
        write_back.find(pending.slot, pending.name(), &CacheMiss::default(), memory)
    }

    #[test]
    fn a_value_is_not_authoritative_while_a_commit_changes_its_key() {
        let (memory, write_back, pending) = fixture();
        let (slot, ns, key) = (pending.slot, pending.ns.clone(), pending.key.clone());
        let change = [Changed { slot, ns, kind: Kind::Value, key, version: version(2), live: false, removed: false }];
        write_back.begin(&change);
        let seen = (find(&memory, &write_back, &pending), write_back.get(slot, pending.name()));
        assert_eq!(seen, (None, Some(record(1))), "it could be promoted, and outlive the change as a hot copy");
        write_back.end(&change);
        assert_eq!((write_back.get(slot, pending.name()), write_back.totals()), (None, SlotTotals::default()));
    }

    /// Otherwise the older value would stay in the tables, and a crash would bring it back.
    #[test]
    fn a_value_written_while_an_older_one_is_flushed_is_not_authoritative() {
        let (memory, write_back, pending) = fixture();
        write_back.put(pending.slot, pending.name(), (&record(2), None), false, &memory);
        assert_eq!(find(&memory, &write_back, &pending), Some(record(2)));
        write_back.remove(pending.slot, pending.name(), version(1));
        assert_eq!((find(&memory, &write_back, &pending), write_back.get(pending.slot, pending.name())), (None, Some(record(2))));
    }
}
