//! Large durable records, which are stored by element.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{ClusterName, Kind, NodeId, Version, WallMicros};
use isochrone_replica::internal::is_large;
use isochrone_replica::{Actor, Addend, Change, ClaimId, CollectionKind, DigestKey, Edit, Record, Stamp, TypedLimits, Upkeep};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Placed, ReadError, Store, StoreOptions, Write, WriteError, WriteSet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::support::{World, delete, edited, key, live, ns, placed, put, read, roots, run_paused, slot_of, version, write};

fn options(world: &World) -> StoreOptions {
    StoreOptions { digest_key: Some(DigestKey::of(&ClusterName::new("earth").expect("a name"))), ..world.options() }
}

/// Opens a store as a daemon does before its upgrade is finished.
fn open_unsplit(world: &World) -> Store {
    let store = world.open_with(options(world));
    store.allow_split_records(false);
    store
}

fn held(store: &Store, kind: Kind) -> Option<Record> {
    store.get(slot_of(b"k"), &ns("data"), kind, b"k").expect("reads")
}

fn changed(change: Change, node: u128, hlc: u64, expires_at: Option<WallMicros>) -> Placed {
    let actor = Actor { node: NodeId(node), life: 1 };
    let stamp = Stamp { version: Version { node: actor.node, ..version(hlc) }, actor, now: WallMicros(hlc), skew_ms: 0, expires_at };
    write("data", change.kind(), "k", Write::Change { change, stamp, limits: TypedLimits::default(), causes: None })
}

fn hset(held: Option<Record>, field: u64, hlc: u64) -> Record {
    edited(held, Edit::Set(CollectionKind::Hash, format!("field {field}").into(), format!("value {hlc}").into()), 1, hlc)
}

fn hash_of(fields: u64) -> Record {
    (1..=fields).fold(None, |held, field| Some(hset(held, field, field))).expect("it has a field")
}

fn random_redis_write(random: &mut StdRng, held: Option<Record>, node: u128, hlc: u64) -> Record {
    let name = Bytes::from(format!("element {}", random.random_range(0..150)));
    let kind = held.as_ref().and_then(|held| held.as_object()?.collection_kind());
    let is_string = kind.is_none() && held.as_ref().is_some_and(|held| held.is_visible(WallMicros(0), 0));
    let edit = match random.random_range(0..300) {
        0 => return Record::tombstone(version(hlc)),
        1 => return live(hlc, vec![hlc as u8; random.random_range(1500..5000)]),
        ..60 if is_string => return Record::tombstone(version(hlc)),
        choice if is_string || (choice < 20 && kind.is_some()) => Edit::Expire(Some(WallMicros(u64::MAX / 2 + hlc))),
        ..80 if kind.is_some() => Edit::Remove(name),
        ..110 => Edit::IncrementElement(CollectionKind::Hash, name, Addend::Integer(1), "1".into()),
        _ => Edit::Set(CollectionKind::Hash, name, vec![b'v'; random.random_range(0..60)].into()),
    };
    edited(held, edit, node, hlc)
}

fn random_write(random: &mut StdRng, reference: &Store, kind: Kind, hlc: u64) -> Placed {
    // Later writers sort before earlier ones, which changes their indexes.
    let node = 3 - random.random_range(0..=u128::from(hlc / 150).min(2));
    let mut names = |prefix: &str, most: u32| -> Vec<Bytes> {
        (0..random.random_range(0..=most)).map(|_| format!("{prefix} {}", random.random_range(0..200)).into()).collect()
    };
    let claim = Some(ClaimId(hlc.into()));
    let change = match kind {
        Kind::Value => return placed("data", "k", random_redis_write(random, held(reference, kind), node, hlc)),
        _ if hlc.is_multiple_of(170) => {
            let upkeep = Upkeep { skew_ms: 0, stable: version(hlc << 24).hlc, claim_ms: 0, actor: Actor { node: NodeId(3), life: 1 } };
            return write("data", kind, "k", Write::Prune(upkeep));
        }
        Kind::Counter => Change::Count { add: 1, claim },
        Kind::Set => Change::UpdateSet { add: names("member", 4), remove: names("member", 3) },
        Kind::Map => Change::UpdateMap {
            set: names("value", 3).into_iter().map(|name| (name, hlc.to_string().into())).collect(),
            remove: [names("value", 1), names("counter", 1)].concat(),
            add: names("counter", 2).into_iter().map(|name| (name, 1)).collect(),
            claim,
        },
        Kind::Register => Change::PutRegister { value: vec![hlc as u8; 300].into(), content_type: Some("a/b".into()), context: None },
    };
    // The first life ends, and a second one begins.
    changed(change, node, hlc, (hlc < 250).then_some(WallMicros(250)))
}

