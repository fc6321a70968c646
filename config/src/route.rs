//! The settings for request handling, which a site has and a rule overrides.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{AccessSpec, CorsSpec};
use crate::origin::{CacheKeySpec, HealthSpec, RateLimitSpec, SetCookieSpec, UpstreamSpec};
use crate::units::ByteSize;

/// Settings for request handling. In a rule, `None` inherits the origin's setting. In an origin, it means the default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RouteSettings {
    /// Whether responses are cached.
    pub cache: Option<bool>,
    /// Overrides the freshness lifetime that the origin sends.
    pub ttl: Option<Duration>,
    /// Lifetime overrides by status code.
    pub ttl_status: BTreeMap<u16, Duration>,
    /// The `max-age` sent to browsers.
    pub browser_ttl: Option<Duration>,
    /// The lifetime of responses for which the origin sends none.
    pub default_ttl: Option<Duration>,
    /// `pass`, `store` or `strip`.
    pub set_cookie: Option<SetCookieSpec>,
    /// Whether `Cache-Control` in requests is obeyed.
    pub client_directives: Option<bool>,
    /// How long a stale response may be served during revalidation.
    pub stale_while_revalidate: Option<Duration>,
    /// How long a stale response may be served instead of a 5xx.
    pub stale_if_error: Option<Duration>,
    /// How long a stale response may be served while the origin is unreachable.
    pub stale_on_disconnect: Option<Duration>,
    /// How long an uncacheable target is remembered as such.
    pub uncacheable_ttl: Option<Duration>,
    /// The maximum size of a stored response.
    pub object_bytes: Option<ByteSize>,
    /// The number of requests after which a response is stored.
    pub min_uses: Option<u32>,
    /// Whether requests with `Authorization` use the cache. `None`: only in the `rfc9111` profile, or if the header is in the key.
    pub cache_authorized: Option<bool>,
    /// Whether large files are fetched and stored in slices.
    pub slices: Option<bool>,
    /// Whether responses are compressed.
    pub compress: Option<bool>,
    /// Whether a miss goes to the key's home daemon in another region. `None`: only if that is faster than the origin.
    pub shield: Option<bool>,
    /// How many requests one client may send.
    pub rate_limit: Option<RateLimitSpec>,
    /// Which of scheme, query, cookies and headers are part of the cache key.
    pub key: CacheKeySpec,
    /// Requests with one of these cookies (globs) bypass the cache.
    pub bypass_cookies: Option<Vec<String>>,
    /// Removed from the front of the path.
    pub strip_prefix: Option<String>,
    /// The new path, with placeholders.
    pub rewrite: Option<String>,
    /// Redirects to this URL, with placeholders.
    pub redirect: Option<String>,
    /// The status of that redirect.
    pub redirect_status: Option<u16>,
    /// Responds with this status, without contacting the origin.
    pub respond: Option<u16>,
    /// Headers to set on requests to the origin. An empty value removes the header.
    pub request_headers: SecretHeaders,
    /// Headers to set on responses. An empty value removes the header.
    pub response_headers: BTreeMap<String, String>,
    /// `key.other_cookies`: whether the origin also gets the cookies that `key.cookies` does not name.
    pub forward_cookies: Option<bool>,
    /// `key.drop_cookies`: cookies (globs) that are removed from cacheable requests.
    pub drop_cookies: Option<Vec<String>>,
    /// `key.variant_query`: parameters (globs) that select a variant of a URL, and are purged with it.
    pub variant_query: Option<Vec<String>>,
    /// `cache.statuses`: the only status codes that are stored. Empty for no restriction.
    pub statuses: Option<Vec<u16>>,
    /// `cache.store_if`: headers, each with a pattern, that a stored response must all have.
    pub store_if: Option<BTreeMap<String, String>>,
    /// `cache.store_unless`: headers, each with a pattern, any of which prevents storing.
    pub store_unless: Option<BTreeMap<String, String>>,
    /// `cache.echoed_headers`: request headers that a stored response must repeat with the same value.
    pub echoed_headers: Option<Vec<String>>,
    /// `cache.browsers`: whether browsers are told not to store responses.
    pub browser_no_store: Option<bool>,
    /// `stale.despite_s_maxage`: whether the stale windows also apply to responses with `s-maxage`.
    pub stale_despite_s_maxage: Option<bool>,
    /// `esi.mode`.
    pub esi: Option<EsiMode>,
    /// `esi.timeout`: how long one include may take.
    pub esi_timeout: Option<Duration>,
    /// `esi.strict`: whether a failed include or an invalid tag fails the page.
    pub esi_strict: Option<bool>,
    /// `esi.max_includes`: the most includes of one page.
    pub esi_max_includes: Option<u32>,
    /// `cache.lock_timeout`: how long a request waits for the headers of another request's response.
    pub lock_timeout: Option<Duration>,
    /// `cache.max_variants`: the most variants under one cache key.
    pub max_variants: Option<u32>,
    /// `access`.
    pub access: Option<Arc<AccessSpec>>,
    /// `cors`.
    pub cors: Option<Arc<CorsSpec>>,
    /// The headers that `security_headers` stands for, with their names in lower case.
    pub security_headers: Option<Arc<BTreeMap<String, String>>>,
    /// The body for `respond`.
    pub respond_body: Option<String>,
    /// `request.body_bytes`: the largest request body. Zero for no limit.
    pub body_bytes: Option<ByteSize>,
    /// Whether requests appear in the access log.
    pub log: Option<bool>,
    /// `cache.ignore_vary`: request headers that select no variant, although `Vary` names them.
    pub ignore_vary: Option<Vec<String>>,
    /// `key.client_ip`: whether each client address has its own cache entries. `None`: if `{client_ip}` goes upstream.
    pub key_client_ip: Option<bool>,
    /// Where a rule's requests go. An origin has these settings in [`crate::Site`] instead.
    pub backend: BackendSettings,
}

