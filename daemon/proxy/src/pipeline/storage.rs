//! The cache as the pipeline uses it. Every change of an entry goes through here.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::uri::Scheme;
use isochrone_freshness::NotStored;
use isochrone_ident::WallClock;
use isochrone_ident::WallMicros;

use super::ClusterCell;
use super::cache_lock::CacheLocks;
use super::context::FetchContext;
use super::entry_changes::EntryChanges;
use super::invalidations::{InvalidationCount, Invalidations, UrlFilter};
use super::uses::UseCounts;
use super::why::NotStoredLog;
use crate::cache::{Cache, EncodedBody, Marker, Object, Purge, PurgeEpoch, PurgeWhat};
use crate::route::CacheKey;

/// How long a file is fetched whole after its origin gave a slice that did not fit.
const UNSLICED_TTL: Duration = Duration::from_secs(600);
/// A marker is renewed at most this often, so that a popular uncacheable URL does not make all threads write to the same memory.
const MARKER_RENEWAL: Duration = Duration::from_secs(1);

/// What had happened when a request was sent. Its response is not stored if a later purge or invalidation matches it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) epoch: PurgeEpoch,
    pub(super) invalidations: InvalidationCount,
}

/// What is remembered about a cache key besides its entries. Each value is mixed into the key's hash.
#[derive(Debug, Clone, Copy)]
enum MarkerKind {
    Uncacheable = 0,
    /// A page is often cacheable for anonymous clients only, so those with cookies have a marker of their own.
    UncacheableWithCookies = 1,
    Unsliced = 2,
}

/// The cache, and the tables that keep concurrent requests consistent with it.
pub(super) struct Storage {
    pub(super) cache: Arc<Cache>,
    pub(super) locks: Arc<CacheLocks>,
    pub(super) changes: EntryChanges,
    pub(super) uses: UseCounts,
    pub(super) not_stored: NotStoredLog,
    /// The URLs that were requested with more in their key than the scheme.
    pub(super) keyed_urls: UrlFilter,
    invalidations: Invalidations,
    pub(super) has_disk: bool,
    pub(super) only_scheme: OnceLock<Scheme>,
    pub(super) wall: WallClock,
    pub(super) cluster: ClusterCell,
}

impl Storage {
    pub(super) fn new(cache: Cache, wall: WallClock, cluster: ClusterCell) -> Self {
        Self {
            has_disk: cache.report().disk.is_some(),
            cache: Arc::new(cache),
            locks: Arc::default(),
            changes: EntryChanges::default(),
            uses: UseCounts::default(),
            not_stored: NotStoredLog::default(),
            keyed_urls: UrlFilter::default(),
            invalidations: Invalidations::default(),
            only_scheme: OnceLock::new(),
            wall,
            cluster,
        }
    }

    pub(super) fn now(&self) -> WallMicros {
        (self.wall)()
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint { epoch: self.cache.epoch(), invalidations: self.invalidations.count() }
    }

    /// Stores the response to a request that was sent at that checkpoint.
    pub(super) fn store(&self, context: &FetchContext, object: Object, since: Checkpoint) -> Result<Arc<Object>, NotStored> {
        let key = context.key();
        let is_invalidated = || self.is_invalidated(key, since.invalidations);
        if is_invalidated() {
            return Err(NotStored::Purged);
        }
        if context.skips_admission() {
            self.cache.admit(key.hash);
        }
        let mut stored = self.cache.store_variant(key, object, context.request.variants_max());
        // Another thread may have invalidated the URL between the check and the store.
        if is_invalidated() {
            self.cache.invalidate(key);
            stored = Err(NotStored::Purged);
        }
        self.changes.record(key.hash);
        if context.is_personal() {
            self.clear_uncacheable(context);
        }
        stored
    }

    /// Whether a key's URL may have been invalidated after the count was taken.
    pub(super) fn is_invalidated(&self, key: &CacheKey, since: InvalidationCount) -> bool {
        self.invalidations.has_since(key.url_hash(), since)
    }

