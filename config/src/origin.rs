//! The parts of a [`crate::Site`]: its upstreams, limits and cache key.

use std::time::Duration;

use serde::Deserialize;

use crate::token::TokenHash;

/// Purge methods for this origin's CMS, in addition to those that every origin supports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PurgeSpec {
    /// The hash of a key that allows purging this origin from any address.
    pub key: Option<TokenHash>,
    /// A GET under this prefix purges the rest of the path.
    pub path: Option<String>,
    /// Whether a client that may purge does so by a GET with `Cache-Control: no-cache` or `X-Refresh`.
    pub refresh: bool,
    /// Whether a purge applies to its path on every host, and a purge of `/` to everything.
    pub hostless: bool,
}

/// How a daemon handles cacheable requests while it is partitioned from the majority and may have missed purges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Serves them, and reports the isolation in `Cache-Status`.
    #[default]
    Serve,
    /// Responds with 503.
    Refuse,
}

/// How many requests one client may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimitSpec {
    /// The number of requests allowed per period. 0 means no limit.
    pub requests: u32,
    /// The length of the period.
    pub per: Duration,
    /// The burst size. `None` means the same as `requests`.
    pub burst: Option<u32>,
    /// Whether requests at all daemons count together.
    pub is_cluster_wide: bool,
    /// Whether requests beyond the limit are only counted.
    pub dry_run: bool,
}

/// The defaults for what is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CacheProfile {
    /// Safe for any site: responses with `Set-Cookie` are not stored, and requests with cookies get no heuristic freshness.
    #[default]
    Safe,
    /// RFC 9111 alone.
    Rfc9111,
}

/// One server of an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamSpec {
    /// `http://host:port`, `https://host`, `h2c://host:port` or a [Unix socket](crate::UnixUpstream). An optional path is prepended to
    /// every request's path.
    pub url: String,
    /// The relative weight, at least 1.
    pub weight: u32,
    /// Whether it is used only when no other upstream is healthy.
    pub backup: bool,
}

/// Connection settings for an origin's upstreams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferSpec {
    /// The connect timeout, including the TLS handshake.
    pub connect_timeout: Duration,
    /// The timeout from sending a request until the response headers arrive.
    pub first_byte_timeout: Duration,
    /// The timeout between reads of a response body. Upgrades and event streams are exempt.
    pub between_bytes_timeout: Duration,
    /// How long an idle connection is kept.
    pub keep_alive: Duration,
    /// The maximum number of attempts for a request that can be retried.
    pub tries: u32,
    /// Whether 502, 503 and 504 are tried again for GET and HEAD.
    pub retry_on_5xx: bool,
    /// This many failures within `fail_time` take an upstream out of rotation for `fail_time`. The last upstream is never taken out.
    pub max_fails: u32,
    /// See `max_fails`.
    pub fail_time: Duration,
    /// The time over which a recovered upstream ramps up to its full weight.
    pub slow_start: Duration,
    /// The maximum number of connections from one daemon to each upstream. 0 means no limit.
    pub max_connections: u32,
    /// The maximum number of requests waiting for a connection. 0 means no limit.
    pub max_pending: u32,
    /// Which upstream gets a request.
    pub balance: BalanceSpec,
    /// Whether HTTP/2 is offered to upstreams with TLS.
    pub http2: bool,
    /// The version of the PROXY protocol that is sent first; 0: none.
    pub send_proxy: u8,
    /// The path of a CA bundle in PEM format. `None` uses the system's trust store.
    pub ca: Option<String>,
    /// A client certificate for TLS and its key, PEM files.
    pub client_certificate: Option<(String, String)>,
    /// Whether to skip certificate verification.
    pub insecure: bool,
    /// The `Host` sent to upstreams. `None` forwards the client's.
    pub host: Option<String>,
}

/// Which upstream gets a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum BalanceSpec {
    /// Power of two choices: of two random upstreams, the one with the smaller product of requests in flight and latency.
    #[default]
    Least,
    /// The same client to the same upstream.
    Client,
    /// The same target to the same upstream.
    Uri,
    /// The same value of that cookie to the same upstream.
    Cookie(String),
}

/// The settings of active health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthSpec {
    /// The path to request. Any 2xx or 3xx counts as healthy.
    pub path: String,
    /// The interval between checks.
    pub every: Duration,
    /// The timeout for one check.
    pub timeout: Duration,
    /// Consecutive failures that mark an upstream as down.
    pub down: u32,
    /// Consecutive successes that mark an upstream as up.
    pub up: u32,
}

/// How responses with `Set-Cookie` are cached. See `FreshnessOptions` in the freshness crate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetCookieSpec {
    /// Not stored.
    Pass,
    /// Stored with the header.
    Store,
    /// Stored without it.
    Strip,
}

/// What the cache key includes besides host and path. What is excluded is not sent to the origin either.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CacheKeySpec {
    /// Whether http and https differ.
    pub scheme: Option<bool>,
    /// Query parameters.
    pub query: Option<QueryKeySpec>,
    /// Whether query parameters are sorted.
    pub sort: Option<bool>,
    /// The cookies (globs) in the key. With `None`, cookies are forwarded unchanged and are not part of the key.
    pub cookies: Option<Vec<String>>,
    /// The request headers in the key.
    pub fields: Option<Vec<String>>,
    /// Whether the key includes the device class, `mobile` or `desktop`. The origin receives it in `X-Device`.
    pub device: Option<bool>,
    /// The site's languages, of which the origin receives one in `Accept-Language`. The first is the default.
    pub languages: Option<Vec<String>>,
}

/// The query parameters in the cache key. `@marketing` expands to the known campaign tracking parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryKeySpec {
    /// All.
    All,
    /// Only these (globs).
    Only(Vec<String>),
    /// All but these (globs).
    Drop(Vec<String>),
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
