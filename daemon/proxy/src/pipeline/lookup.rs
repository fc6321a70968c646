//! The lookup phase: finds the cached variant for a request, and decides whether it can be served.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use isochrone_freshness::{Candidate, Choice, ForwardReason, Stored, choose, select_variant};
use isochrone_ident::WallMicros;

use super::cache_status::{CacheStatus, ttl};
use super::context::FetchContext;
use super::outcome::CacheResult;
use super::storage::{Checkpoint, Storage};
use crate::cache::{Object, PackedObject};
use crate::route::{Policy, RequestHead, Route, RoutedRequest};

/// Entries with a shorter lifetime are never refreshed before they expire.
const HOT_LIFETIME_MIN: Duration = Duration::from_secs(10);

/// The result of a lookup.
pub(super) enum Lookup {
    /// The entry is served. With `refresh`, it is also refreshed in the background.
    Hit {
        entry: Arc<Object>,
        status: CacheStatus,
        refresh: Option<Miss>,
    },
    Miss(Miss),
    /// A miss for a request that must not go upstream.
    OnlyIfCached,
}

/// What the fetch phase needs to know of the cache.
#[derive(Debug, Clone)]
pub(super) struct Miss {
    pub(super) reason: ForwardReason,
    /// The variant that this request may revalidate, or get while the origin fails. It never sees the others (I1).
    pub(super) selected: Option<Arc<Object>>,
    /// The request headers that distinguish the cached variants.
    pub(super) vary: Vec<HeaderName>,
    /// False if the cached responses have to be revalidated for every request.
    pub(super) is_collapsible: bool,
    /// Taken before the lookup. A 304 renews what was true then, however late it was requested.
    pub(super) since: Checkpoint,
}

pub(super) fn candidate(object: &Object) -> Candidate<'_> {
    Candidate { asked_fields: &object.asked_fields, fields: &object.fields, stored: &object.stored }
}

/// Whether an entry is too old to pass for a new one at a daemon that refreshes its own.
fn is_near_expiry(stored: &Stored, now: WallMicros) -> bool {
    stored.age(now) >= stored.lifetime / 5 * 4
}

fn leave_compression_to_origin(variants: &[Arc<PackedObject>]) -> bool {
    variants.iter().any(|variant| variant.leaves_compression_to_origin())
}

impl Storage {
    /// Makes a request select the origin's compressed variant, if the cached ones show that the proxy cannot compress it (I3).
    pub(super) fn choose_encoding(&self, request: &mut RoutedRequest) {
        if self.cache.packed_if_present(&request.key).is_some_and(|entry| leave_compression_to_origin(entry.variants())) {
            request.request_origin_encoding();
        }
    }

    /// Looks in memory, and then on disk.
    pub(super) async fn lookup(&self, context: &FetchContext) -> Lookup {
        let key = context.key();
        if !key.is_plain() {
            self.keyed_urls.insert(key.url_hash());
        }
        let since = self.checkpoint();
        let variants = match self.cache.entry(key) {
            Some(cached) => cached.variants,
            None if self.has_disk => Box::pin(self.read_disk(context, since)).await,
            None => Vec::new(),
        };
        self.choose_variant(context, variants, since)
    }

    pub(super) fn lookup_in_memory(&self, context: &FetchContext) -> Lookup {
        let since = self.checkpoint();
        self.choose_variant(context, self.cache.entry(context.key()).map(|cached| cached.variants).unwrap_or_default(), since)
    }

    async fn read_disk(&self, context: &FetchContext, since: Checkpoint) -> Vec<Arc<Object>> {
        match self.cache.load_from_disk(context.key()).await {
            Some(cached) => cached.variants,
            None => self.adopt_legacy(context, since).await,
        }
    }

