//! The keys of an origin in the cluster file.

use crate::access_keys::CLIENT_CERTIFICATES;
use crate::acme_keys::ACME_OF_SITE;
use crate::key_spec::{HOUR, KeySpec, Kind, count, joined, span};
use crate::presets::PRESET_NAMES;
use crate::route::{PATTERNS, RANGES, ROUTE};
use crate::shape::Shape;
use crate::units::Span;

const WAIT: Kind = span(Span::millis(1), Span::secs(86_400));
const FILE: Kind = Kind::Text(Shape::AbsolutePath);
static HOST_PATTERN: Kind = Kind::Text(Shape::HostPattern);
static ADDRESS_SOURCE: Kind = Kind::Text(Shape::AddressSource);
static METHOD: Kind = Kind::Text(Shape::Method);
static PATH_PATTERN: Kind = Kind::Text(Shape::PathPattern);
static PATTERN: Kind = Kind::Text(Shape::Pattern);
const VALUE_PATTERNS: Kind = Kind::Map { name: Shape::Label, item: &PATTERN, max: 32 };
static PAGE: Kind = Kind::Page;
static UPSTREAM: Kind = Kind::Table { fields: UPSTREAM_FIELDS, short: Some("url") };

static UPSTREAM_FIELDS: &[KeySpec] = &[
    KeySpec::new(
        "url",
        Kind::Text(Shape::UpstreamUrl),
        "The upstream's protocol and address. With https:// its certificate is verified. h2c:// is HTTP/2 without TLS, as used for gRPC. \
         A path in the URL is prepended to every request's path. unix:/run/app.sock is HTTP/1.1 over a Unix socket. For another \
         protocol or a path, write it as nginx does: h2c://unix:/run/app.sock:/path.",
    )
    .required()
    .example("https://app-1.internal:8443"),
    KeySpec::new("weight", count(1, 1000), "The upstream's share of the requests, relative to the other upstreams.").default("1"),
    KeySpec::new("backup", Kind::Bool, "Whether the upstream is used only when no other upstream is healthy.").default("false"),
];

static HEALTH: &[KeySpec] = &[
    KeySpec::new("path", Kind::Text(Shape::UrlPath), "The path to request. Any 2xx or 3xx response counts as healthy.")
        .required()
        .example("/health"),
    KeySpec::new("every", span(Span::millis(100), HOUR), "The interval between health checks.").default("5s"),
    KeySpec::new("timeout", span(Span::millis(10), HOUR), "The timeout for one health check.").default("2s"),
    KeySpec::new("down", count(1, 100), "The number of consecutive failed checks after which the upstream gets no more requests.")
        .default("2"),
    KeySpec::new("up", count(1, 100), "The number of consecutive successful checks after which the upstream gets requests again.")
        .default("2"),
];

static TLS: &[KeySpec] = &[
    KeySpec::new(
        "ca",
        FILE,
        "The CA bundle that verifies the upstreams' certificates, or their own self-signed certificates, in PEM format. The file must \
         exist on every daemon. Defaults to the system's trust store.",
    )
    .example("/etc/isochrone/origin-ca.pem"),
    KeySpec::new("cert", FILE, "The client certificate for mutual TLS, in PEM format. The file must exist on every daemon.")
        .example("/etc/isochrone/client.pem"),
    KeySpec::new("key", FILE, "The client certificate's private key, in PEM format. The file must exist on every daemon.")
        .example("/etc/isochrone/client.key"),
    KeySpec::new(
        "insecure",
        Kind::Bool,
        "Whether to skip certificate verification. Anyone on the network path can then read and modify the traffic.",
    )
    .default("false"),
];

