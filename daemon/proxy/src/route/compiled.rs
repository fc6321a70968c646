//! The compiled settings of one route.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION};
use http::{HeaderName, HeaderValue, StatusCode};
use isochrone_config::internal::Placeholder;
use isochrone_config::{ByteSize, CacheProfile, EsiMode, RouteSettings};
use xxhash_rust::xxh3::xxh3_64;

use super::Policy;
use super::access::AccessRule;
use super::captures::PathGroups;
use super::client::ClientPath;
use super::client_headers::HeaderRules;
use super::header_templates::{ExpandedHeaders, HeaderTemplates};
use super::headers::is_same_variable;
use super::host::RequestHost;
use super::pattern::{AnyOf, header_names};
use super::policy::header_changes;
use super::public_path::PathChange;
use super::recipe::KeyRecipe;
use super::request_id::RequestId;
use super::store_guards::StoreGuards;
use super::target::{TargetPath, normalise_query};
use super::template::{TemplateSetting, TemplateValues};
use super::url_parts::{UrlParts, split_at_first};
use super::url_template::UrlTemplate;
use super::visible_headers::{VisibleHeaders, cookie_name};
use crate::cache::{AcceptedEncodings, Encoding};

/// The path at which a CA fetches the response to its ACME challenge, over plain HTTP.
pub(crate) const ACME_CHALLENGE: &str = "/.well-known/acme-challenge/";

/// The target of a redirect.
#[derive(Debug)]
struct RedirectTarget {
    to: UrlTemplate,
    /// `None` means 308 for the same URL over HTTPS, which is permanent, and 302 otherwise.
    status: Option<StatusCode>,
}

/// The settings of a route that processes Edge Side Includes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EsiSettings {
    /// Whether HTML is processed even without `content="ESI/1.0"` in `Surrogate-Control`.
    pub(crate) is_for_all_html: bool,
    /// How long one include may take.
    pub(crate) timeout: Duration,
    /// Whether a failed include or an invalid tag fails the page.
    pub(crate) is_strict: bool,
    /// The most includes of one page, at all depths together.
    pub(crate) includes_max: usize,
}

impl EsiSettings {
    fn of(spec: &RouteSettings) -> Option<Self> {
        let mode = spec.esi.filter(|mode| *mode != EsiMode::Off)?;
        Some(Self {
            is_for_all_html: mode == EsiMode::Always,
            timeout: spec.esi_timeout.unwrap_or(Duration::from_secs(30)),
            is_strict: spec.esi_strict == Some(true),
            includes_max: spec.esi_max_includes.unwrap_or(10_000) as usize,
        })
    }
}

/// An origin's settings, overridden by those of a rule.
#[derive(Debug)]
pub(super) struct CompiledRoute {
    pub(super) policy: Arc<Policy>,
    pub(super) recipe: KeyRecipe,
    /// Requests with one of these cookies bypass the cache.
    pub(super) bypass: AnyOf,
    /// Whether `bypass.cookies` has `@unkeyed`.
    bypasses_unkeyed: bool,
    /// Whether requests with `Authorization` use the cache.
    pub(super) caches_authorized: bool,
    /// Whether large files are fetched and stored in slices.
    pub(super) uses_slices: bool,
    pub(super) lock_timeout: Option<Duration>,
    pub(super) variants_max: Option<usize>,
    pub(super) guards: StoreGuards,
    /// Whether responses that are not `private` tell browsers `no-store`.
    pub(super) is_browser_no_store: bool,
    pub(super) is_stale_despite_s_maxage: bool,
    pub(super) esi: Option<EsiSettings>,
    pub(super) access: Option<Box<AccessRule>>,
    pub(super) header_rules: Option<Arc<HeaderRules>>,
    /// A hash of the settings that change the upstream request, or widen what is shared.
    pub(super) fingerprint: u64,
    pub(super) paths: PathChange,
    /// Whether `Location` and cookies are changed to the public host and path.
    pub(super) maps_urls: bool,
    redirect: Option<RedirectTarget>,
    /// A fixed status to respond with, without contacting the origin.
    pub(super) respond: Option<StatusCode>,
    pub(super) respond_body: Option<Bytes>,
    /// Headers with placeholders are removed here, and then added from `request_templates`.
    pub(super) request_headers: Vec<(HeaderName, Option<HeaderValue>)>,
    /// The request headers that it sets, removes, checks or has in its cache key.
    pub(super) named_headers: Vec<String>,
    request_templates: HeaderTemplates,
    response_templates: HeaderTemplates,
    /// Whether requests need [`ExpandedHeaders`].
    expands_headers: bool,
    pub(super) needs_request_id: bool,
    /// Empty unless a template has a capture.
    pub(super) groups: PathGroups,
    /// Whether the client's address is in the key although `key.client_ip` is unset.
    pub(super) is_keyed_by_client_by_default: bool,
    pub(super) ignored_vary: Vec<HeaderName>,
    pub(super) body_bytes_max: Option<u64>,
    pub(super) is_logged: bool,
}

