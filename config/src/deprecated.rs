//! Released items that have been replaced. Each keeps its shape and its path, and is converted at the boundary.
//!
//! | released | now |
//! |---|---|
//! | [`OriginSpec`], [`SiteSpec`] | [`Site`] |
//! | [`RouteSpec`], [`RouteExtensions`] | [`RouteSettings`] |
//! | [`RuleSpec`], [`RuleMatch`] | [`Rule`], [`Conditions`] |
//! | a slice of [`SharedSite`] | [`crate::SiteList`] |

use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::access::{AccessSpec, ClientCertificateSpec, CorsSpec};
use crate::acme::SiteAcmeSpec;
use crate::origin::{
    CacheKeySpec, CacheProfile, HealthSpec, Isolation, PurgeSpec, RateLimitSpec, SetCookieSpec, TransferSpec, UpstreamSpec,
};
use crate::route::{EsiMode, RouteSettings};
use crate::site::{Conditions, Rule, Site};
use crate::units::ByteSize;

/// A part of a [`Site`], which replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OriginSpec {
    /// The name in logs and metrics. Defaults to the first host.
    pub name: String,
    /// The hosts that it serves: exact names, `*.example.org`, or `*` for any host that no other origin has.
    pub hosts: Vec<String>,
    /// The defaults for what is cached.
    pub profile: CacheProfile,
    /// Where requests go.
    pub upstreams: Vec<UpstreamSpec>,
    /// Timeouts, retries, load balancing and TLS for the upstreams.
    pub transfer: TransferSpec,
    /// Active health checks. With `None`, failures are detected only from client requests.
    pub health: Option<HealthSpec>,
    /// The settings that apply unless a rule overrides them.
    pub route: RouteSpec,
    /// Rules in order. The first that matches is applied on top of `route`.
    pub rules: Vec<RuleSpec>,
    /// The HTML of custom error pages, by status (`"502"`) or class (`"5xx"`).
    pub errors: BTreeMap<String, String>,
    /// Maintenance mode: every client outside `maintenance_allow` gets 503 with the error page for it.
    pub maintenance: bool,
    /// Address ranges that are exempt from maintenance mode.
    pub maintenance_allow: Vec<String>,
    /// Clients that may purge with `PURGE`: ranges of addresses.
    pub purge_clients: Vec<String>,
    /// How its CMS purges.
    pub purge: PurgeSpec,
    /// What a daemon does while it may have missed purges.
    pub isolation: Isolation,
    /// Clients that get 403: ranges of addresses.
    pub deny: Vec<String>,
    /// Sets in the key-value store that hold more denied addresses, each as `namespace/key`.
    pub deny_sets: Vec<String>,
}

/// Settings for request handling. In a rule, `None` inherits the origin's setting. In an origin, it means the default.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RouteSpec {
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
    /// The new path; `{path}` and `{query}` stand for the old ones.
    pub rewrite: Option<String>,
    /// Redirects to this URL. `{host}`, `{path}` and `{query}` expand to those of the request.
    pub redirect: Option<String>,
    /// The status of that redirect.
    pub redirect_status: Option<u16>,
    /// Responds with this status, without contacting the origin.
    pub respond: Option<u16>,
    /// Headers to set on requests to the origin. An empty value removes the header.
    pub request_fields: BTreeMap<String, String>,
    /// Headers to set on responses. An empty value removes the header.
    pub response_fields: BTreeMap<String, String>,
}

/// Omits the values of request headers, which may be credentials.
impl fmt::Debug for RouteSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cache,
            ttl,
            ttl_status,
            browser_ttl,
            default_ttl,
            set_cookie,
            client_directives,
            stale_while_revalidate,
            stale_if_error,
            stale_on_disconnect,
            uncacheable_ttl,
            object_bytes,
            min_uses,
            cache_authorized,
            slices,
            compress,
            shield,
            rate_limit,
            key,
            bypass_cookies,
            strip_prefix,
            rewrite,
            redirect,
            redirect_status,
            respond,
            request_fields,
            response_fields,
        } = self;
        f.debug_struct("RouteSpec")
            .field("cache", cache)
            .field("ttl", ttl)
            .field("ttl_status", ttl_status)
            .field("browser_ttl", browser_ttl)
            .field("default_ttl", default_ttl)
            .field("set_cookie", set_cookie)
            .field("client_directives", client_directives)
            .field("stale_while_revalidate", stale_while_revalidate)
            .field("stale_if_error", stale_if_error)
            .field("stale_on_disconnect", stale_on_disconnect)
            .field("uncacheable_ttl", uncacheable_ttl)
            .field("object_bytes", object_bytes)
            .field("min_uses", min_uses)
            .field("cache_authorized", cache_authorized)
            .field("slices", slices)
            .field("compress", compress)
            .field("shield", shield)
            .field("rate_limit", rate_limit)
            .field("key", key)
            .field("bypass_cookies", bypass_cookies)
            .field("strip_prefix", strip_prefix)
            .field("rewrite", rewrite)
            .field("redirect", redirect)
            .field("redirect_status", redirect_status)
            .field("respond", respond)
            .field("request_fields", &request_fields.keys())
            .field("response_fields", response_fields)
            .finish()
    }
}

