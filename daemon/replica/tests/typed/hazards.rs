//! Ways in which plain `crdts` loses data or diverges (E1, E2, E6). Each is first demonstrated on `crdts`, then shown not to occur here. If
//! a test of `crdts` fails after an upgrade, that hazard has been fixed upstream.

use std::assert_matches;

use crdts::orswot::Op;
use crdts::{CmRDT, CvRDT, Dot, MVReg, Map, Orswot, PNCounter};
use isochrone_replica::{Applied, FieldView};

use crate::fixtures::{bytes, count, daemon, exchange, map, put, text, update};

type Counters = Map<&'static str, PNCounter<u8>, u8>;

fn crate_add(map: &Counters, actor: u8, steps: u64) -> crdts::map::Op<&'static str, PNCounter<u8>, u8> {
    map.update("hits", map.read_ctx().derive_add_ctx(actor), |counter, _| counter.inc_many(actor, steps))
}

fn crate_value(map: &Counters) -> Option<String> {
    map.get(&"hits").val.map(|counter| counter.read().to_string())
}

/// The values at two replicas of the `crdts` map, after a remove on one and a concurrent increment on the other.
fn crate_remove_and_add() -> [Option<String>; 2] {
    let (mut a, mut b) = (Counters::new(), Counters::new());
    let first = crate_add(&a, 1, 100);
    a.apply(first.clone());
    b.apply(first);
    let removal = a.rm("hits", a.get(&"hits").derive_rm_ctx());
    a.apply(removal.clone());
    let second = crate_add(&b, 2, 1);
    b.apply(second.clone());
    a.apply(second);
    b.apply(removal);
    [crate_value(&a), crate_value(&b)]
}

#[test]
fn e1_the_crates_map_of_counters_diverges_when_a_remove_meets_an_add() {
    let [a, b] = crate_remove_and_add();
    assert_ne!(a, b, "the hazard that E1 guards against is still there");
}

#[test]
fn e1_a_map_counter_shows_1_everywhere_when_a_remove_meets_an_add_of_1() {
    let (mut a, mut b) = (daemon(1), daemon(2));
    b.apply(&a.accept(1, &map(&[], &[], &[("hits", 100)])));
    let removal = a.accept(2, &map(&[], &["hits"], &[]));
    let add = b.accept(2, &map(&[], &[], &[("hits", 1)]));
    let (mut c, mut d) = (a.clone(), b.clone());
    a.apply(&add);
    b.apply(&removal);
    c.pull(&d.clone());
    d.pull(&c.clone());
    for one in [&a, &b, &c, &d] {
        assert_eq!(one.field(3, "hits"), Some(FieldView::Counter(1)));
    }
    exchange(&mut [a, b, c, d]);
}

fn crate_adds() -> [Op<&'static str, u8>; 3] {
    [(1, "one"), (2, "two"), (3, "three")].map(|(counter, member)| Op::Add { dot: Dot::new(7, counter), members: vec![member] })
}

#[test]
fn e2_the_crate_out_of_order_loses_an_operation_for_ever_and_a_later_merge_spreads_the_loss() {
    let [one, two, three] = crate_adds();
    let (mut complete, mut skipped) = (Orswot::new(), Orswot::new());
    [one.clone(), two.clone(), three.clone()].into_iter().for_each(|op| complete.apply(op));
    [three, one, two].into_iter().for_each(|op| skipped.apply(op));
    assert_eq!(skipped.read().val.len(), 1, "the hazard that E2 guards against is still there");
    skipped.merge(complete.clone());
    assert_eq!(skipped.read().val.len(), 1, "a merge does not repair it");
    complete.merge(skipped);
    assert_eq!(complete.read().val.len(), 1, "and spreads the loss to the complete replica");
}

#[test]
fn e2_out_of_order_is_a_gap_and_a_pulled_state_closes_it() {
    for changes in [
        [update(&["one"], &[]), update(&["two"], &[]), update(&["three"], &[])],
        [map(&[("one", "1")], &[], &[]), map(&[], &[], &[("two", 2)]), map(&[("three", "3")], &[], &[])],
        [put("one", None), put("two", None), put("three", None)],
    ] {
        let (mut writer, mut replica) = (daemon(1), daemon(2));
        let deltas: Vec<_> = (1..).zip(&changes).map(|(ms, change)| writer.accept(ms, change)).collect();
        assert_eq!(replica.apply(&deltas[2]), Applied::Gap);
        assert_eq!(replica.state, None, "nothing was applied");
        assert_matches!(replica.apply(&deltas[0]), Applied::Changed(_));
        assert_eq!(replica.apply(&deltas[2]), Applied::Gap);
        replica.pull(&writer);
        assert_eq!(replica.state, writer.state);
        assert_eq!(replica.apply(&deltas[1]), Applied::Covered);
        assert_eq!(replica.state, writer.state);
    }
}