/// A request's own URL, in parts.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnUrl<'a> {
    pub(super) client: &'a ClientPath,
    pub(super) host: &'a RequestHost,
    /// In normal form.
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    /// The path and query as the client sent them.
    pub(super) target: &'a str,
    pub(super) request_id: Option<&'a RequestId>,
}

impl<'a> OwnUrl<'a> {
    /// The path in the client's spelling (I3). Dot segments are resolved, because they could lead out of a template's prefix.
    pub(super) fn spelled_path(&self) -> &'a str {
        let (sent, _) = split_at_first(self.target, '?');
        let has_dots = || TargetPath::parse(sent).is_ok_and(|path| path.with_dots.is_some());
        if sent == self.path || sent.is_empty() || has_dots() { self.path } else { sent }
    }

    /// The query for a template. It is empty only if the client's is, and not if all parameters were dropped.
    fn template_query(&self) -> Option<&'a str> {
        if self.query.is_empty() { split_at_first(self.target, '?').1.filter(|sent| sent.is_empty()) } else { Some(self.query) }
    }

    pub(super) fn values(self, captures: &'a [String]) -> TemplateValues<'a> {
        TemplateValues {
            scheme: self.client.scheme(),
            host: &self.host.name,
            path: self.path,
            query: self.template_query(),
            client: Some(self.client.address),
            request_id: self.request_id.copied(),
            captures,
        }
    }
}

/// What a client needs to reach the origin through a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protection<'a> {
    Open,
    /// The credentials of the [`AccessRule`] with this id.
    Credentials(&'a [u8; 32]),
    /// `respond` refuses every client.
    Closed,
}

