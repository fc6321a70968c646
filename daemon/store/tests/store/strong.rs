//! Tests of the strong store without power loss.

use std::assert_matches;
use std::time::Duration;

use crate::strong_support::{ME, World, ballot, keys, live, name, promise, run, slot, slot_of, slot_state, tombstone};
use isochrone_ident::{NodeId, StoreId, WallMicros};
use isochrone_quorum::{KeyName, Member, Row, View, WriteSequence};
use isochrone_store::{Driver, Medium, OpenError, StrongOptions, StrongStore};

/// Waits, in virtual time, until all writes are checkpointed.
async fn settled() {
    tokio::time::sleep(Duration::from_secs(20)).await;
}

fn put(text: &str, counter: u64) -> Row {
    Row::Key(slot_of(text), name(text), live(counter, text.to_owned(), None))
}

#[test]
fn q3_a_write_is_visible_once_it_is_reported_as_synced() {
    run(async {
        let world = World::default();
        let store = world.open();
        assert!(store.is_new());
        store.write(WriteSequence(1), vec![Row::Slot(slot(3), slot_state(4, 9)), put("a", 1)]);
        store.write(WriteSequence(2), vec![put("b", 2)]);
        assert_eq!((world.reported(), store.key(slot_of("a"), &name("a"))), (WriteSequence(0), None));
        world.synced(2).await;
        assert_eq!(store.slot(slot(3)), Some(slot_state(4, 9)));
        assert_eq!(store.key(slot_of("b"), &name("b")), Some(live(2, "b", None)));
        assert_eq!(store.slots_held(), vec![(slot(3), slot_state(4, 9))]);
        assert_eq!(*world.reported.lock().expect("not poisoned"), vec![WriteSequence(2)], "one group, reported once");
    });
}

#[test]
fn q3_nothing_is_reported_before_its_sync_completes() {
    run(async {
        let world = World::default();
        let driver = Driver::Task { sync_latency: Duration::from_millis(5) };
        let store = world.open_with(StrongOptions { driver, ..world.options() });
        store.write(WriteSequence(1), vec![put("a", 1)]);
        tokio::time::sleep(Duration::from_millis(4)).await;
        assert_eq!(world.reported(), WriteSequence(0));
        store.write(WriteSequence(2), vec![put("b", 1)]);
        store.write(WriteSequence(3), vec![put("c", 1)]);
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(world.reported(), WriteSequence(1));
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(*world.reported.lock().expect("not poisoned"), vec![WriteSequence(1), WriteSequence(3)], "what waited shared a sync");
    });
}

#[test]
fn synced_rows_survive_reopening() {
    run(async {
        let world = World::default();
        let store = world.open();
        let rows = vec![Row::Slot(slot(3), slot_state(4, 9)), put("a", 1), Row::Key(slot_of("p"), name("p"), promise(7))];
        store.write(WriteSequence(1), rows);
        store.close().await;
        assert_eq!(world.reported(), WriteSequence(1), "closing commits what waits");
        let store = world.open();
        assert!(!store.is_new());
        assert_eq!(store.slot(slot(3)), Some(slot_state(4, 9)));
        assert_eq!(store.key(slot_of("a"), &name("a")), Some(live(1, "a", None)));
        assert_eq!(store.key(slot_of("p"), &name("p")), Some(promise(7)));
        assert_eq!((store.stats().keys, store.stats().dead), (2, 1));
    });
}

