//! Scripted histories that random seeds rarely or never produce. Each passes with the correct code, and fails with its planted bug.

use std::assert_matches;
use std::sync::Arc;

use isochrone_ident::{StoreId, WallMicros};
use isochrone_quorum::{
    AcceptorRequest, AcceptorResponse, Answer, Answered, Ballot, Content, Effect, Expect, Failure, MoveOutput, Mover, MoverOptions,
    Mutation, Nack, OperationId, Outcome, Output, Proposal, ProposalKind, Request, RequestId, Revision, Tag, Verdict, Why,
};

use crate::checker::harness::{
    Harness, NOW, accept, assert_detects, ballot, collect, collect_divergent, is_accept, is_refused, live, member, owner, prepare, put,
    read, record, timer_of,
};
use crate::checker::node::{acceptor_of, member_of};
use crate::checker::world::{key, slot};
use crate::support::Disk;

#[test]
fn q3_a_promise_survives_a_crash() {
    assert_detects(Mutation::VolatilePromise, |harness| {
        harness.ask(0, prepare(ballot(8, 1)));
        harness.crash(0);
        is_refused(&harness.ask(0, prepare(ballot(6, 2))), Why::Promised)
    });
}

#[test]
fn q4_a_message_of_a_past_phase_is_refused() {
    assert_detects(Mutation::NoPhaseCheck, |harness| {
        let late = Request { scope: harness.configuration.scope(), tag: Tag::default(), ask: prepare(ballot(2, 1)) };
        harness.move_to([1, 2, 3]);
        harness.ask(1, AcceptorRequest::Seal);
        is_refused(&harness.request(1, late).told, Why::Phase)
    });
}

#[test]
fn q4_a_replica_that_rejoins_starts_empty() {
    assert_detects(Mutation::NoWipe, |harness| {
        harness.ask(0, accept(&record(ballot(2, 1), live(1)), None));
        harness.move_to([1, 2, 3]);
        harness.moved();
        harness.move_to([0, 1, 2]);
        let response = harness.ask(0, AcceptorRequest::Read { key: key(0), known: Ballot::NONE });
        matches!(response, AcceptorResponse::Shown { state, .. } if state.accepted.is_none())
    });
}

#[test]
fn q6_an_accept_is_a_promise() {
    assert_detects(Mutation::NoPromiseOnAccept, |harness| {
        harness.ask(0, prepare(ballot(4, 1)));
        harness.ask(0, accept(&record(ballot(6, 2), live(1)), None));
        let state = match harness.ask(0, AcceptorRequest::Read { key: key(0), known: Ballot::NONE }) {
            AcceptorResponse::Shown { state, .. } => state,
            other => panic!("{other:?}"),
        };
        state.promised == ballot(6, 2)
    });
}

#[test]
fn q6_a_duplicate_accept_reports_next_as_promised_only_if_it_stores_the_promise() {
    assert_detects(Mutation::HollowRepeat, |harness| {
        let first = record(ballot(2, 1), live(1));
        harness.ask(0, accept(&first, None));
        let told = harness.ask(0, accept(&first, Some(ballot(8, 1))));
        assert_eq!(told, AcceptorResponse::Accepted { promised_next: true });
        is_refused(&harness.ask(0, prepare(ballot(6, 2))), Why::Promised)
    });
}

#[test]
fn q6_the_write_back_of_an_in_flight_write_is_acknowledged_by_replicas_that_already_have_it() {
    let mut harness = Harness::new(None);
    let (written, next) = (record(ballot(2, 1), live(1)), Some(ballot(8, 1)));
    harness.ask(0, accept(&written, next));
    let mut reader = harness.proposer(4, 1);
    let asked = harness.submit(&mut reader, ProposalKind::Read);
    let reads = asked.into_iter().filter(|output| matches!(output, Output::Send { to, .. } if *to != member(2)));
    let shown: Vec<Answer> = reads.map(|output| harness.sent(output)).collect();
    let write_back: Vec<Output> = shown.into_iter().flat_map(|answer| reader.answer(NOW, answer)).collect();
    assert!(is_accept(&write_back), "the two replicas differ, so the read writes back");
    (1..3).for_each(|index| assert_eq!(harness.ask(index, accept(&written, next)), AcceptorResponse::Accepted { promised_next: true }));
    let ended = harness.deliver(&mut reader, write_back, &[1]);
    let is_answer =
        |output: &Output| matches!(output, Output::Done { result: Ok(Outcome::Read(Some(held))), .. } if held.content == live(1));
    assert!(ended.iter().any(is_answer), "{ended:?}");
    let above = harness.ask(1, prepare(ballot(6, 2)));
    assert!(is_refused(&above, Why::Promised), "the write-back does not lower the promise");
}

