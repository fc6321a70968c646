//! Plumbing for the node. It is unsupported, and may change in any release.

mod replicated_cache;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version, WallMicros, lock};
use isochrone_replica::Record;

pub use self::replicated_cache::ReplicatedCache;
use crate::eventual::cache::SweepFilter;
pub use crate::eventual::cache::{
    CacheCut, CacheHost, CachePolicy, CachedKey, ClusterConditions, EvictionForm, KeyRole, KeyTag, UseReport, cache_directory,
};
pub use crate::eventual::collections::CollectionSnapshot;
use crate::eventual::job::CommitJob;
pub use crate::eventual::listing::BoundedPage;
pub use crate::eventual::lookup::{Access, Lookup, StoredKey};
use crate::eventual::memory::BorrowedName;
pub use crate::volume::{VolumeSpace, open_preallocated};
use crate::{Observer, Page, Placed, ReadError, Store, WriteError};

/// A page ends once its keys have this size. Only long keys reach it before the page's limit on their number.
pub const PAGE_KEY_BYTES_MAX: usize = 4 << 20;

/// What the namespaces take of a store's budgets.
#[derive(Debug, Clone)]
pub struct StoreUsage {
    /// The bytes that each counts against its budget. Durable ones are missing until the digests are ready.
    pub bytes: BTreeMap<Namespace, u64>,
    /// The entries of each that were evicted before their deadline, since the start.
    pub evictions: BTreeMap<Namespace, u64>,
    /// The share of the cache that is in use.
    pub cache_fullness: f64,
}

/// What replication needs from a store that evicts and fills up.
pub trait ReplicaStore {
    /// Makes the store write back all evictable values from now on, so that it closes quickly. Returns the bytes that are left.
    fn prepare_close(&self) -> u64;

    /// Empties the memory tiers of a store that is closed.
    fn free_memory(&self);

    /// The memory of the values that could be read from disk again, or written there.
    fn value_memory_bytes(&self) -> u64;

    /// Limits that memory further than the store's budget does. Keys are not affected.
    fn limit_value_memory(&self, bytes: u64);

