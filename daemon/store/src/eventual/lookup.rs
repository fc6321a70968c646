//! Reads of one key. A serving thread never waits for the disk in them.
//!
//! ```text
//!   try_read ──> memory tier ──> cache ──> tables ──> a hit or a miss
//!                                  └─────────┴──> on disk ──> load, on an I/O thread ──> the next read finds it in memory
//! ```
//!
//! A cache file is first read in a way that fails if the kernel lacks the bytes, unless most such reads have failed lately. redb cannot do
//! that, so the tables count as on disk for as long as their reads keep having to wait.

use std::sync::Arc;

use isochrone_ident::{Key, Kind, MemoryAccount, Namespace, Slot, Version};
use isochrone_replica::Record;
use isochrone_replica::internal::{Selection, is_large_collection};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::cache::{CacheRead, CachedRecord};
use super::collections::CollectionSnapshot;
use super::layers::RowView;
use super::memory::{BorrowedName, CacheMiss};
use super::parts::{self, Checked};
use crate::codec::{CorruptBytes, StoredRecord};
use crate::{Driver, ReadError, Store};

/// The reads that a store has at the disk at once. Further ones queue.
const IO_THREADS: usize = 32;
/// A larger record is loaded only once memory is reserved for it. A read takes several times the record's size until it has decoded it.
const UNRESERVED_BYTES: u64 = 64 << 10;
/// The large records that are being loaded may have the process's buffers divided by this.
const LOADING_SHARE: u64 = 16;

/// The name of a record.
#[derive(Debug, Clone, Copy)]
pub struct StoredKey<'a> {
    /// Its slot.
    pub slot: Slot,
    /// Its namespace.
    pub ns: &'a Namespace,
    /// Its data type.
    pub kind: Kind,
    /// Its key.
    pub key: &'a [u8],
}

impl<'a> StoredKey<'a> {
    fn name(self) -> BorrowedName<'a> {
        BorrowedName::new(self.ns, self.kind, self.key)
    }
}

/// Why a record is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// For a client. It protects the key from eviction.
    Use,
    /// The same, if the caller has locked the key. It skips the hot copies, which only help threads that read one key at the same time.
    LockedUse,
    /// It does not protect the key. Only a large collection is kept in memory afterwards, because decoding it takes long.
    Peek,
}

/// The result of a read that does not wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The key's record, which may be a tombstone or have expired.
    Hit(Record),
    /// The key is a large durable collection, of which only the head has been read.
    Indexed(CollectionSnapshot),
    /// The key has no record.
    Miss,
    /// Only the disk can tell.
    OnDisk,
}

impl From<Option<Record>> for Lookup {
    fn from(record: Option<Record>) -> Self {
        record.map_or(Self::Miss, Self::Hit)
    }
}

impl Lookup {
    /// The whole record, after a read that could wait.
    pub fn into_whole(self) -> Result<Option<Record>, ReadError> {
        match self {
            Self::Indexed(collection) => collection.whole().map(Some),
            found => Ok(found.in_memory().flatten()),
        }
    }

    /// The record or its absence, or `None` if any of it is on disk.
    #[must_use]
    pub fn in_memory(self) -> Option<Option<Record>> {
        match self {
            Self::Hit(record) => Some(Some(record)),
            Self::Miss => Some(None),
            Self::Indexed(_) | Self::OnDisk => None,
        }
    }
}

pub(crate) struct IoThreads {
    driver: Driver,
    idle: Arc<Semaphore>,
    /// The bytes that further large records may have, and that all may have.
    loading: Arc<Semaphore>,
    loading_bytes_max: u32,
}

impl IoThreads {
    pub(crate) fn new(driver: Driver) -> Self {
        let share = MemoryAccount::of_process().buffer_bytes_max() / LOADING_SHARE;
        Self::with_loading_bytes(driver, share.min(256 << 20) as u32)
    }

