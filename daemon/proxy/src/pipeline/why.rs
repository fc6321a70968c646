//! The report that `isochrone why` prints: how a URL would be served, and why.

use std::sync::Mutex;
use std::time::Duration;

use http::header::{HOST, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Request, Uri};
use isochrone_freshness::{Choice, NotStored, RequestView, choose, is_personal};
use isochrone_ident::{WallMicros, lock};
use serde::Serialize;

use super::cache_status::ttl;
use super::lookup::candidate;
use super::storage::uncacheable_key;
use super::{Proxy, local_client};
use crate::cache::{Content, Object};
use crate::route::{Prepared, RouteTrace, shown_value};

/// This daemon's report on a URL.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Why {
    /// The routing decisions.
    #[serde(flatten)]
    pub route: RouteTrace,
    /// What such a request would get now: `hit`, `stale, refreshed in the background`, or the reason for forwarding it to the origin.
    pub next: String,
    /// The current purge epoch.
    pub epoch: u64,
    /// Whether the daemon is partitioned from the majority and may miss purges.
    pub isolated: bool,
    /// The cached responses, newest first.
    pub variants: Vec<WhyVariant>,
    /// Set if the key is marked as uncacheable.
    pub uncacheable: Option<WhyNotStored>,
    /// Why recent responses were not stored, newest first.
    pub not_stored: Vec<WhyNotStored>,
}

/// One cached response.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct WhyVariant {
    /// Its status.
    pub status: u16,
    /// Its length in bytes.
    pub bytes: u64,
    /// Whether it is a large file of which only the requested slices are stored.
    pub is_sliced: bool,
    /// The request headers that select it, as `name: value`.
    pub selected_by: Vec<String>,
    /// Its age in seconds.
    pub age_s: u64,
    /// Its remaining freshness in seconds. Negative if it is stale.
    pub ttl_s: i64,
    /// The purge epoch at the time it was fetched.
    pub epoch: u64,
}

/// Why a response was not stored.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct WhyNotStored {
    /// The reason, from the fixed set used in `Cache-Status`.
    pub reason: &'static str,
    /// How long ago it happened, or how much longer the marker lasts.
    pub seconds: u64,
}

impl Proxy {
    /// Reports on a GET of an absolute URL with these headers. `None` if no origin serves the host.
    #[must_use]
    pub fn why(&self, target: &Uri, headers: &HeaderMap) -> Option<Why> {
        let storage = &self.0.storage;
        let now = storage.now();
        let head = get(target, headers)?;
        let client_info = local_client(target);
        let table = self.table();
        let mut why = Why {
            route: table.trace(&head, &client_info),
            next: "direct response".to_owned(),
            epoch: storage.cache.epoch().0,
            isolated: self.is_isolated(),
            variants: Vec::new(),
            uncacheable: None,
            not_stored: Vec::new(),
        };
        why.route.origin.as_ref()?;
        let Prepared::Errand(request) = table.prepare(head, &client_info) else { return Some(why) };
        let variants = storage.cache.entry(&request.key).map(|cached| cached.variants).unwrap_or_default();
        let view = RequestView { method: &request.head.method, target: &request.target, fields: &request.head.headers };
        let usable = variants.iter().filter(|variant| !request.is_kept_apart(&variant.fields, &variant.stored));
        why.next = match choose(&view, &usable.map(|variant| candidate(variant)).collect::<Vec<_>>(), now, &request.policy.freshness) {
            _ if !request.uses_cache => "forwarded to the origin: bypass".to_owned(),
            Choice::Reuse { refresh: false, .. } => "hit".to_owned(),
            Choice::Reuse { refresh: true, .. } => "stale, refreshed in the background".to_owned(),
            Choice::Validate { reason, .. } => format!("revalidated with the origin: {}", reason.fwd()),
            Choice::Fetch(reason) => format!("forwarded to the origin: {}", reason.fwd()),
            Choice::OnlyIfCached => "refused: only-if-cached".to_owned(),
        };
        why.variants = variants.iter().map(|object| WhyVariant::of(object, now)).collect();
        why.uncacheable = storage
            .cache
            .marker(&uncacheable_key(&request.key, is_personal(view.fields, &request.policy.freshness)), now)
            .map(|marker| WhyNotStored::of(marker.reason, now, marker.until));
        why.not_stored = storage.not_stored.of(request.key.hash).map(|(reason, at)| WhyNotStored::of(reason, at, now)).collect();
        Some(why)
    }
}

