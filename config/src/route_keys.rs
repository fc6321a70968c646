//! The keys that say what is done with requests: an origin has them for all of its requests, and a rule for some.

use crate::kind::Kind;
use crate::node_keys::{bytes, count, span};
use crate::schema::KeySpec;
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

/// Ten years, which the longest lifetimes in use stay below.
const TTL: Kind = span(Span::millis(0), Span::secs(3653 * 86_400));
static TTL_ITEM: Kind = TTL;
static PATTERN: Kind = Kind::Text(Shape::Pattern);
static RANGE: Kind = Kind::Text(Shape::AddressRange);
static FIELD_NAME: Kind = Kind::Text(Shape::FieldName);
static FREE_FIELD_NAME: Kind = Kind::Text(Shape::FreeFieldName);
static FIELD_VALUE: Kind = Kind::Text(Shape::FieldValue);
static LANGUAGE: Kind = Kind::Text(Shape::Language);

pub(crate) const PATTERNS: Kind = Kind::OneOrMore { item: &PATTERN, max: 256 };
pub(crate) const RANGES: Kind = Kind::OneOrMore { item: &RANGE, max: 4096 };

static CACHE: &[KeySpec] = &[
    KeySpec::new("mode", Kind::Choice(&["on", "off"]), "Whether answers are cached at all. \"off\" may stand alone for the table.").default("on"),
    KeySpec::new("ttl", TTL, "How long answers are fresh, whatever the origin says.").example("30d"),
    KeySpec::new("ttl_status", Kind::Map { name: Shape::Status, item: &TTL_ITEM, max: 64 }, "The same by status code, before ttl.").example("{ 404 = \"10s\" }"),
    KeySpec::new("browser_ttl", TTL, "What browsers are told as max-age. A purge does not reach them, so that less is better.").example("1h"),
    KeySpec::new("default_ttl", TTL, "How long answers are fresh about which the origin says nothing. Unset is not at all.").example("2min"),
    KeySpec::new(
        "set_cookie",
        Kind::Choice(&["pass", "store", "strip"]),
        "Answers that set a cookie: \"pass\" caches none, \"strip\" caches them without it, \"store\" with it, so that all visitors get the same. Unset is as profile says.",
    )
    .example("strip"),
    KeySpec::new(
        "client_directives",
        Kind::Choice(&["honour", "ignore"]),
        "Whether Cache-Control of requests counts: \"honour\" lets visitors ask the origin anew. Unset is \"honour\".",
    )
    .example("ignore"),
    KeySpec::new("uncacheable_ttl", TTL, "How long a page that could not be cached is remembered as such, so that nobody waits for another one's. Unset is 2min.")
        .example("2min"),
    KeySpec::new("object_bytes", bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)), "The largest answer that is cached. Unset is 1GiB.").example("100MiB"),
    KeySpec::new("min_uses", count(1, 1000), "Cached from so many requests on. Unset is 1.").example("2"),
    KeySpec::new(
        "authorization",
        Kind::Choice(&["pass", "cache"]),
        "Requests with an Authorization header: \"pass\" sends them to the origin, \"cache\" lets them share cached responses as RFC 9111 allows. Unset is \"pass\" in the safe profile, unless key.headers has Authorization.",
    )
    .example("cache"),
    KeySpec::new("slices", Kind::Bool, "Whether files of 8 MiB or more are fetched and stored in slices of 1 MiB. Unset is true.").example("false"),
];

static STALE: &[KeySpec] = &[
    KeySpec::new(
        "while_revalidate",
        TTL,
        "For so long a stale answer is given while a fresh one is fetched, where the origin says nothing. Unset is not at all.",
    )
    .example("1min"),
    KeySpec::new("if_error", TTL, "For so long it is given in place of a 5xx, where the origin says nothing. Unset is not at all.")
        .example("1d"),
    KeySpec::new(
        "on_disconnect",
        TTL,
        "For so long it is given when the origin cannot be reached, unless the origin forbids it. Unset is 1d.",
    )
    .example("7d"),
];

static QUERY: &[KeySpec] = &[
    KeySpec::new("mode", Kind::Choice(&["all"]), "Every parameter counts, as where nothing is said. May stand alone for the table.")
        .example("all"),
    KeySpec::new("only", PATTERNS, "Only these count.").example("v, w"),
    KeySpec::new("drop", PATTERNS, "All but these count. \"@marketing\" stands for the names that campaigns append.").example("@marketing"),
];

static KEY: &[KeySpec] = &[
    KeySpec::new("scheme", Kind::Bool, "Whether http and https have separate cache entries. Unset is true.").example("false"),
    KeySpec::new("query", Kind::Table { fields: QUERY, short: Some("mode") }, "Which query parameters tell pages apart.")
        .example("{ drop = [\"@marketing\"] }"),
    KeySpec::new(
        "sort",
        Kind::Bool,
        "Whether query parameters are sorted, for the cache key and for the origin, so that ?a&b and ?b&a share an entry. Unset is false.",
    )
    .example("true"),
    KeySpec::new(
        "cookies",
        PATTERNS,
        "Cookies that tell pages apart; [] for none. Unset, all go to the origin, which says by Vary whether they count.",
    )
    .example("currency"),
    KeySpec::new("headers", Kind::OneOrMore { item: &FIELD_NAME, max: 32 }, "Header fields that tell pages apart.").example("X-Store"),
    KeySpec::new("device", Kind::Bool, "Whether mobiles and desktops have pages of their own; the origin is told in X-Device.")
        .example("true"),
    KeySpec::new(
        "languages",
        Kind::OneOrMore { item: &LANGUAGE, max: 64 },
        "The languages that the site has, the first for everybody else; the origin is told one of them in Accept-Language.",
    )
    .example("en, fr"),
];

