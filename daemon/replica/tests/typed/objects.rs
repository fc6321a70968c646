//! R1, R2, R5: the merge laws of Redis objects, and what concurrent edits mean.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId, Version, WallMicros};
use isochrone_replica::CollectionKind::{self, Hash, Set, SortedSet};
use isochrone_replica::internal::{self, CachedValue, FillOrder, TagHash};
use isochrone_replica::{Addend, Edit, EditStamp, Live, Record, RedisObject, SettledTime};
use proptest::prelude::*;

use crate::fixtures::version;

const NODES: usize = 3;

fn text(text: impl Display) -> Bytes {
    format!("{text}").into()
}

fn merge(one: &Record, other: &Record) -> Record {
    one.clone().merge(other.clone()).expect("values always merge")
}

fn encoded(record: &Record) -> Vec<u8> {
    postcard::to_vec(record).expect("encodes")
}

fn packed(object: &RedisObject) -> Vec<u8> {
    let mut bytes = Vec::new();
    object.pack(object.version(), &mut bytes);
    bytes
}

/// The replicas of one key. Every step takes a millisecond.
struct Replicas {
    records: [Record; NODES],
    now_ms: u64,
    settled: Hlc,
    is_format_4: bool,
}

impl Replicas {
    fn new() -> Self {
        Self { records: [(); NODES].map(|()| Record::tombstone(Version::default())), now_ms: 1, settled: Hlc::ZERO, is_format_4: false }
    }

    fn issue(&mut self, node: usize) -> Version {
        self.now_ms += 1;
        version(self.now_ms, node as u128 + 1)
    }

    fn now(&self) -> WallMicros {
        WallMicros(self.now_ms * 1000)
    }

    fn live(&self, node: usize) -> Option<Live> {
        self.records[node].clone().into_visible(self.now(), 0)
    }

    fn string(&self, node: usize) -> Option<Bytes> {
        self.live(node).filter(|live| live.content_type.is_none()).map(|live| live.value)
    }

    fn collection(&self, node: usize) -> Option<(CollectionKind, BTreeMap<Bytes, Bytes>)> {
        CollectionKind::decode(&self.live(node)?).map(|(kind, elements)| (kind, elements.into_iter().collect()))
    }

    fn members(&self, node: usize) -> Vec<Bytes> {
        self.collection(node).into_iter().flat_map(|(_, elements)| elements.into_keys()).collect()
    }

    fn set(&mut self, node: usize, value: impl Display) {
        self.records[node] = Record::live(self.issue(node), Live { value: text(value), content_type: None, expires_at: None });
    }

    fn cache(&mut self, node: usize, value: i64, missed_ms_ago: Option<u64>) {
        let fill = missed_ms_ago.map(|ms| FillOrder::new(version(self.now_ms.saturating_sub(ms).max(1), 0).hlc));
        let live = Live { value: text(value), content_type: None, expires_at: (value > 4).then(|| self.now().plus_millis(9)) };
        let mut cached = CachedValue { live, tags: vec![TagHash::of(&text(value))], stale_window_ms: 3, fill };
        if let Some(order) = cached.fill.as_mut().filter(|_| value % 2 == 0) {
            order.follow(internal::last_change(&self.records[node]));
        }
        let record = cached.into_record(self.issue(node), 5);
        self.records[node] = merge(&self.records[node], &record);
    }

    fn delete(&mut self, node: usize) {
        let stamp = self.stamp(node);
        let held = self.records[node].clone();
        let delete = |held| internal::delete(Some(held), &stamp);
        if self.is_format_4 && self.collection(node).is_some_and(|(kind, _)| kind != CollectionKind::Hash) {
            assert_eq!(delete(internal::reduced_for_delete(held.clone())), delete(held.clone()));
        }
        self.records[node] = if self.is_format_4 { delete(held) } else { Record::tombstone(stamp.version) };
    }

    fn stamp(&mut self, node: usize) -> EditStamp {
        EditStamp { version: self.issue(node), now: self.now(), stable: self.settled, settled: self.settled }
    }

    fn edit(&mut self, node: usize, edit: Edit) {
        let stamp = self.stamp(node);
        let held = Some(self.records[node].clone());
        self.records[node] = if self.is_format_4 { internal::edit(held, edit, &stamp) } else { Record::edited(held, edit, &stamp) };
    }

    fn expire(&mut self, node: usize, in_ms: Option<u64>) {
        self.edit(node, Edit::Expire(in_ms.map(|ms| self.now().plus_millis(ms))));
    }

