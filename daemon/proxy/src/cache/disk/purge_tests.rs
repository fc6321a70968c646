//! Purges remove what they match and nothing else, however many there are, in memory, on disk and across restarts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::{Cache, CacheOptions, Object, OriginId, Purge, PurgeBatch, PurgeEpoch, PurgeWhat, UrlPattern};
use super::CacheFiles;
use super::simulated::SimulatedFiles;
use super::tests::{NOW, object, page, recalled, text};
use crate::route::CacheKey;

/// Its table holds 2,340 marks and 64 patterns.
fn options() -> CacheOptions {
    CacheOptions { memory_bytes: 1 << 20, ..CacheOptions::default() }
}

fn cache_on(files: &Arc<SimulatedFiles>) -> Cache {
    Cache::simulated(options(), files.clone())
}

fn store(cache: &Cache, key: &CacheKey, origin: &str) {
    cache.store(key, Object { origin: OriginId::of(origin), ..object(cache, text(0, 0, 100)) }).expect("it fits");
}

fn purge_url(cache: &Cache, at: usize, soft: bool) {
    cache.purge(&Purge { what: PurgeWhat::Url(format!("shop.example/{at}")), soft }, NOW);
}

/// Purges, and sweeps when the daemon would.
pub(super) async fn purge_and_sweep(cache: &Cache, batch: &PurgeBatch) {
    cache.purge_numbered(batch, PurgeEpoch::default(), NOW);
    if cache.wants_sweep() {
        cache.sweep(NOW);
    }
    cache.sync_purges().await;
}

const KINDS: [&str; 6] = ["urls", "hosts", "tags", "prefixes", "lengths", "patterns"];

/// Purges by an origin with this host, which match nothing. Twenty rounds are several times what the tables hold.
fn unrelated(kind: &str, origin: &str, host: &str, round: usize) -> Vec<PurgeBatch> {
    let batch = PurgeBatch { origins: vec![OriginId::of(origin)], ..PurgeBatch::default() };
    let targets = |what: &dyn Fn(usize) -> PurgeWhat| {
        vec![PurgeBatch { targets: (round * 400..round * 400 + 400).map(what).collect(), ..batch.clone() }]
    };
    let pattern = |at| Some(UrlPattern { path: format!("x{round}y{at}"), ..UrlPattern::default() });
    match kind {
        "urls" => targets(&|at| PurgeWhat::Url(format!("{host}/news/{at}"))),
        "hosts" => targets(&|at| PurgeWhat::Url(format!("{at}.{host}/news"))),
        "tags" => targets(&|at| PurgeWhat::Tag(format!("post-{at}"))),
        "prefixes" => targets(&|at| PurgeWhat::Prefix(format!("{host}/news/{at}"))),
        "lengths" => targets(&|at| PurgeWhat::Prefix(format!("{host}/{}{at}", "x".repeat(1 + at / 4)))),
        _ => (0..10).map(|at| PurgeBatch { pattern: pattern(at), ..batch.clone() }).collect(),
    }
}

async fn purge_unrelated(cache: &Cache, kind: &str, rounds: std::ops::Range<usize>) {
    for batch in rounds.flat_map(|round| unrelated(kind, "shop", "shop.example", round)) {
        purge_and_sweep(cache, &batch).await;
    }
}

#[tokio::test]
async fn unrelated_purges_remove_nothing_and_sweeps_lose_no_purge() {
    for kind in KINDS {
        let mut files = Arc::new(SimulatedFiles::default());
        let mut cache = cache_on(&files);
        (0..3).for_each(|at| store(&cache, &page(at), "shop"));
        for start in [0, 10] {
            cache.sync_purges().await;
            files = files.after_power_loss(&mut SmallRng::seed_from_u64(1));
            cache = cache_on(&files);
            store(&cache, &page(3), "shop");
            if start == 0 {
                purge_url(&cache, 1, false);
                purge_url(&cache, 2, true);
            }
            purge_unrelated(&cache, kind, start..start + 10).await;
        }
        assert!(cache.entry(&page(3)).is_some(), "{kind}");
        for cache in [cache_on(&files.after_kill()), cache] {
            let lifetime = async |at| Some(cache.load_from_disk(&page(at)).await?.variants[0].stored.lifetime);
            let found = [lifetime(0).await, lifetime(1).await, lifetime(2).await];
            assert_eq!(found, [Some(Duration::from_secs(60)), None, Some(Duration::ZERO)], "{kind}");
        }
    }
}

#[tokio::test]
async fn one_sites_purges_leave_other_sites_alone_at_any_pace() {
    for kind in KINDS {
        let files = Arc::new(SimulatedFiles::default());
        let cache = cache_on(&files);
        let (shop, blog) = (CacheKey::new("shop.example.com", "/", ""), CacheKey::new("blog.example.com", "/", ""));
        store(&cache, &shop, "shop");
        store(&cache, &blog, "blog");
        let in_flight = Object { origin: OriginId::of("shop"), ..object(&cache, text(0, 0, 100)) };
        let mut batches = unrelated(kind, "shop", "shop.example.com", 0);
        batches.push(Purge { what: PurgeWhat::Url("blog.example.com/".to_owned()), soft: false }.into());
        batches.extend((1..20).flat_map(|round| unrelated(kind, "blog", "blog.example.com", round)));
        for batch in batches {
            cache.purge_numbered(&batch, PurgeEpoch::default(), NOW);
        }
        cache.sync_purges().await;
        assert!(cache.report().note_bytes < 3 << 20, "{kind}");
        let after = Cache::simulated(options(), files.after_kill());
        assert!(after.load_from_disk(&shop).await.is_some() && after.load_from_disk(&blog).await.is_none(), "{kind}");
        if kind != "patterns" {
            // So many patterns take all of a 1 MiB budget.
            assert!(cache.entry(&shop).is_some() && cache.entry(&blog).is_none(), "{kind}");
        }
        assert!(cache.store(&shop, in_flight).is_ok(), "{kind}");
    }
}

