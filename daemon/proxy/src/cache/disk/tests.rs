//! What survives a restart, a kill, a power loss and disk corruption, and what must not.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use isochrone_freshness::{ForwardReason, Stored};
use isochrone_ident::WallMicros;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::{Cache, CacheOptions, DiskOptions, Object, Purge, PurgeWhat, SLICE_BYTES, SliceSet, StoredBody, Tag};
use super::simulated::SimulatedFiles;
use crate::route::CacheKey;

pub(super) const NOW: WallMicros = WallMicros(1_000_000_000);

fn options() -> CacheOptions {
    CacheOptions { memory_bytes: 256 << 20, ..CacheOptions::default() }
}

fn cache_on(files: &Arc<SimulatedFiles>) -> Cache {
    Cache::with_files(options(), files.clone(), 1 << 30).expect("simulated files can be read")
}

pub(super) fn page(at: usize) -> CacheKey {
    CacheKey::new("shop.example", &format!("/{at}"), "")
}

/// A body that identifies its page and version.
pub(super) fn text(at: usize, version: usize, length: usize) -> Vec<u8> {
    let mut text = format!("{at}:{version};").into_bytes();
    text = text.repeat(length / text.len() + 1);
    text.truncate(length);
    text
}

pub(super) fn object(cache: &Cache, body: Vec<u8>) -> Object {
    Object {
        status: StatusCode::OK,
        fields: HeaderMap::from_iter([(header::ETAG, HeaderValue::from_static("\"1\""))]),
        asked_fields: HeaderMap::new(),
        stored: Stored { received: NOW, lifetime: Duration::from_secs(60), ..Stored::default() },
        tags: Arc::from([Tag::new("front")]),
        epoch: cache.epoch(),
        origin: crate::cache::OriginId::default(),
        body: StoredBody::of_pieces(vec![body.into()]),
    }
}

pub(super) async fn recalled(cache: &Cache, key: &CacheKey) -> Option<Vec<u8>> {
    let found = match cache.entry(key) {
        Some(page) => page,
        None => cache.load_from_disk(key).await?,
    };
    let body = &found.variants[0].body;
    Some(body.read(0..body.length).collect().await.expect("it was verified").to_bytes().to_vec())
}

fn length_of(at: usize) -> usize {
    [10, 1_024, 1_025, 5_000, 70_000, 200_000][at % 6]
}

fn fill(cache: &Cache) {
    for at in 0..1_000 {
        cache.store(&page(at), object(cache, text(at, 0, length_of(at)))).expect("it fits");
    }
}

async fn found(cache: &Cache) -> usize {
    let mut count = 0;
    for at in 0..1_000 {
        if let Some(body) = recalled(cache, &page(at)).await {
            assert!(body == text(at, 0, length_of(at)), "page {at}");
            count += 1;
        }
    }
    count
}

#[tokio::test]
async fn a_thousand_responses_survive_a_restart_and_a_kill() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = Some(DiskOptions { folder: folder.path().join("cache"), bytes_max: 1 << 30 });
    let on_disk = CacheOptions { disk, ..options() };
    let cache = Cache::new(on_disk.clone());
    fill(&cache);
    drop(cache);
    assert_eq!(found(&Cache::new(on_disk)).await, 1_000, "a clean restart, on a real disk");

    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    fill(&cache);
    cache.sync_purges().await;
    let killed = files.after_kill();
    assert_eq!(found(&cache_on(&killed)).await, 1_000, "a kill after all was written");
    let twice = killed.after_kill();
    assert_eq!(found(&cache_on(&twice)).await, 1_000, "and another one");
}

#[tokio::test]
async fn purged_and_invalidated_entries_do_not_return() {
    let whats = [
        PurgeWhat::Url("shop.example/3".to_owned()),
        PurgeWhat::Prefix("shop.example/3".to_owned()),
        PurgeWhat::Host("shop.example".to_owned()),
        PurgeWhat::Tag("front".to_owned()),
        PurgeWhat::All(true),
    ];
    for what in whats {
        let files = Arc::new(SimulatedFiles::default());
        let cache = cache_on(&files);
        for at in [3, 4] {
            cache.store(&page(at), object(&cache, text(at, 0, 2_000))).expect("it fits");
        }
        cache.sync_purges().await;
        cache.purge(&Purge { what: what.clone(), soft: false }, NOW);
        cache.invalidate(&page(4));
        cache.sync_purges().await;
        let after = cache_on(&files.after_power_loss(&mut SmallRng::seed_from_u64(1)));
        assert_eq!(recalled(&after, &page(3)).await, None, "{what:?}");
        assert_eq!(recalled(&after, &page(4)).await, None, "{what:?}");
        assert_eq!(after.miss_reason(&page(3)), ForwardReason::Purged);
        after.store(&page(3), object(&after, text(3, 1, 2_000))).expect("it was requested after the purge");
        assert_eq!(recalled(&after, &page(3)).await, Some(text(3, 1, 2_000)));
    }
}

