//! Decides which requests the fast path accepts. A *simple* request is one that can be served without a header map.

use http::Version;
use httparse::Header;
use isochrone_http::http1::RequestHead;
use isochrone_http::limits::EdgeLimits;

use crate::auth::bearer_token;
use crate::host::{host_name, is_host, is_private_name};

/// The longest body of a simple request.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Headers that clients and load balancers commonly send, and that do not affect a simple response. A request with a header that is neither
/// listed here nor parsed below is handled in full.
const IGNORED_HEADERS: &[&str] = &[
    "accept",
    "user-agent",
    "accept-encoding",
    "accept-language",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
    "tracestate",
];

/// What a simple request says about its sender.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SimpleClient<'a> {
    /// The token in `Authorization: Bearer`.
    pub(crate) token: Option<&'a [u8]>,
    /// Whether `Host` has to be checked against `http.hosts`, unless a token authenticates the request.
    pub(crate) has_unchecked_host: bool,
    pub(crate) has_traceparent: bool,
}

/// A request that can be served without a header map.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SimpleCommand<'a> {
    Read(SimpleRead<'a>),
    Write(SimpleWrite<'a>),
}

/// A simple GET or HEAD.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SimpleRead<'a> {
    pub(crate) is_head: bool,
    pub(crate) target: &'a str,
    pub(crate) if_none_match: Option<&'a [u8]>,
    pub(crate) session: Option<&'a [u8]>,
}

/// A simple PUT or DELETE. The value is the request's body.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SimpleWrite<'a> {
    pub(crate) is_delete: bool,
    pub(crate) target: &'a str,
    pub(crate) content_type: Option<&'a [u8]>,
    pub(crate) session: Option<&'a [u8]>,
}

/// The headers that simple requests use.
#[derive(Default)]
struct SimpleHeaders<'a> {
    client: SimpleClient<'a>,
    if_none_match: Option<&'a [u8]>,
    content_type: Option<&'a [u8]>,
    session: Option<&'a [u8]>,
    has_length: bool,
    /// A header rules out a simple write, but a read ignores it.
    is_read_only: bool,
}

impl<'a> SimpleHeaders<'a> {
    /// Returns whether a simple request may have this header.
    fn add(&mut self, header: &Header<'a>, limits: &EdgeLimits) -> bool {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        let value = header.value;
        match header.name.len() {
            4 if is("host") => {
                self.client.has_unchecked_host = limits.hosts.is_some() && !is_private_name(host_name(value));
                is_host(value)
            }
            6 if is("origin") => {
                self.is_read_only = true;
                limits.cors_origins.is_empty()
            }
            10 if is("connection") => value.eq_ignore_ascii_case(b"keep-alive"),
            11 if is("traceparent") => {
                self.client.has_traceparent = true;
                true
            }
            12 if is("content-type") => {
                self.is_read_only |= self.content_type.replace(value).is_some();
                true
            }
            13 if is("authorization") => bearer_token(value).is_some_and(|token| self.client.token.replace(token).is_none()),
            13 if is("if-none-match") => {
                self.is_read_only = true;
                self.if_none_match.replace(value).is_none()
            }
            13 if is("cache-control") => {
                self.is_read_only = true;
                true
            }
            14 if is("content-length") => !std::mem::replace(&mut self.has_length, true),
            17 if is("isochrone-session") => self.session.replace(value).is_none(),
            _ => IGNORED_HEADERS.iter().any(|name| is(name)),
        }
    }
}

/// The sender and the command of a request with this complete body, if it is simple.
pub(super) fn simple_command<'a>(
    head: &RequestHead<'a>,
    body: &[u8],
    limits: &EdgeLimits,
) -> Option<(SimpleClient<'a>, SimpleCommand<'a>)> {
    let target = head.target_text?;
    let is_small = head.bytes.len() <= limits.header_bytes && head.headers.len() <= limits.headers && body.len() <= BODY_BYTES_MAX;
    if !is_small || head.version != Version::HTTP_11 || !target.starts_with('/') {
        return None;
    }
    let mut headers = SimpleHeaders::default();
    if !head.headers.iter().all(|header| headers.add(header, limits)) {
        return None;
    }
    let SimpleHeaders { client, if_none_match, content_type, session, is_read_only, .. } = headers;
    let write = |is_delete| SimpleCommand::Write(SimpleWrite { is_delete, target, content_type, session });
    let command = match head.method {
        "GET" | "HEAD" if body.is_empty() => {
            SimpleCommand::Read(SimpleRead { is_head: head.method == "HEAD", target, if_none_match, session })
        }
        "PUT" if !is_read_only => write(false),
        "DELETE" if !is_read_only && body.is_empty() => write(true),
        _ => return None,
    };
    Some((client, command))
}