#[test]
fn e2_a_lost_removal_is_a_gap_too() {
    let (mut writer, mut replica) = (daemon(1), daemon(2));
    replica.apply(&writer.accept(1, &update(&["one"], &[])));
    let _lost = writer.accept(2, &update(&[], &["one"]));
    let later = writer.accept(3, &update(&["two"], &[]));
    assert_eq!(replica.apply(&later), Applied::Gap, "removals in crdts have no dot, so it would not detect this");
}

#[test]
fn e2_a_removal_of_what_has_not_arrived_is_a_gap() {
    let (mut first, mut second, mut replica) = (daemon(1), daemon(2), daemon(3));
    second.apply(&first.accept(1, &update(&["one"], &[])));
    let removal = second.accept(2, &update(&[], &["one"]));
    assert_eq!(replica.apply(&removal), Applied::Gap);
    replica.pull(&second);
    assert_eq!(replica.members(3), Vec::<bytes::Bytes>::new());
}

#[test]
fn e2_the_crates_add_all_spends_one_dot_twice() {
    let mut set = Orswot::<&str, u8>::new();
    set.apply(set.add_all(["one", "two"], set.read_ctx().derive_add_ctx(7)));
    assert!(set.validate_merge(&set).is_err(), "the hazard that E2 guards against is still there");
}

#[test]
fn e2_members_added_together_have_dots_of_their_own() {
    let (mut a, mut b) = (daemon(1), daemon(2));
    let delta = a.accept(1, &update(&["one", "two", "one"], &[]));
    b.apply(&delta);
    exchange(&mut [a.clone(), b.clone()]);
    b.accept(2, &update(&[], &["one"]));
    exchange(&mut [a, b]);
}

#[test]
fn e12_the_crates_counter_loses_what_passes_64_bits_or_panics() {
    let counted = std::panic::catch_unwind(|| {
        let mut counter = PNCounter::<u8>::new();
        counter.apply(counter.inc_many(7, u64::MAX));
        counter.apply(counter.inc_many(7, 10));
        counter.read().to_string()
    });
    // With overflow checks it panics; without, the sum wraps below what is held and the add is dropped.
    assert!(counted.is_err() || counted.is_ok_and(|value| value == u64::MAX.to_string()), "the hazard is still there");
}

#[test]
fn e12_a_counter_never_overflows_64_bits() {
    let mut one = daemon(1);
    one.accept(1, &count(i64::MAX));
    assert!(one.write(2, None, &count(1)).is_err());
    one.accept(3, &count(-i64::MAX));
    one.accept(4, &count(i64::MAX));
    one.accept(5, &count(-i64::MAX));
    assert!(one.write(6, None, &count(3)).is_err(), "one actor's total would overflow 64 bits");
    assert_eq!(one.view(7), Some(isochrone_replica::View::Counter(0)));
}

#[test]
fn e1_the_crates_register_loses_a_blind_put_when_the_daemon_is_the_actor() {
    let mut register = MVReg::<&str, u8>::new();
    for value in ["of one client", "of another client"] {
        let put = register.write(value, register.read_ctx().derive_add_ctx(7));
        register.apply(put);
    }
    assert_eq!(register.read().val, ["of another client"], "the hazard that E1 guards against is still there");
}

#[test]
fn e1_two_blind_puts_through_one_daemon_both_stay_until_one_replaces_them() {
    let mut one = daemon(1);
    one.accept(1, &put("of one client", None));
    one.accept(2, &put("of another client", None));
    let (values, context) = one.values(3);
    assert_eq!(values, [text("of one client"), text("of another client")]);
    one.accept(4, &put("of both", Some(context)));
    assert_eq!(one.values(5).0, [text("of both")]);
}

#[test]
fn e6_the_bytes_of_the_crates_sets_differ_between_equal_sets() {
    let build = || {
        let mut set = Orswot::<u32, u8>::new();
        (0..64).for_each(|member| set.apply(set.add(member, set.read_ctx().derive_add_ctx(7))));
        set
    };
    let encoded = |set: &Orswot<u32, u8>| postcard::to_vec(set).expect("encodes");
    let (first, mut others) = (build(), (0..8).map(|_| build()));
    let differs = |other: Orswot<u32, u8>| other == first && encoded(&other) != encoded(&first);
    assert!(others.any(differs), "the hazard that E6 guards against is still there");
}

#[test]
fn e6_equal_states_have_equal_bytes_however_they_came_about() {
    let (mut a, mut b) = (daemon(1), daemon(2));
    for member in 0..64 {
        let delta = a.accept(member + 1, &update(&[&member.to_string()], &[]));
        if member % 2 == 0 {
            b.apply(&delta);
        }
    }
    b.pull(&a);
    assert_eq!(bytes(a.held()), bytes(b.held()));
}
