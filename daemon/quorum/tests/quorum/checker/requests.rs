//! Tests of request deduplication, preconditions and reported outcomes.

use std::assert_matches;

use isochrone_ident::WallMicros;
use isochrone_quorum::{
    AcceptSent, Accepted, AcceptorRequest, Act, Began, Change, Content, Effect, Expect, Failure, FailureReason, Mutation, OperationStats,
    Outcome, Output, Proposal, ProposalKind, Proposer, Refusal, RequestId, Revision, Value, Verdict,
};

use crate::checker::harness::{Harness, NOW, accept, assert_detects, ballot, collect, collect_of, live, owner, put, record, value};
use crate::checker::world::{key, slot};

/// Runs a change in one uncontended round, and returns its verdict.
fn change(harness: &mut Harness, proposer: &mut Proposer, change: Change) -> Verdict {
    match harness.run(proposer, ProposalKind::Change(change), &[0, 1, 2]) {
        Some(Ok(Outcome::Written(verdict))) => verdict,
        other => panic!("{other:?}"),
    }
}

fn request(number: u8, expect: Expect, act: Act) -> Change {
    let id = RequestId { nonce: u128::from(number), print: u64::from(number), until: WallMicros(NOW.0 + 400) };
    Change { id, expect, fence: None, act }
}

#[test]
fn q11_another_request_under_the_same_nonce_is_refused() {
    assert_detects(Mutation::TrustNonces, |harness| {
        let mut writer = harness.proposer(0, 1);
        let first = request(1, Expect::Anything, Act::Put(value(1)));
        let told = change(harness, &mut writer, first.clone());
        assert_matches!(told, Verdict::Applied { .. });
        assert_eq!(change(harness, &mut writer, first.clone()), told, "a retry gets the original result");
        let other = RequestId { print: 77, ..first.id };
        change(harness, &mut writer, Change { id: other, act: Act::Delete, ..first.clone() }) == Verdict::Refused(Refusal::Reused)
    });
}

#[test]
fn q11_a_request_past_its_window_is_too_old_even_if_its_nonce_is_reused() {
    let mut harness = Harness::new(None);
    let mut writer = harness.proposer(0, 1);
    let first = request(1, Expect::Anything, Act::Put(value(1)));
    change(&mut harness, &mut writer, first.clone());
    let late = RequestId { print: 77, until: WallMicros(NOW.0 - 1), ..first.id };
    assert_eq!(change(&mut harness, &mut writer, Change { id: late, ..first }), Verdict::Refused(Refusal::TooOld));
}

#[test]
fn q7_a_precondition_may_name_several_revisions() {
    let mut harness = Harness::new(None);
    let mut writer = harness.proposer(0, 1);
    let mut next = 0;
    let mut verdict = |harness: &mut Harness, expect| {
        next += 1;
        change(harness, &mut writer, request(next, expect, Act::Put(value(next))))
    };
    let none_there = Verdict::Refused(Refusal::Precondition { found: None });
    assert_eq!(verdict(&mut harness, Expect::AnyOf(vec![Revision(1), Revision(2)])), none_there);
    let Verdict::Applied { revision, .. } = verdict(&mut harness, Expect::NoneOf(vec![Revision(1)])) else {
        panic!("an absent key must satisfy NoneOf")
    };
    let there = Verdict::Refused(Refusal::Precondition { found: Some(revision) });
    assert_eq!(verdict(&mut harness, Expect::NoneOf(vec![Revision(1), revision])), there);
    assert_eq!(verdict(&mut harness, Expect::AnyOf(vec![Revision(1)])), there);
    assert_matches!(verdict(&mut harness, Expect::AnyOf(vec![Revision(1), revision])), Verdict::Applied { .. });
}

#[test]
fn e8_q16_an_expired_value_becomes_a_tombstone_and_is_erased() {
    let mut harness = Harness::new(None);
    let mut writer = harness.proposer(0, 1);
    let over = Value { expires: Some(WallMicros(NOW.0 - 100)), ..value(1) };
    let lasting = Value { expires: Some(WallMicros(NOW.0 + 100)), ..value(2) };
    change(&mut harness, &mut writer, request(1, Expect::Anything, Act::Put(lasting)));
    assert_eq!(
        change(&mut harness, &mut writer, request(2, Expect::Anything, Act::Expire)),
        Verdict::NothingThere,
        "the value has not expired"
    );
    change(&mut harness, &mut writer, request(3, Expect::Present, Act::Put(over)));
    assert_eq!(collect(&mut harness, &[0, 1, 2]), Some(0), "only tombstones are erased");
    let expired = change(&mut harness, &mut writer, request(4, Expect::Anything, Act::Expire));
    assert_matches!(expired, Verdict::Applied { effect: Effect::Expired, .. }, "{expired:?}");
    assert_eq!(change(&mut harness, &mut writer, request(5, Expect::Anything, Act::Expire)), Verdict::NothingThere);
    assert_eq!(collect(&mut harness, &[0, 1, 2]), Some(1));
}

