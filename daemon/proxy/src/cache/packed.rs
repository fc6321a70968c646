//! The in-memory form of cached responses: few allocations, and a header block that is ready to send.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_ident::WallMicros;

use super::compression::{Encoding, describe};
use super::entry_traits::EntryTraits;
use super::packed_freshness::PackedFreshness;
use super::weight::{SHARED_BYTES, allocated};
use super::{Content, Object, OriginId, PurgeEpoch, StoredBody, Tag};
use crate::details;
use crate::http1::HeaderCase;
use crate::route::CacheKey;

/// Bodies up to this size are stored after the headers, in the same allocation.
pub(super) const SHORT_BODY_BYTES_MAX: usize = 1024;

/// The variants stored for one cache key, newest first. Cloning shares them.
#[derive(Debug, Clone)]
pub struct PackedEntry(EntryVariants);

/// Most keys have one variant, which needs no separate list allocation.
#[derive(Debug, Clone)]
enum EntryVariants {
    One([Arc<PackedObject>; 1]),
    More(Arc<[Arc<PackedObject>]>),
}

impl PackedEntry {
    /// Returns `None` if `variants` is empty.
    pub(super) fn new(mut variants: Vec<Arc<PackedObject>>) -> Option<Self> {
        match variants.len() {
            0 => None,
            1 => variants.pop().map(|only| Self(EntryVariants::One([only]))),
            _ => Some(Self(EntryVariants::More(variants.into()))),
        }
    }

    /// The variants, newest first. Never empty.
    #[must_use]
    pub fn variants(&self) -> &[Arc<PackedObject>] {
        match &self.0 {
            EntryVariants::One(only) => only,
            EntryVariants::More(variants) => variants,
        }
    }

    /// The total length of the bodies.
    pub(super) fn body_bytes(&self) -> u64 {
        self.variants().iter().flat_map(|object| object.body.pieces()).map(|piece| piece.len() as u64).sum()
    }

    /// The memory size in bytes, excluding the index entry.
    pub(super) fn bytes(&self) -> u64 {
        let list = match &self.0 {
            EntryVariants::One(_) => 0,
            EntryVariants::More(variants) => allocated(SHARED_BYTES + size_of_val(&**variants)),
        };
        list + self.variants().iter().map(|object| object.bytes()).sum::<u64>()
    }
}

/// A cached response in memory.
#[derive(Debug)]
pub struct PackedObject {
    /// See [`TextPart`].
    text: Bytes,
    ends: [u32; PARTS],
    status: StatusCode,
    freshness: PackedFreshness,
    tags: Arc<[Tag]>,
    pub(super) origin: OriginId,
    epoch: PurgeEpoch,
    /// No purge up to this epoch matches the response.
    checked: AtomicU64,
    traits: EntryTraits,
    body: StoredBody,
    /// The header blocks of the body's compressed copies, in the same order.
    encoded_headers: Box<[Bytes]>,
}

/// The on-disk form of a cached response, without its body. Compressed copies are not written; they are recreated on demand.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct ObjectRecord {
    text: Bytes,
    ends: [u32; PARTS],
    status: u16,
    freshness: PackedFreshness,
    tags: Vec<Tag>,
    origin: OriginId,
    epoch: PurgeEpoch,
    checked: PurgeEpoch,
}

impl ObjectRecord {
    /// Forces a check against all purges after `epoch`. Their epochs may be reused, if an earlier process counted purges that no other
    /// daemon remembers.
    pub(super) fn recheck_from(&mut self, epoch: PurgeEpoch) {
        self.checked = self.checked.min(epoch);
        self.epoch = self.epoch.min(epoch);
    }

    /// The record in a process whose purges up to `epoch` are known not to match it.
    pub(super) fn checked_at(self, epoch: PurgeEpoch) -> Self {
        Self { epoch, checked: epoch, ..self }
    }
}

/// The sections of `text`, in order. A short body follows them.
#[derive(Debug, Clone, Copy)]
enum TextPart {
    /// The response headers in HTTP/1.1 format.
    Headers,
    /// The request headers that `Vary` names.
    RequestHeaders,
    /// The names in `Vary`, each as a header with an empty value.
    VaryNames,
    /// The headers meant only for this cache.
    SurrogateHeaders,
    /// The cache key: host, path, a line feed, and the remainder.
    Key,
}

