//! The settings for request handling. An origin sets them for all of its requests, and a rule overrides them for some.

use crate::access_keys::ACCESS_OF_ROUTE;
use crate::kind::Kind;
use crate::node_keys::{bytes, count, span};
use crate::schema::{KeySpec, joined};
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

/// Up to ten years, which exceeds the longest TTLs in common use.
const TTL: Kind = span(Span::millis(0), Span::secs(3653 * 86_400));
static TTL_ITEM: Kind = TTL;
static PATTERN: Kind = Kind::Text(Shape::Pattern);
static RANGE: Kind = Kind::Text(Shape::AddressRange);
static FIELD_NAME: Kind = Kind::Text(Shape::FieldName);
static FREE_FIELD_NAME: Kind = Kind::Text(Shape::FreeFieldName);
static FIELD_VALUE: Kind = Kind::Text(Shape::FieldValue);
static STATUS: Kind = count(200, 599);
static LANGUAGE: Kind = Kind::Text(Shape::Language);

pub(crate) const PATTERNS: Kind = Kind::OneOrMore { item: &PATTERN, max: 256 };
const HEADER_PATTERNS: Kind = Kind::Map { name: Shape::FieldName, item: &PATTERN, max: 32 };
pub(crate) const RANGES: Kind = Kind::OneOrMore { item: &RANGE, max: 4096 };

static CACHE: &[KeySpec] = &[
    KeySpec::new(
        "mode",
        Kind::Choice(&["on", "off"]),
        "Whether responses are cached. cache = \"off\" is short for a table with only this field.",
    )
    .default("on"),
    KeySpec::new(
        "ttl",
        TTL,
        "The freshness lifetime of responses with a status below 400. It overrides the lifetime that the origin sends.",
    )
    .example("30d"),
    KeySpec::new(
        "ttl_status",
        Kind::Map { name: Shape::Status, item: &TTL_ITEM, max: 64 },
        "Freshness lifetimes by status code. They take precedence over ttl.",
    )
    .example("{ 404 = \"10s\" }"),
    KeySpec::new("browser_ttl", TTL, "The max-age sent to browsers. Purges do not reach browser caches, so keep it short.").example("1h"),
    KeySpec::new(
        "default_ttl",
        TTL,
        "The freshness lifetime of successful responses and permanent redirects that have neither a lifetime nor Last-Modified. If unset, \
         they get none.",
    )
    .example("2min"),
    KeySpec::new(
        "set_cookie",
        Kind::Choice(&["pass", "store", "strip"]),
        "How responses with Set-Cookie are handled. \"pass\" does not cache them. \"strip\" caches them without the header. \"store\" \
         caches them with it, so all clients get the same cookie. The default depends on profile.",
    )
    .example("strip"),
    KeySpec::new(
        "client_directives",
        Kind::Choice(&["honour", "ignore"]),
        "Whether Cache-Control in requests is obeyed. With \"honour\", clients can force a request to the origin. Defaults to \"honour\".",
    )
    .example("ignore"),
    KeySpec::new(
        "uncacheable_ttl",
        TTL,
        "How long a URL is remembered as uncacheable (hit-for-miss), so that its requests skip the cache lock. Defaults to 2min.",
    )
    .example("2min"),
    KeySpec::new(
        "object_bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
        "The maximum size of a cached response. Defaults to 1GiB.",
    )
    .example("100MiB"),
    KeySpec::new("min_uses", count(1, 1000), "The number of requests after which a response is cached. Defaults to 1.").example("2"),
    KeySpec::new(
        "lock_timeout",
        span(Span::millis(10), Span::secs(3600)),
        "How long a request waits for the response headers that another request is fetching, before it goes upstream itself. By default \
         it waits as long as that fetch may take.",
    )
    .example("5s"),
    KeySpec::new("max_variants", count(1, 1024), "The most variants that Vary selects under one cache key. Defaults to 64.").example("256"),
    KeySpec::new(
        "ignore_vary",
        Kind::OneOrMore { item: &FIELD_NAME, max: 32 },
        "Request headers that select no variant, although the origin names them in Vary. The origin still gets them.",
    )
    .example("User-Agent"),
    KeySpec::new(
        "authorization",
        Kind::Choice(&["pass", "cache"]),
        "How requests with an Authorization header are handled. \"pass\" sends them to the origin. \"cache\" lets them share cached \
         responses as RFC 9111 allows. Defaults to \"pass\" in the safe profile, unless key.headers includes Authorization.",
    )
    .example("cache"),
    KeySpec::new("slices", Kind::Bool, "Whether files of 8 MiB or more are fetched and stored in slices of 1 MiB. Defaults to true.")
        .example("false"),
    KeySpec::new(
        "browsers",
        Kind::Choice(&["origin", "no-store"]),
        "What browsers are told. \"origin\" passes on the origin's Cache-Control. \"no-store\" replaces it, unless it says private, so \
         that purges and logins take effect at once. browser_ttl takes precedence. Defaults to \"origin\".",
    )
    .example("no-store"),
    KeySpec::new("statuses", Kind::OneOrMore { item: &STATUS, max: 64 }, "Only responses with these status codes are cached.")
        .example("[200, 404]"),
    KeySpec::new("store_if", HEADER_PATTERNS, "A response is cached only if it has each of these headers, with a matching value.")
        .example("{ Pragma = \"public\" }"),
    KeySpec::new("store_unless", HEADER_PATTERNS, "A response is not cached if it has one of these headers with a matching value.")
        .example("{ X-No-Cache = \"*\" }"),
    KeySpec::new(
        "echoed_headers",
        Kind::OneOrMore { item: &FIELD_NAME, max: 32 },
        "If a request has one of these headers, its response is cached only if it has the same header with the same value.",
    )
    .example("X-Cache-Id"),
];

