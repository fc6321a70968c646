//! Scripted transaction histories that random seeds rarely or never produce, including a coordinator crash at every step.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Mutex;

use isochrone_ident::WallMicros;
use isochrone_quorum::{
    Act, Age, Attempt, Change, Condition, Content, Expect, KeyName, Mutation, Operation, Outcome, PlaceIntent, Proposal, ProposalKind,
    Refusal, Registers, RequestId, Revision, Standing, TransactionAction, TransactionFailure, TransactionId, TransactionRequest, Verdict,
    clear, retire, transact, view,
};

use crate::procedures::history::value_of;
use crate::procedures::transactions::{key, options, value};
use crate::procedures::world::{Site, Task, WINDOW_MICROS, World};

fn put(number: u64, id: u64) -> Operation {
    Operation { key: key(number), deed: TransactionAction::Put(value(id)) }
}

fn request(site: &Site<'_>, name: Option<u128>, then: Vec<Operation>) -> TransactionRequest {
    let until = WallMicros(site.now().0 + WINDOW_MICROS);
    TransactionRequest {
        name: name.map(|name| (name, 1)),
        until,
        conditions: Vec::new(),
        then,
        or_else: Vec::new(),
        fence: None,
        read_bytes_max: 1 << 20,
    }
}

fn change(site: &Site<'_>, expect: Expect, act: Act) -> Change {
    let id = RequestId { nonce: site.draw(), print: 0, until: WallMicros(site.now().0 + WINDOW_MICROS) };
    Change { id, expect, fence: None, act }
}

async fn submit(site: &Site<'_>, key: &KeyName, change: Change) -> Verdict {
    match site.operate(key, Proposal::from(ProposalKind::Change(change))).await {
        Ok(Outcome::Written(verdict)) => verdict,
        other => panic!("{other:?}"),
    }
}

/// Writes a key as the daemon does, resolving any intents that block it.
async fn write(site: &Site<'_>, number: u64, expect: Expect, id: u64) -> Verdict {
    let (key, change) = (key(number), change(site, expect, Act::Put(value(id))));
    let age = Age { since: site.now(), tie: 0 };
    loop {
        match submit(site, &key, change.clone()).await {
            Verdict::Refused(Refusal::Blocked(by)) => clear(site, &options(None), &key, &by, age, u64::MAX).await.expect("a quorum"),
            verdict => return verdict,
        }
    }
}

async fn read(site: &Site<'_>, number: u64) -> Option<u64> {
    let Ok(Outcome::Read(shown)) = site.operate(&key(number), Proposal::from(ProposalKind::Read)).await else { panic!("no quorum") };
    let shown = view(site, &options(None), &key(number), shown).await.expect("a quorum");
    shown.and_then(|envelope| value_of(&envelope.content))
}

fn run<'a>(world: &World, task: impl Future<Output = ()> + Send + 'a) {
    let task: Task<'_> = Box::pin(task);
    assert!(world.run(vec![task], u64::MAX), "the task did not finish");
}

/// The maximum time for which a crashed coordinator's keys may stay blocked.
const FREE_WITHIN_MICROS: u64 = 2_000_000;

#[test]
fn t1b_a_coordinator_crash_at_any_step_is_atomic_and_frees_its_keys_soon() {
    for changes in 1.. {
        let world = World::without_faults(changes, None);
        let (dying, other) = (world.site(), world.site());
        let transaction = request(&dying, None, vec![put(0, 10), put(1, 11), Operation { key: key(2), deed: TransactionAction::Get }]);
        let options = options(None);
        let has_ended = world.run_until_change(
            &dying,
            changes,
            Box::pin(async {
                let committed = transact(&dying, &options, &transaction, u64::MAX).await.expect("there is no contention");
                committed.rest.settle(&dying, u64::MAX).await;
            }),
        );
        let died_at = world.now();
        run(&world, async {
            let seen = (read(&other, 0).await, read(&other, 1).await);
            for number in 0..3 {
                assert_matches!(write(&other, number, Expect::Anything, 20 + number).await, Verdict::Applied { .. });
            }
            assert!(
                world.now() - died_at < FREE_WITHIN_MICROS,
                "after {changes} changes the keys were free {} us later",
                world.now() - died_at
            );
            let versions = world.versions();
            let written = |id| versions.iter().any(|version| value_of(&version.envelope.content) == Some(id));
            assert_eq!(written(10), written(11), "after {changes} changes");
            assert!(seen == (None, None) || seen == (Some(10), Some(11)), "after {changes} changes: {seen:?}");
            assert!(written(10) || seen == (None, None), "a write was read but never applied");
        });
        if has_ended {
            assert!(changes > 6, "expected three intents, the record's creation and commit, and three resolutions: {changes}");
            return;
        }
    }
}