/// The oracle stores every record whole. A store without memory reads the parts for each write, and so shares nothing with the last state.
#[test]
fn e6_a_split_record_equals_a_whole_one_and_has_the_same_digest_after_any_history() {
    for (seed, kind) in (0..).zip([Kind::Value, Kind::Value].into_iter().chain(Kind::ALL)) {
        run_paused(async {
            let mut random = StdRng::seed_from_u64(seed);
            let world = World::default();
            let reference = open_unsplit(&World::default());
            let store = world.open_with(options(&world));
            let forgetful = world.open_other(StoreOptions { memory_bytes_max: 1, ..options(&world) });
            let mut was_large = false;
            for hlc in (1..500).step_by(2) {
                let first = random_write(&mut random, &reference, kind, hlc);
                let first_result = reference.commit(WriteSet::of(vec![first.clone()])).await;
                let second = random_write(&mut random, &reference, kind, hlc + 1);
                let second_result = reference.commit(WriteSet::of(vec![second.clone()])).await;
                let accepted = [(first, first_result), (second, second_result)].into_iter().filter(|(_, result)| result.is_ok());
                let set = WriteSet::of(accepted.map(|(placed, _)| placed).collect());
                for split in [&store, &forgetful] {
                    split.commit(set.clone()).await.expect("commits");
                    assert_eq!(held(split, kind), held(&reference, kind), "{kind} at {hlc}");
                }
                was_large |= held(&reference, kind).as_ref().is_some_and(is_large);
                if hlc % 50 == 49 {
                    let crashed = World { disk: world.disk.after_power_loss(hlc), ..World::default() };
                    let restarted = crashed.open_with(options(&crashed));
                    assert_eq!(held(&restarted, kind), held(&reference, kind), "{kind} at {hlc}");
                    let joined = world.open_other(options(&world));
                    let state = held(&reference, kind).map(|record| write("data", kind, "k", Write::Merge(record)));
                    joined.commit(WriteSet::of(Vec::from_iter(state))).await.expect("commits");
                    for other in [&forgetful, &restarted, &joined] {
                        assert!(roots(other).await == roots(&store).await, "{kind} at {hlc}");
                    }
                    assert_eq!(joined.stats().bytes, store.stats().bytes, "{kind} at {hlc}");
                    assert_eq!(store.usage().bytes[&ns("data")], store.stats().bytes);
                    sleep(Duration::from_secs(6)).await;
                }
            }
            assert!(was_large, "{kind}");
            assert_eq!(store.drop_slot(slot_of(b"k")).await, Ok(1));
            assert_eq!(store.stats().bytes, 0);
        });
    }
}

/// The bytes that a write and its checkpoint take.
async fn written_by(world: &World, store: &Store, placed: Placed) -> u64 {
    sleep(Duration::from_secs(10)).await;
    let before = world.disk.written_bytes();
    store.commit(WriteSet::of(vec![placed])).await.expect("commits");
    sleep(Duration::from_secs(10)).await;
    world.disk.written_bytes() - before
}

