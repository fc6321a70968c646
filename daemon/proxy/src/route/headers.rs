//! Request headers that are not forwarded, and those by which a client could make the origin see another request than the cache does.

use http::header::{CONNECTION, HeaderMap, HeaderName, HeaderValue, TE, UPGRADE};
use isochrone_freshness::remove_hop_by_hop;

use super::head::Headers;
use super::recipe::KeyRecipe;

/// What a request header means to a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderKind {
    /// It is forwarded.
    EndToEnd,
    /// It is not forwarded.
    HopByHop,
    /// It says who the client is, which only a trusted proxy may do.
    Client,
    /// Many servers take it for the request's host, prefix, port or scheme.
    Target,
    /// Many servers take it for the request's path. Load balancers pass it on unchecked, so it is never trusted (I1).
    Path,
    /// Many servers take it for the request's method.
    Method,
}

impl HeaderKind {
    /// Classifies a lower-case name. An [alias](is_same_variable) of a header that matters is not forwarded.
    pub(super) fn of(name: &str) -> Self {
        if is_dashed(name) {
            return Self::of_dashed(name.as_bytes());
        }
        let dashed: String = name.bytes().map(dashed).map(char::from).collect();
        let matters = Self::of_dashed(dashed.as_bytes()) != Self::EndToEnd || SET_HERE.contains(&dashed.as_str());
        if matters { Self::HopByHop } else { Self::EndToEnd }
    }

    /// The same without the check for aliases.
    pub(super) fn of_dashed(name: &[u8]) -> Self {
        match name.first() {
            Some(b'x') => Self::of_extension(name),
            Some(b'c' | b'f' | b'h' | b'k' | b'p' | b't' | b'u') => Self::of_standard(name),
            _ => Self::EndToEnd,
        }
    }

    pub(super) const fn is_override(self) -> bool {
        matches!(self, Self::Target | Self::Path | Self::Method)
    }

    fn of_standard(name: &[u8]) -> Self {
        match name {
            b"connection" | b"keep-alive" | b"te" | b"transfer-encoding" | b"upgrade" | b"http2-settings" => Self::HopByHop,
            b"proxy-connection" | b"proxy-authorization" => Self::HopByHop,
            b"forwarded" | b"forwarded-for" | b"true-client-ip" | b"client-ip" | b"cf-connecting-ip" | b"fastly-client-ip" => Self::Client,
            b"front-end-https" => Self::Target,
            _ => Self::EndToEnd,
        }
    }

    fn of_extension(name: &[u8]) -> Self {
        match name {
            b"x-forwarded-for" | b"x-forwarded-proto" | b"x-forwarded" | b"x-original-forwarded-for" => Self::Client,
            b"x-real-ip" | b"x-client-ip" | b"x-cluster-client-ip" | b"x-remote-ip" | b"x-remote-addr" | b"x-originating-ip" => {
                Self::Client
            }
            b"x-forwarded-host" | b"x-forwarded-server" | b"x-host" | b"x-original-host" | b"x-http-host-override" => Self::Target,
            b"x-forwarded-port" | b"x-forwarded-scheme" | b"x-forwarded-protocol" | b"x-forwarded-ssl" => Self::Target,
            b"x-url-scheme" | b"x-scheme" | b"x-forwarded-prefix" | b"x-script-name" => Self::Target,
            b"x-original-url" | b"x-original-uri" | b"x-rewrite-url" => Self::Path,
            b"x-forwarded-path" | b"x-forwarded-uri" | b"x-http-destinationurl" => Self::Path,
            b"x-http-method-override" | b"x-http-method" | b"x-method-override" => Self::Method,
            _ => Self::EndToEnd,
        }
    }
}

const fn dashed(byte: u8) -> u8 {
    if byte.is_ascii_alphanumeric() { byte } else { b'-' }
}

fn is_dashed(name: &str) -> bool {
    // Nearly every byte of a name is a lower-case letter.
    name.bytes().filter(|byte| !byte.is_ascii_lowercase()).all(|byte| dashed(byte) == byte)
}

