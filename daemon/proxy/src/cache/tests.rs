//! Storing, looking up, purging and evicting cached responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::ACCEPT_LANGUAGE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use isochrone_freshness::{ContentRange, ForwardReason, NotStored, Stored};
use isochrone_ident::WallMicros;
use proptest::prelude::*;

use super::{
    BodyWriter, Cache, CacheOptions, EncodedBody, Encoding, Object, PIECE_BYTES_MAX, PackedObject, Purge, PurgeEpoch, PurgeWhat,
    SLICE_BYTES, SliceSet, StoredBody, Tag,
};
use crate::route::CacheKey;

const RECEIVED: WallMicros = WallMicros(1_000_000_000);

fn cache_of(memory_bytes: u64) -> Cache {
    Cache::new(CacheOptions { memory_bytes, variants_max: 3, disk: None })
}

fn cache() -> Cache {
    cache_of(64 << 20)
}

fn later(seconds: u64) -> WallMicros {
    WallMicros(RECEIVED.0 + seconds * 1_000_000)
}

fn map(fields: &[(&'static str, &'static str)]) -> HeaderMap {
    fields.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
}

fn page(path: &str) -> CacheKey {
    CacheKey::new("shop.example", path, "")
}

fn object(cache: &Cache, language: &'static str, text: &str) -> Object {
    Object {
        status: StatusCode::OK,
        fields: map(&[("content-type", "text/plain"), ("etag", "\"a\""), ("x-empty", ""), ("x-two", "1"), ("x-two", "2")]),
        asked_fields: map(&[("accept-language", language)]),
        stored: Stored { received: RECEIVED, lifetime: Duration::from_secs(60), vary: vec![ACCEPT_LANGUAGE], ..Stored::default() },
        tags: Arc::from([Tag::new("front")]),
        epoch: cache.epoch(),
        origin: crate::cache::OriginId::default(),
        body: StoredBody::whole(Bytes::copy_from_slice(text.as_bytes())),
    }
}

fn texts(cache: &Cache, key: &CacheKey) -> Vec<String> {
    let text = |object: &Arc<Object>| String::from_utf8_lossy(&object.body.joined().expect("it is in memory")).into_owned();
    cache.entry(key).map(|page| page.variants.iter().map(text).collect()).unwrap_or_default()
}

fn hard(what: PurgeWhat) -> Purge {
    Purge { what, soft: false }
}

#[test]
fn what_is_stored_is_found_as_it_was() {
    let cache = cache();
    let key = page("/a?b=1");
    assert!(cache.entry(&key).is_none());
    let stored = object(&cache, "en", "hello");
    cache.store(&key, stored.clone()).expect("it fits");
    let found = &cache.entry(&key).expect("it was stored").variants[0];
    assert_eq!((found.status, &found.fields, &found.asked_fields), (stored.status, &stored.fields, &stored.asked_fields));
    assert_eq!((&found.stored, &found.tags, found.epoch), (&stored.stored, &stored.tags, stored.epoch));
    assert_eq!(texts(&cache, &key), ["hello"]);
    let packed = cache.packed(&key).expect("it was stored");
    let packed = &packed.variants()[0];
    assert_eq!(packed.header_block(), b"content-type: text/plain\r\netag: \"a\"\r\nx-empty: \r\nx-two: 1\r\nx-two: 2\r\n");
    assert_eq!((packed.header("etag"), packed.header("x-empty"), packed.header("x")), (Some(&b"\"a\""[..]), Some(&b""[..]), None));
    assert_eq!(packed.request_header("accept-language"), Some(&b"en"[..]));
    assert_eq!(packed.vary().collect::<Vec<_>>(), [b"accept-language"]);
    assert!(packed.is_fresh(later(59)) && !packed.is_fresh(later(60)));
}

#[test]
fn another_key_with_the_same_hash_is_a_miss() {
    let cache = cache();
    let key = page("/a");
    cache.store(&key, object(&cache, "en", "a")).expect("it fits");
    for other in [CacheKey { path: "/b".into(), ..key.clone() }, CacheKey { rest: "https".into(), ..key.clone() }] {
        assert!(cache.entry(&other).is_none());
    }
}

