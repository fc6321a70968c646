//! Parses the request line and headers from a client. Anything ambiguous is refused, so that no other parser on the path can disagree on where
//! the request ends (RFC 9112 section 11.2).

use std::borrow::Cow;
use std::mem::MaybeUninit;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use httparse::{EMPTY_HEADER, Header, Status};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::copied_head::CopiedHead;
use super::header_name::header_name;
use super::{Framing, HEADERS_MAX, has_token, members, parse_length};

/// Spare capacity in the header map for what the proxy adds, such as `Via` and `X-Forwarded-For`.
const ADDED_HEADERS: usize = 6;
/// What [`Uri`] refuses in a path or a query although clients send it. Bytes above 127 are always encoded.
const REFUSED_BY_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');
/// The longest text that [`Uri`] holds.
const URI_BYTES_MAX: usize = u16::MAX as usize - 1;

const NOT_HTTP1: InvalidRequest = InvalidRequest::Malformed("the request line or a header is not valid HTTP/1.1");
const INVALID_TARGET: InvalidRequest = InvalidRequest::Malformed("the request target is not a valid URI");

/// The request target as the client sent it. Present only if it has bytes that [`http::Uri`] refuses, such as `<` or Latin-1; the request's
/// URI then has those bytes percent-encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawTarget(pub Bytes);

/// Stack space for the headers of one request.
pub type HeaderSlots<'a> = [MaybeUninit<Header<'a>>; HEADERS_MAX];

/// Returns uninitialised [`HeaderSlots`].
#[must_use]
#[inline(always)]
pub const fn header_slots<'a>() -> HeaderSlots<'a> {
    [const { MaybeUninit::uninit() }; HEADERS_MAX]
}

/// Size limits for the request line and headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// The request line and all headers together.
    pub head_bytes: usize,
    /// The target, or one header.
    pub line_bytes: usize,
    /// The number of headers.
    pub headers: usize,
}

/// Why a request is refused. The connection cannot be used afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidRequest {
    /// It is not HTTP, or it is ambiguous. The text is for the client.
    Malformed(&'static str),
    /// The target has a `#`, where some servers would cut it off and others would not.
    Fragment,
    /// The headers are too large or too many.
    HeadTooLarge,
    /// The target is too long.
    TargetTooLong,
    /// A transfer coding other than one `chunked`.
    UnknownCoding,
    /// The last transfer coding is not `chunked`, so the body has no end (RFC 9112 section 6.3).
    NotChunked,
    /// The method is CONNECT.
    Connect,
}

/// A valid request line and headers, borrowed from the connection's buffer.
#[derive(Debug)]
pub struct RequestHead<'a> {
    /// Everything up to and including the empty line.
    pub bytes: &'a [u8],
    /// The method.
    pub method: &'a str,
    /// The target as it was sent.
    pub target: &'a [u8],
    /// The target as text, unless it is not UTF-8.
    pub target_text: Option<&'a str>,
    /// HTTP/1.0 or HTTP/1.1.
    pub version: Version,
    /// All headers, in order.
    pub headers: Cow<'a, [Header<'a>]>,
    /// What the headers say.
    pub known: KnownHeaders<'a>,
}

/// The headers that the connection or the fast path acts on, collected in one pass.
#[derive(Debug, Default)]
pub struct KnownHeaders<'a> {
    /// `Host`. Only HTTP/1.0 may omit it.
    pub host: Option<&'a [u8]>,
    /// `Accept-Encoding`.
    pub accept_encoding: Option<&'a [u8]>,
    /// `Cookie`.
    pub cookie: Option<&'a [u8]>,
    /// `If-None-Match`.
    pub if_none_match: Option<&'a [u8]>,
    /// `If-Modified-Since`.
    pub if_modified_since: Option<&'a [u8]>,
    /// The first `Upgrade`.
    pub upgrade: Option<&'a [u8]>,
    /// `Expect: 100-continue`.
    pub expects_continue: bool,
    /// `TE: trailers`.
    pub accepts_trailers: bool,
    /// `Authorization`.
    pub has_authorization: bool,
    /// `Authorization` with NTLM or Negotiate.
    pub has_connection_auth: bool,
    /// A header that rules out the proxy's fast path.
    pub needs_slow_path: bool,
    content_length: Option<u64>,
    is_chunked: bool,
    says_close: bool,
    says_keep_alive: bool,
}