    fn add(&mut self, node: usize, member: impl Display) {
        self.edit(node, Edit::Set(Set, text(member), Bytes::new()));
    }

    fn increment(&mut self, node: usize, by: i64) {
        self.edit(node, Edit::Increment(Addend::Integer(by), text(number(self.string(node).as_ref()) + by)));
    }

    fn increment_element(&mut self, node: usize, kind: CollectionKind, name: Bytes, by: i64) {
        let result = text(number(self.collection(node).unwrap_or((kind, BTreeMap::new())).1.get(&name)) + by);
        let by = if kind == Hash { Addend::Integer(by) } else { Addend::Float(by as f64) };
        self.edit(node, Edit::IncrementElement(kind, name, by, result));
    }

    fn pull(&mut self, node: usize, from: usize) {
        self.records[node] = merge(&self.records[node], &self.records[from]);
    }

    fn converge(&mut self) {
        (0..2).for_each(|_| (0..NODES).for_each(|node| self.pull((node + 1) % NODES, node)));
        assert!(self.records.iter().all(|record| encoded(record) == encoded(&self.records[0])));
    }

    /// Skips a step that Redis would reject with `WRONGTYPE`, or that needs a key that is missing.
    fn play(&mut self, node: usize, step: &Step) {
        let (kind, exists) = (self.collection(node).map(|(kind, _)| kind), self.live(node).is_some());
        let accepts = |wanted| !exists || kind == wanted;
        match *step {
            Step::Set(value) => self.set(node, value),
            Step::Cache { value, missed_ms_ago } if self.is_format_4 => self.cache(node, value, missed_ms_ago),
            Step::FinishUpgrade => self.is_format_4 = true,
            Step::Delete => self.delete(node),
            Step::Flush => self.records[node] = self.records[node].clone().after_flush(self.issue(node)),
            Step::Pull(from) => self.pull(node, from),
            Step::Increment(by) if accepts(None) => self.increment(node, by),
            Step::Expire(in_ms) if exists => self.expire(node, in_ms),
            Step::SetElement(Set, name, _) if accepts(Some(Set)) => self.add(node, name),
            Step::SetElement(kind, name, value) if accepts(Some(kind)) => self.edit(node, Edit::Set(kind, text(name), text(value))),
            Step::IncrementElement(kind, name, by) if accepts(Some(kind)) => self.increment_element(node, kind, text(name), by),
            Step::Remove(name) if self.members(node).contains(&text(name)) => self.edit(node, Edit::Remove(text(name))),
            _ => {}
        }
    }
}

fn number(text: Option<&Bytes>) -> i64 {
    text.map_or(0, |text| String::from_utf8_lossy(text).parse().expect("a number"))
}

#[derive(Debug, Clone)]
enum Step {
    Set(i64),
    /// A tagged value, which may be a fill.
    Cache {
        value: i64,
        missed_ms_ago: Option<u64>,
    },
    FinishUpgrade,
    Delete,
    Flush,
    Pull(usize),
    Increment(i64),
    Expire(Option<u64>),
    SetElement(CollectionKind, u8, i64),
    IncrementElement(CollectionKind, u8, i64),
    Remove(u8),
}

fn history() -> impl Strategy<Value = Vec<(usize, Step)>> {
    let (name, value) = (0..3_u8, -3..9_i64);
    let kind = |kinds: &[CollectionKind]| prop::sample::select(kinds.to_vec());
    let step = prop_oneof![
        1 => value.clone().prop_map(Step::Set),
        2 => (value.clone(), prop::option::of(0..12_u64)).prop_map(|(value, missed_ms_ago)| Step::Cache { value, missed_ms_ago }),
        3 => Just(Step::FinishUpgrade),
        3 => Just(Step::Delete),
        1 => Just(Step::Flush),
        6 => (0..NODES).prop_map(Step::Pull),
        3 => value.clone().prop_map(Step::Increment),
        3 => prop::option::of(1..12_u64).prop_map(Step::Expire),
        6 => (kind(&[Hash, Set, SortedSet]), name.clone(), value.clone()).prop_map(|(kind, name, value)| Step::SetElement(kind, name, value)),
        5 => (kind(&[Hash, SortedSet]), name.clone(), value).prop_map(|(kind, name, by)| Step::IncrementElement(kind, name, by)),
        6 => name.prop_map(Step::Remove),
    ];
    prop::collection::vec((0..NODES, step), 1..50)
}

