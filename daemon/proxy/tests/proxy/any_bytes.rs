//! Arbitrary and mutated bytes for the proxy's input from origins, clients and editors. The parsers of the router, the freshness crate and
//! the listener have their own tests.
//!
//! Each property runs a few hundred cases here. A longer run: `PROPTEST_CASES=100000 cargo test -p isochrone-proxy --release any_bytes::`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_freshness::Stored;
use isochrone_ident::WallMicros;
use isochrone_proxy::cache::{AcceptedEncodings, Cache, CacheOptions, Encoding, Object, Purge, PurgeWhat, StoredBody, take_tags};
use isochrone_proxy::route::CacheKey;
use isochrone_test_origin::Reply;
use proptest::prelude::*;

use crate::rig::memory::{Site, in_virtual_time};
use crate::rig::{Client, ClientResponse, End};

const NOW: WallMicros = WallMicros(1_000_000_000);

/// Applies edits, each of which replaces, inserts or removes a byte.
fn mutated(bytes: &[u8], edits: &[(prop::sample::Index, u8, u8)]) -> Vec<u8> {
    edits.iter().fold(bytes.to_vec(), |mut bytes, (place, byte, kind)| {
        let at = place.index(bytes.len() + 1);
        match kind % 3 {
            0 if at < bytes.len() => bytes[at] = *byte,
            1 if at < bytes.len() => drop(bytes.remove(at)),
            _ => bytes.insert(at, *byte),
        }
        bytes
    })
}

fn edits(most: usize) -> impl Strategy<Value = Vec<(prop::sample::Index, u8, u8)>> {
    // Separators affect parsing more than other bytes do.
    let byte = prop_oneof![any::<u8>(), prop::sample::select(b" ,;:=\"/\\\r\n\t0-9".to_vec())];
    prop::collection::vec((any::<prop::sample::Index>(), byte, any::<u8>()), 0..most)
}

fn lines(names: &'static [&'static str]) -> impl Strategy<Value = HeaderMap> {
    let meaningful: &[&[u8]] =
        &[b"front post-7  blog", b"/foo,/bar", b"\"scripts\", \"v2\"", b"12", b"br;q=0.5, gzip", b"\"a-br\", W/\"b-gzip\""];
    let value = (prop::sample::select(meaningful.to_vec()), edits(8)).prop_map(|(text, edits)| mutated(text, &edits));
    prop::collection::vec((prop::sample::select(names), prop_oneof![value, any::<Vec<u8>>()]), 0..6).prop_map(|lines| {
        let readable = lines.into_iter().filter_map(|(name, value)| Some((name, HeaderValue::from_bytes(&value).ok()?)));
        readable.fold(HeaderMap::new(), |mut headers, (name, value)| {
            headers.append(HeaderName::from_static(name), value);
            headers
        })
    })
}

/// A cache with one entry, tagged according to its headers.
fn cache_with(host: &str, path: &str, mut headers: HeaderMap) -> (Cache, CacheKey) {
    let cache = Cache::new(CacheOptions { memory_bytes: 1 << 20, ..CacheOptions::default() });
    let key = CacheKey::new(host, path, "");
    let tags = take_tags(&mut headers);
    let stored = Stored { received: NOW, lifetime: Duration::from_secs(60), ..Stored::default() };
    let (epoch, body) = (cache.epoch(), StoredBody::whole("hello".into()));
    let object = Object {
        status: StatusCode::OK,
        fields: headers,
        asked_fields: HeaderMap::new(),
        stored,
        tags,
        epoch,
        origin: Default::default(),
        body,
    };
    cache.store(&key, object).expect("it fits");
    (cache, key)
}

/// The reference rule for whether a purge matches an entry, one line per kind.
fn purge_matches(what: &PurgeWhat, page: &str) -> bool {
    let normal = |url: &str| {
        let url = url.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(url, |(_, rest)| rest);
        let (host, path) = url.split_at(url.find('/').unwrap_or(url.len()));
        host.to_ascii_lowercase() + path
    };
    match what {
        PurgeWhat::Url(url) => normal(url) == page,
        PurgeWhat::Prefix(prefix) => page.starts_with(&normal(prefix)),
        PurgeWhat::Host(host) => page.split('/').next() == Some(&host.to_ascii_lowercase()),
        PurgeWhat::Tag(_) => false,
        PurgeWhat::All(is_all) => *is_all,
    }
}

const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 11\r\ncache-control: max-age=60, stale-if-error=9\r\netag: \"1\"\r\nvary: accept-language\r\n\
    content-type: text/plain\r\nsurrogate-key: a b\r\nage: 1\r\ndate: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\nhello world";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ncache-control: max-age=60\r\n\r\n5\r\nhello\r\n6;a=b\r\n world\r\n0\r\nx-end: 1\r\n\r\n";
const PART: &str = "HTTP/1.1 206 Partial Content\r\ncontent-length: 5\r\ncontent-range: bytes 0-4/11\r\ncache-control: max-age=60\r\netag: \"1\"\r\n\r\nhello";
const EARLY: &str = "HTTP/1.1 103 Early Hints\r\nlink: </a>; rel=preload\r\n\r\nHTTP/1.1 304 Not Modified\r\netag: \"1\"\r\n\r\n";