#[test]
fn q10_a_change_lost_in_forwarding_has_an_unknown_outcome_but_a_read_does_not() {
    let lost = Proposal::from(put(1, Expect::Anything)).lost();
    assert!(lost.is_repeat && lost.handed_over);
    assert_eq!(lost.left.failure(FailureReason::NoQuorum), Failure::OutcomeUnknown);
    assert_eq!(lost.lost().left, AcceptSent::SOMEWHERE, "the flag stays set");
    assert_eq!(Proposal::from(ProposalKind::Read).lost().left, AcceptSent::NOTHING);
}

#[test]
fn q10_a_lost_change_that_then_fails_locally_has_an_unknown_outcome() {
    let mut harness = Harness::new(None);
    let mut second = harness.proposer(0, 1);
    harness.submit(&mut second, Proposal::from(put(1, Expect::Anything)).lost());
    let operation = isochrone_quorum::OperationId(harness.operations);
    assert_eq!(second.give_up(NOW, operation).0, Some(Failure::OutcomeUnknown));
}

fn stats_of(harness: &mut Harness, proposer: &mut Proposer, want: ProposalKind, to: &[usize]) -> OperationStats {
    let outputs = harness.submit(proposer, want);
    let rest = harness.deliver(proposer, outputs, to);
    let course = rest.into_iter().find_map(|output| if let Output::Done { course, .. } = output { Some(course) } else { None });
    course.expect("the operation completes")
}

#[test]
fn q12_an_operation_reports_how_it_began_and_its_round_trips() {
    let mut harness = Harness::new(None);
    let mut owner = owner(&mut harness);
    let all = [0, 1, 2];
    let told = |began, trips| OperationStats { began: Some(began), trips };
    assert_eq!(stats_of(&mut harness, &mut owner, put(1, Expect::Anything), &all), told(Began::Granted, 1));
    assert_eq!(stats_of(&mut harness, &mut owner, put(2, Expect::Anything), &all), told(Began::Warm, 1));
    let mut other = harness.proposer(1, 1);
    assert_eq!(stats_of(&mut harness, &mut other, ProposalKind::Read, &all), told(Began::Read, 1));
    harness.ask(0, accept(&record(ballot(90, 3), live(9)), None));
    assert_eq!(stats_of(&mut harness, &mut other, ProposalKind::Read, &all), told(Began::Read, 2), "a write-back");
    let mut third = harness.proposer(2, 1);
    harness.run(&mut third, ProposalKind::Read, &all);
    assert_eq!(stats_of(&mut harness, &mut third, put(3, Expect::Anything), &all), told(Began::Prepared, 2));
}

#[test]
fn q12_a_key_is_warm_while_a_key_promise_or_slot_promise_is_held() {
    let mut harness = Harness::new(None);
    let mut cold = harness.proposer(1, 1);
    assert!(!cold.is_warm(slot(), &key(0)));
    harness.submit(&mut cold, put(9, Expect::Anything));
    assert!(cold.is_warm(slot(), &key(0)), "the next write would follow the one in flight");
    let mut owner = owner(&mut harness);
    assert!(owner.is_warm(slot(), &key(0)) && owner.is_warm(slot(), &key(1)));
    harness.run(&mut owner, put(1, Expect::Anything), &[0, 1, 2]);
    owner.release(slot());
    assert!(owner.is_warm(slot(), &key(0)), "the key's own promise is kept");
    assert!(!owner.is_warm(slot(), &key(1)) && !owner.holds(slot()));
    harness.move_to([1, 2, 3]);
    owner.configure(NOW, std::sync::Arc::clone(&harness.configuration));
    assert!(!owner.is_warm(slot(), &key(0)) && owner.phase(slot()) == Some(harness.configuration.phase));
}

#[test]
fn q18_an_abandoned_slot_acquisition_is_reported_as_not_granted() {
    let mut harness = Harness::new(None);
    let mut owner = harness.proposer(0, 1);
    owner.acquire(slot());
    assert_eq!(owner.release(slot()), [Output::Acquired { slot: slot(), granted: false }]);
    owner.acquire(slot());
    harness.move_to([1, 2, 3]);
    let told = owner.configure(NOW, std::sync::Arc::clone(&harness.configuration));
    assert_eq!(told, [Output::Acquired { slot: slot(), granted: false }]);
}

#[test]
fn q16_the_floor_rises_no_higher_than_the_erased_keys_need() {
    let mut harness = Harness::new(None);
    let kept = Accepted { ballot: ballot(900, 1), ..record(ballot(900, 1), live(1)) };
    harness.ask(0, AcceptorRequest::Accept { key: key(1), record: kept, next: None });
    let tombstone = record(ballot(6, 1), Content::Tombstone);
    (0..3).for_each(|index| drop(harness.ask(index, accept(&tombstone, None))));
    assert_eq!(collect_of(&mut harness, vec![key(0), key(1)], &[0, 1, 2]), Some(1));
    assert_eq!(harness.nodes[0].0.slots[&slot()].floor, 6);
}