/// Every state that a replica has during a history.
fn states_of(history: &[(usize, Step)]) -> Vec<Record> {
    let mut replicas = Replicas::new();
    let state_after = |(node, step): &(usize, Step)| {
        replicas.play(*node, step);
        replicas.records[*node].clone()
    };
    history.iter().map(state_after).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn r1_merge_is_commutative_associative_and_idempotent(
        history in history(),
        picks in prop::collection::vec(any::<[prop::sample::Index; 3]>(), 8),
    ) {
        let states = states_of(&history);
        for [a, b, c] in picks.iter().map(|picks| picks.map(|pick| pick.get(&states))) {
            let both = merge(a, b);
            prop_assert_eq!(encoded(&merge(a, a)), encoded(a));
            prop_assert_eq!(encoded(&both), encoded(&merge(b, a)));
            prop_assert_eq!(encoded(&merge(&both, b)), encoded(&both));
            prop_assert_eq!(encoded(&merge(&both, c)), encoded(&merge(a, &merge(b, c))));
            prop_assert_eq!(both.version > a.version, both != *a, "the version rises with every change");
        }
    }

    #[test]
    fn r1_an_edit_includes_the_state_before_it_and_its_delta_is_enough(history in history()) {
        let mut replicas = Replicas::new();
        for (node, step) in &history {
            let (before, since) = (replicas.records[*node].clone(), version(replicas.now_ms, 0).hlc);
            replicas.play(*node, step);
            let after = &replicas.records[*node];
            prop_assert_eq!(&merge(&before, after), after);
            prop_assert_eq!(&postcard::from_bytes::<Record>(&encoded(after)).expect("decodes"), after);
            if let Some(object) = after.as_object().filter(|_| !matches!(step, Step::Pull(_))) {
                let delta = Record::of_object(object.changes_since(NodeId(*node as u128 + 1), since));
                prop_assert_eq!(&merge(&before, &delta), after);
            }
        }
        replicas.converge();
    }

    /// Only writers send their state, so no replica learns what another's merge has left.
    #[test]
    fn c1_replication_alone_makes_replicas_equal_while_removed_elements_are_dropped_and_written_again(
        kind in prop::sample::select(vec![Hash, Set, SortedSet]),
        steps in prop::collection::vec((0..NODES, 0..12_u8, 1..8_u8), 1..60),
    ) {
        let mut replicas = Replicas { is_format_4: true, ..Replicas::new() };
        let mut unsent = BTreeSet::new();
        for (node, action, count) in steps {
            match action {
                0..7 => {
                    for name in 0..count {
                        let step = match action {
                            0 if kind != Set => Step::IncrementElement(kind, name, 1),
                            0..3 => Step::SetElement(kind, name, 1),
                            3 if count == 1 => Step::Delete,
                            _ => Step::Remove(name),
                        };
                        replicas.play(node, &step);
                    }
                    unsent.extend((0..NODES).map(|peer| (peer, node)));
                }
                7..9 => {
                    let from = usize::from(count) % NODES;
                    unsent.remove(&(node, from));
                    replicas.pull(node, from);
                }
                _ => {
                    for (node, from) in std::mem::take(&mut unsent) {
                        replicas.pull(node, from);
                    }
                    prop_assert_eq!(&replicas.records[1..], &replicas.records[..NODES - 1]);
                    replicas.settled = version(replicas.now_ms, 0).hlc;
                }
            }
        }
    }

    #[test]
    fn r2_a_replica_that_has_every_settled_write_has_no_outdated_parts(before in history(), after in history()) {
        let mut replicas = Replicas::new();
        for (node, step) in &before {
            replicas.play(*node, step);
        }
        replicas.converge();
        replicas.settled = version(replicas.now_ms, 0).hlc;
        for (node, step) in &after {
            replicas.play(*node, step);
            let [source, own, _] = &replicas.records;
            prop_assert_eq!(internal::without_outdated_parts(&merge(own, source), Some(source), replicas.settled), None);
        }
    }

    /// A client sets the TTL only when it creates the key.
    #[test]
    fn c4_no_merge_leaves_a_key_without_the_ttl_that_its_creators_gave_it(history in history()) {
        let mut replicas = Replicas { is_format_4: true, ..Replicas::new() };
        for (node, step) in history.iter().filter(|(_, step)| !matches!(step, Step::Expire(_) | Step::Set(_) | Step::Cache { .. })) {
            let existed = replicas.live(*node).is_some();
            replicas.play(*node, step);
            if !existed && !matches!(step, Step::Pull(_)) {
                replicas.play(*node, &Step::Expire(Some(1000)));
            }
            prop_assert!(replicas.live(*node).is_none_or(|live| live.expires_at.is_some()), "{:?}", replicas.records[*node]);
        }
    }

    #[test]
    fn r1_every_increment_counts_once(base in prop::option::of(-9..9_i64), steps in prop::collection::vec((0..NODES, 0..NODES, -9..9_i64), 1..40)) {
        let mut replicas = Replicas::new();
        base.iter().for_each(|base| replicas.set(0, base));
        replicas.converge();
        for (node, from, by) in &steps {
            replicas.pull(*node, *from);
            replicas.increment(*node, *by);
        }
        replicas.converge();
        prop_assert_eq!(replicas.string(0), Some(text(base.unwrap_or(0) + steps.iter().map(|step| step.2).sum::<i64>())));
    }

    /// In the model, a member is present if a replica knows of an add of it that no known remove had seen.
    #[test]
    fn r2_a_set_matches_an_observed_remove_set_while_removed_members_are_dropped(
        steps in prop::collection::vec((0..NODES, 0..10_u8, 0..24_u8), 1..200),
        is_member_away in any::<bool>(),
    ) {
        let mut replicas = Replicas { is_format_4: is_member_away, ..Replicas::new() };
        let mut known: [BTreeSet<(bool, u8, usize)>; NODES] = Default::default();
        for (id, (node, action, member)) in steps.into_iter().enumerate() {
            replicas.now_ms += 200;
            match action {
                0..4 => {
                    replicas.add(node, member);
                    known[node].insert((true, member, id));
                }
                4..8 => {
                    let oldest = replicas.live(node).and_then(|live| CollectionKind::decode(&live)?.1.into_iter().next());
                    // Most removals take the oldest member, as in a sliding window.
                    let member = match oldest {
                        Some((name, _)) if action > 4 => number(Some(&name)) as u8,
                        _ => member,
                    };
                    replicas.play(node, &Step::Remove(member));
                    let seen: Vec<_> = known[node].iter().filter(|add| add.1 == member).map(|add| (false, member, add.2)).collect();
                    known[node].extend(seen);
                }
                8 => {
                    let from = usize::from(member) % NODES;
                    replicas.pull(node, from);
                    known[node] = &known[node] | &known[from];
                }
                _ => {
                    replicas.converge();
                    if !is_member_away {
                        replicas.settled = version(replicas.now_ms, 0).hlc;
                    }
                    let all: BTreeSet<_> = known.iter().flatten().copied().collect();
                    known.fill(all);
                }
            }
            let present = known[node].iter().filter(|(is_add, member, id)| *is_add && !known[node].contains(&(false, *member, *id)));
            prop_assert_eq!(replicas.members(node), Vec::from_iter(present.map(|add| text(add.1)).collect::<BTreeSet<_>>()));
        }
    }

    #[test]
    fn every_object_survives_packing(first in any::<i32>(), history in history()) {
        let after_increment = [&[(0, Step::Increment(first.into()))], &history[..]].concat();
        for state in [states_of(&history), states_of(&after_increment)].concat() {
            let unpacked = state.as_object().and_then(|object| RedisObject::unpack(state.version, &packed(object)));
            prop_assert_eq!(unpacked.as_ref(), state.as_object());
        }
    }

    #[test]
    fn a_damaged_object_is_rejected_or_usable(history in history(), damage in prop::collection::vec(any::<(usize, u8)>(), 1..4)) {
        let states = states_of(&history);
        let Some(intact) = states.iter().rev().find(|state| state.as_object().is_some()) else { return Ok(()) };
        let mut bytes = Vec::new();
        intact.as_object().expect("an object").encode(&mut bytes);
        let length = bytes.len();
        damage.into_iter().for_each(|(at, byte)| bytes[at % length] = byte);
        if let Some(damaged) = RedisObject::decode(&bytes).map(Record::of_object) {
            prop_assert_eq!(&postcard::from_bytes::<Record>(&encoded(&damaged)).expect("decodes"), &damaged);
            _ = merge(&damaged, intact).into_visible(WallMicros(0), 0);
        }
    }
}

