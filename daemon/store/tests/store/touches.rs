//! `EXPIRE` of a large evictable string, which stays in its cache file.

use std::time::Duration;

use isochrone_ident::{Hlc, WallMicros};
use isochrone_replica::internal::{CachedValue, FillOrder};
use isochrone_replica::{Edit, Record};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Store, StoreOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::support::{World, cache, edited, live, read, run_paused};

const FLUSH_TIME: Duration = Duration::from_secs(8);

async fn expire(store: &Store, text: &str, hlc: u64) -> Record {
    let record = edited(read(store, "cache", text), Edit::Expire(Some(WallMicros((1 << 50) + hlc))), 1, hlc);
    cache(store, text, record.clone()).await;
    record
}

#[test]
fn a_new_deadline_leaves_the_value_in_its_file_once_the_cluster_format_allows_that() {
    for is_allowed in [true, false] {
        run_paused(async {
            let world = World::default();
            let store = world.open();
            store.allow_split_records(is_allowed);
            cache(&store, "session", live(1, vec![7; 20_000])).await;
            sleep(FLUSH_TIME).await;
            let before = world.disk.cache_file_bytes();
            expire(&store, "session", 2).await;
            sleep(FLUSH_TIME).await;
            let latest = expire(&store, "session", 3).await;
            sleep(FLUSH_TIME).await;
            assert_eq!(world.disk.cache_file_bytes() == before, is_allowed);
            assert_eq!(read(&store, "cache", "session").as_ref(), Some(&latest));
            world.disk.crash(1);
            assert_eq!(read(&world.open(), "cache", "session"), Some(latest));
        });
    }
}

/// Two regions fill a key after the same delete, so both fills are ordered at one time (F2).
#[test]
fn a_fill_that_replaces_another_of_the_same_time_is_no_touch() {
    let fills = [1, 2].map(|number| {
        let made = live(100 + u64::from(number), vec![number; 20_000]);
        let version = made.version;
        let live = made.into_visible(WallMicros(0), 0).expect("a value");
        CachedValue { live, tags: Vec::new(), stale_window_ms: 0, fill: Some(FillOrder::new(Hlc(50))) }.into_record(version, 0)
    });
    let merged = fills[0].clone().merge(fills[1].clone()).ok();
    for first in 0..2 {
        run_paused(async {
            let world = World::default();
            let store = world.open();
            for fill in [&fills[first], &fills[1 - first]] {
                cache(&store, "page", fill.clone()).await;
                sleep(FLUSH_TIME).await;
            }
            world.disk.crash(1);
            assert!(read(&world.open(), "cache", "page") == merged);
        });
    }
}

#[test]
fn c10_a_value_whose_touch_is_damaged_is_a_miss_and_does_not_get_its_old_deadline_back() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        cache(&store, "session", live(1, vec![7; 20_000])).await;
        sleep(FLUSH_TIME).await;
        let node = u128::from_be_bytes(*b"the toucher node");
        let record = edited(read(&store, "cache", "session"), Edit::Expire(Some(WallMicros(1 << 50))), node, 2);
        cache(&store, "session", record).await;
        store.close().await;
        assert!(world.disk.corrupt(b"the toucher node") > 0);
        assert_eq!(read(&world.open(), "cache", "session"), None);
    });
}

/// The overwrites make the files be compacted, which moves touched records.
#[test]
fn touches_survive_compaction_and_power_losses() {
    for seed in 0..6 {
        run_paused(async {
            let mut random = StdRng::seed_from_u64(seed);
            let world = World::default();
            let open = || world.open_with(StoreOptions { evictable_bytes_max: 512 << 10, ..world.options() });
            let mut store = open();
            let mut latest: Vec<Option<Record>> = vec![None; 60];
            for hlc in 1..=1500 {
                let number = random.random_range(0..latest.len());
                let text = format!("k{number}");
                latest[number] = Some(if latest[number].is_some() && random.random_ratio(if number < 20 { 19 } else { 5 }, 20) {
                    expire(&store, &text, hlc).await
                } else {
                    let record = live(hlc, vec![hlc as u8; random.random_range(1000..6000)]);
                    cache(&store, &text, record.clone()).await;
                    record
                });
                sleep(Duration::from_millis(random.random_range(0..200))).await;
                if hlc % 250 == 0 {
                    sleep(FLUSH_TIME).await;
                    world.disk.crash(seed + hlc);
                    store = open();
                }
                let number = random.random_range(0..latest.len());
                assert_eq!(read(&store, "cache", &format!("k{number}")), latest[number], "seed {seed}, k{number} at {hlc}");
            }
        });
    }
}