/// Parses the start of `bytes`. Returns `None` if the head is incomplete and still within the limits.
///
/// # Errors
/// [`InvalidRequest`] if the request must be refused.
pub fn parse_request<'h, 'b: 'h>(
    bytes: &'b [u8],
    slots: &'h mut HeaderSlots<'b>,
    limits: &RequestLimits,
) -> Result<Option<RequestHead<'h>>, InvalidRequest> {
    parse_request_as(Recipient::Proxy, bytes, slots, limits)
}

/// The role of a server in the path of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipient {
    /// It forwards the request.
    Proxy,
    /// It is the last parser, and so accepts a `Content-Length` that is padded, repeated or overridden by `chunked` (RFC 9112 section 6.3).
    Origin,
}

/// [`parse_request`] for a server in either role.
///
/// # Errors
/// [`InvalidRequest`] if the request must be refused.
pub fn parse_request_as<'h, 'b: 'h>(
    recipient: Recipient,
    bytes: &'b [u8],
    slots: &'h mut HeaderSlots<'b>,
    limits: &RequestLimits,
) -> Result<Option<RequestHead<'h>>, InvalidRequest> {
    let mut parsed = httparse::Request::new(&mut []);
    let head = match parsed.parse_with_uninit_headers(bytes, slots) {
        Ok(Status::Complete(length)) => Ok(Some(RequestHead {
            bytes: &bytes[..length],
            method: parsed.method.unwrap_or(""),
            target: parsed.path.unwrap_or("").as_bytes(),
            target_text: parsed.path,
            version: version_of(parsed.version),
            headers: Cow::Borrowed(parsed.headers),
            known: KnownHeaders::default(),
        })),
        Ok(Status::Partial) => Ok(None),
        Err(httparse::Error::Token) if parsed.method.is_some() && parsed.path.is_none() => parse_with_binary_target(bytes),
        Err(error) => Err(error),
    };
    match head {
        Ok(Some(mut head)) => {
            head.check_size(limits)?;
            head.check_meaning(recipient)?;
            Ok(Some(head))
        }
        Ok(None) if bytes.len() <= limits.head_bytes => Ok(None),
        Ok(None) if !bytes.contains(&b'\n') => Err(InvalidRequest::TargetTooLong),
        Ok(None) | Err(httparse::Error::TooManyHeaders) => Err(InvalidRequest::HeadTooLarge),
        Err(_) => Err(NOT_HTTP1),
    }
}

/// httparse refuses a target that is not UTF-8. It is given a copy of the request line with a placeholder for each byte above 127, so it
/// still checks everything else.
#[cold]
fn parse_with_binary_target(bytes: &[u8]) -> Result<Option<RequestHead<'_>>, httparse::Error> {
    let start = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
    let end = bytes[start..].iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |at| start + at + 1);
    let line: Vec<u8> = bytes[start..end].iter().map(|&byte| if byte.is_ascii() { byte } else { b'_' }).chain(*b"\r\n").collect();
    let has_line_end = bytes[..end].ends_with(b"\n");
    let mut parsed = httparse::Request::new(&mut []);
    if parsed.parse(if has_line_end { &line } else { &line[..end - start] })?.is_partial() {
        return Ok(None);
    }
    let mut slots = [EMPTY_HEADER; HEADERS_MAX];
    let Status::Complete((length, headers)) = httparse::parse_headers(&bytes[end..], &mut slots)? else { return Ok(None) };
    let (method, rest) = bytes[start..].split_at(parsed.method.map_or(0, str::len));
    Ok(Some(RequestHead {
        bytes: &bytes[..end + length],
        method: std::str::from_utf8(method).map_err(|_| httparse::Error::Token)?,
        target: rest.get(1..=parsed.path.map_or(0, str::len)).ok_or(httparse::Error::Token)?,
        target_text: None,
        version: version_of(parsed.version),
        headers: Cow::Owned(headers.to_vec()),
        known: KnownHeaders::default(),
    }))
}

fn version_of(minor: Option<u8>) -> Version {
    if minor == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 }
}