#[test]
fn q9_an_acceptor_omits_a_record_that_the_reader_already_has() {
    let mut harness = Harness::new(None);
    let (held, newer) = (record(ballot(2, 1), live(1)), record(ballot(5, 1), live(2)));
    (0..3).for_each(|index| drop(harness.ask(index, accept(&held, None))));
    for (is_newer, value) in [(false, live(1)), (true, live(2))] {
        if is_newer {
            (1..3).for_each(|index| drop(harness.ask(index, accept(&newer, None))));
        }
        let mut reader = harness.proposer(0, 1);
        let asked = reader.submit_beside(NOW, OperationId(1), slot(), key(0), ProposalKind::Read.into(), Some(held.clone()));
        let reads = asked.into_iter().filter(|output| matches!(output, Output::Send { to, .. } if *to != member(0)));
        let answers: Vec<Answer> = reads.map(|output| harness.sent(output)).collect();
        assert!(answers.iter().all(|answer| (answer.told == AcceptorResponse::Known) != is_newer), "{answers:?}");
        let ended: Vec<Output> = answers.into_iter().flat_map(|answer| reader.answer(NOW, answer)).collect();
        let is_answer =
            |output: &Output| matches!(output, Output::Done { result: Ok(Outcome::Read(Some(read))), .. } if read.content == value);
        assert!(ended.iter().any(is_answer), "{ended:?}");
    }
}

#[test]
fn q7_a_rejected_retry_is_not_applied_later() {
    assert_detects(Mutation::ConfirmByReading, |harness| {
        // The first attempt's accept reaches only one acceptor.
        let mut first = harness.proposer(0, 1);
        let outputs = harness.submit(&mut first, put(1, Expect::Absent));
        let prepares = outputs.into_iter().filter(|output| matches!(output, Output::Send { to, .. } if to.node.0 < 3));
        let answers: Vec<Answer> = prepares.map(|output| harness.sent(output)).collect();
        let accepts: Vec<Output> = answers.into_iter().flat_map(|answer| first.answer(NOW, answer)).collect();
        assert!(is_accept(&accepts));
        harness.deliver(&mut first, accepts, &[0]);
        // The retry, at another daemon, finds the other two acceptors empty and must be rejected.
        let mut second = harness.proposer(1, 1);
        harness.run(&mut second, ProposalKind::ReadForUpdate, &[1, 2]);
        let retry = Proposal { is_repeat: true, ..put(1, Expect::Present).into() };
        let mut third = harness.proposer(2, 1);
        let mut outputs = harness.submit(&mut third, retry);
        let mut told = None;
        for _ in 0..4 {
            let rest = harness.deliver(&mut third, outputs, &[1, 2]);
            told = rest.iter().find_map(|output| if let Output::Done { result, .. } = output { Some(result.clone()) } else { None });
            if told.is_some() {
                break;
            }
            let timer = timer_of(&rest);
            outputs = third.timer(NOW, timer);
        }
        assert_matches!(told, Some(Ok(Outcome::Written(Verdict::Refused(_)))), "{told:?}");
        // A later round must not find the first attempt's value.
        let mut next = harness.proposer(3, 1);
        let found = harness.settle(&mut next);
        !matches!(found, Some(Content::Live(_)))
    });
}