proptest! {
    #[test]
    fn a_page_is_purged_by_each_of_its_tags_and_by_no_other(
        headers in lines(&["surrogate-key", "xkey", "cache-tag", "cache-tags", "cache-groups", "x-magento-tags", "typo3-pid", "typo3-sitename"]),
        which in any::<prop::sample::Index>(),
        other in "[a-z]{1,3}",
    ) {
        let mut words = Vec::new();
        for (name, line) in headers.iter().filter(|(name, _)| !name.as_str().starts_with("typo3")) {
            let texts = line.as_bytes().split(|byte| b" \t,\"".contains(byte)).filter_map(|word| str::from_utf8(word).ok());
            for word in texts.filter(|word| !word.is_empty()) {
                words.push(word.to_owned());
                // Only Cloudflare's tags also count in lower case.
                if name == "cache-tag" {
                    words.push(word.to_ascii_lowercase());
                }
            }
        }
        let capitalised = words.iter().find(|word| word.bytes().any(|byte| byte.is_ascii_uppercase()));
        let lower_case = capitalised.map(|word| word.to_ascii_lowercase());
        for word in words.get(which.index(words.len().max(1))).into_iter().chain(&lower_case).chain([&other]) {
            let (cache, key) = cache_with("shop.example", "/a", headers.clone());
            cache.purge(&Purge { what: PurgeWhat::Tag(word.clone()), soft: false }, NOW);
            prop_assert_eq!(cache.entry(&key).is_none(), words.contains(word), "{}", word);
        }
    }

    #[test]
    fn a_purge_matches_the_pages_that_it_names(
        path in "/[ab/]{0,4}(\\?a)?",
        texts in prop::collection::vec(("(https?://)?(shop|SHOP|shop.example|Shop.Example|sho)?[:/.]?[ab/é]{0,4}(\\?a)?", 0..4), 1..6),
    ) {
        let (cache, key) = cache_with("shop.example", &path, HeaderMap::new());
        let mut is_purged = false;
        for (text, kind) in texts {
            let what = match kind { 0 => PurgeWhat::Url(text), 1 => PurgeWhat::Prefix(text), 2 => PurgeWhat::Host(text), _ => PurgeWhat::Tag(text) };
            is_purged |= purge_matches(&what, &format!("shop.example{path}"));
            cache.purge(&Purge { what, soft: false }, NOW);
            prop_assert_eq!(cache.entry(&key).is_none(), is_purged);
        }
    }

    #[test]
    fn a_json_purge_round_trips_or_is_rejected(text in any::<String>(), soft: bool, kind in 0..5, edits in edits(4), bytes: Vec<u8>) {
        let what = match kind {
            0 => PurgeWhat::Url(text),
            1 => PurgeWhat::Prefix(text),
            2 => PurgeWhat::Host(text),
            3 => PurgeWhat::Tag(text),
            _ => PurgeWhat::All(soft),
        };
        let purge = Purge { what, soft };
        let written = serde_json::to_vec(&purge).expect("text and booleans");
        prop_assert_eq!(&serde_json::from_slice::<Purge>(&written).expect("what was written"), &purge);
        for bytes in [bytes, mutated(&written, &edits)] {
            if let Ok(purge) = serde_json::from_slice::<Purge>(&bytes) {
                let (cache, _) = cache_with("shop.example", "/", HeaderMap::new());
                cache.purge(&purge, NOW);
            }
        }
    }

    #[test]
    fn a_client_gets_only_an_encoding_that_it_accepts(headers in lines(&["accept-encoding", "if-none-match", "etag"])) {
        let header = |name| headers.get(name).cloned().unwrap_or(HeaderValue::from_static(""));
        let accepted = AcceptedEncodings::parse(header("accept-encoding").as_bytes());
        prop_assert!(accepted.best().is_none_or(|best| accepted.has(best)));
        prop_assert_eq!(accepted.best().is_none(), !Encoding::ALL.into_iter().any(|encoding| accepted.has(encoding)));
        let tags = accepted.with_originals(&header("if-none-match"));
        prop_assert!(tags.as_bytes().starts_with(header("if-none-match").as_bytes()));
        let _ = accepted.tag_of_copy(&tags, &header("etag"));
    }

    /// No request hangs, and a body delivered as complete is the same for the next client.
    #[test]
    fn clients_get_a_response_whatever_an_origin_sends(
        response in prop::sample::select(vec![RESPONSE, CHUNKED, PART, EARLY]),
        edits in edits(6),
        noise in prop::option::weighted(0.1, any::<Vec<u8>>()),
        request in prop::sample::select(vec!["", "range: bytes=1-3", "if-none-match: \"1\"", "accept-encoding: br", "accept-language: de"]),
    ) {
        fetch_twice(noise.unwrap_or_else(|| mutated(response.as_bytes(), &edits)).into(), request);
    }
}

/// Only the first client gets it compressed, because its length is not known yet.
#[test]
fn a_short_body_without_a_length_is_the_same_for_the_next_client() {
    assert!(fetch_twice(RESPONSE.replace("content-length", "other").as_bytes().into(), "accept-encoding: br"));
}

/// Returns whether the second request was a hit.
fn fetch_twice(response: Arc<[u8]>, request: &str) -> bool {
    in_virtual_time(1, async {
        let site = Site::new(move |_| Reply::raw(&response));
        let limit = Duration::from_secs(300);
        let first = tokio::time::timeout(limit, site.fetch("GET", "/", request)).await.expect("an end");
        let second = tokio::time::timeout(limit, site.fetch("GET", "/", request)).await.expect("an end");
        let is_hit = second.cache_status().starts_with("isochrone; hit");
        if is_hit && first.status == second.status {
            assert_eq!(content(first), content(second));
        }
        is_hit
    })
}

fn content(response: ClientResponse) -> Result<Bytes, End> {
    if !response.is_whole() {
        return Err(response.end);
    }
    Ok(response.decoded().expect("a valid encoding"))
}
