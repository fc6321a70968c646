//! Histories of transactions that chance finds rarely, or never, and the death of a coordinator at every step.

use std::collections::BTreeMap;
use std::sync::Mutex;

use isochrone_ident::WallMicros;
use isochrone_quorum::{
    Act, Age, Attempt, Change, Condition, Content, Deed, Expect, KeyName, Lay, Mutation, Operation, Outcome, Refusal, Registers, RequestId,
    Revision, Standing, TransactionFailure, TransactionId, TransactionRequest, Verdict, Want, Wish, clear, retire, transact, view,
};

use crate::procedures::bank::{key, options, value};
use crate::procedures::history::value_of;
use crate::procedures::world::{Site, Task, WINDOW_MICROS, World};

fn put(number: u64, id: u64) -> Operation {
    Operation { key: key(number), deed: Deed::Put(value(id)) }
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

async fn ask(site: &Site<'_>, key: &KeyName, change: Change) -> Verdict {
    match site.operate(key, Wish::from(Want::Change(change))).await {
        Ok(Outcome::Written(verdict)) => verdict,
        other => panic!("{other:?}"),
    }
}

/// A write as the daemon does it: it clears its way.
async fn write(site: &Site<'_>, number: u64, expect: Expect, id: u64) -> Verdict {
    let (key, change) = (key(number), change(site, expect, Act::Put(value(id))));
    let age = Age { since: site.now(), tie: 0 };
    loop {
        match ask(site, &key, change.clone()).await {
            Verdict::Refused(Refusal::Blocked(by)) => clear(site, &options(None), &key, &by, age, u64::MAX).await.expect("a quorum"),
            verdict => return verdict,
        }
    }
}

async fn read(site: &Site<'_>, number: u64) -> Option<u64> {
    let Ok(Outcome::Read(shown)) = site.operate(&key(number), Wish::from(Want::Read)).await else { panic!("no quorum") };
    let shown = view(site, &options(None), &key(number), shown).await.expect("a quorum");
    shown.and_then(|envelope| value_of(&envelope.content))
}

fn run<'a>(world: &World, task: impl Future<Output = ()> + Send + 'a) {
    let task: Task<'_> = Box::pin(task);
    assert!(world.run(vec![task], u64::MAX), "it never ends");
}

/// The longest that others may have to wait for the keys of a coordinator that has died.
const FREE_WITHIN_MICROS: u64 = 2_000_000;

#[test]
fn t1b_a_coordinator_that_dies_at_any_step_leaves_all_or_nothing_and_its_keys_are_free_soon() {
    for changes in 1.. {
        let world = World::calm(changes, None);
        let (dying, visitor) = (world.site(), world.site());
        let asked = request(&dying, None, vec![put(0, 10), put(1, 11), Operation { key: key(2), deed: Deed::Get }]);
        let options = options(None);
        let has_ended = world.run_until_change(
            &dying,
            changes,
            Box::pin(async {
                let committed = transact(&dying, &options, &asked, u64::MAX).await.expect("nobody is in its way");
                committed.rest.settle(&dying, u64::MAX).await;
            }),
        );
        let died_at = world.now();
        run(&world, async {
            let seen = (read(&visitor, 0).await, read(&visitor, 1).await);
            for number in 0..3 {
                assert!(matches!(write(&visitor, number, Expect::Anything, 20 + number).await, Verdict::Applied { .. }));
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
            assert!(written(10) || seen == (None, None), "it was seen, and is not there");
        });
        if has_ended {
            assert!(changes > 6, "three marks, a record that is begun and decided, three settled: {changes}");
            return;
        }
    }
}

/// T1c: two daemons carry out one request, and decide differently, since the keys have changed meanwhile. What the first has marked is not what the second has committed.
fn marks_of_another_try_are_void(mutation: Option<Mutation>) -> Option<u64> {
    let world = World::calm(1, None);
    let (first, second) = (world.site(), world.site());
    run(&world, async {
        // The first has marked k1 and died before its record began.
        let transaction = TransactionId(7);
        let by = Attempt { transaction, nonce: 1, age: Age::OLDEST, until: WallMicros(first.now().0 + WINDOW_MICROS) };
        let lay = Lay { by, seen: Revision(0), write: Some(Content::Live(value(10))) };
        assert!(matches!(ask(&first, &key(1), change(&first, Expect::Anything, Act::Lay(Box::new(lay)))).await, Verdict::Applied { .. }));
        // Meanwhile k0 is there, so that the second writes k2.
        write(&second, 0, Expect::Anything, 1).await;
        let conditions = vec![Condition { key: key(0), expect: Expect::Absent }];
        let asked = TransactionRequest { conditions, or_else: vec![put(2, 12)], ..request(&second, Some(7), Vec::new()) };
        let committed = transact(&second, &options(None), &asked, u64::MAX).await.expect("nobody is in its way");
        assert!(!committed.answer.held);
    });
    let mut seen = None;
    run(&world, async {
        let Ok(Outcome::Read(shown)) = second.operate(&key(1), Wish::from(Want::Read)).await else { panic!("no quorum") };
        let shown = view(&second, &options(mutation), &key(1), shown).await.expect("a quorum");
        seen = shown.and_then(|envelope| value_of(&envelope.content));
    });
    seen
}

#[test]
fn t1c_marks_of_another_try_are_void() {
    assert_eq!(marks_of_another_try_are_void(None), None);
    assert_eq!(marks_of_another_try_are_void(Some(Mutation::NoNonce)), Some(10), "the rule is not missed");
}

/// T1d: the commit is done, its coordinator hears nothing of it until long after the window, and the record is gone by then. What its client is told.
fn a_commit_that_is_heard_of_too_late(mutation: Option<Mutation>) -> Option<TransactionFailure> {
    const DEAF_MICROS: u64 = 15_000_000;
    let world = World::calm(2, None);
    let (site, collector) = (world.site(), world.site());
    let asked = request(&site, Some(5), vec![put(0, 10)]);
    let of_coordinator = options(mutation);
    let records = || world.registers().into_iter().filter(|(_, held)| held.transaction().is_some());
    let is_committed = || records().any(|(_, held)| held.transaction().is_some_and(|record| record.standing == Standing::Committed));
    let told = Mutex::new(None);
    let coordinator: Task<'_> = Box::pin(async {
        let ended = transact(&site, &of_coordinator, &asked, 2 * DEAF_MICROS).await;
        *told.lock().expect("one thread") = ended.err();
    });
    let others: Task<'_> = Box::pin(async {
        while !is_committed() {
            collector.pause(500).await;
        }
        site.be_deaf(DEAF_MICROS);
        while world.now() < DEAF_MICROS {
            collector.pause(100_000).await;
            for (name, held) in records().collect::<Vec<_>>() {
                let id = TransactionId(u128::from_be_bytes(name.key.as_bytes().try_into().expect("16 bytes")));
                retire(&collector, &options(None), id, &held, u64::MAX).await.expect("a quorum");
            }
            world.forget();
        }
    });
    assert!(world.run(vec![coordinator, others], u64::MAX));
    assert!(world.versions().iter().any(|version| value_of(&version.envelope.content) == Some(10)), "it has committed");
    told.into_inner().expect("one thread")
}

