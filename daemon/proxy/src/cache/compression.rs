//! Compressed copies of stored bodies: eligibility, compression, ETags and content negotiation.

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::{Content, PackedObject, StoredBody};

/// Shorter bodies are not worth compressing.
const ENCODED_BYTES_MIN: u64 = 512;
/// Longer bodies take too much CPU time: half a second at this length.
const ENCODED_BYTES_MAX: u64 = 16 << 20;

/// Compressible media types, in addition to `text/*`, `+json` and `+xml`. Images, videos and archives are already compressed, and an event
/// stream would stall.
const COMPRESSIBLE: [&str; 11] = [
    "application/javascript",
    "application/json",
    "application/manifest+json",
    "application/vnd.ms-fontobject",
    "application/wasm",
    "application/x-javascript",
    "application/xml",
    "font/otf",
    "font/ttf",
    "image/bmp",
    "image/x-icon",
];

/// Checksums of the original body, which do not match a compressed copy.
const DIGESTS: [HeaderName; 4] = [
    HeaderName::from_static("content-digest"),
    HeaderName::from_static("content-md5"),
    HeaderName::from_static("digest"),
    HeaderName::from_static("repr-digest"),
];

/// A content coding for compressed copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Encoding {
    /// `br`.
    Brotli,
    /// `zstd`.
    Zstd,
    /// `gzip`.
    Gzip,
}

impl Encoding {
    /// All encodings, smallest output first.
    pub const ALL: [Self; 3] = [Self::Brotli, Self::Zstd, Self::Gzip];

    /// The `Content-Encoding` token.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Brotli => "br",
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
        }
    }

    /// Compresses bytes. It takes up to 30 ms per megabyte, so do not call it on a serving thread.
    #[must_use]
    pub fn compress(self, bytes: &[u8]) -> Bytes {
        self.compress_pieces(&[bytes])
    }

    /// Compresses a body made of several chunks without concatenating them.
    pub(crate) fn compress_pieces(self, pieces: &[impl AsRef<[u8]>]) -> Bytes {
        let length = pieces.iter().map(|piece| piece.as_ref().len()).sum::<usize>();
        let write = |encoder: &mut dyn Write| pieces.iter().try_for_each(|piece| encoder.write_all(piece.as_ref()));
        let output = Vec::with_capacity(length / 4);
        let copy = match self {
            Self::Brotli => {
                let level = brotli::enc::BrotliEncoderParams { quality: 5, size_hint: length, ..Default::default() };
                let mut encoder = brotli::CompressorWriter::with_params(output, 4096, &level);
                write(&mut encoder).map(|()| encoder.into_inner())
            }
            Self::Zstd => {
                zstd::stream::write::Encoder::new(output, 3).and_then(|mut encoder| write(&mut encoder).and_then(|()| encoder.finish()))
            }
            Self::Gzip => {
                let mut encoder = GzEncoder::new(output, flate2::Compression::new(6));
                write(&mut encoder).and_then(|()| encoder.finish())
            }
        };
        copy.expect("writing to memory cannot fail").into_boxed_slice().into()
    }
}

/// Whether a stored response may be compressed, and is worth it.
#[must_use]
pub fn is_compressible(headers: &HeaderMap, body: &StoredBody) -> bool {
    !matches!(body.content, Content::Slices(_)) && will_be_compressible(headers, Some(body.length))
}

/// The same for a response whose body is still arriving.
pub(crate) fn will_be_compressible(headers: &HeaderMap, length: Option<u64>) -> bool {
    length.is_none_or(|length| (ENCODED_BYTES_MIN..=ENCODED_BYTES_MAX).contains(&length)) && has_compressible_type(headers)
}

/// Whether a response is complete, unencoded text that may be transformed.
pub(crate) fn has_compressible_type(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).and_then(|kind| str::from_utf8(kind.as_bytes()).ok()).is_some_and(is_type_compressible)
        && may_transform(headers)
}

fn may_transform(headers: &HeaderMap) -> bool {
    let mut directives = headers.get_all(CACHE_CONTROL).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    headers.get(CONTENT_ENCODING).is_none_or(|encoding| encoding == "identity")
        && !headers.contains_key(http::header::CONTENT_RANGE)
        && !directives.any(|directive| directive.trim_ascii().eq_ignore_ascii_case(b"no-transform"))
}

/// Whether the origin says that it compresses a response, and the proxy may do so in its place, whatever the type.
pub(crate) fn would_origin_compress(headers: &HeaderMap) -> bool {
    varies_by_encoding(headers)
        && !headers.get(CONTENT_TYPE).is_some_and(|kind| is_never_compressed(kind.as_bytes()))
        && may_transform(headers)
}

