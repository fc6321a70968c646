//! Large durable collections, which are read and written by element (R15).

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{ClusterName, Hlc, Kind, NodeId, Version, WallMicros};
use isochrone_replica::internal::{ObjectChanges, Selection, delete, edit, edited_part, part_beyond, score_of};
use isochrone_replica::{Addend, CollectionKind, DigestKey, Edit, EditStamp, Record, RedisObject};
use isochrone_store::internal::{Access, CollectionSnapshot, Lookup, ReplicaStore, StoredKey};
use isochrone_store::{ReadError, Store, StoreOptions, Write, WriteError, WriteSet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::support::{World, ns, placed, put, read, roots, run_paused, slot_of, version, write};

const SORTED: CollectionKind = CollectionKind::SortedSet;

fn options(world: &World) -> StoreOptions {
    StoreOptions { digest_key: Some(DigestKey::of(&ClusterName::new("earth").expect("a name"))), ..world.options() }
}

fn snapshot(store: &Store) -> Option<CollectionSnapshot> {
    match store.lookup(StoredKey { slot: slot_of(b"k"), ns: &ns("data"), kind: Kind::Value, key: b"k" }, Access::Use, true) {
        Ok(Lookup::Indexed(snapshot)) => Some(snapshot),
        _ => None,
    }
}

fn merging(record: Record) -> WriteSet {
    WriteSet::of(vec![placed("data", "k", record)])
}

fn stamp(node: u128, hlc: u64) -> EditStamp {
    let version = Version { node: NodeId(node), ..version(hlc) };
    EditStamp { version, now: Hlc(hlc).wall(), stable: Hlc::ZERO, settled: Hlc(hlc.saturating_sub(3000 * TICK)) }
}

/// The time between two edits.
const TICK: u64 = Hlc::at(WallMicros(1000)).0;

/// Applies edits from the time `hlc` on. `None` is a `DEL`.
fn apply(held: Option<Record>, edits: &[Option<Edit>], node: u128, hlc: u64) -> Record {
    let mut record = held;
    for (index, change) in (0..).zip(edits) {
        let stamp = stamp(node, hlc + index * TICK);
        record = Some(match change {
            Some(change) => edit(record, change.clone(), &stamp),
            None => delete(record, &stamp),
        });
    }
    record.expect("there is an edit")
}

/// Edits the store's key as a daemon does. Also returns how many excerpts that took.
fn edit_stored(store: &Store, edits: &[Option<Edit>], hlc: u64) -> (WriteSet, usize) {
    let mut excerpts = 0;
    let record = match snapshot(store) {
        Some(snapshot) => {
            let work = |excerpt: &Record| {
                excerpts += 1;
                edited_part(apply(Some(excerpt.clone()), edits, 1, hlc), Hlc(hlc))
            };
            snapshot.with_record(Selection::default(), work).expect("reads")
        }
        None => apply(read(store, "data", "k"), edits, 1, hlc),
    };
    (WriteSet { log: true, ..merging(record) }, excerpts)
}

fn score(member: impl std::fmt::Display, score: i64) -> Option<Edit> {
    Some(Edit::Set(SORTED, format!("member {member:06}").into(), score.to_string().into()))
}

/// Its members were added before [`LATER`].
fn sorted_set(count: i64) -> Record {
    apply(None, &Vec::from_iter((0..count).map(|number| score(number, number % 1000 - 500))), 1, TICK)
}

const LATER: u64 = 1_000_000 * TICK;

fn random_edits(random: &mut StdRng, held: Option<&Record>, kind: CollectionKind, hlc: u64) -> Vec<Option<Edit>> {
    let count = held.and_then(Record::as_object).map_or(0, |object| object.live_count());
    let value = |random: &mut StdRng| match kind {
        CollectionKind::Set => Bytes::new(),
        CollectionKind::Hash if random.random_ratio(1, 300) => vec![b'v'; 5000].into(),
        _ => random.random_range(-20..20).to_string().into(),
    };
    // Long names with a common prefix make long keys in branches.
    let name = |number: u32| Bytes::from(format!("{}{number}", "n".repeat(if number.is_multiple_of(97) { 3000 } else { 3 })));
    let choice = if count < 400 && random.random_ratio(1, 2) { 0 } else { random.random_range(0..200) };
    let first = random.random_range(0..2000);
    match choice {
        0..3 => (first..first + 700).map(|number| Some(Edit::Set(kind, name(number % 2000), value(random)))).collect(),
        3..8 => (first..first + 700).map(|number| Some(Edit::Remove(name(number % 2000)))).collect(),
        8 | 9 => vec![None],
        10 => vec![Some(Edit::Set(CollectionKind::Set, name(first), Bytes::new()))],
        11..15 if count > 0 => vec![Some(Edit::Expire(Some(Hlc(hlc + random.random_range(1..20_000) * TICK).wall())))],
        15..20 if count > 0 => vec![Some(Edit::Expire(None))],
        20..80 => vec![Some(Edit::Remove(name(first)))],
        80..130 if kind != CollectionKind::Set => vec![Some(Edit::IncrementElement(kind, name(first), Addend::Integer(1), value(random)))],
        _ => (0..3).map(|_| Some(Edit::Set(kind, name(random.random_range(0..2000)), value(random)))).collect(),
    }
}

/// Compares the orders and the totals of a snapshot with its whole record.
fn check_orders(snapshot: &CollectionSnapshot, record: &Record, random: &mut StdRng) {
    let Some((kind, count)) = snapshot.totals().live() else { return };
    let mut elements = record.as_object().expect("an object").elements(kind);
    assert_eq!(count, elements.len());
    let mut scanned = Vec::new();
    let middle = random.random_range(0..=count);
    for ranks in [0..middle, middle..count] {
        snapshot.by_hash(ranks, &mut |element| scanned.push((element.name().clone(), element.value().expect("live")))).expect("reads");
    }
    scanned.sort();
    elements.sort();
    assert!(scanned == elements);
    if kind != SORTED {
        return assert_eq!(snapshot.totals().payload_bytes(), elements.iter().map(|(name, value)| (name.len() + value.len()) as u64).sum());
    }
    let mut members = Vec::from_iter(elements.into_iter().map(|(name, value)| (score_of(&value), name)));
    members.sort_by(|one, other| one.partial_cmp(other).expect("no NaN"));
    assert!(snapshot.by_score(0..middle).expect("reads") == members[..middle]);
    assert!(snapshot.by_score(middle..count).expect("reads") == members[middle..]);
    if let Some((score, member)) = members.get(middle) {
        assert_eq!(snapshot.count_before(&|name, other| (other, name) < (*score, &member[..])), Ok(middle));
    }
}

/// The store is node 1, and sees only excerpts. The oracle has the whole records of three nodes.
#[test]
fn r15_edits_merges_and_changes_of_excerpts_equal_those_of_the_whole_record() {
    for seed in isochrone_pins::seeds(3, 60) {
        run_paused(async {
            let kind = [SORTED, CollectionKind::Hash, CollectionKind::Set][seed as usize % 3];
            let mut random = StdRng::seed_from_u64(seed);
            let world = World::default();
            let store = world.open_with(options(&world));
            let mut records: [Option<Record>; 3] = Default::default();
            let mut sent = [Hlc::ZERO; 3];
            let mut hlc = TICK;
            let mut indexed_steps = 0;
            for step in 0..600 {
                let context = format!("seed {seed}, step {step}");
                let before = snapshot(&store).zip(records[0].clone());
                indexed_steps += usize::from(before.is_some());
                let node = random.random_range(0..5_usize).saturating_sub(2);
                let edits = random_edits(&mut random, records[node].as_ref(), kind, hlc);
                let edited = apply(records[node].take(), &edits, node as u128 + 1, hlc);
                records[node] = Some(edited.clone());
                if node == 0 {
                    store.commit(edit_stored(&store, &edits, hlc).0).await.expect("commits");
                } else if random.random_ratio(2, 3) {
                    let delta = edited.as_object().and_then(|object| ObjectChanges::since(object, NodeId(node as u128 + 1), sent[node]));
                    let changes = delta.as_ref().and_then(ObjectChanges::of);
                    let part = changes
                        .filter(|changes| records[0].as_ref().is_some_and(|held| changes.builds_on(held)))
                        .map(ObjectChanges::to_record);
                    if let Some(delta) = delta {
                        let apply = write("data", Kind::Value, "k", Write::Apply { version: edited.version, delta, causes: None });
                        let committed = store.commit(WriteSet::of(vec![apply])).await.expect("commits");
                        assert_eq!(committed.outcomes[0].gap, part.is_none(), "{context}");
                    }
                    if part.is_none() {
                        store.commit(merging(edited.clone())).await.expect("commits");
                    }
                    let received = part.unwrap_or(edited);
                    records[0] = Some(records[0].take().map_or(received.clone(), |held| held.merge(received).expect("no conflict")));
                    sent[node] = Hlc(hlc + (edits.len() as u64 - 1) * TICK);
                }
                hlc += edits.len() as u64 * TICK;
                assert!(read(&store, "data", "k") == records[0], "{context}");
                let Some(record) = records[0].clone() else { continue };
                let listed = store.list(&ns("data"), Kind::Value, b"", None, 1, &|_| true).expect("lists");
                assert_eq!(listed.items[0].expires_at, record.expires_at(), "{context}");

                if let Some((earlier, expected)) = before {
                    assert!(earlier.whole() == Ok(expected), "a snapshot has changed: {context}");
                }
                if let Some(snapshot) = snapshot(&store) {
                    let since = Hlc(hlc.saturating_sub(random.random_range(0..30) * TICK));
                    let changes = |record: &Record| ObjectChanges::since(record.as_object()?, NodeId(1), since);
                    assert!(snapshot.with_record(Selection::default(), changes) == Ok(changes(&record)), "{context}");
                    check_orders(&snapshot, &record, &mut random);
                }
                if random.random_ratio(1, 4) {
                    let other = &mut records[random.random_range(1..3)];
                    *other = Some(other.take().map_or(record.clone(), |held| held.merge(record.clone()).expect("no conflict")));
                }
                if step % 60 == 59 {
                    store.sync().await.expect("syncs");
                    let crashed = World { disk: world.disk.after_power_loss(step), ..World::default() };
                    let restarted = crashed.open_with(options(&crashed));
                    assert!(read(&restarted, "data", "k") == records[0], "{context}");
                    let joined = world.open_other(options(&world));
                    joined.commit(merging(record)).await.expect("commits");
                    for other in [&restarted, &joined] {
                        assert!(roots(other).await == roots(&store).await, "{context}");
                    }
                    assert_eq!(store.usage().bytes[&ns("data")], store.stats().bytes);
                    sleep(Duration::from_secs(6)).await;
                }
            }
            assert!(indexed_steps > 200, "seed {seed}: {indexed_steps}");
            assert_eq!(store.drop_slot(slot_of(b"k")).await, Ok(1));
            assert_eq!(store.stats().bytes, 0);
        });
    }
}

/// The bytes that an edit reads from the disk of a store that has just been opened.
async fn read_by(count: i64, edits: &[Option<Edit>]) -> u64 {
    let world = World::default();
    let store = world.open();
    store.commit(merging(sorted_set(count))).await.expect("commits");
    // The collection has had another writer, and has been pruned.
    let removals = Vec::from_iter((0..256).map(|number| Some(Edit::Remove(format!("member {:06}", number + 100).into()))));
    store.commit(merging(apply(read(&store, "data", "k"), &removals, 2, LATER))).await.expect("commits");
    store.commit(edit_stored(&store, &[score(0, 0)], 2 * LATER).0).await.expect("commits");
    assert!(read(&store, "data", "k").is_some_and(|record| record.as_object().is_some_and(|set| set.live_count() as i64 == count - 256)));
    store.close().await;
    let store = world.open();
    let before = world.disk.read_bytes();
    let (set, excerpts) = edit_stored(&store, edits, 3 * LATER);
    assert!(excerpts <= 2, "{excerpts} excerpts for {edits:?}");
    let read = Arc::new(AtomicU64::new(0));
    let disk = world.disk.clone();
    let at_commit = Arc::clone(&read);
    store.commit_then(set, Box::new(move |_| at_commit.store(disk.read_bytes(), Ordering::Relaxed))).await.expect("commits");
    read.load(Ordering::Relaxed) - before
}

#[test]
fn r15_a_write_reads_about_as_much_of_a_large_collection_as_of_a_small_one() {
    let increment = Edit::IncrementElement(SORTED, "member 000007".into(), Addend::Float(1.0), "1".into());
    let expire = Edit::Expire(Some(WallMicros(1 << 50)));
    for change in [score("new", 5), Some(increment), Some(Edit::Remove("member 000008".into())), Some(expire), None] {
        let [small, large] = [1000, 60_000].map(|count| run_paused(read_by(count, std::slice::from_ref(&change))));
        assert!(large < small + (100 << 10), "{change:?} read {small} and {large} bytes");
    }
}

#[test]
fn r15_the_pages_of_a_deleted_collection_are_reused_even_after_a_crash() {
    run_paused(async {
        let mut world = World::default();
        let set = sorted_set(30_000);
        let mut sizes = Vec::new();
        for round in 0..8 {
            let store = world.open();
            let name = format!("k{round}");
            store.commit(WriteSet::of(vec![placed("data", &name, set.clone())])).await.expect("commits");
            sleep(Duration::from_secs(20)).await;
            store.commit(WriteSet::of(vec![placed("data", &name, Record::tombstone(version(LATER)))])).await.expect("commits");
            world = World { disk: world.disk.after_power_loss(round), ..World::default() };
            let store = world.open();
            store.commit(put("other", round + 1, "value")).await.expect("commits");
            sleep(Duration::from_secs(20)).await;
            store.close().await;
            sizes.push(world.disk.used_bytes());
        }
        assert!(sizes[7] <= sizes[2], "{sizes:?}");
    });
}

#[test]
fn r16_the_parts_of_a_snapshot_make_its_record_and_a_replica_needs_only_those_that_differ() {
    run_paused(async {
        let worlds = [World::default(), World::default()];
        let [source, replica] = [0, 1].map(|index| worlds[index].open());
        let earlier = sorted_set(2000);
        let edits = [score(7, -1), score("new", 3), Some(Edit::Remove("member 000009".into()))];
        let later = apply(Some(earlier.clone()), &edits, 2, LATER);
        source.commit(merging(later.clone())).await.expect("commits");
        replica.commit(merging(earlier)).await.expect("commits");
        let parts = snapshot(&source).expect("it is indexed").parts(5000);
        source.commit(edit_stored(&source, &[score(1999, 0), score(0, 9)], 2 * LATER).0).await.expect("commits");
        let parts = Vec::from_iter(parts.map(|part| part.expect("reads")));
        assert!(parts.len() > 10);
        let merged = |parts: Vec<Record>| parts.into_iter().reduce(|one, other| one.merge(other).expect("no conflict")).expect("a part");
        assert!(merged(parts.clone()) == later);
        let own = snapshot(&replica).expect("it is indexed");
        let beyond = |part| part_beyond(part, |kind, name| own.get(kind, name)).expect("reads");
        let lacking = merged(parts.into_iter().map(beyond).collect());
        assert_eq!(lacking.as_object().map(RedisObject::live_count), Some(2));
        replica.commit(merging(lacking)).await.expect("commits");
        assert!(read(&replica, "data", "k") == Some(later));
    });
}

#[test]
fn e6_a_damaged_page_fails_the_reads_that_need_it_and_all_edits_until_a_peer_sends_the_record() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(options(&world));
        let set = sorted_set(2000);
        store.commit(merging(set.clone())).await.expect("commits");
        let intact = roots(&store).await;
        let bytes = store.stats().bytes;
        store.close().await;
        assert!(world.disk.corrupt(b"member 000333") > 0);
        let store = world.open_with(options(&world));
        assert!(roots(&store).await != intact, "the comparison finds it missing");
        let damaged = snapshot(&store).expect("its head is intact");
        assert_matches!(damaged.get(SORTED, b"member 000333"), Err(ReadError::Corrupt { .. }));
        assert_matches!(damaged.get(SORTED, b"member 000334"), Ok(Some(_)));
        let edited = store.commit(edit_stored(&store, &[score(334, 1)], LATER).0).await.expect("commits");
        assert!(edited.outcomes[0].gap, "the edit has replaced the collection");
        store.commit(merging(set.clone())).await.expect("commits");
        assert!(roots(&store).await == intact);
        assert_eq!(store.stats().bytes, bytes);
        assert!(read(&store, "data", "k") == Some(set));
    });
}

