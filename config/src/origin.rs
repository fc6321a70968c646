//! The parts of a [`crate::Site`]: its upstreams, limits and cache key.

use std::time::Duration;

use serde::Deserialize;

use crate::declaration::{FromRow, declare_settings, or_empty};
use crate::key_spec::{CLIENT_RANGES, FILE, HOUR, Kind, count, span};
use crate::shape::Shape;
use crate::token::TokenHash;
use crate::units::Span;
use crate::value::Row;

pub(crate) const WAIT: Kind = span(Span::millis(1), Span::secs(86_400));
pub(crate) static UPSTREAM: Kind = Kind::Table { fields: UPSTREAM_FIELDS, short: Some("url") };

declare_settings! {
    /// One server of an origin.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct UpstreamSpec: FromRow;
    UPSTREAM_FIELDS = "upstreams." {
        "url" {
            doc: "The upstream's protocol and address. With https:// its certificate is verified. h2c:// is HTTP/2 without TLS, as used \
                  for gRPC. A path in the URL is prepended to every request's path. unix:/run/app.sock is HTTP/1.1 over a Unix socket. For \
                  another protocol or a path, write it as nginx does: h2c://unix:/run/app.sock:/path.",
            kind: Kind::Text(Shape::UpstreamUrl),
            with: required().example("https://app-1.internal:8443"),
            level: 0,
            field url: String = or_empty(Row::string),
        },
        "weight" {
            doc: "The upstream's share of the requests, relative to the other upstreams.",
            kind: count(1, 1000),
            with: default("1"),
            level: 0,
            field weight: u32 = or_empty(Row::count),
        },
        "backup" {
            doc: "Whether the upstream is used only when no other upstream is healthy.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
            field backup: bool = or_empty(Row::boolean),
        },
    }

    /// The settings of active health checks.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct HealthSpec: FromRow;
    HEALTH = "health." {
        "path" {
            doc: "The path to request. Any 2xx or 3xx response counts as healthy.",
            kind: Kind::Text(Shape::UrlPath),
            with: required().example("/health"),
            level: 0,
            field path: String = or_empty(Row::string),
        },
        "every" {
            doc: "The interval between health checks.",
            kind: span(Span::millis(100), HOUR),
            with: default("5s"),
            level: 0,
            field every: Duration = or_empty(Row::time),
        },
        "timeout" {
            doc: "The timeout for one health check.",
            kind: span(Span::millis(10), HOUR),
            with: default("2s"),
            level: 0,
            field timeout: Duration = or_empty(Row::time),
        },
        "down" {
            doc: "The number of consecutive failed checks after which the upstream gets no more requests.",
            kind: count(1, 100),
            with: default("2"),
            level: 0,
            field down: u32 = or_empty(Row::count),
        },
        "up" {
            doc: "The number of consecutive successful checks after which the upstream gets requests again.",
            kind: count(1, 100),
            with: default("2"),
            level: 0,
            field up: u32 = or_empty(Row::count),
        },
    }

    /// Connection settings for an origin's upstreams.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct TransferSpec: FromRow;
    TRANSFER = "" {
        "balance" {
            doc: "The load balancing method. \"least\" picks two upstreams at random and uses the faster and less busy one. The other \
                  methods send the same client, URL or cookie value to the same upstream.",
            kind: Kind::Text(Shape::Balance),
            with: default("least"),
            level: 0,
        },
        "host" {
            doc: "The Host header sent to the upstreams. Defaults to the host that the client requested.",
            kind: Kind::Text(Shape::Host),
            with: example("app.internal"),
            level: 0,
        },
        "connect_timeout" {
            doc: "The timeout for connecting to an upstream, including the TLS handshake.",
            kind: WAIT,
            with: default("3s"),
            level: 0,
            field connect_timeout: Duration = or_empty(Row::time),
        },
        "first_byte_timeout" {
            doc: "The timeout from sending a request until the response headers arrive. After it, the client gets 504.",
            kind: WAIT,
            with: default("1min"),
            level: 0,
            field first_byte_timeout: Duration = or_empty(Row::time),
        },
        "between_bytes_timeout" {
            doc: "The timeout between two reads of a response body. Data from the client restarts it. It does not apply to WebSockets and \
                  event streams.",
            kind: WAIT,
            with: default("1min"),
            level: 0,
            field between_bytes_timeout: Duration = or_empty(Row::time),
        },
        "keep_alive" {
            doc: "How long an idle upstream connection is kept open. A connection that has been idle for long is never used for a request \
                  that is unsafe to retry.",
            kind: WAIT,
            with: default("1min"),
            level: 0,
            field keep_alive: Duration = or_empty(Row::time),
        },
        "tries" {
            doc: "The maximum number of attempts per request, including the first. A request that the upstream may have processed is \
                  retried only if that is safe.",
            kind: count(1, 10),
            with: default("2"),
            level: 0,
            field tries: u32 = or_empty(Row::count),
        },
        "retry_on_5xx" {
            doc: "Whether GET and HEAD requests are also retried after a 502, 503 or 504 response.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
            field retry_on_5xx: bool = or_empty(Row::boolean),
        },
        "max_fails" {
            doc: "The number of failures within fail_time after which an upstream is taken out of rotation for fail_time. The last \
                  upstream is never taken out. 0 disables this.",
            kind: count(0, 1000),
            with: default("3"),
            level: 0,
            field max_fails: u32 = or_empty(Row::count),
        },
        "fail_time" {
            doc: "The window in which max_fails is counted, and the time for which a failing upstream is then out of rotation.",
            kind: WAIT,
            with: default("10s"),
            level: 0,
            field fail_time: Duration = or_empty(Row::time),
        },
        "slow_start" {
            doc: "The time over which a recovered upstream ramps up to its full share of requests, so that its caches can warm up.",
            kind: span(Span::millis(0), HOUR),
            with: default("10s"),
            level: 0,
            field slow_start: Duration = or_empty(Row::time),
        },
        "max_connections" {
            doc: "The maximum number of connections from one daemon to each upstream. 0 means no limit.",
            kind: count(0, 1_000_000),
            with: default("0"),
            level: 0,
            field max_connections: u32 = or_empty(Row::count),
        },
        "max_pending" {
            doc: "The maximum number of requests that wait for an upstream connection. Further requests get 503. 0 means no limit.",
            kind: count(0, 1_000_000),
            with: default("0"),
            level: 0,
            field max_pending: u32 = or_empty(Row::count),
        },
        /// Which upstream gets a request.
        field balance: BalanceSpec = |row| row.text("balance").map(balance_of).unwrap_or_default(),
        "http2" {
            doc: "Whether HTTP/2 is offered to upstreams that use TLS.",
            kind: Kind::Bool,
            with: default("true"),
            level: 0,
            field http2: bool = or_empty(Row::boolean),
        },
        "send_proxy" {
            doc: "The version of the PROXY protocol header that passes the client's address to upstreams. 0 sends none.",
            kind: count(0, 2),
            with: default("0"),
            level: 0,
            field send_proxy: u8 = or_empty(Row::count),
        },
        "tls" {
            doc: "TLS settings for connections to the upstreams.",
            kind: Kind::Table { fields: TLS, short: None },
            with: example("{ ca = \"/etc/isochrone/origin-ca.pem\" }"),
            level: 0,
        },
    }

    TLS = "tls." {
        "ca" {
            doc: "The CA bundle that verifies the upstreams' certificates, or their own self-signed certificates, in PEM format. The file \
                  must exist on every daemon. Defaults to the system's trust store.",
            kind: FILE,
            with: example("/etc/isochrone/origin-ca.pem"),
            level: 0,
            field ca: Option<String> = Row::string,
        },
        "cert" {
            doc: "The client certificate for mutual TLS, in PEM format. The file must exist on every daemon.",
            kind: FILE,
            with: example("/etc/isochrone/client.pem"),
            level: 0,
        },
        "key" {
            doc: "The client certificate's private key, in PEM format. The file must exist on every daemon.",
            kind: FILE,
            with: example("/etc/isochrone/client.key"),
            level: 0,
        },
        /// A client certificate for TLS and its key, PEM files.
        field client_certificate: Option<(String, String)> = client_certificate_of,
        "insecure" {
            doc: "Whether to skip certificate verification. Anyone on the network path can then read and modify the traffic.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
            field insecure: bool = or_empty(Row::boolean),
        },
        /// The `Host` sent to upstreams. `None` forwards the client's.
        field host: Option<String> = |row| row.string("host"),
    }

    /// Purge methods for this origin's CMS, in addition to those that every origin supports.
    #[derive(Debug, Clone, PartialEq, Eq, Default)]
    pub struct PurgeSpec: FromRow;
    PURGE = "purge." {
        "clients" {
            doc: "Client addresses that may purge this origin, in addition to each daemon's proxy.purge_clients.",
            kind: CLIENT_RANGES,
            with: default(""),
            level: 0,
        },
        "key_sha256" {
            doc: "The SHA-256 hash of a key that allows purging this origin, and no other, from any address. Clients send the key in \
                  X-Purge-Key, Fastly-Key or X-Auth-Key, or as a bearer token.",
            kind: Kind::Text(Shape::Sha256),
            with: secret().example("9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"),
            level: 0,
            field key: Option<TokenHash> = |row, name| row.text(name)?.parse().ok(),
        },
        "path" {
            doc: "A path prefix for purging by GET, as in nginx. With \"/purge\", a GET of /purge/a purges /a.",
            kind: Kind::Text(Shape::PathPrefix),
            with: example("/purge"),
            level: 0,
            field path: Option<String> = purge_prefix,
        },
        "refresh" {
            doc: "Whether a GET with Cache-Control: no-cache or X-Refresh purges its URL first, if the client is allowed to purge.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
            field refresh: bool = or_empty(Row::boolean),
        },
        "hostless" {
            doc: "Whether a purge applies to its path on all hosts of the origin, and a purge of / applies to everything. Shopware expects \
                  this.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
            field hostless: bool = or_empty(Row::boolean),
        },
    }
}

impl Default for TransferSpec {
    fn default() -> Self {
        Self::of_defaults(TRANSFER)
    }
}

fn balance_of(text: &str) -> BalanceSpec {
    match text.split_once(':') {
        Some((_, cookie)) => BalanceSpec::Cookie(cookie.to_owned()),
        None if text == "client" => BalanceSpec::Client,
        None if text == "uri" => BalanceSpec::Uri,
        None => BalanceSpec::Least,
    }
}

fn client_certificate_of(origin: &Row) -> Option<(String, String)> {
    let tls = origin.table("tls")?;
    tls.string("cert").zip(tls.string("key"))
}

fn purge_prefix(table: &Row, name: &str) -> Option<String> {
    let prefix = table.text(name)?.trim_end_matches('/');
    (!prefix.is_empty()).then(|| prefix.to_owned())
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