/// A restart reuses the epochs of purges that left nothing on disk. A response stored under such an epoch must still be purged.
#[tokio::test]
async fn a_purge_after_a_restart_removes_entries_stored_under_a_higher_epoch() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    for _ in 0..5 {
        cache.purge(&Purge { what: PurgeWhat::All(false), soft: false }, NOW);
    }
    cache.store(&page(1), object(&cache, text(1, 0, 10))).expect("it fits");
    drop(cache);
    let after = cache_on(&files);
    assert!(after.epoch().0 < 5);
    after.purge(&Purge { what: PurgeWhat::Url("shop.example/1".to_owned()), soft: false }, NOW);
    assert_eq!(recalled(&after, &page(1)).await, None);
}

#[tokio::test]
async fn a_validation_writes_no_body() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    cache.store(&page(1), object(&cache, text(1, 0, 10 << 20))).expect("it fits");
    cache.sync_purges().await;
    let before = files.written.load(Ordering::Relaxed);
    for second in 0..1_000 {
        let found = cache.entry(&page(1)).expect("it is there").variants[0].clone();
        let stored = Stored { received: WallMicros(NOW.0 + second * 1_000_000), ..found.stored.clone() };
        cache.store(&page(1), Object { stored, ..Object::clone(&found) }).expect("it fits");
        if second % 5 == 0 {
            cache.sync_purges().await;
        }
    }
    cache.sync_purges().await;
    let written = files.written.load(Ordering::Relaxed) - before;
    assert!(written < 1 << 20, "{written}");
    let after = cache_on(&files.after_kill());
    assert_eq!(recalled(&after, &page(1)).await, Some(text(1, 0, 10 << 20)));
}

/// A torn or corrupt record is a miss, never wrong bytes, and no power loss restores a purged entry.
#[tokio::test]
async fn a_bad_disk_gives_misses() {
    for seed in 0..12 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut files = Arc::new(SimulatedFiles::default());
        // The versions that a page may have; none before a purge.
        let mut allowed: HashMap<usize, Vec<usize>> = HashMap::new();
        for round in 0..4 {
            let cache = cache_on(&files);
            for version in round * 100..round * 100 + 60 {
                let at = rng.random_range(0..20);
                match rng.random_range(0..12) {
                    0 => {
                        cache.purge(&Purge { what: PurgeWhat::Url(format!("shop.example/{at}")), soft: false }, NOW);
                        cache.sync_purges().await;
                        allowed.remove(&at);
                    }
                    1 => cache.sync_purges().await,
                    _ => {
                        cache.store(&page(at), object(&cache, text(at, version, length_of(version)))).expect("it fits");
                        allowed.entry(at).or_default().push(version);
                    }
                }
            }
            files = files.after_power_loss(rng);
            drop(cache);
            if rng.random_bool(0.5) {
                files.damage("bodies", rng);
            }
            if rng.random_bool(0.5) {
                files.damage("pages", rng);
            }
            let cache = cache_on(&files.after_kill());
            for at in 0..20 {
                if let Some(body) = recalled(&cache, &page(at)).await {
                    let versions = allowed.get(&at).map_or(&[][..], Vec::as_slice);
                    let is_allowed = versions.iter().any(|version| body == text(at, *version, length_of(*version)));
                    assert!(is_allowed, "seed {seed}, round {round}, page {at}: {:?}", &body[..10]);
                }
            }
        }
    }
}

#[tokio::test]
async fn an_unreadable_purge_file_discards_all_entries() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    fill(&cache);
    cache.purge(&Purge { what: PurgeWhat::Tag("other".to_owned()), soft: false }, NOW);
    cache.sync_purges().await;
    let killed = files.after_kill();
    killed.damage("purges", &mut SmallRng::seed_from_u64(3));
    assert_eq!(found(&cache_on(&killed)).await, 0);
}