#[test]
fn e6_a_page_that_is_damaged_after_it_was_counted_leaves_the_digest_when_a_write_needs_it() {
    run_paused(async {
        let world = World::default();
        let open = || world.open_with(StoreOptions { memory_bytes_max: 1 << 20, ..options(&world) });
        let store = open();
        store.commit(merging(sorted_set(2000))).await.expect("commits");
        for number in 0..200 {
            store.commit(put(&format!("other {number}"), 1, "v".repeat(60_000))).await.expect("commits");
        }
        let (edit, _) = edit_stored(&store, &[score(333, 1)], LATER);
        store.close().await;
        let store = open();
        let intact = roots(&store).await;
        assert!(world.disk.corrupt(b"member 000333") > 0);
        // These reads push the intact page out of the tables' cache.
        assert!((0..200).all(|number| read(&store, "data", &format!("other {number}")).is_some()));
        assert!(store.commit(edit).await.expect("commits").outcomes[0].gap);
        assert!(roots(&store).await != intact, "no comparison would find it missing");
    });
}

#[test]
fn e6_a_collection_of_the_previous_format_is_indexed_by_its_next_write_or_repair() {
    run_paused(async {
        let set = sorted_set(2000);
        let new = World::default();
        let new = new.open_with(options(&new));
        new.commit(merging(set.clone())).await.expect("commits");
        for is_repair in [true, false] {
            let world = World::default();
            let upgraded = world.open_with(options(&world));
            upgraded.allow_indexed_collections(false);
            upgraded.commit(merging(set.clone())).await.expect("commits");
            upgraded.allow_indexed_collections(true);
            assert!(snapshot(&upgraded).is_none() && read(&upgraded, "data", "k") == Some(set.clone()));
            let write = if is_repair { merging(set.clone()) } else { edit_stored(&upgraded, &[score(7, 7)], LATER).0 };
            for store in [&upgraded, &new] {
                store.commit(write.clone()).await.expect("commits");
            }
            upgraded.close().await;
            let upgraded = world.open_with(options(&world));
            assert!(snapshot(&upgraded).is_some() && read(&upgraded, "data", "k") == read(&new, "data", "k"));
            assert!(roots(&upgraded).await == roots(&new).await);
        }
    });
}

