//! The tokens of `Cache-Status` in plain words.

use isochrone_freshness::ForwardReason;

/// For each reason why a response is not stored: what happened, and what to change.
const NOT_STORED: &[(&str, &str, &str)] = &[
    ("set-cookie", "the response sets a cookie", "stop setting it at the origin, or set `cache.set_cookie = \"strip\"`"),
    ("private", "the response is marked `private`", "if it is the same for all clients, have the origin send `public` and a lifetime"),
    (
        "no-store",
        "the response or the request has `no-store`",
        "change the origin's `Cache-Control`; for the request's, see `cache.client_directives`",
    ),
    ("authorization", "the request has `Authorization`", "nothing, unless the response is the same for all users"),
    ("vary-star", "the response has `Vary: *`, or an invalid `Vary`", "have the origin list the headers that the response depends on"),
    (
        "no-freshness",
        "the response has no lifetime",
        "have the origin send `Cache-Control: max-age`, or set `cache.default_ttl` (for requests with cookies, `cache.ttl`)",
    ),
    ("status", "responses with this status are not stored by default", "give the status a lifetime in `cache.ttl_status`"),
    ("too-large", "the response is too large, or has too many tags", "raise `cache.object_bytes`, or send fewer tags"),
    ("min-uses", "the URL has not been requested often enough", "request it again, or lower `cache.min_uses`"),
    ("memory", "the cache had no memory for the response", "raise `proxy.memory_bytes`"),
    ("truncated", "the origin closed the connection before the end of the body", "look for the cause in the origin's log"),
    ("aborted", "all clients left before the end of the body", "nothing; request it again"),
    ("purged", "a purge arrived while the response was fetched", "nothing; request it again"),
    ("method", "responses to this method are not stored", "nothing"),
    (
        "rule",
        "the response is an event stream, or fails `cache.store_if`, `cache.store_unless` or `cache.echoed_headers`",
        "run `isochrone why --fetch`, which names the cause",
    ),
];

/// For a reason from `Cache-Status` why a response was not stored: what happened, and what to change.
#[must_use]
pub fn explain_not_stored(reason: &str) -> Option<(&'static str, &'static str)> {
    NOT_STORED.iter().find(|known| known.0 == reason).map(|(_, what, change)| (*what, *change))
}

/// Why a request went upstream.
pub(super) const fn explain_forward(reason: ForwardReason) -> &'static str {
    match reason {
        ForwardReason::Bypass => "the request bypasses the cache",
        ForwardReason::Method => "only GET and HEAD without a body use the cache",
        ForwardReason::UriMiss => "nothing was cached under this key",
        ForwardReason::VaryMiss => "the cached variants are for other request headers",
        ForwardReason::Request => {
            "the request demanded a new response, or has cookies or an unknown header and the entry has no explicit lifetime"
        }
        ForwardReason::Stale => "the cached response had expired",
        ForwardReason::Partial => "this part of the file was not cached",
        ForwardReason::Purged => "the cached response was purged",
        ForwardReason::Evicted => "the cached response was evicted to free memory",
        ForwardReason::Restarted => "the cached response could not be read from disk",
    }
}

/// The `detail` of a refusal, a failure or a response by the daemon itself. An unknown one is returned as it is.
pub(super) fn explain_detail(detail: &str) -> &str {
    match detail {
        "bad-host" | "host-conflict" => "`Host` is missing, repeated, or differs from the request target",
        "bad-target" => "the path is ambiguous or too long",
        "body-broken" => "the client's upload ended early",
        "body-slow" => "the client's upload timed out",
        "body-too-large" => "the request's body exceeds `request.body_bytes`",
        "denied" => "the client is in `deny`",
        "deny-list" => "the daemon has not been able to read a set in `deny` yet",
        "esi" => "an ESI include failed",
        "isolated" => "the daemon is partitioned from the majority and may have missed purges",
        "loop" => "the upstream leads back to this daemon",
        "maintenance" => "the site is in maintenance mode",
        "max-forwards" => "the request reached its `Max-Forwards` limit",
        "method" => "the method is not allowed",
        "no-upstream" => "the site has no `upstreams`, and neither redirects this request nor responds to it",
        "only-if-cached" => "the client accepts only a cached response, and there is none",
        "origin-broke-off" => "the origin closed the connection before it responded",
        "origin-error" => "the origin responded with an error",
        "origin-full" => "the upstream's `max_connections` and `max_pending` are exhausted",
        "origin-garbage" => "the origin's response is invalid",
        "origin-late" => "the origin did not respond within `first_byte_timeout`",
        "origin-unreachable" => "the origin is unreachable",
        "outside-prefix" => "the path does not start with `strip_prefix`",
        "purge" => "a purge request",
        "rate-limit" => "the client exceeded `rate_limit`",
        "redirect" => "the route has `redirect`",
        "rule" => "the route has `respond`",
        "restarting" => "a new process has replaced the one that this connection belongs to",
        "starting" => "the daemon has not joined its cluster yet",
        "unknown-host" => "no origin lists this host",
        "updating" => "it is refreshed in the background",
        other => other,
    }
}