#[tokio::test]
async fn a_pattern_removes_only_its_matches_after_a_restart() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    (1..3).for_each(|at| store(&cache, &page(at), "shop"));
    let pattern = Some(UrlPattern { path: "1$".to_owned(), ..UrlPattern::default() });
    purge_and_sweep(&cache, &PurgeBatch { pattern, ..PurgeBatch::default() }).await;
    // The second start reads it from the snapshot that the first one wrote.
    let files = files.after_kill();
    for after in [cache_on(&files), cache_on(&files.after_kill())] {
        assert!(after.load_from_disk(&page(1)).await.is_none() && after.load_from_disk(&page(2)).await.is_some());
    }
}

#[test]
fn repeated_purges_of_one_url_take_no_memory_and_cause_no_sweep() {
    let cache = Cache::new(options());
    purge_url(&cache, 1, false);
    let before = cache.report().note_bytes;
    (0..10_000).for_each(|_| purge_url(&cache, 1, false));
    assert!(!cache.wants_sweep());
    assert_eq!(cache.report().note_bytes, before);
}

#[tokio::test]
async fn a_lost_tombstone_does_not_bring_back_what_a_sweep_removed() {
    let files = Arc::new(SimulatedFiles::default());
    let cache = cache_on(&files);
    store(&cache, &page(1), "shop");
    cache.sync_purges().await;
    let cache = cache_on(&files);
    purge_url(&cache, 1, false);
    purge_unrelated(&cache, "urls", 0..3).await;
    let tombstones = super::segments::file_name(super::segments::PAGES, 1);
    for (is_last, is_truncated) in [(true, true), (true, false), (false, true), (false, false)] {
        let files = files.after_kill();
        if !is_last {
            let cache = cache_on(&files);
            store(&cache, &page(2), "shop");
            cache.sync_purges().await;
        }
        files.remove(&tombstones).expect("the sweep wrote it");
        if is_truncated {
            files.append(&tombstones, &[]).expect("it fits");
        }
        for cache in [cache_on(&files), cache_on(&files.after_kill())] {
            assert!(cache.load_from_disk(&page(1)).await.is_none());
            assert_eq!(cache.load_from_disk(&page(2)).await.is_some(), !is_last);
        }
    }
}

/// Stores, purges, sweeps and restarts at random. With faults, a page may be lost; without, it is exactly what was stored last.
async fn run_at_random(seed: u64, has_faults: bool) {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let mut files = Arc::new(SimulatedFiles::default());
    let mut cache = cache_on(&files);
    // The versions that each page may have.
    let mut allowed: HashMap<usize, Vec<usize>> = HashMap::new();
    for step in 0..150 {
        let at = rng.random_range(0..12);
        match rng.random_range(0..if has_faults { 14 } else { 11 }) {
            0..=3 => {
                let _ = cache.store(&page(at), object(&cache, text(at, step, 1_500)));
                allowed.entry(at).or_default().retain(|_| has_faults);
                allowed.entry(at).or_default().push(step);
            }
            kind @ (4 | 5) => {
                if kind == 4 {
                    purge_url(&cache, at, false)
                } else {
                    cache.invalidate(&page(at))
                }
                cache.sync_purges().await;
                allowed.remove(&at);
            }
            6 | 7 => purge_unrelated(&cache, "urls", step..step + 1).await,
            8 => {
                if !has_faults {
                    cache.sync_purges().await;
                }
                files = files.after_power_loss(rng);
                cache = cache_on(&files);
            }
            9 | 10 => {
                let (found, versions) = (recalled(&cache, &page(at)).await, allowed.get(&at).map_or(&[][..], Vec::as_slice));
                let is_right = match &found {
                    Some(body) => versions.iter().any(|version| *body == text(at, *version, 1_500)),
                    None => has_faults || versions.is_empty(),
                };
                assert!(is_right, "seed {seed}, step {step}, page {at}: {:?}", found.map(|body| body[..8].escape_ascii().to_string()));
            }
            11 => files.failing_appends.store(rng.random_range(0..3), Ordering::Relaxed),
            12 => files.failing_syncs.store(rng.random_range(0..2), Ordering::Relaxed),
            _ => files.capacity.store(files.bytes() + rng.random_range(1..50_000), Ordering::Relaxed),
        }
    }
}

#[tokio::test]
async fn no_fault_brings_back_a_purged_entry_and_without_faults_none_is_lost() {
    for seed in isochrone_pins::seeds(12, 60) {
        run_at_random(seed, seed % 4 != 0).await;
    }
}
