//! Reads that do not wait for the disk, and how soon a cached value is on it.

use std::time::Duration;

use isochrone_ident::Kind;
use isochrone_store::internal::{Access, Lookup, ReplicaStore, StoredKey};
use isochrone_store::{Store, StoreOptions};
use tokio::time::{Instant, sleep};

use crate::support::{World, cache, key, live, ns, put, put_in_memory, read, run_paused, slot_of};

const LATENCY: Duration = Duration::from_millis(50);

fn try_read(store: &Store, name: &str, text: &str) -> Lookup {
    let key = StoredKey { slot: slot_of(text.as_bytes()), ns: &ns(name), kind: Kind::Value, key: text.as_bytes() };
    store.try_read(key, Access::Use).expect("reads")
}

/// Returns how long it took.
async fn load(store: &Store, name: &str, texts: &[String]) -> Duration {
    let keys = Vec::from_iter(texts.iter().map(|text| key(text)));
    let keys = Vec::from_iter(keys.iter().map(|key| (slot_of(key.as_bytes()), key)));
    let began = Instant::now();
    assert_eq!(store.load(&ns(name), Kind::Value, &keys, Access::Use, usize::MAX).await, keys.len());
    began.elapsed()
}

#[test]
fn a_value_on_a_slow_disk_is_reported_as_such_and_many_are_loaded_together() {
    run_paused(async {
        let world = World::default();
        let texts = Vec::from_iter((0..20).map(|number| format!("k{number}")));
        let store = world.open();
        for text in &texts {
            cache(&store, text, live(1, text.repeat(100))).await;
            store.commit(put(text, 1, text.repeat(100))).await.expect("commits");
        }
        store.close().await;
        world.disk.slow_reads(LATENCY);
        let store = world.open();
        for name in ["cache", "data"] {
            assert!(texts.iter().all(|text| try_read(&store, name, text) == Lookup::OnDisk), "{name}");
            assert!((LATENCY..2 * LATENCY).contains(&load(&store, name, &texts).await), "{name}");
            assert!(texts.iter().all(|text| try_read(&store, name, text) == Lookup::Hit(live(1, text.repeat(100)))), "{name}");
            assert_eq!(load(&store, name, &texts).await, Duration::ZERO, "{name}");
        }
    });
}

#[test]
fn a_crash_under_heavy_load_loses_at_most_the_last_two_seconds() {
    const WRITES_PER_MS: u64 = 20;
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 256 << 20, ..world.options() });
        let began = Instant::now();
        let mut written = Vec::new();
        while began.elapsed() < Duration::from_secs(3) {
            for _ in 0..WRITES_PER_MS {
                let number = written.len();
                put_in_memory(&store, &format!("k{number}"), live(number as u64 + 1, "value")).expect("it has memory");
                written.push(Instant::now());
            }
            sleep(Duration::from_millis(1)).await;
        }
        assert!(store.flush_lag() < Duration::from_millis(100), "{:?}", store.flush_lag());
        let old = written.partition_point(|at| at.elapsed() > Duration::from_secs(2));
        world.disk.crash(1);
        let store = world.open_with(StoreOptions { memory_bytes_max: 256 << 20, ..world.options() });
        assert!(old > 5_000, "{old}");
        assert_eq!((0..old).filter(|number| read(&store, "cache", &format!("k{number}")).is_none()).count(), 0);
    });
}

#[test]
fn the_flush_lag_rises_while_the_disk_is_too_slow_and_falls_afterwards() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        let mut numbers = 1..;
        let mut worst_lag = async |sync_time| {
            world.disk.slow_syncs(sync_time);
            let mut worst = Duration::ZERO;
            for (step, number) in (0..1000).zip(&mut numbers) {
                put_in_memory(&store, &format!("k{}", number % 700), live(number, "value")).expect("it has memory");
                sleep(Duration::from_millis(20)).await;
                if step >= 500 {
                    worst = worst.max(store.flush_lag());
                }
            }
            worst
        };
        assert!(worst_lag(Duration::from_secs(5)).await > Duration::from_secs(3));
        assert!(worst_lag(Duration::ZERO).await < Duration::from_millis(100));
    });
}

#[test]
fn a_serving_thread_reads_cache_files_again_once_most_reads_no_longer_wait() {
    run_paused(async {
        let world = World::default();
        let texts = Vec::from_iter((0..100).map(|number| format!("k{number}")));
        let store = world.open();
        for text in &texts {
            cache(&store, text, live(1, "value")).await;
        }
        sleep(Duration::from_secs(3)).await;
        world.disk.slow_reads(LATENCY);
        load(&store, "cache", &texts[..40]).await;
        world.disk.slow_reads(Duration::ZERO);
        assert_eq!(try_read(&store, "cache", "k99"), Lookup::OnDisk);
        load(&store, "cache", &texts[40..80]).await;
        assert_eq!(try_read(&store, "cache", "k99"), Lookup::Hit(live(1, "value")));
    });
}