impl PackedObject {
    /// Whether the origin offers compressed variants of this response, and the proxy makes no copies of it.
    pub(crate) fn leaves_compression_to_origin(&self) -> bool {
        let is_worthwhile = || self.body().length >= ENCODED_BYTES_MIN && !self.header("content-type").is_some_and(is_never_compressed);
        self.traits().varies_by_encoding
            && !self.traits().is_compressible
            && self.status() == http::StatusCode::OK
            && (is_worthwhile() || self.header("content-encoding").is_some())
    }
}

/// Many servers send `Vary: Accept-Encoding` with everything, including these types.
fn is_never_compressed(kind: &[u8]) -> bool {
    const STARTS: [&str; 11] = [
        "image/jpeg",
        "image/png",
        "image/webp",
        "image/avif",
        "image/gif",
        "video/",
        "audio/",
        "font/woff",
        "application/zip",
        "application/gzip",
        "text/event-stream",
    ];
    STARTS.iter().any(|start| kind.get(..start.len()).is_some_and(|kind| kind.eq_ignore_ascii_case(start.as_bytes())))
}

fn is_type_compressible(kind: &str) -> bool {
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    kind != "text/event-stream"
        && (kind.starts_with("text/") || kind.ends_with("+json") || kind.ends_with("+xml") || COMPRESSIBLE.contains(&&*kind))
}

/// Rewrites a response's headers for its copy in `encoding`. The ETag gets the encoding as a suffix and becomes weak, because equal bodies
/// may compress differently. Ranges are served only from the original.
pub fn describe(headers: &mut HeaderMap, encoding: Encoding) {
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.as_str()));
    if let Some(tag) = headers.get(ETAG).and_then(|tag| CopyTag::parse(tag.as_bytes())) {
        let tag = HeaderValue::from_bytes(&tag.of_copy(encoding)).expect("an ETag with an ASCII suffix is a valid header value");
        headers.insert(ETAG, tag);
    }
    vary_by_encoding(headers);
    DIGESTS.into_iter().chain([CONTENT_LENGTH, ACCEPT_RANGES]).for_each(|name| drop(headers.remove(name)));
}

/// Adds `Vary: Accept-Encoding`. It belongs on the original and on a 304 too.
pub fn vary_by_encoding(headers: &mut HeaderMap) {
    if !varies_by_encoding(headers) {
        headers.append(VARY, HeaderValue::from_name(ACCEPT_ENCODING));
    }
}

pub(super) fn varies_by_encoding(headers: &HeaderMap) -> bool {
    let mut names = headers.get_all(VARY).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    names.any(|name| name.trim_ascii().eq_ignore_ascii_case(b"accept-encoding") || name.trim_ascii() == b"*")
}

/// Changes the ETags of compressed copies in a request's conditions back to the origin's (I3). Returns the client's own `If-None-Match` if it
/// was changed.
///
/// A GET or HEAD keeps the tag of a copy that the client no longer accepts, so that it gets a body it can read. `If-Range` is never changed,
/// because bytes of the original cannot continue a compressed download.
pub(crate) fn restore_etags(method: &Method, headers: &mut HeaderMap, accept_encoding: Option<&HeaderValue>) -> Option<HeaderValue> {
    let mut restore = |name: HeaderName, is_for_reading: bool| {
        let lines = headers.get_all(&name);
        let tags = || lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
        let accepted = || accept_encoding.map(|value| AcceptedEncodings::parse(value.as_bytes())).unwrap_or_default();
        let original = |tag| CopyTag::parse(tag)?.original().filter(|(_, encoding)| !is_for_reading || accepted().has(*encoding));
        tags().find_map(original)?;
        let restored: Vec<_> = tags().map(|tag| original(tag).map_or_else(|| tag.to_vec(), |(original, _)| original.to_bytes())).collect();
        let sent = HeaderValue::from_bytes(&tags().collect::<Vec<_>>().join(&b", "[..])).ok()?;
        headers.insert(name, HeaderValue::from_bytes(&restored.join(&b", "[..])).ok()?);
        Some(sent)
    };
    restore(IF_MATCH, false);
    restore(IF_NONE_MATCH, method.is_safe())
}

/// Whether an ETag has the form of a compressed copy's.
pub(crate) fn is_copy_etag(tag: &[u8]) -> bool {
    CopyTag::parse(tag).is_some_and(|tag| tag.original().is_some())
}

/// An ETag. The gzip copy of `"v1"` has `W/"v1-gzip"`, and that of `W/"v1"` has `W/"v1+gzip"`, so that the original can be restored exactly.
#[derive(Debug, Clone, Copy)]
struct CopyTag<'a> {
    is_weak: bool,
    opaque: &'a [u8],
}