#[test]
fn variants_are_listed_newest_first_and_the_oldest_is_evicted() {
    let cache = cache();
    let key = page("/a");
    for (language, text) in [("en", "one"), ("de", "two"), ("en", "three"), ("fr", "four"), ("pt", "five")] {
        cache.store(&key, object(&cache, language, text)).expect("it fits");
    }
    assert_eq!(texts(&cache, &key), ["five", "four", "three"]);
    assert_eq!(cache.report().evictions.variants, 1);
}

#[test]
fn a_purge_removes_matching_entries_and_fills_that_began_before_it() {
    let whats = [
        PurgeWhat::Url("https://shop.example/a".to_owned()),
        PurgeWhat::Url("Shop.example/a".to_owned()),
        PurgeWhat::Prefix("http://shop.example/".to_owned()),
        PurgeWhat::Prefix(String::new()),
        PurgeWhat::Host("Shop.example".to_owned()),
        PurgeWhat::Tag("front".to_owned()),
        PurgeWhat::All(true),
    ];
    for what in whats {
        let cache = cache();
        let key = CacheKey::new("shop.example", "/a", "https");
        cache.store(&key, object(&cache, "en", "old")).expect("it fits");
        let late = object(&cache, "de", "old");
        cache.purge(&hard(what.clone()), later(1));
        assert!(cache.entry(&key).is_none(), "{what:?}");
        assert_eq!(cache.miss_reason(&key), ForwardReason::Purged);
        assert_eq!(cache.store(&key, late).map(drop), Err(NotStored::Purged), "{what:?}");
        cache.store(&key, object(&cache, "en", "new")).expect("it was requested after the purge");
        assert_eq!(texts(&cache, &key), ["new"], "{what:?}");
    }
}

#[test]
fn a_purge_leaves_the_neighbours_alone() {
    let cache = cache();
    let key = page("/node/11");
    cache.store(&key, object(&cache, "en", "here")).expect("it fits");
    let others = [
        PurgeWhat::Url("shop.example/node/1".to_owned()),
        PurgeWhat::Url("shop.example/node/11?".to_owned()),
        PurgeWhat::Prefix("shop.example/node/11/".to_owned()),
        PurgeWhat::Host("example".to_owned()),
        PurgeWhat::Tag("fron".to_owned()),
        PurgeWhat::All(false),
    ];
    for what in others {
        cache.purge(&hard(what.clone()), later(1));
        assert_eq!(texts(&cache, &key), ["here"], "{what:?}");
    }
}

#[test]
fn a_soft_purge_makes_a_response_stale() {
    let cache = cache();
    let key = page("/a");
    cache.store(&key, object(&cache, "en", "kept")).expect("it fits");
    cache.purge(&Purge { what: PurgeWhat::Tag("front".to_owned()), soft: true }, later(10));
    let found = &cache.entry(&key).expect("it is kept").variants[0];
    assert_eq!(found.stored.lifetime, Duration::from_secs(10));
    let renewed = Object {
        stored: Stored { lifetime: Duration::from_secs(60), ..found.stored.clone() },
        epoch: cache.epoch(),
        origin: crate::cache::OriginId::default(),
        ..Object::clone(found)
    };
    cache.store(&key, renewed).expect("it fits");
    assert_eq!(
        cache.entry(&key).expect("it is kept").variants[0].stored.lifetime,
        Duration::from_secs(60),
        "it was requested after the purge"
    );
}

#[test]
fn a_purge_with_a_number_of_its_own_raises_the_epoch() {
    let cache = cache();
    assert_eq!(cache.purge_numbered(&hard(PurgeWhat::All(true)).into(), PurgeEpoch(7), later(0)).epoch, PurgeEpoch(7));
    assert_eq!(
        cache.purge_numbered(&hard(PurgeWhat::All(true)).into(), PurgeEpoch(7), later(0)).epoch,
        PurgeEpoch(8),
        "a repeated purge gets a new epoch"
    );
    assert_eq!(cache.epoch(), PurgeEpoch(8));
}