#[test]
fn a_counter_packs_into_a_few_bytes_until_it_has_another_part() {
    let edited = |held, node, ms, edit| {
        Record::edited(held, edit, &EditStamp { version: version(ms, node), now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO })
    };
    let add = |by: i64, result: i64| Edit::Increment(Addend::Integer(by), text(result));
    let new = edited(None, 1, 5, add(7, 7));
    let changes = [
        (1, add(-9, -2), true),
        (2, add(1, 8), false),
        (1, Edit::Increment(Addend::Float(0.5), text(7.5)), false),
        (1, Edit::Expire(Some(WallMicros(1 << 40))), false),
    ];
    for (node, edit, is_short) in changes {
        let record = edited(Some(new.clone()), node, 6, edit);
        let bytes = packed(record.as_object().expect("an object"));
        assert_eq!((RedisObject::unpack(record.version, &bytes).as_ref(), bytes.len() <= 6), (record.as_object(), is_short));
    }
}

#[test]
fn a_later_set_or_delete_resets_increments_that_it_has_not_seen() {
    let mut replicas = Replicas::new();
    replicas.increment(0, 5);
    replicas.set(1, 100);
    replicas.increment(2, 1);
    replicas.converge();
    assert_eq!(replicas.string(0), Some(text(101)));
    replicas.increment(0, 5);
    replicas.delete(1);
    replicas.converge();
    assert_eq!(replicas.live(0), None);
}