/// A rule's own upstreams, `Host` and timeouts. `None` inherits the origin's setting.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct BackendSettings {
    /// `upstreams`.
    pub upstreams: Option<Vec<UpstreamSpec>>,
    /// `health`. A rule with `upstreams` does not inherit it.
    pub health: Option<HealthSpec>,
    /// `host`.
    pub host: Option<String>,
    /// `connect_timeout`.
    pub connect_timeout: Option<Duration>,
    /// `first_byte_timeout`.
    pub first_byte_timeout: Option<Duration>,
    /// `between_bytes_timeout`.
    pub between_bytes_timeout: Option<Duration>,
}

impl RouteSettings {
    /// These settings, overridden by those of a rule.
    #[must_use]
    pub fn overlay(&self, rule: &Self) -> Self {
        let base = self.clone();
        let rule = rule.clone();
        Self {
            cache: rule.cache.or(base.cache),
            ttl: rule.ttl.or(base.ttl),
            ttl_status: base.ttl_status.into_iter().chain(rule.ttl_status).collect(),
            browser_ttl: rule.browser_ttl.or(base.browser_ttl),
            default_ttl: rule.default_ttl.or(base.default_ttl),
            set_cookie: rule.set_cookie.or(base.set_cookie),
            client_directives: rule.client_directives.or(base.client_directives),
            stale_while_revalidate: rule.stale_while_revalidate.or(base.stale_while_revalidate),
            stale_if_error: rule.stale_if_error.or(base.stale_if_error),
            stale_on_disconnect: rule.stale_on_disconnect.or(base.stale_on_disconnect),
            uncacheable_ttl: rule.uncacheable_ttl.or(base.uncacheable_ttl),
            object_bytes: rule.object_bytes.or(base.object_bytes),
            min_uses: rule.min_uses.or(base.min_uses),
            cache_authorized: rule.cache_authorized.or(base.cache_authorized),
            slices: rule.slices.or(base.slices),
            compress: rule.compress.or(base.compress),
            shield: rule.shield.or(base.shield),
            rate_limit: rule.rate_limit.or(base.rate_limit),
            key: overlay_key(base.key, rule.key),
            bypass_cookies: rule.bypass_cookies.or(base.bypass_cookies),
            strip_prefix: rule.strip_prefix.or(base.strip_prefix),
            rewrite: rule.rewrite.or(base.rewrite),
            redirect: rule.redirect.or(base.redirect),
            redirect_status: rule.redirect_status.or(base.redirect_status),
            respond: rule.respond.or(base.respond),
            request_headers: SecretHeaders(overlay_headers(base.request_headers.0, rule.request_headers.0)),
            response_headers: overlay_headers(base.response_headers, rule.response_headers),
            forward_cookies: rule.forward_cookies.or(base.forward_cookies),
            drop_cookies: rule.drop_cookies.or(base.drop_cookies),
            variant_query: rule.variant_query.or(base.variant_query),
            statuses: rule.statuses.or(base.statuses),
            store_if: rule.store_if.or(base.store_if),
            store_unless: rule.store_unless.or(base.store_unless),
            echoed_headers: rule.echoed_headers.or(base.echoed_headers),
            browser_no_store: rule.browser_no_store.or(base.browser_no_store),
            stale_despite_s_maxage: rule.stale_despite_s_maxage.or(base.stale_despite_s_maxage),
            esi: rule.esi.or(base.esi),
            esi_timeout: rule.esi_timeout.or(base.esi_timeout),
            esi_strict: rule.esi_strict.or(base.esi_strict),
            esi_max_includes: rule.esi_max_includes.or(base.esi_max_includes),
            lock_timeout: rule.lock_timeout.or(base.lock_timeout),
            max_variants: rule.max_variants.or(base.max_variants),
            access: rule.access.or(base.access),
            cors: rule.cors.or(base.cors),
            security_headers: rule.security_headers.or(base.security_headers),
            respond_body: if rule.respond.is_some() { rule.respond_body } else { rule.respond_body.or(base.respond_body) },
            body_bytes: rule.body_bytes.or(base.body_bytes),
            log: rule.log.or(base.log),
            ignore_vary: rule.ignore_vary.or(base.ignore_vary),
            key_client_ip: rule.key_client_ip.or(base.key_client_ip),
            backend: overlay_backend(base.backend, rule.backend),
        }
    }