#[test]
fn a_sweep_removes_entries_that_can_never_be_served() {
    let cache = cache();
    for path in ["/purged/1", "/purged/2", "/kept"] {
        cache.store(&page(path), object(&cache, "en", "text")).expect("it fits");
    }
    let mut over = object(&cache, "en", "over");
    over.fields.remove("etag");
    cache.store(&page("/over"), over).expect("it fits");
    cache.purge(&hard(PurgeWhat::Prefix("shop.example/purged/".to_owned())), later(1));
    assert_eq!(cache.sweep(later(59)), 2);
    assert_eq!(cache.sweep(later(61)), 1);
    assert_eq!(cache.sweep(later(61)), 0);
    let report = cache.report();
    assert_eq!((report.objects, report.evictions.purged, report.evictions.expired), (1, 2, 1));
}

#[test]
fn storing_a_response_clears_the_uncacheable_marker() {
    let cache = cache();
    let key = page("/a");
    cache.mark(&key, NotStored::Private, later(0), Duration::from_secs(120));
    assert_eq!(cache.marker(&key, later(119)).map(|marker| marker.reason), Some(NotStored::Private));
    cache.store(&key, object(&cache, "en", "text")).expect("it fits");
    assert_eq!(cache.marker(&key, later(0)), None);
}

#[test]
fn compressed_copies_stay_with_their_response_and_survive_a_304() {
    let cache = cache();
    let key = page("/a");
    let text = "a long text ".repeat(500);
    cache.store(&key, object(&cache, "en", &text)).expect("it fits");
    let before = cache.report().memory_bytes;
    let found = cache.entry(&key).expect("it was stored").variants[0].clone();
    let copy = EncodedBody { encoding: Encoding::Gzip, body: StoredBody::whole(Encoding::Gzip.compress(text.as_bytes())) };
    let with_copy = cache.add_encoded(&key, &found, &copy);
    assert_eq!(with_copy.encoded(Encoding::Gzip).expect("it was added").fields["etag"], "W/\"a-gzip\"");
    assert!(cache.report().memory_bytes >= before + copy.body.length, "copies count");

    let found = cache.entry(&key).expect("it is there").variants[0].clone();
    let renewed = Object { fields: map(&[("etag", "\"a\""), ("x-new", "1")]), ..Object::clone(&found) };
    cache.store(&key, renewed).expect("it fits");
    let packed = cache.packed(&key).expect("it is there");
    let (fields, body) = packed.variants()[0].encoded(Encoding::Gzip).expect("it was kept");
    assert_eq!(fields, b"etag: W/\"a-gzip\"\r\nx-new: 1\r\ncontent-encoding: gzip\r\nvary: accept-encoding\r\n");
    assert!(body.is_same(&copy.body) && packed.variants()[0].body().is_same(&found.body), "a 304 shares the bodies");
}

#[test]
fn a_copy_of_a_body_that_was_replaced_is_not_kept() {
    let cache = cache();
    let key = page("/a");
    cache.store(&key, object(&cache, "en", "old")).expect("it fits");
    let old = cache.entry(&key).expect("it was stored").variants[0].clone();
    cache.store(&key, object(&cache, "en", "new")).expect("it fits");
    cache.add_encoded(&key, &old, &EncodedBody { encoding: Encoding::Gzip, body: StoredBody::whole("x".into()) });
    assert!(cache.entry(&key).expect("it is there").variants[0].encoded(Encoding::Gzip).is_none());
}

#[test]
fn slices_are_keyed_by_their_etag() {
    let cache = cache();
    let key = page("/film");
    let set = |tag| SliceSet::new(&key, &HeaderValue::from_static(tag), 2 * SLICE_BYTES + 10, cache.epoch());
    assert_eq!(set("W/\"1\""), None);
    let (one, two) = (set("\"1\"").expect("strong"), set("\"2\"").expect("strong"));
    let last = || StoredBody::whole(vec![7; 10].into());
    cache.store_slice(&one, 2, last()).expect("it fits");
    assert_eq!(cache.store_slice(&one, 1, last()), Err(NotStored::Truncated));
    assert_eq!(cache.store_slice(&one, 3, StoredBody::whole(Bytes::new())), Err(NotStored::Truncated));
    assert!(cache.slice(&one, 2).is_some() && cache.slice(&one, 1).is_none() && cache.slice(&two, 2).is_none());
    cache.purge(&hard(PurgeWhat::All(true)), later(1));
    assert!(cache.slice(&set("\"1\"").expect("strong"), 2).is_none(), "a purge starts a new slice set");
    cache.invalidate_slices(&one);
    assert!(cache.slice(&one, 2).is_none());
}

