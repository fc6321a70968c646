//! The values of one slot that only memory has.

use isochrone_ident::Version;
use isochrone_replica::Record;

use crate::eventual::memory::{BorrowedName, CopyDictionary, MemoryCopy};

/// So many tags are compared at a time.
const TAGS_AT_ONCE: usize = 32;

/// What is known of a value beside what it says: some of the marks below.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ValueMarks(u8);

impl ValueMarks {
    /// No commit has taken note of it yet.
    pub(super) const NEW: Self = Self(1);
    /// It belongs in the operation log (E5), and is not there yet.
    pub(super) const UNLOGGED: Self = Self(1 << 1);
    /// The tables have nothing of its key but what is older, and no value.
    pub(super) const ALONE: Self = Self(1 << 2);
    /// The hand has passed it since it was written.
    pub(super) const PASSED: Self = Self(1 << 3);

    pub(super) const fn has(self, mark: Self) -> bool {
        self.0 & mark.0 != 0
    }

    /// Makes or removes a mark, and tells whether it was there.
    pub(super) const fn set(&mut self, mark: Self, is_set: bool) -> bool {
        let had = self.has(mark);
        self.0 = if is_set { self.0 | mark.0 } else { self.0 & !mark.0 };
        had
    }
}

/// Values in the order of their names, for listings. A look-up goes by their tags, which lie side by side: to compare names is to fetch each from elsewhere in memory.
#[derive(Default)]
pub(super) struct SlotValues {
    copies: Vec<MemoryCopy>,
    /// Of the copy at the same place.
    tags: Vec<u16>,
    marks: Vec<ValueMarks>,
    dictionary: CopyDictionary,
    bytes: u64,
}

impl SlotValues {
    pub(super) const fn len(&self) -> usize {
        self.copies.len()
    }

    /// Bytes of memory that they take up, about.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Where the value of that name lies. Places change whenever a value comes or goes.
    pub(super) fn place_of(&self, name: BorrowedName<'_>) -> Option<usize> {
        let tag = name.tag();
        // All of a group are compared, whichever is found, since the processor does that at once.
        let has_it = |tags: &[u16]| tags.iter().fold(false, |has_it, held| has_it | (*held == tag));
        let groups = self.tags.chunks(TAGS_AT_ONCE).enumerate().filter(|(_, tags)| has_it(tags));
        let alike = groups.flat_map(|(group, tags)| (group * TAGS_AT_ONCE..).zip(tags)).filter(|(_, held)| **held == tag);
        alike.map(|(place, _)| place).find(|place| self.copies[*place].name(&self.dictionary) == name)
    }

    /// The first place of a name that is at least this one.
    pub(super) fn start(&self, name: BorrowedName<'_>) -> usize {
        self.copies.partition_point(|copy| copy.name(&self.dictionary) < name)
    }

    pub(super) fn name_at(&self, place: usize) -> Option<BorrowedName<'_>> {
        self.copies.get(place).map(|copy| copy.name(&self.dictionary))
    }

    /// `None` beyond the last place, or where memory itself has gone bad.
    pub(super) fn record_at(&self, place: usize) -> Option<Record> {
        self.copies.get(place)?.record(&self.dictionary)?
    }

    pub(super) fn version_at(&self, place: usize) -> Option<Version> {
        self.copies.get(place)?.version(&self.dictionary)
    }

    /// What is known of the value at a place that [`SlotValues::place_of`] gave.
    pub(super) fn marks_at(&mut self, place: usize) -> &mut ValueMarks {
        &mut self.marks[place]
    }

    /// Puts a value in, over the one at `held`, which is of the same name. Refuses what is too long to be a name.
    pub(super) fn put(&mut self, held: Option<usize>, name: BorrowedName<'_>, record: &Record, is_unlogged: bool) {
        let Some(copy) = MemoryCopy::of(name, Some(record), &mut self.dictionary) else { return };
        self.bytes += copy.bytes() as u64;
        if let Some(place) = held {
            let marks = &mut self.marks[place];
            marks.set(ValueMarks::NEW, true);
            marks.set(ValueMarks::UNLOGGED, is_unlogged || marks.has(ValueMarks::UNLOGGED));
            marks.set(ValueMarks::PASSED, false);
            self.bytes -= std::mem::replace(&mut self.copies[place], copy).bytes() as u64;
            return;
        }
        if self.copies.len() == self.copies.capacity() {
            // An eighth, where a vector by itself would double.
            let more = self.copies.len() / 8 + 4;
            self.copies.reserve_exact(more);
            self.tags.reserve_exact(more);
            self.marks.reserve_exact(more);
        }
        let place = self.start(name);
        self.copies.insert(place, copy);
        self.tags.insert(place, name.tag());
        let mut marks = ValueMarks::NEW;
        marks.set(ValueMarks::UNLOGGED, is_unlogged);
        self.marks.insert(place, marks);
    }

    /// Takes the value at a place out that [`SlotValues::place_of`] gave.
    pub(super) fn remove(&mut self, place: usize) {
        self.bytes -= self.copies.remove(place).bytes() as u64;
        self.tags.remove(place);
        self.marks.remove(place);
        if self.copies.len() < self.copies.capacity() / 4 {
            let room = self.copies.len() * 2;
            self.copies.shrink_to(room);
            self.tags.shrink_to(room);
            self.marks.shrink_to(room);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_ident::{Hlc, Kind, Namespace, Version};
    use isochrone_replica::Live;

    use super::*;

    /// So many that some have the same tag.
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
        assert!(tags.windows(2).any(|two| two[0] == two[1]), "the test has something to tell apart");
        (0..2_000).step_by(3).for_each(|key| values.remove(values.place_of(name(key)).expect("it is there")));
        for key in 0..keys.len() {
            let found = values.place_of(name(key)).and_then(|place| values.version_at(place)).map(|version| version.hlc.0);
            assert_eq!(found, (key < 2_000 && key % 3 > 0).then_some(key as u64));
        }
    }
}
