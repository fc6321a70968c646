//! Everything that is stored, page by page.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use isochrone_freshness::{ForwardReason, NotStored};
use isochrone_ident::{WallMicros, lock};

use super::disk::{CacheFiles, DiskTier, FolderFiles, Written};
use super::markers::MarkerTable;
use super::memory::{CacheMemory, NotAdmitted};
use super::purge::{PurgeLog, PurgeVerdict, PurgeableAnswer};
use super::tally::{CacheTally, PageFate};
use super::{
    CacheReport, CountedBytes, EncodedBody, Marker, Object, OriginId, PackedObject, PackedPage, Purge, PurgeBatch, PurgeEpoch, Purged,
    Reservation, SliceSet, StoredBody, Tag,
};
use crate::route::PageKey;

/// The part of all memory for markers of pages that cannot be stored: one in 32.
const MARKER_SHARE: u64 = 32;
/// The part that remembers what became of pages: one in 64.
const FATE_SHARE: u64 = 64;
/// The part for the tables of purges: one in 64, and never more than takes a millisecond to go through.
const PURGE_SHARE: u64 = 64;
const PURGE_BYTES_MAX: u64 = 16 << 20;
/// The part for the index of what is on a disk: one in 16.
const DISK_INDEX_SHARE: u64 = 16;

/// The bounds of the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheOptions {
    /// All memory: keys, fields, bodies, variants, tags, markers, fills under way.
    pub memory_bytes: u64,
    /// Variants of a page; beyond them the oldest goes.
    pub variants_max: usize,
    /// Where answers outlive the process; `None`: nowhere.
    pub disk: Option<DiskOptions>,
}

/// A folder for stored answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskOptions {
    /// It is created, and nobody else writes there.
    pub folder: PathBuf,
    /// Bytes of all its files together.
    pub bytes_max: u64,
}

/// 256 MiB in memory, and none on a disk.
impl Default for CacheOptions {
    fn default() -> Self {
        Self { memory_bytes: 256 << 20, variants_max: 64, disk: None }
    }
}

/// The answers that are stored for one page, newest first. None of them is purged.
#[derive(Debug, Clone, Default)]
pub struct Page {
    /// The answers.
    pub variants: Vec<Arc<Object>>,
}

/// Everything that is stored.
pub struct Cache {
    options: CacheOptions,
    pub(super) memory: Arc<CacheMemory>,
    pub(super) tally: Arc<CacheTally>,
    purges: Arc<PurgeLog>,
    markers: MarkerTable,
    pub(super) disk: Option<DiskTier>,
    /// Held while a page is changed, by its hash.
    changing: [Mutex<()>; 64],
}

impl Cache {
    /// An empty one, or with what its folder has. Where that cannot be read or written, memory is all there is, and the log says why.
    #[must_use]
    pub fn new(options: CacheOptions) -> Self {
        let Some(disk) = options.disk.clone() else { return Self::in_memory(options) };
        let folder = FolderFiles::new(disk.folder.clone());
        match folder.and_then(|files| Self::with_files(options.clone(), Arc::new(files), disk.bytes_max)) {
            Ok(cache) => cache,
            Err(error) => {
                tracing::error!(%error, folder = %disk.folder.display(), "stored answers will not outlive this process");
                Self::in_memory(options)
            }
        }
    }

    /// One with what these files have, which take at most `bytes_max` together. [`CacheOptions::disk`] is not looked at.
    ///
    /// # Errors
    /// Those of the files.
    pub fn with_files(options: CacheOptions, files: Arc<dyn CacheFiles>, bytes_max: u64) -> io::Result<Self> {
        let index_bytes_max = options.memory_bytes / DISK_INDEX_SHARE;
        let mut cache = Self::sharing(options, index_bytes_max);
        cache.disk = Some(DiskTier::open(files, bytes_max, index_bytes_max, &cache.purges)?);
        Ok(cache)
    }

    /// One whose disk tier has no threads, for virtual time.
    #[cfg(test)]
    pub(crate) fn simulated(options: CacheOptions, files: Arc<dyn CacheFiles>) -> Self {
        let mut cache = Self::in_memory(options);
        cache.disk = DiskTier::without_threads(files, &cache.purges).ok();
        cache
    }

    fn in_memory(options: CacheOptions) -> Self {
        Self::sharing(options, 0)
    }

    /// One that leaves so much of its memory to the index of a disk.
    fn sharing(options: CacheOptions, index_bytes: u64) -> Self {
        let all = options.memory_bytes - index_bytes;
        let purge_bytes = (all / PURGE_SHARE).min(PURGE_BYTES_MAX);
        let tally = Arc::new(CacheTally::new(all / FATE_SHARE));
        Self {
            memory: Arc::new(CacheMemory::new(all - all / MARKER_SHARE - all / FATE_SHARE - purge_bytes, tally.clone())),
            tally,
            purges: Arc::new(PurgeLog::new(purge_bytes)),
            markers: MarkerTable::new(all / MARKER_SHARE),
            disk: None,
            changing: [const { Mutex::new(()) }; 64],
            options,
        }
    }