impl RequestHead<'_> {
    /// How the body ends. A request without a body has length 0.
    #[must_use]
    pub fn framing(&self) -> Framing {
        if self.known.is_chunked { Framing::Chunked } else { Framing::Length(self.known.content_length.unwrap_or(0)) }
    }

    /// Whether the request has a `Content-Length` beside `chunked`. It must then be the last on its connection.
    pub fn has_overridden_length(&self) -> bool {
        self.known.is_chunked && self.known.content_length.is_some()
    }

    /// The body, if it has a length and all of it is in `input`, which starts with this head.
    #[must_use]
    #[inline]
    pub fn buffered_body<'i>(&self, input: &'i [u8]) -> Option<&'i [u8]> {
        let Framing::Length(length) = self.framing() else { return None };
        input[self.bytes.len()..].get(..usize::try_from(length).ok()?)
    }

    /// Whether the client wants to keep the connection (RFC 9112 section 9.3).
    #[must_use]
    pub fn keep_alive(&self) -> bool {
        !self.known.says_close && (self.version == Version::HTTP_11 || self.known.says_keep_alive)
    }

    /// Copies the head into an owned request. Header case and a target that [`Uri`] refuses go into its extensions.
    ///
    /// # Errors
    /// [`InvalidRequest`] if the target is not a URI, even with the usual raw characters encoded.
    pub fn to_request(&self) -> Result<Request<()>, InvalidRequest> {
        self.request_from(CopiedHead::new(self.bytes, &self.headers))
    }

    /// The same without the header case, which saves two allocations.
    pub fn to_request_without_case(&self) -> Result<Request<()>, InvalidRequest> {
        self.request_from(CopiedHead::new(self.bytes, &[]))
    }

    fn request_from(&self, copy: CopiedHead<'_>) -> Result<Request<()>, InvalidRequest> {
        let mut request = Request::new(());
        *request.method_mut() = Method::from_bytes(self.method.as_bytes()).map_err(|_| NOT_HTTP1)?;
        *request.version_mut() = self.version;
        *request.uri_mut() = match Uri::from_maybe_shared(copy.part(self.target)) {
            Ok(uri) => uri,
            Err(_) => {
                if let Some(raw) = origin_form(self.target) {
                    request.extensions_mut().insert(RawTarget(copy.part(raw)));
                }
                encoded_uri(self.target)?
            }
        };
        let mut headers = HeaderMap::with_capacity(self.headers.len() + ADDED_HEADERS);
        for header in &*self.headers {
            let name = header_name(header.name).map_err(|_| NOT_HTTP1)?;
            headers.append(name, HeaderValue::from_maybe_shared(copy.part(header.value)).map_err(|_| NOT_HTTP1)?);
        }
        *request.headers_mut() = headers;
        copy.keep_case(request.extensions_mut());
        Ok(request)
    }

    fn check_size(&self, limits: &RequestLimits) -> Result<(), InvalidRequest> {
        if self.target.len() > limits.line_bytes {
            return Err(InvalidRequest::TargetTooLong);
        }
        let is_long = |header: &Header<'_>| header.name.len() + header.value.len() > limits.line_bytes;
        let has_long_line = self.bytes.len() > limits.line_bytes && self.headers.iter().any(is_long);
        if self.bytes.len() > limits.head_bytes || self.headers.len() > limits.headers || has_long_line {
            return Err(InvalidRequest::HeadTooLarge);
        }
        Ok(())
    }

    fn check_meaning(&mut self, recipient: Recipient) -> Result<(), InvalidRequest> {
        if self.method == "CONNECT" {
            return Err(InvalidRequest::Connect);
        }
        if memchr::memchr(b'#', self.target).is_some() {
            return Err(InvalidRequest::Fragment);
        }
        for header in &*self.headers {
            self.known.add(header, recipient)?;
        }
        let known = &self.known;
        let is_http11 = self.version == Version::HTTP_11;
        if is_http11 && known.host.is_none() {
            Err(InvalidRequest::HOST_COUNT)
        } else if self.has_overridden_length() && recipient == Recipient::Proxy {
            Err(InvalidRequest::Malformed("a request must not have both `Content-Length` and `Transfer-Encoding`"))
        } else if known.is_chunked && !is_http11 {
            Err(InvalidRequest::Malformed("HTTP/1.0 has no transfer codings"))
        } else {
            Ok(())
        }
    }
}

impl InvalidRequest {
    /// `Host` is missing or repeated.
    pub const HOST_COUNT: Self = Self::Malformed("a request must have exactly one `Host` header");
}