/// A rule: its conditions, and the settings that it overrides. Equality ignores the line number.
#[derive(Debug, Clone, Default)]
pub struct RuleSpec {
    /// The line in its file, for messages.
    pub line: Option<usize>,
    /// The conditions, which must all match.
    pub when: RuleMatch,
    /// What it changes.
    pub route: RouteSpec,
}

impl PartialEq for RuleSpec {
    fn eq(&self, other: &Self) -> bool {
        (&self.when, &self.route) == (&other.when, &other.route)
    }
}

impl Eq for RuleSpec {}

/// The conditions of a rule. An empty condition matches every request. Patterns are globs, or regular expressions after `re:`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuleMatch {
    /// One of these paths.
    pub path: Vec<String>,
    /// One of these methods.
    pub method: Vec<String>,
    /// Each of these headers is present with a matching value.
    pub fields: BTreeMap<String, String>,
    /// One of these cookies (globs) is present.
    pub cookie: Vec<String>,
    /// One of these query parameters (globs) is present.
    pub query: Vec<String>,
    /// The client's address is in one of these ranges.
    pub client: Vec<String>,
}

/// One `[[origin]]` of the cluster file, with its preset expanded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SiteSpec {
    /// Hosts, upstreams, rules and most settings.
    pub origin: OriginSpec,
    /// The further settings of `origin.route`.
    pub route: RouteExtensions,
    /// The further settings of each of `origin.rules`, in the same order. Missing entries set nothing.
    pub rules: Vec<RouteExtensions>,
    /// `acme`, if it is on.
    pub acme: Option<SiteAcmeSpec>,
    /// `client_certificates`.
    pub client_certificates: Option<ClientCertificateSpec>,
}

impl SiteSpec {
    /// `origin` on its own. It cannot express access control, so it refuses the requests that would need credentials.
    pub(crate) fn closed_origin(&self) -> OriginSpec {
        let needs_credentials = |route: &RouteExtensions| route.access.as_ref().map(|access| access.method.is_some());
        let is_site_protected = needs_credentials(&self.route) == Some(true);
        let mut origin = self.origin.clone();
        for (rule, extensions) in origin.rules.iter_mut().zip(&self.rules) {
            // Without these, the rule would match other requests, or send them to another server.
            let Rule { when, route, .. } = &*extensions.later;
            let is_incomplete = *when != Conditions::default() || route.backend.upstreams.is_some() || route.backend.host.is_some();
            if is_incomplete || needs_credentials(extensions).unwrap_or(is_site_protected) {
                rule.route.respond.get_or_insert(403);
            }
        }
        if self.client_certificates.is_some() {
            origin.route.respond.get_or_insert(403);
        } else if is_site_protected {
            origin.rules.push(RuleSpec { route: RouteSpec { respond: Some(403), ..RouteSpec::default() }, ..RuleSpec::default() });
        }
        origin
    }

    /// Sites that have no further settings.
    #[must_use]
    pub fn of_origins(origins: &[OriginSpec]) -> Vec<Arc<Self>> {
        origins.iter().map(|origin| Arc::new(origin.clone().into())).collect()
    }
}

/// A site without further settings.
impl From<OriginSpec> for SiteSpec {
    fn from(origin: OriginSpec) -> Self {
        Self { origin, ..Self::default() }
    }
}

/// A site whose settings may be shared with earlier versions of the file. Its rules keep the line numbers that they were parsed with, so
/// inserting a line does not copy every site below it. Equality ignores line numbers.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SharedSite {
    /// The settings.
    pub spec: Arc<SiteSpec>,
    /// How many lines the site has moved down since it was parsed.
    pub line_shift: isize,
}

impl SharedSite {
    /// The settings with the current line numbers.
    pub(crate) fn with_current_lines(&self) -> Arc<SiteSpec> {
        let mut spec = Arc::clone(&self.spec);
        // Only the site's own rules have lines, and they come before a preset's.
        if self.line_shift != 0 && spec.origin.rules.first().is_some_and(|rule| rule.line.is_some()) {
            for rule in &mut Arc::make_mut(&mut spec).origin.rules {
                rule.line = rule.line.map(|line| line.saturating_add_signed(self.line_shift));
            }
        }
        spec
    }
}

