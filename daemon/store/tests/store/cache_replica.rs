//! The cache as one replica among several: its evictions (C2), the uses of other daemons (C9), and its tombstones (C11).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot, Version};
use isochrone_replica::internal::{evicted_through, remote_string};
use isochrone_store::internal::{CacheHost, ClusterConditions, EvictionForm, KeyRole, KeyTag, ReplicatedCache, UseReport};
use isochrone_store::{Changed, Store, StoreOptions};
use tokio::time::sleep;

use crate::support::{World, cache, live, ns, read, run_paused, slot_of, version};

const BUDGET_BYTES: u64 = 64 << 10;
/// Later than any write of these tests.
const FIRST_EVICTION: u64 = 1_000_000;
const ABSENT: NodeId = NodeId(9);

struct Replica {
    spilled_bytes_max: u64,
    clock: AtomicU64,
    partitioned_since: Option<Hlc>,
}

impl CacheHost for Replica {
    fn conditions(&self) -> Option<ClusterConditions> {
        Some(ClusterConditions {
            form: EvictionForm::Record,
            unreachable: vec![ABSENT],
            partitioned_since: self.partitioned_since,
            spilled_bytes_max: self.spilled_bytes_max,
            ..ClusterConditions::default()
        })
    }

    fn role(&self, _: &Namespace, _: Slot, _: &ClusterConditions) -> KeyRole {
        KeyRole::Replica { decides: true, may_drop_bytes: false }
    }

    fn issue(&self, after: Hlc) -> Option<Version> {
        self.clock.fetch_max(after.0 + 1, Ordering::Relaxed);
        Some(version(self.clock.fetch_add(1, Ordering::Relaxed)))
    }

    fn evicted_silently(&self, keys: &[Changed]) {
        assert!(keys.is_empty(), "a replica leaves a record");
    }

    fn dropped_bytes(&self, keys: &[Changed]) {
        assert!(keys.is_empty(), "its role forbids that");
    }
}

async fn attach(store: &Store, spilled_bytes_max: u64) {
    store
        .attach_cache(Box::new(Replica { spilled_bytes_max, clock: FIRST_EVICTION.into(), partitioned_since: None }))
        .await
        .expect("commits");
}

/// Starts a store as a node does. Returns whether its cache had a loss to recover.
pub(crate) async fn recover(store: &Store) -> bool {
    attach(store, u64::MAX).await;
    store.unrecovered_loss().inspect(|loss| store.mark_recovered(*loss)).is_some()
}

async fn open(world: &World, spilled_bytes_max: u64) -> Store {
    let store = world.open_with(StoreOptions { evictable_bytes_max: BUDGET_BYTES, ..world.options() });
    attach(&store, spilled_bytes_max).await;
    store
}

async fn write(store: &Store, times: std::ops::Range<u64>) {
    for hlc in times {
        cache(store, &format!("k{hlc}"), live(hlc, vec![0; 1000])).await;
    }
    sleep(Duration::from_secs(1)).await;
}

fn is_evicted(store: &Store, hlc: u64) -> bool {
    read(store, "cache", &format!("k{hlc}")).as_ref().and_then(evicted_through) == Some(Hlc(hlc))
}

#[test]
fn c11_evictions_wait_outside_the_budget_and_through_a_restart_until_they_are_settled() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, u64::MAX).await;
        write(&store, 1..3_000).await;
        assert!(store.stats().last_sequence.0 >= store.stats().evicted && store.stats().evicted < 2_950, "{:?}", store.stats());
        store.close().await;
        let store = open(&world, u64::MAX).await;
        // A replica that was away sends what it has.
        write(&store, 1..100).await;
        store.collect_through(Hlc(FIRST_EVICTION - 1));
        write(&store, 3_000..3_001).await;
        assert_eq!((1..2_900).find(|hlc| !is_evicted(&store, *hlc)), None);
        assert_eq!(store.forgotten_through(), None);
        store.collect_through(Hlc(2 * FIRST_EVICTION));
        write(&store, 3_001..3_002).await;
        assert!((1..2_900).all(|hlc| read(&store, "cache", &format!("k{hlc}")).is_none()));
    });
}

#[test]
fn c11_past_their_bound_evictions_leave_their_keys_in_a_filter() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, 16 << 10).await;
        write(&store, 1..3_000).await;
        let matches = |store: &Store, hlc: u64| store.may_have_forgotten(&ns("cache"), format!("k{hlc}").as_bytes(), false);
        let forgotten = Vec::from_iter((1..2_900).filter(|hlc| !is_evicted(&store, *hlc)));
        assert!(forgotten.len() > 2_000 && forgotten.iter().all(|hlc| matches(&store, *hlc)), "{}", forgotten.len());
        assert!(!(4_000..5_000).any(|hlc| matches(&store, hlc)));
        world.disk.crash(1);
        let store = open(&world, 16 << 10).await;
        assert!(store.forgotten_through().is_some() && forgotten.iter().all(|hlc| matches(&store, *hlc)));
    });
}