#[test]
fn of_two_types_created_at_once_one_wins_and_the_other_never_appears() {
    let mut replicas = Replicas::new();
    replicas.edit(0, Edit::Set(Hash, text("field"), text(1)));
    replicas.add(1, "member");
    replicas.converge();
    assert_eq!(replicas.collection(1), Some((Hash, [(text("field"), text(1))].into())));
    replicas.edit(2, Edit::Remove(text("field")));
    replicas.converge();
    assert_eq!(replicas.live(1), None);
}

#[test]
fn a_removal_takes_away_only_the_increments_that_it_has_seen() {
    let mut replicas = Replicas::new();
    replicas.increment_element(0, SortedSet, text("a"), 10);
    replicas.converge();
    replicas.increment_element(0, SortedSet, text("a"), 3);
    replicas.edit(1, Edit::Remove(text("a")));
    replicas.converge();
    assert_eq!(replicas.collection(2), Some((SortedSet, [(text("a"), text(3))].into())));
}

#[test]
fn a_deadline_can_be_shortened_and_never_brings_back_an_older_state() {
    let mut replicas = Replicas::new();
    replicas.set(0, "old");
    replicas.expire(0, Some(1000));
    replicas.converge();
    replicas.expire(1, Some(10));
    replicas.converge();
    assert!(replicas.live(2).is_some());
    replicas.now_ms += 20;
    assert_eq!(replicas.live(2), None);

    replicas.set(0, "old");
    replicas.converge();
    replicas.set(0, "new");
    replicas.expire(1, None);
    replicas.converge();
    assert_eq!(replicas.string(1), Some(text("new")));
    replicas.delete(0);
    replicas.expire(1, Some(1000));
    replicas.converge();
    assert_eq!(replicas.live(1), None);
}

#[test]
fn two_nodes_that_restart_an_expired_counter_both_count() {
    let mut replicas = Replicas::new();
    replicas.increment(0, 50);
    replicas.expire(0, Some(5));
    replicas.converge();
    replicas.now_ms += 20;
    replicas.increment(0, 1);
    replicas.increment(1, 2);
    replicas.converge();
    assert_eq!(replicas.live(2), Some(Live { value: text(3), content_type: None, expires_at: None }));
}

#[test]
fn r5_a_flush_keeps_only_later_members() {
    let mut replicas = Replicas::new();
    replicas.add(0, "before");
    let flush = replicas.issue(1);
    replicas.add(0, "after");
    replicas.records[0] = replicas.records[0].clone().after_flush(flush);
    assert_eq!(replicas.members(0), [text("after")]);
}

#[test]
fn r2_a_set_with_changing_members_stays_small_and_a_large_one_has_small_deltas() {
    let mut replicas = Replicas::new();
    for member in 0..2000 {
        replicas.add(0, member + 1);
        replicas.edit(0, Edit::Remove(text(member)));
        replicas.settled = version(replicas.now_ms, 0).hlc;
    }
    assert!(encoded(&replicas.records[0]).len() < 300);
    (0..2000).for_each(|member| replicas.add(0, member));
    let since = version(replicas.now_ms - 1, 0).hlc;
    let delta = replicas.records[0].as_object().expect("an object").changes_since(NodeId(1), since);
    assert_eq!(delta.elements(Set), [(text(1999), Bytes::new())]);
}

