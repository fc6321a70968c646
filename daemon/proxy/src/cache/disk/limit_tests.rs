//! The disk tier is bounded by its size and its volume, not by memory, and it recovers from errors.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::HeaderValue;
use http::header::ACCEPT_LANGUAGE;
use http_body_util::BodyExt;
use isochrone_freshness::NotStored;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::super::{Cache, CacheOptions, DiskOptions, Object, Purge, PurgeWhat, SLICE_BYTES, SliceSet, StoredBody};
use super::simulated::SimulatedFiles;
use super::tests::{NOW, object, page, recalled, text};

fn memory_of(mib: u64) -> CacheOptions {
    CacheOptions { memory_bytes: mib << 20, ..CacheOptions::default() }
}

fn cache_of(memory_mib: u64) -> (Cache, Arc<SimulatedFiles>) {
    let files = Arc::new(SimulatedFiles::default());
    (Cache::simulated(memory_of(memory_mib), files.clone()), files)
}

async fn store(cache: &Cache, at: usize, length: usize) {
    cache.store(&page(at), object(cache, text(at, 0, length))).expect("memory or the disk has room");
    cache.sync_purges().await;
}

async fn hits(cache: &Cache, pages: std::ops::Range<usize>, length: usize) -> usize {
    let mut count = 0;
    for at in pages {
        if let Some(body) = recalled(cache, &page(at)).await {
            assert!(body == text(at, 0, length), "page {at}");
            count += 1;
        }
    }
    count
}

async fn read(body: &StoredBody, range: std::ops::Range<u64>) -> Option<Vec<u8>> {
    Some(body.read(range).collect().await.ok()?.to_bytes().to_vec())
}

fn is_suspended(cache: &Cache) -> bool {
    cache.report().disk.expect("it has a disk tier").is_given_up
}

#[tokio::test]
async fn what_a_full_memory_refuses_goes_to_disk_and_is_a_hit_at_once() {
    let (cache, _) = cache_of(2);
    for at in 0..200 {
        store(&cache, at, 30_000).await;
    }
    cache.store(&page(200), object(&cache, text(200, 0, 30_000))).expect("the disk has room");
    assert!(cache.entry(&page(200)).is_none(), "memory has refused it");
    assert_eq!(hits(&cache, 200..201, 30_000).await, 1, "it is served from the write queue");
    assert_eq!(hits(&cache, 0..200, 30_000).await, 200);
}

#[tokio::test]
async fn the_index_grows_into_the_memory_budget() {
    let (cache, _) = cache_of(1);
    let before = cache.report().note_bytes;
    for at in 0..7_000 {
        store(&cache, at, 10).await;
    }
    let report = cache.report();
    assert_eq!(report.disk.expect("it has a disk tier").entries, 7_000);
    assert!(report.note_bytes >= before + 7_000 * 20 && report.memory_bytes <= report.memory_bytes_max + (16 << 10), "{report:?}");
    for at in 7_000..8_000 {
        store(&cache, at, 10).await;
    }
    assert!(cache.report().disk.expect("it has a disk tier").entries <= 7_282, "a third of 1 MiB, at 48 bytes each");
}

#[tokio::test]
async fn variants_that_are_too_large_for_memory_are_all_kept_on_disk() {
    let (cache, _) = cache_of(1);
    let store_variant = async |language, version| {
        let mut variant = object(&cache, text(1, version, 1 << 20));
        variant.asked_fields.insert(ACCEPT_LANGUAGE, HeaderValue::from_static(language));
        cache.store(&page(1), variant).expect("the disk has room");
        cache.sync_purges().await;
    };
    for (version, language) in ["en", "de", "en"].into_iter().enumerate() {
        store_variant(language, version).await;
    }
    let found = cache.load_from_disk(&page(1)).await.expect("it was written").variants;
    assert_eq!(found.len(), 2);
    assert!(read(&found[0].body, 0..9).await == Some(text(1, 2, 9)) && read(&found[1].body, 0..9).await == Some(text(1, 1, 9)));

    cache.invalidate(&page(1));
    store_variant("fr", 3).await;
    assert_eq!(cache.load_from_disk(&page(1)).await.expect("it was written").variants.len(), 1, "invalidated variants stay away");
    cache.replace_variants(&page(1), |_| Vec::new());
    assert!(cache.load_from_disk(&page(1)).await.is_none());
}

