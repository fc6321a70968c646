//! The dirty values of one slot.

use isochrone_ident::Version;
use isochrone_replica::Record;

use crate::eventual::cached_read::touch;
use crate::eventual::memory::{BorrowedName, CopyArena, CopyHandle, reserve_one};

/// The number of tags compared at a time.
const TAGS_AT_ONCE: usize = 32;

/// A dirty value's flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ValueFlags(u8);

impl ValueFlags {
    /// No commit has registered the value yet.
    pub(super) const NEW: Self = Self(1);
    /// The value has yet to be appended to the operation log (E5).
    pub(super) const UNLOGGED: Self = Self(1 << 1);
    /// The tables have at most an older tombstone for the key, so readers need not check them.
    pub(super) const AUTHORITATIVE: Self = Self(1 << 2);
    /// The clock hand has passed the value since it was written.
    pub(super) const PASSED: Self = Self(1 << 3);
    /// Since the value was claimed, the tables have received a record that must be merged with it.
    pub(super) const OVERLAID: Self = Self(1 << 4);

    pub(super) const fn has(self, mark: Self) -> bool {
        self.0 & mark.0 != 0
    }

    /// Sets or clears a flag, and returns whether it was set before.
    pub(super) const fn set(&mut self, mark: Self, is_set: bool) -> bool {
        let had = self.has(mark);
        self.0 = if is_set { self.0 | mark.0 } else { self.0 & !mark.0 };
        had
    }
}

/// Values sorted by name, for listings. A lookup scans the contiguous array of tags, because each name comparison would follow a pointer.
#[derive(Default)]
pub(super) struct SlotValues {
    copies: Vec<CopyHandle>,
    /// Parallel to `copies`.
    tags: Vec<u16>,
    flags: Vec<ValueFlags>,
    arena: CopyArena,
    bytes: u64,
}

impl SlotValues {
    pub(super) const fn len(&self) -> usize {
        self.copies.len()
    }

    /// The approximate memory usage in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the index of a key's value. Indices change whenever a value is inserted or removed.
    pub(super) fn position_of(&self, name: BorrowedName<'_>) -> Option<usize> {
        self.find_by_tag(name.tag(), |position| self.arena.name(self.copies[position]) == name)
    }

    fn find_by_tag(&self, tag: u16, is_it: impl Fn(usize) -> bool) -> Option<usize> {
        for (group, tags) in self.tags.chunks(TAGS_AT_ONCE).enumerate() {
            // Compare a whole group without exiting early, so that the loop vectorizes.
            if tags.iter().fold(false, |has_it, held| has_it | (*held == tag))
                && let Some((position, _)) = (group * TAGS_AT_ONCE..).zip(tags).find(|(position, held)| **held == tag && is_it(*position))
            {
                return Some(position);
            }
        }
        None
    }

    /// Starts the loads that a lookup would otherwise make one after another.
    pub(super) fn prefetch_tags(&self) {
        touch([self.copies.first().copied(), self.copies.last().copied()]);
        self.arena.prefetch();
        touch([self.tags.first().copied(), self.tags.get(self.tags.len() / 2).copied(), self.tags.last().copied()]);
        touch(self.flags.last().copied());
    }

    /// The copy that a lookup would compare first.
    pub(super) fn likely_copy(&self, name: BorrowedName<'_>) -> Option<(&CopyArena, &CopyHandle)> {
        Some((&self.arena, self.copies.get(self.find_by_tag(name.tag(), |_| true)?)?))
    }

    /// Returns the first index whose name is not less than `name`.
    pub(super) fn start(&self, name: BorrowedName<'_>) -> usize {
        self.copies.partition_point(|copy| self.arena.name(*copy) < name)
    }

