//! What the node needs to keep the caches of a key's replicas equal.

use std::sync::atomic::Ordering;

use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, WallMicros};
use isochrone_replica::SlotDigest;

use super::{CacheCut, CacheHost, CachedKey, KeyTag, UseReport};
use crate::eventual::cache::SweepFilter;
use crate::eventual::cached_read::{PREFETCH_KEYS, PrefetchList};
use crate::eventual::losses::CLEAN_SHUTDOWN;
use crate::eventual::memory::BorrowedName;
use crate::{BucketPage, Logged, Page, ReadError, Store, WriteError, WriteSet};

/// The cache of a store, as one replica among several.
pub trait ReplicatedCache {
    /// Sets the cache's host, and records a loss unless the last shutdown was clean. Call it before any other commit.
    fn attach_cache(&self, host: Box<dyn CacheHost>) -> impl Future<Output = Result<(), WriteError>> + Send;

    /// The number of the cache's latest loss, until it has been recovered (C10). Read it after the key that it is needed for.
    fn unrecovered_loss(&self) -> Option<u64>;

    /// Records that the cache may lack keys that other replicas have.
    fn record_loss(&self);

    /// Records that the losses up to this one have been recovered.
    fn mark_recovered(&self, loss: u64);

    /// Lets the cache collect the tombstones up to `time`, which must be settled (R2).
    fn collect_through(&self, time: Hlc);

    /// The latest such time.
    fn collected_through(&self) -> Hlc;

    /// The time up to which tombstones were dropped before they were settled, until that time is (C11).
    fn forgotten_through(&self) -> Option<Hlc>;

    /// Whether that may have happened to a key's tombstone. It never happens to a key that may not be evicted.
    fn may_have_forgotten(&self, ns: &Namespace, key: &[u8], has_deadline: bool) -> bool;

    /// Treats any key's writes up to `time` as forgotten. The next commit stores that.
    fn forget_all_through(&self, time: Hlc);

    /// Like [`Store::scan_slot`], for the live entries with contents from up to `through`. It may return others too.
    fn scan_cache(&self, slot: Slot, after: Option<&(Namespace, Kind, Key)>, bytes_max: usize, through: Hlc) -> Page;

    /// Whether so many writes wait for the committer that peers must not add more (C7).
    fn is_backlogged(&self) -> bool;

    /// Loads the entries of the first operations into the processor's cache. Returns how many it has covered.
    fn prefetch_logged(&self, operations: &[Logged]) -> usize;

    /// Whether a slot may have records, including spilled ones.
    fn may_have_records(&self, slot: Slot) -> bool;

    /// Counts reported uses of keys (C9). It is fastest if they are sorted.
    fn record_uses(&self, report: UseReport, tags: &[KeyTag]);

    /// The keys of a slot that any daemon is known to have used.
    fn used_keys(&self, slot: Slot) -> Vec<(UseReport, KeyTag)>;

    /// The number of keys that have entered the cache since the start, and the number of live ones in it.
    fn turnover(&self) -> (u64, u64);

    /// The live values of a slot, or those with one tag.
    fn cached_keys(&self, slot: Slot, only: Option<KeyTag>) -> Vec<CachedKey>;

    /// Whether the cache has any string without its bytes (C8).
    fn has_remote_strings(&self) -> bool;

    /// `Some(false)` for such a string, and `None` for a missing key.
    fn has_bytes(&self, slot: Slot, ns: &Namespace, key: &[u8]) -> Option<bool>;

    /// Like [`Store::slot_digest`], for the cache. It may read files.
    fn cache_digest(&self, slot: Slot, counts: &dyn Fn(&Namespace) -> bool, cut: CacheCut) -> Result<SlotDigest, ReadError>;

    /// Like [`Store::scan_buckets`], for durable and evictable records.
    fn scan_all_buckets(
        &self,
        slot: Slot,
        buckets: &[u8],
        counts: &dyn Fn(&Namespace) -> bool,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<BucketPage, ReadError>;
}

impl ReplicatedCache for Store {
    async fn attach_cache(&self, host: Box<dyn CacheHost>) -> Result<(), WriteError> {
        let was_clean = matches!(self.fact(&CLEAN_SHUTDOWN), Ok(Some(_)));
        if !was_clean {
            self.record_loss();
        }
        let _ = self.shared.cache.host.set(host);
        if was_clean {
            self.commit(WriteSet { facts: vec![(CLEAN_SHUTDOWN, None)], ..WriteSet::default() }).await?;
        }
        Ok(())
    }