    /// What is stored for a page. Purged answers are left out; softly purged ones are stale since then.
    #[must_use]
    pub fn page(&self, key: &PageKey) -> Option<Page> {
        let page = self.memory.has_page(key.hash).then(|| self.packed(key))??;
        Some(Page { variants: page.variants().iter().map(|object| Arc::new(object.unpack())).collect() })
    }

    /// The same as memory keeps it: for answers that are given at a glance. Neither allocates nor locks, but for the first look after a purge.
    #[must_use]
    pub fn packed(&self, key: &PageKey) -> Option<PackedPage> {
        let page = self.memory.page(key.hash).filter(|page| page.variants()[0].is_of(key))?;
        let epoch = self.purges.epoch();
        if page.variants().iter().all(|object| object.checked() >= epoch || self.purges.pass(object)) {
            return Some(page);
        }
        self.change(key, |page| page).unwrap_or(None)
    }

    /// Why a page is not there: it never was, as far as is known, or it was purged or evicted, or lost by a restart.
    #[must_use]
    pub fn absence(&self, key: &PageKey) -> ForwardReason {
        self.tally.absence(key.hash)
    }

    /// The purges that are in force: an object is stored with the epoch that held when its request left.
    #[must_use]
    pub fn epoch(&self) -> PurgeEpoch {
        self.purges.epoch()
    }

    /// Stores an answer, in place of the variant that has the same `asked_fields`.
    ///
    /// # Errors
    /// [`NotStored::Purged`] where a purge overtook it, [`NotStored::MinUses`] where memory is full and nobody asked for the page before, [`NotStored::Memory`] where it is
    /// too large for the memory there is.
    pub fn store(&self, key: &PageKey, mut object: Object) -> Result<Arc<Object>, NotStored> {
        object.body.count_in(&self.memory.ledger);
        self.tally.hear(object.stored.received);
        let packed = Arc::new(PackedObject::pack(key, &object));
        let packed = self.still_valid(key, packed).ok_or(NotStored::Purged)?;
        self.change(key, |page| {
            let others = page.iter().flat_map(PackedPage::variants).filter(|other| !other.is_asked_like(&packed));
            let mut variants: Vec<_> = [&packed].into_iter().chain(others).cloned().collect();
            let kept = self.options.variants_max.max(1);
            self.tally.cut(variants.len().saturating_sub(kept));
            variants.truncate(kept);
            PackedPage::new(variants)
        })?;
        self.markers.clear(key.hash);
        Ok(Arc::new(object))
    }

    /// Adds a copy of a stored answer's body in another encoding, and gives the answer with it. Where the answer has been replaced meanwhile, the copy is not kept.
    pub fn add_encoded(&self, key: &PageKey, object: &Object, copy: &EncodedBody) -> Object {
        let copy = &mut copy.clone();
        copy.body.count_in(&self.memory.ledger);
        // Where there is no room for it, the next visitor makes another one.
        let _ = self.change(key, |page| {
            let variants = page.as_ref()?.variants().iter().map(|other| {
                if !other.body().is_same(&object.body) {
                    return other.clone();
                }
                let mut more = other.unpack();
                more.body = more.body.with_copy(copy);
                let packed = PackedObject::pack(key, &more);
                packed.pass(other.checked());
                Arc::new(packed)
            });
            PackedPage::new(variants.collect())
        });
        Object { body: object.body.with_copy(copy), ..object.clone() }
    }

    /// Changes or removes variants of a cache entry under its lock, in memory and on disk. `change` gets them newest first.
    ///
    /// An entry that is only on disk cannot be read here: `change` gets no variants, and what it returns replaces the entry.
    #[allow(dead_code)]
    pub(crate) fn replace_variants(&self, key: &PageKey, change: impl FnOnce(Vec<Object>) -> Vec<Object>) {
        // If the result cannot be stored, the old variants are removed all the same.
        let _ = self.change(key, |page| {
            let unpack = |object: &Arc<PackedObject>| Object { epoch: object.checked(), ..object.unpack() };
            let changed = change(page.iter().flat_map(PackedPage::variants).map(unpack).collect());
            let pack = |mut object: Object| {
                object.body.count_in(&self.memory.ledger);
                self.still_valid(key, Arc::new(PackedObject::pack(key, &object)))
            };
            PackedPage::new(changed.into_iter().filter_map(pack).take(self.options.variants_max.max(1)).collect())
        });
    }

