//! Parsers of single header values, keys, tokens and templates.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{ETAG, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use isochrone_edge::fuzz::{byte_range, percent_decode, percent_encode};
use isochrone_freshness::{Delivery, RequestView, deliver};
use isochrone_ident::{ClusterName, Namespace, WallMicros};
use isochrone_proxy::cache::{AcceptedEncodings, Encoding, Tag, describe, take_tags};
use isochrone_proxy::front::fuzz::outline_esi_template;
use isochrone_replica::{ClusterTag, Cursor, Session};
use isochrone_text::Transcoder;
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{read_sizes, take_headers, take_line};

/// The input is a `Range` value. The client API and the proxy select bytes within the body, and the same ones.
pub fn range(input: &[u8]) -> Option<()> {
    let headers = HeaderMap::from_iter([(RANGE, HeaderValue::from_bytes(input).ok()?)]);
    let request = RequestView { method: &Method::GET, target: &Uri::default(), fields: &headers };
    // They may differ in whether they ignore a value with white space or empty list members.
    let is_plain = input.iter().all(|&byte| byte.is_ascii_graphic() && byte != b',');
    let mut is_partial = false;
    for length in [0, 1, 100, u32::MAX as usize] {
        let of_api = byte_range(input, length).map(|part| part.map(|bytes| bytes.start as u64..bytes.end as u64));
        let of_proxy = match deliver(&request, StatusCode::OK, &HeaderMap::new(), Some(length as u64)) {
            Delivery::Whole => None,
            Delivery::Part(part) => Some(Some(part.bytes)),
            Delivery::Unsatisfiable(_) => Some(None),
            other => panic!("{other:?} for a complete body and no condition"),
        };
        for bytes in [&of_api, &of_proxy].into_iter().flatten().flatten() {
            assert!(bytes.start < bytes.end && bytes.end <= length as u64, "{bytes:?} of {length} bytes");
            is_partial = true;
        }
        if is_plain || (of_api.is_some() && of_proxy.is_some()) {
            assert_eq!(of_api, of_proxy, "{length} bytes");
        }
    }
    is_partial.then_some(())
}

/// Every key survives encoding and decoding. The decoder agrees with the `percent-encoding` crate.
pub fn percent_encoding(input: &[u8]) -> Option<()> {
    assert_eq!(percent_decode(percent_encode(input).as_bytes()).as_deref(), Some(input));
    assert_eq!(percent_decode(input)?, ::percent_encoding::percent_decode(input).collect::<Vec<u8>>());
    Some(())
}

/// The input is an `Accept-Encoding` value and an `ETag`, one on each line.
/// Only listed encodings are accepted, and the `ETag` of a compressed copy leads back to the original's.
pub fn accept_encoding(mut input: &[u8]) -> Option<()> {
    let header = take_line(&mut input);
    let accepted = AcceptedEncodings::parse(header);
    let names =
        || header.split(|&byte| byte == b',').filter_map(|member| member.split(|&byte| byte == b';').next()).map(<[u8]>::trim_ascii);
    for encoding in Encoding::ALL.into_iter().filter(|&encoding| accepted.has(encoding)) {
        assert!(names().any(|name| name == b"*" || name.eq_ignore_ascii_case(encoding.as_str().as_bytes())), "{encoding:?} is not listed");
    }
    assert_eq!(AcceptedEncodings::parse(&header.to_ascii_uppercase()), accepted, "case matters");
    let (best, etag) = (accepted.best()?, HeaderValue::from_bytes(input).ok()?);
    assert!(accepted.has(best));
    assert!(accepted.with_originals(&etag).as_bytes().starts_with(input));

    let opaque = input.strip_prefix(b"W/").unwrap_or(input).strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    // A tag with a comma is valid, but only costs a full response when it is not recognised.
    (!opaque.contains(&b'"') && !opaque.contains(&b',')).then_some(())?;
    let mut headers = HeaderMap::from_iter([(ETAG, etag.clone())]);
    describe(&mut headers, best);
    assert_eq!(accepted.tag_of_copy(&headers[ETAG], &etag).as_ref(), Some(&headers[ETAG]));
    assert!(accepted.with_originals(&headers[ETAG]).as_bytes().ends_with(&[b"\"", opaque, b"\""].concat()));
    Some(())
}