/// Builds a GET for `target` in the form that a listener would deliver.
pub(super) fn get(target: &Uri, headers: &HeaderMap) -> Option<Parts> {
    if headers.len() > crate::front::FrontLimits::HEADERS_MAX {
        return None;
    }
    let mut head = Request::get(target.path_and_query()?.as_str()).body(()).ok()?.into_parts().0;
    head.headers = headers.clone();
    head.headers.try_insert(HOST, HeaderValue::from_str(target.authority()?.as_str()).ok()?).ok()?;
    Some(head)
}

impl WhyVariant {
    fn of(object: &Object, now: WallMicros) -> Self {
        let selected_by =
            object.asked_fields.iter().map(|(name, value)| format!("{name}: {}", shown_value(name.as_str(), value.as_bytes())));
        Self {
            status: object.status.as_u16(),
            bytes: object.body.length,
            is_sliced: matches!(object.body.content, Content::Slices(_)),
            selected_by: selected_by.collect(),
            age_s: object.stored.age(now).as_secs(),
            ttl_s: ttl(&object.stored, now),
            epoch: object.epoch.0,
        }
    }
}

impl WhyNotStored {
    fn of(reason: NotStored, from: WallMicros, to: WallMicros) -> Self {
        Self { reason: reason.as_str(), seconds: Duration::from_micros(to.0.saturating_sub(from.0)).as_secs() }
    }
}

/// How many keys have their reasons recorded. Two that share a slot displace each other.
const SLOTS: usize = 4096;
/// How many reasons are kept per key.
const REASONS: usize = 3;

/// The latest reasons why responses were not stored, for recently requested keys.
pub(super) struct NotStoredLog(Vec<Mutex<NotStoredReasons>>);

#[derive(Debug, Clone, Copy, Default)]
struct NotStoredReasons {
    hash: u128,
    reasons: [Option<(NotStored, WallMicros)>; REASONS],
}

impl Default for NotStoredLog {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl NotStoredLog {
    /// Records a reason.
    pub(super) fn record(&self, hash: u128, reason: NotStored, now: WallMicros) {
        let mut slot = lock(self.slot(hash));
        if slot.hash != hash {
            *slot = NotStoredReasons { hash, reasons: [None; REASONS] };
        }
        slot.reasons.rotate_right(1);
        slot.reasons[0] = Some((reason, now));
    }

    /// A key's reasons with their times, newest first.
    fn of(&self, hash: u128) -> impl Iterator<Item = (NotStored, WallMicros)> + use<> {
        let slot = *lock(self.slot(hash));
        slot.reasons.into_iter().flatten().filter(move |_| slot.hash == hash)
    }

    fn slot(&self, hash: u128) -> &Mutex<NotStoredReasons> {
        &self.0[hash as usize % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_reasons_of_a_key_are_kept_newest_first() {
        let refused = NotStoredLog::default();
        for (at, reason) in [NotStored::Private, NotStored::SetCookie, NotStored::TooLarge, NotStored::NoStore].into_iter().enumerate() {
            refused.record(7, reason, WallMicros(at as u64));
        }
        let reasons: Vec<_> = refused.of(7).collect();
        assert_eq!(
            reasons,
            [(NotStored::NoStore, WallMicros(3)), (NotStored::TooLarge, WallMicros(2)), (NotStored::SetCookie, WallMicros(1))]
        );
        assert_eq!(refused.of(8).count(), 0);
        refused.record(7 + SLOTS as u128, NotStored::Private, WallMicros(9));
        assert_eq!(refused.of(7).count(), 0, "another key has taken its slot");
    }
}
