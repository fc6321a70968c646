//! Every change of what is stored goes through here, so that the tables of ready answers hear of it.

use std::ops::Deref;
use std::sync::Arc;

use isochrone_freshness::NotStored;

use super::ProxyInner;
use super::forgotten::ForgetCount;
use crate::cache::{EncodedBody, Object, PurgeEpoch};
use crate::route::PageKey;

/// What had happened when a request left. Its answer is not stored where more has happened by then: it may tell what was before.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestDeparture {
    /// The purges that were applied.
    pub(crate) epoch: PurgeEpoch,
    /// The pages that had been forgotten.
    pub(crate) forgotten: ForgetCount,
}

/// The stored answers of a page, as a request found them.
#[derive(Debug, Clone)]
pub(crate) struct HeldAnswers {
    objects: Vec<Arc<Object>>,
    /// What had happened before they were read. A 304 that says that one of them holds renews what was true then, however late it was asked for.
    pub(crate) since: RequestDeparture,
}

impl Deref for HeldAnswers {
    type Target = [Arc<Object>];

    fn deref(&self) -> &Self::Target {
        &self.objects
    }
}

impl ProxyInner {
    /// What is stored for a page.
    pub(super) fn held(&self, key: &PageKey) -> HeldAnswers {
        let since = self.departure();
        HeldAnswers { objects: self.cache.page(key).map(|page| page.variants).unwrap_or_default(), since }
    }

    /// The same, and from the disk where memory has nothing.
    pub(super) async fn recall(&self, key: &PageKey) -> HeldAnswers {
        let since = self.departure();
        let page = match self.cache.page(key) {
            Some(page) => Some(page),
            None => self.cache.recall(key).await,
        };
        HeldAnswers { objects: page.map(|page| page.variants).unwrap_or_default(), since }
    }

    /// Of a request that leaves now.
    pub(super) fn departure(&self) -> RequestDeparture {
        RequestDeparture { epoch: self.cache.epoch(), forgotten: self.forgotten.count() }
    }

    /// As [`crate::cache::Cache::store`], for an answer to a request that left then.
    pub(super) fn store(&self, key: &PageKey, object: Object, departure: RequestDeparture) -> Result<Arc<Object>, NotStored> {
        let is_forgotten = || self.forgotten.has_since(key.hash, departure.forgotten);
        if is_forgotten() {
            return Err(NotStored::Purged);
        }
        let mut stored = self.cache.store(key, object);
        // Another thread may have forgotten the page between the look and the store.
        if is_forgotten() {
            self.cache.forget(key);
            stored = Err(NotStored::Purged);
        }
        self.changes.note(key.hash);
        stored
    }

    /// As [`crate::cache::Cache::forget`]. What is on its way for the page is not stored, and nobody else waits for it.
    pub(super) fn forget(&self, key: &PageKey) {
        self.forgotten.note(key.hash);
        self.cache.forget(key);
        self.changes.note(key.hash);
        self.fills.leave(key.hash);
    }

    /// As [`crate::cache::Cache::add_encoded`].
    pub(super) fn add_encoded(&self, key: &PageKey, object: &Object, copy: &EncodedBody) {
        self.cache.add_encoded(key, object, copy);
        self.changes.note(key.hash);
    }
}