static PURGE: &[KeySpec] = &[
    KeySpec::new("clients", RANGES, "Client addresses that may purge this origin, in addition to each daemon's proxy.purge_clients.")
        .default(""),
    KeySpec::new(
        "key_sha256",
        Kind::Text(Shape::Sha256),
        "The SHA-256 hash of a key that allows purging this origin, and no other, from any address. Clients send the key in X-Purge-Key, \
         Fastly-Key or X-Auth-Key, or as a bearer token.",
    )
    .secret()
    .example("9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"),
    KeySpec::new(
        "path",
        Kind::Text(Shape::PathPrefix),
        "A path prefix for purging by GET, as in nginx. With \"/purge\", a GET of /purge/a purges /a.",
    )
    .example("/purge"),
    KeySpec::new(
        "refresh",
        Kind::Bool,
        "Whether a GET with Cache-Control: no-cache or X-Refresh purges its URL first, if the client is allowed to purge.",
    )
    .default("false"),
    KeySpec::new(
        "hostless",
        Kind::Bool,
        "Whether a purge applies to its path on all hosts of the origin, and a purge of / applies to everything. Shopware expects this.",
    )
    .default("false"),
];

static MAINTENANCE: &[KeySpec] = &[
    KeySpec::new("on", Kind::Bool, "Whether maintenance mode is on. Clients then get 503, with the matching page from errors.")
        .default("true"),
    KeySpec::new("allow", RANGES, "Client addresses that can still reach the site.").default(""),
];

static MATCH: &[KeySpec] = &[
    KeySpec::new(
        "path",
        Kind::OneOrMore { item: &PATH_PATTERN, max: 256 },
        "Matches if the path matches one of these patterns. * matches any text, including slashes.",
    )
    .example("/api/*"),
    KeySpec::new("method", Kind::OneOrMore { item: &METHOD, max: 32 }, "Matches if the method is one of these.").example("GET"),
    KeySpec::new(
        "header",
        Kind::Map { name: Shape::FieldName, item: &PATTERN, max: 32 },
        "Matches if each of these headers is present and its value matches the pattern. \"*\" matches any value.",
    )
    .example("{ X-Requested-With = \"*\" }"),
    KeySpec::new("cookie", PATTERNS, "Matches if one of these cookies is present.").example("session"),
    KeySpec::new("query", PATTERNS, "Matches if one of these query parameters is present.").example("preview"),
    KeySpec::new("cookie_value", VALUE_PATTERNS, "Matches if each of these cookies is present and its value matches the pattern.")
        .example("{ beta = \"1\" }"),
    KeySpec::new("query_value", VALUE_PATTERNS, "Matches if each of these query parameters is present and its value matches the pattern.")
        .example("{ action = \"edit\" }"),
    KeySpec::new("scheme", Kind::Choice(&["http", "https"]), "Matches if the client uses this scheme.").example("http"),
    KeySpec::new("client", RANGES, "Matches if the client's address is in one of these ranges.").example("10.0.0.0/8"),
];