#[test]
fn a_large_segment_is_checkpointed_later_than_a_small_one() {
    run(async {
        let world = World::default();
        let store = world.open_with(StrongOptions { memory_bytes_max: 64 << 20, ..world.options() });
        store.write(WriteSequence(1), vec![put("few", 1)]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(store.stats().keys, 1);
        let large = |text: &str| Row::Key(slot_of(text), name(text), live(1, vec![1; 1 << 20], None));
        store.write(WriteSequence(2), ["a", "b", "c", "d"].map(large).to_vec());
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(store.stats().keys, 1);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(store.stats().keys, 5);
    });
}

/// redb can leave a commit's pages for readers to flush, which would make them wait for the disk behind writers.
#[test]
fn after_a_crash_readers_write_nothing() {
    run(async {
        let world = World::default();
        let all = || (0..2000).map(|number| format!("k{number}"));
        let state = |counter| live(counter, vec![1; 4000], None);
        for counter in [1, 2] {
            let store = world.open();
            for (key, sequence) in all().zip(counter * 10_000..) {
                store.write(WriteSequence(sequence), vec![Row::Key(slot_of(&key), name(&key), state(counter))]);
                world.synced(sequence).await;
            }
            world.disk.crash(counter);
        }
        let store = world.open();
        world.disk.power_off_after(1);
        assert!(all().all(|key| store.key(slot_of(&key), &name(&key)) == Some(state(2))));
        assert!(!world.disk.is_off(), "a read has written to the disk");
    });
}

#[test]
fn q15_the_store_of_another_member_is_refused() {
    run(async {
        let world = World::default();
        world.open().close().await;
        for other in [Member { node: NodeId(9), ..ME }, Member { store: StoreId(9), ..ME }] {
            let refused = StrongStore::open(Medium::Simulated(world.disk.clone()), other, world.options());
            assert_matches!(refused.map(drop), Err(OpenError::Foreign { .. }));
        }
        world.open();
    });
}

#[test]
fn q3_nothing_is_reported_after_a_failed_sync() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(1), vec![put("a", 1)]);
        world.synced(1).await;
        world.disk.fail_syncs(1);
        store.write(WriteSequence(2), vec![put("b", 1)]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        store.write(WriteSequence(3), vec![put("c", 1)]);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(world.reported(), WriteSequence(1));
        assert!(store.is_failed() && !store.has_room() && !store.has_room_to_free());
        let fatal = world.fatal.lock().expect("not poisoned").clone();
        assert_eq!(fatal.len(), 1);
        assert!(fatal[0].contains("failed to sync") && fatal[0].contains("Replace this member"), "{fatal:?}");
    });
}

#[test]
fn e11_a_full_disk_rejects_values_and_goes_on_with_small_rows_after_a_crash() {
    run(async {
        let mut world = World::default();
        let mut store = world.open();
        store.write(WriteSequence(1), vec![put("a", 1)]);
        world.synced(1).await;
        world.disk.set_capacity(Some(world.disk.used_bytes()));
        let mut sequence = 1;
        while store.has_room() {
            sequence += 1;
            let key = sequence.to_string();
            store.write(WriteSequence(sequence), vec![Row::Key(slot_of(&key), name(&key), live(1, vec![7; 20_000], None))]);
            world.synced(sequence).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        world.disk.crash(1);
        drop(store);
        world.reported = std::sync::Arc::default();
        store = world.open();
        for sequence in 1..2000 {
            assert!(store.has_room_to_free(), "after {sequence} writes");
            store.write(WriteSequence(sequence), vec![put("a", sequence)]);
            world.synced(sequence).await;
        }
        assert!(store.key(slot_of("2"), &name("2")).is_some());
    });
}

#[test]
fn a_used_up_reserve_loses_nothing_and_reads_continue() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(1), vec![put("a", 1)]);
        world.synced(1).await;
        world.disk.set_capacity(Some(0));
        let large = |text: &str| Row::Key(slot_of(text), name(text), live(2, vec![7; 3_000_000], None));
        store.write(WriteSequence(2), vec![large("b")]);
        tokio::time::sleep(Duration::from_millis(100)).await;
        store.write(WriteSequence(3), vec![large("c"), put("a", 3)]);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(store.stats().is_full && !store.has_room() && !store.has_room_to_free() && !store.is_failed());
        assert_eq!(store.stats().queue_rows, 3);
        assert_eq!((world.reported(), store.key(slot_of("a"), &name("a"))), (WriteSequence(1), Some(live(1, "a", None))));
        world.disk.set_capacity(None);
        world.synced(3).await;
        assert_eq!(store.key(slot_of("a"), &name("a")), Some(live(3, "a", None)));
        assert_eq!(store.key(slot_of("b"), &name("b")), Some(live(2, vec![7; 3_000_000], None)));
        assert!(store.has_room() && !store.stats().is_full && store.stats().queue_rows == 0);
        assert!(world.fatal.lock().expect("not poisoned").is_empty());
    });
}

