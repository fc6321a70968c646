//! The respond phase for a fresh hit: copies the entry's pre-rendered headers.
//!
//! The result is what [`super::respond`] builds from the unpacked entry. A property test compares the two.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use isochrone_http::http1::{put_decimal, put_field};
use isochrone_ident::WallMicros;

use super::outcome::CacheResult;
use crate::body::{self, ResponseBody};
use crate::cache::{AcceptedEncodings, Content, Encoding, PackedObject, StoredBody, header_lines, header_value};
use crate::front::FastPathBody;
use crate::http1::HeaderCase;
use crate::route::{BROWSER_NO_STORE, ClientHeaders, HeaderSink, Policy, RequestHead, Route};

/// What a 304 leaves out, as [`isochrone_freshness::keep_for_not_modified`] does.
const ABOUT_THE_BODY: [&str; 5] = ["content-md5", "content-encoding", "content-range", "content-language", "content-type"];

/// A fresh entry, and the representation of it that a request gets.
pub(super) struct Hit {
    entry: Arc<PackedObject>,
    /// The compressed copy that is served, or whose ETag a 304 names.
    encoding: Option<Encoding>,
    /// Whether other clients may get another encoding.
    is_negotiated: bool,
    is_not_modified: bool,
    is_browser_no_store: bool,
    age: Duration,
    pub(super) client_headers: ClientHeaders,
}

impl Hit {
    /// `None` if the body is in slices or on disk, the response is put together for each client, the best encoding has yet to be made, or
    /// a condition names anything but this entry's validator.
    pub(super) fn select(entry: Arc<PackedObject>, head: &RequestHead<'_>, route: &Route<'_>, now: WallMicros) -> Option<Self> {
        if matches!(entry.body().content, Content::Slices(_)) || entry.body().is_on_disk() {
            return None;
        }
        let is_template = route.esi().is_some_and(|esi| esi.applies_to(entry.traits().declares_esi, entry.header("content-type")));
        if is_template || entry.status().is_redirection() && route.restores_parameters(head) {
            return None;
        }
        let is_negotiated = route.policy().is_compressed && entry.traits().is_compressible;
        let best = head.summary.accept_encoding.filter(|_| is_negotiated).and_then(|value| AcceptedEncodings::parse(value).best());
        let copy_headers = match best {
            Some(encoding) => Some(entry.encoded(encoding)?.0),
            None => None,
        };
        let (is_not_modified, encoding) = match (head.summary.if_none_match, head.summary.if_modified_since) {
            (None, None) => (false, best),
            _ if !entry.status().is_success() => return None,
            (Some(tag), _) if copy_headers.and_then(|headers| header_value(headers, "etag")) == Some(tag) => (true, best),
            (Some(tag), _) if entry.header("etag") == Some(tag) && !crate::cache::is_copy_etag(tag) => (true, None),
            (None, Some(date)) if entry.header("last-modified") == Some(date) => (true, None),
            _ => return None,
        };
        Some(Self {
            age: entry.age(now),
            entry,
            encoding,
            is_negotiated,
            is_not_modified,
            is_browser_no_store: route.is_browser_no_store(),
            client_headers: route.client_headers(head.headers),
        })
    }

    pub(super) fn status(&self) -> StatusCode {
        if self.is_not_modified { StatusCode::NOT_MODIFIED } else { self.entry.status() }
    }

    /// For how long it stays fresh.
    pub(super) fn ttl_seconds(&self) -> u64 {
        self.entry.lifetime().as_secs().saturating_sub(self.age.as_secs())
    }

    /// The body that a GET gets.
    pub(super) fn body(&self) -> Option<&StoredBody> {
        let copy = self.encoding.and_then(|encoding| self.entry.encoded(encoding));
        (!self.is_not_modified).then(|| copy.map_or(self.entry.body(), |(_, body)| body))
    }

    pub(super) fn fast_path_body(&self) -> FastPathBody {
        match self.body().map(|body| &body.content) {
            Some(Content::Whole(bytes)) => FastPathBody::Whole(bytes.clone()),
            Some(Content::Pieces(pieces)) => FastPathBody::Pieces(pieces.clone()),
            Some(Content::Slices(_)) | None => FastPathBody::Whole(Bytes::new()),
        }
    }

    /// Appends the HTTP/1.1 status line and headers, without the empty line after them.
    pub(super) fn write_head(&self, policy: &Policy, out: &mut Vec<u8>) {
        let status = self.status();
        let reason = self.reason().unwrap_or_else(|| status.canonical_reason().unwrap_or_default().as_bytes());
        for part in [b"HTTP/1.1 ", status.as_str().as_bytes(), b" ", reason, b"\r\n"] {
            out.extend_from_slice(part);
        }
        self.write_headers(policy, out);
    }