    /// Like [`Store::get`], but it does not count as a use of the key.
    fn peek(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError>;

    /// Returns an empty value with the version and deadline of a cached value that has no content type. It reads no file, and so may
    /// return `None` for such a value too.
    fn empty_value(&self, slot: Slot, ns: &Namespace, key: &[u8]) -> Option<Record>;

    /// Like [`Store::scan_slot`], but an indexed collection of more than `whole_bytes_max` is only named.
    fn scan_bounded(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        whole_bytes_max: usize,
    ) -> Result<BoundedPage, ReadError>;

    /// Like [`Store::scan_slot`], for garbage collection. It may skip an evictable value that has not expired, unless it has contents from up to
    /// the time that `all_through` returns for its namespace.
    fn scan_for_sweep(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        all_through: &dyn Fn(&Namespace) -> Hlc,
    ) -> Result<Page, ReadError>;

    /// The values of the facts whose names start with `prefix`.
    fn facts_with_prefix(&self, prefix: &str) -> Result<Vec<Bytes>, ReadError>;

    /// Whether the cache has had a key of the namespace since the store was opened.
    fn has_cached_any_key(&self, ns: &Namespace) -> bool;

    /// Whether [`Self::count_cached_values`] sees all of the namespace's keys.
    fn has_only_cached_keys(&self, ns: &Namespace) -> bool;

    /// Counts a slot's evictable values in `ns` that have not expired by `now`, and that `flush` has not removed.
    fn count_cached_values(&self, slot: Slot, ns: &Namespace, now: WallMicros, flush: Option<Version>, only_expiring: bool) -> u64;

    /// Sets whether evictable keys may be stored outside the tables, where releases before cluster format 5 do not find them. The default
    /// is true. Once it is allowed by this call or used by a write, the evictable keys in the tables are migrated.
    fn allow_cache_files(&self, is_allowed: bool);

    /// Sets whether a large record may be stored in parts, which releases before cluster format 6 cannot read. The default is true.
    fn allow_split_records(&self, is_allowed: bool);

    /// Sets whether a large collection may be indexed, which releases before cluster format 8 cannot read. The default is true.
    fn allow_indexed_collections(&self, is_allowed: bool);

    /// Sets the policies of evictable namespaces. The next commit applies and stores them.
    fn set_cache_policies(&self, policies: Vec<(Namespace, CachePolicy)>);

    /// Registers `observer` for the keys that are evicted at least `skew_ms` after their deadline, and that no sweep will therefore see.
    fn observe_expiries(&self, skew_ms: u64, observer: Observer);

    /// A value's version and deadline, if it has one. The value is not read.
    fn deadline(&self, slot: Slot, ns: &Namespace, key: &Key) -> Option<(Version, WallMicros)>;

    /// Whether the key has a record that can be read. It is not decoded.
    fn contains(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key) -> bool;

    /// Stores each write's record without merging, if the store still has the record that comes with it. Returns the number replaced.
    fn replace(&self, records: Vec<(Placed, Record)>) -> impl Future<Output = Result<u64, WriteError>> + Send;

    /// Sums up each namespace, for which it visits every slot.
    fn usage(&self) -> StoreUsage;

    /// The share that the cache's keys which may not be evicted take of what they may.
    fn pinned_usage(&self) -> f64;

    /// The budget of durable data and the operation log.
    fn durable_bytes_max(&self) -> u64;

    /// The share of the durable budget that is in use.
    fn durable_usage(&self) -> f64;

    /// The space on the store's volume, if it is known.
    fn volume(&self) -> Option<VolumeSpace>;

    /// How far the flushes of evictable values are behind their schedule.
    fn flush_lag(&self) -> Duration;

    /// Makes the next commit delete the oldest cache file.
    fn give_up_disk_space(&self);
}

impl ReplicaStore for Store {
    fn prepare_close(&self) -> u64 {
        self.shared.cache.is_closing.store(true, Ordering::Relaxed);
        self.shared.cache.usage().dirty_bytes
    }

    fn facts_with_prefix(&self, prefix: &str) -> Result<Vec<Bytes>, ReadError> {
        self.scan_facts(prefix)
    }

    fn free_memory(&self) {
        self.shared.cache.clear_index();
        self.shared.memory.lend(u64::MAX);
    }

    fn value_memory_bytes(&self) -> u64 {
        self.shared.memory.bytes() + self.shared.cache.usage().dirty_bytes
    }

    fn limit_value_memory(&self, bytes: u64) {
        self.shared.memory.limit_values(bytes, self.shared.cache.usage().resident_bytes());
    }