#[test]
fn a_full_disk_does_not_keep_a_store_from_closing() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(1), vec![put("a", 1)]);
        world.synced(1).await;
        world.disk.set_capacity(Some(0));
        store.write(WriteSequence(2), vec![Row::Key(slot_of("b"), name("b"), live(2, vec![7; 3_000_000], None))]);
        tokio::time::sleep(Duration::from_millis(100)).await;
        store.close().await;
        assert_eq!(world.reported(), WriteSequence(1));
        world.disk.set_capacity(None);
        assert!(world.open().key(slot_of("a"), &name("a")).is_some());
    });
}

#[test]
fn a_full_budget_refuses_values_and_lets_erasures_through() {
    run(async {
        let world = World::default();
        let store = world.open_with(StrongOptions { disk_bytes_max: 10_000, ..world.options() });
        let dead = Row::Key(slot_of("t"), name("t"), tombstone(5));
        store.write(WriteSequence(1), vec![Row::Key(slot_of("a"), name("a"), live(1, vec![1; 10_000], None)), dead]);
        world.synced(1).await;
        assert!(!store.has_room() && store.has_room_to_free() && !store.stats().is_full);
        store.write(WriteSequence(2), vec![Row::Erase(slot_of("t"), name("t")), Row::Wipe(slot_of("a"))]);
        world.synced(2).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(store.has_room());
    });
}

#[test]
fn the_queue_has_bounds_in_rows_and_in_bytes() {
    run(async {
        let world = World::default();
        let store = world.open_with(StrongOptions { queue_rows_max: 2, queue_bytes_max: 100_000, ..world.options() });
        store.write(WriteSequence(1), vec![put("a", 1)]);
        assert!(store.has_room());
        store.write(WriteSequence(2), vec![put("b", 1)]);
        assert!(!store.has_room() && !store.has_room_to_free());
        world.synced(2).await;
        assert!(store.has_room());
        store.write(WriteSequence(3), vec![Row::Key(slot_of("c"), name("c"), live(1, vec![0; 100_000], None))]);
        assert!(!store.has_room());
        world.synced(3).await;
        assert_eq!((store.stats().queue_rows, store.stats().queue_bytes), (0, 0));
    });
}

#[test]
fn q15_an_unreadable_row_is_never_mistaken_for_an_absent_one() {
    let damaged = |read: fn(&StrongStore)| {
        run(async {
            let world = World::default();
            let store = world.open();
            store.write(WriteSequence(1), vec![Row::Key(slot_of("a"), name("a"), live(1, "a long value to be found", None)), put("b", 1)]);
            store.close().await;
            assert!(world.disk.corrupt(b"a long value to be found") > 0);
            let store = world.open();
            assert!(!store.is_failed());
            assert_eq!(store.key(slot_of("b"), &name("b")), Some(live(1, "b", None)));
            read(&store);
            assert!(store.is_failed(), "the failure is visible after the read");
            store.write(WriteSequence(2), vec![put("c", 1)]);
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(world.reported(), WriteSequence(1), "nothing more is reported as synced");
            let fatal = world.fatal.lock().expect("not poisoned").clone();
            assert!(fatal.len() == 1 && fatal[0].contains("data/a in slot") && fatal[0].contains("Replace this member"), "{fatal:?}");
        });
    };
    damaged(|store| assert_eq!(store.key(slot_of("a"), &name("a")), None));
    damaged(|store| assert_eq!(keys(store, slot_of("a"), None, 10), Vec::new()));
    damaged(|store| drop(store.list(&name("a").namespace, b"", None, 10, &|_| true).expect_err("it can't be listed")));
}

#[test]
fn overwriting_a_corrupt_row_fails_the_store() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(1), vec![Row::Key(slot_of("a"), name("a"), live(1, "a long value to be found", None))]);
        store.close().await;
        assert!(world.disk.corrupt(b"a long value to be found") > 0);
        let store = world.open();
        store.write(WriteSequence(2), vec![put("a", 2)]);
        settled().await;
        assert!(store.is_failed());
        store.write(WriteSequence(3), vec![put("a", 3)]);
        settled().await;
        assert_eq!(world.reported(), WriteSequence(2));
    });
}