#[test]
fn q2_two_incarnations_of_a_daemon_share_no_ballot() {
    assert_detects(Mutation::NoIncarnation, |harness| {
        let ballots: Vec<Ballot> = [1, 2]
            .iter()
            .flat_map(|&incarnation| {
                let mut proposer = harness.proposer(0, incarnation);
                harness.submit(&mut proposer, put(1, Expect::Anything))
            })
            .filter_map(|output| match output {
                Output::Send { to, request } if to == member(0) => Some(request.ask),
                _ => None,
            })
            .filter_map(|ask| if let AcceptorRequest::Prepare { ballot, .. } = ask { Some(ballot) } else { None })
            .collect();
        ballots[0] != ballots[1]
    });
}

#[test]
fn q14_e_a_copy_carries_a_promise_that_only_a_leaving_replica_had() {
    assert_detects(Mutation::CopyRecordsOnly, |harness| {
        harness.move_to([1, 2, 3]);
        let copy = AcceptorRequest::Copy {
            key: Some(key(0)),
            record: Some(record(ballot(2, 1), live(1))),
            promised: ballot(8, 1),
            slot_promised: ballot(9, 2),
            floor: 0,
        };
        assert_matches!(harness.ask(3, copy), AcceptorResponse::Done { .. });
        let other_key = AcceptorRequest::Prepare { key: key(1), ballot: ballot(8, 3) };
        is_refused(&harness.ask(3, prepare(ballot(6, 2))), Why::Promised) && is_refused(&harness.ask(3, other_key), Why::Promised)
    });
}

#[test]
fn q14_e_a_copy_depends_on_the_keys_own_promise_alone() {
    let mut harness = Harness::new(None);
    harness.move_to([1, 2, 3]);
    let copy = |record, promised, slot_promised| AcceptorRequest::Copy { key: Some(key(0)), record, promised, slot_promised, floor: 20 };
    // Neither the slot's promise nor the floor rejects a certified record.
    let slot_only = AcceptorRequest::Copy { key: None, record: None, promised: Ballot::NONE, slot_promised: ballot(31, 1), floor: 20 };
    assert_matches!(harness.ask(3, slot_only), AcceptorResponse::Done { .. });
    let first = record(ballot(2, 1), live(1));
    assert_matches!(harness.ask(3, copy(Some(first), ballot(2, 1), Ballot::NONE)), AcceptorResponse::Done { .. });
    // The key's own promise does. A replica that has a higher record acknowledges the copy.
    harness.ask(2, prepare(ballot(40, 1)));
    let second = record(ballot(6, 1), live(2));
    assert!(is_refused(&harness.ask(2, copy(Some(second.clone()), ballot(6, 1), Ballot::NONE)), Why::Promised));
    harness.ask(1, accept(&record(ballot(42, 2), live(3)), None));
    assert_matches!(harness.ask(1, copy(Some(second), ballot(50, 1), Ballot::NONE)), AcceptorResponse::Done { .. });
    assert!(is_refused(&harness.ask(1, prepare(ballot(48, 3))), Why::Promised), "the copy still raises the promise");
}

/// Runs a mover over the acceptors in `to`. Returns its outputs other than requests.
fn drive(harness: &mut Harness, to: &[usize]) -> Vec<MoveOutput> {
    let options = MoverOptions { mutation: harness.mutation, ..Default::default() };
    let mut mover = Mover::new(1, options, Arc::clone(&harness.configuration));
    let outputs = mover.start();
    continue_driving(harness, &mut mover, outputs, to)
}

fn continue_driving(harness: &mut Harness, mover: &mut Mover, mut outputs: Vec<MoveOutput>, to: &[usize]) -> Vec<MoveOutput> {
    let mut rest = Vec::new();
    while !outputs.is_empty() {
        let mut more = Vec::new();
        for output in outputs {
            match output {
                MoveOutput::Send { to: whom, request } => {
                    let index = (whom.node.0 - 1) as usize;
                    if to.contains(&index) {
                        let answer = harness.request(index, request);
                        more.extend(mover.answer(answer));
                    }
                }
                other => rest.push(other),
            }
        }
        outputs = more;
    }
    rest
}