    /// Forgets a page, as an unsafe request asks for (RFC 9111 section 4.4).
    pub fn forget(&self, key: &PageKey) {
        // Nothing is put in its place, so that nothing can be refused.
        let _ = self.change(key, |page| {
            self.tally.purge(page.map_or(0, |page| page.variants().len()));
            None
        });
        self.tally.remember(key.hash, PageFate::Asked);
    }

    /// Remembers that a page cannot be cached.
    pub fn mark(&self, key: &PageKey, reason: NotStored, now: WallMicros, ttl: Duration) {
        self.tally.hear(now);
        self.markers.set(key.hash, reason, now, ttl);
    }

    /// Whether a page is known not to be cacheable.
    #[must_use]
    pub fn marker(&self, key: &PageKey, now: WallMicros) -> Option<Marker> {
        self.markers.get(key.hash, now)
    }

    /// Applies a purge: what it concerns is not given out from the moment this returns.
    pub fn purge(&self, purge: &Purge, now: WallMicros) -> Purged {
        self.purge_numbered(&purge.clone().into(), PurgeEpoch::default(), now)
    }

    /// Applies a purge that has a number already: the epoch is at least that high afterwards.
    pub fn purge_numbered(&self, purge: &PurgeBatch, number: PurgeEpoch, now: WallMicros) -> Purged {
        self.tally.hear(now);
        let (epoch, records) = self.purges.apply(purge, number, now);
        if let Some(disk) = &self.disk {
            disk.purge(records);
        }
        Purged { epoch }
    }

    /// Whether no purge concerns a stored answer.
    pub(crate) fn passes(&self, object: &PackedObject) -> bool {
        self.purges.pass(object)
    }

    /// Whether a purge after `checked` concerns an answer with these tags that is on its way.
    pub(crate) fn is_overtaken(&self, key: &PageKey, origin: OriginId, tags: &[Tag], checked: PurgeEpoch) -> bool {
        let page = [key.host.as_bytes(), key.path.as_bytes()].concat();
        self.purges.concerns(&PurgeableAnswer { page: &page, origin, tags, object: None, checked })
    }

    /// Whether so many purges have come that, without a sweep soon, answers which nobody asks for would go with them.
    #[must_use]
    pub fn wants_sweep(&self) -> bool {
        self.purges.wants_sweep()
    }

    /// Removes what was purged, and what nobody can be given any more; otherwise that goes when it is asked for or its room is needed. Gives the number of answers that went. It goes
    /// through all pages: not for a thread that serves.
    pub fn sweep(&self, now: WallMicros) -> usize {
        self.tally.hear(now);
        self.purges.begin_sweep();
        let mut gone = 0;
        for (hash, page) in self.memory.pages() {
            let is_gone = |object: &Arc<PackedObject>| object.is_useless(now) || !self.purges.pass(object);
            if page.variants().iter().any(is_gone) {
                let left = self.change(&page.variants()[0].key(hash), |page| {
                    let variants = page.iter().flat_map(PackedPage::variants);
                    let (useless, useful): (Vec<_>, Vec<_>) = variants.cloned().partition(|object| object.is_useless(now));
                    self.tally.expire(useless.len());
                    PackedPage::new(useful)
                });
                gone += page.variants().len().saturating_sub(left.ok().flatten().map_or(0, |page| page.variants().len()));
            }
        }
        gone
    }

    /// Memory for a body that is still coming, or waits for its readers; `None` where it cannot be had.
    #[must_use]
    pub fn reserve(&self, bytes: u64) -> Option<Reservation> {
        Reservation::new(self.memory.clone(), bytes)
    }

    /// Copies `parts` into one piece that counts against the budget until it is freed. Pass at most [`super::PIECE_BYTES_MAX`] bytes.
    ///
    /// Returns `None` when the counted bytes outside the index have reached half of the budget.
    #[allow(dead_code)]
    pub(crate) fn allocate(&self, parts: &[Bytes]) -> Option<CountedBytes> {
        self.memory.allocate(parts.iter().map(Bytes::len).sum(), || parts.concat())
    }

    /// Whether [`Cache::allocate`] would grant this many bytes now. A hint: nothing is reserved.
    #[allow(dead_code)]
    pub(crate) fn can_allocate(&self, bytes: u64) -> bool {
        self.memory.can_allocate(bytes)
    }

    /// One slice of a file, if it is there.
    #[must_use]
    pub fn slice(&self, set: &SliceSet, index: u64) -> Option<Arc<StoredBody>> {
        self.memory.slice(set.slot(index))
    }