const PARTS: usize = 5;

impl PackedObject {
    pub(super) fn pack(key: &CacheKey, object: &Object) -> Self {
        let mut text = Vec::new();
        let mut ends = [0; PARTS];
        let mut end = |part: TextPart, text: &[u8]| ends[part as usize] = place(text.len());
        let mut surrogate_fields = object.stored.surrogate_fields.clone();
        let case = surrogate_fields.remove(details::CASE).map(|names| HeaderCase::from_value(&names));
        write_headers(&object.fields, case.as_ref(), &mut text);
        end(TextPart::Headers, &text);
        write_headers(&object.asked_fields, None, &mut text);
        end(TextPart::RequestHeaders, &text);
        object.stored.vary.iter().for_each(|name| write_header(name.as_str().as_bytes(), b"", &mut text));
        end(TextPart::VaryNames, &text);
        write_headers(&surrogate_fields, None, &mut text);
        end(TextPart::SurrogateHeaders, &text);
        text.extend_from_slice(&[key.host.as_bytes(), key.path.as_bytes(), b"\n", key.rest.as_bytes()].concat());
        end(TextPart::Key, &text);
        let mut body = object.body.clone();
        let text = with_short_body(&mut text, &mut body);
        let encoded_headers = body.copies().iter().map(|copy| {
            let mut headers = object.fields.clone();
            describe(&mut headers, copy.encoding);
            let mut text = Vec::new();
            write_headers(&headers, case.as_ref(), &mut text);
            exact(&text)
        });
        Self {
            encoded_headers: encoded_headers.collect(),
            traits: EntryTraits::of(object),
            text,
            ends,
            status: object.status,
            freshness: PackedFreshness::pack(&object.stored),
            tags: if object.tags.is_empty() { Arc::default() } else { object.tags.clone() },
            epoch: object.epoch,
            origin: object.origin,
            checked: AtomicU64::new(object.epoch.0),
            body,
        }
    }

    /// The on-disk record: everything except the body.
    pub(super) fn record(&self) -> ObjectRecord {
        ObjectRecord {
            text: self.text.slice(..self.ends[PARTS - 1] as usize),
            ends: self.ends,
            status: self.status.as_u16(),
            freshness: self.freshness.clone(),
            tags: self.tags.to_vec(),
            origin: self.origin,
            epoch: self.epoch,
            checked: self.checked(),
        }
    }

    /// Rebuilds a response from its record and body. Returns `None` if the record is invalid.
    pub(super) fn restore(record: ObjectRecord, mut body: StoredBody) -> Option<Self> {
        let ObjectRecord { text, ends, status, freshness, tags, origin, epoch, checked } = record;
        if !ends.is_sorted() || ends[PARTS - 1] as usize != text.len() {
            return None;
        }
        let text = with_short_body(&mut text.into(), &mut body);
        let (tags, checked) = (if tags.is_empty() { Arc::default() } else { tags.into() }, AtomicU64::new(checked.0));
        let status = StatusCode::from_u16(status).ok()?;
        let (traits, encoded_headers) = (EntryTraits::default(), Box::default());
        let packed = Self { text, ends, status, freshness, tags, origin, epoch, checked, traits, body, encoded_headers };
        Some(Self { traits: EntryTraits::of(&packed.unpack()), ..packed })
    }

    /// Unpacks the response, with its headers as maps.
    #[must_use]
    pub fn unpack(&self) -> Object {
        let vary = header_lines(self.part(TextPart::VaryNames)).map(|(name, _)| header_name(name)).collect();
        let mut surrogate_fields = self.read_headers(TextPart::SurrogateHeaders);
        surrogate_fields.extend(self.header_case().map(|names| (details::CASE, names)));
        Object {
            status: self.status,
            fields: self.read_headers(TextPart::Headers),
            asked_fields: self.read_headers(TextPart::RequestHeaders),
            stored: self.freshness.unpack(vary, surrogate_fields),
            tags: self.tags.clone(),
            origin: self.origin,
            epoch: self.epoch,
            body: self.body.clone(),
        }
    }

    /// The header names that are not in lower case. `Content-Length` is not stored, and has capitals if any other name has.
    fn header_case(&self) -> Option<HeaderValue> {
        let names = header_lines(self.header_block()).map(|(name, _)| name).filter(|name| name.iter().any(u8::is_ascii_uppercase));
        let names: Vec<_> = names.flat_map(|name| [name, b","]).flatten().copied().collect();
        (!names.is_empty()).then(|| HeaderValue::from_bytes(&[&names[..], b"Content-Length"].concat()).ok())?
    }

