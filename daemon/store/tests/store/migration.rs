//! Keys that move between the tables and the cache: after an upgrade, and when a namespace changes its kind.

use std::time::Duration;

use isochrone_ident::Kind;
use isochrone_replica::Record;
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Placed, Store, StoreOptions, WriteSet};
use tokio::time::sleep;

use crate::support::{World, cache, live, ns, placed, put, put_in_memory, read, run_paused};

const KEYS: u64 = 2_500;

fn value(number: u64) -> Record {
    live(1, format!("the value of {number}"))
}

/// Fills the tables as a daemon does before `upgrade finish`.
async fn store_of_the_previous_format() -> World {
    let world = World::default();
    let store = world.open();
    store.allow_cache_files(false);
    assert!(put_in_memory(&store, "k0", value(0)).is_err());
    let entries = (0..KEYS).map(|number| placed("cache", &format!("k{number}"), value(number)));
    store.commit(WriteSet::of(entries.collect())).await.expect("commits");
    store.commit(put("durable", 1, "v")).await.expect("commits");
    sleep(Duration::from_secs(10)).await;
    store.close().await;
    assert_eq!(world.disk.cache_file_bytes(), 0, "the previous release can still open it");
    world
}

fn assert_whole(store: &Store) {
    assert!((0..KEYS).all(|number| read(store, "cache", &format!("k{number}")) == Some(value(number))));
    assert_eq!(read(store, "data", "durable"), Some(live(1, "v")));
    let listed = store.list(&ns("cache"), Kind::Value, b"", None, 2 * KEYS as usize, &|_| true).expect("lists");
    assert_eq!([listed.items.len() as u64, store.stats().evictable_keys], [KEYS; 2]);
}

#[test]
fn a_migration_loses_nothing_wherever_the_power_fails() {
    run_paused(async {
        let before = store_of_the_previous_format().await;
        for operations in 1.. {
            let world = World { disk: before.disk.after_power_loss(0), ..World::default() };
            let store = world.open();
            world.disk.power_off_after(operations);
            store.allow_cache_files(true);
            let _ = store.sync().await;
            sleep(Duration::from_millis(100)).await;
            let was_interrupted = world.disk.is_off();
            world.disk.crash(operations);
            let store = world.open();
            assert_whole(&store);
            store.allow_cache_files(true);
            store.sync().await.expect("syncs");
            sleep(Duration::from_millis(100)).await;
            assert_whole(&store);
            assert!((0..KEYS).all(|number| put_in_memory(&store, &format!("k{number}"), value(number)).is_ok()), "none is in the tables");
            if !was_interrupted {
                assert!(operations > 10);
                break;
            }
        }
    });
}

#[test]
fn rows_for_which_the_index_has_no_memory_stay_readable_in_the_tables() {
    run_paused(async {
        let world = store_of_the_previous_format().await;
        let store = world.open_with(StoreOptions { memory_bytes_max: 300 << 10, ..world.options() });
        store.allow_cache_files(true);
        store.sync().await.expect("syncs");
        sleep(Duration::from_secs(10)).await;
        assert_whole(&store);
        let in_tables = (0..KEYS).find(|number| put_in_memory(&store, &format!("k{number}"), value(*number)).is_err());
        let text = format!("k{}", in_tables.expect("some rows stay"));
        cache(&store, &text, live(2, "new")).await;
        assert_eq!((read(&store, "cache", &text), store.stats().evictable_keys), (Some(live(2, "new")), KEYS));
    });
}

#[test]
fn a_key_follows_its_namespace_from_evictable_to_durable_and_back() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { evictable_bytes_max: 16 << 10, ..world.options() });
        let durably = |text, hlc| WriteSet::of(vec![Placed { evictable: false, ..placed("cache", text, live(hlc, "v")) }]);
        cache(&store, "stays", live(1, "v")).await;
        cache(&store, "returns", live(1, "v")).await;
        store.commit(durably("stays", 2)).await.expect("commits");
        store.commit(durably("returns", 2)).await.expect("commits");
        assert_eq!((store.stats().keys, store.stats().evictable_keys), (2, 0));
        cache(&store, "other", live(3, "v")).await;
        assert!(put_in_memory(&store, "returns", live(3, "v")).is_err(), "its row would return after an eviction");
        cache(&store, "returns", live(3, "v")).await;
        assert_eq!(read(&store, "cache", "returns"), Some(live(3, "v")));
        for number in 0..100 {
            cache(&store, &format!("k{number}"), live(4, vec![0; 1000])).await;
            read(&store, "cache", &format!("k{number}"));
        }
        assert_eq!((read(&store, "cache", "returns"), read(&store, "cache", "stays")), (None, Some(live(2, "v"))));
    });
}