/// Whether an origin may read two lower-case header names as one. CGI turns `x-user` and `x_user` into `HTTP_X_USER`. PHP does the same with
/// `x.user`, so every other punctuation character counts too.
pub(super) fn is_same_variable(one: &str, other: &str) -> bool {
    one.len() == other.len() && one.bytes().map(dashed).eq(other.bytes().map(dashed))
}

/// Whether a lower-case request header is known not to name a user. Any other one may be an API key, or come from a sign-on gateway (I1).
pub(super) fn is_impersonal(name: &str) -> bool {
    match name {
        "host" | "user-agent" | "referer" | "origin" | "accept" | "accept-charset" | "accept-encoding" | "accept-language" => true,
        "cache-control" | "pragma" | "range" | "content-length" | "content-type" => true,
        "if-match" | "if-none-match" | "if-modified-since" | "if-unmodified-since" | "if-range" => true,
        // From browsers and players.
        "dnt" | "priority" | "purpose" | "save-data" | "sec-gpc" | "sec-purpose" | "upgrade-insecure-requests" | "alt-used" => true,
        "x-requested-with" | "x-playback-session-id" => true,
        // From proxies and load balancers.
        "via" | "cdn-loop" | "surrogate-capability" | "traceparent" | "tracestate" | "x-request-id" => true,
        "x-amzn-trace-id" | "x-amz-cf-id" | "x-cloud-trace-context" | "cf-ray" | "cf-visitor" | "cf-ipcountry" => true,
        _ => name.starts_with("sec-fetch-") || name.starts_with("sec-ch-") || HeaderKind::of(name) != HeaderKind::EndToEnd,
    }
}

/// What becomes of a header that overrides the target or the method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OverrideAction {
    Remove,
    /// It is forwarded. Either `key.headers` names it, or the request is not a cacheable read.
    Forward,
    /// It is forwarded, and its value is added to the cache key.
    Key,
}

impl OverrideAction {
    pub(super) fn of(name: &HeaderName, recipe: &KeyRecipe, is_proxied: bool, is_cached_read: bool) -> Self {
        match HeaderKind::of_dashed(name.as_ref()) {
            _ if recipe.counts(name) => Self::Forward,
            HeaderKind::Method if !is_cached_read => Self::Forward,
            HeaderKind::Target if is_proxied => Self::Key,
            _ => Self::Remove,
        }
    }
}

/// End-to-end headers that a route may replace.
const SET_HERE: [&str; 4] = ["user-agent", "accept-language", "accept-encoding", "x-device"];

/// Removes the request headers that are not forwarded: hop-by-hop headers, and untrusted claims about the client. `te: trailers` stays,
/// because gRPC needs it end to end. Returns the names of the remaining headers that may override the target or method.
pub(super) fn remove_unforwarded(headers: &mut HeaderMap, is_trusted_proxy: bool) -> Vec<HeaderName> {
    let (mut removed, mut overrides) = (Vec::new(), Vec::new());
    for name in headers.keys() {
        match HeaderKind::of(name.as_str()) {
            HeaderKind::EndToEnd => {}
            HeaderKind::Client if is_trusted_proxy => {}
            HeaderKind::HopByHop | HeaderKind::Client => removed.push(name.clone()),
            HeaderKind::Target | HeaderKind::Path | HeaderKind::Method => overrides.push(name.clone()),
        }
    }
    if !names_nothing(headers, &removed) {
        let takes_trailers = Headers::Map(headers).members("te").any(|word| word.eq_ignore_ascii_case("trailers"));
        remove_hop_by_hop(headers);
        removed.retain(|name| !(takes_trailers && name == TE));
        if takes_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        overrides.retain(|name| headers.contains_key(name));
    }
    removed.iter().for_each(|name| drop(headers.remove(name)));
    overrides
}

/// Whether the only header to remove is a `Connection` that names no other header, as with nearly every browser.
fn names_nothing(headers: &HeaderMap, removed: &[HeaderName]) -> bool {
    let is_plain =
        |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"keep-alive") || value.as_bytes().eq_ignore_ascii_case(b"close");
    match removed {
        [] => true,
        [name] => *name == CONNECTION && headers.get_all(CONNECTION).iter().all(is_plain),
        _ => false,
    }
}

