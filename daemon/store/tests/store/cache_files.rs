//! E11: the cache's files under power losses, damage and a full disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{Kind, WallMicros};
use isochrone_replica::Record;
use isochrone_store::internal::ReplicatedCache;
use isochrone_store::internal::{ReplicaStore, cache_directory};
use isochrone_store::{Driver, Medium, Store, StoreOptions, WriteSet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::cache_replica::recover;
use crate::support::{World, cache, key, live, ns, placed, put, put_in_memory, read, relaxed, run, run_paused, slot_of, version};

const BUDGET_BYTES: u64 = 256 << 10;

fn options(world: &World) -> StoreOptions {
    StoreOptions { evictable_bytes_max: BUDGET_BYTES, memory_bytes_max: 256 << 10, ..world.options() }
}

/// Its contents depend on its key and its time.
fn value(text: &str, hlc: u64) -> Record {
    live(hlc, format!("<{text} at {hlc}>").repeat(1 + hlc as usize % 150))
}

fn durably(text: &str, record: Record) -> WriteSet {
    WriteSet::of(vec![placed("cache", text, record)])
}

/// For each key, the time before which no value may be read.
type Floors = BTreeMap<String, u64>;

/// Writes, deletes and drops keys until the power fails. Returns what was synced.
async fn churn(world: &World, store: &Store, random: &mut StdRng, hlc: &mut u64, mut synced: Floors) -> Floors {
    let mut latest = synced.clone();
    while !world.disk.is_off() {
        *hlc += 1;
        let text = format!("k{}", random.random_range(0..400_u32).pow(2) / 400);
        let record = if random.random_ratio(1, 10) { Record::tombstone(version(*hlc)) } else { value(&text, *hlc) };
        let is_written = match random.random_range(0..20) {
            0 => {
                let Ok(Some(held)) = store.peek(slot_of(text.as_bytes()), &ns("cache"), Kind::Value, text.as_bytes()) else { continue };
                store.forget(vec![(slot_of(text.as_bytes()), ns("cache"), Kind::Value, key(&text), held.version)]).await.is_ok()
            }
            1..4 => store.commit(relaxed(&text, record)).await.is_ok(),
            _ => put_in_memory(store, &text, record).is_ok(),
        };
        if is_written {
            latest.insert(text, *hlc);
        }
        sleep(Duration::from_millis(if random.random_ratio(1, 200) { 2500 } else { random.random_range(0..3) })).await;
        if random.random_ratio(1, 30) && store.sync().await.is_ok() {
            synced.clone_from(&latest);
        }
    }
    synced
}

#[test]
fn c10_after_a_power_loss_a_key_has_its_synced_value_or_a_later_one_or_none() {
    let seeds = isochrone_pins::seeds(8, 40);
    let mut survivors = 0;
    for seed in seeds.clone() {
        run_paused(async {
            let world = World::default();
            let mut random = StdRng::seed_from_u64(seed);
            let mut floors = Floors::new();
            let mut hlc = 0;
            for life in 0..4 {
                let store = world.open_with(StoreOptions { settle_interval: Duration::from_millis(300), ..options(&world) });
                for (text, floor) in &floors {
                    let Some(found) = read(&store, "cache", text) else { continue };
                    let at = found.version.hlc.0;
                    assert!(at >= *floor, "seed {seed}: {text} went back from {floor} to {at}");
                    assert!(found == value(text, at) || found == Record::tombstone(version(at)), "seed {seed}: {text} is torn");
                    survivors += 1;
                }
                world.disk.power_off_after(random.random_range(1..1500));
                floors = churn(&world, &store, &mut random, &mut hlc, floors).await;
                world.disk.crash(seed * 31 + life);
            }
        });
    }
    assert!(survivors > 250 * seeds.count(), "{survivors}");
}

/// The data fits in the budget, so nothing is evicted, and only compaction frees files.
#[test]
fn e11_compaction_bounds_the_files_and_loses_nothing_in_a_power_loss() {
    for seed in 0..20 {
        run_paused(async {
            let world = World::default();
            let mut random = StdRng::seed_from_u64(seed);
            let store = world.open_with(options(&world));
            let mut acknowledged = Floors::new();
            for hlc in 1.. {
                if hlc == 1_000 {
                    world.disk.power_off_after(random.random_range(1..200));
                }
                let text = format!("k{}", random.random_range(0..200));
                if store.commit(durably(&text, value(&text, hlc))).await.is_err() {
                    break;
                }
                acknowledged.insert(text, hlc);
                assert!(world.disk.cache_file_bytes() <= BUDGET_BYTES * 13 / 10 + (96 << 10), "{}", world.disk.cache_file_bytes());
            }
            assert_eq!(store.stats().evicted, 0);
            world.disk.crash(seed);
            let store = world.open_with(options(&world));
            for (text, hlc) in acknowledged {
                let found = read(&store, "cache", &text).unwrap_or_else(|| panic!("seed {seed}: {text} is lost"));
                assert!(found.version.hlc.0 >= hlc && found == value(&text, found.version.hlc.0), "seed {seed}: {text}");
            }
        });
    }
}

#[test]
fn c10_a_damaged_value_is_a_miss_and_a_loss_and_can_be_written_again() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        store.commit(durably("good", live(1, "a value that is fine"))).await.expect("commits");
        store.commit(durably("bad", live(7, "a value to be damaged"))).await.expect("commits");
        assert_eq!(world.disk.corrupt(b"a value to be damaged"), 1, "it is in a cache file, and not in the log or the tables");
        assert_eq!(read(&store, "cache", "bad"), None);
        assert!(store.unrecovered_loss().is_some());
        assert_eq!(store.list(&ns("cache"), Kind::Value, b"", None, 10, &|_| true).expect("lists").items.len(), 1);
        cache(&store, "bad", live(7, "sent by a peer")).await;
        assert_eq!(read(&store, "cache", "bad"), Some(live(7, "sent by a peer")));
        assert_eq!(read(&store, "cache", "good"), Some(live(1, "a value that is fine")));
    });
}