#[test]
fn a_small_change_of_a_large_record_writes_a_few_pages() {
    let members = |numbers: std::ops::Range<u32>| numbers.map(|number| format!("{number:0100}").into()).collect();
    let add = |numbers, hlc| changed(Change::UpdateSet { add: members(numbers), remove: Vec::new() }, 1, hlc, None);
    let hash = hash_of(30_000);
    let session = live(1, vec![7; 1 << 20]);
    let cases = [
        (placed("data", "k", hash.clone()), placed("data", "k", hset(Some(hash), 7, 40_000))),
        (placed("data", "k", session.clone()), placed("data", "k", edited(Some(session), Edit::Expire(Some(WallMicros(1 << 60))), 1, 2))),
        (add(0..9000, 1), add(9000..9001, 2)),
    ];
    for (number, (large, change)) in cases.into_iter().enumerate() {
        run_paused(async {
            let world = World::default();
            let store = world.open();
            assert!(written_by(&world, &store, large).await > 1 << 20);
            let least = written_by(&world, &store, placed("data", "tiny", live(1, "v"))).await;
            let bytes = written_by(&world, &store, change).await;
            assert!(bytes < least + (40 << 10), "case {number} wrote {bytes} bytes, and a tiny value {least}");
        });
    }
}

#[test]
fn e6_replicas_agree_again_after_one_has_stored_records_whole() {
    run_paused(async {
        let [upgraded, new] = [World::default(), World::default()];
        let stores = [open_unsplit(&upgraded), new.open_with(options(&new))];
        for store in &stores {
            store.commit(put("plain", 1, vec![1; 9000])).await.expect("commits");
        }
        assert!(roots(&stores[0]).await == roots(&stores[1]).await, "a plain value has one fingerprint");
        let set = WriteSet::of(vec![placed("data", "k", hash_of(500))]);
        for store in &stores {
            store.commit(set.clone()).await.expect("commits");
        }
        stores[0].allow_split_records(true);
        assert!(roots(&stores[0]).await != roots(&stores[1]).await);
        let pulled = stores[0].commit(set).await.expect("commits");
        assert!(!pulled.outcomes[0].taken, "no watcher hears of it");
        assert!(roots(&stores[0]).await == roots(&stores[1]).await);
    });
}

#[test]
fn e6_a_damaged_element_makes_its_record_corrupt_until_a_peer_sends_it_again() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(options(&world));
        let set = WriteSet::of(vec![placed("data", "k", hash_of(500))]);
        store.commit(set.clone()).await.expect("commits");
        let intact = roots(&store).await;
        let bytes = store.stats().bytes;
        store.close().await;
        assert!(world.disk.corrupt(b"value 333") > 0);
        let store = world.open_with(options(&world));
        assert_matches!(store.get(slot_of(b"k"), &ns("data"), Kind::Value, b"k"), Err(ReadError::Corrupt { .. }));
        assert!(roots(&store).await != intact, "the comparison finds it missing");
        store.commit(set).await.expect("commits");
        assert!(roots(&store).await == intact);
        assert_eq!(store.stats().bytes, bytes);
        assert_eq!(store.peek(slot_of(b"k"), &ns("data"), Kind::Value, b"k"), Ok(Some(hash_of(500))));
    });
}

#[test]
fn c7_a_full_store_accepts_a_deadline_and_a_delete_of_a_split_record_but_no_new_element() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { disk_bytes_max: 2 << 20, evictable_bytes_max: 1 << 20, ..world.options() });
        let merge = |record| store.commit(WriteSet::of(vec![placed("data", "k", record)]));
        merge(hash_of(500)).await.expect("commits");
        let mut fillers = 0..;
        while store.commit(put(&format!("filler {:?}", fillers.next()), 1, vec![0; 10])).await.is_ok() {}
        assert_matches!(merge(hset(read(&store, "data", "k"), 501, 600)).await, Err(WriteError::Full(_)));
        merge(edited(read(&store, "data", "k"), Edit::Expire(Some(WallMicros(1 << 60))), 1, 601)).await.expect("it has a reserve");
        let before = store.stats().bytes;
        store.commit(delete("k", 602)).await.expect("commits");
        assert!(store.stats().bytes < before - 20_000);
        assert_eq!(store.forget(vec![(slot_of(b"k"), ns("data"), Kind::Value, key("k"), version(602))]).await, Ok(1));
    });
}