#[test]
fn q3_a_damaged_acknowledged_frame_prevents_opening() {
    run(async {
        for (text, is_detected) in [("the first long value", true), ("the last long value", false)] {
            let world = World::default();
            let store = world.open();
            store.write(WriteSequence(1), vec![Row::Key(slot_of("a"), name("a"), live(1, "the first long value", None))]);
            world.synced(1).await;
            store.write(WriteSequence(2), vec![Row::Key(slot_of("b"), name("b"), live(1, "the last long value", None))]);
            world.synced(2).await;
            let disk = world.disk.after_power_loss(1);
            assert_eq!(disk.corrupt(text.as_bytes()), 1);
            let opened = StrongStore::open(Medium::Simulated(disk), ME, world.options());
            assert_eq!(matches!(opened.as_ref().map(drop), Err(OpenError::Corrupt { .. })), is_detected, "{text}");
        }
    });
}

#[test]
fn a_group_too_large_for_the_wal_is_checkpointed_directly() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(1), vec![put("a", 1)]);
        store.write(WriteSequence(2), vec![Row::Key(slot_of("b"), name("b"), live(1, vec![7; 17 << 20], None))]);
        store.write(WriteSequence(3), vec![put("c", 1)]);
        world.synced(3).await;
        let disk = world.disk.after_power_loss(1);
        drop(store);
        let store = StrongStore::open(Medium::Simulated(disk), ME, world.options()).expect("opens");
        assert_eq!(store.key(slot_of("b"), &name("b")), Some(live(1, vec![7; 17 << 20], None)));
        assert!(store.key(slot_of("a"), &name("a")).is_some() && store.key(slot_of("c"), &name("c")).is_some());
    });
}

#[test]
fn the_wal_continues_in_its_other_half_during_a_checkpoint() {
    run(async {
        let world = World::default();
        let store = world.open();
        for round in 1..=120 {
            let text = format!("k{}", round % 7);
            store.write(WriteSequence(round), vec![Row::Key(slot_of(&text), name(&text), live(round, vec![1; 400_000], None))]);
            world.synced(round).await;
        }
        let disk = world.disk.after_power_loss(1);
        let store = StrongStore::open(Medium::Simulated(disk), ME, world.options()).expect("opens");
        for round in 114..=120 {
            let text = format!("k{}", round % 7);
            assert_eq!(store.key(slot_of(&text), &name(&text)), Some(live(round, vec![1; 400_000], None)));
        }
    });
}

fn names(keys: &[(KeyName, isochrone_quorum::KeyState)]) -> Vec<String> {
    keys.iter().map(|(name, _)| name.key.to_string()).collect()
}

#[test]
fn keys_of_a_slot_come_in_order_page_by_page() {
    run(async {
        let world = World::default();
        let store = world.open();
        let texts = ["k1", "k2", "k3", "k4", "k5"];
        let in_slot = |text: &str, slot| Row::Key(slot, name(text), live(1, text.to_owned(), None));
        store.write(
            WriteSequence(1),
            texts.iter().map(|text| in_slot(text, slot(3))).chain([in_slot("k0", slot(2)), in_slot("k6", slot(4))]).collect(),
        );
        world.synced(1).await;
        assert_eq!(names(&keys(&store, slot(3), None, 2)), ["k1", "k2"]);
        assert_eq!(names(&keys(&store, slot(3), Some(&name("k2")), 2)), ["k3", "k4"]);
        assert_eq!(names(&keys(&store, slot(3), Some(&name("k4")), 2)), ["k5"]);
        assert_eq!(names(&keys(&store, slot(3), Some(&name("k5")), 2)), [""; 0]);
    });
}

#[test]
fn q14h_a_wiped_slot_is_empty_at_once_and_its_rows_are_deleted_in_batches() {
    run(async {
        let world = World::default();
        let driver = Driver::Task { sync_latency: Duration::from_millis(5) };
        let store = world.open_with(StrongOptions { driver, ..world.options() });
        let many: Vec<Row> = (0..2000).map(|n| Row::Key(slot(3), name(&format!("k{n}")), tombstone(n + 1))).collect();
        store.write(WriteSequence(1), many);
        world.synced(1).await;
        settled().await;
        assert_eq!(store.slot_totals(slot(3)).dead, 2000);
        let back = Row::Key(slot(3), name("k7"), live(1, "back", Some(50)));
        store.write(WriteSequence(2), vec![Row::Wipe(slot(3)), back]);
        world.synced(2).await;
        assert_eq!(names(&keys(&store, slot(3), None, 10)), ["k7"]);
        assert_eq!(store.key(slot(3), &name("k8")), None);
        let listed = store.list(&name("k7").namespace, b"", None, 5000, &|_| true).expect("lists");
        assert_eq!(listed.items.len(), 1);
        while store.slot_totals(slot(3)).keys > 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(store.stats().stale_keys > 500, "one transaction sweeps a bounded number");
        assert_eq!((store.stats().keys, store.dead(slot(3), None, 10)), (1, Ok(Vec::new())));
        settled().await;
        assert_eq!((store.stats().stale_keys, store.stats().stale_bytes), (0, 0));
        assert_eq!(store.key(slot(3), &name("k7")), Some(live(1, "back", Some(50))));
        assert_eq!(store.expired(WallMicros(50), None, 10).expect("reads").len(), 1);
        assert_eq!(store.list(&name("k7").namespace, b"", None, 5000, &|_| true), Ok(listed));
    });
}

