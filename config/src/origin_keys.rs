//! The keys of an origin in the cluster file.

use crate::kind::Kind;
use crate::node_keys::{HOUR, count, span};
use crate::presets::PRESET_NAMES;
use crate::route_keys::{PATTERNS, RANGES, ROUTE};
use crate::schema::{KeySpec, joined};
use crate::shape::Shape;
use crate::units::Span;

const WAIT: Kind = span(Span::millis(1), Span::secs(86_400));
const FILE: Kind = Kind::Text(Shape::AbsolutePath);
static HOST_PATTERN: Kind = Kind::Text(Shape::HostPattern);
static ADDRESS_SOURCE: Kind = Kind::Text(Shape::AddressSource);
static METHOD: Kind = Kind::Text(Shape::Method);
static PATH_PATTERN: Kind = Kind::Text(Shape::PathPattern);
static PATTERN: Kind = Kind::Text(Shape::Pattern);
static PAGE: Kind = Kind::Page;
static UPSTREAM: Kind = Kind::Table { fields: UPSTREAM_FIELDS, short: Some("url") };

static UPSTREAM_FIELDS: &[KeySpec] = &[
    KeySpec::new(
        "url",
        Kind::Text(Shape::UpstreamUrl),
        "What it speaks and where it is. https:// has its certificate checked, h2c:// is HTTP/2 without TLS, as for gRPC; a path goes in front of every request's.",
    )
    .required()
    .example("https://app-1.internal:8443"),
    KeySpec::new("weight", count(1, 1000), "Its share beside the others.").default("1"),
    KeySpec::new("backup", Kind::Bool, "Whether it is asked only when no other one is well.").default("false"),
];

static HEALTH: &[KeySpec] = &[
    KeySpec::new("path", Kind::Text(Shape::UrlPath), "What is asked for; any 2xx or 3xx is well.").required().example("/health"),
    KeySpec::new("every", span(Span::millis(100), HOUR), "How often.").default("5s"),
    KeySpec::new("timeout", span(Span::millis(10), HOUR), "How long an answer may take.").default("2s"),
    KeySpec::new("down", count(1, 100), "So many bad answers in a row, and it gets no more requests.").default("2"),
    KeySpec::new("up", count(1, 100), "So many good ones, and it gets requests again.").default("2"),
];

static TLS: &[KeySpec] = &[
    KeySpec::new(
        "ca",
        FILE,
        "A file with the authorities that their certificates must come from, PEM, on every daemon. Unset, those that the system trusts.",
    )
    .example("/etc/isochrone/origin-ca.pem"),
    KeySpec::new("cert", FILE, "The certificate that this side shows, PEM, on every daemon.").example("/etc/isochrone/client.pem"),
    KeySpec::new("key", FILE, "Its private key, PEM, on every daemon.").example("/etc/isochrone/client.key"),
    KeySpec::new("insecure", Kind::Bool, "Whether their certificates are not looked at: anybody between can read and change everything.")
        .default("false"),
];

static PURGE: &[KeySpec] = &[
    KeySpec::new("clients", RANGES, "Who may purge this origin's pages, beside proxy.purge_clients of the daemons.").default(""),
    KeySpec::new(
        "key_sha256",
        Kind::Text(Shape::Sha256),
        "The SHA-256 sum of a key with which this origin, and no other, is purged from any address: in X-Purge-Key, Fastly-Key, X-Auth-Key or as a bearer token.",
    )
    .secret()
    .example("9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"),
    KeySpec::new("path", Kind::Text(Shape::PathPrefix), "A GET below this path purges the page that follows it, as with nginx.").example("/purge"),
    KeySpec::new("refresh", Kind::Bool, "Whether a GET with Cache-Control: no-cache or X-Refresh from those clients purges its page first.").default("false"),
    KeySpec::new("hostless", Kind::Bool, "Whether a purge's path stands for that page on all hosts of the origin, and / for all pages, as Shopware means it.")
        .default("false"),
];

static MAINTENANCE: &[KeySpec] = &[
    KeySpec::new("on", Kind::Bool, "Whether visitors get 503, with the page for it in errors.").default("true"),
    KeySpec::new("allow", RANGES, "Clients that pass all the same.").default(""),
];

static MATCH: &[KeySpec] = &[
    KeySpec::new(
        "path",
        Kind::OneOrMore { item: &PATH_PATTERN, max: 256 },
        "The path is one of these. * stands for any text, slashes too.",
    )
    .example("/api/*"),
    KeySpec::new("method", Kind::OneOrMore { item: &METHOD, max: 32 }, "The method is one of these.").example("GET"),
    KeySpec::new(
        "header",
        Kind::Map { name: Shape::FieldName, item: &PATTERN, max: 32 },
        "Each of these header fields is there with such a value; \"*\" is any.",
    )
    .example("{ X-Requested-With = \"*\" }"),
    KeySpec::new("cookie", PATTERNS, "One of these cookies is there.").example("session"),
    KeySpec::new("query", PATTERNS, "One of these query parameters is there.").example("preview"),
    KeySpec::new("client", RANGES, "The visitor's address is in one of these ranges.").example("10.0.0.0/8"),
];