const OWN: &[KeySpec] = &[
    KeySpec::new("name", Kind::Text(Shape::Label), "The origin's name in logs and metrics. Defaults to the first host.")
        .unique()
        .example("shop"),
    KeySpec::new(
        "hosts",
        Kind::OneOrMore { item: &HOST_PATTERN, max: 1024 },
        "The host names that this origin serves. A host can belong to only one origin. An exact name takes precedence over a wildcard, \
         and a longer wildcard over a shorter one.",
    )
    .required()
    .example("shop.example, www.shop.example"),
    KeySpec::new(
        "upstreams",
        Kind::OneOrMore { item: &UPSTREAM, max: 256 },
        "The servers that requests are forwarded to. Their names are resolved again when the DNS TTL expires.",
    )
    .required()
    .example("[\"https://app-1.internal:8443\", { url = \"https://spare.internal:8443\", backup = true }]"),
    KeySpec::new(
        "acme",
        Kind::Table { fields: ACME_OF_SITE, short: Some("on") },
        "Automatic HTTPS. The cluster orders and renews a certificate for each host, from the CA in [acme].",
    )
    .example("true"),
    KeySpec::new(
        "client_certificates",
        Kind::Table { fields: CLIENT_CERTIFICATES, short: Some("ca") },
        "Requires a TLS client certificate for all requests. The site is then not served over HTTP/3.",
    )
    .example("\"/etc/isochrone/clients-ca.pem\""),
    KeySpec::new(
        "profile",
        Kind::Choice(&["safe", "rfc9111"]),
        "The defaults for what is cached. \"safe\": responses with Set-Cookie are not cached, and requests with cookies get no heuristic \
         freshness lifetime. \"rfc9111\": only the RFC's rules apply.",
    )
    .default("safe"),
    KeySpec::new(
        "preset",
        Kind::Choice(&PRESET_NAMES),
        "Ready-made settings and rules for a CMS. The origin's own settings take precedence. `isochrone config show --config` with this \
         file prints what the preset expands to.",
    )
    .example("symfony"),
    KeySpec::new(
        "health",
        Kind::Table { fields: HEALTH, short: Some("path") },
        "Active health checks of the upstreams. If unset, failures are detected only from client requests.",
    )
    .example("\"/health\""),
    KeySpec::new(
        "balance",
        Kind::Text(Shape::Balance),
        "The load balancing method. \"least\" picks two upstreams at random and uses the faster and less busy one. The other methods send \
         the same client, URL or cookie value to the same upstream.",
    )
    .default("least"),
    KeySpec::new("host", Kind::Text(Shape::Host), "The Host header sent to the upstreams. Defaults to the host that the client requested.")
        .example("app.internal"),
    KeySpec::new("connect_timeout", WAIT, "The timeout for connecting to an upstream, including the TLS handshake.").default("3s"),
    KeySpec::new(
        "first_byte_timeout",
        WAIT,
        "The timeout from sending a request until the response headers arrive. After it, the client gets 504.",
    )
    .default("1min"),
    KeySpec::new(
        "between_bytes_timeout",
        WAIT,
        "The timeout between two reads of a response body. It does not apply to WebSockets and event streams.",
    )
    .default("1min"),
    KeySpec::new(
        "keep_alive",
        WAIT,
        "How long an idle upstream connection is kept open. A connection that has been idle for long is never used for a request that is \
         unsafe to retry.",
    )
    .default("1min"),
    KeySpec::new(
        "tries",
        count(1, 10),
        "The maximum number of attempts per request, including the first. A request that the upstream may have processed is retried only \
         if that is safe.",
    )
    .default("2"),
    KeySpec::new("retry_on_5xx", Kind::Bool, "Whether GET and HEAD requests are also retried after a 502, 503 or 504 response.")
        .default("false"),
    KeySpec::new(
        "max_fails",
        count(0, 1000),
        "The number of failures within fail_time after which an upstream is taken out of rotation for fail_time. The last upstream is \
         never taken out. 0 disables this.",
    )
    .default("3"),
    KeySpec::new(
        "fail_time",
        WAIT,
        "The window in which max_fails is counted, and the time for which a failing upstream is then out of rotation.",
    )
    .default("10s"),
    KeySpec::new(
        "slow_start",
        span(Span::millis(0), HOUR),
        "The time over which a recovered upstream ramps up to its full share of requests, so that its caches can warm up.",
    )
    .default("10s"),
    KeySpec::new(
        "max_connections",
        count(0, 1_000_000),
        "The maximum number of connections from one daemon to each upstream. 0 means no limit.",
    )
    .default("0"),
    KeySpec::new(
        "max_pending",
        count(0, 1_000_000),
        "The maximum number of requests that wait for an upstream connection. Further requests get 503. 0 means no limit.",
    )
    .default("0"),
    KeySpec::new("http2", Kind::Bool, "Whether HTTP/2 is offered to upstreams that use TLS.").default("true"),
    KeySpec::new(
        "send_proxy",
        count(0, 2),
        "The version of the PROXY protocol header that passes the client's address to upstreams. 0 sends none.",
    )
    .default("0"),
    KeySpec::new("tls", Kind::Table { fields: TLS, short: None }, "TLS settings for connections to the upstreams.")
        .example("{ ca = \"/etc/isochrone/origin-ca.pem\" }"),
    KeySpec::new(
        "errors",
        Kind::Map { name: Shape::ErrorStatus, item: &PAGE, max: 64 },
        "Custom pages for errors that the proxy generates, by status code or class. `isochrone apply` inlines pages that are given as \
         files. Clients that request JSON still get JSON.",
    )
    .example("{ 503 = \"<h1>Back soon</h1>\", 5xx = \"<h1>That went wrong</h1>\" }"),
    KeySpec::new("purge", Kind::Table { fields: PURGE, short: None }, "Purging with PURGE and similar HTTP requests.")
        .example("{ clients = [\"10.0.0.0/16\"] }"),
    KeySpec::new(
        "isolation",
        Kind::Choice(&["serve", "refuse"]),
        "How a daemon handles cacheable requests while it is partitioned from the majority and may miss purges. \"serve\" responds as \
         usual, with detail=isolated in Cache-Status. \"refuse\" responds with 503.",
    )
    .default("serve"),
    KeySpec::new(
        "deny",
        Kind::OneOrMore { item: &ADDRESS_SOURCE, max: 4096 },
        "Client addresses that get 403. An entry such as \"kv:data/blocked\" denies the members of that set in the key-value store, and \
         follows changes to it.",
    )
    .example("192.0.2.0/24, kv:data/blocked"),
    KeySpec::new(
        "maintenance",
        Kind::Table { fields: MAINTENANCE, short: Some("on") },
        "Maintenance mode, which closes the site to clients. Nothing is cached while it is on.",
    )
    .example("{ on = false, allow = [\"192.0.2.7\"] }"),
];

