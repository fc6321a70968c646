//! Where the last record of every page and slice lies.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use foldhash::fast::FixedState;
use isochrone_ident::lock;

const SHARDS: usize = 16;
/// The memory that an entry takes in a table that has just grown.
pub(super) const INDEX_ENTRY_BYTES: u64 = 80;

/// The place of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordPlace {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IndexEntry {
    At(RecordPlace),
    /// On its way to the disk, under that ticket. What lies there is out of date, but its bodies may still be right.
    Coming(u64, Option<RecordPlace>),
}

/// The index. Two hashes that share their lower half displace each other.
#[derive(Debug, Default)]
pub(super) struct DiskIndex {
    shards: [Mutex<HashMap<u64, IndexEntry, FixedState>>; SHARDS],
    tickets: AtomicU64,
}

impl DiskIndex {
    /// The place of the last record for that hash.
    pub(super) fn place(&self, hash: u128) -> Option<RecordPlace> {
        match self.shard(hash).get(&(hash as u64))? {
            IndexEntry::At(place) => Some(*place),
            IndexEntry::Coming(..) => None,
        }
    }

    /// Whether anything is known of that hash.
    pub(super) fn has(&self, hash: u128) -> bool {
        self.shard(hash).contains_key(&(hash as u64))
    }

    /// Notes that another record is on its way. Gives the ticket to put it in with.
    pub(super) fn expect(&self, hash: u128) -> u64 {
        let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
        let mut shard = self.shard(hash);
        let last = shard.get(&(hash as u64)).and_then(|entry| match entry {
            IndexEntry::At(place) => Some(*place),
            IndexEntry::Coming(_, last) => *last,
        });
        shard.insert(hash as u64, IndexEntry::Coming(ticket, last));
        ticket
    }

    /// The place of the record before the one that is on its way.
    pub(super) fn last(&self, hash: u128) -> Option<RecordPlace> {
        match self.shard(hash).get(&(hash as u64))? {
            IndexEntry::At(place) => Some(*place),
            IndexEntry::Coming(_, last) => *last,
        }
    }

    /// Notes where a record lies now. Where a later one is on its way, it serves that one alone.
    pub(super) fn arrive(&self, hash: u128, ticket: u64, place: RecordPlace) {
        if let Some(entry) = self.shard(hash).get_mut(&(hash as u64)) {
            match entry {
                IndexEntry::Coming(coming, _) if *coming == ticket => *entry = IndexEntry::At(place),
                IndexEntry::Coming(_, last) => *last = Some(place),
                IndexEntry::At(_) => {}
            }
        }
    }

    /// Notes that the record is written which says that there is nothing.
    pub(super) fn settle(&self, hash: u128, ticket: u64) {
        let mut shard = self.shard(hash);
        if matches!(shard.get(&(hash as u64)), Some(IndexEntry::Coming(coming, _)) if *coming == ticket) {
            shard.remove(&(hash as u64));
        }
    }

    /// Notes where a record lies that was found at the start. `hash` is the lower half of one, as everywhere where records are listed.
    pub(super) fn put(&self, hash: u64, place: RecordPlace) {
        self.shard(hash.into()).insert(hash, IndexEntry::At(place));
    }

    /// Notes that a record was moved, if it is still the last one.
    pub(super) fn carry(&self, hash: u64, from: RecordPlace, to: RecordPlace) {
        if let Some(entry) = self.shard(hash.into()).get_mut(&hash).filter(|entry| **entry == IndexEntry::At(from)) {
            *entry = IndexEntry::At(to);
        }
    }

    /// Forgets a hash.
    pub(super) fn remove(&self, hash: u128) {
        self.shard(hash).remove(&(hash as u64));
    }

    /// Forgets a hash whose last record lies there.
    pub(super) fn remove_at(&self, hash: u128, place: RecordPlace) {
        let mut shard = self.shard(hash);
        if shard.get(&(hash as u64)) == Some(&IndexEntry::At(place)) {
            shard.remove(&(hash as u64));
        }
    }

    pub(super) fn clear(&self) {
        self.shards.iter().for_each(|shard| *lock(shard) = HashMap::default());
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| lock(shard).len()).sum()
    }

    fn shard(&self, hash: u128) -> MutexGuard<'_, HashMap<u64, IndexEntry, FixedState>> {
        lock(&self.shards[hash as usize % SHARDS])
    }
}
