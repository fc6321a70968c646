//! The origins that the caching proxy stands before: `[[origin]]` of the cluster file, as validated values.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Deserialize;

use crate::token::TokenHash;
use crate::units::ByteSize;

/// One site and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OriginSpec {
    /// Its name in logs and metrics; the first host where none is given.
    pub name: String,
    /// The hosts that it answers for: exact names, `*.example.org`, or `*` for whatever no other origin has.
    pub hosts: Vec<String>,
    /// Whether RFC 9111 decides alone, or what is safe for every site.
    pub profile: CacheProfile,
    /// Where requests go.
    pub upstreams: Vec<UpstreamSpec>,
    /// How they are spoken to.
    pub transfer: TransferSpec,
    /// Asked of each upstream from time to time; `None`: only requests tell how it is.
    pub health: Option<HealthSpec>,
    /// What holds where no rule says otherwise.
    pub route: RouteSpec,
    /// In order; the first whose conditions hold is added to `route`.
    pub rules: Vec<RuleSpec>,
    /// Own pages by status (`"502"`) or class (`"5xx"`): their HTML text.
    pub errors: BTreeMap<String, String>,
    /// While it is set, everybody but `maintenance_allow` gets 503 with the page for 503.
    pub maintenance: bool,
    /// Ranges of clients that pass during maintenance.
    pub maintenance_allow: Vec<String>,
    /// Clients that may purge with `PURGE`: ranges of addresses.
    pub purge_clients: Vec<String>,
    /// How its CMS purges.
    pub purge: PurgeSpec,
    /// What a daemon does while it may have missed purges.
    pub isolation: Isolation,
    /// Clients that get 403: ranges of addresses.
    pub deny: Vec<String>,
    /// Sets of the cluster that hold more of them, each as `namespace/key`.
    pub deny_sets: Vec<String>,
}

/// How the CMS of an origin purges, beside the requests that are understood of all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PurgeSpec {
    /// The sum of a key that lets its bearer purge this origin from any address.
    pub key: Option<TokenHash>,
    /// A GET below this path purges the page that follows it.
    pub path: Option<String>,
    /// Whether a client that may purge does so by a GET with `Cache-Control: no-cache` or `X-Refresh`.
    pub refresh: bool,
    /// Whether a purge's path stands for that page on every host, and `/` for all pages.
    pub hostless: bool,
}

/// What a daemon does with cacheable requests while it is cut off from the majority, and may have missed purges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// It answers, and says so in `Cache-Status`.
    #[default]
    Serve,
    /// It answers 503.
    Refuse,
}

/// How many requests one client may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimitSpec {
    /// So many in `per`; 0: no limit.
    pub requests: u32,
    /// See `requests`.
    pub per: Duration,
    /// So many at once, after a pause; `None`: as many as `requests`.
    pub burst: Option<u32>,
    /// Whether requests at all daemons count together.
    pub is_cluster_wide: bool,
    /// Whether requests beyond the limit are only counted.
    pub dry_run: bool,
}

/// Who decides what is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CacheProfile {
    /// What is safe for every site: no answer with `Set-Cookie`, no heuristic for requests with cookies.
    #[default]
    Safe,
    /// RFC 9111 alone.
    Rfc9111,
}

/// One address of an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamSpec {
    /// `http://host:port`, `https://host`, `h2c://host:port`; a path in front of every request's is allowed.
    pub url: String,
    /// Its share beside the others, from 1.
    pub weight: u32,
    /// Asked only when no other one is well.
    pub backup: bool,
}