    fn with_loading_bytes(driver: Driver, loading_bytes_max: u32) -> Self {
        let loading = Arc::new(Semaphore::new(loading_bytes_max as usize));
        Self { driver, idle: Arc::new(Semaphore::new(IO_THREADS)), loading, loading_bytes_max }
    }

    /// Runs reads concurrently. Each comes with the bytes to reserve for it, and one that needs more than there are runs alone.
    async fn run<T: Send + 'static>(&self, reads: Vec<(u64, impl FnOnce() -> T + Send + 'static)>) -> Vec<T> {
        let mut running = JoinSet::new();
        for (bytes, read) in reads {
            let mut reserved = None;
            // Small reads do not queue behind large ones.
            if bytes > 0 {
                let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.loading_bytes_max);
                reserved = Arc::clone(&self.loading).acquire_many_owned(bytes).await.ok();
            }
            let Ok(thread) = Arc::clone(&self.idle).acquire_owned().await else { break };
            running.spawn_blocking(move || {
                let _permits = (reserved, thread);
                read()
            });
        }
        let mut results = Vec::with_capacity(running.len());
        while let Some(result) = running.join_next().await {
            results.extend(result.ok());
        }
        results
    }
}

/// The read of one key on an I/O thread.
struct DiskRead {
    store: Store,
    slot: Slot,
    ns: Namespace,
    kind: Kind,
    key: Key,
    access: Access,
}

impl DiskRead {
    fn stored_key(&self) -> StoredKey<'_> {
        StoredKey { slot: self.slot, ns: &self.ns, kind: self.kind, key: self.key.as_bytes() }
    }

    /// Returns the bytes that it has loaded.
    fn load(self) -> usize {
        match self.store.lookup(self.stored_key(), self.access, true) {
            Ok(Lookup::Hit(record)) => record.bytes(),
            _ => 0,
        }
    }

    /// The same, but a large record is only measured, and returned with its size.
    fn load_if_small(self) -> Result<usize, (u64, Box<Self>)> {
        let bytes = self.store.bytes_to_load(self.stored_key());
        if bytes > UNRESERVED_BYTES { Err((bytes, Box::new(self))) } else { Ok(self.load()) }
    }
}

impl Store {
    /// Reads a record if that needs no wait for the disk.
    #[doc(hidden)]
    pub fn try_read(&self, key: StoredKey<'_>, access: Access) -> Result<Lookup, ReadError> {
        self.lookup(key, access, false)
    }

    /// Reads a whole record, even from the disk.
    #[doc(hidden)]
    pub fn read(&self, key: StoredKey<'_>, access: Access) -> Result<Option<Record>, ReadError> {
        self.lookup(key, access, true)?.into_whole()
    }

    /// The version of a key's record, even from the disk. Of a large durable collection it reads only the head.
    #[doc(hidden)]
    pub fn version_of(&self, key: StoredKey<'_>, access: Access) -> Result<Option<Version>, ReadError> {
        self.with_record(key, access, Selection::default(), |record| record.version)
    }

    /// Returns what `work` would for a key's whole record, and reads no more of a large collection than that needs. See
    /// [`CollectionSnapshot::with_record`].
    #[doc(hidden)]
    pub fn with_record<T>(
        &self,
        key: StoredKey<'_>,
        access: Access,
        selection: Selection,
        mut work: impl FnMut(&Record) -> T,
    ) -> Result<Option<T>, ReadError> {
        match self.lookup(key, access, true)? {
            Lookup::Indexed(collection) => collection.with_record(selection, work).map(Some),
            found => Ok(found.in_memory().flatten().map(|record| work(&record))),
        }
    }