    /// Whether they have an `access` other than `"off"`.
    #[must_use]
    pub fn needs_credentials(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.method.is_some())
    }
}

fn overlay_headers(mut base: BTreeMap<String, String>, rule: BTreeMap<String, String>) -> BTreeMap<String, String> {
    base.retain(|name, _| !rule.keys().any(|other| other.eq_ignore_ascii_case(name)));
    base.extend(rule);
    base
}

fn overlay_backend(base: BackendSettings, rule: BackendSettings) -> BackendSettings {
    BackendSettings {
        health: if rule.upstreams.is_some() { rule.health } else { rule.health.or(base.health) },
        upstreams: rule.upstreams.or(base.upstreams),
        host: rule.host.or(base.host),
        connect_timeout: rule.connect_timeout.or(base.connect_timeout),
        first_byte_timeout: rule.first_byte_timeout.or(base.first_byte_timeout),
        between_bytes_timeout: rule.between_bytes_timeout.or(base.between_bytes_timeout),
    }
}

fn overlay_key(base: CacheKeySpec, rule: CacheKeySpec) -> CacheKeySpec {
    CacheKeySpec {
        scheme: rule.scheme.or(base.scheme),
        query: rule.query.or(base.query),
        sort: rule.sort.or(base.sort),
        cookies: rule.cookies.or(base.cookies),
        fields: rule.fields.or(base.fields),
        device: rule.device.or(base.device),
        languages: rule.languages.or(base.languages),
    }
}

/// Headers by name. `Debug` omits their values, which may be credentials.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretHeaders(pub(crate) BTreeMap<String, String>);

impl SecretHeaders {
    /// The headers with their values.
    #[must_use]
    pub const fn expose(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

impl From<BTreeMap<String, String>> for SecretHeaders {
    fn from(headers: BTreeMap<String, String>) -> Self {
        Self(headers)
    }
}

impl fmt::Debug for SecretHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.keys().fmt(f)
    }
}

/// Which responses are searched for Edge Side Includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum EsiMode {
    /// None.
    #[default]
    Off,
    /// Those with `Surrogate-Control: content="ESI/1.0"`.
    On,
    /// Those, and all HTML responses.
    Always,
}