/// An invalidation that arrives meanwhile finds nothing to drop.
#[test]
fn c10_a_value_that_could_not_be_read_does_not_return_when_the_disk_recovers() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        store.commit(durably("k", live(1, "flips: a and back"))).await.expect("commits");
        assert_eq!(world.disk.corrupt(b"s: a an"), 1);
        assert_eq!(read(&store, "cache", "k"), None);
        store.close().await;
        assert_eq!(world.disk.corrupt(b"s: q an"), 1);
        assert_eq!(read(&world.open(), "cache", "k"), None);
    });
}

#[test]
fn a_committed_write_that_is_dropped_before_its_sync_leaves_the_store_idle() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        store.commit(WriteSet { log: false, ..relaxed("k", live(1, "v")) }).await.expect("commits");
        assert_eq!(store.forget(vec![(slot_of(b"k"), ns("cache"), Kind::Value, key("k"), version(1))]).await, Ok(1));
        // Virtual time passes only while the committer waits.
        sleep(Duration::from_secs(60)).await;
        assert_eq!(world.disk.cache_file_bytes(), 0);
    });
}

#[test]
fn c10_a_damaged_head_makes_a_clean_shutdown_count_as_a_crash() {
    for is_damaged in [false, true] {
        run_paused(async {
            let world = World::default();
            let store = world.open();
            recover(&store).await;
            store.commit(durably("first", live(1, "v"))).await.expect("commits");
            store.commit(durably("a key to be damaged", live(2, "v"))).await.expect("commits");
            store.close().await;
            assert!(!is_damaged || world.disk.corrupt(b"a key to be damaged") == 1);
            let store = world.open();
            assert_eq!(recover(&store).await, is_damaged);
            assert_eq!(read(&store, "cache", "a key to be damaged").is_none(), is_damaged);
            assert!(read(&store, "cache", "first").is_some());
        });
    }
}

#[test]
fn c10_a_shutdown_is_clean_again_after_a_crash_that_damaged_a_file() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        store.commit(durably("a key to be damaged", live(1, "v"))).await.expect("commits");
        world.disk.crash(1);
        assert_eq!(world.disk.corrupt(b"a key to be damaged"), 1);
        let store = world.open();
        assert!(recover(&store).await);
        store.close().await;
        assert!(!recover(&world.open()).await);
    });
}

#[test]
fn e11_a_full_disk_stops_no_reads_and_loses_no_dirty_value() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { full_retry: Duration::from_secs(1), ..world.options() });
        let all_are_read = |store: &Store, count| (0..count).all(|hlc| read(store, "cache", &format!("k{hlc}")) == Some(value("k", hlc)));
        for hlc in 0..200 {
            cache(&store, &format!("k{hlc}"), value("k", hlc)).await;
            if hlc == 100 {
                sleep(Duration::from_secs(3)).await;
            }
        }
        world.disk.set_capacity(Some(world.disk.used_bytes()));
        sleep(Duration::from_secs(10)).await;
        assert!(store.stats().unwritten_bytes > 0 && all_are_read(&store, 200));
        world.disk.set_capacity(None);
        sleep(Duration::from_secs(10)).await;
        world.disk.crash(1);
        assert!(all_are_read(&world.open(), 200));
    });
}

#[test]
fn real_files_survive_a_restart_and_deleting_them_loses_only_the_cache() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("data.redb");
    let options = StoreOptions::new(Driver::Thread, Arc::new(|| WallMicros(0)), Arc::new(|reason| panic!("{reason}")));
    let open = || Store::open(Medium::File(path.clone()), options.clone()).expect("opens");
    run(async {
        let store = open();
        store.commit(put("durable", 1, "v")).await.expect("commits");
        put_in_memory(&store, "k", live(1, "v")).expect("there is room");
        store.close().await;
        let store = open();
        assert_eq!(read(&store, "cache", "k"), Some(live(1, "v")));
        store.close().await;
        std::fs::remove_dir_all(cache_directory(&path)).expect("it exists");
        let store = open();
        assert_eq!((read(&store, "cache", "k"), read(&store, "data", "durable")), (None, Some(live(1, "v"))));
        store.commit(durably("k", live(2, "v"))).await.expect("commits");
        store.close().await;
        std::fs::remove_file(&path).expect("it exists");
        assert_eq!(read(&open(), "cache", "k"), None);
        assert_eq!(std::fs::read_dir(cache_directory(&path)).expect("it exists").count(), 0, "another store's files are deleted");
    });
}