    pub(super) fn name_at(&self, position: usize) -> Option<BorrowedName<'_>> {
        self.copies.get(position).map(|copy| self.arena.name(*copy))
    }

    /// Returns `None` if the index is out of range or memory is corrupt.
    pub(super) fn record_at(&self, position: usize) -> Option<Record> {
        self.arena.record(*self.copies.get(position)?)?
    }

    pub(super) fn version_at(&self, position: usize) -> Option<Version> {
        self.arena.version(*self.copies.get(position)?)
    }

    /// Returns the flags at an index from [`SlotValues::position_of`].
    pub(super) fn flags_at(&mut self, position: usize) -> &mut ValueFlags {
        &mut self.flags[position]
    }

    /// Inserts a value, or replaces the one at `held`, which must have the same name. Does nothing if the name is too long.
    pub(super) fn put(&mut self, held: Option<usize>, name: BorrowedName<'_>, record: &Record, is_unlogged: bool) {
        if let Some(position) = held {
            let flags = &mut self.flags[position];
            flags.set(ValueFlags::NEW, true);
            flags.set(ValueFlags::UNLOGGED, is_unlogged || flags.has(ValueFlags::UNLOGGED));
            flags.set(ValueFlags::PASSED, false);
            return self.replace(position, name, record);
        }
        let Some(copy) = self.arena.insert(name, Some(record)) else { return };
        self.bytes += self.arena.get(copy).bytes() as u64;
        reserve_one(&mut self.copies);
        reserve_one(&mut self.tags);
        reserve_one(&mut self.flags);
        let position = self.start(name);
        self.copies.insert(position, copy);
        self.tags.insert(position, name.tag());
        let mut flags = ValueFlags::NEW;
        flags.set(ValueFlags::UNLOGGED, is_unlogged);
        self.flags.insert(position, flags);
    }

    /// Replaces the value at an index from [`SlotValues::position_of`], and keeps its flags.
    pub(super) fn replace(&mut self, position: usize, name: BorrowedName<'_>, record: &Record) {
        let copy = &mut self.copies[position];
        self.bytes -= self.arena.get(*copy).bytes() as u64;
        self.arena.replace(copy, name, record);
        self.bytes += self.arena.get(*copy).bytes() as u64;
        self.arena.compact(self.copies.iter_mut());
    }

    /// Removes the value at an index from [`SlotValues::position_of`].
    pub(super) fn remove(&mut self, position: usize) {
        self.bytes -= self.arena.remove(self.copies.remove(position)) as u64;
        self.arena.compact(self.copies.iter_mut());
        self.tags.remove(position);
        self.flags.remove(position);
        if self.copies.len() < self.copies.capacity() / 4 {
            let room = self.copies.len() * 2;
            self.copies.shrink_to(room);
            self.tags.shrink_to(room);
            self.flags.shrink_to(room);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_ident::{Hlc, Kind, Namespace, Version};
    use isochrone_replica::Live;

    use super::*;

    /// Uses enough keys that some tags collide.
    #[test]
    fn each_value_is_found_by_its_name_and_no_other_is() {
        let ns = Namespace::new("cache").expect("a name");
        let keys: Vec<[u8; 4]> = (0..3_000_u32).map(u32::to_be_bytes).collect();
        let name = |key: usize| BorrowedName::new(&ns, Kind::Value, &keys[key]);
        let record = |hlc: usize| {
            let version = Version { hlc: Hlc(hlc as u64), ..Version::default() };
            Record::live(version, Live { value: Bytes::new(), content_type: None, expires_at: None })
        };
        let mut values = SlotValues::default();
        (0..2_000).for_each(|key| values.put(None, name(key), &record(key), false));
        let mut tags: Vec<u16> = values.tags.clone();
        tags.sort_unstable();
        assert!(tags.windows(2).any(|two| two[0] == two[1]), "some tags collide");
        (0..2_000).step_by(3).for_each(|key| values.remove(values.position_of(name(key)).expect("it is there")));
        for key in 0..keys.len() {
            let found = values.position_of(name(key)).and_then(|position| values.version_at(position)).map(|version| version.hlc.0);
            assert_eq!(found, (key < 2_000 && key % 3 > 0).then_some(key as u64));
        }
    }
}
