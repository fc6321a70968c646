//! A routed request, and the changes that its route makes to the response.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{
    ACCEPT_ENCODING, AGE, AUTHORIZATION, CACHE_CONTROL, CONTENT_LOCATION, COOKIE, EXPIRES, HeaderMap, HeaderName, HeaderValue, LOCATION,
    RANGE, SET_COOKIE, UPGRADE, VARY,
};
use http::request::Parts;
use http::{Method, Response, StatusCode, Uri, response};
use isochrone_freshness::internal::{Sharing, is_for_one_client};
use isochrone_freshness::{NotStored, Stored, allow_stale_despite_s_maxage, remove_hop_by_hop};

use super::backend::Backend;
use super::cache_key::with_query;
use super::client::OwnMark;
use super::client_headers::{make_private, remove_targeted_headers};
use super::compiled::{CompiledRoute, EsiSettings};
use super::cookies::has_application_cookie;
use super::head::Headers;
use super::headers::set_upgrade;
use super::host::RequestHost;
use super::query::decoded_name;
use super::refusal::fixed_response;
use super::target::TargetPath;
use super::url_parts::UrlParts;
use super::{AccessInput, AccessRule, CacheKey, ClientHeaders, ErrorFormat, Identity, Origin, Policy, RequestHead, RequestId};
use crate::body::ResponseBody;
use crate::cache::{AcceptedEncodings, vary_by_encoding};

/// The `Cache-Control` of `cache.browsers = "no-store"`.
pub(crate) const BROWSER_NO_STORE: &str = "no-store, no-cache, must-revalidate, max-age=0";

/// Whether and how a request asks for a protocol upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Upgrade {
    /// No upgrade.
    #[default]
    None,
    /// `Upgrade` over HTTP/1.1. The client expects a 101.
    Http1,
    /// Extended CONNECT over HTTP/2 or 3 (RFC 8441). It arrives here, and goes to the origin, as the equivalent HTTP/1.1 GET with
    /// `Upgrade`.
    ExtendedConnect,
}

/// A request that will be served from the cache or by its origin.
#[derive(Debug, Clone)]
pub struct RoutedRequest {
    /// The site that it is for.
    pub origin: Arc<Origin>,
    /// The index of the matching rule.
    pub rule: Option<usize>,
    /// The effective settings.
    pub policy: Arc<Policy>,
    /// False if the rule, a cookie, credentials or an upgrade bypass the cache. Nothing is looked up or stored then, but an unsafe method
    /// still invalidates the cache entry.
    pub uses_cache: bool,
    /// The cache key.
    pub key: CacheKey,
    /// The public target, as an absolute URI.
    pub target: Uri,
    /// The client's address, seen through trusted proxies.
    pub client: IpAddr,
    /// The requested upgrade. An upgrade never uses the cache.
    pub upgrade: Upgrade,
    /// Whether every GET and HEAD with the same raw `Host` and target, and the same use of TLS, has the same route and key regardless of
    /// its other headers. Always false for upgrades and behind a trusted proxy.
    pub is_by_target: bool,
    /// The client's `Accept-Encoding`, all lines joined. The one in `head` is for the origin.
    ///
    /// If the proxy compresses responses itself, it requests `identity`, stores one response and derives each encoding from it once.
    /// Otherwise the origin gets the client's value.
    pub accept_encoding: Option<HeaderValue>,
    /// The upstream request: target, `Host` and headers. Hop-by-hop headers and anything that the key excludes have been removed. `Vary` is
    /// matched against these headers.
    pub head: Parts,
    /// `If-None-Match` as the client sent it, if the ETags of compressed copies in it were changed back for the origin.
    pub(crate) client_etags: Option<HeaderValue>,
    pub(super) client_headers: ClientHeaders,
    /// `Set-Cookie` lines from the access phase, for this client alone.
    pub(crate) client_cookies: Vec<HeaderValue>,
    pub(super) settings: Arc<CompiledRoute>,
    /// The port that the client specified.
    pub(super) port: Option<u16>,
    pub(super) mark: Arc<OwnMark>,
}

