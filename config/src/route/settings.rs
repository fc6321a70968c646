//! The declaration of each setting for request handling.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::backend::BackendSettings;
use super::overlay::Overlay;
use super::readers;
use super::values::{EsiMode, SecretHeaders};
use crate::access::{ACCESS, AccessSpec, CORS, CorsSpec};
use crate::declaration::{declare_settings, nested};
use crate::key_spec::{KeySpec, Kind, bytes, count, span};
use crate::origin::{CacheKeySpec, RateLimitSpec, SetCookieSpec};
use crate::shape::Shape;
use crate::units::{ByteSize, Span};
use crate::value::Row;

/// Up to ten years, which exceeds the longest TTLs in common use.
const TTL: Kind = span(Span::millis(0), Span::secs(3653 * 86_400));
static TTL_ITEM: Kind = TTL;
static PATTERN: Kind = Kind::Text(Shape::Pattern);
static FIELD_NAME: Kind = Kind::Text(Shape::FieldName);
static FREE_FIELD_NAME: Kind = Kind::Text(Shape::FreeFieldName);
static FIELD_VALUE: Kind = Kind::Text(Shape::FieldValue);
static STATUS: Kind = count(200, 599);
static LANGUAGE: Kind = Kind::Text(Shape::Language);

pub(crate) const PATTERNS: Kind = Kind::OneOrMore { item: &PATTERN, max: 256 };
const HEADER_PATTERNS: Kind = Kind::Map { name: Shape::FieldName, item: &PATTERN, max: 32 };

const fn table(fields: &'static [KeySpec]) -> Kind {
    Kind::Table { fields, short: None }
}

