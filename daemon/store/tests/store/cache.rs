//! E11: what a full cache keeps.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{Hlc, Kind, Slot, WallMicros};
use isochrone_replica::{Live, Record};
use isochrone_store::internal::{CachePolicy, ReplicaStore};
use isochrone_store::{Placed, Store, StoreOptions, WriteError, WriteSet};
use tokio::time::sleep;

use crate::support::{World, cache, key, live, ns, placed, put_in_memory, read, relaxed, run_paused, slot_of, version};

const SECOND: u64 = 1_000_000;

/// Has a budget for about 250 values of 1,000 bytes.
fn open(world: &World, memory_bytes_max: u64) -> Store {
    world.open_with(StoreOptions { evictable_bytes_max: 256 << 10, memory_bytes_max, ..world.options() })
}

fn value(hlc: u64) -> Record {
    live(hlc, vec![hlc as u8; 1000])
}

fn expiring(hlc: u64, second: u64) -> Record {
    Record::live(version(hlc), Live { value: vec![0; 1000].into(), content_type: None, expires_at: Some(WallMicros(second * SECOND)) })
}

/// Does not count as a use.
fn has(store: &Store, text: &str) -> bool {
    store.contains(slot_of(text.as_bytes()), &ns("cache"), Kind::Value, &key(text))
}

#[test]
fn e11_keys_that_are_read_survive_turnovers_whether_they_are_in_memory_or_on_disk() {
    for (memory_bytes_max, pause) in [(16 << 20, Duration::ZERO), (16 << 20, Duration::from_secs(2)), (256 << 10, Duration::ZERO)] {
        run_paused(async {
            let store = open(&World::default(), memory_bytes_max);
            for number in 0..20 {
                cache(&store, &format!("hot-{number}"), value(1)).await;
                cache(&store, &format!("peeked-{number}"), value(1)).await;
            }
            for turn in 0..100 {
                sleep(pause).await;
                for number in 0..20 {
                    assert_eq!(read(&store, "cache", &format!("hot-{number}")), Some(value(1)), "turn {turn}");
                    let peeked = format!("peeked-{number}");
                    store.peek(slot_of(peeked.as_bytes()), &ns("cache"), Kind::Value, peeked.as_bytes()).expect("reads");
                    // Keys that are read once pass through the main queue, so the hot keys must earn their place again and again.
                    let other = format!("other-{turn}-{number}");
                    cache(&store, &other, value(1)).await;
                    assert!(read(&store, "cache", &other).is_some());
                }
                assert!(store.stats().evictable_bytes <= 256 << 10);
            }
            assert!(!has(&store, "peeked-0") && store.stats().evicted > 1_700);
        });
    }
}

#[test]
fn e11_large_values_that_are_never_read_do_not_evict_small_ones_in_use() {
    run_paused(async {
        let store = World::default().open_with(StoreOptions { evictable_bytes_max: 4 << 20, ..World::default().options() });
        for turn in 0..30 {
            let mut missed = 0;
            for text in (0..2000).map(|number| format!("small-{number}")) {
                if read(&store, "cache", &text).is_none() {
                    missed += 1;
                    cache(&store, &text, live(1, vec![0; 50])).await;
                }
            }
            assert!(turn == 0 || missed == 0, "{missed} misses in turn {turn}");
            for number in 0..10 {
                cache(&store, &format!("large-{turn}-{number}"), live(1, vec![0; 60_000])).await;
            }
        }
        assert!(store.stats().evicted > 200);
    });
}

#[test]
fn e11_expired_entries_are_evicted_first_and_reported_once_the_skew_has_passed() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, 16 << 20);
        let reported = Arc::new(Mutex::new(Vec::new()));
        let list = Arc::clone(&reported);
        store.observe_expiries(
            5_000,
            Arc::new(move |keys| list.lock().expect("not poisoned").extend(keys.iter().map(|one| one.key.to_string()))),
        );
        for number in 0..100 {
            cache(&store, &format!("old-{number}"), value(1)).await;
        }
        for number in 0..40 {
            cache(&store, &format!("expired-{number}"), expiring(1, 10)).await;
            cache(&store, &format!("recent-{number}"), expiring(1, 18)).await;
            cache(&store, &format!("extended-{number}"), expiring(1, 10)).await;
            cache(&store, &format!("extended-{number}"), expiring(2, 100)).await;
            assert!(read(&store, "cache", &format!("expired-{number}")).is_some());
        }
        world.wall.store(20 * SECOND, Ordering::Relaxed);
        let mut number = 0;
        while store.stats().evicted < 40 {
            number += 1;
            cache(&store, &format!("new-{number}"), value(1)).await;
        }
        assert!((0..100).all(|number| has(&store, &format!("old-{number}"))));
        assert!((0..40).all(|number| has(&store, &format!("recent-{number}")) && has(&store, &format!("extended-{number}"))));
        let reported = reported.lock().expect("not poisoned");
        assert!(reported.len() == 40 && reported.iter().all(|key| key.starts_with("expired-")), "{reported:?}");
    });
}

#[test]
fn h5_keys_are_evicted_when_they_no_longer_fit_in_memory() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 256 << 10, ..world.options() });
        for number in 0..5_000 {
            cache(&store, &format!("k{number}"), live(1, "v")).await;
            assert!(store.stats().memory_bytes <= store.memory_bytes_max() + 1_000, "{:?}", store.stats());
        }
        assert!(store.stats().evictable_keys > 1_000 && store.stats().evicted > 0 && has(&store, "k4999"), "{:?}", store.stats());
    });
}