impl CompiledRoute {
    pub(super) fn protection(&self) -> Protection<'_> {
        match (self.respond, &self.access) {
            (Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND), _) => Protection::Closed,
            (_, Some(access)) => Protection::Credentials(&access.id),
            (_, None) => Protection::Open,
        }
    }

    /// The `Accept-Encoding` with which the origin is asked to compress for a client. It has few forms, because each is a variant.
    pub(super) fn origin_encodings(&self, accepted: AcceptedEncodings) -> Option<&'static str> {
        if !self.policy.is_compressed
            || !accepted.has(Encoding::Gzip)
            || self.request_headers.iter().any(|(name, _)| name == ACCEPT_ENCODING)
        {
            return None;
        }
        // ESI reads only gzip.
        Some(if accepted.has(Encoding::Brotli) && self.esi.is_none() { "gzip, br" } else { "gzip" })
    }

    pub(super) fn signs_urls(&self) -> bool {
        self.access.as_deref().is_some_and(AccessRule::signs_urls)
    }

    /// Whether an origin may read this header in place of one of `named_headers`.
    pub(super) fn is_alias(&self, name: &str) -> bool {
        self.named_headers.iter().any(|own| is_same_variable(own, name)) && self.named_headers.iter().all(|own| own != name)
    }

    /// Invalid settings are reported to `report` and left out.
    pub(super) fn new(profile: CacheProfile, spec: &RouteSettings, groups: PathGroups, report: &mut impl FnMut(String)) -> Self {
        let texts = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let mut policy = Policy::of(profile, spec, report);
        let paths = PathChange::new(texts(&spec.strip_prefix).as_deref(), texts(&spec.rewrite).as_deref(), groups.count(), report);
        let redirect = redirect(spec, groups.count(), report);
        let mut request_headers = header_changes(spec.request_headers.expose(), report);
        let request_templates = HeaderTemplates::take_from(&mut request_headers, TemplateSetting::RequestHeader, groups.count());
        let response_templates = HeaderTemplates::take_from(&mut policy.response_fields, TemplateSetting::ResponseHeader, groups.count());

        let sent: Vec<_> = paths.placeholders().chain(request_templates.placeholders()).collect();
        let mut used = sent.clone();
        used.extend(response_templates.placeholders());
        used.extend(redirect.iter().flat_map(|redirect| redirect.to.placeholders()));
        let groups = if used.iter().any(|used| matches!(used, Placeholder::Capture(_))) { groups } else { PathGroups::default() };
        let recipe = KeyRecipe::new(spec, &sent, report);
        let access = spec.access.as_ref().and_then(|access| AccessRule::new(access, report)).map(Box::new);
        let mut named_headers: Vec<_> =
            request_headers.iter().map(|(name, _)| name).chain(&recipe.headers).map(HeaderName::to_string).collect();
        named_headers.extend(access.iter().flat_map(|access| access.checked_headers()).cloned());
        // A fixed body is served after the access phase, in place of the origin's response.
        policy.is_cached &= spec.respond_body.is_none();
        let expands_headers = request_templates.placeholders().chain(response_templates.placeholders()).next().is_some();
        Self {
            expands_headers,
            needs_request_id: used.contains(&Placeholder::RequestId),
            is_keyed_by_client_by_default: recipe.has_client_ip && spec.key_client_ip.is_none(),
            caches_authorized: spec.cache_authorized.unwrap_or(profile == CacheProfile::Rfc9111 || recipe.counts(&AUTHORIZATION)),
            uses_slices: spec.slices.unwrap_or(true),
            lock_timeout: spec.lock_timeout,
            variants_max: spec.max_variants.map(|count| count as usize),
            guards: StoreGuards::new(spec, report),
            is_browser_no_store: spec.browser_no_store == Some(true) && spec.browser_ttl.is_none(),
            is_stale_despite_s_maxage: spec.stale_despite_s_maxage == Some(true),
            esi: EsiSettings::of(spec),
            access,
            named_headers,
            header_rules: HeaderRules::new(spec, report),
            fingerprint: fingerprint_of(spec, &groups),
            policy: Arc::new(policy),
            recipe,
            bypass: AnyOf::new(spec.bypass_cookies.as_deref().unwrap_or_default(), report),
            bypasses_unkeyed: spec.bypass_cookies.iter().flatten().any(|name| name == "@unkeyed"),
            paths,
            maps_urls: spec.map_urls != Some(false),
            redirect,
            respond: spec.respond.and_then(|code| {
                let status = StatusCode::from_u16(code).ok().filter(|status| (200..600).contains(&status.as_u16()));
                status.or_else(|| {
                    report(format!("`respond` must be a status from 200 to 599, not {code}"));
                    None
                })
            }),
            respond_body: spec.respond_body.clone().map(Bytes::from),
            request_headers,
            request_templates,
            response_templates,
            groups,
            ignored_vary: header_names(spec.ignore_vary.iter().flatten(), report),
            body_bytes_max: spec.body_bytes.map(ByteSize::as_u64).filter(|bytes| *bytes > 0),
            is_logged: spec.log != Some(false),
        }
    }

    /// Expands the headers that have placeholders. With `is_reduced`, the origin sees only the query that is in the cache key (I2).
    pub(super) fn expand_headers(&self, url: &OwnUrl<'_>, is_reduced: bool) -> Option<Arc<ExpandedHeaders>> {
        if !self.expands_headers {
            return None;
        }
        let captures = self.groups.capture(url.path, url.path);
        let values = url.values(&captures);
        let query = if is_reduced { self.recipe.query.choose(url.query).sent } else { url.query.into() };
        Some(Arc::new(ExpandedHeaders {
            request: self.request_templates.expand(OwnUrl { query: &query, ..*url }.values(&captures)),
            response: self.response_templates.expand(values),
            request_id: values.request_id,
        }))
    }

    /// Whether `Authorization` is this route's own credential, which the origin does not get.
    pub(super) fn removes_authorization(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.removes_authorization())
    }

    /// Whether this `name=value` is its own credential.
    pub(super) fn removes_cookie(&self, cookie: &[u8]) -> bool {
        self.access.as_ref().is_some_and(|access| access.removes_cookie(cookie))
    }

    /// Whether `cache = "off"` or `bypass` applies to a request.
    pub(super) fn is_bypassed(&self, headers: &VisibleHeaders<'_>) -> bool {
        !self.policy.is_cached || !self.bypass.is_empty() && headers.cookies().any(|cookie| self.is_bypassed_by(cookie))
    }

    /// Whether a request with this `name=value` bypasses the cache.
    fn is_bypassed_by(&self, cookie: &[u8]) -> bool {
        let cookies = &self.recipe.cookies;
        let is_unkeyed =
            || cookies.forwards(cookie) && !self.removes_cookie(cookie) && cookies.key_part(std::iter::once(cookie)).is_empty();
        self.bypass.matches(cookie_name(cookie)) || self.bypasses_unkeyed && is_unkeyed()
    }

    /// The redirect for a request, if any. A redirect to the request's own URL is skipped, so `https://{host}{path}` can apply to a whole
    /// site.
    pub(super) fn redirect(&self, own: &OwnUrl<'_>) -> Option<(StatusCode, String)> {
        let RedirectTarget { to, status } = self.redirect.as_ref()?;
        // `OPTIONS *` has no URL.
        if own.path == "*" && to.follows_path() {
            return None;
        }
        let path = own.spelled_path();
        let captures = self.groups.capture(own.path, path);
        let mut location = to.fill(TemplateValues { path, ..own.values(&captures) });
        if location.starts_with('/') {
            location.insert_str(0, &format!("{}://{}", own.client.scheme(), own.host.authority(own.client.is_https)));
        }
        let url = UrlParts::parse(&location);
        let is_same_page = is_same_page(&url, own);
        if is_same_page && (url.has_scheme(own.client.scheme()) || own.path.starts_with(ACME_CHALLENGE)) {
            return None;
        }
        let default = if is_same_page { StatusCode::PERMANENT_REDIRECT } else { StatusCode::FOUND };
        Some((status.unwrap_or(default), location))
    }

    /// Whether the redirect can lead to the request's own URL, in which case it is skipped.
    pub(super) fn may_redirect_to_itself(&self) -> bool {
        self.redirect.as_ref().is_some_and(|redirect| redirect.to.follows_path())
    }
}