impl RoutedRequest {
    pub(crate) fn access(&self) -> Option<&AccessRule> {
        self.settings.access.as_deref()
    }

    pub(crate) fn access_input<'a>(&'a self, head: &'a RequestHead<'a>) -> AccessInput<'a> {
        let (target, is_https) =
            (self.target.path_and_query().map_or("/", |target| target.as_str()), self.target.scheme_str() == Some("https"));
        AccessInput { head, host: &self.key.host, port: self.port, target, is_https, client: self.client }
    }

    /// Adds an admitted client's identity to the key and to the upstream request.
    pub(crate) fn add_identity(&mut self, identity: &Identity) {
        identity.add_to(&mut self.key);
        for (name, value) in &identity.headers {
            self.head.headers.insert(name, value.clone());
        }
    }

    pub(crate) fn backend(&self) -> &Backend {
        self.origin.backends.of(self.rule)
    }

    /// Whether there is neither an upstream nor a fixed response for it.
    pub(crate) fn lacks_upstream(&self) -> bool {
        self.backend().pool.upstreams.is_empty() && self.settings.respond.is_none()
    }

    pub(crate) fn request_id(&self) -> Option<RequestId> {
        self.client_headers.request_id()
    }

    pub(crate) fn body_bytes_max(&self) -> Option<u64> {
        self.settings.body_bytes_max
    }

    /// The response of a route with `respond_body`, which takes the place of the origin's.
    pub(crate) fn fixed_response(&self) -> Option<Response<ResponseBody>> {
        let (mut head, body) = fixed_response(self.settings.respond?, self.settings.respond_body.as_ref()?).into_parts();
        self.finish(&mut head);
        Some(Response::from_parts(head, body))
    }

    /// Applies `cache.ignore_vary`. Clients still get `Vary` as the origin sent it.
    pub(crate) fn ignore_vary(&self, stored: &mut Stored) {
        stored.vary.retain(|name| !self.settings.ignored_vary.contains(name));
    }

    /// Whether large files are fetched and stored in slices.
    pub(crate) fn uses_slices(&self) -> bool {
        self.settings.uses_slices
    }

    pub(crate) fn accepted_encodings(&self) -> AcceptedEncodings {
        self.accept_encoding.as_ref().map(|value| AcceptedEncodings::parse(value.as_bytes())).unwrap_or_default()
    }

    /// Requests the origin's own compression instead of `identity`. Ranges refer to the uncompressed body.
    pub(crate) fn request_origin_encoding(&mut self) {
        if let Some(encodings) = self.settings.origin_encodings(self.accepted_encodings())
            && !self.head.headers.contains_key(RANGE)
        {
            self.head.headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(encodings));
        }
    }

    fn requests_origin_encoding(&self) -> bool {
        let Some(sent) = self.head.headers.get(ACCEPT_ENCODING) else { return false };
        self.uses_cache && sent != "identity" && self.settings.origin_encodings(self.accepted_encodings()).is_some()
    }

    /// How long a fetch may take until its response headers, with all its tries.
    pub(crate) fn fetch_timeout(&self) -> Duration {
        let transfer = &self.backend().pool.transfer;
        (transfer.connect_timeout + transfer.first_byte_timeout) * transfer.tries.max(1)
    }

    /// `cache.lock_timeout`.
    pub(crate) fn lock_timeout(&self) -> Option<Duration> {
        self.settings.lock_timeout
    }

    /// Whether the origin may handle it for one user: it has credentials, a cookie that is not for analytics, or an unknown header.
    pub(crate) fn may_name_user(&self) -> bool {
        let headers = &self.head.headers;
        headers.contains_key(AUTHORIZATION) || has_application_cookie(headers) || self.unknown_header(&[]).is_some()
    }

    pub(crate) fn variants_max(&self) -> Option<usize> {
        self.settings.variants_max
    }

    pub(crate) fn esi(&self) -> Option<EsiSettings> {
        self.settings.esi
    }

    /// Checks a response, or a 304, against the route's own conditions for storing.
    pub(crate) fn check_storing(&self, status: StatusCode, response: &HeaderMap) -> Result<(), NotStored> {
        if self.settings.recipe.cookies.changes_key(&self.head.headers, response) {
            return Err(NotStored::SetCookie);
        }
        self.settings.guards.check(&self.head.headers, status, response)
    }

    /// A header of the upstream request that may name a user, and that neither the cache key nor `vary` covers.
    pub(crate) fn unknown_header(&self, vary: &[HeaderName]) -> Option<&HeaderName> {
        self.head.headers.keys().find(|name| self.origin.is_unknown_header(&self.settings, name.as_str()) && !vary.contains(name))
    }

    /// Whether this request must neither store nor use a response, because it may be personalised by an unknown header (I1).
    pub(crate) fn is_kept_apart(&self, headers: &HeaderMap, stored: &Stored) -> bool {
        let options = &self.policy.freshness;
        options.is_safe() && self.unknown_header(&stored.vary).is_some() && !Sharing::of(headers, stored, options).is_declared()
    }

    /// Applies `stale.despite_s_maxage` to a response with these headers.
    pub(crate) fn extend_stale_windows(&self, stored: &mut Stored, headers: &HeaderMap) {
        if self.settings.is_stale_despite_s_maxage {
            allow_stale_despite_s_maxage(stored, headers, &self.policy.freshness);
        }
    }

    /// The `Accept-Encoding` for a response that only this client gets: the client's own, unless the route sets or removes it, or
    /// processes ESI.
    pub(crate) fn client_accept_encoding(&self) -> Option<&HeaderValue> {
        if self.esi().is_some() {
            return self.head.headers.get(ACCEPT_ENCODING);
        }
        let by_route = self.settings.request_headers.iter().find(|(name, _)| name == ACCEPT_ENCODING);
        by_route.map_or(self.accept_encoding.as_ref(), |(_, value)| value.as_ref())
    }

    /// Whether `key.scheme = true` is set.
    pub(crate) fn names_scheme(&self) -> bool {
        self.settings.recipe.scheme == Some(true)
    }

    /// Forwards the client's `Accept-Encoding` to the origin. Used for responses that are known to be uncacheable, which no other client
    /// gets.
    pub fn pass_accept_encoding(&mut self) {
        match self.accept_encoding.clone() {
            Some(value) => self.head.headers.insert(ACCEPT_ENCODING, value),
            None => self.head.headers.remove(ACCEPT_ENCODING),
        };
    }

    /// Adapts an origin's response to the public site, once, before it is stored. Removes hop-by-hop headers, adds `Via`, and rewrites
    /// `Location` and cookies to public paths.
    ///
    /// A redirect to the same cache key, with another scheme or spelling, becomes `private`. If it were cached, clients that are already at
    /// its target would loop.
    pub fn receive(&self, response: &mut response::Parts) {
        let protocol = (response.status == StatusCode::SWITCHING_PROTOCOLS).then(|| response.headers.get(UPGRADE).cloned()).flatten();
        let headers = &mut response.headers;
        remove_hop_by_hop(headers);
        if let Some(protocol) = protocol {
            set_upgrade(headers, protocol);
        }
        self.mark.sign(headers, response.version);
        // Other clients may be unable to read this variant. A 304 without `Vary` leaves the stored one as it is.
        if self.requests_origin_encoding() && (response.status != StatusCode::NOT_MODIFIED || headers.contains_key(VARY)) {
            vary_by_encoding(headers);
        }
        if !headers.keys().any(|name| name == LOCATION || name == CONTENT_LOCATION || name == SET_COOKIE) {
            return;
        }
        if self.settings.maps_urls {
            self.map_urls(headers);
        }
        if response.status.is_redirection() && self.redirects_to_itself(headers) {
            remove_targeted_headers(headers);
            headers.append(CACHE_CONTROL, HeaderValue::from_static("private"));
        }
    }

    fn map_urls(&self, headers: &mut HeaderMap) {
        let own = &RequestHost { name: self.key.host.clone(), port: self.port };
        for name in [LOCATION, CONTENT_LOCATION] {
            let to_public = |text: &str| self.settings.paths.location(text, own, &self.backend().inner);
            if let Some(public) = headers.get(&name).and_then(|value| edit_text(value, to_public)) {
                headers.insert(name, public);
            }
        }
        if let http::header::Entry::Occupied(mut cookies) = headers.entry(SET_COOKIE) {
            for cookie in cookies.iter_mut() {
                if let Some(public) = edit_text(cookie, |text| self.settings.paths.cookie(text, own, &self.backend().inner)) {
                    *cookie = public;
                }
            }
        }
    }

    /// Whether `Location` has the request's own key.
    fn redirects_to_itself(&self, headers: &HeaderMap) -> bool {
        let Some(location) = headers.get(LOCATION).and_then(|value| str::from_utf8(value.as_bytes()).ok()) else { return false };
        let url = UrlParts::parse(location);
        if url.authority.is_some() && url.host().is_none_or(|host| host.name != self.key.host) {
            return false;
        }
        let query = url.query.unwrap_or_default();
        TargetPath::parse(url.path)
            .is_ok_and(|path| *with_query(&path.text, &self.settings.recipe.query.choose(query).key) == *self.key.path)
    }

    /// Prepares a response for the client each time it is served, after `Age` is set. Removes tags and cache-only headers, and applies the
    /// route's headers. The stored headers stay as the origin sent them, so that a 304 can update them.
    pub fn finish(&self, response: &mut response::Parts) {
        self.finish_shared(response, "");
    }

    /// [`RoutedRequest::finish`] with a value for `{cache_status}`.
    pub(crate) fn finish_shared(&self, response: &mut response::Parts, cache_status: &str) {
        let headers = &mut response.headers;
        while let Some(name) = headers.keys().find(|name| self.policy.is_for_caches(name.as_str())).cloned() {
            headers.remove(name);
        }
        self.apply_browser_ttl(response);
        self.apply_browser_no_store(&mut response.headers);
        self.restore_parameters(response);
        self.client_headers.apply(&mut response.headers);
        for cookie in &self.client_cookies {
            response.headers.append(SET_COOKIE, cookie.clone());
        }
        self.client_headers.apply_settings(&self.policy, &mut response.headers, cache_status);
        self.client_headers.protect(&mut response.headers);
    }

    /// The same for a response that this cache does not share. If it may be personal, no setting opens it to outer caches.
    pub(crate) fn finish_unshared(&self, response: &mut response::Parts, cache_status: &str) {
        let is_private = || {
            let is_identified =
                [COOKIE, AUTHORIZATION].iter().any(|name| self.head.headers.contains_key(name)) || self.unknown_header(&[]).is_some();
            is_for_one_client(&response.headers, is_identified)
        };
        let must_stay_private = self.policy.changes_caching_headers() && is_private();
        self.finish_shared(response, cache_status);
        if must_stay_private {
            make_private(&mut response.headers);
        }
    }

    fn apply_browser_no_store(&self, headers: &mut HeaderMap) {
        let is_private = || Headers::Map(headers).members("cache-control").any(|directive| directive.eq_ignore_ascii_case("private"));
        if self.settings.is_browser_no_store && !is_private() {
            headers.insert(CACHE_CONTROL, HeaderValue::from_static(BROWSER_NO_STORE));
            headers.remove(EXPIRES);
        }
    }

    /// Adds the parameters that the origin did not get to a redirect within the site, so that scripts on the next page still find them.
    fn restore_parameters(&self, response: &mut response::Parts) {
        if !response.status.is_redirection() || !self.uses_cache || !matches!(self.head.method, Method::GET | Method::HEAD) {
            return;
        }
        let restore = |location: &str| {
            let url = UrlParts::parse(location);
            let page = UrlParts { query: None, fragment: None, ..url }.to_string();
            let target = isochrone_freshness::resolve_reference(&self.target, page.as_bytes())?;
            target.host().filter(|host| self.is_own_host(host))?;
            let query = url.query.filter(|query| !query.is_empty());
            let present: BTreeSet<_> = query.unwrap_or_default().split('&').map(decoded_name).collect();
            let lost = self.settings.recipe.query.for_scripts(self.target.query()?);
            let lost: Vec<_> = lost.filter(|parameter| !present.contains(&decoded_name(parameter))).collect();
            if lost.is_empty() {
                return None;
            }
            let parameters: Vec<_> = query.into_iter().chain(lost).collect();
            Some(UrlParts { query: Some(&parameters.join("&")), ..url }.to_string())
        };
        let location = response.headers.get(LOCATION).and_then(|location| restore(str::from_utf8(location.as_bytes()).ok()?));
        if let Some(location) = location.and_then(|location| HeaderValue::from_bytes(location.as_bytes()).ok()) {
            response.headers.insert(LOCATION, location);
        }
    }

    /// Whether a host is the request's own, or one that its site lists. The catch-all `*` lists none.
    pub(crate) fn is_own_host(&self, host: &str) -> bool {
        let Some(RequestHost { name, .. }) = RequestHost::parse(host.as_bytes()) else { return false };
        let lists = |pattern: &String| match pattern.strip_prefix('*') {
            Some(domain) => !domain.is_empty() && name.ends_with(domain),
            None => **pattern == *name,
        };
        name == self.key.host || self.origin.site.hosts.iter().any(lists)
    }

    /// Applies the route's browser lifetime, unless the response must not be cached. `Age` is added to it, because browsers subtract it.
    fn apply_browser_ttl(&self, response: &mut response::Parts) {
        let Some(ttl) = self.policy.browser_ttl else { return };
        let is_kept = response.status.is_success() || response.status.is_redirection();
        let is_forbidden = response.headers.get_all(CACHE_CONTROL).iter().any(|line| forbids_browser_ttl(line.as_bytes()));
        if !is_kept || is_forbidden || !self.uses_cache {
            return;
        }
        let age = response.headers.get(AGE).and_then(|age| age.to_str().ok()?.parse::<u64>().ok()).unwrap_or_default();
        let value = HeaderValue::from_str(&format!("max-age={}", ttl.as_secs().saturating_add(age))).expect("a number is ASCII");
        response.headers.insert(CACHE_CONTROL, value);
        response.headers.remove(EXPIRES);
    }

    /// Builds an error response: the site's own page for `status`, or a JSON problem. Clients see `detail`, so it must name nothing
    /// internal.
    #[must_use]
    pub fn fail(&self, status: StatusCode, detail: &str) -> Response<ResponseBody> {
        let mut response = self.origin.fail(status, detail, ErrorFormat::of(Headers::Map(&self.head.headers)));
        self.client_headers.apply(response.headers_mut());
        for cookie in &self.client_cookies {
            response.headers_mut().append(SET_COOKIE, cookie.clone());
        }
        self.client_headers.apply_settings(&self.policy, response.headers_mut(), "");
        // An error is never cacheable, whatever headers the route sets.
        remove_targeted_headers(response.headers_mut());
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

/// Whether a `Cache-Control` line restricts caching, so that `cache.browser_ttl` must not replace it.
pub(crate) fn forbids_browser_ttl(line: &[u8]) -> bool {
    let mut words = line.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'-');
    words.any(|word| ["no-store", "no-cache", "private"].iter().any(|directive| word.eq_ignore_ascii_case(directive.as_bytes())))
}

/// Edits a header value as text. Each byte is one character, so values that are not ASCII keep their bytes.
fn edit_text(value: &HeaderValue, edit: impl FnOnce(&str) -> Option<String>) -> Option<HeaderValue> {
    let edited = edit(&value.as_bytes().iter().copied().map(char::from).collect::<String>())?;
    HeaderValue::from_bytes(&edited.chars().map(|c| u8::try_from(c).ok()).collect::<Option<Vec<u8>>>()?).ok()
}