#[tokio::test]
async fn a_full_disk_evicts_the_oldest_entries_and_keeps_revalidated_ones() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = Cache::with_files(CacheOptions { memory_bytes: 1 << 30, ..options() }, files.clone(), 64 << 20)
        .expect("simulated files can be read");
    cache.store(&page(0), object(&cache, text(0, 0, 50_000))).expect("it fits");
    for at in 1..4_000 {
        cache.store(&page(at), object(&cache, text(at, 0, 50_000))).expect("it fits");
        if at % 100 == 0 {
            let found = cache.entry(&page(0)).expect("it is there").variants[0].clone();
            cache.store(&page(0), Object::clone(&found)).expect("it fits");
            cache.sync_purges().await;
            assert!(files.bytes() <= 70 << 20, "{}", files.bytes());
        }
    }
    drop(cache);
    let after =
        Cache::with_files(CacheOptions { memory_bytes: 1 << 30, ..options() }, files, 64 << 20).expect("simulated files can be read");
    assert!(recalled(&after, &page(0)).await.is_some(), "it was validated again and again");
    assert!(recalled(&after, &page(3_999)).await.is_some());
    assert!(recalled(&after, &page(1)).await.is_none());
}

#[tokio::test]
async fn small_responses_stay_within_the_disk_limit() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = Cache::with_files(options(), files.clone(), 8 << 20).expect("simulated files can be read");
    for at in 0..30_000 {
        cache.store(&page(at), object(&cache, text(at, 0, 500))).expect("it fits");
        if at % 10_000 == 0 {
            cache.sync_purges().await;
        }
    }
    cache.sync_purges().await;
    assert!(files.bytes() <= 10 << 20, "{}", files.bytes());
    drop(cache);
    let after = Cache::with_files(options(), files, 8 << 20).expect("simulated files can be read");
    assert_eq!(recalled(&after, &page(29_999)).await, Some(text(29_999, 0, 500)));
}

#[tokio::test]
async fn a_purge_that_cannot_be_written_still_applies_after_a_restart() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    fill(&cache);
    cache.sync_purges().await;
    files.is_full.store(true, Ordering::Relaxed);
    cache.purge(&Purge { what: PurgeWhat::Tag("front".to_owned()), soft: false }, NOW);
    cache.sync_purges().await;
    cache.store(&page(1), object(&cache, text(1, 1, 10))).expect("memory still accepts it");
    assert_eq!(recalled(&cache, &page(1)).await, Some(text(1, 1, 10)));
    drop(cache);
    assert_eq!(found(&cache_on(&files.after_kill())).await, 0);
}

#[tokio::test]
async fn slices_outlive_a_restart() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    let set = SliceSet::new(&page(1), &HeaderValue::from_static("\"1\""), SLICE_BYTES + 10, cache.epoch()).expect("a strong tag");
    cache.store_slice(&set, 1, StoredBody::whole(vec![7; 10].into())).expect("it fits");
    let sliced = Object { body: StoredBody::sliced(set), ..object(&cache, Vec::new()) };
    cache.store(&page(1), sliced).expect("it fits");
    drop(cache);
    let after = cache_on(&files);
    let found = after.load_from_disk(&page(1)).await.expect("it was written").variants[0].clone();
    assert!(found.body.is_same(&StoredBody::sliced(set)));
    assert_eq!(after.load_slice_from_disk(&set, 1).await.expect("it was written").joined(), Some(vec![7; 10].into()));
    assert!(after.slice(&set, 1).is_some() && after.load_slice_from_disk(&set, 0).await.is_none());
}

#[tokio::test]
async fn entries_that_are_served_from_memory_outlast_a_turnover_of_the_disk() {
    let files = Arc::new(SimulatedFiles::default());
    let open = || Cache::with_files(options(), files.clone(), 16 << 20).expect("simulated files can be read");
    let cache = open();
    for at in 0..1_000 {
        cache.store(&page(at), object(&cache, text(at, 0, 40_000))).expect("it fits");
        assert!(cache.entry(&page(at % 10)).is_some());
        cache.sync_purges().await;
    }
    drop(cache);
    let cache = open();
    for at in 0..20 {
        assert_eq!(recalled(&cache, &page(at)).await.is_some(), at < 10, "{at}");
    }
}