#[test]
fn c11_a_key_that_is_spilled_again_has_only_its_latest_eviction() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, 1 << 20).await;
        write(&store, 1..3_000).await;
        cache(&store, "k1", live(2 * FIRST_EVICTION, vec![0; 1000])).await;
        write(&store, 3_000..5_000).await;
        let check = |store: &Store| {
            let record = read(store, "cache", "k1").expect("an eviction");
            assert_eq!(evicted_through(&record), Some(Hlc(2 * FIRST_EVICTION)));
            let page = store.scan_all_buckets(slot_of(b"k1"), &Vec::from_iter(0..=u8::MAX), &|_| true, None, 100).expect("reads");
            let listed = page.items.iter().filter(|item| item.name.ends_with(b"k1")).map(|item| item.version);
            assert_eq!(Vec::from_iter(listed), [record.version]);
        };
        check(&store);
        world.disk.crash(1);
        check(&open(&world, 1 << 20).await);
    });
}

#[test]
fn c11_spilling_writes_no_more_to_the_disk_as_the_absence_goes_on() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, 8 << 20).await;
        let mut written = Vec::new();
        for round in 0..4 {
            let before = world.disk.written_bytes();
            write(&store, 1 + 15_000 * round..1 + 15_000 * (round + 1)).await;
            written.push(world.disk.written_bytes() - before);
        }
        assert!(is_evicted(&store, 1) && written[3] < written[0] * 5 / 4, "{written:?}");
    });
}

#[test]
fn c11_evictions_that_a_full_disk_cannot_hold_leave_their_keys_in_the_filter() {
    run_paused(async {
        let world = World::default();
        let store = open(&world, u64::MAX).await;
        write(&store, 1..1_000).await;
        world.disk.set_capacity(Some(world.disk.used_bytes()));
        write(&store, 1_000..4_000).await;
        let forgotten = Vec::from_iter((1..3_900).filter(|hlc| !is_evicted(&store, *hlc)));
        assert!(store.forgotten_through().is_some() && !forgotten.is_empty());
        assert!(forgotten.iter().all(|hlc| store.may_have_forgotten(&ns("cache"), format!("k{hlc}").as_bytes(), false)));
    });
}

#[test]
fn c9_a_key_keeps_its_uses_when_a_new_replica_replaces_it_with_the_fetched_one() {
    run_paused(async {
        let store = open(&World::default(), u64::MAX).await;
        write(&store, 1..3).await;
        store.record_uses(UseReport::Credits(30), &[KeyTag::of(slot_of(b"k1"), b"k1")]);
        let key = Key::new("k1".to_owned()).expect("a valid key");
        store.forget(vec![(slot_of(b"k1"), ns("cache"), Kind::Value, key, version(1))]).await.expect("commits");
        assert_eq!(read(&store, "cache", "k1"), None);
        write(&store, 1..2).await;
        write(&store, 3..300).await;
        assert_eq!([is_evicted(&store, 1), is_evicted(&store, 2)], [false, true]);
    });
}

#[test]
fn c9_a_key_stays_for_as_long_as_another_daemon_uses_it() {
    run_paused(async {
        let store = open(&World::default(), u64::MAX).await;
        for turn in 0..30 {
            write(&store, 1 + 10 * turn..11 + 10 * turn).await;
            store.record_uses(UseReport::Used, &[KeyTag::of(slot_of(b"k1"), b"k1")]);
        }
        assert_eq!([is_evicted(&store, 1), is_evicted(&store, 2)], [false, true]);
    });
}

#[test]
fn c9_a_new_replica_evicts_the_unused_keys_of_every_queue_before_a_hot_one() {
    run_paused(async {
        let store = open(&World::default(), u64::MAX).await;
        for hlc in 1_000..1_150 {
            cache(&store, &format!("k{hlc}"), remote_string(version(hlc), None)).await;
        }
        for key in (1..51).map(|hlc| format!("k{hlc}")) {
            store.record_uses(UseReport::Credits(30), &[KeyTag::of(slot_of(key.as_bytes()), key.as_bytes())]);
        }
        write(&store, 1..51).await;
        assert!(store.stats().evicted > 0);
        assert_eq!((1..51).find(|hlc| is_evicted(&store, *hlc)), None);
    });
}

#[test]
fn c9_a_partition_spares_no_unused_key_at_the_cost_of_one_in_use() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { evictable_bytes_max: BUDGET_BYTES, ..world.options() });
        let host = Replica { spilled_bytes_max: u64::MAX, clock: FIRST_EVICTION.into(), partitioned_since: Some(Hlc(0)) };
        store.attach_cache(Box::new(host)).await.expect("commits");
        write(&store, 1..51).await;
        for key in (1..51).map(|hlc| format!("k{hlc}")) {
            store.record_uses(UseReport::Credits(30), &[KeyTag::of(slot_of(key.as_bytes()), key.as_bytes())]);
        }
        for hlc in 51..71 {
            let mut record = live(hlc, vec![0; 1000]);
            record.version.node = ABSENT;
            cache(&store, &format!("k{hlc}"), record).await;
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!((1..71).find(|hlc| is_evicted(&store, *hlc)), Some(51));
    });
}
