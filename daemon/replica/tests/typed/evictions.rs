//! Evictions of each kind of key (C2), and strings without their bytes (C8).

use isochrone_ident::{Hlc, Incarnation, Kind, NodeId, Version, WallMicros};
use isochrone_replica::internal::{
    after_collected, cache_hash, edit, evicted_through, eviction, lacks_base, lacks_bytes, served_version, without_bytes,
};
use isochrone_replica::{Actor, Addend, Applied, Change, Delta, Edit, EditStamp, Live, Record, RedisObject, Stamp, Typed, TypedLimits};

fn version(time: u64, node: u128) -> Version {
    Version { hlc: Hlc(time), node: NodeId(node), incarnation: Incarnation(1) }
}

fn edited(held: Record, change: Edit, version: Version) -> Record {
    edit(Some(held), change, &EditStamp { version, now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO })
}

fn merged(one: &Record, other: &Record) -> Record {
    let record = one.clone().merge(other.clone()).expect("they merge");
    assert_eq!(other.clone().merge(one.clone()), Ok(record.clone()));
    let bytes = postcard::to_vec(&record).expect("it encodes");
    postcard::from_bytes(&bytes).expect("it decodes")
}

fn add(held: Option<&Record>, member: &'static str, version: Version) -> (Record, Delta) {
    let stamp = Stamp { version, actor: Actor { node: version.node, life: 1 }, now: WallMicros(0), skew_ms: 0, expires_at: None };
    let limits = TypedLimits { set_members: 9, member_bytes: 9, map_fields: 9, register_values: 9, claims: 9, bytes: 999 };
    let change = Change::UpdateSet { add: vec![member.into()], remove: Vec::new() };
    let (typed, delta) = Typed::change(held.and_then(Record::as_typed), Kind::Set, &change, &stamp, &limits).expect("it fits");
    (Record::typed(version, typed), delta)
}

#[test]
fn c2_an_eviction_takes_concurrent_changes_of_a_set_and_leaves_one_that_began_again() {
    let (first, _) = add(None, "first", version(10, 1));
    let evicted = eviction(Kind::Set, Hlc(10), version(20, 1));
    let (concurrent, delta) = add(Some(&first), "late", version(30, 2));
    assert_eq!(evicted_through(&merged(&concurrent, &evicted)), Some(Hlc(10)));
    assert_eq!(Typed::apply(evicted.as_typed(), &delta), Ok(Applied::Covered));
    assert_eq!([None, Some(&first), Some(&evicted)].map(|held| lacks_base(held, &delta)), [true, false, false]);
    let (again, _) = add(Some(&evicted), "again", version(25, 1));
    assert_eq!(cache_hash(&merged(&again, &concurrent)), cache_hash(&add(None, "again", version(25, 1)).0));
}

#[test]
fn c2_a_counter_that_begins_after_an_eviction_was_collected_survives_it_at_a_slower_replica() {
    let evicted = eviction(Kind::Value, Hlc(10), version(20, 1));
    let counter = |collected| edited(after_collected(Hlc(collected)), Edit::Increment(Addend::Integer(1), "1".into()), version(30, 2));
    assert_eq!(merged(&counter(20), &evicted), counter(20));
    assert!(!merged(&counter(5), &evicted).is_visible(WallMicros(1), 0));
    for record in [counter(20), evicted] {
        let mut packed = Vec::new();
        record.as_object().expect("a record").pack(record.version, &mut packed);
        assert!(packed.len() < 8, "{packed:?}");
        assert_eq!(RedisObject::unpack(record.version, &packed).as_ref(), record.as_object());
    }
}

#[test]
fn c2_clients_see_an_eviction_between_the_write_that_it_names_and_one_that_survives_it() {
    let write = |time| Record::live(version(time, 2), Live { value: "value".into(), content_type: None, expires_at: None });
    let evicted = eviction(Kind::Value, Hlc(10), version(20, 1));
    assert!((version(10, 2)..version(11, 2)).contains(&served_version(&evicted)));
    let survivor = merged(&evicted, &write(11));
    assert_eq!(served_version(&survivor), version(11, 2));
    assert!(survivor.version > evicted.version);
    let touched = edited(write(11), Edit::Expire(Some(WallMicros(50))), version(15, 3));
    assert_eq!(served_version(&merged(&survivor, &touched)), touched.version);
}

#[test]
fn c8_a_string_without_its_bytes_has_the_same_hash_and_its_deadline_can_be_changed() {
    let string = Record::live(version(10, 1), Live { value: vec![7; 200].into(), content_type: None, expires_at: Some(WallMicros(50)) });
    let remote = without_bytes(&string).expect("a record");
    assert_eq!(remote.clone().into_visible(WallMicros(1), 0), None);
    assert_eq!(cache_hash(&remote), cache_hash(&string));
    assert_eq!(merged(&remote, &string), string);
    let extended = edited(remote.clone(), Edit::Expire(Some(WallMicros(90))), version(20, 2));
    assert!(lacks_bytes(&merged(&extended, &remote)));
    assert_eq!(cache_hash(&merged(&extended, &string)), cache_hash(&extended));
    assert_ne!(cache_hash(&extended), cache_hash(&string));
    assert_eq!(merged(&extended, &string).into_visible(WallMicros(60), 0).map(|live| live.value.len()), Some(200));
}
