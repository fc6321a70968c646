//! What is on the disk comes back into memory.

use std::sync::Arc;

use super::disk::{Recalled, Written};
use super::tally::PageFate;
use super::{Cache, Object, PackedPage, Page, SliceSet, StoredBody};
use crate::route::PageKey;

impl Cache {
    /// Looks on the disk for a page that is not in memory. `None` at once where nothing is known of it there.
    pub async fn recall(&self, key: &PageKey) -> Option<Page> {
        let disk = self.disk.as_ref()?;
        let Ok(recalled) = disk.read(key.hash)?.await else {
            self.tally.remember(key.hash, PageFate::Lost);
            return None;
        };
        let Recalled::Page(objects) = recalled else { return None };
        let changing = self.lock(key);
        if self.memory.page(key.hash).is_some() {
            // Somebody was quicker.
            drop(changing);
            return self.page(key);
        }
        if !disk.has(key.hash) {
            // It was forgotten or replaced meanwhile.
            return None;
        }
        let ours = objects.into_iter().filter(|object| object.is_of(key)).map(Arc::new);
        let valid: Vec<_> = ours.filter_map(|object| self.still_valid(key, object)).collect();
        let Some(page) = PackedPage::new(valid) else {
            self.tally.remember(key.hash, PageFate::Purged);
            return None;
        };
        // It was asked for before. Where memory has no room for it all the same, it is given once.
        self.tally.remember(key.hash, PageFate::Evicted);
        let _ = self.memory.put_page(key.hash, page.clone());
        Some(Page { variants: page.variants().iter().map(|object| Arc::new(object.unpack())).collect() })
    }

    /// Takes an entry that was written in disk format 1 off the disk, without its purged variants. Its slices stay readable.
    ///
    /// Such entries have other keys and were stored by other rules, so [`Cache::recall`] never returns them. The caller decides
    /// which variants are safe, and stores those under their new key. Returns `None` at once if the disk has nothing under the hash.
    #[allow(dead_code)]
    pub(crate) async fn take_legacy(&self, key: &PageKey) -> Option<Page> {
        let disk = self.disk.as_ref()?;
        let Recalled::LegacyPage(objects) = disk.read(key.hash)?.await.ok()? else { return None };
        let _changing = self.lock(key);
        if !disk.has(key.hash) || self.memory.has_page(key.hash) {
            return None;
        }
        disk.write(key.hash, Written::Gone, 0);
        let valid = objects.into_iter().filter(|object| object.is_of(key)).filter_map(|object| self.still_valid(key, Arc::new(object)));
        let variants: Vec<_> = valid.map(|object| Arc::new(Object { epoch: object.checked(), ..object.unpack() })).collect();
        (!variants.is_empty()).then_some(Page { variants })
    }

    /// Whether a slice is stored, in memory or on the disk.
    pub(crate) fn has_slice(&self, set: &SliceSet, index: u64) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has(set.slot(index))) || self.memory.has_slice(set.slot(index))
    }

    /// Waits a moment where the disk is behind with its writes.
    pub(crate) async fn keep_pace(&self) {
        if let Some(disk) = &self.disk {
            disk.keep_pace().await;
        }
    }

    /// Looks on the disk for a slice that is not in memory. `None` at once where nothing is known of it there.
    pub async fn recall_slice(&self, set: &SliceSet, index: u64) -> Option<Arc<StoredBody>> {
        let slot = set.slot(index);
        self.disk.as_ref()?.await_record(slot).await;
        let Recalled::Slice(body) = self.disk.as_ref()?.read(slot)?.await.ok()? else { return None };
        let range = set.range(index);
        let body = Arc::new(body);
        self.tally.remember(slot, PageFate::Evicted);
        let _ = self.memory.put_slice(slot, body.clone());
        (body.length == range.end - range.start).then_some(body)
    }

    /// Resolves once every purge that was applied here outlives the process; at once where there is no disk tier. Answer for a purge after that.
    pub async fn purges_kept(&self) {
        if let Some(disk) = &self.disk {
            // Where the disk was given up, nothing on it returns.
            let _ = disk.synced().await;
        }
    }
}