static STALE: &[KeySpec] = &[
    KeySpec::new(
        "while_revalidate",
        TTL,
        "How long a stale response may be served while it is refreshed in the background, if the origin sends no stale-while-revalidate. \
         Off by default.",
    )
    .example("1min"),
    KeySpec::new(
        "if_error",
        TTL,
        "How long a stale response may be served instead of a 5xx, if the origin sends no stale-if-error. Off by default.",
    )
    .example("1d"),
    KeySpec::new(
        "on_disconnect",
        TTL,
        "How long a stale response may be served while the origin is unreachable, unless the origin's Cache-Control forbids it. Defaults \
         to 1d.",
    )
    .example("7d"),
    KeySpec::new(
        "despite_s_maxage",
        Kind::Bool,
        "Whether these settings also apply to responses with s-maxage, which RFC 9111 forbids and Varnish allows. must-revalidate still \
         prevents stale responses. Defaults to false.",
    )
    .example("true"),
];

static QUERY: &[KeySpec] = &[
    KeySpec::new(
        "mode",
        Kind::Choice(&["all"]),
        "With \"all\", every parameter is part of the cache key, as it is by default. query = \"all\" is short for a table with only this \
         field.",
    )
    .example("all"),
    KeySpec::new("only", PATTERNS, "Only these parameters are part of the cache key.").example("v, w"),
    KeySpec::new(
        "drop",
        PATTERNS,
        "All parameters except these are part of the cache key. \"@marketing\" expands to the common campaign tracking parameters.",
    )
    .example("@marketing"),
];