    pub(super) fn add_encoded(&self, key: &CacheKey, object: &Object, copy: &EncodedBody) {
        self.cache.add_encoded(key, object, copy);
        self.changes.record(key.hash);
    }

    /// Changes or removes one variant, unless it has been replaced meanwhile.
    pub(super) fn change_variant(&self, key: &CacheKey, variant: &Object, change: impl Fn(Object) -> Option<Object>) {
        let is_it = |other: &Object| other.stored.received == variant.stored.received && other.asked_fields == variant.asked_fields;
        self.cache
            .replace_variants(key, |all| all.into_iter().filter_map(|one| if is_it(&one) { change(one) } else { Some(one) }).collect());
        self.changes.record(key.hash);
    }

    /// Removes the entries under one key. Requests that come later do not join its fills.
    pub(super) fn remove(&self, key: &CacheKey) {
        self.cache.invalidate(key);
        self.changes.record(key.hash);
        self.locks.release_all(key.hash);
    }

    /// Removes every entry of a URL, whatever else is in its key, and keeps responses in flight from being stored (I2). `has_key_parts` says
    /// whether the site's settings add parts to keys.
    pub(super) fn invalidate(&self, key: &CacheKey, has_key_parts: bool) {
        let url = key.url_hash();
        self.invalidations.record(url);
        key.plain_keys().iter().for_each(|plain| self.remove(plain));
        // Other keys cannot be listed, so a purge finds them. The disk may have some from before the start.
        if self.keyed_urls.may_contain(url) || self.has_disk && (has_key_parts || !key.is_plain()) {
            self.cache.purge(&Purge { what: PurgeWhat::Url(format!("{}{}", key.host, key.path)), soft: false }, self.now());
        }
    }

    /// Records why a response was not stored. If the next one will not be either, requests stop waiting for each other.
    pub(super) fn record_not_stored(&self, context: &FetchContext, reason: NotStored, now: WallMicros) {
        let (key, ttl) = (uncacheable_key(context.key(), context.is_personal()), context.request.policy.uncacheable_ttl);
        let is_recent = |marker: Marker| u128::from(marker.until.0 - now.0) + MARKER_RENEWAL.min(ttl / 2).as_micros() > ttl.as_micros();
        if self.cache.marker(&key, now).is_some_and(|marker| marker.reason == reason && is_recent(marker)) {
            return;
        }
        self.not_stored.record(context.key().hash, reason, now);
        let is_transient =
            matches!(reason, NotStored::Truncated | NotStored::Aborted | NotStored::Purged | NotStored::Memory | NotStored::MinUses);
        let is_forbidden_by_client = reason == NotStored::NoStore && context.forbids_storing();
        if !is_transient && !is_forbidden_by_client {
            self.cache.mark(&key, reason, now, ttl);
        }
    }

    /// Whether responses to requests like this one are known to be uncacheable.
    pub(super) fn is_uncacheable(&self, context: &FetchContext) -> bool {
        self.cache.marker(&uncacheable_key(context.key(), context.is_personal()), self.now()).is_some()
    }

    pub(super) fn clear_uncacheable(&self, context: &FetchContext) {
        self.cache.mark(&uncacheable_key(context.key(), context.is_personal()), NotStored::MinUses, self.now(), Duration::ZERO);
    }

    /// Stops slicing a file for a while.
    pub(super) fn mark_unsliced(&self, key: &CacheKey) {
        self.cache.mark(&marker_key(key, MarkerKind::Unsliced), NotStored::Truncated, self.now(), UNSLICED_TTL);
    }

    pub(super) fn may_slice(&self, context: &FetchContext) -> bool {
        context.request.uses_slices() && self.cache.marker(&marker_key(context.key(), MarkerKind::Unsliced), self.now()).is_none()
    }
}

/// The key of the marker that says that a response is uncacheable.
pub(super) fn uncacheable_key(key: &CacheKey, is_personal: bool) -> CacheKey {
    marker_key(key, if is_personal { MarkerKind::UncacheableWithCookies } else { MarkerKind::Uncacheable })
}

fn marker_key(key: &CacheKey, kind: MarkerKind) -> CacheKey {
    key.derived(kind as u128)
}
