//! A fixed-size table of 16-byte notes about keys that are not stored. When a set is full, the note that expires first is replaced.

use std::sync::Mutex;

use isochrone_ident::{WallMicros, lock};

/// Locks of the table.
const SHARDS: usize = 16;
/// The notes in a set, which fills one CPU cache line.
const WAYS: usize = 4;

/// The tag of a key, and the expiry time with the value in its lowest byte. Zero is an empty note.
type PageNote = [u64; 2];

/// A table of notes. Two keys share a note with a probability of 2^-64.
pub(super) struct PageNotes {
    shards: [Mutex<Vec<[PageNote; WAYS]>>; SHARDS],
}

impl PageNotes {
    /// A table of at most that many bytes. The system commits the memory on first use.
    pub(super) fn new(bytes_max: u64) -> Self {
        let sets = usize::try_from(bytes_max).unwrap_or(usize::MAX) / (SHARDS * size_of::<[PageNote; WAYS]>());
        Self { shards: std::array::from_fn(|_| Mutex::new(vec![[[0; 2]; WAYS]; sets.max(1)])) }
    }

    /// The bytes that it may take.
    pub(super) fn bytes_max(&self) -> u64 {
        self.shards.iter().map(|shard| size_of_val(&**lock(shard)) as u64).sum()
    }

    /// Sets the note of a key.
    pub(super) fn set(&self, page: u128, value: u8, until: WallMicros) {
        let tag = tag(page);
        self.with_set(page, |set| {
            let free = set.iter_mut().min_by_key(|note| if note[0] == tag { (0, 0) } else { (1, note[1]) });
            *free.expect("a set is not empty") = [tag, (until.0.div_ceil(1000) << 8) | u64::from(value)];
        });
    }

    /// The value of a key and its expiry time.
    pub(super) fn get(&self, page: u128, now: WallMicros) -> Option<(u8, WallMicros)> {
        let tag = tag(page);
        let note = self.with_set(page, |set| set.iter().find(|note| note[0] == tag).copied())?;
        let until = WallMicros((note[1] >> 8) * 1000);
        (until > now).then_some((note[1] as u8, until))
    }

    /// Removes the note of a key.
    pub(super) fn clear(&self, page: u128) {
        let tag = tag(page);
        self.with_set(page, |set| set.iter_mut().filter(|note| note[0] == tag).for_each(|note| *note = [0; 2]));
    }

    fn with_set<T>(&self, page: u128, with: impl FnOnce(&mut [PageNote; WAYS]) -> T) -> T {
        let place = (page >> 64) as usize;
        let mut shard = lock(&self.shards[place % SHARDS]);
        let sets = shard.len();
        with(&mut shard[place / SHARDS % sets])
    }
}

fn tag(page: u128) -> u64 {
    (page as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMicros = WallMicros(1_000_000);

    fn page(at: u64) -> u128 {
        xxhash_rust::xxh3::xxh3_128(&at.to_le_bytes())
    }

    #[test]
    fn a_note_holds_until_its_time_or_until_it_is_cleared() {
        let notes = PageNotes::new(1 << 16);
        notes.set(page(1), 7, WallMicros(2_000_000));
        notes.set(page(2), 9, WallMicros(2_000_000));
        assert_eq!(notes.get(page(1), NOW), Some((7, WallMicros(2_000_000))));
        notes.set(page(1), 8, WallMicros(3_000_000));
        assert_eq!(notes.get(page(1), WallMicros(2_000_000)), Some((8, WallMicros(3_000_000))));
        assert_eq!(notes.get(page(1), WallMicros(3_000_000)), None);
        notes.clear(page(2));
        assert_eq!(notes.get(page(2), NOW), None);
    }

    #[test]
    fn a_full_table_keeps_its_size_and_what_lasts_longest() {
        let notes = PageNotes::new(1 << 16);
        let bytes = notes.bytes_max();
        for at in 0..100_000 {
            notes.set(page(at), 1, WallMicros(2_000_000 + at * 1000));
        }
        assert_eq!(notes.bytes_max(), bytes);
        let kept = |pages: std::ops::Range<u64>| pages.filter(|at| notes.get(page(*at), NOW).is_some()).count();
        assert_eq!(kept(0..50_000), 0);
        assert!(kept(99_000..100_000) > 900);
    }
}
