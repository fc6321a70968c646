//! Values of evictable namespaces that only memory has: a write-back cache in front of the tables (E11).
//!
//! ```text
//!   commit_in_memory ──> a value on its slot ──> answered
//!                          └─ news of it ──1 ms later, with a commit──> its place in the operation log; observers hear of it; what the tables had of the key goes
//!   not written again for a second, or memory is short ──────────────> written back: into the log and the tables, as any record, and out of here
//! ```
//!
//! What may be lost need not wait for a disk, nor cost what a disk costs: most of it is replaced, or expires, before it would ever be read from there. A value is
//! held in one place or the other, and for a moment in both; of two versions the later counts, so that no order of these steps can bring an older one back.
//!
//! A crash loses what is only here, as if it had been evicted. That the tables' older value of the key has gone is synced by then, but for what was written in the last moment (`sync_interval`).
//!
//! Readers look into the memory tier, then here, then into the tables. What they find here they may put in front of the memory tier while its slot is locked; and a value
//! is put in, under the same lock, only after the tier was told: so no reader is given the value before it who could have seen this one.

mod news;
mod values;

use std::borrow::Cow;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, SLOTS, Slot, Version, lock};
use isochrone_replica::{Entry, Live, Record, State};

use super::memory::{BorrowedName, MemoryTier, MissedCopy, PACKED_BYTES_MAX};
use super::words::{Changed, Durability, Placed, SlotTotals, Write, WriteSet};
use news::NewsQueue;
pub(crate) use news::{NotedNews, NotedValue, PendingFacts, ValueNews};
use values::{SlotValues, ValueMarks};

/// Most news that wait for a commit; beyond it writers wait with them.
const NEWS_MAX: usize = 1 << 16;
/// Most news that one commit takes note of, so that a commit's time is bounded.
const NEWS_AT_ONCE: usize = 4096;
/// About the most bytes that are written back at a time.
const DUE_BYTES_MAX: usize = 4 << 20;

pub(crate) struct WriteBack {
    slots: Box<[Mutex<SlotValues>]>,
    /// Of all slots. A value is counted before it can be found, so that whoever sees none here can miss none.
    keys: AtomicUsize,
    bytes: AtomicU64,
    bytes_max: u64,
    /// Whose values have ever been here: a listing of others is not to look through all slots.
    namespaces: RwLock<BTreeSet<Vec<u8>>>,
    /// The largest set that is kept here.
    set_bytes_max: u64,
    queue: NewsQueue,
    /// Whether the disk takes writes: else it is to refuse them itself.
    is_open: AtomicBool,
    /// The slot whose turn it is to be written back.
    hand: AtomicUsize,
}