/// The protocols that a request wants to upgrade to. `h2c`, `HTTP/2.0` and `TLS/1.2` are offers to this daemon, and are ignored (RFC 9110 section 7.8).
pub(super) fn wanted_protocol(headers: Headers<'_>) -> Option<HeaderValue> {
    let is_offer = |protocol: &str| {
        ["", "h2c", "http", "tls"].iter().any(|name| protocol.split('/').next().unwrap_or_default().eq_ignore_ascii_case(name))
    };
    let is_requested = headers.members("connection").any(|option| option.eq_ignore_ascii_case("upgrade"));
    let protocols: Vec<_> = headers.members("upgrade").filter(|protocol| is_requested && !is_offer(protocol)).collect();
    HeaderValue::from_bytes(protocols.join(", ").as_bytes()).ok().filter(|protocols| !protocols.is_empty())
}

/// Restores the upgrade headers after hop-by-hop headers were removed.
pub(super) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Merges all lines of a header into one.
pub(super) fn join_in_place(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).into_iter().nth(1).is_some()
        && let Some(joined) = join_lines(headers, name, separator)
    {
        headers.insert(name, joined);
    }
}

/// All lines of a header as one value.
pub(super) fn join_lines(headers: &HeaderMap, name: &HeaderName, separator: &[u8]) -> Option<HeaderValue> {
    let mut lines = headers.get_all(name).into_iter();
    let first = lines.next()?;
    let Some(second) = lines.next() else { return Some(first.clone()) };
    let all: Vec<&[u8]> = [first, second].into_iter().chain(lines).map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&all.join(separator)).ok()
}

#[cfg(test)]
mod tests {
    use http::header::{ACCEPT, CONTENT_LENGTH, COOKIE};

    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let mut message = headers(&[
            ("connection", "close, X-Secret, content-length, Host"),
            ("x-secret", "1"),
            ("content-length", "3"),
            ("host", "shop.example"),
            ("keep-alive", "timeout=5"),
            ("te", "gzip, trailers"),
            ("transfer-encoding", "chunked"),
            ("proxy-authorization", "Basic eA=="),
            ("accept", "*/*"),
        ]);
        assert!(remove_unforwarded(&mut message, false).is_empty());
        assert_eq!(message, headers(&[("content-length", "3"), ("host", "shop.example"), ("te", "trailers"), ("accept", "*/*")]));
        assert!(message.contains_key(CONTENT_LENGTH) && message.contains_key(ACCEPT));
    }

    #[test]
    fn names_with_underscores_do_not_evade_removal() {
        let mut request = headers(&[("x_host", "1"), ("x_forwarded_for", "1"), ("user_agent", "1"), ("my_field", "1")]);
        assert!(remove_unforwarded(&mut request, true).is_empty());
        assert_eq!(request, headers(&[("my_field", "1")]));
    }

    #[test]
    fn an_upgrade_counts_only_if_connection_names_it() {
        let cases = [
            (&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")][..], Some("websocket")),
            (&[("connection", "upgrade, http2-settings"), ("upgrade", "h2c"), ("http2-settings", "x")], None),
            (&[("connection", "upgrade"), ("upgrade", "h2c, websocket")], Some("websocket")),
            (&[("connection", "keep-alive"), ("upgrade", "websocket")], None),
            (&[("connection", "upgrade")], None),
            (&[("connection", "upgrade"), ("upgrade", "TLS/1.2, HTTP/2.0")], None),
            (&[], None),
        ];
        for (lines, expected) in cases {
            assert_eq!(
                wanted_protocol(Headers::Map(&headers(lines))).as_ref().map(HeaderValue::as_bytes),
                expected.map(str::as_bytes),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn lines_are_joined_in_their_order() {
        let crumbs = headers(&[("cookie", "a=1"), ("accept", "x"), ("cookie", "b=2")]);
        assert_eq!(join_lines(&crumbs, &COOKIE, b"; ").expect("two"), "a=1; b=2");
        assert_eq!(join_lines(&crumbs, &ACCEPT, b", ").expect("one"), "x");
        assert_eq!(join_lines(&crumbs, &UPGRADE, b", "), None);
    }
}