/// T1c: two daemons run the same request and take different branches, because the keys changed in between. The second one's commit must not
/// apply the first one's intent. Returns the value read from that intent's key.
fn read_over_intent_of_another_attempt(mutation: Option<Mutation>) -> Option<u64> {
    let world = World::without_faults(1, None);
    let (first, second) = (world.site(), world.site());
    run(&world, async {
        // The first coordinator placed an intent on k1, and crashed before it created its record.
        let transaction = TransactionId(7);
        let by = Attempt { transaction, nonce: 1, age: Age::OLDEST, until: WallMicros(first.now().0 + WINDOW_MICROS) };
        let intent = PlaceIntent { by, seen: Revision(0), write: Some(Content::Live(value(10))) };
        assert_matches!(
            submit(&first, &key(1), change(&first, Expect::Anything, Act::Lay(Box::new(intent)))).await,
            Verdict::Applied { .. }
        );
        // Then k0 is created, so the second coordinator writes k2 instead.
        write(&second, 0, Expect::Anything, 1).await;
        let conditions = vec![Condition { key: key(0), expect: Expect::Absent }];
        let transaction = TransactionRequest { conditions, or_else: vec![put(2, 12)], ..request(&second, Some(7), Vec::new()) };
        let committed = transact(&second, &options(None), &transaction, u64::MAX).await.expect("there is no contention");
        assert!(!committed.answer.held);
    });
    let mut seen = None;
    run(&world, async {
        let Ok(Outcome::Read(shown)) = second.operate(&key(1), Proposal::from(ProposalKind::Read)).await else { panic!("no quorum") };
        let shown = view(&second, &options(mutation), &key(1), shown).await.expect("a quorum");
        seen = shown.and_then(|envelope| value_of(&envelope.content));
    });
    seen
}

#[test]
fn t1c_intents_of_another_attempt_are_void() {
    assert_eq!(read_over_intent_of_another_attempt(None), None);
    assert_eq!(read_over_intent_of_another_attempt(Some(Mutation::NoNonce)), Some(10), "the planted bug was not detected");
}

/// T1d: a transaction commits, but its coordinator gets no responses until long after the window, when the record has been deleted. Returns
/// the failure reported to the client.
fn commit_with_lost_responses(mutation: Option<Mutation>) -> Option<TransactionFailure> {
    const OUTAGE_MICROS: u64 = 15_000_000;
    let world = World::without_faults(2, None);
    let (site, collector) = (world.site(), world.site());
    let transaction = request(&site, Some(5), vec![put(0, 10)]);
    let of_coordinator = options(mutation);
    let records = || world.registers().into_iter().filter(|(_, held)| held.transaction().is_some());
    let is_committed = || records().any(|(_, held)| held.transaction().is_some_and(|record| record.standing == Standing::Committed));
    let reported = Mutex::new(None);
    let coordinator: Task<'_> = Box::pin(async {
        let ended = transact(&site, &of_coordinator, &transaction, 2 * OUTAGE_MICROS).await;
        *reported.lock().expect("one thread") = ended.err();
    });
    let others: Task<'_> = Box::pin(async {
        while !is_committed() {
            collector.pause(500).await;
        }
        site.drop_responses_for(OUTAGE_MICROS);
        while world.now() < OUTAGE_MICROS {
            collector.pause(100_000).await;
            for (name, held) in records().collect::<Vec<_>>() {
                let id = TransactionId(u128::from_be_bytes(name.key.as_bytes().try_into().expect("16 bytes")));
                retire(&collector, &options(None), id, &held, u64::MAX).await.expect("a quorum");
            }
            world.collect_garbage();
        }
    });
    assert!(world.run(vec![coordinator, others], u64::MAX));
    assert!(world.versions().iter().any(|version| value_of(&version.envelope.content) == Some(10)), "the transaction committed");
    reported.into_inner().expect("one thread")
}

