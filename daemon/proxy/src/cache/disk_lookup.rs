//! Lookups in the disk tier. What they find goes back into memory if there is room.

use std::sync::Arc;

use super::disk::{DiskContent, DiskEntry, DiskTier, ReadError};
use super::stats::MissReason;
use super::{Cache, CacheEntry, Object, PackedEntry, SliceSet, StoredBody};
use crate::route::CacheKey;

/// A lookup starts over if the record is replaced or moved while it is read, at most this often.
const READS_MAX: usize = 3;

/// The disk format of the entries that a lookup wants.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WantedFormat {
    Current,
    Legacy,
    Any,
}

impl Cache {
    /// Looks on disk for an entry that is not in memory. Returns `None` at once if the disk has none.
    ///
    /// A large body that memory has no room for stays on disk: see [`StoredBody::is_on_disk`].
    pub async fn load_from_disk(&self, key: &CacheKey) -> Option<CacheEntry> {
        let admit = |disk: &DiskTier, content| {
            // Another request may have been faster.
            let resident = self.resident(key);
            let is_resident = resident.is_some();
            let found = resident.or_else(|| entry_of(content, key))?;
            let Some(packed) = PackedEntry::new(self.valid_variants(key, &found)) else {
                self.memory.remove(key.hash);
                disk.remove(key.hash);
                self.stats.remember(key.hash, MissReason::Purged);
                return None;
            };
            // It was requested before, so a full memory admits it. If it is too large, it is served from this copy.
            self.stats.remember(key.hash, MissReason::Evicted);
            if !is_resident && !has_disk_body(&packed) {
                let _ = self.memory.put_entry(key.hash, packed.clone());
            }
            if disk.is_aging(key.hash) {
                disk.renew(key.hash, DiskContent::Entry(packed.clone()));
            }
            Some(CacheEntry::unpack(&packed))
        };
        self.read_disk(key.hash, WantedFormat::Current, admit).await
    }

    /// Takes an entry that was written in disk format 1 off the disk, without its purged variants. Its slices stay readable.
    ///
    /// Such entries have other keys and were stored by other rules, so [`Cache::load_from_disk`] never returns them. The caller decides
    /// which variants are safe, and stores those under their new key. Returns `None` at once if the disk has no such entry.
    pub(crate) async fn take_legacy(&self, key: &CacheKey) -> Option<CacheEntry> {
        self.disk.as_ref().filter(|disk| disk.has_legacy())?;
        let take = |disk: &DiskTier, content| {
            let packed = entry_of(content, key)?;
            disk.remove(key.hash);
            let valid = self.valid_variants(key, &packed).into_iter();
            let variants: Vec<_> = valid.map(|object| Arc::new(Object { epoch: object.checked(), ..object.unpack() })).collect();
            (!variants.is_empty()).then_some(CacheEntry { variants })
        };
        self.read_disk(key.hash, WantedFormat::Legacy, take).await
    }

    /// Whether a slice is stored, in memory or on disk.
    pub(crate) fn has_slice(&self, set: &SliceSet, index: u64) -> bool {
        self.memory.has_slice(set.slot(index)) || self.disk.as_ref().is_some_and(|disk| disk.entry(set.slot(index)).is_some())
    }

    /// Waits up to 50 ms if the disk is behind with its writes. Call it before fetching a slice, so that the write queue does not overflow.
    pub(crate) async fn keep_pace(&self) {
        if let Some(disk) = &self.disk {
            disk.keep_pace().await;
        }
    }

    /// Looks on disk for a slice that is not in memory. Returns `None` at once if the disk has none.
    ///
    /// A slice that memory has no room for stays on disk: see [`StoredBody::is_on_disk`].
    pub async fn load_slice_from_disk(&self, set: &SliceSet, index: u64) -> Option<Arc<StoredBody>> {
        let (slot, range) = (set.slot(index), set.range(index));
        let admit = |disk: &DiskTier, content| {
            let DiskContent::Slice(body) = content else { return None };
            if body.length != range.end - range.start {
                return None;
            }
            if !body.is_on_disk() {
                self.stats.remember(slot, MissReason::Evicted);
                let _ = self.memory.put_slice(slot, body.clone());
            }
            if disk.is_aging(slot) {
                disk.renew(slot, DiskContent::Slice(body.clone()));
            }
            Some(body)
        };
        self.read_disk(slot, WantedFormat::Any, admit).await
    }

    /// Resolves once no restart can undo the purges that were applied here; at once without a disk tier. Confirm a purge after that.
    pub async fn sync_purges(&self) {
        if let Some(disk) = &self.disk {
            disk.sync().await;
        }
    }

    /// Writes what is queued, and leaves the disk tier to another process. Reads still work. Blocks.
    pub(crate) fn close_disk(&self) {
        if let Some(disk) = &self.disk {
            disk.close();
        }
    }

    /// Reads the current content of a hash, and passes it to `accept` under the lock of that hash.
    async fn read_disk<T>(&self, hash: u128, format: WantedFormat, accept: impl FnOnce(&DiskTier, DiskContent) -> Option<T>) -> Option<T> {
        let disk = self.disk.as_ref()?;
        let is_wanted = |entry: &DiskEntry| {
            let is_legacy = matches!(entry, DiskEntry::Written(place) if disk.is_legacy(*place));
            format == WantedFormat::Any || is_legacy == (format == WantedFormat::Legacy)
        };
        for _ in 0..READS_MAX {
            let read = match disk.entry(hash).filter(is_wanted)? {
                DiskEntry::Written(place) => Some((place, disk.read(hash, place).await)),
                DiskEntry::Queued(_) => None,
            };
            let _changing = self.lock(hash);
            let result = match (disk.entry(hash).filter(is_wanted)?, read) {
                (DiskEntry::Queued(content), _) => Ok(content),
                (DiskEntry::Written(current), Some((place, result))) if current == place => result,
                (DiskEntry::Written(_), _) => continue,
            };
            if matches!(result, Err(ReadError::Lost)) {
                disk.remove(hash);
                self.stats.remember(hash, MissReason::Lost);
            }
            return accept(disk, result.ok()?);
        }
        None
    }
}

/// The content as an entry of this key. Another key may have the same hash.
pub(super) fn entry_of(content: DiskContent, key: &CacheKey) -> Option<PackedEntry> {
    let DiskContent::Entry(packed) = content else { return None };
    packed.variants()[0].is_of(key).then_some(packed)
}

/// Whether a body is streamed from disk. Such an entry is never kept in memory, where it would keep an evicted segment open.
pub(super) fn has_disk_body(packed: &PackedEntry) -> bool {
    packed.variants().iter().any(|object| object.body().is_on_disk())
}