#[test]
fn t1d_a_record_that_is_gone_says_nothing() {
    assert_eq!(a_commit_that_is_heard_of_too_late(None), Some(TransactionFailure::OutcomeUnknown));
    let told = a_commit_that_is_heard_of_too_late(Some(Mutation::ConcludeLate));
    assert!(matches!(told, Some(TransactionFailure::NothingHappened(_))), "the rule is not missed: {told:?}");
}

#[test]
fn t2b_what_a_commit_has_told_may_be_built_upon_at_once() {
    let world = World::calm(3, None);
    let (site, other) = (world.site(), world.site());
    run(&world, async {
        let asked = request(&site, None, vec![put(0, 10), put(1, 11)]);
        let committed = transact(&site, &options(None), &asked, u64::MAX).await.expect("nobody is in its way");
        let revisions: Vec<Revision> = committed
            .answer
            .given
            .iter()
            .map(|given| match given {
                isochrone_quorum::Given::Put(revision) => *revision,
                other => panic!("{other:?}"),
            })
            .collect();
        // Nothing is settled yet.
        assert!(matches!(write(&other, 0, Expect::Revision(revisions[0]), 20).await, Verdict::Applied { .. }));
        assert!(
            matches!(write(&other, 1, Expect::Absent, 21).await, Verdict::Refused(Refusal::Precondition { found }) if found == Some(revisions[1]))
        );
        assert_eq!((read(&other, 0).await, read(&other, 1).await), (Some(20), Some(11)));
    });
}

#[test]
fn a_named_request_is_carried_out_once_and_answered_as_it_was() {
    let world = World::calm(4, None);
    let (site, other) = (world.site(), world.site());
    run(&world, async {
        let asked = request(&site, Some(99), vec![Operation { key: key(0), deed: Deed::Get }, put(0, 10)]);
        let first = transact(&site, &options(None), &asked, u64::MAX).await.expect("nobody is in its way");
        write(&other, 0, Expect::Anything, 20).await;
        let again = transact(&other, &options(None), &asked, u64::MAX).await.expect("nobody is in its way");
        assert!(!first.is_repeat && again.is_repeat);
        assert_eq!(first.answer, again.answer);
        assert_eq!(read(&other, 0).await, Some(20), "it was not carried out again");
        let reused = TransactionRequest { name: Some((99, 2)), ..asked };
        let refused = transact(&other, &options(None), &reused, u64::MAX).await;
        assert!(matches!(refused, Err(TransactionFailure::Refused { refusal: Refusal::Reused, .. })), "{refused:?}");
    });
}

#[test]
fn t1_etags_of_a_commit_are_those_that_the_keys_get() {
    let world = World::calm(5, None);
    let site = world.site();
    run(&world, async {
        let asked = request(&site, None, vec![put(0, 10)]);
        let committed = transact(&site, &options(None), &asked, u64::MAX).await.expect("nobody is in its way");
        let told = BTreeMap::from([(key(0), committed.answer.given.clone())]);
        committed.rest.settle(&site, u64::MAX).await;
        let held = world.register(&key(0)).expect("it is there");
        assert_eq!(told[&key(0)], vec![isochrone_quorum::Given::Put(held.revision)]);
        assert_eq!(held.intent, None);
    });
}