impl WriteBack {
    /// Room for so many bytes, with none every write goes to the disk; and for no larger sets than `set_bytes_max`.
    pub(crate) fn new(bytes_max: u64, set_bytes_max: u64) -> Self {
        Self {
            slots: (0..SLOTS).map(|_| Mutex::default()).collect(),
            keys: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            bytes_max,
            namespaces: RwLock::default(),
            set_bytes_max: set_bytes_max.min(bytes_max / 8),
            queue: NewsQueue::default(),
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

    /// Values, and the bytes of memory that they take up, about.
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

    /// Says whether the disk takes writes.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// Whether a set may be kept here alone: it may be lost, holds whole values and nothing else, and there is room.
    pub(crate) fn takes(&self, set: &WriteSet) -> bool {
        let is_value = |placed: &Placed| {
            placed.evictable
                && placed.kind == Kind::Value
                && matches!(&placed.write, Write::Merge(record) if matches!(record.state, State::Live(_)))
        };
        let bytes = set.bytes();
        set.durability == Durability::Relaxed
            && set.answers.is_empty()
            && set.learned.is_empty()
            && !set.entries.is_empty()
            && set.entries.iter().all(is_value)
            && bytes <= self.set_bytes_max
            && self.totals().bytes + bytes <= self.bytes_max
            && self.is_open.load(Ordering::Relaxed)
            && self.queue.len() < NEWS_MAX
    }

    /// Puts a value in, unless what is here is as late. Whoever reads from then on finds it.
    pub(crate) fn put(&self, slot: Slot, name: BorrowedName<'_>, record: &Record, is_unlogged: bool, memory: &MemoryTier) {
        if !self.has_held(name.ns()) {
            self.namespaces.write().unwrap_or_else(PoisonError::into_inner).insert(name.ns().to_vec());
        }
        self.keys.fetch_add(1, Ordering::AcqRel);
        let mut values = self.lock(slot);
        let held = values.place_of(name);
        if held.and_then(|place| values.version_at(place)).is_some_and(|held| held >= record.version) {
            self.keys.fetch_sub(1, Ordering::AcqRel);
            return;
        }
        memory.take_back(name);
        let before = (values.len(), values.bytes());
        values.put(held, name, &with_own_bytes(record), is_unlogged);
        // One was counted already.
        self.keys.fetch_sub(before.0 + 1 - values.len(), Ordering::AcqRel);
        self.bytes.fetch_add(values.bytes(), Ordering::Relaxed);
        self.bytes.fetch_sub(before.1, Ordering::Relaxed);
        drop(values);
        memory.lend(self.totals().bytes);
    }

    fn has_held(&self, ns: &[u8]) -> bool {
        self.namespaces.read().unwrap_or_else(PoisonError::into_inner).contains(ns)
    }

    /// Has the committer hear of what was put in.
    pub(crate) fn tell(&self, news: impl IntoIterator<Item = ValueNews>, facts: PendingFacts) {
        self.queue.push(news, facts);
    }

    /// Returns when there is something to be heard.
    pub(crate) async fn heard(&self) {
        self.queue.heard().await;
    }

    pub(crate) fn has_news(&self) -> bool {
        self.queue.len() > 0
    }

    /// The value of that name where the tables need not be asked. One that is asked for again and again goes to the front of the memory tier, which has `missed` it.
    pub(crate) fn find(&self, slot: Slot, name: BorrowedName<'_>, missed: &MissedCopy, memory: &MemoryTier) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        let mut values = self.lock(slot);
        let place = values.place_of(name)?;
        let record = if values.marks_at(place).has(ValueMarks::ALONE) { values.record_at(place)? } else { return None };
        memory.keep_in_front(missed, name, &record);
        Some(record)
    }

    /// The value of that name, which the tables may have a later record of.
    pub(crate) fn get(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        let values = self.lock(slot);
        values.record_at(values.place_of(name)?)
    }

    pub(crate) fn version_of(&self, slot: Slot, name: BorrowedName<'_>) -> Option<Version> {
        if self.is_empty() {
            return None;
        }
        let values = self.lock(slot);
        values.version_at(values.place_of(name)?)
    }

    /// The slot's values from that name on, or after it, until they have so many bytes; and whether that was all.
    pub(crate) fn scan(&self, slot: Slot, after: Option<BorrowedName<'_>>, bytes_max: usize) -> (Vec<Entry>, bool) {
        let mut entries = Vec::new();
        if self.is_empty() {
            return (entries, true);
        }
        let values = self.lock(slot);
        let start = after.map_or(0, |after| values.start(after));
        let start = start + usize::from(after.is_some() && values.name_at(start) == after);
        let mut bytes = 0;
        for place in start..values.len() {
            if bytes >= bytes_max {
                return (entries, false);
            }
            let entry = values.record_at(place).and_then(|record| entry(values.name_at(place)?, record));
            bytes += entry.as_ref().map_or(0, |entry| entry.key.as_bytes().len() + entry.record.bytes());
            entries.extend(entry);
        }
        (entries, true)
    }

    /// The first keys that begin with `prefix` and come after `after`, in order, with their slots; at most so many.
    pub(crate) fn keys(&self, ns: &Namespace, kind: Kind, prefix: &[u8], after: Option<&[u8]>, count_max: usize) -> Vec<(Key, Slot)> {
        let mut first: BinaryHeap<(Key, Slot)> = BinaryHeap::new();
        if self.is_empty() || !self.has_held(ns.as_str().as_bytes()) {
            return Vec::new();
        }
        let from = BorrowedName::new(ns, kind, after.unwrap_or(prefix));
        for slot in Slot::all() {
            let values = self.lock(slot);
            for place in values.start(from)..values.len() {
                let key = values.name_at(place).and_then(|name| name.key_in(ns, kind)).filter(|key| key.starts_with(prefix));
                let Some(key) = key.filter(|key| first.len() < count_max || first.peek().is_some_and(|(last, _)| *key < last.as_bytes()))
                else {
                    break;
                };
                if Some(key) != after
                    && let Ok(key) = Key::new(Bytes::copy_from_slice(key))
                {
                    first.push((key, slot));
                }
                if first.len() > count_max {
                    first.pop();
                }
            }
        }
        first.into_sorted_vec()
    }

    /// What the next commit is to take note of. Nothing of it is told again.
    pub(crate) fn take_news(&self) -> (Vec<NotedNews>, PendingFacts) {
        let (news, facts) = self.queue.take(NEWS_AT_ONCE);
        let noted = |news: ValueNews| {
            let mut values = self.lock(news.slot);
            let held = values.place_of(news.name());
            let value = held
                .and_then(|place| Some((values.version_at(place)?, values.marks_at(place))))
                .filter(|(_, marks)| marks.has(ValueMarks::NEW));
            let value = value.map(|(version, marks)| {
                marks.set(ValueMarks::NEW, false);
                NotedValue { version, is_unlogged: marks.set(ValueMarks::UNLOGGED, false), is_alone: marks.has(ValueMarks::ALONE) }
            });
            drop(values);
            NotedNews { news, value }
        };
        (news.into_iter().map(noted).collect(), facts)
    }

    /// The commit has failed: the next one is to take note of it.
    pub(crate) fn give_back_news(&self, noted: Vec<NotedNews>, facts: PendingFacts) {
        for NotedNews { news, value } in &noted {
            let mut values = self.lock(news.slot);
            if let (Some(value), Some(place)) = (value, values.place_of(news.name())) {
                let marks = values.marks_at(place);
                marks.set(ValueMarks::NEW, true);
                marks.set(ValueMarks::UNLOGGED, value.is_unlogged || marks.has(ValueMarks::UNLOGGED));
            }
        }
        self.queue.push_back(noted.into_iter().map(|noted| noted.news), facts);
    }

    /// The commit that took note of a value can be read: the tables have none of its key any more, and nothing later.
    pub(crate) fn leave_alone(&self, news: &ValueNews, version: Version) {
        let mut values = self.lock(news.slot);
        if let Some(place) = values.place_of(news.name()).filter(|place| values.version_at(*place) == Some(version)) {
            values.marks_at(place).set(ValueMarks::ALONE, true);
        }
    }

    /// Values to be written back, of so many slots whose turn it is: those that were not written again since the hand last passed them. At most so many.
    pub(crate) fn due(&self, values_max: usize, slots_max: usize) -> Vec<Placed> {
        let (mut due, mut bytes) = (Vec::new(), 0);
        for _ in 0..slots_max {
            if self.is_empty() {
                break;
            }
            let slot = Slot::of_hash(self.hand.fetch_add(1, Ordering::Relaxed) as u64);
            let mut values = self.lock(slot);
            for place in 0..values.len() {
                if due.len() >= values_max || bytes >= DUE_BYTES_MAX {
                    return due;
                }
                let marks = values.marks_at(place);
                if marks.set(ValueMarks::PASSED, true) && !marks.has(ValueMarks::NEW) {
                    let entry = values.record_at(place).and_then(|record| entry(values.name_at(place)?, record));
                    bytes += entry.as_ref().map_or(0, |entry| entry.record.bytes());
                    due.extend(entry.map(|entry| Placed::merging(slot, entry, true)));
                }
            }
        }
        due
    }

    /// Whether values have to go before others can come.
    pub(crate) fn is_short_of_room(&self) -> bool {
        self.totals().bytes > self.bytes_max / 8 * 7
    }

    /// The tables are about to show other records of these keys: from now on they are asked as well.
    pub(crate) fn begin(&self, changed: &[Changed]) {
        self.of_values(changed, |values, change| {
            if let Some(place) = values.place_of(BorrowedName::of(change)) {
                values.marks_at(place).set(ValueMarks::ALONE, false);
            }
        });
    }

    /// The tables show them: what is no later is not needed here any more.
    pub(crate) fn end(&self, changed: &[Changed]) {
        self.of_values(changed, |values, change| self.remove_from(values, BorrowedName::of(change), change.version));
    }

    fn of_values(&self, changed: &[Changed], with: impl Fn(&mut SlotValues, &Changed)) {
        if !self.is_empty() {
            changed.iter().filter(|change| change.kind == Kind::Value).for_each(|change| with(&mut self.lock(change.slot), change));
        }
    }

    /// The tables have a record of that version: takes the value out if it is no later, else has the tables looked at when it is noted or read.
    pub(crate) fn remove(&self, slot: Slot, name: BorrowedName<'_>, version: Version) {
        if !self.is_empty() {
            self.remove_from(&mut self.lock(slot), name, version);
        }
    }

    fn remove_from(&self, values: &mut SlotValues, name: BorrowedName<'_>, version: Version) {
        let before = values.bytes();
        let Some(place) = values.place_of(name) else { return };
        if values.version_at(place).is_some_and(|held| held > version) {
            values.marks_at(place).set(ValueMarks::ALONE, false);
        } else {
            values.remove(place);
            self.bytes.fetch_sub(before - values.bytes(), Ordering::Relaxed);
            self.keys.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// The record with a large value in memory of its own: what a client sent is a piece of all that was read from its connection.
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
    use isochrone_ident::Hlc;

    use super::*;
    use crate::eventual::job::CommitListener;

    fn version(hlc: u64) -> Version {
        Version { hlc: Hlc(hlc), ..Version::default() }
    }

    fn record(hlc: u64) -> Record {
        Record::live(version(hlc), Live { value: Bytes::new(), content_type: None, expires_at: None })
    }

    /// A key whose value memory alone has, as is known.
    fn scene() -> (MemoryTier, WriteBack, ValueNews) {
        let (memory, write_back) = (MemoryTier::new(1 << 20, 1), WriteBack::new(1 << 20, 1 << 20));
        let (ns, key) = (Namespace::new("cache").expect("a name"), Key::new("k").expect("a key"));
        let news = ValueNews { slot: Slot::of_hash(1), ns, key, ended: CommitListener::nobody() };
        write_back.put(news.slot, news.name(), &record(1), false, &memory);
        assert_eq!(find(&memory, &write_back, &news), None, "nobody has looked into the tables yet");
        write_back.leave_alone(&news, version(1));
        assert_eq!(find(&memory, &write_back, &news), Some(record(1)));
        (memory, write_back, news)
    }

    /// What is found without the tables, by a look-up that puts nothing in front.
    fn find(memory: &MemoryTier, write_back: &WriteBack, news: &ValueNews) -> Option<Record> {
        write_back.find(news.slot, news.name(), &MissedCopy::default(), memory)
    }

    #[test]
    fn while_the_tables_change_a_key_they_are_asked_as_well() {
        let (memory, write_back, news) = scene();
        let (slot, ns, key) = (news.slot, news.ns.clone(), news.key.clone());
        let change = [Changed { slot, ns, kind: Kind::Value, key, version: version(2), live: false, removed: false }];
        write_back.begin(&change);
        let seen = (find(&memory, &write_back, &news), write_back.get(slot, news.name()));
        assert_eq!(seen, (None, Some(record(1))), "it could go to the front, and outlive the change there");
        write_back.end(&change);
        assert_eq!((write_back.get(slot, news.name()), write_back.totals()), (None, SlotTotals::default()));
    }

    /// Else the older one would stay in the tables, and a crash bring it back.
    #[test]
    fn a_value_that_comes_while_an_older_one_is_written_back_is_alone_no_more() {
        let (memory, write_back, news) = scene();
        write_back.put(news.slot, news.name(), &record(2), false, &memory);
        assert_eq!(find(&memory, &write_back, &news), Some(record(2)));
        write_back.remove(news.slot, news.name(), version(1));
        assert_eq!((find(&memory, &write_back, &news), write_back.get(news.slot, news.name())), (None, Some(record(2))));
    }
}