    fn choose_variant(&self, context: &FetchContext, mut variants: Vec<Arc<Object>>, since: Checkpoint) -> Lookup {
        if variants.iter().any(|variant| variant.origin != context.request.origin.id) {
            // The host belongs to another site by now, whose purges would miss these.
            self.remove(context.key());
            variants.clear();
        }
        let stored_count = variants.len();
        variants.retain(|variant| !context.request.is_kept_apart(&variant.fields, &variant.stored));
        let now = self.now();
        let view = context.request_view();
        let candidates: Vec<_> = variants.iter().map(|variant| candidate(variant)).collect();
        let miss = |reason| Miss {
            reason,
            selected: select_variant(&view, &candidates, context.options()).ok().map(|index| variants[index].clone()),
            vary: variants.first().map(|variant| variant.stored.vary.clone()).unwrap_or_default(),
            is_collapsible: variants.first().is_none_or(|variant| context.is_shared(&variant.fields, &variant.stored)),
            since,
        };
        match choose(&view, &candidates, now, context.options()) {
            Choice::Reuse { index, refresh: is_stale, .. } => {
                let (entry, role) = (variants[index].clone(), context.role);
                // The other daemon has a stale entry of its own to serve.
                if role.is_for_peer && (is_stale || role.is_refresh && is_near_expiry(&entry.stored, now)) {
                    return Lookup::Miss(miss(ForwardReason::Stale));
                }
                let mut status = CacheStatus { ttl: Some(ttl(&entry.stored, now)), ..CacheStatus::of(CacheResult::Hit) };
                if is_stale {
                    (status.result, status.detail) = (CacheResult::Updating, Some("updating"));
                }
                let refresh = (is_stale || self.is_hot(context, &entry.stored, now)).then(|| miss(ForwardReason::Stale));
                Lookup::Hit { entry, status, refresh }
            }
            Choice::Fetch(ForwardReason::UriMiss) if stored_count > 0 => Lookup::Miss(miss(ForwardReason::Request)),
            Choice::Fetch(ForwardReason::UriMiss) if !self.is_uncacheable(context) => {
                Lookup::Miss(miss(self.cache.miss_reason(context.key())))
            }
            Choice::Validate { reason, .. } | Choice::Fetch(reason) => Lookup::Miss(miss(reason)),
            Choice::OnlyIfCached => Lookup::OnlyIfCached,
        }
    }

    /// The fresh, complete entry in memory for a borrowed request. `None` leaves the decision to [`Storage::lookup`].
    pub(super) fn fresh_entry(&self, head: &RequestHead<'_>, route: &Route<'_>, now: WallMicros) -> Option<Arc<PackedObject>> {
        let entry = self.changes.find(&self.cache, &route.key, |variants| {
            // Among variants with different `Vary` headers, several may match.
            variants.iter().all(|variant| variant.varies_like(&variants[0])).then_some(())?;
            let encodings = if leave_compression_to_origin(variants) { route.origin_encodings(head) } else { None };
            for variant in variants {
                let matches = |all, name: &[u8]| {
                    let stored = variant.request_header_value(name);
                    match encodings {
                        Some(sent) if name == b"accept-encoding" => Some(stored == Some(sent.as_bytes()) && all),
                        _ => Some(route.matches_variant(head, name, stored)? && all),
                    }
                };
                if variant.vary().try_fold(true, matches)? {
                    return Some(variant.clone());
                }
            }
            None
        })?;
        let options = &route.policy().freshness;
        let is_shareable =
            entry.traits().has_origin_lifetime || !options.is_safe() || options.sets_lifetime(entry.status()) || route.is_anonymous(head);
        let is_usable = entry.origin() == route.origin.id && entry.is_whole() && entry.is_fresh(now) && is_shareable;
        (is_usable && !self.counts_hits(route.policy(), entry.lifetime(), entry.age(now))).then_some(entry)
    }

    /// Whether an entry is in the last tenth of its lifetime, in which its hits are counted.
    fn counts_hits(&self, policy: &Policy, lifetime: Duration, age: Duration) -> bool {
        let is_on = || self.cluster.get().is_some_and(|cluster| cluster.options.hot_hits > 0) && !policy.is_pure_rfc;
        lifetime >= HOT_LIFETIME_MIN && age.as_micros() * 10 >= lifetime.as_micros() * 9 && is_on()
    }

    /// Counts a hit, and returns whether the entry is popular enough to be refreshed before it expires. One that arrived old is not, since the
    /// next one would be too.
    fn is_hot(&self, context: &FetchContext, stored: &Stored, now: WallMicros) -> bool {
        let hits = || self.uses.count(context.key().hash ^ u128::from(stored.received.0).rotate_right(40));
        self.counts_hits(&context.request.policy, stored.lifetime, stored.age(now))
            && !is_near_expiry(stored, stored.received)
            && self.cluster.get().is_some_and(|cluster| hits().is_multiple_of(cluster.options.hot_hits))
    }
}