    /// Without `may_wait`, it is [`try_read`](Self::try_read). With it, the result is never [`Lookup::OnDisk`].
    #[doc(hidden)]
    #[inline]
    pub fn lookup(&self, key: StoredKey<'_>, access: Access, may_wait: bool) -> Result<Lookup, ReadError> {
        let name = key.name();
        let memory = &self.shared.memory;
        let dirty = |is_use| self.shared.cache.dirty_record(key.slot, name, is_use).map(Some);
        let in_memory = match access {
            Access::Use => memory.lookup(name),
            Access::LockedUse => memory.lookup_in_stripe(name).or_else(|| dirty(true)).ok_or_else(CacheMiss::default),
            Access::Peek => dirty(false).or_else(|| memory.peek(name)).ok_or_else(CacheMiss::default),
        };
        match in_memory {
            Ok(record) => {
                self.shared.meters.hits.increment((access != Access::Peek).into());
                Ok(record.into())
            }
            Err(missed) => self.lookup_below(key, (access != Access::Peek).then_some(&missed), may_wait),
        }
    }

    /// Continues after the memory tier. `missed` is its result, if the read is a use.
    fn lookup_below(&self, key: StoredKey<'_>, missed: Option<&CacheMiss>, may_wait: bool) -> Result<Lookup, ReadError> {
        let StoredKey { slot, ns, kind, .. } = key;
        let name = key.name();
        let ticket = self.shared.memory.ticket(name);
        let in_cache = || self.shared.cache.read(slot, name, missed, may_wait);
        let mut cached = in_cache();
        let mut record = None;
        if matches!(cached, CacheRead::Absent) && self.may_be_in_tables(ns) {
            if !may_wait && self.shared.table_waits.is_recent() && !self.shared.collections.is_recent(ns, key.key) {
                return Ok(Lookup::OnDisk);
            }
            match self.find_in_tables(slot, (ns, kind, key.key), |view, stored| self.open_row(key, view, stored))? {
                Some(Lookup::Hit(found)) => record = Some(found),
                Some(collection) => {
                    self.shared.meters.misses.increment(missed.is_some().into());
                    return Ok(collection);
                }
                None => {}
            }
        }
        // A key that moves enters the cache before it leaves the tables.
        if matches!(cached, CacheRead::Absent) && record.is_none() {
            cached = in_cache();
        }
        match cached {
            CacheRead::OnDisk => return Ok(Lookup::OnDisk),
            CacheRead::Found(CachedRecord::Dirty(record)) => {
                self.shared.meters.hits.increment(missed.is_some().into());
                return Ok(Lookup::Hit(record));
            }
            CacheRead::Found(flushed) => record = flushed.into_record(),
            CacheRead::Absent => {}
        }
        self.shared.meters.misses.increment(missed.is_some().into());
        if record.is_none()
            && let Some(spilled) = self.spilled(slot, name)?
        {
            return Ok(Lookup::Hit(spilled));
        }
        if missed.is_some() || record.as_ref().is_some_and(is_large_collection) {
            self.shared.memory.fill(ticket, name, record.as_ref());
        }
        Ok(record.into())
    }

    /// Decodes a row of the tables, or opens its collection. The caller holds the layers.
    pub(crate) fn open_row(&self, key: StoredKey<'_>, view: RowView<'_>, stored: &StoredRecord<'_>) -> Checked<Lookup> {
        let Some(index) = stored.index() else { return Ok(parts::load(view, stored)?.map(Lookup::Hit)) };
        let (Ok(head), Ok(name)) = (stored.to_head(), Key::long(key.key)) else { return Ok(Err(CorruptBytes)) };
        Ok(Ok(Lookup::Indexed(CollectionSnapshot::open(self, key.ns.clone(), name, head, stored.value_bytes(), index.clone()))))
    }

    fn may_be_in_tables(&self, ns: &Namespace) -> bool {
        self.shared.cache.namespaces.get(ns).has_rows != Some(false) || self.shared.cache.spill.spilled_through().is_some()
    }