#[test]
fn c7_a_sliding_window_stays_small_while_a_member_is_away_and_keeps_what_that_member_added() {
    let mut replicas = Replicas { is_format_4: true, ..Replicas::new() };
    replicas.add(0, 0);
    replicas.converge();
    replicas.add(2, "away");
    for member in 0..2000 {
        let node = member % 2;
        replicas.now_ms += 100;
        replicas.add(node, member + 1);
        replicas.edit(node, Edit::Remove(text(member)));
        replicas.pull(1 - node, node);
        assert!(encoded(&replicas.records[node]).len() < 1000, "after {member}");
    }
    replicas.converge();
    assert_eq!(replicas.members(2), [text(2000), text("away")]);
}

#[test]
fn r2_a_time_is_settled_once_everything_written_before_it_became_stable_is_stable() {
    let mut time = SettledTime::default();
    assert_eq!([(10, 25), (20, 35), (25, 40), (39, 50)].map(|(stable, issued)| time.advance(Hlc(stable), Hlc(issued)).0), [0, 0, 10, 10]);
    assert_eq!(time.advance(Hlc(40), Hlc(60)), Hlc(25));
}

/// The object uses the optional parts of the encoding.
#[test]
fn m3_an_object_keeps_its_bytes_in_cluster_format_3() {
    const PINNED: &str = "\
        80d089020380c08599feffffff5f0200000000010000000004bf010000000000426800000000000000000000000000000000037f81f02e81b0ea0104\
        000000000000000000000000000000010101350081e0da010590943d81e05d038190cb010481c03e0800000000000000000000000000000002010001\
        018190cb01068190cb0100bfc003808080808080808b4004352e35300401066d656d6265720281c03e080000056669656c640281a01f0281f02e0131\
        0005636f756e74010181d00f0181d00f050081d00f0500010101330281d08c010b81904e000000";
    let mut replicas = Replicas::new();
    replicas.set(0, 5);
    replicas.expire(0, Some(1000));
    replicas.edit(0, Edit::Increment(Addend::Float(0.5), text("5.50")));
    (0..4).for_each(|member| replicas.add(1, member));
    (0..4).for_each(|member| replicas.edit(1, Edit::Remove(text(member))));
    replicas.settled = version(replicas.now_ms - 1, 0).hlc;
    replicas.add(1, "member");
    (0..2).for_each(|value| replicas.edit(2, Edit::Set(Hash, text("field"), text(value))));
    replicas.increment_element(2, Hash, text("count"), -3);
    replicas.edit(2, Edit::Remove(text("count")));
    replicas.converge();
    assert_eq!(encoded(&replicas.records[0]).iter().map(|byte| format!("{byte:02x}")).collect::<String>(), PINNED);
}

#[test]
fn a_plain_collection_is_deleted_alike_when_it_is_reduced() {
    let stamp = EditStamp { version: version(9, 2), now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO };
    let delete = |held| internal::delete(Some(held), &stamp);
    for kind in [Set, SortedSet] {
        let whole = Record::live(version(5, 1), kind.encode((0..100).map(|number| (text(number), text(number))), None));
        let reduced = internal::reduced_for_delete(whole.clone());
        assert!(reduced.bytes() < whole.bytes() / 10);
        assert_eq!(delete(reduced), delete(whole));
    }
}

#[test]
fn f2_the_changes_of_a_fill_do_not_build_on_another_fill_of_the_same_time() {
    let mut replicas = Replicas { is_format_4: true, now_ms: 10, ..Replicas::new() };
    replicas.cache(0, 1, Some(5));
    replicas.cache(1, 3, Some(6));
    let fills = [replicas.records[0].clone(), replicas.records[1].clone()];
    replicas.pull(0, 1);
    let since = version(replicas.now_ms, u128::MAX).hlc;
    replicas.expire(0, Some(100));
    let object = replicas.records[0].as_object().expect("an object");
    let delta = internal::ObjectChanges::since(object, NodeId(1), since).expect("only the deadline is new");
    let changes = internal::ObjectChanges::of(&delta).expect("changes");
    for fill in &fills {
        let is_winner = fill.clone().into_visible(replicas.now(), 0).map(|live| live.value) == replicas.string(0);
        assert_eq!(changes.builds_on(fill), is_winner);
    }
}