impl From<Arc<SiteSpec>> for SharedSite {
    fn from(spec: Arc<SiteSpec>) -> Self {
        Self { spec, line_shift: 0 }
    }
}

impl PartialEq for SharedSite {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec
    }
}

impl Eq for SharedSite {}

/// The settings for request handling that are not in [`crate::RouteSpec`]. In a rule, `None` inherits the origin's setting.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RouteExtensions {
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
    /// `access`.
    pub access: Option<Arc<AccessSpec>>,
    /// `cors`.
    pub cors: Option<Arc<CorsSpec>>,
    /// The headers that `security_headers` stands for, with their names in lower case.
    pub security_headers: Option<Arc<BTreeMap<String, String>>>,
    /// The settings and conditions that came after 0.4.0. They are only carried, so that a conversion loses nothing.
    later: Box<Rule>,
}

impl RouteExtensions {
    /// These settings, overridden by those of a rule.
    #[must_use]
    pub fn overlay(&self, rule: &Self) -> Self {
        let joined = |extensions: &Self| join_route(RouteSpec::default(), extensions.clone());
        let (_, mut extensions): (RouteSpec, Self) = joined(self).overlay(&joined(rule)).into();
        extensions.later.when.clone_from(&rule.later.when);
        extensions
    }
}

/// A site as a [`SiteSpec`], built on first use and shared between versions of the file.
pub(crate) type ReleasedSite = Arc<OnceLock<Arc<SiteSpec>>>;

impl From<&Site> for SiteSpec {
    fn from(site: &Site) -> Self {
        let site = site.clone();
        let (route, extensions) = site.route.into();
        let split_rule = |rule: Rule| {
            let (route, mut extensions): (RouteSpec, RouteExtensions) = rule.route.into();
            let Conditions { path, method, fields, cookie, query, client, cookie_values, query_values, is_https } = rule.when;
            extensions.later.when = Conditions { cookie_values, query_values, is_https, ..Conditions::default() };
            (RuleSpec { line: rule.line, when: RuleMatch { path, method, fields, cookie, query, client }, route }, extensions)
        };
        let (rules, rule_extensions) = site.rules.into_iter().map(split_rule).unzip();
        let origin = OriginSpec {
            name: site.name,
            hosts: site.hosts,
            profile: site.profile,
            upstreams: site.upstreams,
            transfer: site.transfer,
            health: site.health,
            route,
            rules,
            errors: site.errors,
            maintenance: site.maintenance,
            maintenance_allow: site.maintenance_allow,
            purge_clients: site.purge_clients,
            purge: site.purge,
            isolation: site.isolation,
            deny: site.deny,
            deny_sets: site.deny_sets,
        };
        Self { origin, route: extensions, rules: rule_extensions, acme: site.acme, client_certificates: site.client_certificates }
    }
}

impl From<&SiteSpec> for Site {
    fn from(spec: &SiteSpec) -> Self {
        let SiteSpec { origin, route, rules, acme, client_certificates } = spec.clone();
        let mut extensions = rules.into_iter();
        let join_rule = |rule: RuleSpec| {
            let mut extensions = extensions.next().unwrap_or_default();
            let RuleMatch { path, method, fields, cookie, query, client } = rule.when;
            let when = Conditions { path, method, fields, cookie, query, client, ..take(&mut extensions.later.when) };
            Rule { line: rule.line, when, route: join_route(rule.route, extensions) }
        };
        Self {
            name: origin.name,
            hosts: origin.hosts,
            profile: origin.profile,
            upstreams: origin.upstreams,
            transfer: origin.transfer,
            health: origin.health,
            route: join_route(origin.route, route),
            rules: origin.rules.into_iter().map(join_rule).collect(),
            errors: origin.errors,
            maintenance: origin.maintenance,
            maintenance_allow: origin.maintenance_allow,
            purge_clients: origin.purge_clients,
            purge: origin.purge,
            isolation: origin.isolation,
            deny: origin.deny,
            deny_sets: origin.deny_sets,
            acme,
            client_certificates,
        }
    }
}

impl From<&OriginSpec> for Site {
    fn from(origin: &OriginSpec) -> Self {
        Self::from(&SiteSpec::from(origin.clone()))
    }
}

impl From<&SharedSite> for Site {
    fn from(shared: &SharedSite) -> Self {
        Self::from(&*shared.with_current_lines())
    }
}