static KEY: &[KeySpec] = &[
    KeySpec::new("scheme", Kind::Bool, "Whether http and https have separate cache entries. Defaults to true.").example("false"),
    KeySpec::new("query", Kind::Table { fields: QUERY, short: Some("mode") }, "The query parameters that are part of the cache key.")
        .example("{ drop = [\"@marketing\"] }"),
    KeySpec::new(
        "sort",
        Kind::Bool,
        "Whether query parameters are sorted, both in the cache key and in the upstream request, so that ?a&b and ?b&a share an entry. \
         Defaults to false.",
    )
    .example("true"),
    KeySpec::new(
        "cookies",
        PATTERNS,
        "The cookies that are part of the cache key, or [] for none. If unset, all cookies are sent to the origin, and its Vary header \
         decides whether they matter.",
    )
    .example("currency"),
    KeySpec::new(
        "other_cookies",
        Kind::Choice(&["remove", "forward"]),
        "What happens to the cookies that key.cookies does not name. With \"forward\" the origin gets them, and must mark responses that \
         depend on them as private. A response that changes a cookie in the key is then not cached. Defaults to \"remove\".",
    )
    .example("forward"),
    KeySpec::new(
        "drop_cookies",
        PATTERNS,
        "Cookies that are removed from cacheable requests. \"@analytics\" expands to the common cookies that only scripts read.",
    )
    .example("@analytics"),
    KeySpec::new(
        "variant_query",
        PATTERNS,
        "Query parameters that select a variant of a URL. Each value has its own cache entry, and a purge of the URL removes them all.",
    )
    .example("_rsc"),
    KeySpec::new("headers", Kind::OneOrMore { item: &FIELD_NAME, max: 32 }, "The request headers that are part of the cache key.")
        .example("X-Store"),
    KeySpec::new(
        "client_ip",
        Kind::Bool,
        "Whether each client address has its own cache entries. Defaults to true if request.set or rewrite has {client_ip}. Set it to false \
         if cacheable responses do not depend on the address.",
    )
    .example("false"),
    KeySpec::new(
        "device",
        Kind::Bool,
        "Whether mobile and desktop clients have separate cache entries. The origin receives the device class in X-Device.",
    )
    .example("true"),
    KeySpec::new(
        "languages",
        Kind::OneOrMore { item: &LANGUAGE, max: 64 },
        "The languages that the site offers. The origin receives one of them in Accept-Language. The first is the fallback for clients \
         that accept none of them.",
    )
    .example("en, fr"),
];

static ESI: &[KeySpec] = &[
    KeySpec::new(
        "mode",
        Kind::Choice(&["off", "on", "always"]),
        "Which responses are processed. \"on\": those with content=\"ESI/1.0\" in Surrogate-Control. \"always\": also all HTML. \
         esi = \"on\" is short for a table with only this field. Defaults to \"off\".",
    )
    .example("on"),
    KeySpec::new(
        "timeout",
        span(Span::millis(10), Span::secs(3600)),
        "How long one include may take, with its body and its own includes. Defaults to 30s.",
    )
    .example("10s"),
    KeySpec::new("strict", Kind::Bool, "Whether a failed include or an invalid tag fails the page. By default it is left out and logged.")
        .example("true"),
    KeySpec::new("max_includes", count(1, 100_000), "The most includes of one page, at all levels together. Defaults to 10000.")
        .example("256"),
];

static BYPASS: &[KeySpec] = &[KeySpec::new(
    "cookies",
    PATTERNS,
    "Requests with one of these cookies go to the origin, and their responses are not cached. \"@unkeyed\" stands for every cookie that \
     the origin would get although it is not part of the cache key.",
)
.example("SESS*")];

/// `set` is secret, because its values may be credentials for the origin.
static REQUEST: &[KeySpec] = &[
    KeySpec::new(
        "set",
        Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 },
        "Headers to set. They replace the client's headers of the same name. Values may have placeholders, such as {client_ip}.",
    )
    .secret()
    .example("{ X-Site = \"shop\" }"),
    KeySpec::new("remove", Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 }, "Headers to remove.").default(""),
    KeySpec::new(
        "body_bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
        "The maximum size of a request body. Larger requests get 413. The default, 0B, means no limit.",
    )
    .example("20MiB"),
];

static RESPONSE: &[KeySpec] = &[
    KeySpec::new(
        "set",
        Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 },
        "Headers to set. They replace the origin's headers of the same name. Values may have placeholders, such as {cache_status}.",
    )
    .example("{ X-Frame-Options = \"DENY\" }"),
    KeySpec::new("remove", Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 }, "Headers to remove.").default(""),
];

static RATE_LIMIT: &[KeySpec] = &[
    KeySpec::new("requests", count(0, 1_000_000), "The number of requests that one client may send per period. 0 means no limit.")
        .required()
        .example("100"),
    KeySpec::new("per", span(Span::millis(100), Span::secs(86_400)), "The length of the period.").default("1s"),
    KeySpec::new(
        "burst",
        count(1, 1_000_000),
        "The number of requests that an idle client may send at once. Defaults to the value of requests.",
    )
    .example("20"),
    KeySpec::new(
        "scope",
        Kind::Choice(&["daemon", "cluster"]),
        "Whether the limit applies to each daemon separately or to the whole cluster.",
    )
    .default("daemon"),
    KeySpec::new("dry_run", Kind::Bool, "Whether requests over the limit are only counted, and not rejected.").default("false"),
];