#[test]
fn t1d_a_deleted_record_means_an_unknown_outcome() {
    assert_eq!(commit_with_lost_responses(None), Some(TransactionFailure::OutcomeUnknown));
    let reported = commit_with_lost_responses(Some(Mutation::ConcludeLate));
    assert_matches!(reported, Some(TransactionFailure::NothingHappened(_)), "the planted bug was not detected: {reported:?}");
}

#[test]
fn t2b_a_committed_revision_is_usable_in_a_precondition_immediately() {
    let world = World::without_faults(3, None);
    let (site, other) = (world.site(), world.site());
    run(&world, async {
        let transaction = request(&site, None, vec![put(0, 10), put(1, 11)]);
        let committed = transact(&site, &options(None), &transaction, u64::MAX).await.expect("there is no contention");
        let revisions: Vec<Revision> = committed
            .answer
            .given
            .iter()
            .map(|given| match given {
                isochrone_quorum::ActionResult::Put(revision) => *revision,
                other => panic!("{other:?}"),
            })
            .collect();
        // The intents are not resolved yet.
        assert_matches!(write(&other, 0, Expect::Revision(revisions[0]), 20).await, Verdict::Applied { .. });
        assert!(
            matches!(write(&other, 1, Expect::Absent, 21).await, Verdict::Refused(Refusal::Precondition { found }) if found == Some(revisions[1]))
        );
        assert_eq!((read(&other, 0).await, read(&other, 1).await), (Some(20), Some(11)));
    });
}

#[test]
fn a_request_with_an_idempotency_key_runs_once_and_a_retry_gets_the_same_response() {
    let world = World::without_faults(4, None);
    let (site, other) = (world.site(), world.site());
    run(&world, async {
        let transaction = request(&site, Some(99), vec![Operation { key: key(0), deed: TransactionAction::Get }, put(0, 10)]);
        let first = transact(&site, &options(None), &transaction, u64::MAX).await.expect("there is no contention");
        write(&other, 0, Expect::Anything, 20).await;
        let again = transact(&other, &options(None), &transaction, u64::MAX).await.expect("there is no contention");
        assert!(!first.is_repeat && again.is_repeat);
        assert_eq!(first.answer, again.answer);
        assert_eq!(read(&other, 0).await, Some(20), "the retry was not applied again");
        let reused = TransactionRequest { name: Some((99, 2)), ..transaction };
        let refused = transact(&other, &options(None), &reused, u64::MAX).await;
        assert_matches!(refused, Err(TransactionFailure::Refused { refusal: Refusal::Reused, .. }), "{refused:?}");
    });
}

#[test]
fn t1_a_commit_returns_the_etags_that_the_keys_get() {
    let world = World::without_faults(5, None);
    let site = world.site();
    run(&world, async {
        let transaction = request(&site, None, vec![put(0, 10)]);
        let committed = transact(&site, &options(None), &transaction, u64::MAX).await.expect("there is no contention");
        let reported = BTreeMap::from([(key(0), committed.answer.given.clone())]);
        committed.rest.settle(&site, u64::MAX).await;
        let held = world.register(&key(0)).expect("the key exists");
        assert_eq!(reported[&key(0)], vec![isochrone_quorum::ActionResult::Put(held.revision)]);
        assert_eq!(held.intent, None);
    });
}