impl<'a> CopyTag<'a> {
    fn parse(tag: &'a [u8]) -> Option<Self> {
        let tag = tag.trim_ascii();
        let opaque = tag.strip_prefix(b"W/").unwrap_or(tag).strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        Some(Self { is_weak: tag.starts_with(b"W/"), opaque })
    }

    fn to_bytes(self) -> Vec<u8> {
        [if self.is_weak { &b"W/\""[..] } else { b"\"" }, self.opaque, b"\""].concat()
    }

    fn of_copy(self, encoding: Encoding) -> Vec<u8> {
        let separator = if self.is_weak { b"+" } else { b"-" };
        [&b"W/\""[..], self.opaque, separator, encoding.as_str().as_bytes(), b"\""].concat()
    }

    /// The origin's tag and the encoding, if this is a copy's tag.
    fn original(self) -> Option<(Self, Encoding)> {
        Encoding::ALL.into_iter().filter(|_| self.is_weak).find_map(|encoding| {
            match self.opaque.strip_suffix(encoding.as_str().as_bytes())? {
                [opaque @ .., sign @ (b'-' | b'+')] => Some((Self { is_weak: *sign == b'+', opaque }, encoding)),
                _ => None,
            }
        })
    }
}

/// The client's q-value for each encoding, in thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AcceptedEncodings([u16; Encoding::ALL.len()]);

impl AcceptedEncodings {
    /// Parses `Accept-Encoding`, with all its lines joined (RFC 9110 section 12.5.3).
    #[must_use]
    pub fn parse(header: &[u8]) -> Self {
        let (mut weights, mut others) = ([None; Encoding::ALL.len()], 0);
        for member in header.split(|byte| *byte == b',') {
            let mut parts = member.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            let name = parts.next().unwrap_or_default();
            let weight = parts.find_map(|part| part.strip_prefix(b"q=").or_else(|| part.strip_prefix(b"Q="))).map_or(1000, per_mille);
            if name == b"*" {
                others = weight;
            }
            if let Some(place) = Encoding::ALL.iter().position(|encoding| name.eq_ignore_ascii_case(encoding.as_str().as_bytes())) {
                weights[place] = Some(weight);
            }
        }
        Self(weights.map(|weight| weight.unwrap_or(others)))
    }

    /// Whether the client accepts `encoding`.
    #[must_use]
    pub fn has(self, encoding: Encoding) -> bool {
        Encoding::ALL.iter().zip(self.0).any(|(other, weight)| *other == encoding && weight > 0)
    }

    /// The client's preferred encoding. Ties go to the one with the smallest output.
    #[must_use]
    pub fn best(self) -> Option<Encoding> {
        let mut best = (0, None);
        for (encoding, weight) in Encoding::ALL.into_iter().zip(self.0) {
            if weight > best.0 {
                best = (weight, Some(encoding));
            }
        }
        best.1
    }

    /// Extends `If-None-Match` with the original ETag of each copy whose encoding the client still accepts, so that it matches whichever
    /// representation the client has.
    #[must_use]
    pub fn with_originals(self, if_none_match: &HeaderValue) -> HeaderValue {
        let mut tags = if_none_match.as_bytes().to_vec();
        for tag in if_none_match.as_bytes().split(|byte| *byte == b',').filter_map(CopyTag::parse) {
            if let Some(original) = self.original(&tag) {
                tags.extend_from_slice(&[b", W/\"", original, b"\""].concat());
            }
        }
        HeaderValue::from_bytes(&tags).expect("built from parts of a valid header value")
    }

    /// The ETag that a 304 should carry instead of `tag`: that of the compressed copy named in `If-None-Match`. `None` if the client has no
    /// copy, or has the original.
    #[must_use]
    pub fn tag_of_copy(self, if_none_match: &HeaderValue, tag: &HeaderValue) -> Option<HeaderValue> {
        let wanted = CopyTag::parse(tag.as_bytes())?;
        let tags = || if_none_match.as_bytes().split(|byte| *byte == b',');
        if tags().filter_map(CopyTag::parse).any(|tag| tag.opaque == wanted.opaque) {
            return None;
        }
        let copy = tags().find(|tag| CopyTag::parse(tag).and_then(|tag| self.original(&tag)) == Some(wanted.opaque))?;
        HeaderValue::from_bytes(copy.trim_ascii()).ok()
    }

    fn original<'a>(self, tag: &CopyTag<'a>) -> Option<&'a [u8]> {
        tag.original().filter(|(_, encoding)| self.has(*encoding)).map(|(original, _)| original.opaque)
    }
}

