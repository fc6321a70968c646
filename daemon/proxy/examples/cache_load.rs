//! Measures a full cache: `cargo run -p isochrone-proxy --example cache_load`.
//!
//! 1. Five million pages of 50 to 200 bytes against 512 MiB, most of them requested twice: memory stays within a tenth of the budget, and no call takes 20 ms of CPU time.
//! 2. 10 GiB of large files pass through a 1 GiB cache that is full of small pages: the hit ratio of those stays the same.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode, header};
use isochrone_freshness::Stored;
use isochrone_ident::WallMicros;
use isochrone_proxy::cache::{BodyWriter, Cache, CacheOptions, Object, SLICE_BYTES, SliceSet, StoredBody};
use isochrone_proxy::route::CacheKey;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let which = std::env::args().nth(1);
    if which.as_deref() != Some("large") {
        small_pages();
    }
    if which.as_deref() != Some("small") {
        large_files();
    }
}

fn small_pages() {
    const PAGES: u64 = 5_000_000;
    let cache = cache(512 << 20);
    let mut rng = SmallRng::seed_from_u64(1);
    let mut worst = Duration::ZERO;
    let mut resident_max = 0;
    for at in 0..PAGES {
        let length = rng.random_range(50..200);
        // Most are requested again a little later. They are then admitted, and evict others.
        for page in [at, at.saturating_sub(rng.random_range(0..1000))] {
            let began = processor_time();
            fetch(&cache, page, length);
            worst = worst.max(processor_time() - began);
        }
        if at % 100_000 == 0 {
            resident_max = resident_max.max(resident());
        }
    }
    let report = cache.report();
    println!("small: {} pages in {} bytes of {}", report.entries, report.memory_bytes, report.memory_bytes_max);
    println!("small: {} bytes a page, resident {}, at most {resident_max}", report.page_bytes / report.entries, resident());
    println!("small: the longest call took {worst:?}");
    println!("small: {:?}", report.evictions);
}

fn large_files() {
    const PAGES: u64 = 300_000;
    let cache = cache(1 << 30);
    let mut rng = SmallRng::seed_from_u64(2);
    let mut ratio = |with_files: bool| {
        let mut hits = 0;
        for at in 0..1_000_000_u64 {
            // Zipf's law with an exponent of one.
            let page = (rng.random::<f64>() * (PAGES as f64).ln()).exp() as u64;
            hits += u64::from(fetch(&cache, page, 2000 + (page * 7919 % 6000) as usize));
            if with_files && at % 200 == 0 {
                pass_file(&cache, at / 400);
            }
        }
        println!("large: resident {}", resident());
        hits as f64 / 1e6
    };
    ratio(false);
    let before = ratio(false);
    let during = ratio(true);
    println!("large: {before:.3} of small pages hit before 10 GiB of files passed, {during:.3} meanwhile");
    println!("large: {:?}, resident {}", cache.report(), resident());
}

/// Requests a 4 MiB file in slices. The caller requests each file twice.
fn pass_file(cache: &Cache, file: u64) {
    let key = CacheKey::new("files.example", &format!("/{file}"), "");
    let set = SliceSet::new(&key, &HeaderValue::from_static("\"1\""), 4 * SLICE_BYTES, cache.epoch()).expect("a strong tag");
    for part in set.parts(0..set.length) {
        if cache.slice(&set, part.index).is_none() {
            let mut body = BodyWriter::default();
            body.push(&vec![1; SLICE_BYTES as usize]);
            let _ = cache.store_slice(&set, part.index, body.finish());
        }
    }
}

fn cache(memory_bytes: u64) -> Cache {
    Cache::new(CacheOptions { memory_bytes, ..CacheOptions::default() })
}

/// Looks a page up, and stores it on a miss. Returns whether it was a hit.
fn fetch(cache: &Cache, page: u64, length: usize) -> bool {
    let key = CacheKey::new("shop.example", &format!("/products/{page}"), "");
    let is_there = cache.packed(&key).is_some();
    if !is_there {
        let object = Object {
            status: StatusCode::OK,
            fields: HeaderMap::from_iter([
                (header::CONTENT_TYPE, HeaderValue::from_static("application/json")),
                (header::CACHE_CONTROL, HeaderValue::from_static("max-age=3600")),
                (header::ETAG, HeaderValue::from_static("\"5f1c2a\"")),
                (header::DATE, HeaderValue::from_static("Wed, 23 Dec 2026 10:00:00 GMT")),
            ]),
            asked_fields: HeaderMap::new(),
            stored: Stored { received: WallMicros(1_000_000), lifetime: Duration::from_secs(3600), ..Stored::default() },
            tags: Arc::default(),
            epoch: cache.epoch(),
            origin: isochrone_proxy::cache::OriginId::default(),
            body: StoredBody::whole(vec![b'x'; length].into()),
        };
        let _ = cache.store(&key, object);
    }
    is_there
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("it is there");
    line.split_whitespace().nth(1).and_then(|kilobytes| kilobytes.parse::<u64>().ok()).expect("a number") << 10
}
