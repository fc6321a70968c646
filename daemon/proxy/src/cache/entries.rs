//! The cache: entries with their variants, in memory and on disk.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use isochrone_freshness::{ForwardReason, NotStored};
use isochrone_ident::{WallMicros, lock};

use super::disk::{CacheFiles, DiskContent, DiskParts, DiskTier, FolderFiles, OtherVariants};
use super::disk_lookup::{entry_of, has_disk_body};
use super::markers::MarkerTable;
use super::memory::{CacheMemory, NotAdmitted};
use super::purge_log::{PurgeCandidate, PurgeLog};
use super::stats::{CacheStats, MissReason};
use super::{
    CacheReport, CountedBytes, EncodedBody, Marker, Object, OriginId, PackedEntry, PackedObject, Purge, PurgeBatch, PurgeEpoch, Purged,
    Reservation, SliceSet, StoredBody, Tag,
};
use crate::route::CacheKey;

/// Markers of uncacheable responses take a 32nd of the budget.
const MARKER_SHARE: u64 = 32;
/// The record of why entries left the cache takes a 64th.
const MISS_REASON_SHARE: u64 = 64;
/// Purge marks grow as needed, up to an eighth of the budget and within these bounds. Folding a full table blocks lookups, hence the upper one.
const PURGE_SHARE: u64 = 8;
const PURGE_BYTES_MIN: u64 = 2 << 20;
const PURGE_BYTES_MAX: u64 = 64 << 20;

/// The limits of the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheOptions {
    /// All memory: keys, headers, bodies, variants, tags, markers, fills in flight, and bodies that slow clients still hold.
    pub memory_bytes: u64,
    /// The most variants of an entry. Beyond it the oldest is dropped.
    pub variants_max: usize,
    /// The disk tier, if there is one.
    pub disk: Option<DiskOptions>,
}

/// A directory for cached responses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskOptions {
    /// It is created if necessary. Nothing else may write there.
    pub folder: PathBuf,
    /// The most bytes of all its files together.
    pub bytes_max: u64,
}

/// 256 MiB of memory and no disk tier.
impl Default for CacheOptions {
    fn default() -> Self {
        Self { memory_bytes: 256 << 20, variants_max: 64, disk: None }
    }
}

/// A cache entry: the responses that are stored under one key. None of them is purged.
#[derive(Debug, Clone, Default)]
pub struct CacheEntry {
    /// The responses, newest first.
    pub variants: Vec<Arc<Object>>,
}

impl CacheEntry {
    pub(super) fn unpack(entry: &PackedEntry) -> Self {
        Self { variants: entry.variants().iter().map(|object| Arc::new(object.unpack())).collect() }
    }
}

/// Everything that is stored.
pub struct Cache {
    options: CacheOptions,
    pub(super) memory: Arc<CacheMemory>,
    pub(super) stats: Arc<CacheStats>,
    pub(super) purges: Arc<PurgeLog>,
    markers: MarkerTable,
    pub(super) disk: Option<DiskTier>,
    /// Held while an entry is checked against the purges and changed, by its hash.
    changing: [Mutex<()>; 64],
}

impl Cache {
    /// A cache with what its directory holds, if it has one. If the directory cannot be opened, it logs why and uses memory only.
    #[must_use]
    pub fn new(options: CacheOptions) -> Self {
        let Some(disk) = options.disk.clone() else { return Self::in_memory(options) };
        let folder = FolderFiles::new(disk.folder.clone());
        match folder.and_then(|files| Self::with_files(options.clone(), Arc::new(files), disk.bytes_max)) {
            Ok(cache) => cache,
            Err(error) => {
                tracing::error!(%error, folder = %disk.folder.display(), "cannot open proxy.disk_dir; responses are cached in memory only");
                Self::in_memory(options)
            }
        }
    }

    /// A cache whose disk tier is in these files, which take at most `bytes_max` together. [`CacheOptions::disk`] is ignored.
    ///
    /// # Errors
    /// The files cannot be listed, or the threads cannot be started.
    pub fn with_files(options: CacheOptions, files: Arc<dyn CacheFiles>, bytes_max: u64) -> io::Result<Self> {
        let mut cache = Self::in_memory(options);
        cache.disk = Some(DiskTier::open(&cache.disk_parts(files, bytes_max))?);
        Ok(cache)
    }

    /// A cache whose disk tier has no threads, for virtual time. It writes and sweeps in [`Cache::sync_purges`].
    #[cfg(test)]
    pub(crate) fn simulated(options: CacheOptions, files: Arc<dyn CacheFiles>) -> Self {
        let mut cache = Self::in_memory(options);
        cache.disk = DiskTier::without_threads(&cache.disk_parts(files, 64 << 20)).ok();
        cache
    }