    /// Stores one slice of a file: all the bytes of [`SliceSet::range`].
    ///
    /// # Errors
    /// [`NotStored::Truncated`] where it has another length; else as [`Cache::store`].
    pub fn store_slice(&self, set: &SliceSet, index: u64, mut body: StoredBody) -> Result<(), NotStored> {
        let range = set.range(index);
        if range.is_empty() || body.length != range.end - range.start {
            return Err(NotStored::Truncated);
        }
        body.count_in(&self.memory.ledger);
        let (slot, bytes) = (set.slot(index), body.length);
        let slice = Arc::new(body);
        let put = self.memory.put_slice(slot, slice.clone()).map_err(reason);
        // A file may be larger than memory. The disk lets in what memory does, and anything while it has room.
        let Some(disk) = self.disk.as_ref().filter(|disk| put.is_ok() || disk.has_room(bytes)) else { return put };
        disk.write(slot, Written::Slice(slice), bytes);
        Ok(())
    }

    /// Forgets all slices of a file whose tag turned out to be another one.
    pub fn forget_slices(&self, set: &SliceSet) {
        for slot in (0..set.count()).map(|index| set.slot(index)) {
            self.memory.remove(slot);
            if let Some(disk) = &self.disk {
                disk.write(slot, Written::Gone, 0);
            }
        }
    }

    /// How full it is.
    #[must_use]
    pub fn report(&self) -> CacheReport {
        self.memory.settle();
        let (page_bytes, large_bytes) = self.memory.bytes();
        let (entries, objects) = self.memory.counts();
        let reserved_bytes = self.memory.reserved();
        let disk_index_bytes = if self.disk.is_some() { self.options.memory_bytes / DISK_INDEX_SHARE } else { 0 };
        let note_bytes = self.markers.bytes_max() + self.tally.fates_bytes() + self.purges.bytes_max() + disk_index_bytes;
        CacheReport {
            memory_bytes_max: self.options.memory_bytes,
            memory_bytes: page_bytes + large_bytes + reserved_bytes + note_bytes,
            page_bytes,
            large_bytes,
            reserved_bytes,
            note_bytes,
            entries,
            objects,
            evictions: self.tally.evictions(),
            disk: self.disk.as_ref().map(DiskTier::report),
        }
    }

    /// Puts a page in the place of the one that is there, which is given without its purged variants. Nobody else changes it meanwhile.
    fn change(
        &self,
        key: &PageKey,
        change: impl FnOnce(Option<PackedPage>) -> Option<PackedPage>,
    ) -> Result<Option<PackedPage>, NotStored> {
        let _changing = self.lock(key);
        let old = self.memory.has_page(key.hash).then(|| self.memory.page(key.hash)).flatten().filter(|page| page.variants()[0].is_of(key));
        let valid = old.as_ref().and_then(|page| {
            let variants: Vec<_> = page.variants().iter().filter_map(|object| self.still_valid(key, object.clone())).collect();
            self.tally.purge(page.variants().len() - variants.len());
            PackedPage::new(variants)
        });
        let is_purged = old.is_some() && valid.is_none();
        let new = change(valid);
        let put = new.clone().map_or(Ok(()), |page| self.memory.put_page(key.hash, page));
        if new.is_none() || put.is_err() && old.is_some() {
            // Where there is no room for the new page, the old one is out of date all the same.
            self.memory.remove(key.hash);
            if is_purged && new.is_none() {
                self.tally.remember(key.hash, PageFate::Purged);
            }
        }
        if let Some(disk) = &self.disk {
            match new.as_ref().filter(|_| put.is_ok()) {
                Some(page) => disk.write(key.hash, Written::Page(page.clone()), page.body_bytes()),
                None => disk.write(key.hash, Written::Gone, 0),
            }
        }
        put.map_err(reason)?;
        Ok(new)
    }

    /// Nobody else changes that page as long as this is held.
    pub(super) fn lock(&self, key: &PageKey) -> MutexGuard<'_, ()> {
        lock(&self.changing[key.hash as usize % self.changing.len()])
    }

    /// The answer as the purges leave it.
    pub(super) fn still_valid(&self, key: &PageKey, object: Arc<PackedObject>) -> Option<Arc<PackedObject>> {
        let (verdict, epoch) = self.purges.judge(&object);
        let object = match verdict {
            PurgeVerdict::Purged => return None,
            PurgeVerdict::Kept => object,
            PurgeVerdict::Stale(since) => {
                let mut stale = object.unpack();
                stale.stored.expire(since);
                Arc::new(PackedObject::pack(key, &stale))
            }
        };
        object.pass(epoch);
        Some(object)
    }
}

fn reason(refused: NotAdmitted) -> NotStored {
    match refused {
        NotAdmitted::TooLarge => NotStored::Memory,
        NotAdmitted::Unknown => NotStored::MinUses,
    }
}