impl From<RuleMatch> for Conditions {
    fn from(RuleMatch { path, method, fields, cookie, query, client }: RuleMatch) -> Self {
        Self { path, method, fields, cookie, query, client, ..Self::default() }
    }
}

impl From<RouteSettings> for (RouteSpec, RouteExtensions) {
    fn from(mut route: RouteSettings) -> Self {
        let spec = RouteSpec {
            cache: take(&mut route.cache),
            ttl: take(&mut route.ttl),
            ttl_status: take(&mut route.ttl_status),
            browser_ttl: take(&mut route.browser_ttl),
            default_ttl: take(&mut route.default_ttl),
            set_cookie: take(&mut route.set_cookie),
            client_directives: take(&mut route.client_directives),
            stale_while_revalidate: take(&mut route.stale_while_revalidate),
            stale_if_error: take(&mut route.stale_if_error),
            stale_on_disconnect: take(&mut route.stale_on_disconnect),
            uncacheable_ttl: take(&mut route.uncacheable_ttl),
            object_bytes: take(&mut route.object_bytes),
            min_uses: take(&mut route.min_uses),
            cache_authorized: take(&mut route.cache_authorized),
            slices: take(&mut route.slices),
            compress: take(&mut route.compress),
            shield: take(&mut route.shield),
            rate_limit: take(&mut route.rate_limit),
            key: take(&mut route.key),
            bypass_cookies: take(&mut route.bypass_cookies),
            strip_prefix: take(&mut route.strip_prefix),
            rewrite: take(&mut route.rewrite),
            redirect: take(&mut route.redirect),
            redirect_status: take(&mut route.redirect_status),
            respond: take(&mut route.respond),
            request_fields: take(&mut route.request_headers.0),
            response_fields: take(&mut route.response_headers),
        };
        let extensions = RouteExtensions {
            forward_cookies: take(&mut route.forward_cookies),
            drop_cookies: take(&mut route.drop_cookies),
            variant_query: take(&mut route.variant_query),
            statuses: take(&mut route.statuses),
            store_if: take(&mut route.store_if),
            store_unless: take(&mut route.store_unless),
            echoed_headers: take(&mut route.echoed_headers),
            browser_no_store: take(&mut route.browser_no_store),
            stale_despite_s_maxage: take(&mut route.stale_despite_s_maxage),
            esi: take(&mut route.esi),
            esi_timeout: take(&mut route.esi_timeout),
            access: take(&mut route.access),
            cors: take(&mut route.cors),
            security_headers: take(&mut route.security_headers),
            later: Box::new(Rule { route, ..Rule::default() }),
        };
        (spec, extensions)
    }
}

fn join_route(spec: RouteSpec, extensions: RouteExtensions) -> RouteSettings {
    RouteSettings {
        cache: spec.cache,
        ttl: spec.ttl,
        ttl_status: spec.ttl_status,
        browser_ttl: spec.browser_ttl,
        default_ttl: spec.default_ttl,
        set_cookie: spec.set_cookie,
        client_directives: spec.client_directives,
        stale_while_revalidate: spec.stale_while_revalidate,
        stale_if_error: spec.stale_if_error,
        stale_on_disconnect: spec.stale_on_disconnect,
        uncacheable_ttl: spec.uncacheable_ttl,
        object_bytes: spec.object_bytes,
        min_uses: spec.min_uses,
        cache_authorized: spec.cache_authorized,
        slices: spec.slices,
        compress: spec.compress,
        shield: spec.shield,
        rate_limit: spec.rate_limit,
        key: spec.key,
        bypass_cookies: spec.bypass_cookies,
        strip_prefix: spec.strip_prefix,
        rewrite: spec.rewrite,
        redirect: spec.redirect,
        redirect_status: spec.redirect_status,
        respond: spec.respond,
        request_headers: spec.request_fields.into(),
        response_headers: spec.response_fields,
        forward_cookies: extensions.forward_cookies,
        drop_cookies: extensions.drop_cookies,
        variant_query: extensions.variant_query,
        statuses: extensions.statuses,
        store_if: extensions.store_if,
        store_unless: extensions.store_unless,
        echoed_headers: extensions.echoed_headers,
        browser_no_store: extensions.browser_no_store,
        stale_despite_s_maxage: extensions.stale_despite_s_maxage,
        esi: extensions.esi,
        esi_timeout: extensions.esi_timeout,
        access: extensions.access,
        cors: extensions.cors,
        security_headers: extensions.security_headers,
        ..extensions.later.route
    }
}