    fn disk_parts(&self, files: Arc<dyn CacheFiles>, bytes_max: u64) -> DiskParts<'_> {
        DiskParts { files, bytes_max, options: &self.options, memory: &self.memory, purges: &self.purges }
    }

    fn in_memory(options: CacheOptions) -> Self {
        let all = options.memory_bytes;
        let stats = Arc::new(CacheStats::new(all / MISS_REASON_SHARE));
        let memory = Arc::new(CacheMemory::new(all - all / MARKER_SHARE - all / MISS_REASON_SHARE, stats.clone()));
        let purge_bytes = (all / PURGE_SHARE).clamp(PURGE_BYTES_MIN, PURGE_BYTES_MAX).min(all / 4);
        Self {
            purges: Arc::new(PurgeLog::new(purge_bytes, memory.ledger.clone())),
            memory,
            stats,
            markers: MarkerTable::new(all / MARKER_SHARE),
            disk: None,
            changing: [const { Mutex::new(()) }; 64],
            options,
        }
    }

    /// The entry in memory for a key. Purged variants are left out, and softly purged ones are stale.
    #[must_use]
    pub fn entry(&self, key: &CacheKey) -> Option<CacheEntry> {
        Some(CacheEntry::unpack(&self.memory.has_entry(key.hash).then(|| self.packed(key))??))
    }

    /// The same in its packed form, for hits. It neither allocates nor locks, except on the first lookup after a purge, and for
    /// the disk tier's index.
    #[must_use]
    pub fn packed(&self, key: &CacheKey) -> Option<PackedEntry> {
        let entry = self.memory.entry(key.hash).filter(|entry| entry.variants()[0].is_of(key))?;
        let epoch = self.purges.epoch();
        if entry.variants().iter().all(|object| object.checked() >= epoch || self.purges.pass(object)) {
            self.renew_on_disk(key);
            return Some(entry);
        }
        self.retain(key, |_| true)
    }

    /// As [`Cache::packed`], but cheaper for a key that has no entry.
    pub(crate) fn packed_if_present(&self, key: &CacheKey) -> Option<PackedEntry> {
        self.memory.has_entry(key.hash).then(|| self.packed(key))?
    }

    /// See [`CacheMemory::tick`].
    pub(crate) fn tick(&self) -> u64 {
        self.memory.tick()
    }

    /// Why a key has no entry: it was never stored as far as is known, or it was purged, evicted or lost in a restart.
    #[must_use]
    pub fn miss_reason(&self, key: &CacheKey) -> ForwardReason {
        self.stats.miss_reason(key.hash)
    }

    /// The epoch of the last purge. A response is stored with the epoch at which its request was sent.
    #[must_use]
    pub fn epoch(&self) -> PurgeEpoch {
        self.purges.epoch()
    }

    /// Stores a response, replacing the variant with the same `asked_fields`. It succeeds if memory or the disk tier accepts it.
    ///
    /// # Errors
    /// [`NotStored::Purged`] if a purge overtook it. [`NotStored::MinUses`] if memory is full and the key was not requested recently.
    /// [`NotStored::Memory`] if it is too large for the memory that is left.
    pub fn store(&self, key: &CacheKey, object: Object) -> Result<Arc<Object>, NotStored> {
        self.store_variant(key, object, None)
    }

    /// As [`Cache::store`], with a route's own limit in place of [`CacheOptions::variants_max`].
    pub(crate) fn store_variant(&self, key: &CacheKey, mut object: Object, variants_max: Option<usize>) -> Result<Arc<Object>, NotStored> {
        self.stats.observe_time(object.stored.received);
        object.body.count_in(&self.memory.ledger);
        let packed = Arc::new(PackedObject::pack(key, &object));
        let _changing = self.lock(key.hash);
        let packed = self.purges.revise(key.hash, packed).ok_or(NotStored::Purged)?;
        let resident = self.resident(key);
        let others = if resident.is_some() { OtherVariants::Remove } else { OtherVariants::Keep };
        let mut variants = resident.or_else(|| self.queued(key)).map(|entry| self.valid_variants(key, &entry)).unwrap_or_default();
        variants.retain(|other| !other.is_same_variant(&packed));
        variants.insert(0, packed);
        let kept = variants_max.unwrap_or(self.options.variants_max).max(1);
        self.stats.drop_variants(variants.len().saturating_sub(kept));
        variants.truncate(kept);
        self.put(key, variants, others)?;
        self.markers.clear(key.hash);
        Ok(Arc::new(object))
    }

    /// Whether an entry or slice of this size would be stored now. One that `is_in_demand` counts as requested recently.
    pub(crate) fn admission(&self, hash: u128, bytes: u64, is_in_demand: bool) -> Result<(), NotStored> {
        if self.disk.as_ref().is_some_and(|disk| disk.fits(bytes)) {
            return Ok(());
        }
        Ok(self.memory.admission(hash, bytes, is_in_demand)?)
    }

    /// Makes a full cache admit the entry or slice that is stored under this hash next.
    pub(crate) fn admit(&self, hash: u128) {
        self.stats.remember(hash, MissReason::Requested);
    }

    /// See [`CacheMemory::claim`].
    pub(crate) fn claim_memory(&self, bytes: u64) {
        self.memory.claim(bytes);
    }

    /// Adds an encoded copy of a stored body, and returns the response with it. The copy is kept only if that body is still in memory.
    pub fn add_encoded(&self, key: &CacheKey, object: &Object, copy: &EncodedBody) -> Object {
        let mut copy = copy.clone();
        copy.body.count_in(&self.memory.ledger);
        let add = |variant: Arc<PackedObject>| {
            if !variant.body().is_same(&object.body) {
                return variant;
            }
            let mut more = variant.unpack();
            more.body = more.body.with_copy(&copy);
            let packed = PackedObject::pack(key, &more);
            packed.pass(variant.checked());
            Arc::new(packed)
        };
        let _changing = self.lock(key.hash);
        let variants = self.resident(key).map(|entry| self.valid_variants(key, &entry)).unwrap_or_default();
        if let Some(entry) = PackedEntry::new(variants.into_iter().map(add).collect()) {
            // Copies are not written to disk. If there is no room for this one, the entry stays as it was.
            let _ = self.memory.put_entry(key.hash, entry);
        }
        Object { body: object.body.with_copy(&copy), ..object.clone() }
    }

    /// Changes or removes variants of an entry under its lock, in memory and on disk. `change` gets them newest first.
    ///
    /// An entry that is only on disk cannot be read here: `change` gets no variants, and what it returns replaces the entry.
    pub(crate) fn replace_variants(&self, key: &CacheKey, change: impl FnOnce(Vec<Object>) -> Vec<Object>) {
        let _changing = self.lock(key.hash);
        let old = self.resident(key).or_else(|| self.queued(key)).map(|entry| self.valid_variants(key, &entry)).unwrap_or_default();
        let changed = change(old.iter().map(|object| Object { epoch: object.checked(), ..object.unpack() }).collect());
        let pack = |mut object: Object| {
            object.body.count_in(&self.memory.ledger);
            self.purges.revise(key.hash, Arc::new(PackedObject::pack(key, &object)))
        };
        // If the result cannot be stored, the old variants are removed all the same.
        let _ = self.put(key, changed.into_iter().filter_map(pack).collect(), OtherVariants::Remove);
    }

    /// Invalidates an entry, as an unsafe request requires (RFC 9111 section 4.4).
    pub fn invalidate(&self, key: &CacheKey) {
        let _changing = self.lock(key.hash);
        self.stats.purge(self.resident(key).map_or(0, |entry| entry.variants().len()));
        self.remove(key.hash);
        self.stats.remember(key.hash, MissReason::Requested);
    }

    /// Records that a key is uncacheable.
    pub fn mark(&self, key: &CacheKey, reason: NotStored, now: WallMicros, ttl: Duration) {
        self.stats.observe_time(now);
        self.markers.set(key.hash, reason, now, ttl);
    }

    /// Whether a key is known to be uncacheable.
    #[must_use]
    pub fn marker(&self, key: &CacheKey, now: WallMicros) -> Option<Marker> {
        self.markers.get(key.hash, now)
    }

    /// Applies a purge. What it matches is not served once this returns. Repeating a purge takes no further memory.
    pub fn purge(&self, purge: &Purge, now: WallMicros) -> Purged {
        self.purge_numbered(&purge.clone().into(), PurgeEpoch::default(), now)
    }

    /// Applies a purge that already has a number. The epoch is at least that high afterwards.
    pub fn purge_numbered(&self, purge: &PurgeBatch, number: PurgeEpoch, now: WallMicros) -> Purged {
        self.stats.observe_time(now);
        let epoch = self.purges.apply(purge, number, now);
        if let Some(disk) = &self.disk {
            disk.save_purges();
        }
        self.memory.evict_if_over_budget();
        Purged { epoch }
    }

    /// Whether no purge matches a stored response.
    pub(crate) fn passes(&self, object: &PackedObject) -> bool {
        self.purges.pass(object)
    }

    /// Whether a purge after `checked` matches a response in flight that has these tags.
    pub(crate) fn is_overtaken(&self, key: &CacheKey, origin: OriginId, tags: &[Tag], checked: PurgeEpoch) -> bool {
        let url = [key.host.as_bytes(), key.path.as_bytes()].concat();
        self.purges.matches_since_check(&PurgeCandidate { url: &url, origin, tags, object: None, checked })
    }

    /// Whether the purge tables need a [`Cache::sweep`] soon. If they fill up, the site with the most purges loses entries.
    #[must_use]
    pub fn wants_sweep(&self) -> bool {
        self.purges.wants_sweep()
    }

    /// Removes the responses in memory that were purged or can never be served again, and returns their number. The disk tier is
    /// swept afterwards in the background. It visits every entry, so do not call it on a serving thread.
    pub fn sweep(&self, now: WallMicros) -> usize {
        self.stats.observe_time(now);
        let epoch = self.purges.begin_sweep();
        // Changes that were checked against an earlier epoch finish first, so that the sweep sees them.
        self.changing.iter().for_each(|changing| drop(lock(changing)));
        let mut removed = 0;
        for (hash, entry) in self.memory.entries() {
            if entry.variants().iter().any(|object| object.is_useless(now) || !self.purges.pass(object)) {
                let left = self.retain(&entry.variants()[0].key(hash), |object| !object.is_useless(now));
                removed += entry.variants().len().saturating_sub(left.map_or(0, |entry| entry.variants().len()));
            }
        }
        match &self.disk {
            Some(disk) => disk.sweep(epoch, self.purges.is_crowded()),
            None => self.purges.finish_sweep(epoch),
        }
        removed
    }

    /// Sets memory aside for something that is not stored. Returns `None` if that much is not available.
    #[must_use]
    pub fn reserve(&self, bytes: u64) -> Option<Reservation> {
        Reservation::new(self.memory.clone(), bytes)
    }

    /// Copies `parts` into one piece that counts against the budget until it is freed. Pass at most [`super::PIECE_BYTES_MAX`] bytes.
    ///
    /// Returns `None` when the counted bytes outside the index have reached half of the budget.
    pub(crate) fn allocate(&self, parts: &[Bytes]) -> Option<CountedBytes> {
        self.memory.allocate(parts.iter().map(Bytes::len).sum(), || parts.concat())
    }

    /// Whether [`Cache::allocate`] would grant this many bytes now. A hint: nothing is reserved.
    pub(crate) fn can_allocate(&self, bytes: u64) -> bool {
        self.memory.can_allocate(bytes)
    }

    /// A slice of a file, if it is in memory.
    #[must_use]
    pub fn slice(&self, set: &SliceSet, index: u64) -> Option<Arc<StoredBody>> {
        let slot = set.slot(index);
        let slice = self.memory.slice(slot)?;
        if let Some(disk) = self.disk.as_ref().filter(|disk| disk.is_aging(slot)) {
            disk.renew(slot, DiskContent::Slice(slice.clone()));
        }
        Some(slice)
    }

    /// Stores a slice of a file: all the bytes of [`SliceSet::range`].
    ///
    /// # Errors
    /// [`NotStored::Truncated`] if it has another length; otherwise as [`Cache::store`].
    pub fn store_slice(&self, set: &SliceSet, index: u64, mut body: StoredBody) -> Result<(), NotStored> {
        let (slot, range) = (set.slot(index), set.range(index));
        if range.is_empty() || body.length != range.end - range.start {
            return Err(NotStored::Truncated);
        }
        if body.is_on_disk() {
            return Ok(());
        }
        body.count_in(&self.memory.ledger);
        let slice = Arc::new(body);
        let admitted = self.memory.put_slice(slot, slice.clone());
        self.write_to_disk(slot, DiskContent::Slice(slice), OtherVariants::Remove, admitted)
    }

    /// Invalidates all slices of a file, for example when its `ETag` has changed.
    pub fn invalidate_slices(&self, set: &SliceSet) {
        (0..set.count()).for_each(|index| self.remove(set.slot(index)));
    }

    /// How full the cache is.
    #[must_use]
    pub fn report(&self) -> CacheReport {
        self.memory.settle();
        let (page_bytes, large_bytes) = self.memory.bytes();
        let (entries, objects) = self.memory.counts();
        let reserved_bytes = self.memory.ledger.outside();
        let note_bytes = self.markers.bytes_max() + self.stats.miss_reasons_bytes() + self.memory.ledger.tables();
        CacheReport {
            memory_bytes_max: self.options.memory_bytes,
            memory_bytes: page_bytes + large_bytes + reserved_bytes + note_bytes,
            page_bytes,
            large_bytes,
            reserved_bytes,
            note_bytes,
            entries,
            objects,
            evictions: self.stats.evictions(),
            disk: self.disk.as_ref().map(DiskTier::report),
        }
    }

    pub(crate) fn response_bytes(&self) -> u64 {
        self.memory.response_bytes()
    }

    pub(crate) fn limit_responses(&self, bytes: u64) {
        self.memory.limit_responses(bytes);
    }

    /// Nothing else changes the entry with this hash while the guard is held.
    pub(super) fn lock(&self, hash: u128) -> MutexGuard<'_, ()> {
        lock(&self.changing[hash as usize % self.changing.len()])
    }

    /// The entry in memory, purged variants included.
    pub(super) fn resident(&self, key: &CacheKey) -> Option<PackedEntry> {
        self.memory.has_entry(key.hash).then(|| self.memory.entry(key.hash))?.filter(|entry| entry.variants()[0].is_of(key))
    }

    /// The entry in the disk tier's write queue, purged variants included.
    fn queued(&self, key: &CacheKey) -> Option<PackedEntry> {
        entry_of(self.disk.as_ref()?.queued(key.hash)?, key)
    }

    /// The variants that the purges leave. The others are counted as purged.
    pub(super) fn valid_variants(&self, key: &CacheKey, entry: &PackedEntry) -> Vec<Arc<PackedObject>> {
        let valid: Vec<_> = entry.variants().iter().filter_map(|object| self.purges.revise(key.hash, object.clone())).collect();
        self.stats.purge(entry.variants().len() - valid.len());
        valid
    }

    /// Applies the purges to the entry in memory, and drops the variants that are not `is_useful`. Returns what is left in memory.
    fn retain(&self, key: &CacheKey, is_useful: impl Fn(&PackedObject) -> bool) -> Option<PackedEntry> {
        let _changing = self.lock(key.hash);
        let mut variants = self.valid_variants(key, &self.resident(key)?);
        let valid = variants.len();
        if valid == 0 {
            self.stats.remember(key.hash, MissReason::Purged);
        }
        variants.retain(|object| is_useful(object));
        self.stats.expire(valid - variants.len());
        self.put(key, variants, OtherVariants::Remove).ok()?;
        self.resident(key)
    }

    /// Replaces an entry in memory and on disk. The caller holds its lock. Where the new entry is refused, the old one is removed.
    pub(super) fn put(&self, key: &CacheKey, variants: Vec<Arc<PackedObject>>, others: OtherVariants) -> Result<(), NotStored> {
        let Some(entry) = PackedEntry::new(variants) else {
            self.remove(key.hash);
            return Ok(());
        };
        let admitted = if has_disk_body(&entry) { Err(NotAdmitted::TooLarge) } else { self.memory.put_entry(key.hash, entry.clone()) };
        if admitted.is_err() {
            self.memory.remove(key.hash);
        }
        self.write_to_disk(key.hash, DiskContent::Entry(entry), others, admitted)
    }

    /// Keeps an entry that is served from memory from being evicted from the disk tier.
    fn renew_on_disk(&self, key: &CacheKey) {
        let Some(disk) = self.disk.as_ref().filter(|disk| disk.is_aging(key.hash)) else { return };
        let _changing = self.lock(key.hash);
        if let Some(entry) = self.resident(key).filter(|entry| entry.variants().iter().all(|object| self.purges.pass(object))) {
            disk.renew(key.hash, DiskContent::Entry(entry));
        }
    }

    /// Succeeds if the content was `admitted` to memory or the disk tier accepts it.
    fn write_to_disk(
        &self,
        hash: u128,
        content: DiskContent,
        others: OtherVariants,
        admitted: Result<(), NotAdmitted>,
    ) -> Result<(), NotStored> {
        if self.disk.as_ref().is_some_and(|disk| disk.write(hash, content, others)) {
            return Ok(());
        }
        Ok(admitted?)
    }

    fn remove(&self, hash: u128) {
        self.memory.remove(hash);
        if let Some(disk) = &self.disk {
            disk.remove(hash);
        }
    }
}