    fn unrecovered_loss(&self) -> Option<u64> {
        self.shared.cache.losses.unrecovered()
    }

    fn record_loss(&self) {
        self.shared.cache.losses.record();
    }

    fn mark_recovered(&self, loss: u64) {
        self.shared.cache.losses.mark_recovered(loss);
    }

    fn collect_through(&self, time: Hlc) {
        self.shared.cache.spill.collect_through(time);
    }

    fn collected_through(&self) -> Hlc {
        self.shared.cache.spill.collected_through()
    }

    fn forgotten_through(&self) -> Option<Hlc> {
        self.shared.cache.spill.forgotten_through()
    }

    fn may_have_forgotten(&self, ns: &Namespace, key: &[u8], has_deadline: bool) -> bool {
        let cache = &self.shared.cache;
        (has_deadline || !cache.evicts_only_expiring(ns)) && cache.spill.may_have_forgotten(BorrowedName::new(ns, Kind::Value, key))
    }

    fn forget_all_through(&self, time: Hlc) {
        self.shared.cache.spill.forget_all_through(time);
    }

    fn scan_cache(&self, slot: Slot, after: Option<&(Namespace, Kind, Key)>, bytes_max: usize, through: Hlc) -> Page {
        self.shared.cache.scan(slot, after, bytes_max, Some(SweepFilter { now: WallMicros(0), all_through: &|_| through }))
    }

    fn is_backlogged(&self) -> bool {
        self.shared.cache.is_backlogged()
    }

    fn prefetch_logged(&self, operations: &[Logged]) -> usize {
        let first = operations.iter().take(PREFETCH_KEYS);
        let names: PrefetchList<_> = first.map(|next| (next.slot, BorrowedName::new(&next.ns, next.kind, next.key.as_bytes()))).collect();
        self.shared.cache.prefetch(&names);
        names.len()
    }

    fn may_have_records(&self, slot: Slot) -> bool {
        self.slot_totals(slot).keys > 0 || self.shared.cache.spill.spilled_through().is_some()
    }

    fn record_uses(&self, report: UseReport, tags: &[KeyTag]) {
        self.shared.cache.record_uses(report, tags);
    }

    fn used_keys(&self, slot: Slot) -> Vec<(UseReport, KeyTag)> {
        self.shared.cache.used_keys(slot)
    }

    fn turnover(&self) -> (u64, u64) {
        let usage = self.shared.cache.usage();
        (self.shared.cache.admitted.load(Ordering::Relaxed), usage.live_keys())
    }

    fn cached_keys(&self, slot: Slot, only: Option<KeyTag>) -> Vec<CachedKey> {
        self.shared.cache.cached_keys(slot, only)
    }

    fn has_remote_strings(&self) -> bool {
        self.shared.cache.usage().remote_cost > 0
    }

    fn has_bytes(&self, slot: Slot, ns: &Namespace, key: &[u8]) -> Option<bool> {
        self.shared.cache.has_bytes(slot, BorrowedName::new(ns, Kind::Value, key))
    }

    fn cache_digest(&self, slot: Slot, counts: &dyn Fn(&Namespace) -> bool, cut: CacheCut) -> Result<SlotDigest, ReadError> {
        self.with_spilled(|layers| self.shared.cache.digest(layers, slot, counts, cut))
    }

    fn scan_all_buckets(
        &self,
        slot: Slot,
        buckets: &[u8],
        counts: &dyn Fn(&Namespace) -> bool,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<BucketPage, ReadError> {
        let mut page = self.scan_buckets(slot, buckets, counts, after, limit)?;
        page.add(self.with_spilled(|layers| self.shared.cache.items(layers, slot, counts, buckets))?, after, limit);
        Ok(page)
    }
}
