//! How a response came about, and the `Cache-Status` header that reports it (RFC 9211).

use std::fmt::Write;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_freshness::{ForwardReason, NotStored, Stored};
use isochrone_ident::WallMicros;

use super::home::HOME_SCHEME;
use super::outcome::CacheResult;
use crate::cluster::wire::HomeCopy;
use crate::upstream::Try;

const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// What the phases record about a response.
#[derive(Debug, Clone)]
pub(super) struct CacheStatus {
    pub(super) result: CacheResult,
    /// Why the request went upstream.
    pub(super) forwarded: Option<ForwardReason>,
    /// The upstream status, if the client gets another one.
    pub(super) origin_status: Option<StatusCode>,
    /// The seconds for which it is still fresh; negative if it is stale.
    pub(super) ttl: Option<i64>,
    /// Whether it passed the checks for storing. The cache may still have refused it.
    pub(super) is_storable: bool,
    pub(super) is_stored: bool,
    pub(super) not_stored: Option<NotStored>,
    /// Whether it is the response to another client's request.
    pub(super) is_collapsed: bool,
    /// A token from the list in docs/proxy-diagnosis.md.
    pub(super) detail: Option<&'static str>,
    /// Headers for this client alone, which are added to the shared ones.
    pub(super) own_headers: HeaderMap,
    /// The attempts to reach an upstream.
    pub(super) tries: Vec<Try>,
    /// What another daemon needs to store it.
    pub(super) copy: Option<Box<HomeCopy>>,
}

impl CacheStatus {
    pub(super) fn of(result: CacheResult) -> Self {
        Self {
            result,
            forwarded: None,
            origin_status: None,
            ttl: None,
            is_storable: false,
            is_stored: false,
            not_stored: None,
            is_collapsed: false,
            detail: None,
            own_headers: HeaderMap::new(),
            tries: Vec::new(),
            copy: None,
        }
    }

    /// For a request that went upstream.
    pub(super) fn forwarded(result: CacheResult, reason: ForwardReason) -> Self {
        Self { forwarded: Some(reason), ..Self::of(result) }
    }

    /// For a response that was offered to the cache.
    pub(super) fn with_store_result(self, result: Result<(), NotStored>) -> Self {
        Self { is_storable: true, is_stored: result.is_ok(), not_stored: result.err(), ..self }
    }

    /// Appends this cache's entry, after those of the caches that the response has passed.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        let text = HeaderValue::try_from(self.cache_status()).expect("fixed tokens and numbers are ASCII");
        headers.append(CACHE_STATUS, text);
    }

    fn cache_status(&self) -> String {
        let mut text = String::with_capacity(96);
        text.push_str("isochrone");
        match self.forwarded {
            None if self.result == CacheResult::Daemon => {}
            None => text.push_str("; hit"),
            Some(reason) => {
                text.push_str("; fwd=");
                text.push_str(reason.fwd());
            }
        }
        if let Some(status) = self.origin_status {
            write!(text, "; fwd-status={}", status.as_u16()).expect("writing to a string cannot fail");
        }
        if let Some(ttl) = self.ttl {
            write!(text, "; ttl={ttl}").expect("writing to a string cannot fail");
        }
        if self.is_stored {
            text.push_str("; stored");
        }
        if self.is_collapsed {
            text.push_str("; collapsed");
        }
        let detail = self.detail.or_else(|| self.not_stored.map(NotStored::as_str)).or_else(|| self.forwarded?.detail());
        let is_from_home = self.tries.last().is_some_and(|last| last.upstream.starts_with(HOME_SCHEME));
        if let Some(detail) = detail.or(is_from_home.then_some("home")) {
            text.push_str("; detail=");
            text.push_str(detail);
        }
        text
    }
}

/// The seconds for which a response is still fresh; negative if it is stale.
pub(super) fn ttl(stored: &Stored, now: WallMicros) -> i64 {
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    seconds(stored.lifetime) - seconds(stored.age(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_says_where_a_response_came_from_and_why() {
        let hit = CacheStatus { ttl: Some(30), ..CacheStatus::of(CacheResult::Hit) };
        assert_eq!(hit.cache_status(), "isochrone; hit; ttl=30");

        let stale = CacheStatus { ttl: Some(-5), detail: Some("updating"), ..CacheStatus::of(CacheResult::Updating) };
        assert_eq!(stale.cache_status(), "isochrone; hit; ttl=-5; detail=updating");

        let miss = CacheStatus { is_stored: true, is_collapsed: true, ..CacheStatus::forwarded(CacheResult::Miss, ForwardReason::Purged) };
        assert_eq!(miss.cache_status(), "isochrone; fwd=uri-miss; stored; collapsed; detail=purged");

        let private =
            CacheStatus { not_stored: Some(NotStored::SetCookie), ..CacheStatus::forwarded(CacheResult::Miss, ForwardReason::UriMiss) };
        assert_eq!(private.cache_status(), "isochrone; fwd=uri-miss; detail=set-cookie");

        let validated = CacheStatus {
            origin_status: Some(StatusCode::NOT_MODIFIED),
            is_stored: true,
            ..CacheStatus::forwarded(CacheResult::Revalidated, ForwardReason::Stale)
        };
        assert_eq!(validated.cache_status(), "isochrone; fwd=stale; fwd-status=304; stored");
    }

    #[test]
    fn it_follows_the_entries_of_upstream_caches() {
        let mut headers = HeaderMap::new();
        headers.insert(CACHE_STATUS, HeaderValue::from_static("origin; hit"));
        CacheStatus::of(CacheResult::Hit).write(&mut headers);
        assert_eq!(headers.get_all(CACHE_STATUS).iter().collect::<Vec<_>>(), ["origin; hit", "isochrone; hit"]);
    }
}