#[test]
fn memory_stays_within_its_budget_whatever_is_stored() {
    let cache = cache_of(16 << 20);
    for round in 0..3 {
        // A full cache admits a response at its second request.
        for at in (0..3_000_usize).flat_map(|at| [at, at]) {
            let length = [100, 3_000, 50_000, 300_000][at % 4];
            let _ = cache.store(&page(&format!("/{at}")), object(&cache, "en", &"x".repeat(length)));
        }
        let report = cache.report();
        assert!(report.memory_bytes <= report.memory_bytes_max + (1 << 20), "{round}: {report:?}");
        assert!(report.memory_bytes >= report.memory_bytes_max * 8 / 10, "{round}: {report:?}");
        // All are used equally often, and the small ones have 15 % of the bytes.
        assert!((10..25).contains(&(100 * report.page_bytes / report.memory_bytes)), "{report:?}");
    }
    assert!(cache.report().evictions.for_room > 1000);
}

#[test]
fn in_flight_bodies_count_against_the_budget_and_evict_entries() {
    let cache = cache_of(16 << 20);
    for at in 0..5_000 {
        let _ = cache.store(&page(&format!("/{at}")), object(&cache, "en", &"x".repeat(4_000)));
    }
    let mut reservation = cache.reserve(0).expect("an empty reservation always succeeds");
    for part in 1..=60 {
        assert!(reservation.resize(part * 100_000));
    }
    assert!(!reservation.resize(12 << 20), "at most half of the budget can be reserved");
    let report = cache.report();
    assert_eq!(report.reserved_bytes, 6_000_000);
    assert!(report.memory_bytes <= report.memory_bytes_max + (1 << 20), "{report:?}");
    drop(reservation);
    assert_eq!(cache.report().reserved_bytes, 0);
}

#[test]
fn a_full_cache_admits_a_key_on_its_second_request() {
    let cache = cache_of(4 << 20);
    let store = |path: &str| cache.store(&page(path), object(&cache, "en", &"x".repeat(4_000))).map(drop);
    let fitting = (0..10_000).find(|at| store(&format!("/{at}")).is_err()).expect("the cache fills up");
    assert!(fitting > 500);
    assert_eq!(store("/new"), Err(NotStored::MinUses));
    assert_eq!(store("/new"), Ok(()));
    assert_eq!(cache.report().evictions.for_room, 1);
    assert!(cache.entry(&page("/new")).is_some());
    assert!(cache.entry(&page("/0")).is_none());
    assert_eq!(cache.miss_reason(&page("/0")), ForwardReason::Evicted);
    assert_eq!(cache.miss_reason(&page("/never")), ForwardReason::UriMiss);
}

#[test]
fn a_body_gathered_in_any_pieces_is_the_same() {
    let bytes: Vec<u8> = (0..200_000_u32).map(|at| at as u8).collect();
    for step in [1, 1000, 65_535, 65_536, 65_537, 200_000] {
        let mut writer = BodyWriter::default();
        bytes.chunks(step).for_each(|chunk| writer.push(chunk));
        assert_eq!(writer.length(), 200_000);
        assert_eq!(writer.finish().joined().as_deref(), Some(&bytes[..]), "{step}");
    }
}

fn read(body: &StoredBody, range: std::ops::Range<u64>) -> Vec<u8> {
    let body = futures_util::future::FutureExt::now_or_never(body.read(range).collect()).expect("memory does not wait");
    body.expect("all of it is there").to_bytes().to_vec()
}

fn durations() -> impl Strategy<Value = Duration> {
    prop_oneof![
        Just(Duration::ZERO),
        (0..u64::from(u32::MAX)).prop_map(Duration::from_secs),
        (0..10_000_u64).prop_map(Duration::from_millis)
    ]
}

fn header_maps() -> impl Strategy<Value = HeaderMap> {
    let value = prop::collection::vec(prop_oneof![32..127_u8, 128..=255_u8, Just(9)], 0..20);
    prop::collection::vec(("[a-z][a-z0-9-]{0,8}", value), 0..6).prop_map(|fields| {
        let mut map = HeaderMap::new();
        for (name, value) in fields {
            map.append(HeaderName::try_from(name).expect("a name"), HeaderValue::from_bytes(&value).expect("a value"));
        }
        map.remove("content-length");
        map
    })
}