    pub(crate) const fn traits(&self) -> EntryTraits {
        self.traits
    }

    pub(crate) const fn origin(&self) -> OriginId {
        self.origin
    }

    pub(crate) const fn lifetime(&self) -> Duration {
        self.freshness.lifetime()
    }

    /// The origin's reason phrase, if it is not the usual one.
    pub(crate) fn reason(&self) -> Option<&[u8]> {
        header_value(self.part(TextPart::SurrogateHeaders), details::REASON.as_str())
    }

    /// Like [`PackedObject::request_header`], for a name from [`PackedObject::vary`].
    pub(crate) fn request_header_value(&self, name: &[u8]) -> Option<&[u8]> {
        header_lines(self.part(TextPart::RequestHeaders)).find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Whether both name the same headers in `Vary`.
    pub(crate) fn varies_like(&self, other: &Self) -> bool {
        self.part(TextPart::VaryNames) == other.part(TextPart::VaryNames)
    }

    /// The status code.
    #[must_use]
    pub const fn status(&self) -> StatusCode {
        self.status
    }

    /// The header block in HTTP/1.1 format, ready to send. Names keep the origin's case, and each line ends with CRLF. It excludes
    /// `Content-Length`, `Age` and `Cache-Status`.
    #[must_use]
    pub fn header_block(&self) -> &[u8] {
        self.part(TextPart::Headers)
    }

    /// The first value of a response header. `name` is in lower case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        header_value(self.header_block(), name)
    }

    /// The first value of a request header that `Vary` names.
    #[must_use]
    pub fn request_header(&self, name: &str) -> Option<&[u8]> {
        header_value(self.part(TextPart::RequestHeaders), name)
    }

    /// The header names in `Vary`, in lower case.
    pub fn vary(&self) -> impl Iterator<Item = &[u8]> {
        header_lines(self.part(TextPart::VaryNames)).map(|(name, _)| name)
    }

    /// The `Age` at `now`.
    #[must_use]
    pub fn age(&self, now: WallMicros) -> Duration {
        self.freshness.age(now)
    }

    /// Whether it is fresh at `now` and may be served without revalidation.
    #[must_use]
    pub fn is_fresh(&self, now: WallMicros) -> bool {
        self.freshness.is_fresh(now)
    }