    /// The same response for HTTP/2, HTTP/3 and callers without a connection.
    pub(super) fn response(&self, policy: &Policy, method: &Method) -> Response<ResponseBody> {
        let mut text = Vec::with_capacity(self.entry.header_block().len() + 192);
        self.write_headers(policy, &mut text);
        let text = Bytes::from(text);
        let body = self.body().filter(|_| method != Method::HEAD);
        let mut response = Response::new(body.map_or_else(body::empty, |body| body.read(0..body.length)));
        *response.status_mut() = self.status();
        let header =
            |(name, value)| Some((HeaderName::from_bytes(name).ok()?, HeaderValue::from_maybe_shared(text.slice_ref(value)).ok()?));
        response.headers_mut().extend(header_lines(&text).filter_map(header));
        if let Some(reason) = self.reason().and_then(|reason| hyper::ext::ReasonPhrase::try_from(reason).ok()) {
            response.extensions_mut().insert(reason);
        }
        if self.entry.traits().has_capitals {
            response.extensions_mut().insert(HeaderCase::of_block(text));
        }
        response
    }

    fn reason(&self) -> Option<&[u8]> {
        self.entry.reason().filter(|_| !self.is_not_modified)
    }

    fn write_headers(&self, policy: &Policy, out: &mut Vec<u8>) {
        let start = out.len();
        self.write_entry_headers(out);
        let is_kept_by_browsers = self.status().as_u16() < 400 && !self.entry.traits().forbids_browser_ttl;
        let browser_ttl = policy.browser_ttl.filter(|_| is_kept_by_browsers);
        let replaces_lifetime = browser_ttl.is_some() || self.is_browser_no_store;
        if replaces_lifetime || self.is_not_modified || self.entry.traits().has_cache_header {
            let has_etag = self.is_not_modified && self.entry.header("etag").is_some();
            remove_lines(out, start, |name| {
                let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
                replaces_lifetime && (is("cache-control") || is("expires"))
                    || self.is_not_modified && (ABOUT_THE_BODY.into_iter().any(is) || has_etag && is("last-modified"))
                    || self.entry.traits().has_cache_header && policy.is_for_caches(&String::from_utf8_lossy(name).to_ascii_lowercase())
            });
        }
        if let Some(ttl) = browser_ttl {
            // Browsers count `Age` against it.
            put_number(out, b"cache-control: max-age=", ttl.as_secs().saturating_add(self.age.as_secs()));
        } else if self.is_browser_no_store {
            put_field(out, "cache-control", BROWSER_NO_STORE.as_bytes());
        }
        put_number(out, b"age: ", self.age.as_secs());
        self.client_headers.apply(&mut HeaderText { text: out, start });
        self.client_headers.apply_settings(policy, &mut HeaderText { text: out, start }, CacheResult::Hit.as_placeholder());
        self.client_headers.protect(&mut HeaderText { text: out, start });
        put_number(out, b"cache-status: isochrone; hit; ttl=", self.ttl_seconds());
    }

    /// The stored headers of the representation, with its length and `Vary`.
    fn write_entry_headers(&self, out: &mut Vec<u8>) {
        let (start, traits) = (out.len(), self.entry.traits());
        let copy = self.encoding.and_then(|encoding| self.entry.encoded(encoding)).map(|(headers, _)| headers);
        match copy {
            Some(headers) if !self.is_not_modified => out.extend_from_slice(headers),
            _ => {
                out.extend_from_slice(self.entry.header_block());
                if self.is_negotiated && !traits.varies_by_encoding {
                    out.extend_from_slice(b"vary: accept-encoding\r\n");
                }
                if let Some((name, tag)) =
                    copy.and_then(|headers| header_lines(headers).find(|(name, _)| name.eq_ignore_ascii_case(b"etag")))
                {
                    remove_lines(out, start, |other| other.eq_ignore_ascii_case(name));
                    out.extend_from_slice(&[name, b": ", tag, b"\r\n"].concat());
                }
            }
        }
        if let Some(body) = self.body().filter(|_| self.status() != StatusCode::NO_CONTENT) {
            put_number(out, if traits.has_capitals { b"Content-Length: " } else { b"content-length: " }, body.length);
        }
    }
}

/// The header lines in `text` from `start` on.
struct HeaderText<'a> {
    text: &'a mut Vec<u8>,
    start: usize,
}

impl HeaderSink for HeaderText<'_> {
    fn joined(&self, name: &str) -> Option<Vec<u8>> {
        let mut lines = header_lines(&self.text[self.start..]).filter(|(own, _)| own.eq_ignore_ascii_case(name.as_bytes()));
        let first = lines.next()?.1.to_vec();
        Some(lines.fold(first, |all, (_, line)| [&all, &b", "[..], line].concat()))
    }

    fn remove_where(&mut self, is_removed: &dyn Fn(&[u8]) -> bool) {
        remove_lines(self.text, self.start, is_removed);
    }

    fn add(&mut self, name: &HeaderName, value: &[u8]) {
        put_field(self.text, name.as_str(), value);
    }
}

fn put_number(out: &mut Vec<u8>, before: &[u8], number: u64) {
    out.extend_from_slice(before);
    put_decimal(out, number);
    out.extend_from_slice(b"\r\n");
}

/// Removes header lines from `start` on, by their names.
fn remove_lines(text: &mut Vec<u8>, start: usize, is_removed: impl Fn(&[u8]) -> bool) {
    let (mut read, mut written) = (start, start);
    while let Some(length) = text[read..].iter().position(|byte| *byte == b'\n').map(|end| end + 1) {
        if !is_removed(text[read..].split(|byte| *byte == b':').next().unwrap_or_default()) {
            text.copy_within(read..read + length, written);
            written += length;
        }
        read += length;
    }
    text.truncate(written);
}