proptest! {
    /// Packing and unpacking a response loses nothing.
    #[test]
    fn packing_keeps_everything(
        fields in header_maps(),
        asked_fields in header_maps(),
        surrogate_fields in header_maps(),
        times in prop::array::uniform5(durations()),
        flags in prop::array::uniform3(any::<bool>()),
        part in prop::option::of((0..50_u64, 50..99_u64)),
        length in prop_oneof![0..10_usize, 1_000..1_050_usize],
    ) {
        let [initial_age, lifetime, stale_while_revalidate, stale_if_error, stale_on_disconnect] = times;
        let [must_validate, never_stale, is_immutable] = flags;
        let object = Object {
            status: StatusCode::NOT_FOUND,
            asked_fields: asked_fields.clone(),
            stored: Stored {
                status: StatusCode::NOT_FOUND,
                received: RECEIVED,
                initial_age,
                lifetime,
                must_validate,
                never_stale,
                stale_while_revalidate,
                stale_if_error,
                stale_on_disconnect,
                vary: asked_fields.keys().cloned().collect(),
                is_immutable,
                part: part.map(|(start, end)| ContentRange { bytes: start..end, complete: 100 }),
                surrogate_fields,
            },
            tags: Arc::from([]),
            epoch: PurgeEpoch(3),
            origin: crate::cache::OriginId::default(),
            body: StoredBody::whole(vec![b'\n'; length].into()),
            fields,
        };
        let key = CacheKey::new("shop.example", "/a", "cookie=1\ndevice=mobile");
        let packed = PackedObject::pack(&key, &object);
        prop_assert!(packed.is_of(&key));
        prop_assert_eq!(packed.key(key.hash), key);
        let unpacked = packed.unpack();
        prop_assert_eq!(unpacked.body.joined(), object.body.joined());
        prop_assert_eq!(format!("{:?}", Object { body: object.body.clone(), ..unpacked }), format!("{object:?}"));
    }

    /// Reading a range returns the right bytes, however the body is split into pieces.
    #[test]
    fn a_range_read_returns_the_right_bytes(lengths in prop::collection::vec(0..70_000_usize, 0..5), from in 0.0..1.0_f64, to in 0.0..1.0_f64) {
        let bytes: Vec<u8> = (0..lengths.iter().sum::<usize>()).map(|at| (at * 31 % 251) as u8).collect();
        let (mut rest, mut pieces) = (Bytes::from(bytes.clone()), Vec::new());
        lengths.iter().for_each(|length| pieces.push(rest.split_to(*length)));
        let body = StoredBody::of_pieces(pieces);
        let place = |part: f64| (part * bytes.len() as f64) as u64;
        let (start, end) = (place(from.min(to)), place(from.max(to)));
        prop_assert!(read(&body, start..end) == bytes[start as usize..end as usize]);
        prop_assert!(read(&body, 0..body.length) == bytes);
    }

    /// The slice parts of a range add up to exactly that range.
    #[test]
    fn slices_cover_a_range_without_gap(length in 1..5_000_000_u64, from in 0..5_000_000_u64, to in 0..6_000_000_u64) {
        let set = SliceSet::new(&page("/film"), &HeaderValue::from_static("\"1\""), length, PurgeEpoch(0)).expect("a strong tag");
        let mut at = from;
        for part in set.parts(from..to) {
            let slice = set.range(part.index);
            prop_assert_eq!(slice.start + part.bytes.start, at);
            prop_assert!(!part.bytes.is_empty() && slice.start + part.bytes.end <= slice.end);
            at = slice.start + part.bytes.end;
        }
        prop_assert_eq!(at, to.min(length).max(from));
    }
}

/// A body of `pieces` counted pieces of 64 KiB; `None` if memory is refused.
pub(super) fn counted_body(cache: &Cache, pieces: usize) -> Option<StoredBody> {
    let half = Bytes::from(vec![7; PIECE_BYTES_MAX / 2]);
    (0..pieces).map(|_| cache.allocate(&[half.clone(), half.clone()])).collect::<Option<_>>().map(StoredBody::of_counted)
}