const CONDITIONS: &[KeySpec] = &[KeySpec::new(
    "match",
    Kind::Table { fields: MATCH, short: None },
    "The conditions of the rule. A request must meet all of them. A rule without conditions matches every request that no earlier rule \
     matched.",
)
.example("{ path = \"/api/*\", cookie = \"session\" }")];

/// The origin's settings for upstreams that a rule can override. Here they have no defaults.
pub(crate) const BACKEND: &[KeySpec] = &[
    KeySpec::new(
        "upstreams",
        Kind::OneOrMore { item: &UPSTREAM, max: 256 },
        "The servers for this rule's requests. The origin's settings for connections, retries and TLS apply to them too.",
    )
    .example("[\"http://api.internal:4000\"]"),
    KeySpec::new(
        "health",
        Kind::Table { fields: HEALTH, short: Some("path") },
        "Active health checks for this rule. The origin's checks do not apply to a rule's own upstreams.",
    )
    .example("\"/api/health\""),
    KeySpec::new("host", Kind::Text(Shape::Host), "Overrides the origin's host.").example("api.internal"),
    KeySpec::new("connect_timeout", WAIT, "Overrides the origin's connect_timeout.").example("10s"),
    KeySpec::new("first_byte_timeout", WAIT, "Overrides the origin's first_byte_timeout.").example("5min"),
    KeySpec::new("between_bytes_timeout", WAIT, "Overrides the origin's between_bytes_timeout.").example("5min"),
];

const RULE_ONLY: [KeySpec; CONDITIONS.len() + BACKEND.len()] = joined(CONDITIONS, BACKEND);

pub(crate) static RULE: [KeySpec; RULE_ONLY.len() + ROUTE.len()] = joined(&RULE_ONLY, ROUTE);

const RULES: &[KeySpec] = &[KeySpec::new(
    "rule",
    Kind::Tables(&RULE),
    "Rules that override the origin's settings for some requests. They are checked in order, and only the first match applies.",
)
.default("")];

const SHARED: [KeySpec; OWN.len() + ROUTE.len()] = joined(OWN, ROUTE);

pub(crate) static ORIGIN: [KeySpec; SHARED.len() + RULES.len()] = joined(&SHARED, RULES);