/// How requests travel to the upstreams of an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferSpec {
    /// To connect, TLS included.
    pub connect_timeout: Duration,
    /// From the request to the head of its answer.
    pub first_byte_timeout: Duration,
    /// The longest silence inside an answer; upgrades and event streams have none.
    pub between_bytes_timeout: Duration,
    /// How long an idle connection is kept.
    pub keep_alive: Duration,
    /// How often a request is tried in all, where it may be repeated.
    pub tries: u32,
    /// Whether 502, 503 and 504 are tried again for GET and HEAD.
    pub retry_on_5xx: bool,
    /// So many failures within `fail_time` take an upstream out for as long; the last one stays.
    pub max_fails: u32,
    /// See `max_fails`.
    pub fail_time: Duration,
    /// How long an upstream that returns gets a growing share.
    pub slow_start: Duration,
    /// Connections to each upstream at a time, of a daemon; 0: no bound.
    pub max_connections: u32,
    /// Requests that wait for one of them; 0: no bound.
    pub max_pending: u32,
    /// Which upstream gets a request.
    pub balance: BalanceSpec,
    /// Whether HTTP/2 is offered to upstreams with TLS.
    pub http2: bool,
    /// The version of the PROXY protocol that is sent first; 0: none.
    pub send_proxy: u8,
    /// A file of authorities for TLS, PEM; `None`: those that the system trusts.
    pub ca: Option<String>,
    /// A client certificate for TLS and its key, PEM files.
    pub client_certificate: Option<(String, String)>,
    /// TLS without looking at the certificate.
    pub insecure: bool,
    /// The `Host` that upstreams see; `None`: the visitor's.
    pub host: Option<String>,
}

/// Which upstream gets a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum BalanceSpec {
    /// Of two taken at random, the one with the smaller product of requests under way and latency.
    #[default]
    Least,
    /// The same client to the same upstream.
    Client,
    /// The same target to the same upstream.
    Uri,
    /// The same value of that cookie to the same upstream.
    Cookie(String),
}

/// How the health of upstreams is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthSpec {
    /// The path; any 2xx or 3xx is well.
    pub path: String,
    /// How often.
    pub every: Duration,
    /// How long an answer may take.
    pub timeout: Duration,
    /// So many bad answers in a row: down.
    pub down: u32,
    /// So many good ones: up.
    pub up: u32,
}

/// What is done with requests. `None` leaves it to the origin's own, and there to the defaults.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RouteSpec {
    /// Whether answers are cached at all.
    pub cache: Option<bool>,
    /// Replaces the origin's lifetime.
    pub ttl: Option<Duration>,
    /// The same by status code.
    pub ttl_status: BTreeMap<u16, Duration>,
    /// What browsers are told as `max-age`.
    pub browser_ttl: Option<Duration>,
    /// The lifetime where the origin says nothing.
    pub default_ttl: Option<Duration>,
    /// `pass`, `store` or `strip`.
    pub set_cookie: Option<SetCookieSpec>,
    /// Whether `Cache-Control` of requests counts.
    pub client_directives: Option<bool>,
    /// Stale answers while one is revalidated.
    pub stale_while_revalidate: Option<Duration>,
    /// Stale answers in place of a 5xx.
    pub stale_if_error: Option<Duration>,
    /// Stale answers when the origin cannot be reached.
    pub stale_on_disconnect: Option<Duration>,
    /// How long an uncacheable target is remembered as such.
    pub uncacheable_ttl: Option<Duration>,
    /// The largest answer that is stored.
    pub object_bytes: Option<ByteSize>,
    /// Stored at the so-manieth request.
    pub min_uses: Option<u32>,
    /// Whether requests with `Authorization` use the cache. `None`: only in the `rfc9111` profile, or if the header is in the key.
    pub cache_authorized: Option<bool>,
    /// Whether large files are fetched and stored in slices.
    pub slices: Option<bool>,
    /// Whether answers are compressed.
    pub compress: Option<bool>,
    /// Whether a miss asks the page's home daemon in another region; `None`: where that is quicker than the origin.
    pub shield: Option<bool>,
    /// How many requests one client may send.
    pub rate_limit: Option<RateLimitSpec>,
    /// Whether scheme, query, cookies and fields are part of the cache key.
    pub key: CacheKeySpec,
    /// Requests with one of these cookies (globs) bypass the cache.
    pub bypass_cookies: Option<Vec<String>>,
    /// Removed from the front of the path.
    pub strip_prefix: Option<String>,
    /// The new path; `{path}` and `{query}` stand for the old ones.
    pub rewrite: Option<String>,
    /// Answered with a redirect to that URL; `{host}`, `{path}` and `{query}` stand for the request's.
    pub redirect: Option<String>,
    /// The status of that redirect.
    pub redirect_status: Option<u16>,
    /// Answered with that status, without asking anybody.
    pub respond: Option<u16>,
    /// Fields set on requests to the origin; an empty value removes one.
    pub request_fields: BTreeMap<String, String>,
    /// Fields set on answers; an empty value removes one.
    pub response_fields: BTreeMap<String, String>,
}