#[tokio::test]
async fn h5_the_write_queue_counts_and_a_full_one_only_skips() {
    let (cache, _) = cache_of(2);
    store(&cache, 0, 30_000).await;
    let results: Vec<_> = (1..200).map(|at| cache.store(&page(at), object(&cache, text(at, 0, 30_000))).map(drop)).collect();
    assert_eq!(results.last(), Some(&Err(NotStored::MinUses)), "neither memory nor the queue has room");
    let report = cache.report();
    assert!((600_000..800_000).contains(&report.reserved_bytes), "{report:?}");
    let _ = cache.store(&page(0), object(&cache, text(0, 1, 3 << 20)));
    cache.sync_purges().await;
    assert_eq!(recalled(&cache, &page(0)).await, None, "what could not be replaced is removed");
    assert_eq!(cache.report().reserved_bytes, 0);
    store(&cache, 200, 30_000).await;
    assert_eq!(hits(&cache, 200..201, 30_000).await, 1);
}

#[tokio::test]
async fn h5_slow_clients_of_the_disk_stay_within_the_budget() {
    let (cache, _) = cache_of(8);
    let length = (1 << 20) + 7;
    for at in 0..30 {
        store(&cache, at, length).await;
    }
    let mut downloads = Vec::new();
    for at in 0..30 {
        let found = match cache.entry(&page(at)) {
            Some(found) => found,
            None => cache.load_from_disk(&page(at)).await.expect("it was written"),
        };
        downloads.push(found.variants[0].body.clone());
    }
    let in_memory = downloads.iter().filter(|body| !body.is_on_disk()).count();
    assert!((3..=8).contains(&in_memory), "{in_memory}");
    assert!(cache.report().memory_bytes >= (in_memory as u64) << 20);
    for (at, body) in downloads.iter().enumerate() {
        let whole = text(at, 0, length);
        for range in [0..length, 65_535..65_537, 70_000..200_001, length - 1..length, 5..5] {
            assert!(read(body, range.start as u64..range.end as u64).await.as_deref() == Some(&whole[range]));
        }
        assert_eq!(read(body, 0..length as u64 + 1).await, None);
    }
}

#[tokio::test]
async fn a_slice_that_does_not_fit_in_memory_is_streamed() {
    let (cache, _) = cache_of(1);
    let set = SliceSet::new(&page(1), &HeaderValue::from_static("\"1\""), SLICE_BYTES, cache.epoch()).expect("a strong tag");
    let bytes = text(1, 0, SLICE_BYTES as usize);
    cache.store_slice(&set, 0, StoredBody::of_pieces(vec![bytes.clone().into()])).expect("the disk has room");
    cache.sync_purges().await;
    let slice = cache.load_slice_from_disk(&set, 0).await.expect("it was written");
    assert!(slice.joined().is_none() && read(&slice, 0..SLICE_BYTES).await == Some(bytes));
}

#[tokio::test]
async fn a_damaged_streamed_body_is_an_error_and_then_a_miss() {
    let (cache, files) = cache_of(1);
    store(&cache, 1, 1 << 20).await;
    let found = cache.load_from_disk(&page(1)).await.expect("it was written").variants[0].clone();
    let written = files.written.load(Ordering::Relaxed);
    cache.store(&page(1), Object::clone(&found)).expect("a revalidation");
    cache.sync_purges().await;
    assert!(files.written.load(Ordering::Relaxed) - written < 1_000 && cache.entry(&page(1)).is_none());
    assert!(cache.load_from_disk(&page(1)).await.is_some());
    files.damage("bodies", &mut SmallRng::seed_from_u64(1));
    assert_eq!(read(&found.body, 0..1 << 20).await, None);
    assert!(cache.load_from_disk(&page(1)).await.is_none());
}

#[tokio::test]
async fn a_download_from_disk_outlasts_the_eviction_of_its_segment() {
    let folder = tempfile::tempdir().expect("a folder");
    let cache = Cache::new(CacheOptions { disk: Some(DiskOptions { folder: folder.path().into(), bytes_max: 4 << 20 }), ..memory_of(1) });
    store(&cache, 0, 1 << 20).await;
    let found = cache.load_from_disk(&page(0)).await.expect("it was written").variants[0].clone();
    for at in 1..6 {
        store(&cache, at, 1 << 20).await;
    }
    assert!(cache.load_from_disk(&page(0)).await.is_none());
    assert!(read(&found.body, 0..1 << 20).await == Some(text(0, 0, 1 << 20)));

    cache.store(&page(0), Object::clone(&found)).expect("a revalidation writes the body again");
    cache.sync_purges().await;
    let again = cache.load_from_disk(&page(0)).await.expect("it was written").variants[0].clone();
    assert!(read(&again.body, 0..1 << 20).await == Some(text(0, 0, 1 << 20)));
}

