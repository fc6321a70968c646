//! C2: a removal from a Redis object that a cache has lost in part.

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId, WallMicros};
use isochrone_replica::CollectionKind::{self, Hash, Set};
use isochrone_replica::internal::{Loss, ObjectChanges, disown, edit, stub};
use isochrone_replica::{Edit, EditStamp, Record};

use crate::fixtures::version;

const DEADLINE: WallMicros = WallMicros(1_000_000);

fn stamp(at_ms: u64, node: u128) -> EditStamp {
    EditStamp { version: version(at_ms, node), now: WallMicros(at_ms * 1000), stable: Hlc::ZERO, settled: Hlc::ZERO }
}

fn time(at_ms: u64) -> Hlc {
    version(at_ms, 1).hlc
}

fn set(field: &'static str) -> Edit {
    Edit::Set(Hash, field.into(), "value".into())
}

fn merge(one: &Record, other: &Record) -> Record {
    one.clone().merge(other.clone()).expect("values always merge")
}

fn fields(record: Record) -> Vec<Bytes> {
    let hash = record.into_visible(WallMicros(0), 0).and_then(|live| CollectionKind::decode(&live));
    hash.into_iter().flat_map(|(_, fields)| fields).map(|(name, _)| name).collect()
}

fn remove(held: Record, field: &'static str, at_ms: u64) -> Record {
    let removed = edit(Some(held), Edit::Remove(field.into()), &stamp(at_ms, 2), Hlc::ZERO);
    disown(Some(&removed), &stamp(at_ms + 1, 2), Hlc::ZERO).unwrap_or(removed)
}

#[test]
fn c2_a_removal_takes_effect_although_two_caches_have_begun_the_hash_again() {
    let first = edit(None, set("gone"), &stamp(10, 1), Hlc::ZERO);
    let second = edit(None, set("kept"), &stamp(20, 2), time(10));
    let third = edit(None, set("gone"), &stamp(30, 3), time(20));
    let removed = remove(merge(&second, &third), "gone", 40);
    assert_eq!(fields(merge(&first, &removed)), ["kept"]);
}

#[test]
fn c4_dropping_what_was_lost_keeps_a_deadline_that_is_older_than_the_remaining_fields() {
    let first = edit(None, set("gone"), &stamp(10, 2), Hlc::ZERO);
    let first = edit(Some(first), Edit::Expire(Some(DEADLINE)), &stamp(11, 2), Hlc::ZERO);
    let second = edit(None, set("kept"), &stamp(30, 3), time(25));
    let removed = remove(merge(&first, &second), "gone", 40);
    assert_eq!((removed.expires_at(), fields(removed)), (Some(DEADLINE), vec!["kept".into()]));
}

#[test]
fn c2_a_removal_takes_effect_although_the_key_became_a_stub_only_here() {
    let elsewhere = edit(None, set("gone"), &stamp(10, 1), Hlc::ZERO);
    let here = merge(&elsewhere, &stub(NodeId(3), time(20)));
    let removed = disown(Some(&here), &stamp(30, 2), Hlc::ZERO).expect("the others must learn of it");
    assert_eq!(fields(merge(&elsewhere, &removed)), [""; 0]);
}

#[test]
fn c7_a_cache_does_not_take_a_member_that_it_has_lost_for_removed() {
    let add = |held, member: u64, at_ms| edit(held, Edit::Set(Set, member.to_string().into(), Bytes::new()), &stamp(at_ms, 1), time(10));
    let elsewhere = edit(None, Edit::Set(Set, "lost".into(), Bytes::new()), &stamp(10, 1), Hlc::ZERO);
    let mut here = add(None, 0, 20);
    for member in 1..20 {
        here = add(Some(here), member, member * 1000);
        here = edit(Some(here), Edit::Remove((member - 1).to_string().into()), &stamp(member * 1000 + 1, 1), time(10));
    }
    assert_eq!(fields(merge(&elsewhere, &here)), ["lost", "19"]);
}

#[test]
fn c5_a_set_that_was_emptied_is_not_taken_for_lost() {
    let add = |held, member: &'static str, at_ms, lost| edit(held, Edit::Set(Set, member.into(), Bytes::new()), &stamp(at_ms, 1), lost);
    let remove = |held, member: &'static str, at_ms| edit(Some(held), Edit::Remove(member.into()), &stamp(at_ms, 1), Hlc::ZERO);
    let first = add(None, "anchor", 10, Hlc::ZERO);
    let sent = add(Some(first.clone()), "new", 20, Hlc::ZERO);
    let delta = ObjectChanges::since(sent.as_object().expect("an object"), NodeId(1), time(15)).expect("the anchor is older");
    let changes = ObjectChanges::of(&delta).expect("changes");
    assert!(changes.are_included_in(&remove(remove(sent, "anchor", 30), "new", 31)));
    assert!(!changes.are_included_in(&add(None, "begun again", 30, time(20))));

    let other_key_lost = Loss { through: time(12), settled: Hlc::ZERO };
    assert_eq!(other_key_lost.admit_changes(Some(&remove(first, "anchor", 18)), changes), None, "it must be pulled");
}