static BYPASS: &[KeySpec] =
    &[KeySpec::new("cookies", PATTERNS, "Requests with one of these cookies go to the origin, and their answers are not cached.")
        .example("SESS*")];

/// The values may be credentials, which origins ask for.
static REQUEST: &[KeySpec] = &[
    KeySpec::new("set", Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 }, "Fields to set, in place of the visitor's.")
        .secret()
        .example("{ X-Site = \"shop\" }"),
    KeySpec::new("remove", Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 }, "Fields to remove.").default(""),
];

static RESPONSE: &[KeySpec] = &[
    KeySpec::new("set", Kind::Map { name: Shape::FreeFieldName, item: &FIELD_VALUE, max: 64 }, "Fields to set, in place of the origin's.")
        .example("{ X-Frame-Options = \"DENY\" }"),
    KeySpec::new("remove", Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 64 }, "Fields to remove.").default(""),
];

static RATE_LIMIT: &[KeySpec] = &[
    KeySpec::new("requests", count(0, 1_000_000), "So many of one client in each period. 0 is no limit.").required().example("100"),
    KeySpec::new("per", span(Span::millis(100), Span::secs(86_400)), "That period.").default("1s"),
    KeySpec::new("burst", count(1, 1_000_000), "So many may come at once after a pause. Unset is as many as requests.").example("20"),
    KeySpec::new("scope", Kind::Choice(&["daemon", "cluster"]), "Whether each daemon counts for itself, or all count together.")
        .default("daemon"),
    KeySpec::new("dry_run", Kind::Bool, "Whether requests beyond the limit pass, and are only counted.").default("false"),
];

const fn table(fields: &'static [KeySpec]) -> Kind {
    Kind::Table { fields, short: None }
}

pub(crate) const ROUTE: &[KeySpec] = &[
    KeySpec::new("cache", Kind::Table { fields: CACHE, short: Some("mode") }, "What is cached and for how long. Unset, the origin's answers say it.")
        .example("{ ttl = \"30d\", browser_ttl = \"1h\", set_cookie = \"strip\" }"),
    KeySpec::new("stale", table(STALE), "When an answer is given that is no longer fresh.").example("{ while_revalidate = \"1min\", if_error = \"1d\" }"),
    KeySpec::new(
        "key",
        table(KEY),
        "What tells pages apart beside host and path. What is left out is not sent to the origin either, so that no cached page can hold what only one visitor asked for.",
    )
    .example("{ query = { only = [\"v\", \"w\"] }, cookies = [] }"),
    KeySpec::new("bypass", table(BYPASS), "Requests that the cache is not for.").example("{ cookies = [\"SESS*\"] }"),
    KeySpec::new("compress", Kind::Bool, "Whether text responses are compressed if the origin has not done it, cached or not. Unset is true.").example("false"),
    KeySpec::new(
        "shield",
        Kind::Bool,
        "Whether a miss asks the page's home daemon in another region, so that the origin is asked once for all regions. Unset, it does where that is quicker than the origin.",
    )
    .example("true"),
    KeySpec::new("rate_limit", table(RATE_LIMIT), "Requests of one client, by its IPv4 address or IPv6 /64; further ones get 429.")
        .example("{ requests = 100, scope = \"cluster\" }"),
    KeySpec::new("strip_prefix", Kind::Text(Shape::PathPrefix), "Removed from the front of the path before the origin sees it. Requests without it get 404; \"/\" in a rule exempts them.").example("/shop"),
    KeySpec::new("rewrite", Kind::Text(Shape::PathTemplate), "The path that the origin sees. Its redirects are turned back for visitors.").example("/new{path}"),
    KeySpec::new(
        "redirect",
        Kind::Text(Shape::UrlTemplate),
        "Answered with a redirect to there. One that would lead to the request's own URL is left out, so that \"https://{host}{path}\" sends plain HTTP to HTTPS.",
    )
    .example("https://{host}{path}"),
    KeySpec::new("redirect_status", Kind::Code(&[301, 302, 303, 307, 308]), "The status of that redirect. Unset is 302, and 308 from HTTP to HTTPS.").example("301"),
    KeySpec::new("respond", count(200, 599), "Answered with that status, and the origin is not asked.").example("403"),
    KeySpec::new("request", table(REQUEST), "Header fields of requests to the origin.").example("{ set = { X-Site = \"shop\" }, remove = [\"X-Debug\"] }"),
    KeySpec::new("response", table(RESPONSE), "Header fields of answers to visitors.")
        .example("{ set = { X-Frame-Options = \"DENY\" }, remove = [\"Server\"] }"),
];