#[tokio::test]
async fn on_a_small_volume_the_oldest_responses_are_evicted() {
    for (length, count) in [(200_000, 100), (900, 15_000)] {
        let (cache, files) = cache_of(8);
        files.capacity.store(10 << 20, Ordering::Relaxed);
        for at in 0..count {
            store(&cache, at, length).await;
        }
        assert!(!is_suspended(&cache));
        // The volume is also full at the start.
        let files = files.after_kill();
        files.capacity.store(files.bytes(), Ordering::Relaxed);
        let cache = Cache::simulated(memory_of(8), files.clone());
        assert_eq!(hits(&cache, count * 7 / 10..count, length).await, count * 3 / 10);
        assert_eq!(hits(&cache, 0..count / 10, length).await, 0);

        files.capacity.store(0, Ordering::Relaxed);
        for at in 100_000..100_050 {
            store(&cache, at, 200_000).await;
        }
        assert!(files.bytes() > 15 << 20, "it grows again when the volume has room");
    }
}

#[tokio::test]
async fn a_scan_of_more_than_the_volume_holds_still_gets_hits() {
    let (cache, files) = cache_of(8);
    files.capacity.store(20 << 20, Ordering::Relaxed);
    for at in 0..130 {
        store(&cache, at, 200_000).await;
    }
    let cache = Cache::with_files(memory_of(64), files, 1 << 30).expect("simulated files can be read");
    let mut count = 0;
    for at in 0..130 {
        match recalled(&cache, &page(at)).await {
            Some(_) => count += 1,
            None => drop(cache.store(&page(at), object(&cache, text(at, 0, 200_000)))),
        }
    }
    assert!(count > 50, "{count}");
    cache.sync_purges().await;
    assert_eq!(cache.report().disk.expect("it has a disk tier").waiting, 0);
}

#[tokio::test]
async fn a_body_larger_than_the_volume_does_not_empty_it() {
    let (cache, files) = cache_of(1);
    files.capacity.store(10 << 20, Ordering::Relaxed);
    for at in 0..40 {
        store(&cache, at, 200_000).await;
    }
    store(&cache, 40, 12 << 20).await;
    assert!(!is_suspended(&cache) && cache.load_from_disk(&page(40)).await.is_none());
    assert_eq!(hits(&cache, 10..40, 200_000).await, 30);
}

#[tokio::test]
async fn after_an_io_error_writing_resumes_and_nothing_invalidated_returns() {
    let (cache, files) = cache_of(8);
    for at in 0..10 {
        store(&cache, at, 2_000).await;
    }
    files.failing_appends.store(u64::MAX, Ordering::Relaxed);
    cache.invalidate(&page(0));
    cache.sync_purges().await;
    assert!(is_suspended(&cache));
    assert_eq!(hits(&Cache::simulated(memory_of(8), files.after_kill()), 0..1, 2_000).await, 0);
    cache.purge(&Purge { what: PurgeWhat::Url("shop.example/1".to_owned()), soft: false }, NOW);
    cache.store(&page(2), object(&cache, text(2, 1, 2_000))).expect("memory has room");
    cache.sync_purges().await;

    files.failing_appends.store(0, Ordering::Relaxed);
    cache.sync_purges().await;
    assert!(!is_suspended(&cache));
    store(&cache, 10, 2_000).await;
    let after = Cache::simulated(memory_of(8), files.after_power_loss(&mut SmallRng::seed_from_u64(1)));
    assert_eq!((hits(&after, 0..3, 2_000).await, hits(&after, 3..11, 2_000).await), (0, 8));
}

#[tokio::test]
async fn the_writer_thread_retries_by_itself() {
    let files = Arc::new(SimulatedFiles::default());
    files.is_full.store(true, Ordering::Relaxed);
    let cache = Cache::with_files(memory_of(8), files.clone(), 1 << 30).expect("a full volume can be listed");
    assert!(is_suspended(&cache));
    files.is_full.store(false, Ordering::Relaxed);
    for _ in 0..100 {
        cache.sync_purges().await;
    }
    assert!(!is_suspended(&cache));
    store(&cache, 1, 2_000).await;
    assert_eq!(hits(&Cache::simulated(memory_of(8), files.after_kill()), 1..2, 2_000).await, 1);
}