impl<'a> KnownHeaders<'a> {
    fn add(&mut self, header: &Header<'a>, recipient: Recipient) -> Result<(), InvalidRequest> {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        let value = header.value;
        match header.name.len() {
            2 if is("te") => self.accepts_trailers |= has_token(value, "trailers"),
            4 if is("host") && self.host.replace(value).is_some() => return Err(InvalidRequest::HOST_COUNT),
            5 if is("range") => self.needs_slow_path = true,
            6 if is("cookie") => self.needs_slow_path |= self.cookie.replace(value).is_some(),
            6 if is("pragma") => self.needs_slow_path = true,
            6 if is("expect") => {
                self.expects_continue |= has_token(value, "100-continue");
                self.needs_slow_path = true;
            }
            7 if is("upgrade") => (self.upgrade, self.needs_slow_path) = (self.upgrade.or(Some(value)), true),
            8 if is("if-match") || is("if-range") => self.needs_slow_path = true,
            10 if is("connection") && value.eq_ignore_ascii_case(b"keep-alive") => self.says_keep_alive = true,
            10 if is("connection") => {
                self.says_keep_alive |= has_token(value, "keep-alive");
                self.says_close |= has_token(value, "close");
                self.needs_slow_path = true;
            }
            13 if is("if-none-match") => self.needs_slow_path |= self.if_none_match.replace(value).is_some(),
            13 if is("cache-control") => self.needs_slow_path = true,
            13 if is("authorization") => {
                self.has_connection_auth |= is_connection_auth_scheme(value);
                self.has_authorization = true;
                self.needs_slow_path |= self.has_connection_auth;
            }
            14 if is("content-length") => self.add_length(value, recipient)?,
            15 if is("accept-encoding") => self.needs_slow_path |= self.accept_encoding.replace(value).is_some(),
            17 if is("transfer-encoding") => {
                let was_chunked = std::mem::replace(&mut self.is_chunked, true);
                if was_chunked || !value.eq_ignore_ascii_case(b"chunked") {
                    let has_end = members(value).last().is_some_and(|coding| coding.eq_ignore_ascii_case(b"chunked"));
                    return Err(if has_end { InvalidRequest::UnknownCoding } else { InvalidRequest::NotChunked });
                }
            }
            17 if is("if-modified-since") => self.needs_slow_path |= self.if_modified_since.replace(value).is_some(),
            19 if is("if-unmodified-since") => self.needs_slow_path = true,
            _ => {}
        }
        Ok(())
    }

    fn add_length(&mut self, mut digits: &[u8], recipient: Recipient) -> Result<(), InvalidRequest> {
        while recipient == Recipient::Origin && matches!(digits, [b'0', _, ..]) {
            digits = &digits[1..];
        }
        let length = parse_length(digits).ok_or(InvalidRequest::Malformed("`Content-Length` is not a number"))?;
        if self.content_length.replace(length).is_some_and(|first| first != length || recipient == Recipient::Proxy) {
            return Err(InvalidRequest::Malformed("a request must not have more than one `Content-Length`"));
        }
        Ok(())
    }
}

fn encoded_uri(target: &[u8]) -> Result<Uri, InvalidRequest> {
    let encoded = percent_encode(target, REFUSED_BY_URI).to_string();
    if encoded.len() > URI_BYTES_MAX {
        return Err(InvalidRequest::TargetTooLong);
    }
    Uri::from_maybe_shared(Bytes::from(encoded)).map_err(|_| INVALID_TARGET)
}

/// The path and query of a target in origin form or absolute form. `None` if it has no path.
fn origin_form(target: &[u8]) -> Option<&[u8]> {
    if target.starts_with(b"/") {
        return Some(target);
    }
    let authority = &target[target.windows(3).position(|three| three == b"://")? + 3..];
    let rest = &authority[authority.iter().position(|byte| matches!(byte, b'/' | b'?'))?..];
    rest.starts_with(b"/").then_some(rest)
}

/// Whether an `Authorization` value uses a scheme that authenticates the connection instead of the request (RFC 4559).
#[must_use]
pub fn is_connection_auth_scheme(authorization: &[u8]) -> bool {
    let starts_with = |scheme: &str| authorization.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme.as_bytes()));
    ["ntlm", "negotiate", "kerberos", "nego2"].into_iter().any(starts_with)
}
