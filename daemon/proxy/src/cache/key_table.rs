//! A fixed-size table of 16-byte slots, each a small value with an expiry time, for keys that are not stored. In a full set, the slot that expires first is replaced.

use std::sync::Mutex;

use isochrone_ident::{WallMicros, lock};

/// Locks of the table.
const SHARDS: usize = 16;
/// The slots in a set, which fills one CPU cache line.
const WAYS: usize = 4;

/// The tag of a key, and the expiry time with the value in its lowest byte. Zero is an empty slot.
type KeySlot = [u64; 2];

/// A set-associative table by key hash. Two keys share a slot with a probability of 2^-64.
pub(super) struct KeyTable {
    shards: [Mutex<Vec<[KeySlot; WAYS]>>; SHARDS],
}

impl KeyTable {
    /// A table of at most that many bytes. The system commits the memory on first use.
    pub(super) fn new(bytes_max: u64) -> Self {
        let sets = usize::try_from(bytes_max).unwrap_or(usize::MAX) / (SHARDS * size_of::<[KeySlot; WAYS]>());
        Self { shards: std::array::from_fn(|_| Mutex::new(vec![[[0; 2]; WAYS]; sets.max(1)])) }
    }

    /// The bytes that it may take.
    pub(super) fn bytes_max(&self) -> u64 {
        self.shards.iter().map(|shard| size_of_val(&**lock(shard)) as u64).sum()
    }

    /// Sets the value of a key.
    pub(super) fn set(&self, hash: u128, value: u8, until: WallMicros) {
        let tag = tag(hash);
        self.with_set(hash, |set| {
            let free = set.iter_mut().min_by_key(|slot| if slot[0] == tag { (0, 0) } else { (1, slot[1]) });
            *free.expect("a set is not empty") = [tag, (until.0.div_ceil(1000) << 8) | u64::from(value)];
        });
    }

    /// The value of a key and its expiry time.
    pub(super) fn get(&self, hash: u128, now: WallMicros) -> Option<(u8, WallMicros)> {
        let tag = tag(hash);
        let slot = self.with_set(hash, |set| set.iter().find(|slot| slot[0] == tag).copied())?;
        let until = WallMicros((slot[1] >> 8) * 1000);
        (until > now).then_some((slot[1] as u8, until))
    }

    /// Removes the value of a key.
    pub(super) fn clear(&self, hash: u128) {
        let tag = tag(hash);
        self.with_set(hash, |set| set.iter_mut().filter(|slot| slot[0] == tag).for_each(|slot| *slot = [0; 2]));
    }

    fn with_set<T>(&self, hash: u128, with: impl FnOnce(&mut [KeySlot; WAYS]) -> T) -> T {
        let place = (hash >> 64) as usize;
        let mut shard = lock(&self.shards[place % SHARDS]);
        let sets = shard.len();
        with(&mut shard[place / SHARDS % sets])
    }
}

fn tag(hash: u128) -> u64 {
    (hash as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMicros = WallMicros(1_000_000);

    fn hash(at: u64) -> u128 {
        xxhash_rust::xxh3::xxh3_128(&at.to_le_bytes())
    }

    #[test]
    fn a_value_lasts_until_it_expires_or_is_cleared() {
        let table = KeyTable::new(1 << 16);
        table.set(hash(1), 7, WallMicros(2_000_000));
        table.set(hash(2), 9, WallMicros(2_000_000));
        assert_eq!(table.get(hash(1), NOW), Some((7, WallMicros(2_000_000))));
        table.set(hash(1), 8, WallMicros(3_000_000));
        assert_eq!(table.get(hash(1), WallMicros(2_000_000)), Some((8, WallMicros(3_000_000))));
        assert_eq!(table.get(hash(1), WallMicros(3_000_000)), None);
        table.clear(hash(2));
        assert_eq!(table.get(hash(2), NOW), None);
    }

    #[test]
    fn a_full_table_keeps_its_size_and_what_lasts_longest() {
        let table = KeyTable::new(1 << 16);
        let bytes = table.bytes_max();
        for at in 0..100_000 {
            table.set(hash(at), 1, WallMicros(2_000_000 + at * 1000));
        }
        assert_eq!(table.bytes_max(), bytes);
        let kept = |keys: std::ops::Range<u64>| keys.filter(|at| table.get(hash(*at), NOW).is_some()).count();
        assert_eq!(kept(0..50_000), 0);
        assert!(kept(99_000..100_000) > 900);
    }
}