#[test]
fn q14_a_move_copies_every_key_before_it_ends() {
    assert_detects(Mutation::NoSweep, |harness| {
        let mut writer = harness.proposer(0, 1);
        harness.run(&mut writer, put(1, Expect::Anything), &[0, 1]);
        harness.move_to([2, 3, 4]);
        assert!(drive(harness, &[0, 1, 3, 4]).contains(&MoveOutput::Certified));
        harness.moved();
        read(harness, &[3, 4]) == Some(live(1))
    });
}

/// The daemon restarts a stalled move, so the stall must be visible in the move's progress.
#[test]
fn q14_c_rejections_from_a_sealed_replica_do_not_count_as_progress() {
    let mut harness = Harness::new(None);
    harness.move_to([1, 2, 3]);
    let mut mover = Mover::new(1, MoverOptions::default(), Arc::clone(&harness.configuration));
    let mut outputs = mover.start();
    let mut steps = Vec::new();
    for _ in 0..10 {
        let sent = std::mem::take(&mut outputs).into_iter().filter_map(|output| match output {
            MoveOutput::Send { to, request } => Some(((to.node.0 - 1) as usize, request)),
            _ => None,
        });
        for (index, request) in sent.collect::<Vec<_>>() {
            let answer = match (index, &request.ask) {
                // This replica lost its disk after it was sealed.
                (0, AcceptorRequest::List { .. }) => {
                    let nack = Nack { why: Why::NotMember, phase: harness.configuration.phase, promised: Ballot::NONE, floor: 0 };
                    Answer { from: member(0), tag: request.tag, told: AcceptorResponse::Refused(nack) }
                }
                (0 | 1, _) => harness.request(index, request),
                _ => continue,
            };
            outputs.extend(mover.answer(answer));
        }
        steps.push(mover.progress().steps);
        outputs.extend(mover.late());
    }
    assert!(steps[0] > 0 && steps[2..].iter().all(|now| *now == steps[2]), "{steps:?}");
}

#[test]
fn q14_d_an_unconfirmed_record_gets_an_identity_round_instead_of_a_copy() {
    let mut harness = Harness::new(None);
    harness.ask(0, accept(&record(ballot(2, 1), live(1)), None));
    harness.move_to([1, 2, 3]);
    let done = drive(&mut harness, &[0, 1, 2, 3]);
    // Replicas 0 and 1 are sealed first, and their records differ.
    assert!(done.contains(&MoveOutput::Identify(key(0))) && !done.contains(&MoveOutput::Certified), "{done:?}");
}

/// The joining replica has a promise above the copy's ballot, and a third member of the new set is dead.
#[test]
fn q14_d_a_rejected_copy_leads_to_an_identity_round_without_waiting_for_dead_replicas() {
    let mut harness = Harness::new(None);
    (0..2).for_each(|index| drop(harness.ask(index, accept(&record(ballot(2, 1), live(1)), None))));
    harness.move_to([1, 2, 3]);
    harness.ask(3, prepare(ballot(40, 1)));
    let mut mover = Mover::new(1, MoverOptions::default(), Arc::clone(&harness.configuration));
    let outputs = mover.start();
    let is_decided = |output: &MoveOutput| matches!(output, MoveOutput::Identify(_) | MoveOutput::Certified);
    assert!(
        !continue_driving(&mut harness, &mut mover, outputs, &[0, 1, 3]).iter().any(is_decided),
        "the third replica may still accept the copy"
    );
    let outputs = mover.late();
    assert!(continue_driving(&mut harness, &mut mover, outputs, &[0, 1, 3]).contains(&MoveOutput::Identify(key(0))));
    assert!(mover.identified(&key(0), true).contains(&MoveOutput::Certified));
}

#[test]
fn q16_a_tombstone_on_all_replicas_is_erased_and_raises_the_floor() {
    let mut harness = Harness::new(None);
    let tombstone = record(ballot(6, 1), Content::Tombstone);
    (0..3).for_each(|index| drop(harness.ask(index, accept(&tombstone, Some(ballot(8, 1))))));
    assert_eq!(collect(&mut harness, &[0, 1, 2]), Some(1));
    for index in 0..3 {
        assert!(harness.nodes[index].0.keys.is_empty());
        assert!(is_refused(&harness.ask(index, prepare(ballot(8, 2))), Why::Floor), "Q16c");
    }
    assert_eq!(read(&mut harness, &[0, 1]), None);
}