    fn is_on_disk(&self, key: StoredKey<'_>) -> bool {
        if self.shared.memory.peek(key.name()).is_some() {
            return false;
        }
        let is_in_tables = || self.shared.table_waits.is_recent() && self.may_be_in_tables(key.ns);
        self.shared.cache.is_on_disk(key.slot, key.name()).unwrap_or_else(is_in_tables)
    }

    /// Brings the records of these keys from the disk into memory, on I/O threads. A read that follows will hardly ever wait, and reports
    /// any error.
    ///
    /// It starts no further read once it has loaded `bytes_max`, and returns the number of keys that it has covered.
    #[doc(hidden)]
    pub async fn load(&self, ns: &Namespace, kind: Kind, keys: &[(Slot, &Key)], access: Access, bytes_max: usize) -> usize {
        let mut covered = 0;
        let mut bytes = 0;
        for wave in keys.chunks(IO_THREADS) {
            let on_disk = wave.iter().filter(|(slot, key)| self.is_on_disk(StoredKey { slot: *slot, ns, kind, key: key.as_bytes() }));
            let reads = Vec::from_iter(on_disk.map(|(slot, key)| DiskRead {
                store: self.clone(),
                slot: *slot,
                ns: ns.clone(),
                kind,
                key: Key::clone(key),
                access,
            }));
            if !reads.is_empty() {
                bytes += Box::pin(self.load_wave(reads)).await;
            }
            covered += wave.len();
            if bytes >= bytes_max {
                break;
            }
        }
        covered
    }

    /// Returns the bytes that it has loaded.
    async fn load_wave(&self, reads: Vec<DiskRead>) -> usize {
        self.shared.meters.disk_reads.increment(reads.len() as u64);
        let mut bytes = 0;
        let mut large = Vec::new();
        for result in self.run_reads(Vec::from_iter(reads.into_iter().map(|read| (0, || read.load_if_small())))).await {
            match result {
                Ok(loaded) => bytes += loaded,
                Err((size, read)) => large.push((size, || read.load())),
            }
        }
        if !large.is_empty() {
            bytes += self.run_reads(large).await.into_iter().sum::<usize>();
        }
        bytes
    }

    async fn run_reads<T: Send + 'static>(&self, reads: Vec<(u64, impl FnOnce() -> T + Send + 'static)>) -> Vec<T> {
        if self.shared.io_threads.driver == Driver::Thread {
            return self.shared.io_threads.run(reads).await;
        }
        tokio::time::sleep(self.shared.medium.read_latency()).await;
        reads.into_iter().map(|(_, read)| read()).collect()
    }

    /// The size of what a lookup would bring into memory. It reads at most the record's head.
    fn bytes_to_load(&self, key: StoredKey<'_>) -> u64 {
        if let Some(bytes) = self.shared.cache.flushed_bytes(key.slot, key.name()) {
            return bytes;
        }
        let size = |_: RowView<'_>, stored: &StoredRecord<'_>| Ok(Ok(if stored.index().is_some() { 0 } else { stored.value_bytes() }));
        self.find_in_tables(key.slot, (key.ns, key.kind, key.key), size).ok().flatten().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn large_reads_stay_within_their_memory_and_an_oversized_one_runs_alone() {
        let threads = IoThreads::with_loading_bytes(Driver::Thread, 1000);
        let in_flight = Arc::new(AtomicU64::new(0));
        let reads = [400, 400, 400, 5000, 400, 400, 400].map(|bytes| {
            let in_flight = Arc::clone(&in_flight);
            let read = move || {
                let total = in_flight.fetch_add(bytes, Ordering::SeqCst) + bytes;
                std::thread::sleep(Duration::from_millis(20));
                in_flight.fetch_sub(bytes, Ordering::SeqCst);
                total
            };
            (bytes, read)
        });
        let totals = threads.run(Vec::from(reads)).await;
        assert_eq!(totals.len(), 7);
        assert!(totals.iter().all(|total| [400, 800, 5000].contains(total)), "{totals:?}");
    }
}