const OWN: &[KeySpec] = &[
    KeySpec::new("name", Kind::Text(Shape::Label), "Its name in logs and metrics. Unset, the first host.").unique().example("shop"),
    KeySpec::new(
        "hosts",
        Kind::OneOrMore { item: &HOST_PATTERN, max: 1024 },
        "The hosts that it answers for; each belongs to one origin. An exact name comes before a wildcard, a long wildcard before a short one.",
    )
    .required()
    .example("shop.example, www.shop.example"),
    KeySpec::new(
        "upstreams",
        Kind::OneOrMore { item: &UPSTREAM, max: 256 },
        "The servers that pages come from. Their names are looked up as often as DNS says.",
    )
    .required()
    .example("[\"https://app-1.internal:8443\", { url = \"https://spare.internal:8443\", backup = true }]"),
    KeySpec::new(
        "profile",
        Kind::Choice(&["safe", "rfc9111"]),
        "\"safe\": no answer that sets a cookie is cached, and what the origin says nothing about is not guessed for visitors with cookies. \"rfc9111\": the RFC alone decides.",
    )
    .default("safe"),
    KeySpec::new(
        "preset",
        Kind::Choice(&PRESET_NAMES),
        "Settings and rules that suit a CMS. What the origin says itself comes first; `isochrone config show --config` with this file spells them out.",
    )
    .example("symfony"),
    KeySpec::new("health", Kind::Table { fields: HEALTH, short: Some("path") }, "How its servers are asked whether they are well. Unset, only visitors' requests tell.")
        .example("\"/health\""),
    KeySpec::new(
        "balance",
        Kind::Text(Shape::Balance),
        "Which server gets a request. \"least\": of two taken at random, the one that is quicker and has less to do. The others keep a client, a URL or a cookie's value at one server.",
    )
    .default("least"),
    KeySpec::new("host", Kind::Text(Shape::Host), "The Host that its servers see. Unset, the one that the visitor asked for.").example("app.internal"),
    KeySpec::new("connect_timeout", WAIT, "The longest that a connection to a server may take, TLS included.").default("3s"),
    KeySpec::new("first_byte_timeout", WAIT, "From a request to the head of its answer; after it visitors get 504.").default("1min"),
    KeySpec::new("between_bytes_timeout", WAIT, "The longest silence inside an answer. WebSockets and event streams may be silent for ever.").default("1min"),
    KeySpec::new("keep_alive", WAIT, "How long an idle connection to a server is kept. One that was idle for long is never used for what must not run twice.").default("1min"),
    KeySpec::new("tries", count(1, 10), "How often a request is tried in all. One that may have run is only repeated where that does no harm.").default("2"),
    KeySpec::new("retry_on_5xx", Kind::Bool, "Whether GET and HEAD are tried again on 502, 503 and 504 too.").default("false"),
    KeySpec::new("max_fails", count(0, 1000), "So many failures within fail_time take a server out for as long; the last one stays. 0: none is taken out.").default("3"),
    KeySpec::new("fail_time", WAIT, "See max_fails.").default("10s"),
    KeySpec::new("slow_start", span(Span::millis(0), HOUR), "How long a server that returns gets a growing share, until its caches are warm.").default("10s"),
    KeySpec::new("max_connections", count(0, 1_000_000), "Connections of one daemon to each server at a time. 0 is no limit.").default("0"),
    KeySpec::new("max_pending", count(0, 1_000_000), "Requests that may wait for one of them; a further one is answered 503. 0 is no limit.").default("0"),
    KeySpec::new("http2", Kind::Bool, "Whether HTTP/2 is offered to servers with TLS.").default("true"),
    KeySpec::new("send_proxy", count(0, 2), "The version of the PROXY protocol that tells servers of the visitor first. 0: none.").default("0"),
    KeySpec::new("tls", Kind::Table { fields: TLS, short: None }, "TLS towards its servers.").example("{ ca = \"/etc/isochrone/origin-ca.pem\" }"),
    KeySpec::new(
        "errors",
        Kind::Map { name: Shape::ErrorStatus, item: &PAGE, max: 64 },
        "Own pages for errors that are told here, by status or class; `isochrone apply` puts the files' text in. Whoever wants JSON gets JSON.",
    )
    .example("{ 503 = \"<h1>Back soon</h1>\", 5xx = \"<h1>That went wrong</h1>\" }"),
    KeySpec::new("purge", Kind::Table { fields: PURGE, short: None }, "Purges with PURGE and its like.").example("{ clients = [\"10.0.0.0/16\"] }"),
    KeySpec::new(
        "isolation",
        Kind::Choice(&["serve", "refuse"]),
        "What a daemon does with cacheable requests while it is cut off from the majority and may miss purges: \"serve\" answers with detail=isolated in Cache-Status, \"refuse\" with 503.",
    )
    .default("serve"),
    KeySpec::new("deny", Kind::OneOrMore { item: &ADDRESS_SOURCE, max: 4096 }, "Clients that get 403. \"kv:data/blocked\" stands for the members of that set, as it changes.")
        .example("192.0.2.0/24, kv:data/blocked"),
    KeySpec::new("maintenance", Kind::Table { fields: MAINTENANCE, short: Some("on") }, "Closes the site. Nothing is cached meanwhile.")
        .example("{ on = false, allow = [\"192.0.2.7\"] }"),
];

const CONDITIONS: &[KeySpec] = &[KeySpec::new(
    "match",
    Kind::Table { fields: MATCH, short: None },
    "The requests that the rule is for: all of these have to hold. Without any it is for all that come so far.",
)
.example("{ path = \"/api/*\", cookie = \"session\" }")];

pub(crate) static RULE: [KeySpec; CONDITIONS.len() + ROUTE.len()] = joined(CONDITIONS, ROUTE);

const RULES: &[KeySpec] = &[KeySpec::new(
    "rule",
    Kind::Tables(&RULE),
    "Rules for some of its requests, in order: the first that holds is taken, and none after it. What it says comes before what the origin says.",
)
.default("")];

const SHARED: [KeySpec; OWN.len() + ROUTE.len()] = joined(OWN, ROUTE);

pub(crate) static ORIGIN: [KeySpec; SHARED.len() + RULES.len()] = joined(&SHARED, RULES);