#[test]
fn q16_a_a_tombstone_stays_while_a_request_in_its_ring_may_be_retried() {
    assert_detects(Mutation::ForgetEarly, |harness| {
        let mut tombstone = record(ballot(6, 1), Content::Tombstone);
        let id = RequestId { nonce: 1, print: 0, until: WallMicros(NOW.0 + 100_000) };
        Arc::make_mut(&mut tombstone.envelope).ring.push(Answered { id, revision: Revision(6), effect: Effect::Deleted });
        (0..3).for_each(|index| drop(harness.ask(index, accept(&tombstone, None))));
        collect(harness, &[0, 1, 2]);
        !harness.nodes[0].0.keys.is_empty()
    });
}

#[test]
fn q16_b_a_tombstone_stays_until_every_replica_has_reported_it() {
    assert_detects(Mutation::ForgetByMajority, |harness| {
        let tombstone = record(ballot(6, 1), Content::Tombstone);
        (0..2).for_each(|index| drop(harness.ask(index, accept(&tombstone, None))));
        harness.ask(2, accept(&record(ballot(2, 1), live(1)), None));
        collect(harness, &[0, 1]);
        !harness.nodes[0].0.keys.is_empty() && !harness.nodes[1].0.keys.is_empty()
    });
}

/// A deleted key is not written again, so without the rewrite its tombstone would stay forever. The original record cannot be resent,
/// because other keys have raised the floor above its ballot.
#[test]
fn q16_b_a_tombstone_that_one_replica_missed_is_rewritten_and_then_erased() {
    let mut harness = Harness::new(None);
    let tombstone = record(ballot(6, 1), Content::Tombstone);
    (0..2).for_each(|index| drop(harness.ask(index, accept(&tombstone, None))));
    harness.ask(2, accept(&record(ballot(2, 1), live(1)), None));
    (0..3).for_each(|index| drop(harness.ask(index, AcceptorRequest::SetFloor { floor: 9 })));
    assert_eq!(collect_divergent(&mut harness, &[0, 1, 2]), (0, vec![key(0)]));
    let mut proposer = harness.proposer(0, 1);
    let id = RequestId { nonce: 1, print: 0, until: WallMicros(NOW.0 + 1000) };
    harness.run(&mut proposer, Proposal::rewrite(id), &[0, 1, 2]);
    assert_eq!(collect_divergent(&mut harness, &[0, 1, 2]), (1, vec![]));
}

#[test]
fn q16_c_a_ballot_at_or_below_the_floor_is_refused() {
    assert_detects(Mutation::NoFloor, |harness| {
        harness.ask(0, AcceptorRequest::SetFloor { floor: 9 });
        is_refused(&harness.ask(0, accept(&record(ballot(8, 1), live(1)), None)), Why::Floor)
    });
}

#[test]
fn q16_d_a_tombstone_with_a_promise_above_the_floor_is_not_erased() {
    assert_detects(Mutation::EraseBelowPromise, |harness| {
        let tombstone = record(ballot(6, 1), Content::Tombstone);
        harness.ask(0, accept(&tombstone, None));
        harness.ask(0, AcceptorRequest::SetFloor { floor: 9 });
        harness.ask(0, prepare(ballot(20, 1)));
        harness.ask(0, AcceptorRequest::Erase { key: key(0), ballot: tombstone.ballot, floor: 9 });
        is_refused(&harness.ask(0, prepare(ballot(10, 2))), Why::Promised)
    });
}

#[test]
fn q18_the_owner_of_a_slot_writes_a_cold_key_in_one_round_trip() {
    let mut harness = Harness::new(None);
    let mut owner = owner(&mut harness);
    let outputs = harness.submit(&mut owner, put(1, Expect::Absent));
    assert!(is_accept(&outputs), "the write skips the prepare");
    let rest = harness.deliver(&mut owner, outputs, &[1, 2]);
    assert!(rest.iter().any(|output| matches!(output, Output::Done { result: Ok(Outcome::Written(Verdict::Applied { .. })), .. })));
    assert_eq!(read(&mut harness, &[0, 1]), Some(live(1)));
}

