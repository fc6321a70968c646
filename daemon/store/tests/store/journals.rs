//! Large evictable collections, whose writes go to a journal (R15).

use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::Kind;
use isochrone_replica::{CollectionKind, Edit, Record};
use isochrone_store::internal::{Access, ReplicaStore, StoredKey};
use isochrone_store::{Store, StoreOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::support::{World, cache, edited, live, ns, read, relaxed, run_paused, slot_of, version};

const FLUSH_TIME: Duration = Duration::from_secs(8);

fn added(held: Option<Record>, member: u64, node: u128, hlc: u64) -> Record {
    edited(held, Edit::Set(CollectionKind::Set, format!("member {member:06}").into(), Bytes::new()), node, hlc)
}

/// Its last write has the time `count`.
fn set_of(count: u64) -> Record {
    (1..=count).fold(None, |held, member| Some(added(held, member, 1, member))).expect("it has a member")
}

fn open(world: &World) -> Store {
    world.open_with(StoreOptions { memory_bytes_max: 32 << 20, ..world.options() })
}

#[test]
fn r15_occasional_writes_do_not_store_a_collection_again_once_the_cluster_format_allows_that() {
    for is_allowed in [true, false] {
        run_paused(async {
            let world = World::default();
            let store = open(&world);
            store.allow_indexed_collections(is_allowed);
            cache(&store, "tags", set_of(30_000)).await;
            sleep(Duration::from_secs(2)).await;
            let before = world.disk.cache_file_bytes();
            for hlc in 40_000..40_010 {
                cache(&store, "tags", added(read(&store, "cache", "tags"), hlc, 1, hlc)).await;
                sleep(Duration::from_secs(2)).await;
            }
            assert_eq!(world.disk.cache_file_bytes() == before, is_allowed);
            let latest = read(&store, "cache", "tags");
            world.disk.crash(1);
            let store = open(&world);
            assert!(read(&store, "cache", "tags") == latest);
            sleep(FLUSH_TIME).await;
            assert_eq!(store.stats().unwritten_bytes, 0, "an idle collection is flushed");
        });
    }
}

#[test]
fn r15_a_flushed_collection_is_read_once_even_if_commands_only_inspect_it() {
    run_paused(async {
        let world = World::default();
        let store = open(&world);
        cache(&store, "tags", set_of(5000)).await;
        sleep(FLUSH_TIME).await;
        store.close().await;
        let store = open(&world);
        let inspect = || {
            let before = world.disk.read_bytes();
            assert!(store.peek(slot_of(b"tags"), &ns("cache"), Kind::Value, b"tags").expect("reads").is_some());
            world.disk.read_bytes() - before
        };
        assert!(inspect() > 50_000);
        assert_eq!(inspect(), 0);
    });
}

/// Any read may leave a copy in the memory tier. The sizes cover a small collection, a large one, and one that a flush keeps in memory.
#[test]
fn r15_a_read_returns_the_last_write_however_the_collection_was_read_and_flushed_before() {
    const ACCESSES: [Access; 3] = [Access::Use, Access::LockedUse, Access::Peek];
    for members in [10, 1200, 5000] {
        for earlier_access in ACCESSES {
            for is_direct in [true, false] {
                run_paused(async {
                    let world = World::default();
                    let mut store = open(&world);
                    cache(&store, "tags", set_of(members)).await;
                    let ns = ns("cache");
                    let key = StoredKey { slot: slot_of(b"tags"), ns: &ns, kind: Kind::Value, key: b"tags" };
                    for (hlc, reopens) in [(10_000, false), (10_001, true), (10_002, false)] {
                        sleep(FLUSH_TIME).await;
                        if reopens {
                            store.close().await;
                            store = open(&world);
                        }
                        let held = store.read(key, earlier_access).expect("reads");
                        let latest = added(held, hlc, 1, hlc);
                        if is_direct {
                            cache(&store, "tags", latest.clone()).await;
                        } else {
                            store.commit(relaxed("tags", latest.clone())).await.expect("commits");
                        }
                        for access in ACCESSES {
                            let version = store.version_of(key, access).expect("reads");
                            assert_eq!(version, Some(latest.version), "{members} members, {earlier_access:?} and then {access:?}");
                        }
                    }
                });
            }
        }
    }
}

#[test]
fn c10_a_collection_whose_journal_is_damaged_is_a_miss_and_does_not_get_an_older_state_back() {
    run_paused(async {
        let world = World::default();
        let store = open(&world);
        cache(&store, "tags", set_of(70_000)).await;
        cache(&store, "tags", added(read(&store, "cache", "tags"), 777_777, 1, 80_000)).await;
        // The row is in the tables after a checkpoint.
        sleep(Duration::from_secs(6)).await;
        world.disk.crash(1);
        assert!(world.disk.corrupt(b"member 777777") > 0);
        assert_eq!(read(&open(&world), "cache", "tags"), None);
    });
}

/// The other values keep the cache full, so that its files are compacted. Some writes go through the committer, and some are older ones
/// from another node.
#[test]
fn c10_a_crash_leaves_a_collection_that_is_always_written_with_all_but_its_last_writes_or_with_none() {
    for seed in isochrone_pins::seeds(2, 40) {
        run_paused(async {
            let mut random = StdRng::seed_from_u64(seed);
            let world = World::default();
            let options = || StoreOptions { evictable_bytes_max: 4 << 20, ..world.options() };
            let mut store = world.open_with(options());
            let mut history: Vec<(Instant, Option<Record>)> = Vec::new();
            let [mut crashes, mut kept] = [0, 0];
            for hlc in 10_000..16_000 {
                let held = read(&store, "cache", "tags").filter(|held| held.as_object().is_some());
                let member = random.random_range(0..4000);
                let record = match random.random_range(0..1000) {
                    _ if held.is_none() => {
                        (0..3000).fold(Record::tombstone(version(hlc << 16)), |set, n| added(Some(set), n, 1, (hlc << 16) + n + 1))
                    }
                    0 => Record::tombstone(version(hlc << 16)),
                    1..100 => added(None, member, 2, (hlc - 50) << 16),
                    100..400 => edited(held, Edit::Remove(format!("member {member:06}").into()), 1, hlc << 16),
                    _ => added(held, member, 1, hlc << 16),
                };
                if random.random_ratio(1, 300) {
                    store.commit(relaxed("tags", record)).await.expect("commits");
                } else {
                    cache(&store, "tags", record).await;
                }
                history.push((Instant::now(), read(&store, "cache", "tags")));
                cache(&store, &format!("value {}", random.random_range(0..300)), live(hlc, vec![7; 8000])).await;
                sleep(Duration::from_millis(if random.random_ratio(1, 200) { 1500 } else { 10 })).await;
                if hlc % 200 == 199 {
                    world.disk.crash(hlc);
                    let crashed_at = Instant::now();
                    store = world.open_with(options());
                    let found = read(&store, "cache", "tags");
                    // A state counts until the next write, and for one sync interval after it.
                    let first = history.partition_point(|(at, _)| *at + Duration::from_millis(60) < crashed_at).saturating_sub(1);
                    assert!(found.is_none() || history[first..].iter().any(|(_, state)| *state == found), "seed {seed} at {hlc}");
                    crashes += 1;
                    kept += usize::from(found.is_some());
                    history.clear();
                }
            }
            assert!(kept >= crashes / 2, "seed {seed}: {kept} of {crashes}");
        });
    }
}