#[cfg(test)]
mod tests {
    use isochrone_http::http1::{Recipient, header_slots, parse_request_as};

    use super::*;

    fn with_command<T>(text: &str, limits: &EdgeLimits, check: impl FnOnce(Option<SimpleCommand<'_>>) -> T) -> T {
        let mut slots = header_slots();
        let head = parse_request_as(Recipient::Origin, text.as_bytes(), &mut slots, &limits.of_requests()).ok().flatten();
        check(head.and_then(|head| simple_command(&head, head.buffered_body(text.as_bytes())?, limits)).map(|(_, command)| command))
    }

    fn is_simple(method: &str, field: &str) -> bool {
        with_command(&format!("{method} /a HTTP/1.1\r\nHost: x\r\n{field}\r\n\r\nx"), &EdgeLimits::default(), |command| command.is_some())
    }

    #[test]
    fn a_read_is_simple_unless_a_header_needs_the_slow_path() {
        let text = "GET /v1/kv/data/a HTTP/1.1\r\nHost: x\r\nIf-None-Match: \"1\"\r\nContent-Length: 0\r\n\r\nGET";
        let expected = SimpleRead { is_head: false, target: "/v1/kv/data/a", if_none_match: Some(b"\"1\""), session: None };
        with_command(text, &EdgeLimits::default(), |command| assert_eq!(command, Some(SimpleCommand::Read(expected))));
        for field in
            ["Range: bytes=0-1", "If-Match: \"1\"", "Authorization: Basic eDp4", "Isochrone-Consistency: quorum", "Not-Invented-Yet: 1"]
        {
            assert!(!is_simple("GET", field), "{field}");
        }
    }

    #[test]
    fn a_write_is_simple_unless_a_header_affects_it() {
        for field in ["Accept: */*", "Content-Type: text/plain", "Isochrone-Session: x", "User-Agent: Origin", "Authorization: Bearer x"] {
            assert!(is_simple("PUT", field) && is_simple("DELETE", field), "{field}");
        }
        for field in [
            "If-Match: \"1\"",
            "If-None-Match: *",
            "Authorization: Bearer",
            "Authorization: Bearer x\r\nAuthorization: Bearer x",
            "Origin: http://x",
            "Cache-Control: max-age=1",
            "Content-Encoding: gzip",
            "Content-Range: bytes 0-1/2",
            "Content-Type: a/b\r\nContent-Type: c/d",
            "Idempotency-Key: 1",
            "Isochrone-Consistency: quorum",
            "Isochrone-Fence: a=1",
            "Not-Invented-Yet: 1",
        ] {
            assert!(!is_simple("PUT", field) && !is_simple("DELETE", field), "{field}");
        }
        assert!(!is_simple("POST", "Accept: */*"));
    }

    #[test]
    fn a_request_with_unusual_framing_is_not_simple() {
        assert!(is_simple("PUT", "Content-Length: 1"));
        let fields = [
            "Host: y",
            "Connection: close",
            "Connection: upgrade",
            "Transfer-Encoding: chunked",
            "Expect: 100-continue",
            "Upgrade: h2c",
            "TE: trailers",
            "Content-Length: +1",
            "Content-Length: 1,1",
            "Content-Length: ",
            "Content-Length: 2",
            "Content-Length: 99999999999999999999999999",
            "Content-Length: 1\r\nContent-Length: 1",
            "a : b",
            " folded",
        ];
        for field in fields {
            assert!(!is_simple("PUT", field), "{field}");
        }
        for line in ["PATCH /a HTTP/1.1", "GET /a HTTP/1.0", "GET http://x/a HTTP/1.1", "OPTIONS * HTTP/1.1", "GET /a"] {
            with_command(&format!("{line}\r\nHost: x\r\n\r\n"), &EdgeLimits::default(), |command| assert_eq!(command, None, "{line}"));
        }
    }

    #[test]
    fn a_request_above_the_limits_is_not_simple() {
        let limits = EdgeLimits { header_bytes: 100, headers: 3, ..EdgeLimits::default() };
        let is_simple =
            |headers: String| with_command(&format!("GET /a HTTP/1.1\r\nHost: x\r\n{headers}\r\n"), &limits, |command| command.is_some());
        assert_eq!([2, 3].map(|count| is_simple("Accept: y\r\n".repeat(count))), [true, false]);
        assert_eq!([10, 100].map(|bytes| is_simple(format!("Accept: {}\r\n", "y".repeat(bytes)))), [true, false]);
    }
}
