//! Admission to a full cache, with generated sizes: `warm` gets past it, and `Cache-Status` reports it. `SEEDS=long` runs more seeds.

use std::time::Duration;

use isochrone_proxy::Proxy;
use isochrone_proxy::planted::PlantedBug;
use isochrone_test_origin::{OriginRequest, Reply};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::rig::memory::{Site, in_virtual_time};
use crate::rig::{Client, MemoryOrigin, head};

const MEMORY_BYTES: usize = 8 << 20;
const SIZES: [usize; 4] = [9_000, 30_000, 100_000, 300_000];

/// Responds to `/SIZE/NAME`. The body comes after the headers, and in chunks if its size is odd.
fn file(request: &OriginRequest) -> Reply {
    let size: usize = request.path().split('/').nth(1).unwrap().parse().unwrap();
    let headers = |framing: &str| {
        head(200, &format!("cache-control: max-age=3600\netag: \"1\"\naccept-ranges: bytes\n{framing}")).pause(Duration::from_millis(5))
    };
    if size.is_multiple_of(2) {
        return headers(&format!("content-length: {size}")).then(vec![0; size]);
    }
    headers("transfer-encoding: chunked").then(format!("{size:x}\r\n")).then(vec![0; size]).then("\r\n0\r\n\r\n")
}

/// A site whose cache is full of responses of these sizes.
async fn full_site(memory_bytes: usize, sizes: &[usize]) -> Site {
    let site = Site::start(&MemoryOrigin::start(Box::new(file)), |mut parts| {
        parts.cache.memory_bytes = memory_bytes as u64;
        Proxy::new(parts)
    });
    site.configure("");
    for number in 0..memory_bytes * 5 / 4 / sizes.iter().sum::<usize>() {
        for size in sizes {
            site.get(&format!("/{size}/old-{number}")).await;
        }
    }
    site
}

/// Whether `warm` reports the target as cached.
async fn warm(site: &Site, target: &str) -> bool {
    site.proxy.warm_everywhere(&format!("http://site.example{target}").parse().unwrap()).await[0]["cached"] == true
}

async fn check(seed: u64) -> Result<(), String> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let site = full_site(MEMORY_BYTES, &[*SIZES.choose(rng).unwrap(), *SIZES.choose(rng).unwrap()]).await;
    let mut target = |name: String| format!("/{}/{name}", SIZES.choose(rng).unwrap() + rng.random_range(0..2));
    for number in 0..20 {
        let target = target(format!("new-{number}"));
        let first = site.get(&target).await;
        if first.cache_status().contains("stored") && !site.get(&target).await.is_hit() {
            return Err(format!("seed {seed}: {target} was reported as stored, and is no hit"));
        }
    }
    let warmed: Vec<_> = (0..10).map(|number| target(format!("warm-{number}"))).collect();
    for target in &warmed {
        warm(&site, target).await;
    }
    for target in &warmed {
        if !site.get(target).await.is_hit() {
            return Err(format!("seed {seed}: {target} was warmed, and is no hit"));
        }
    }
    Ok(())
}

#[test]
fn what_is_warmed_or_reported_as_stored_is_a_hit() {
    for seed in isochrone_pins::seeds(6, 100) {
        assert_eq!(in_virtual_time(seed, check(seed)), Ok(()));
    }
}

#[test]
fn planted_bugs_are_caught() {
    for (bug, problem) in [(PlantedBug::WarmingNotAdmitted, "was warmed"), (PlantedBug::RefusalReportedAsStored, "reported as stored")] {
        let result = bug.plant_during(|| in_virtual_time(0, check(0)));
        assert!(result.as_ref().is_err_and(|text| text.contains(problem)), "{bug:?}: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_chunked_response_is_reported_as_stored_only_if_its_end_has_arrived() {
    let site = Site::start(
        &MemoryOrigin::start(Box::new(|request| match request.path() {
            "/prompt" => {
                Reply::raw("HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n")
            }
            _ => file(request),
        })),
        Proxy::new,
    );
    site.configure("cache.object_bytes = '64KiB'");
    for (target, is_reported, is_stored) in [("/prompt", true, true), ("/9001/small", false, true), ("/300001/large", false, false)] {
        assert_eq!(site.get(target).await.cache_status().contains("stored"), is_reported, "{target}");
        assert_eq!(site.get(target).await.is_hit(), is_stored, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sliced_file_is_warmed_whole_or_reported_as_not_cached() {
    for size in [30_000, 300_000] {
        let site = full_site(32 << 20, &[size]).await;
        assert!(!site.get("/9000000/crawled").await.cache_status().contains("stored"));
        assert!(warm(&site, "/9000000/film").await, "{size}");
        assert!(site.get("/9000000/film").await.is_hit());
        assert!(!warm(&site, "/40000000/film").await);
    }
}

#[tokio::test(start_paused = true)]
async fn warming_ignores_min_uses_and_concurrent_requests_count_as_a_second_one() {
    let site = full_site(MEMORY_BYTES, &[100_000]).await;
    assert!(site.get("/100000/once").await.cache_status().ends_with("detail=min-uses"));
    site.get_concurrently(2, "/100000/twice").await;
    assert!(site.get("/100000/twice").await.is_hit());
    site.configure("cache.min_uses = 5");
    assert!(warm(&site, "/100000/warm").await);
}