    fn peek(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError> {
        self.read(StoredKey { slot, ns, kind, key }, Access::Peek)
    }

    fn empty_value(&self, slot: Slot, ns: &Namespace, key: &[u8]) -> Option<Record> {
        self.shared.cache.empty_value(slot, BorrowedName::new(ns, Kind::Value, key))
    }

    fn scan_for_sweep(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        all_through: &dyn Fn(&Namespace) -> Hlc,
    ) -> Result<Page, ReadError> {
        Ok(self.scan(slot, after, bytes_max, usize::MAX, Some(SweepFilter { now: (self.shared.wall)(), all_through }))?.page)
    }

    fn scan_bounded(
        &self,
        slot: Slot,
        after: Option<&(Namespace, Kind, Key)>,
        bytes_max: usize,
        whole_bytes_max: usize,
    ) -> Result<BoundedPage, ReadError> {
        self.scan(slot, after, bytes_max, whole_bytes_max, None)
    }

    fn has_cached_any_key(&self, ns: &Namespace) -> bool {
        self.shared.cache.namespaces.get(ns).has_entries
    }

    fn has_only_cached_keys(&self, ns: &Namespace) -> bool {
        !self.may_have_rows(ns)
    }

    fn count_cached_values(&self, slot: Slot, ns: &Namespace, now: WallMicros, flush: Option<Version>, only_expiring: bool) -> u64 {
        self.shared.cache.count_values(slot, ns, now, flush, only_expiring)
    }

    fn allow_cache_files(&self, is_allowed: bool) {
        self.shared.may_cache.store(is_allowed, Ordering::Release);
        self.shared.wants_migration.store(is_allowed, Ordering::Release);
    }

    fn allow_indexed_collections(&self, is_allowed: bool) {
        self.shared.may_index.store(is_allowed, Ordering::Release);
    }

    fn allow_split_records(&self, is_allowed: bool) {
        self.shared.may_split.store(is_allowed, Ordering::Release);
    }

    fn set_cache_policies(&self, policies: Vec<(Namespace, CachePolicy)>) {
        let policies = policies.into_iter().collect();
        if **self.shared.cache.policies.load() != policies {
            self.shared.cache.policies.store(Arc::new(policies));
        }
    }

    fn observe_expiries(&self, skew_ms: u64, observer: Observer) {
        let _ = self.shared.expiry_observer.set((skew_ms, observer));
    }

    fn deadline(&self, slot: Slot, ns: &Namespace, key: &Key) -> Option<(Version, WallMicros)> {
        let name = BorrowedName::new(ns, Kind::Value, key.as_bytes());
        let in_cache = || self.shared.cache.before(slot, name).map(|head| (head.version, head.expires_at));
        let found = self.find(slot, (ns, Kind::Value, key.as_bytes()), in_cache, |_, stored| Ok(Ok((stored.version, stored.expires_at()))));
        let (version, expires_at) = found.ok()??;
        Some((version, expires_at?))
    }

    fn contains(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key) -> bool {
        matches!(self.listed(slot, (ns, kind), key), Ok(Some(_)))
    }

    async fn replace(&self, records: Vec<(Placed, Record)>) -> Result<u64, WriteError> {
        self.submit(|reply| CommitJob::Replace { records, reply }).await
    }

    fn usage(&self) -> StoreUsage {
        let mut bytes = BTreeMap::new();
        let has_digests = self.digests_ready();
        for slot in Slot::all() {
            self.shared.cache.add_costs(slot, &mut bytes);
            if has_digests {
                self.shared.digests.add_costs(slot, &mut bytes);
            }
        }
        StoreUsage { bytes, evictions: lock(&self.shared.cache.evictions).clone(), cache_fullness: self.shared.cache.fullness() }
    }

    fn pinned_usage(&self) -> f64 {
        self.shared.cache.pinned_fullness()
    }

    fn durable_bytes_max(&self) -> u64 {
        self.durable_bytes_max
    }

    fn volume(&self) -> Option<VolumeSpace> {
        Some(self.shared.medium.space()).filter(|space| *space != VolumeSpace::UNLIMITED)
    }

    fn flush_lag(&self) -> Duration {
        lock(&self.shared.cache.flush_due).map_or(Duration::ZERO, |due| due.elapsed())
    }

    fn give_up_disk_space(&self) {
        self.shared.wants_disk_space.store(true, Ordering::Relaxed);
    }

    fn durable_usage(&self) -> f64 {
        let stats = self.stats();
        (stats.bytes.saturating_sub(stats.evictable_bytes) + stats.log_bytes + stats.answers_bytes) as f64
            / self.durable_bytes_max.max(1) as f64
    }
}

/// Whether a write deletes its key or removes from it. A full store accepts those (C7).
#[must_use]
pub fn frees(placed: &Placed) -> bool {
    placed.write.frees()
}

/// Whether a write ends with an `EXPIRE`. A full store accepts it for a key that it has, unless that grows (C7).
#[must_use]
pub fn sets_deadline(placed: &Placed) -> bool {
    placed.write.sets_deadline()
}