#[test]
fn rows_out_of_order_fail_the_store() {
    run(async {
        let world = World::default();
        let store = world.open();
        store.write(WriteSequence(2), vec![put("a", 1)]);
        store.write(WriteSequence(2), vec![put("b", 1)]);
        assert!(store.is_failed());
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(world.reported(), WriteSequence(0));
    });
}

#[test]
fn a_replaced_state_is_not_served_from_the_cache() {
    run(async {
        let world = World::default();
        let store = world.open();
        for round in 1..50 {
            store.write(WriteSequence(round), vec![Row::Key(slot(1), name("hot"), promise(round))]);
            world.synced(round).await;
            assert_eq!(store.key(slot(1), &name("hot")).map(|state| state.promised), Some(ballot(round)));
        }
        store.write(WriteSequence(50), vec![Row::Erase(slot(1), name("hot"))]);
        world.synced(50).await;
        assert_eq!(store.key(slot(1), &name("hot")), None);
        settled().await;
        assert_eq!((store.key(slot(1), &name("hot")), store.stats().keys), (None, 0));
    });
}

#[test]
fn pages_of_a_listing_have_every_key_once_while_many_await_a_checkpoint() {
    run(async {
        let world = World::default();
        let store = world.open();
        let text = |n: u32| format!("k{n:04}");
        store.write(WriteSequence(1), (0..1500).step_by(2).map(|n| put(&text(n), 1)).collect());
        world.synced(1).await;
        settled().await;
        let erased = (0..700).step_by(2).map(|n| Row::Erase(slot_of(&text(n)), name(&text(n))));
        store.write(WriteSequence(2), (701..1500).step_by(2).map(|n| put(&text(n), 1)).chain(erased).collect());
        world.synced(2).await;
        let (mut listed, mut after) = (Vec::new(), Some(name("a").key));
        while let Some(key) = after {
            let page = store.list(&name("k").namespace, b"k", Some(key.as_bytes()), 100, &|_| true).expect("lists");
            listed.extend(page.items.into_iter().map(|item| item.name));
            after = page.next;
        }
        assert_eq!(listed, (700..1500).map(|n| name(&text(n))).collect::<Vec<_>>());
    });
}

#[test]
fn b1_an_image_stays_as_it_was_and_does_not_keep_the_store_from_closing() {
    run(async {
        let world = World::default();
        let store = world.open();
        let row = |text, counter| Row::Key(slot(1), name(text), live(counter, "x", None));
        store.write(WriteSequence(1), vec![row("b", 1), row("c", 1), row("d", 1)]);
        settled().await;
        store.write(WriteSequence(2), vec![row("a", 2), row("b", 2), Row::Erase(slot(1), name("c")), row("e", 2)]);
        world.synced(2).await;
        let (image, then) = (store.image(), keys(&store, slot(1), None, 9));
        store.write(WriteSequence(3), vec![Row::Wipe(slot(1)), row("c", 3)]);
        settled().await;
        let mut found = Vec::new();
        let mut note = |name: &KeyName, state: &isochrone_quorum::KeyState| {
            found.push((name.clone(), state.clone()));
            true
        };
        image.walk(slot(1), &name("a"), &mut note).expect("read");
        assert_eq!((found.len(), found), (4, then));
        store.close().await;
        assert!(image.walk(slot(1), &name("a"), &mut |_, _| true).is_err());
    });
}