#[test]
fn c7_a_full_store_accepts_a_removal_a_deadline_and_a_delete_of_a_collection_but_no_new_element() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { disk_bytes_max: 2 << 20, evictable_bytes_max: 1 << 20, ..world.options() });
        store.commit(merging(sorted_set(2000))).await.expect("commits");
        let mut fillers = 0..;
        while store.commit(put(&format!("filler {:?}", fillers.next()), 1, vec![0; 10])).await.is_ok() {}
        let commit = |edits: &[Option<Edit>], turn: u64| store.commit(edit_stored(&store, edits, turn * LATER).0);
        for count in [1, 1000] {
            let additions = Vec::from_iter((0..count).map(|number| score(5000 + number, 1)));
            assert_matches!(commit(&additions, 1).await, Err(WriteError::Full(_)));
        }
        commit(&[Some(Edit::Remove("member 000008".into()))], 2).await.expect("it has a reserve");
        commit(&[Some(Edit::Expire(Some(WallMicros(1 << 50))))], 3).await.expect("it has a reserve");
        let before = store.stats().bytes;
        commit(&[None], 4).await.expect("commits");
        assert!(store.stats().bytes < before - 100_000);
    });
}

#[test]
fn a_sweep_reads_a_collection_only_if_it_has_expired_or_was_flushed() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        let swept = |flush: u64| store.scan_for_sweep(slot_of(b"k"), None, usize::MAX, &|_| Hlc(flush)).expect("reads").entries.len();
        store.commit(merging(sorted_set(2000))).await.expect("commits");
        assert_eq!([swept(0), swept(TICK - 1), swept(TICK)], [0, 0, 1]);
        store.commit(edit_stored(&store, &[Some(Edit::Expire(Some(WallMicros(1))))], LATER).0).await.expect("commits");
        assert_eq!(swept(0), 0);
        world.wall.store(2, Ordering::Relaxed);
        assert_eq!(swept(0), 1);
    });
}