/// The values of fields for the origin are left out: they may be credentials.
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

/// See `FreshnessOptions` of the freshness room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetCookieSpec {
    /// Not stored.
    Pass,
    /// Stored with the field.
    Store,
    /// Stored without it.
    Strip,
}

/// What tells one stored answer from another, beside host and path. What is left out is not sent to the origin either.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CacheKeySpec {
    /// Whether http and https differ.
    pub scheme: Option<bool>,
    /// Query parameters.
    pub query: Option<QueryKeySpec>,
    /// Whether parameters are put in order.
    pub sort: Option<bool>,
    /// Cookies (globs) that count. `None`: cookies are sent to the origin as they are and are not part of the key.
    pub cookies: Option<Vec<String>>,
    /// Request fields that count.
    pub fields: Option<Vec<String>>,
    /// `mobile` and `desktop`, told to the origin as `X-Device`.
    pub device: Option<bool>,
    /// Languages that the site has, told to the origin as `Accept-Language`; the first is the default.
    pub languages: Option<Vec<String>>,
}

/// Which query parameters count. `@marketing` stands for the known names of campaigns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryKeySpec {
    /// All.
    All,
    /// Only these (globs).
    Only(Vec<String>),
    /// All but these (globs).
    Drop(Vec<String>),
}

/// A rule: when it holds, and what it changes. Two are equal wherever they stand in their files.
#[derive(Debug, Clone, Default)]
pub struct RuleSpec {
    /// The line in its file, for messages.
    pub line: Option<usize>,
    /// All of these have to hold.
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

/// The conditions of a rule. What is empty holds for every request. Patterns are globs, or regular expressions after `re:`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuleMatch {
    /// One of these paths.
    pub path: Vec<String>,
    /// One of these methods.
    pub method: Vec<String>,
    /// Each of these fields is there with such a value.
    pub fields: BTreeMap<String, String>,
    /// One of these cookies is there (globs).
    pub cookie: Vec<String>,
    /// One of these query parameters is there (globs).
    pub query: Vec<String>,
    /// The client's address is in one of these ranges.
    pub client: Vec<String>,
}

/// What `isochrone proxy --to` and every file without more words mean.
impl Default for OriginSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            hosts: Vec::new(),
            profile: CacheProfile::Safe,
            upstreams: Vec::new(),
            transfer: TransferSpec::default(),
            health: None,
            route: RouteSpec::default(),
            rules: Vec::new(),
            errors: BTreeMap::new(),
            maintenance: false,
            maintenance_allow: Vec::new(),
            purge_clients: Vec::new(),
            purge: PurgeSpec::default(),
            isolation: Isolation::Serve,
            deny: Vec::new(),
            deny_sets: Vec::new(),
        }
    }
}

impl Default for TransferSpec {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            first_byte_timeout: Duration::from_secs(60),
            between_bytes_timeout: Duration::from_secs(60),
            keep_alive: Duration::from_secs(60),
            tries: 2,
            retry_on_5xx: false,
            max_fails: 3,
            fail_time: Duration::from_secs(10),
            slow_start: Duration::from_secs(10),
            max_connections: 0,
            max_pending: 0,
            balance: BalanceSpec::Least,
            http2: true,
            send_proxy: 0,
            ca: None,
            client_certificate: None,
            insecure: false,
            host: None,
        }
    }
}