#[test]
fn a_lowered_budget_applies_at_the_start() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        for number in 0..1_000 {
            cache(&store, &format!("k{number}"), value(1)).await;
        }
        store.close().await;
        let store = open(&world, 16 << 20);
        // The last eighth waits for the first commit, which can log evictions.
        assert!(store.stats().evictable_bytes <= 288 << 10, "{:?}", store.stats());
        store.sync().await.expect("syncs");
        assert!((200 << 10..=256 << 10).contains(&store.stats().evictable_bytes) && has(&store, "k999"), "{:?}", store.stats());
        sleep(Duration::from_secs(1)).await;
        assert!(world.disk.cache_file_bytes() < 512 << 10);
    });
}

#[test]
fn e7_a_sweep_sees_only_the_entries_that_it_may_drop() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        let slot = Slot::of_hash(1);
        let records =
            [("deleted", Record::tombstone(version(9))), ("early", value(3)), ("expired", expiring(9, 10)), ("fine", expiring(9, 30))];
        let entries = records.map(|(text, record)| Placed { slot, ..placed("cache", text, record) });
        store.commit(WriteSet::of(entries.into())).await.expect("commits");
        world.wall.store(20 * SECOND, Ordering::Relaxed);
        let swept = |through: u64| {
            let mut keys = Vec::new();
            let mut after = None;
            loop {
                let page = store.scan_for_sweep(slot, after.as_ref(), 1, &|_| Hlc(through)).expect("scans");
                keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
                after = page.next;
                if after.is_none() {
                    return keys;
                }
            }
        };
        // The cache collects its tombstones itself.
        assert_eq!(swept(0), ["expired"]);
        assert_eq!(swept(3), ["early", "expired"]);
        assert_eq!(swept(u64::MAX), ["early", "expired", "fine"]);
    });
}

#[test]
fn e11_keys_without_a_deadline_can_be_pinned_until_they_fill_the_cache() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, 16 << 20);
        cache(&store, "earlier", value(1)).await;
        store.set_cache_policies(vec![(ns("cache"), CachePolicy { evicts_only_expiring: true, is_memory_only: false })]);
        cache(&store, "persisted", expiring(1, 100)).await;
        cache(&store, "persisted", value(2)).await;
        cache(&store, "given a deadline", value(1)).await;
        cache(&store, "given a deadline", expiring(2, 100)).await;
        let mut pinned = 0;
        while store.commit(relaxed(&format!("pinned-{pinned}"), value(1))).await.is_ok() {
            for number in 0..10 {
                cache(&store, &format!("entry-{pinned}-{number}"), expiring(1, 100)).await;
                assert!(read(&store, "cache", &format!("entry-{pinned}-{number}")).is_some());
            }
            pinned += 1;
        }
        assert!((200..230).contains(&pinned) && !has(&store, "given a deadline"), "{pinned}");
        assert!(put_in_memory(&store, "more", value(1)).is_err());
        assert_matches!(store.commit(relaxed("more", value(1))).await, Err(WriteError::Full(_)));
        cache(&store, "with a deadline", expiring(1, 100)).await;
        cache(&store, "pinned-0", Record::tombstone(version(2))).await;
        store.close().await;

        let store = world.open_with(StoreOptions { evictable_bytes_max: 64 << 10, ..world.options() });
        store.sync().await.expect("syncs");
        assert!(has(&store, "earlier") && has(&store, "persisted") && (1..pinned).all(|number| has(&store, &format!("pinned-{number}"))));
        store.set_cache_policies(Vec::new());
        store.sync().await.expect("syncs");
        assert!(store.stats().evictable_bytes <= 64 << 10);
    });
}

#[test]
fn e11_a_memory_only_namespace_writes_no_value_and_pushes_out_no_other() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 1 << 20, ..world.options() });
        let in_other = |number: u32| Placed { ns: ns("other"), ..placed("cache", &format!("k{number}"), value(1)) };
        store.commit(WriteSet::of((0..100).map(in_other).collect())).await.expect("commits");
        store.set_cache_policies(vec![(ns("cache"), CachePolicy { evicts_only_expiring: false, is_memory_only: true })]);
        let secret = || live(1, "not for the disk ".repeat(60));
        for number in 0..1_000 {
            cache(&store, &format!("k{number}"), secret()).await;
            assert!(store.stats().memory_bytes <= store.memory_bytes_max());
        }
        store.commit(WriteSet::of(vec![placed("cache", "committed", secret())])).await.expect("commits");
        sleep(Duration::from_secs(10)).await;
        assert!(store.stats().evicted > 500 && has(&store, "k999") && has(&store, "committed"));
        store.close().await;
        assert_eq!(world.disk.corrupt(b"not for the disk"), 0);
        let store = world.open();
        assert!(!has(&store, "k999") && (0..100).all(|number| read(&store, "other", &format!("k{number}")).is_some()));
    });
}

#[test]
fn only_a_value_without_a_content_type_is_reported_as_an_empty_one() {
    run_paused(async {
        let store = open(&World::default(), 16 << 20);
        let empty_value = || store.empty_value(slot_of(b"key"), &ns("cache"), b"key");
        let typed = |hlc| Record::live(version(hlc), Live { value: "*0".into(), content_type: Some("a/set".into()), expires_at: None });
        for (hlc, later) in [(1, typed(2)), (3, Record::tombstone(version(4)))] {
            cache(&store, "key", expiring(hlc, 4_000_000_000)).await;
            sleep(Duration::from_secs(5)).await;
            let expires_at = Some(WallMicros(4_000_000_000 * SECOND));
            assert_eq!(empty_value(), Some(Record::live(version(hlc), Live { value: "".into(), content_type: None, expires_at })));
            // A synced commit writes the record straight to a file.
            let entries = vec![placed("cache", "key", later)];
            store.commit(WriteSet { entries, ..WriteSet::default() }).await.expect("commits");
            assert_eq!(empty_value(), None);
        }
    });
}