#[test]
fn h5_a_piece_counts_until_its_last_slice_is_dropped() {
    let cache = cache();
    let piece = cache.allocate(&["ab".into(), "cd".into()]).expect("it fits");
    let tail = piece.bytes().slice(1..);
    drop(piece);
    assert_eq!(tail, "bcd");
    assert!(cache.report().reserved_bytes > 0);
    drop(tail);
    assert_eq!(cache.report().reserved_bytes, 0);
}

#[test]
fn h5_a_body_counts_once_in_the_index_and_again_while_a_client_reads_it_after_removal() {
    let cache = cache();
    let key = page("/a");
    for body in [counted_body(&cache, 16), None] {
        let body = body.unwrap_or_else(|| StoredBody::of_pieces(vec![vec![7; 1 << 20].into()]));
        cache.store(&key, Object { body, ..object(&cache, "en", "") }).expect("it fits");
        let found = cache.entry(&key).expect("it was stored").variants[0].clone();
        cache.store(&key, Object::clone(&found)).expect("a revalidation shares the body");
        let report = cache.report();
        assert_eq!((report.reserved_bytes, report.large_bytes >> 20), (0, 1));
        let download = found.body.read(0..1 << 20);
        drop(found);
        cache.invalidate(&key);
        assert_eq!(cache.report().reserved_bytes >> 20, 1);
        drop(download);
        assert_eq!(cache.report().reserved_bytes, 0);
    }
}

#[test]
fn h5_slow_clients_of_different_files_stay_within_the_budget() {
    let cache = cache_of(16 << 20);
    let mut downloads = Vec::new();
    for at in 0..100 {
        let Some(body) = counted_body(&cache, 16) else { continue };
        downloads.push(body.read(0..body.length));
        let _ = cache.store(&page(&format!("/{at}")), Object { body, ..object(&cache, "en", "") });
    }
    assert!((8..=16).contains(&downloads.len()), "{} MiB are held", downloads.len());
    assert!(!cache.can_allocate(1 << 20));
    let report = cache.report();
    assert!((downloads.len() as u64) << 20 <= report.memory_bytes && report.memory_bytes <= 17 << 20, "{report:?}");
    drop(downloads);
    assert!(cache.can_allocate(4 << 20) && counted_body(&cache, 64).is_some());
}

#[test]
fn single_variants_can_be_changed_and_removed() {
    let cache = cache();
    let key = page("/a");
    for (language, text) in [("en", "one"), ("de", "two"), ("fr", "three")] {
        cache.store(&key, object(&cache, language, text)).expect("it fits");
    }
    cache.replace_variants(&key, |mut variants| {
        variants.remove(1);
        variants[0].body = StoredBody::whole("changed".into());
        variants
    });
    assert_eq!(texts(&cache, &key), ["changed", "one"]);
    cache.replace_variants(&key, |_| Vec::new());
    assert!(cache.entry(&key).is_none());
}

#[test]
fn a_refused_reservation_releases_nothing() {
    let cache = Cache::new(CacheOptions { memory_bytes: 1 << 20, ..CacheOptions::default() });
    let held = cache.reserve(1000).expect("it fits");
    for _ in 0..3 {
        assert!(cache.reserve(1 << 20).is_none());
    }
    assert_eq!(cache.report().reserved_bytes, 1000);
    drop(held);
    assert_eq!(cache.report().reserved_bytes, 0);
}

#[test]
fn memory_goes_to_whichever_size_is_in_use() {
    let cache = cache_of(16 << 20);
    let hits = |name: &str, count: usize, bytes: usize| {
        let is_hit = |number: &usize| {
            let key = page(&format!("/{name}{number}"));
            let is_hit = cache.packed(&key).is_some();
            if !is_hit {
                let _ = cache.store(&key, object(&cache, "en", &"x".repeat(bytes)));
            }
            is_hit
        };
        (0..count).filter(is_hit).count()
    };
    hits("crawled", 1000, 20_000);
    for (name, count, bytes) in [("image", 100, 100_000), ("page", 500, 20_000), ("video", 3, 3_000_000)] {
        let rounds: Vec<_> = (0..6).map(|_| hits(name, count, bytes)).collect();
        assert_eq!(rounds[5], count, "{name}: {rounds:?}");
        assert!(cache.report().memory_bytes <= 16 << 20);
    }
}