/// Parses a q-value such as `0.8` into thousandths. An invalid value counts as 0.
fn per_mille(weight: &[u8]) -> u16 {
    let weight = std::str::from_utf8(weight).ok().and_then(|weight| weight.parse::<f32>().ok());
    weight.filter(|weight| (0.0..=1.0).contains(weight)).map_or(0, |weight| (weight * 1000.0) as u16)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn headers(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    fn decoded(encoding: Encoding, copy: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        match encoding {
            Encoding::Brotli => brotli::BrotliDecompress(&mut &*copy, &mut bytes).expect("brotli"),
            Encoding::Zstd => zstd::stream::copy_decode(copy, &mut bytes).expect("zstd"),
            Encoding::Gzip => drop(flate2::read::GzDecoder::new(copy).read_to_end(&mut bytes).expect("gzip")),
        }
        bytes
    }

    /// The lengths are at buffer boundaries.
    #[test]
    fn every_encoding_round_trips() {
        let text: Vec<u8> = (0..10_u32 << 20).map(|at| (at.wrapping_mul(2_654_435_761) >> 27) as u8 + b'a').collect();
        for length in [0, 1, 4095, 4096, 4097, 65_535, 65_536, 65_537, 10 << 20] {
            for encoding in Encoding::ALL {
                let copy = encoding.compress(&text[..length]);
                assert!(decoded(encoding, &copy) == text[..length], "{length} bytes as {}", encoding.as_str());
                assert!(length < 4000 || copy.len() < length * 4 / 5, "{length} bytes as {} are {}", encoding.as_str(), copy.len());
            }
        }
    }

    #[test]
    fn only_eligible_responses_are_compressed() {
        let long = StoredBody::whole(vec![b'a'; 512].into());
        let cases: [(&[(&'static str, &'static str)], bool); 11] = [
            (&[("content-type", "text/html; charset=utf-8")], true),
            (&[("content-type", "Application/JSON")], true),
            (&[("content-type", "image/svg+xml"), ("content-encoding", "identity")], true),
            (&[("content-type", "text/event-stream")], false),
            (&[("content-type", "text/event-stream;charset=utf-8")], false),
            (&[("content-type", "image/png")], false),
            (&[], false),
            (&[("content-type", "text/css"), ("content-encoding", "gzip")], false),
            (&[("content-type", "text/css"), ("cache-control", "max-age=5, No-Transform")], false),
            (&[("content-type", "text/css"), ("cache-control", "max-age=5")], true),
            (&[("content-type", "text/css"), ("content-range", "bytes 0-511/1000")], false),
        ];
        for (named, expected) in cases {
            assert_eq!(is_compressible(&headers(named), &long), expected, "{named:?}");
        }
        assert!(!is_compressible(&headers(&[("content-type", "text/css")]), &StoredBody::whole(vec![b'a'; 511].into())));
    }

    #[test]
    fn a_copy_has_its_own_weak_etag_and_varies_by_encoding() {
        let mut copy = headers(&[("etag", "\"v1\""), ("content-length", "9"), ("content-md5", "x"), ("vary", "Cookie")]);
        describe(&mut copy, Encoding::Brotli);
        assert_eq!(copy, headers(&[("etag", "W/\"v1-br\""), ("content-encoding", "br"), ("vary", "Cookie"), ("vary", "accept-encoding")]));
        let before = copy.clone();
        vary_by_encoding(&mut copy);
        assert_eq!(copy, before);
    }

    #[test]
    fn clients_get_their_preferred_encoding() {
        let cases = [
            ("gzip, deflate, br, zstd", Some(Encoding::Brotli)),
            ("deflate,GZIP", Some(Encoding::Gzip)),
            ("br;q=0.5, gzip;q=0.8", Some(Encoding::Gzip)),
            ("br;q=0, *", Some(Encoding::Zstd)),
            ("*;q=0", None),
            ("identity", None),
            ("", None),
            ("br;q=x", None),
        ];
        for (header, expected) in cases {
            assert_eq!(AcceptedEncodings::parse(header.as_bytes()).best(), expected, "{header}");
        }
    }

    /// The client gets a 304 for whichever copy it has, as long as it accepts that encoding.
    #[test]
    fn tags_of_copies_match_their_original() {
        let (tag, both) = (HeaderValue::from_static("\"v1\""), AcceptedEncodings::parse(b"br, gzip"));
        let sent = HeaderValue::from_static("W/\"v1-br\", \"other\"");
        assert_eq!(both.with_originals(&sent), "W/\"v1-br\", \"other\", W/\"v1\"");
        assert_eq!(both.tag_of_copy(&sent, &tag), Some(HeaderValue::from_static("W/\"v1-br\"")));
        let gzip = AcceptedEncodings::parse(b"gzip");
        assert_eq!(gzip.with_originals(&sent), sent, "it can no longer read that copy");
        assert_eq!(gzip.tag_of_copy(&sent, &tag), None);
        assert_eq!(both.tag_of_copy(&tag, &tag), None, "it has the original");
        assert_eq!(both.with_originals(&HeaderValue::from_static("*")), "*");
    }
}
