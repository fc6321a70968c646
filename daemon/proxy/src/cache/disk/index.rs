//! The index: where the last record of each cache entry and slice is. Only the writer changes it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use foldhash::fast::FixedState;
use isochrone_ident::lock;

use super::super::weight::table_bytes;

const SHARDS: usize = 32;
/// The memory that an entry takes in a table that has just grown. In a full one it takes half of that.
pub(super) const INDEX_ENTRY_BYTES: u64 = 48;

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct RecordPlace {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

/// The lower half of a hash, in two words so that an entry needs no padding.
type IndexKey = [u32; 2];

/// The index. Two hashes that share their lower half displace each other.
#[derive(Debug, Default)]
pub(super) struct DiskIndex {
    shards: [Mutex<HashMap<IndexKey, RecordPlace, FixedState>>; SHARDS],
    len: AtomicUsize,
}

impl DiskIndex {
    pub(super) fn place(&self, hash: u128) -> Option<RecordPlace> {
        self.shard(hash).get(&key(hash)).copied()
    }

    pub(super) fn insert(&self, hash: u128, place: RecordPlace) {
        if self.shard(hash).insert(key(hash), place).is_none() {
            self.len.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, hash: u128) {
        let mut shard = self.shard(hash);
        if shard.remove(&key(hash)).is_some() {
            self.len.fetch_sub(1, Ordering::Relaxed);
        }
        if shard.len() < shard.capacity() / 4 {
            shard.shrink_to_fit();
        }
    }

    /// The entries in a segment, found by reading the whole index. For a segment whose footer cannot be read.
    pub(super) fn in_segment(&self, segment: u32) -> Vec<(u128, RecordPlace)> {
        let mut found = Vec::new();
        for shard in &self.shards {
            let shard = lock(shard);
            let entries = shard.iter().filter(|(_, place)| place.segment == segment);
            found.extend(entries.map(|([low, high], place)| (u128::from(*high) << 32 | u128::from(*low), *place)));
        }
        found
    }

    pub(super) fn clear(&self) {
        self.shards.iter().for_each(|shard| *lock(shard) = HashMap::default());
        self.len.store(0, Ordering::Relaxed);
    }

    pub(super) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// The memory that it takes now.
    pub(super) fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| table_bytes(lock(shard).capacity(), size_of::<(IndexKey, RecordPlace)>())).sum()
    }

    fn shard(&self, hash: u128) -> MutexGuard<'_, HashMap<IndexKey, RecordPlace, FixedState>> {
        lock(&self.shards[hash as usize % SHARDS])
    }
}

const fn key(hash: u128) -> IndexKey {
    [hash as u32, (hash >> 32) as u32]
}