#[test]
fn q18_a_slot_promise_survives_a_crash() {
    assert_detects(Mutation::VolatileSlotPromise, |harness| {
        harness.ask(0, AcceptorRequest::SlotPrepare { ballot: ballot(9, 1), after: None });
        harness.crash(0);
        is_refused(&harness.ask(0, prepare(ballot(8, 2))), Why::Promised)
    });
}

#[test]
fn q18_a_an_accept_below_the_slots_promise_is_refused() {
    assert_detects(Mutation::NoEffectivePromise, |harness| {
        harness.ask(0, AcceptorRequest::SlotPrepare { ballot: ballot(9, 1), after: None });
        is_refused(&harness.ask(0, accept(&record(ballot(8, 2), live(1)), None)), Why::Promised)
    });
}

#[test]
fn q18_d_a_slots_ballot_is_used_once_for_a_key() {
    assert_detects(Mutation::ReuseGrant, |harness| {
        let mut owner = owner(harness);
        let outputs = harness.submit(&mut owner, put(1, Expect::Anything));
        assert!(is_accept(&outputs));
        let again = owner.timer(NOW, timer_of(&outputs));
        !is_accept(&again)
    });
}

#[test]
fn q18_e_grants_end_at_a_restart() {
    assert_detects(Mutation::GrantsOutliveRestart, |harness| {
        let mut before = owner(harness);
        harness.run(&mut before, put(1, Expect::Anything), &[0, 1, 2]);
        let mut after = harness.proposer(0, 2);
        if harness.mutation.is_some() {
            after.inherit_grants(&mut before);
        }
        // The new incarnation does not know that the key's grant was used.
        let outputs = harness.submit(&mut after, put(2, Expect::Anything));
        !is_accept(&outputs)
    });
}

#[test]
fn q18_e_grants_end_with_their_phase() {
    assert_detects(Mutation::GrantsOutlivePhase, |harness| {
        let mut owner = owner(harness);
        harness.move_to([1, 2, 3]);
        owner.configure(NOW, Arc::clone(&harness.configuration));
        let outputs = harness.submit(&mut owner, put(1, Expect::Anything));
        !is_accept(&outputs)
    });
}

#[test]
fn q8_the_second_write_of_a_key_takes_one_round_trip() {
    let mut harness = Harness::new(None);
    let mut writer = harness.proposer(0, 1);
    harness.run(&mut writer, put(1, Expect::Absent), &[0, 1]);
    let outputs = harness.submit(&mut writer, put(2, Expect::Present));
    assert!(is_accept(&outputs));
    harness.deliver(&mut writer, outputs, &[1, 2]);
    assert_eq!(read(&mut harness, &[0, 1]), Some(live(2)));
}

#[test]
fn q9_a_value_on_one_replica_is_written_back_before_it_is_returned() {
    assert_detects(Mutation::NoWriteBack, |harness| {
        harness.ask(0, accept(&record(ballot(2, 1), live(1)), None));
        read(harness, &[0, 1]) == read(harness, &[1, 2])
    });
}

#[test]
fn q10_a_timeout_has_an_unknown_outcome_only_after_an_accept_was_sent() {
    assert_detects(Mutation::ForgetAccepts, |harness| {
        let mut early = harness.proposer(0, 1);
        harness.submit(&mut early, put(1, Expect::Anything));
        let nothing = Failure::NothingHappened(isochrone_quorum::FailureReason::NoQuorum);
        assert_eq!(early.give_up(NOW, OperationId(harness.operations)).0, Some(nothing));
        let mut late = owner(harness);
        harness.submit(&mut late, put(2, Expect::Anything));
        late.give_up(NOW, OperationId(harness.operations)).0 == Some(Failure::OutcomeUnknown)
    });
}

#[test]
fn q15_a_daemon_that_lost_its_disk_is_not_a_member() {
    let mut harness = Harness::new(None);
    let replaced = member_of(0, StoreId(99));
    harness.nodes[0] = (Disk::default(), acceptor_of(replaced, None));
    assert!(is_refused(&harness.ask(0, prepare(ballot(2, 1))), Why::NotMember));
}