/// The input is response headers. Every word of a tag header becomes a tag, and no tag header is left for the client.
pub fn cache_tags(mut input: &[u8]) -> Option<()> {
    const NAMES: [&str; 8] =
        ["surrogate-key", "xkey", "cache-tag", "cache-tags", "cache-groups", "x-cache-tags", "x-magento-tags", "x-tags"];
    let mut headers = take_headers(&mut input);
    let values = NAMES.iter().flat_map(|name| headers.get_all(*name));
    let words = values.flat_map(|value| value.as_bytes().split(|byte| b" \t,\"".contains(byte))).filter(|word| !word.is_empty());
    let expected: BTreeSet<Tag> = words.filter_map(|word| str::from_utf8(word).ok()).map(Tag::new).collect();
    let tags = take_tags(&mut headers);
    assert!(expected.iter().all(|tag| tags.contains(tag)), "a tag is missing");
    assert!(tags.is_sorted_by(|a, b| a < b), "tags are not sorted, or not distinct");
    assert_eq!(NAMES.iter().find(|name| headers.contains_key(**name)), None);
    tags.first().map(drop)
}

/// The input is a session token or watch cursor without its cluster, namespace and checksum, which a fuzzer could not guess.
/// What is accepted can be encoded again, and that encoding is stable.
pub fn session_token(input: &[u8]) -> Option<()> {
    const NOW: WallMicros = WallMicros(1 << 50);
    let (cluster, ns) = (ClusterTag::of(&ClusterName::new("fuzz").expect("a name")), Namespace::new("data").expect("a name"));
    let (format, body) = input.split_first()?;
    let seal = |scope: &[u8]| {
        let bytes = [&[*format][..], &xxh3_64(b"fuzz").to_le_bytes(), scope, body].concat();
        URL_SAFE_NO_PAD.encode([&bytes[..], &(xxh3_64(&bytes) as u32).to_le_bytes()].concat())
    };
    let session = |text: &str| Session::decode(text, cluster, NOW, u64::MAX).ok().map(|session| session.encode(cluster));
    let cursor = |text: &str| Cursor::decode(text, cluster, &ns, NOW, u64::MAX).ok().map(|cursor| cursor.encode(cluster, &ns));
    let is_session = session(&seal(&[])).inspect(|text| assert_eq!(session(text).as_ref(), Some(text))).is_some();
    let is_cursor =
        cursor(&seal(&(xxh3_64(b"data") as u32).to_le_bytes())).inspect(|text| assert_eq!(cursor(text).as_ref(), Some(text))).is_some();
    (is_session || is_cursor).then_some(())
}

/// The input is a body in UTF-8 or UTF-16. Read sizes do not change its decoding, and valid JSON keeps its meaning when it is tidied.
pub fn text_encoding(input: &[u8]) -> Option<()> {
    let transcode = |size: usize| {
        let mut transcoder = Transcoder::default();
        let mut output: Vec<u8> = input.chunks(size).flat_map(|piece| transcoder.push(piece).into_owned()).collect();
        output.extend(transcoder.finish());
        output
    };
    for size in read_sizes(input) {
        assert_eq!(transcode(size), transcode(usize::MAX), "reads of {size} bytes");
    }
    let text = isochrone_text::decode(input).ok()?;
    let tidied = isochrone_text::plain_syntax(&text);
    if let Ok(value) = serde_json::from_str::<serde_json::Value>(&text) {
        assert_eq!(serde_json::from_str::<serde_json::Value>(&tidied).ok(), Some(value));
    }
    Some(())
}

/// The input is an ESI template. The result does not depend on how it arrives, and text without markup is unchanged.
pub fn esi_template(input: &[u8]) -> Option<()> {
    let whole = outline_esi_template(input, usize::MAX);
    for piece_bytes in [1, 7] {
        assert_eq!(outline_esi_template(input, piece_bytes), whole, "in pieces of {piece_bytes}");
    }
    if !input.windows(3).any(|part| part == b"esi") {
        assert_eq!(whole.as_deref(), Some(input));
    }
    whole.map(drop)
}