/// [`CompiledRoute::fingerprint`]. It is part of stored keys, so a setting adds to it only where it is set.
fn fingerprint_of(spec: &RouteSettings, groups: &PathGroups) -> u64 {
    let shaping = (&spec.strip_prefix, &spec.rewrite, spec.request_headers.expose());
    let sharing = (spec.ttl, &spec.ttl_status, spec.default_ttl, spec.set_cookie, spec.cache_authorized);
    let mut text = format!("{shaping:?}{sharing:?}");
    if crate::deprecated::has_extensions(spec) {
        let cookies = (&spec.key.cookies, spec.forward_cookies, &spec.drop_cookies);
        text += &format!("{:?}", (cookies, spec.esi, &spec.statuses, &spec.store_if, &spec.store_unless, &spec.echoed_headers));
        text.extend(spec.access.iter().map(|access| format!("{access:?}")));
    }
    text.extend(spec.backend.upstreams.iter().flatten().map(|upstream| format!(" upstream {}", upstream.url)));
    text.extend(spec.backend.host.iter().map(|host| format!(" host {host}")));
    text.extend(spec.ignore_vary.iter().flatten().map(|name| format!(" ignore {name}")));
    text.extend(groups.expressions().map(|expression| format!(" groups {expression:?}")));
    text.extend(spec.map_urls.map(|maps_urls| format!(" map {maps_urls}")));
    xxh3_64(text.as_bytes())
}

/// Whether a URL is the request's own, ignoring the scheme. A URL without a port matches the client's port, which a container or load
/// balancer may have mapped.
fn is_same_page(url: &UrlParts<'_>, own: &OwnUrl<'_>) -> bool {
    let query = url.query.unwrap_or_default();
    let is_own_host = |host: RequestHost| host.name == own.host.name && (host.port.is_none() || host.port == own.host.port);
    (url.authority == Some(&own.host.name) || url.host().is_some_and(is_own_host))
        && (url.path == own.path || TargetPath::parse(url.path).is_ok_and(|path| path.text == own.path))
        && (query == own.query || normalise_query(query) == normalise_query(own.query))
}

fn redirect(spec: &RouteSettings, groups: usize, report: &mut impl FnMut(String)) -> Option<RedirectTarget> {
    let text = spec.redirect.as_deref().filter(|redirect| !redirect.is_empty())?;
    let to = UrlTemplate::new(text, TemplateSetting::Redirect, groups).map_err(&mut *report).ok()?;
    if !to.is_url() && !to.is_path() {
        report(format!("`redirect` must be a URL or a path, not `{text}`"));
    }
    let status = spec.redirect_status.filter(|code| matches!(code, 301 | 302 | 303 | 307 | 308));
    if let Some(code) = spec.redirect_status.filter(|_| status.is_none()) {
        report(format!("`redirect_status` must be 301, 302, 303, 307 or 308, not {code}"));
    }
    Some(RedirectTarget { to, status: status.and_then(|code| StatusCode::from_u16(code).ok()) })
}