    /// Whether the body is complete, unlike that of a 206.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.freshness.is_whole()
    }

    /// The body.
    #[must_use]
    pub const fn body(&self) -> &StoredBody {
        &self.body
    }

    /// The header block and body of the copy in `encoding`, if one exists.
    #[must_use]
    pub fn encoded(&self, encoding: Encoding) -> Option<(&[u8], &StoredBody)> {
        let at = self.body.copies().iter().position(|copy| copy.encoding == encoding)?;
        Some((&self.encoded_headers[at], &self.body.copies()[at].body))
    }

    /// When it was received.
    pub(super) const fn received(&self) -> WallMicros {
        self.freshness.received()
    }

    /// Whether it can never be served again: it has no validator, and all its stale windows have passed.
    pub(super) fn is_useless(&self, now: WallMicros) -> bool {
        let has_validator = || self.header("etag").or_else(|| self.header("last-modified")).is_some();
        self.freshness.is_over(now) && !has_validator()
    }

    /// The tags by which it can be purged.
    pub(super) fn tags(&self) -> &[Tag] {
        &self.tags
    }

    /// No purge up to this epoch matches the response.
    pub(crate) fn checked(&self) -> PurgeEpoch {
        PurgeEpoch(self.checked.load(Ordering::Relaxed))
    }

    /// Records that no purge up to `epoch` matches the response.
    pub(super) fn pass(&self, epoch: PurgeEpoch) {
        self.checked.fetch_max(epoch.0, Ordering::Relaxed);
    }

    /// The cache key: host, path, a line feed, and the remainder.
    pub(super) fn key_bytes(&self) -> &[u8] {
        self.part(TextPart::Key)
    }

    /// Rebuilds the cache key, given its hash.
    pub(super) fn key(&self, hash: u128) -> CacheKey {
        let name = String::from_utf8_lossy(self.key_bytes());
        let (page, rest) = name.split_once('\n').unwrap_or((&name, ""));
        let (host, path) = page.split_at(page.find('/').unwrap_or(page.len()));
        CacheKey { hash, host: host.into(), path: path.into(), rest: rest.into() }
    }

    /// Whether it belongs to `key`. Lookups go by hash, so a collision is possible.
    pub(crate) fn is_of(&self, key: &CacheKey) -> bool {
        let path_and_rest = self.key_bytes().strip_prefix(key.host.as_bytes());
        path_and_rest.and_then(|name| name.strip_prefix(key.path.as_bytes())?.strip_prefix(b"\n")) == Some(key.rest.as_bytes())
    }

    /// Whether both were selected by the same request headers.
    pub(super) fn is_same_variant(&self, other: &Self) -> bool {
        [TextPart::RequestHeaders, TextPart::VaryNames].into_iter().all(|part| self.part(part) == other.part(part))
    }

    /// The memory size in bytes.
    fn bytes(&self) -> u64 {
        let shared = |bytes: &Bytes| allocated(bytes.len()) + SHARED_BYTES as u64;
        let is_within = self.text.len() > self.ends[PARTS - 1] as usize;
        let tags = if self.tags.is_empty() { 0 } else { allocated(SHARED_BYTES + size_of_val(&*self.tags)) };
        allocated(SHARED_BYTES + size_of::<Self>())
            + allocated(self.freshness.bytes_outside())
            + shared(&self.text)
            + tags
            + if is_within { 0 } else { self.body.bytes_outside() }
            + self.body.copies().iter().map(|copy| copy.body.bytes_outside() + allocated(size_of_val(copy))).sum::<u64>()
            + self.encoded_headers.iter().map(|headers| shared(headers) + size_of::<Bytes>() as u64).sum::<u64>()
    }

    fn part(&self, part: TextPart) -> &[u8] {
        let start = (part as usize).checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.text[start as usize..self.ends[part as usize] as usize]
    }

    fn read_headers(&self, part: TextPart) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in header_lines(self.part(part)) {
            let value = HeaderValue::from_maybe_shared(self.text.slice_ref(value)).expect("packed from a valid header value");
            headers.append(header_name(name), value);
        }
        headers
    }
}

/// Appends a short body to `text`, so that both share one allocation.
fn with_short_body(text: &mut Vec<u8>, body: &mut StoredBody) -> Bytes {
    let start = text.len();
    match &mut body.content {
        Content::Whole(bytes) if bytes.len() <= SHORT_BODY_BYTES_MAX => {
            text.extend_from_slice(bytes);
            let text = exact(text);
            *bytes = text.slice(start..);
            text
        }
        Content::Whole(_) | Content::Pieces(_) | Content::Slices(_) => exact(text),
    }
}

fn place(length: usize) -> u32 {
    u32::try_from(length).expect("response headers are limited to far less than 4 GiB")
}

fn header_name(name: &[u8]) -> HeaderName {
    HeaderName::from_bytes(name).expect("packed from a valid header name")
}

/// Copies `text` into an allocation without spare capacity.
fn exact(text: &[u8]) -> Bytes {
    Bytes::from(Box::<[u8]>::from(text))
}

fn write_headers(headers: &HeaderMap, case: Option<&HeaderCase>, text: &mut Vec<u8>) {
    for (name, value) in headers.iter().filter(|(name, _)| **name != CONTENT_LENGTH) {
        write_header(case.map_or(name.as_str().as_bytes(), |case| case.spell(name.as_str())), value.as_bytes(), text);
    }
}

fn write_header(name: &[u8], value: &[u8], text: &mut Vec<u8>) {
    for part in [name, b": ", value, b"\r\n"] {
        text.extend_from_slice(part);
    }
}

/// Iterates over the names and values of a header block. Neither contains a line break.
pub(crate) fn header_lines(text: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    text.split(|byte| *byte == b'\n').filter_map(|line| {
        let colon = line.iter().position(|byte| *byte == b':')?;
        Some((&line[..colon], line.get(colon + 2..line.len() - 1)?))
    })
}

/// The first value of a header, whatever the case of its name.
pub(crate) fn header_value<'a>(text: &'a [u8], name: &str) -> Option<&'a [u8]> {
    header_lines(text).find(|(other, _)| other.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| value)
}