const fn table(fields: &'static [KeySpec]) -> Kind {
    Kind::Table { fields, short: None }
}

pub(crate) const ROUTE: &[KeySpec] = &joined::<{ HANDLING.len() + ACCESS_OF_ROUTE.len() }>(HANDLING, ACCESS_OF_ROUTE);

const HANDLING: &[KeySpec] = &[
    KeySpec::new(
        "cache",
        Kind::Table { fields: CACHE, short: Some("mode") },
        "What is cached, and for how long. If unset, the origin's response headers decide.",
    )
    .example("{ ttl = \"30d\", browser_ttl = \"1h\", set_cookie = \"strip\" }"),
    KeySpec::new("stale", table(STALE), "When stale responses may be served.")
        .example("{ while_revalidate = \"1min\", if_error = \"1d\" }"),
    KeySpec::new(
        "key",
        table(KEY),
        "What the cache key includes besides host and path. By default, excluded query parameters and cookies are not sent to the \
         origin either, so one client's input cannot end up in a shared response.",
    )
    .example("{ query = { only = [\"v\", \"w\"] }, cookies = [] }"),
    KeySpec::new("bypass", table(BYPASS), "Requests that bypass the cache.").example("{ cookies = [\"SESS*\"] }"),
    KeySpec::new("esi", Kind::Table { fields: ESI, short: Some("mode") }, "Edge Side Includes: pages that are assembled from fragments.")
        .example("\"on\""),
    KeySpec::new(
        "compress",
        Kind::Bool,
        "Whether to compress text responses that the origin sent uncompressed, cached or not. Defaults to true.",
    )
    .example("false"),
    KeySpec::new(
        "shield",
        Kind::Bool,
        "Origin shielding: whether a miss goes to the key's home daemon in another region, so that the origin gets one request for all \
         regions. If unset, the shield is used when it is faster than the origin.",
    )
    .example("true"),
    KeySpec::new(
        "rate_limit",
        table(RATE_LIMIT),
        "A rate limit per client, identified by IPv4 address or IPv6 /64. Requests over the limit get 429.",
    )
    .example("{ requests = 100, scope = \"cluster\" }"),
    KeySpec::new(
        "strip_prefix",
        Kind::Text(Shape::PathPrefix),
        "A prefix to remove from the path before the request goes to the origin. Requests without the prefix get 404. To exempt some, set \
         \"/\" in a rule.",
    )
    .example("/shop"),
    KeySpec::new(
        "rewrite",
        Kind::Text(Shape::PathTemplate),
        "A template for the path sent to the origin. Redirects from the origin are mapped back to the public path.",
    )
    .example("/new{path}"),
    KeySpec::new(
        "redirect",
        Kind::Text(Shape::UrlTemplate),
        "Responds with a redirect to this URL. A redirect to the request's own URL is skipped, so \"https://{host}{path}\" redirects only \
         plain HTTP to HTTPS.",
    )
    .example("https://{host}{path}"),
    KeySpec::new(
        "redirect_status",
        Kind::Code(&[301, 302, 303, 307, 308]),
        "The status code for redirect. Defaults to 302, or to 308 for a redirect from HTTP to HTTPS.",
    )
    .example("301"),
    KeySpec::new("respond", count(200, 599), "Responds with this status code, without contacting the origin.").example("403"),
    KeySpec::new(
        "respond_body",
        Kind::Page,
        "The body for respond, which then defaults to 200. It is plain text, unless response.set has a Content-Type.",
    )
    .example("\"ok\""),
    KeySpec::new("log", Kind::Bool, "Whether requests appear in the access log. Metrics count them either way. Defaults to true.")
        .example("false"),
    KeySpec::new("request", table(REQUEST), "Changes to the headers of requests sent to the origin, and a limit on their bodies.")
        .example("{ set = { X-Site = \"shop\" }, remove = [\"X-Debug\"] }"),
    KeySpec::new("response", table(RESPONSE), "Changes to the headers of responses sent to clients.")
        .example("{ set = { X-Frame-Options = \"DENY\" }, remove = [\"Server\"] }"),
];
