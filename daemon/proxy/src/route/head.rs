//! A request's line and headers, borrowed from wherever they are: the connection's buffer or a parsed request.

use std::borrow::Cow;

use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Uri, Version};
use httparse::Header;
use smallvec::SmallVec;

use super::headers::HeaderKind;
use crate::front::SimpleRequest;
use crate::http1::RawTarget;
use crate::message::has_connection_auth;

/// Longer header names mean nothing to the proxy.
const NAME_BYTES_MAX: usize = 24;

/// Request headers in either form.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Headers<'a> {
    Lines(&'a [Header<'a>]),
    Map(&'a HeaderMap),
}

impl<'a> Headers<'a> {
    /// Every line of a header, in order. The name is in lower case.
    pub(crate) fn values(self, name: &str) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        let (lines, map) = match self {
            Self::Lines(lines) => (lines, None),
            Self::Map(map) => (&[][..], Some(map.get_all(name))),
        };
        let lines = lines.iter().filter(move |line| line.name.eq_ignore_ascii_case(name)).map(|line| line.value);
        lines.chain(map.into_iter().flatten().map(http::HeaderValue::as_bytes))
    }

    pub(crate) fn get(self, name: &str) -> Option<&'a [u8]> {
        self.values(name).next()
    }

    /// All lines of a header as one value.
    pub(crate) fn joined(self, name: &str) -> Option<Cow<'a, [u8]>> {
        let mut lines = self.values(name);
        let first = Cow::Borrowed(lines.next()?);
        Some(lines.fold(first, |all, line| Cow::Owned([&all, &b", "[..], line].concat())))
    }

    /// The members of a comma-separated header. A member that is not UTF-8 is empty; it does not hide the others.
    pub(crate) fn members(self, name: &str) -> impl DoubleEndedIterator<Item = &'a str> {
        let members = self.values(name).flat_map(|line| line.split(|byte| *byte == b','));
        members.map(|member| str::from_utf8(member.trim_ascii()).unwrap_or_default())
    }

    /// Whether any header has such a name, which is given in lower case.
    pub(super) fn has_name(self, is_wanted: impl Fn(&str) -> bool) -> bool {
        match self {
            Self::Map(map) => map.keys().any(|name| is_wanted(name.as_str())),
            Self::Lines(lines) => lines.iter().any(|line| {
                let mut name = SmallVec::<u8, NAME_BYTES_MAX>::from(line.name.as_bytes());
                name.make_ascii_lowercase();
                is_wanted(str::from_utf8(&name).unwrap_or_default())
            }),
        }
    }

    /// Calls `visit` with every header whose name may matter to the proxy, the name in lower case.
    pub(super) fn for_each(self, mut visit: impl FnMut(&[u8], &'a [u8])) {
        match self {
            Self::Map(map) => map.iter().for_each(|(name, value)| visit(name.as_ref(), value.as_bytes())),
            Self::Lines(lines) => {
                let mut buffer = [0; NAME_BYTES_MAX];
                for line in lines.iter().filter(|line| !matches!(line.name.as_bytes().first(), Some(b's' | b'S'))) {
                    let Some(name) = buffer.get_mut(..line.name.len()) else { continue };
                    name.copy_from_slice(line.name.as_bytes());
                    name.make_ascii_lowercase();
                    visit(name, line.value);
                }
            }
        }
    }
}

/// What one pass over the headers found.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HeaderSummary<'a> {
    pub(super) host: Option<&'a [u8]>,
    pub(super) has_second_host: bool,
    pub(crate) accept_encoding: Option<&'a [u8]>,
    pub(crate) if_none_match: Option<&'a [u8]>,
    pub(crate) if_modified_since: Option<&'a [u8]>,
    pub(crate) has_cookie: bool,
    pub(super) has_authorization: bool,
    /// The client's connection has signed in with NTLM or Negotiate.
    pub(super) has_connection_auth: bool,
    /// `Via` or `CDN-Loop`.
    pub(super) has_via: bool,
    /// A header that overrides the target or the method.
    pub(super) has_override: bool,
    /// `Connection` names other headers.
    pub(super) has_connection_options: bool,
    /// The request asks for more than a whole response or a 304: a range, a precondition, a cache directive, or a repeated header.
    pub(crate) is_complex: bool,
}