declare_settings! {
    /// Settings for request handling. In a rule, `None` inherits the origin's setting. In an origin, it means the default.
    #[derive(Debug, Clone, PartialEq, Eq, Default)]
    #[non_exhaustive]
    pub struct RouteSettings: FromRow + Overlay;
    ROUTE = "" {
        "cache" {
            doc: "What is cached, and for how long. If unset, the origin's response headers decide.",
            kind: Kind::Table { fields: CACHE, short: Some("mode") },
            with: example("{ ttl = \"30d\", browser_ttl = \"1h\", set_cookie = \"strip\" }"),
            level: 0,
        },
        "stale" {
            doc: "When stale responses may be served.",
            kind: table(STALE),
            with: example("{ while_revalidate = \"1min\", if_error = \"1d\" }"),
            level: 0,
        },
        "key" {
            doc: "What the cache key includes besides host and path. By default, excluded query parameters and cookies are not sent to \
                  the origin either, so one client's input cannot end up in a shared response.",
            kind: table(KEY),
            with: example("{ query = { only = [\"v\", \"w\"] }, cookies = [] }"),
            level: 0,
            field key: CacheKeySpec = readers::cache_key,
        },
        "bypass" {
            doc: "Requests that bypass the cache.",
            kind: table(BYPASS),
            with: example("{ cookies = [\"SESS*\"] }"),
            level: 0,
        },
        "esi" {
            doc: "Edge Side Includes: pages that are assembled from fragments.",
            kind: Kind::Table { fields: ESI, short: Some("mode") },
            with: example("\"on\""),
            level: 2,
        },
        "compress" {
            doc: "Whether to compress text responses that the origin sent uncompressed, cached or not. Defaults to true, except in \
                  the rfc9111 profile.",
            kind: Kind::Bool,
            with: example("false"),
            level: 0,
            field compress: Option<bool> = Row::boolean,
        },
        "shield" {
            doc: "Origin shielding: whether a miss goes to the key's home daemon in another region, so that the origin gets one request \
                  for all regions. If unset, the shield is used when it is faster than the origin.",
            kind: Kind::Bool,
            with: example("true"),
            level: 0,
            field shield: Option<bool> = Row::boolean,
        },
        "rate_limit" {
            doc: "A rate limit per client, identified by IPv4 address or IPv6 /64. Requests over the limit get 429.",
            kind: table(RATE_LIMIT),
            with: example("{ requests = 100, scope = \"cluster\" }"),
            level: 0,
            field rate_limit: Option<RateLimitSpec> = readers::rate_limit,
        },
        "strip_prefix" {
            doc: "A prefix to remove from the path before the request goes to the origin. Requests without the prefix get 404. To exempt \
                  some, set \"/\" in a rule.",
            kind: Kind::Text(Shape::PathPrefix),
            with: example("/shop"),
            level: 0,
            field strip_prefix: Option<String> = Row::string,
        },
        "rewrite" {
            doc: "A template for the path sent to the origin. Redirects from the origin are mapped back to the public path.",
            kind: Kind::Text(Shape::PathTemplate),
            with: example("/new{path}"),
            level: 0,
            field rewrite: Option<String> = Row::string,
        },
        "redirect" {
            doc: "Responds with a redirect to this URL. A redirect to the request's own URL is skipped, so \"https://{host}{path}\" \
                  redirects only plain HTTP to HTTPS.",
            kind: Kind::Text(Shape::UrlTemplate),
            with: example("https://{host}{path}"),
            level: 0,
            field redirect: Option<String> = Row::string,
        },
        "redirect_status" {
            doc: "The status code for redirect. Defaults to 302, or to 308 for a redirect from HTTP to HTTPS.",
            kind: Kind::Code(&[301, 302, 303, 307, 308]),
            with: example("301"),
            level: 0,
            field redirect_status: Option<u16> = Row::count,
        },
        "respond" {
            doc: "Responds with this status code, without contacting the origin.",
            kind: count(200, 599),
            with: example("403"),
            level: 0,
            field respond: Option<u16> = |row, name| row.count(name).or(row.text("respond_body").and(Some(200))),
        },
        "respond_body" {
            doc: "The body for respond, which then defaults to 200. It is plain text, unless response.set has a Content-Type.",
            kind: Kind::Page,
            with: example("\"ok\""),
            level: 7,
            field respond_body: Option<String> = Row::string,
        },
        "log" {
            doc: "Whether requests appear in the access log. Metrics count them either way. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            level: 7,
            field log: Option<bool> = Row::boolean,
        },
        "request" {
            doc: "Changes to the headers of requests sent to the origin, and a limit on their bodies.",
            kind: table(REQUEST),
            with: example("{ set = { X-Site = \"shop\" }, remove = [\"X-Debug\"] }"),
            level: 0,
            field request_headers: SecretHeaders = |row, name| readers::changed_headers(row, name).into(),
        },
        "response" {
            doc: "Changes to the headers of responses sent to clients.",
            kind: table(RESPONSE),
            with: example("{ set = { X-Frame-Options = \"DENY\" }, remove = [\"Server\"] }"),
            level: 0,
            field response_headers: BTreeMap<String, String> = readers::changed_headers,
        },
        "access" {
            doc: "The credentials that a request needs, also for a cache hit. Set one of jwt, signed_url, basic and forward.",
            kind: Kind::Table { fields: ACCESS, short: Some("mode") },
            with: example("{ forward = \"http://login.internal:4180/\" }"),
            level: 3,
            field access: Option<Arc<AccessSpec>> = |row, name| nested(row, name).map(Arc::new),
        },
        "cors" {
            doc: "Cross-origin resource sharing. The proxy responds to preflight requests, and replaces the origin's Access-Control \
                  headers.",
            kind: Kind::Table { fields: CORS, short: None },
            with: example("{ origins = [\"https://app.example\"] }"),
            level: 3,
            field cors: Option<Arc<CorsSpec>> = |row, name| nested(row, name).map(Arc::new),
        },
        "security_headers" {
            doc: "Security headers for responses that do not have them yet.",
            kind: Kind::Table { fields: SECURITY_HEADERS, short: Some("on") },
            with: example("true"),
            level: 3,
            field security_headers: Option<Arc<BTreeMap<String, String>>> = readers::security_headers,
        },
    }

    CACHE = "cache." {
        "mode" {
            doc: "Whether responses are cached. cache = \"off\" is short for a table with only this field.",
            kind: Kind::Choice(&["on", "off"]),
            with: default("on"),
            level: 0,
            field cache: Option<bool> = |row, name| Some(row.text(name)? == "on"),
        },
        "ttl" {
            doc: "The freshness lifetime of responses with a status below 400. It overrides the lifetime that the origin sends.",
            kind: TTL,
            with: example("30d"),
            level: 0,
            field ttl: Option<Duration> = Row::time,
        },
        "ttl_status" {
            doc: "Freshness lifetimes by status code. They take precedence over ttl.",
            kind: Kind::Map { name: Shape::Status, item: &TTL_ITEM, max: 64 },
            with: example("{ 404 = \"10s\" }"),
            level: 0,
            field ttl_status: BTreeMap<u16, Duration> = readers::times_by_status,
        },
        "browser_ttl" {
            doc: "The max-age sent to browsers. Purges do not reach browser caches, so keep it short.",
            kind: TTL,
            with: example("1h"),
            level: 0,
            field browser_ttl: Option<Duration> = Row::time,
        },
        "default_ttl" {
            doc: "The freshness lifetime of successful responses and permanent redirects that have neither a lifetime nor Last-Modified. \
                  If unset, they get none.",
            kind: TTL,
            with: example("2min"),
            level: 0,
            field default_ttl: Option<Duration> = Row::time,
        },
        "set_cookie" {
            doc: "How responses with Set-Cookie are handled. \"pass\" does not cache them. \"strip\" caches them without the header. \
                  \"store\" caches them with it, so all clients get the same cookie. The default depends on profile.",
            kind: Kind::Choice(&["pass", "store", "strip"]),
            with: example("strip"),
            level: 0,
            field set_cookie: Option<SetCookieSpec> = readers::set_cookie,
        },
        "client_directives" {
            doc: "Whether Cache-Control in requests is obeyed. With \"honour\", clients can force a request to the origin. Defaults to \
                  \"honour\".",
            kind: Kind::Choice(&["honour", "ignore"]),
            with: example("ignore"),
            level: 0,
            field client_directives: Option<bool> = |row, name| Some(row.text(name)? == "honour"),
        },
        "uncacheable_ttl" {
            doc: "How long a URL is remembered as uncacheable (hit-for-miss), so that its requests skip the cache lock. Defaults to \
                  2min.",
            kind: TTL,
            with: example("2min"),
            level: 0,
            field uncacheable_ttl: Option<Duration> = Row::time,
        },
        "object_bytes" {
            doc: "The maximum size of a cached response. Defaults to 1GiB.",
            kind: bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
            with: example("100MiB"),
            level: 0,
            field object_bytes: Option<ByteSize> = Row::size,
        },
        "min_uses" {
            doc: "The number of requests after which a response is cached. Defaults to 1.",
            kind: count(1, 1000),
            with: example("2"),
            level: 0,
            field min_uses: Option<u32> = Row::count,
        },
        "lock_timeout" {
            doc: "How long a request waits for the response headers that another request is fetching, before it goes upstream itself. By \
                  default it waits as long as that fetch may take, but at most 3s if either request may name a user.",
            kind: span(Span::millis(10), Span::secs(3600)),
            with: example("5s"),
            level: 6,
            field lock_timeout: Option<Duration> = Row::time,
        },
        "max_variants" {
            doc: "The most variants that Vary selects under one cache key. Defaults to 64.",
            kind: count(1, 1024),
            with: example("256"),
            level: 6,
            field max_variants: Option<u32> = Row::count,
        },
        "ignore_vary" {
            doc: "Request headers that select no variant, although the origin names them in Vary. The origin still gets them.",
            kind: Kind::OneOrMore { item: &FIELD_NAME, max: 32 },
            with: example("User-Agent"),
            level: 7,
            field ignore_vary: Option<Vec<String>> = Row::list,
        },
        "authorization" {
            doc: "How requests with an Authorization header are handled. \"pass\" sends them to the origin. \"cache\" lets them share \
                  cached responses as RFC 9111 allows. Defaults to \"pass\" in the safe profile, unless key.headers includes \
                  Authorization.",
            kind: Kind::Choice(&["pass", "cache"]),
            with: example("cache"),
            level: 1,
            field cache_authorized: Option<bool> = |row, name| Some(row.text(name)? == "cache"),
        },
        "slices" {
            doc: "Whether files of 8 MiB or more are fetched and stored in slices of 1 MiB. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            level: 1,
            field slices: Option<bool> = Row::boolean,
        },
        "browsers" {
            doc: "What browsers are told. \"origin\" passes on the origin's Cache-Control. \"no-store\" replaces it, unless it says \
                  private, so that purges and logins take effect at once. browser_ttl takes precedence. Defaults to \"origin\".",
            kind: Kind::Choice(&["origin", "no-store"]),
            with: example("no-store"),
            level: 2,
            field browser_no_store: Option<bool> = |row, name| Some(row.text(name)? == "no-store"),
        },
        "statuses" {
            doc: "Only responses with these status codes are cached.",
            kind: Kind::OneOrMore { item: &STATUS, max: 64 },
            with: example("[200, 404]"),
            level: 2,
            field statuses: Option<Vec<u16>> = readers::statuses,
        },
        "store_if" {
            doc: "A response is cached only if it has each of these headers, with a matching value.",
            kind: HEADER_PATTERNS,
            with: example("{ Pragma = \"public\" }"),
            level: 2,
            field store_if: Option<BTreeMap<String, String>> = readers::patterns,
        },
        "store_unless" {
            doc: "A response is not cached if it has one of these headers with a matching value.",
            kind: HEADER_PATTERNS,
            with: example("{ X-No-Cache = \"*\" }"),
            level: 2,
            field store_unless: Option<BTreeMap<String, String>> = readers::patterns,
        },
        "echoed_headers" {
            doc: "If a request has one of these headers, its response is cached only if it has the same header with the same value.",
            kind: Kind::OneOrMore { item: &FIELD_NAME, max: 32 },
            with: example("X-Cache-Id"),
            level: 2,
            field echoed_headers: Option<Vec<String>> = Row::list,
        },
    }

    STALE = "stale." {
        "while_revalidate" {
            doc: "How long a stale response may be served while it is refreshed in the background, if the origin sends no \
                  stale-while-revalidate. Off by default.",
            kind: TTL,
            with: example("1min"),
            level: 0,
            field stale_while_revalidate: Option<Duration> = Row::time,
        },
        "if_error" {
            doc: "How long a stale response may be served instead of a 5xx, if the origin sends no stale-if-error. Off by default.",
            kind: TTL,
            with: example("1d"),
            level: 0,
            field stale_if_error: Option<Duration> = Row::time,
        },
        "on_disconnect" {
            doc: "How long a stale response may be served while the origin is unreachable, unless the origin's Cache-Control forbids it. \
                  Defaults to 1d.",
            kind: TTL,
            with: example("7d"),
            level: 0,
            field stale_on_disconnect: Option<Duration> = Row::time,
        },
        "despite_s_maxage" {
            doc: "Whether these settings also apply to responses with s-maxage, which RFC 9111 forbids and Varnish allows. \
                  must-revalidate still prevents stale responses. Defaults to false.",
            kind: Kind::Bool,
            with: example("true"),
            level: 2,
            field stale_despite_s_maxage: Option<bool> = Row::boolean,
        },
    }

    KEY = "key." {
        "scheme" {
            doc: "Whether http and https have separate cache entries. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            level: 0,
        },
        "query" {
            doc: "The query parameters that are part of the cache key.",
            kind: Kind::Table { fields: QUERY, short: Some("mode") },
            with: example("{ drop = [\"@marketing\"] }"),
            level: 0,
        },
        "sort" {
            doc: "Whether query parameters are sorted, both in the cache key and in the upstream request, so that ?a&b and ?b&a share an \
                  entry. Defaults to false.",
            kind: Kind::Bool,
            with: example("true"),
            level: 0,
        },
        "cookies" {
            doc: "The cookies that are part of the cache key, or [] for none. If unset, all cookies are sent to the origin, and its Vary \
                  header decides whether they matter.",
            kind: PATTERNS,
            with: example("currency"),
            level: 0,
        },
        "other_cookies" {
            doc: "What happens to the cookies that key.cookies does not name. With \"forward\" the origin gets them, and must mark \
                  responses that depend on them as private. A response that changes a cookie in the key is then not cached. Defaults to \
                  \"remove\".",
            kind: Kind::Choice(&["remove", "forward"]),
            with: example("forward"),
            level: 2,
            field forward_cookies: Option<bool> = |row, name| Some(row.text(name)? == "forward"),
        },
        "drop_cookies" {
            doc: "Cookies that are removed from cacheable requests. \"@analytics\" expands to the common cookies that only scripts \
                  read.",
            kind: PATTERNS,
            with: example("@analytics"),
            level: 2,
            field drop_cookies: Option<Vec<String>> = Row::list,
        },
        "variant_query" {
            doc: "Query parameters that select a variant of a URL. Each value has its own cache entry, and a purge of the URL removes \
                  them all.",
            kind: PATTERNS,
            with: example("_rsc"),
            level: 2,
            field variant_query: Option<Vec<String>> = Row::list,
        },
        "headers" {
            doc: "The request headers that are part of the cache key.",
            kind: Kind::OneOrMore { item: &FIELD_NAME, max: 32 },
            with: example("X-Store"),
            level: 0,
        },
        "client_ip" {
            doc: "Whether each client address has its own cache entries. Defaults to true if request.set or rewrite has {client_ip}. Set \
                  it to false if cacheable responses do not depend on the address.",
            kind: Kind::Bool,
            with: example("false"),
            level: 7,
            field key_client_ip: Option<bool> = Row::boolean,
        },
        "device" {
            doc: "Whether mobile and desktop clients have separate cache entries. The origin receives the device class in X-Device.",
            kind: Kind::Bool,
            with: example("true"),
            level: 0,
        },
        "languages" {
            doc: "The languages that the site offers. The origin receives one of them in Accept-Language. The first is the fallback for \
                  clients that accept none of them.",
            kind: Kind::OneOrMore { item: &LANGUAGE, max: 64 },
            with: example("en, fr"),
            level: 0,
        },
    }

    QUERY = "key.query." {
        "mode" {
            doc: "With \"all\", every parameter is part of the cache key, as it is by default. query = \"all\" is short for a table with \
                  only this field.",
            kind: Kind::Choice(&["all"]),
            with: example("all"),
            level: 0,
        },
        "only" {
            doc: "Only these parameters are part of the cache key.",
            kind: PATTERNS,
            with: example("v, w"),
            level: 0,
        },
        "drop" {
            doc: "All parameters except these are part of the cache key. \"@marketing\" expands to the common campaign tracking \
                  parameters.",
            kind: PATTERNS,
            with: example("@marketing"),
            level: 0,
        },
    }

    BYPASS = "bypass." {
        "cookies" {
            doc: "Requests with one of these cookies go to the origin, and their responses are not cached. \"@unkeyed\" stands for every \
                  cookie that the origin would get although it is not part of the cache key.",
            kind: PATTERNS,
            with: example("SESS*"),
            level: 0,
            field bypass_cookies: Option<Vec<String>> = Row::list,
        },
    }

    ESI = "esi." {
        "mode" {
            doc: "Which responses are processed. \"on\": those with content=\"ESI/1.0\" in Surrogate-Control. \"always\": also all HTML. \
                  esi = \"on\" is short for a table with only this field. Defaults to \"off\".",
            kind: Kind::Choice(&["off", "on", "always"]),
            with: example("on"),
            level: 2,
            field esi: Option<EsiMode> = readers::esi_mode,
        },
        "timeout" {
            doc: "How long one include may take, with its body and its own includes. Defaults to 30s.",
            kind: span(Span::millis(10), Span::secs(3600)),
            with: example("10s"),
            level: 2,
            field esi_timeout: Option<Duration> = Row::time,
        },
        "strict" {
            doc: "Whether a failed include or an invalid tag fails the page. By default it is left out and logged.",
            kind: Kind::Bool,
            with: example("true"),
            level: 6,
            field esi_strict: Option<bool> = Row::boolean,
        },
        "max_includes" {
            doc: "The most includes of one page, at all levels together. Defaults to 10000.",
            kind: count(1, 100_000),
            with: example("256"),
            level: 6,
            field esi_max_includes: Option<u32> = Row::count,
        },
    }

    RATE_LIMIT = "rate_limit." {
        "requests" {
            doc: "The number of requests that one client may send per period. 0 means no limit.",
            kind: count(0, 1_000_000),
            with: required().example("100"),
            level: 0,
        },
        "per" {
            doc: "The length of the period.",
            kind: span(Span::millis(100), Span::secs(86_400)),
            with: default("1s"),
            level: 0,
        },
        "burst" {
            doc: "The number of requests that an idle client may send at once. Defaults to the value of requests.",
            kind: count(1, 1_000_000),
            with: example("20"),
            level: 0,
        },
        "scope" {
            doc: "Whether the limit applies to each daemon separately or to the whole cluster.",
            kind: Kind::Choice(&["daemon", "cluster"]),
            with: default("daemon"),
            level: 0,
        },
        "dry_run" {
            doc: "Whether requests over the limit are only counted, and not rejected.",
            kind: Kind::Bool,
            with: default("false"),
            level: 0,
        },
    }

    SECURITY_HEADERS = "security_headers." {
        "on" {
            doc: "Whether these headers and X-Content-Type-Options: nosniff are added.",
            kind: Kind::Bool,
            with: default("true"),
            level: 3,
        },
        "hsts" {
            doc: "The max-age of Strict-Transport-Security, which is sent over HTTPS. For that long, browsers refuse plain HTTP for the \
                  host.",
            kind: span(Span::millis(0), Span::secs(730 * 86_400)),
            with: default("365d"),
            level: 3,
        },
        "hsts_subdomains" {
            doc: "Whether Strict-Transport-Security also covers all subdomains.",
            kind: Kind::Bool,
            with: default("false"),
            level: 3,
        },
        "frame_options" {
            doc: "X-Frame-Options.",
            kind: Kind::Choice(&["SAMEORIGIN", "DENY", "off"]),
            with: default("SAMEORIGIN"),
            level: 3,
        },
        "referrer_policy" {
            doc: "Referrer-Policy.",
            kind: Kind::Text(Shape::FieldValue),
            with: default("strict-origin-when-cross-origin"),
            level: 3,
        },
        "content_security_policy" {
            doc: "Content-Security-Policy.",
            kind: Kind::Text(Shape::FieldValue),
            with: example("default-src 'self'"),
            level: 3,
        },
    }

    REQUEST = "request." {
        // Its values may be credentials for the origin.
        "set" {
            doc: "Headers to set. They replace the client's headers of the same name. Values may have placeholders, such as \
                  {client_ip}.",
            kind: Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 },
            with: secret().example("{ X-Site = \"shop\" }"),
            level: 0,
        },
        "remove" {
            doc: "Headers to remove.",
            kind: Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 },
            with: default(""),
            level: 0,
        },
        "body_bytes" {
            doc: "The maximum size of a request body. Larger requests get 413. The default, 0B, means no limit.",
            kind: bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
            with: example("20MiB"),
            level: 7,
            field body_bytes: Option<ByteSize> = Row::size,
        },
    }

    RESPONSE = "response." {
        "set" {
            doc: "Headers to set. They replace the origin's headers of the same name. Values may have placeholders, such as \
                  {cache_status}.",
            kind: Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 },
            with: example("{ X-Frame-Options = \"DENY\" }"),
            level: 0,
        },
        "remove" {
            doc: "Headers to remove.",
            kind: Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 },
            with: default(""),
            level: 0,
        },
        "map_urls" {
            doc: "Whether the origin's own addresses and paths in Location, Content-Location and cookies are changed to the public ones. \
                  Turn it off for an origin behind strip_prefix or rewrite that already sends public paths. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            level: 10,
            field map_urls: Option<bool> = Row::boolean,
        },

        /// Where a rule's requests go. An origin has these settings in [`crate::Site`] instead.
        field backend: BackendSettings = |_| BackendSettings::default(),
    }
}
