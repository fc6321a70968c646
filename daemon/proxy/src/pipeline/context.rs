//! A routed request plus the client state needed to fetch it upstream.

use std::ops::Range;
use std::sync::Arc;

use http::header::{AUTHORIZATION, COOKIE, IF_MATCH, IF_UNMODIFIED_SINCE, RANGE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use isochrone_freshness::internal::Sharing;
use isochrone_freshness::{
    ClientDirectives, FreshnessOptions, NotStored, RequestView, ResponseView, Stored, is_personal, may_share, storing,
};

use super::lookup::candidate;
use crate::cache::Object;
use crate::client_info::{Interim, NoInterim};
use crate::planted::PlantedBug;
use crate::route::{CacheKey, Headers, RoutedRequest};
use crate::upstream::Sending;

pub(super) fn is_condition_or_range(name: &HeaderName) -> bool {
    matches!(name.as_str(), "if-match" | "if-none-match" | "if-modified-since" | "if-unmodified-since" | "if-range" | "range")
}

/// A request's role between daemons. All false for a client's request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClusterRole {
    /// It is another daemon's miss. That daemon stores the response and prepares it for its client.
    pub(super) is_for_peer: bool,
    /// That daemon has an entry that is about to expire, and wants a newer one.
    pub(super) is_refresh: bool,
    /// It comes from `warm`. It goes to its home daemon however far that is, and a full cache admits its response.
    pub(super) is_warming: bool,
}

/// Shared by a request and its fetch, which may outlive it.
pub(super) struct FetchContext {
    pub(super) request: Box<RoutedRequest>,
    /// The request's headers without conditions and ranges; `None` if it has none.
    unconditional: Option<HeaderMap>,
    pub(super) role: ClusterRole,
    interim: Arc<dyn Interim>,
}

impl FetchContext {
    pub(super) fn for_client(request: Box<RoutedRequest>, interim: Arc<dyn Interim>) -> Arc<Self> {
        Self::new(request, interim, ClusterRole::default())
    }

    pub(super) fn new(request: Box<RoutedRequest>, interim: Arc<dyn Interim>, role: ClusterRole) -> Arc<Self> {
        let conditions = || request.head.headers.keys().filter(|name| request.uses_cache && is_condition_or_range(name));
        let unconditional = conditions().next().map(|_| {
            let mut headers = request.head.headers.clone();
            conditions().for_each(|name| drop(headers.remove(name)));
            headers
        });
        Arc::new(Self { request, unconditional, role, interim })
    }

    pub(super) fn key(&self) -> &CacheKey {
        &self.request.key
    }

    pub(super) fn options(&self) -> &FreshnessOptions {
        &self.request.policy.freshness
    }

    /// The headers of a request for the whole response. `Vary` is compared against these.
    pub(super) fn whole_headers(&self) -> &HeaderMap {
        self.unconditional.as_ref().unwrap_or(&self.request.head.headers)
    }

    /// The client's request, for the freshness crate.
    pub(super) fn request_view(&self) -> RequestView<'_> {
        RequestView { method: &self.request.head.method, target: &self.request.target, fields: &self.request.head.headers }
    }

    /// A GET for the whole response, for the freshness crate.
    pub(super) fn whole_request_view(&self) -> RequestView<'_> {
        RequestView { method: &Method::GET, target: &self.request.target, fields: self.whole_headers() }
    }

    /// An upstream GET with these conditions or ranges in place of the client's.
    pub(super) fn upstream_get(&self, conditions: HeaderMap) -> Parts {
        let mut head = self.request.head.clone();
        head.method = Method::GET;
        if let Some(headers) = &self.unconditional {
            head.headers.clone_from(headers);
        }
        head.headers.extend(conditions);
        head
    }

    /// Whether its response is stored at the first request, even in a full cache.
    pub(super) fn skips_admission(&self) -> bool {
        self.role.is_warming && !PlantedBug::WarmingNotAdmitted.is_planted()
    }

    pub(super) fn is_head(&self) -> bool {
        self.request.head.method == Method::HEAD
    }

    /// The client's `Range`.
    pub(super) fn range(&self) -> Option<&HeaderValue> {
        self.unconditional.as_ref().and_then(|_| self.request.head.headers.get(RANGE))
    }

    /// Whether it has `If-Match` or `If-Unmodified-Since`, which only an origin evaluates (RFC 9111 section 4.3.2).
    pub(super) fn has_preconditions(&self) -> bool {
        let headers = &self.request.head.headers;
        self.unconditional.is_some() && (headers.contains_key(IF_MATCH) || headers.contains_key(IF_UNMODIFIED_SINCE))
    }

    /// Whether the profile lets it share only responses with an explicit lifetime.
    pub(super) fn is_personal(&self) -> bool {
        is_personal(&self.request.head.headers, self.options())
    }

    /// Whether a response is known to be shared between clients (I1).
    pub(super) fn is_shared(&self, headers: &HeaderMap, stored: &Stored) -> bool {
        Sharing::of(headers, stored, self.options()).is_shared()
    }

    /// Whether this request may use a response that another one has fetched.
    pub(super) fn may_use(&self, entry: &Object) -> bool {
        may_share(self.whole_headers(), &candidate(entry), self.options()) && !self.request.is_kept_apart(&entry.fields, &entry.stored)
    }

    /// Whether it has cookies or credentials, in any profile.
    pub(super) fn has_identity(&self) -> bool {
        self.request.head.headers.contains_key(COOKIE) || self.request.head.headers.contains_key(AUTHORIZATION)
    }

    /// Whether the client forbids storing its response. That says nothing about other clients' responses.
    pub(super) fn forbids_storing(&self) -> bool {
        let mut directives = Headers::Map(&self.request.head.headers).members("cache-control");
        let is_no_store = |directive: &str| directive.split('=').next().is_some_and(|name| name.trim().eq_ignore_ascii_case("no-store"));
        self.options().client_directives == ClientDirectives::Honour && directives.any(is_no_store)
    }

    /// Whether more bytes of a shared file may be taken from this response. Origins often leave the lifetime out of a 206, so only what forbids
    /// sharing counts.
    pub(super) fn may_share_part(&self, response: &ResponseView<'_>) -> bool {
        let headers = HeaderMap::new();
        !matches!(
            storing(&RequestView { fields: &headers, ..self.whole_request_view() }, response, self.options()),
            Err(NotStored::Private | NotStored::NoStore)
        )
    }

    /// For a request whose interim responses go to the client.
    pub(super) fn sending(&self) -> Sending {
        Sending { client: self.request.client, interim: self.interim.clone() }
    }

    /// For a background or follow-up request, whose interim responses are dropped.
    pub(super) fn sending_without_interim(&self) -> Sending {
        Sending { client: self.request.client, interim: Arc::new(NoInterim) }
    }
}

/// A `Range` header for these bytes. An end of `u64::MAX` is open.
pub(super) fn range_header(bytes: &Range<u64>) -> HeaderMap {
    let last = if bytes.end == u64::MAX { String::new() } else { bytes.end.saturating_sub(1).to_string() };
    HeaderMap::from_iter([(RANGE, HeaderValue::try_from(format!("bytes={}-{last}", bytes.start)).expect("digits and signs"))])
}