impl<'a> HeaderSummary<'a> {
    fn of(headers: Headers<'a>) -> Self {
        let mut summary = Self::default();
        headers.for_each(|name, value| summary.add(name, value));
        summary
    }

    fn add(&mut self, name: &[u8], value: &'a [u8]) {
        match name {
            b"host" => self.has_second_host |= self.host.replace(value).is_some(),
            b"accept-encoding" => self.is_complex |= self.accept_encoding.replace(value).is_some(),
            b"if-none-match" => self.is_complex |= self.if_none_match.replace(value).is_some(),
            b"if-modified-since" => self.is_complex |= self.if_modified_since.replace(value).is_some(),
            b"cookie" => self.has_cookie = true,
            b"authorization" => self.has_authorization = true,
            b"via" | b"cdn-loop" => self.has_via = true,
            b"connection" if !value.eq_ignore_ascii_case(b"keep-alive") && !value.eq_ignore_ascii_case(b"close") => {
                (self.has_connection_options, self.is_complex) = (true, true);
            }
            b"cache-control" | b"pragma" | b"range" | b"if-range" | b"if-match" | b"if-unmodified-since" => self.is_complex = true,
            _ => self.has_override |= HeaderKind::of_dashed(name).is_override(),
        }
    }
}

/// A borrowed request without its body. The route and access phases, and the lookup of a fresh hit, need nothing else.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHead<'a> {
    pub(crate) method: &'a Method,
    pub(super) version: Version,
    /// The request's URI, if it has an authority.
    pub(super) absolute: Option<&'a Uri>,
    /// The path and query.
    pub(crate) target: &'a str,
    /// The length of the path.
    path_bytes: usize,
    /// The path and query as the client sent them. They differ only where a URI cannot hold the bytes.
    pub(super) raw_target: &'a [u8],
    pub(crate) headers: Headers<'a>,
    pub(crate) summary: HeaderSummary<'a>,
}

impl<'a> RequestHead<'a> {
    pub(crate) fn of(parts: &'a Parts) -> Self {
        let target = parts.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let headers = Headers::Map(&parts.headers);
        let mut summary = HeaderSummary::of(headers);
        summary.has_connection_auth = has_connection_auth(&parts.extensions);
        Self {
            method: &parts.method,
            version: parts.version,
            absolute: parts.uri.authority().map(|_| &parts.uri),
            target,
            path_bytes: path_bytes(target),
            raw_target: parts.extensions.get::<RawTarget>().map_or(target.as_bytes(), |raw| &raw.0),
            headers,
            summary,
        }
    }

    pub(crate) fn of_simple(request: &SimpleRequest<'a>) -> Self {
        let headers = Headers::Lines(request.fields);
        let mut summary = HeaderSummary::of(headers);
        summary.host = Some(request.host);
        summary.accept_encoding = request.accept_encoding;
        summary.if_none_match = request.if_none_match;
        summary.if_modified_since = request.if_modified_since;
        summary.has_cookie |= request.cookie.is_some();
        Self {
            method: if request.is_head { &Method::HEAD } else { &Method::GET },
            version: Version::HTTP_11,
            absolute: None,
            target: request.target,
            path_bytes: path_bytes(request.target),
            raw_target: request.target.as_bytes(),
            headers,
            summary,
        }
    }

    /// The same request without the parameters of a signed URL.
    pub(super) fn without_signature(&self) -> Self {
        let target = isochrone_auth::signed_url::unsigned(self.target);
        Self { target, path_bytes: path_bytes(target), raw_target: target.as_bytes(), ..*self }
    }

    /// GET or HEAD.
    pub(crate) fn is_read(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
    }

    /// The path, and the query without its `?`.
    pub(super) fn path_and_query(&self) -> (&'a str, &'a str) {
        (&self.target[..self.path_bytes], self.target.get(self.path_bytes + 1..).unwrap_or_default())
    }
}

fn path_bytes(target: &str) -> usize {
    target.find('?').unwrap_or(target.len())
}
