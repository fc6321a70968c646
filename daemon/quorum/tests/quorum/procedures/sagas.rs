//! Sagas (T5): the death of a driver at every step, and of the one after it; drivers that don't know of each other; cancellations. Every
//! effect of a step is a register of
//! its own, written once or not at all.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use isochrone_ident::{Key, Namespace, WallMicros};
use isochrone_quorum::{
    Act, Change, Content, Driven, Expect, KeyName, Mutation, Outcome, Registers, RequestId, Saga, SagaAct, SagaId, SagaOptions,
    SagaStanding, SagaStep, StepOutcome, StepRequest, StepStanding, StepWay, Steps, TransactionOptions, Value, Verdict, Want, Wish,
    begin_saga, cancel_saga, drive_saga, look_at_saga, view,
};

use crate::procedures::first_failure;
use crate::procedures::world::{SKEW_MICROS, Site, Task, WINDOW_MICROS, World};

const ID: SagaId = SagaId(7);

fn options(mutation: Option<Mutation>) -> SagaOptions {
    SagaOptions {
        lease_micros: 1_500_000,
        step_micros: 12_000_000,
        window_micros: 20_000_000,
        pause_micros: 20_000,
        transactions: TransactionOptions { skew_micros: SKEW_MICROS, ..TransactionOptions::default() },
        mutation,
        ..SagaOptions::default()
    }
}

/// Where the effect of a step is seen.
fn effect(way: StepWay, step: usize) -> KeyName {
    let key = Key::new(format!("{way:?}-{step}")).expect("a key");
    KeyName { namespace: Namespace::new("effects").expect("a name"), key }
}

fn inside(way: StepWay, step: usize, expect: Expect) -> SagaAct {
    SagaAct::Put { key: effect(way, step), expect, bytes: Bytes::from_static(b"1"), content_type: None, ttl_micros: None }
}

fn outside(way: StepWay, step: usize) -> SagaAct {
    SagaAct::Other(format!("{way:?}-{step}").into())
}

/// What ends the forward way of a saga.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Never,
    /// A precondition that does not hold.
    Inside,
    /// Somebody else refuses.
    Outside,
    /// Its client has it turn back, once the first driver is dead.
    Cancelled,
}

const TURNS: [Turn; 4] = [Turn::Never, Turn::Inside, Turn::Outside, Turn::Cancelled];

/// Steps of both kinds, of which each is undone by one of the other kind, but for one that needs no undoing.
fn saga(turn: Turn, now: WallMicros) -> Saga {
    use StepWay::{Do, Undo};
    let mut steps = vec![
        SagaStep::new(inside(Do, 0, Expect::Absent), Some(outside(Undo, 0))),
        SagaStep::new(outside(Do, 1), Some(inside(Undo, 1, Expect::Anything))),
        SagaStep::new(outside(Do, 2), None),
        SagaStep::new(inside(Do, 3, Expect::Anything), Some(inside(Undo, 3, Expect::Anything))),
        SagaStep::new(outside(Do, 4), Some(outside(Undo, 4))),
    ];
    match turn {
        Turn::Inside => steps.push(SagaStep::new(inside(Do, 5, Expect::Present), Some(outside(Undo, 5)))),
        Turn::Outside => steps.push(SagaStep::new(SagaAct::Other(Bytes::from_static(b"refuse")), Some(outside(Undo, 5)))),
        Turn::Never | Turn::Cancelled => {}
    }
    Saga::new(steps, 1, now)
}

/// Somebody who remembers requests, as the registers of the world do.
struct Other<'a>(&'a Site<'a>);

impl Steps for Other<'_> {
    async fn perform(&self, act: &[u8], request: StepRequest) -> StepOutcome {
        if act == b"refuse" {
            return StepOutcome::Refused("no".into());
        }
        if act == b"later" {
            return StepOutcome::Later("full".into());
        }
        let key = KeyName { namespace: effect(StepWay::Do, 0).namespace, key: Key::new(act.to_vec()).expect("a key") };
        let nonce = request.saga.0 ^ (u128::from(request.step) * 2 + u128::from(request.way == StepWay::Undo) + 1) << 64;
        let id = RequestId { nonce, print: 0, until: WallMicros(self.0.now().0 + 9 * WINDOW_MICROS) };
        let value = Value { bytes: Bytes::from_static(b"1"), content_type: None, expires: None, written: self.0.now() };
        let change = Change { id, expect: Expect::Anything, fence: None, act: Act::Put(value) };
        match self.0.operate(&key, Wish::from(Want::Change(change))).await {
            Ok(Outcome::Written(Verdict::Applied { .. })) => StepOutcome::Done(Bytes::new()),
            other => StepOutcome::Unknown(format!("{other:?}").into()),
        }
    }

    async fn keep(&self, _: SagaId, _: &Saga) {}
}

/// Begins the saga, which its client repeats until it is told that it has begun, and drives it.
async fn start(site: &Site<'_>, turn: Turn, options: &SagaOptions) {
    let driver = site.draw();
    while begin_saga(site, options, ID, saga(turn, site.now()), driver).await.is_err() {
        site.pause(100_000).await;
    }
    let _ = drive_saga(site, &Other(site), options, ID, driver).await;
}

/// Looks after the saga until it has ended, as daemons do that find it.
async fn look_after(site: &Site<'_>, options: &SagaOptions) -> Option<SagaStanding> {
    let driver = site.draw();
    loop {
        match drive_saga(site, &Other(site), options, ID, driver).await {
            Ok(Driven::Ended(standing)) => return Some(standing),
            Ok(Driven::Gone) => return None,
            Ok(Driven::Elsewhere) | Err(_) => site.pause(100_000).await,
        }
    }
}

/// The revisions at which an effect was ever made.
async fn made(world: &World, site: &Site<'_>, key: &KeyName) -> BTreeSet<u64> {
    let Ok(Outcome::Read(shown)) = site.operate(key, Wish::from(Want::Read)).await else { panic!("no quorum") };
    let shown = view(site, &options(None).transactions, key, shown).await.expect("a quorum");
    let is_live = |content: &Content| matches!(content, Content::Live(_));
    let last = shown.filter(|held| is_live(&held.content)).map(|held| held.revision.0);
    let versions = world.versions().into_iter().filter(|version| version.key == *key && is_live(&version.envelope.content));
    versions.map(|version| version.envelope.revision.0).chain(last).collect()
}

/// Each step as often as its record says, forth in order and back in reverse.
async fn check(world: &World, site: &Site<'_>, saga: &Saga) -> Result<(), String> {
    let (mut forth, mut back) = (Vec::new(), Vec::new());
    for (number, step) in saga.steps.iter().enumerate() {
        let (done, undone) =
            (made(world, site, &effect(StepWay::Do, number)).await, made(world, site, &effect(StepWay::Undo, number)).await);
        let expected = match step.standing {
            StepStanding::Waiting | StepStanding::Refused => (0, 0),
            StepStanding::Done => (1, 0),
            StepStanding::Undone => (1, 1),
            StepStanding::Unsure | StepStanding::Stuck => return Err(format!("step {number} is {:?}: {:?}", step.standing, step.why)),
        };
        if (done.len(), undone.len()) != expected {
            return Err(format!("step {number} is {:?}, done {} times and undone {} times", step.standing, done.len(), undone.len()));
        }
        if step.standing == StepStanding::Done && step.undo.is_some() && saga.standing != SagaStanding::Done {
            return Err(format!("step {number} was not undone"));
        }
        forth.extend(done);
        back.extend(undone);
    }
    back.reverse();
    forth.extend(back);
    if forth.is_sorted() { Ok(()) } else { Err(format!("out of order: {forth:?}")) }
}

fn run<'a>(world: &World, task: impl Future<Output = ()> + Send + 'a) {
    let task: Task<'_> = Box::pin(task);
    assert!(world.run(vec![task], u64::MAX), "it never ends");
}

/// Has the first driver die after so many changes, and the one that finds the saga after so many of its own. Whether each had ended before
/// that.
fn die_twice(turn: Turn, first: u64, second: u64, mutation: Option<Mutation>) -> Result<(bool, bool), String> {
    let (world, options) = (World::calm(first * 1000 + second, None), options(mutation));
    let (starter, finder, last) = (world.site(), world.site(), world.site());
    let first_ended = world.run_until_change(&starter, first, Box::pin(start(&starter, turn, &options)));
    let result = Mutex::new(Ok(()));
    if turn == Turn::Cancelled {
        run(&world, async {
            cancel_saga(&last, &options, ID, "cancelled".into()).await.expect("a quorum");
        });
    }
    let second_ended = world.run_until_change(
        &finder,
        second,
        Box::pin(async {
            look_after(&finder, &options).await;
        }),
    );
    run(&world, async {
        let ended = look_after(&last, &options).await;
        let held = look_at_saga(&last, &options, ID).await.expect("a quorum");
        let Some(saga) = held else { return *result.lock().expect("one thread") = Err("it never began".to_owned()) };
        let expected = match turn {
            Turn::Never => SagaStanding::Done,
            // It had done everything when it was cancelled.
            Turn::Cancelled if saga.cancelled.is_none() => SagaStanding::Done,
            _ => SagaStanding::Undone,
        };
        let ends = if ended == Some(expected) { Ok(()) } else { Err(format!("it ended as {ended:?}: {:?}", saga.turned)) };
        *result.lock().expect("one thread") = ends.and(check(&world, &last, &saga).await);
    });
    result.into_inner().expect("one thread").map(|()| (first_ended, second_ended))
}

/// Every pair of deaths; how many there were.
fn every_pair_of_deaths(turn: Turn, mutation: Option<Mutation>) -> Result<usize, String> {
    let mut pairs = 0;
    for first in 1.. {
        for second in 1.. {
            let (first_ended, second_ended) = die_twice(turn, first, second, mutation)
                .map_err(|error| format!("{turn:?}, after {first} and {second} changes: {error}"))?;
            pairs += 1;
            if first_ended {
                return Ok(pairs);
            }
            if second_ended {
                break;
            }
        }
    }
    Ok(pairs)
}

#[test]
fn t5_a_saga_ends_whose_drivers_die_at_any_step_and_each_step_is_done_once() {
    for turn in TURNS {
        match every_pair_of_deaths(turn, None) {
            Ok(pairs) => assert!(pairs > 150, "{turn:?}: {pairs} pairs of deaths"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn t5_a_rule_of_sagas_left_out_is_found() {
    for mutation in [Mutation::StepApart, Mutation::ForgetSteps] {
        assert!(every_pair_of_deaths(Turn::Never, Some(mutation)).is_err(), "{mutation:?} is not missed");
    }
}

/// How a step stands that is never carried out, because who should do it has no room; driven to its end by one driver, or by a second one
/// after the first has died.
fn never_done(dies: bool) -> StepStanding {
    let (world, options) = (World::calm(1, None), options(None));
    let (first, second) = (world.site(), world.site());
    let steps = vec![SagaStep::new(SagaAct::Other(Bytes::from_static(b"later")), None)];
    let standing = Mutex::new(StepStanding::Waiting);
    let driver = first.draw();
    run(&world, async {
        begin_saga(&first, &options, ID, Saga::new(steps, 1, first.now()), driver).await.expect("a quorum");
    });
    if !dies {
        run(&world, async { assert!(matches!(drive_saga(&first, &Other(&first), &options, ID, driver).await, Ok(Driven::Ended(_)))) });
    }
    run(&world, async {
        look_after(&second, &options).await;
        let saga = look_at_saga(&second, &options, ID).await.expect("a quorum").expect("it began");
        *standing.lock().expect("one thread") = saga.steps[0].standing;
    });
    standing.into_inner().expect("one thread")
}

#[test]
fn t5b_a_step_counts_as_refused_only_while_nobody_else_can_have_asked_for_it() {
    assert_eq!(never_done(false), StepStanding::Refused);
    assert_eq!(never_done(true), StepStanding::Unsure);
}

/// Drivers that all take the saga for theirs, because they are slow or hear nothing for a while, in a world that loses and repeats what
/// they ask for.
fn contest(seed: u64) -> Result<usize, String> {
    let (world, options) = (World::new(seed, None), options(None));
    let mut rng = world.rng();
    let turn = TURNS[rng.below(4) as usize];
    let (starter, finders) = (world.site(), [world.site(), world.site()]);
    let canceller = world.site();
    let mut tasks: Vec<Task<'_>> = vec![Box::pin(start(&starter, turn, &options))];
    for finder in &finders {
        let begins = rng.below(1_000_000);
        let options = &options;
        tasks.push(Box::pin(async move {
            finder.pause(begins).await;
            while !matches!(look_at_saga(finder, options, ID).await, Ok(Some(_))) {
                finder.pause(100_000).await;
            }
            look_after(finder, options).await;
        }));
    }
    for site in [&starter, &finders[0], &finders[1]] {
        let (at, long, is_slow) = (rng.below(1_000_000), rng.below(4_000_000), rng.chance(500));
        tasks.push(Box::pin(async move {
            site.pause(at).await;
            if is_slow {
                site.be_slow(long / 2)
            } else {
                site.be_deaf(long)
            }
            site.pause(long).await;
            site.be_slow(0);
        }));
    }
    if turn == Turn::Cancelled {
        let at = rng.below(2_000_000);
        let (canceller, options) = (&canceller, &options);
        tasks.push(Box::pin(async move {
            canceller.pause(at).await;
            let _ = cancel_saga(canceller, options, ID, "cancelled".into()).await;
        }));
    }
    tasks.push(Box::pin(async {
        canceller.pause(5_000_000).await;
        world.heal();
    }));
    if !world.run(tasks, 600_000_000) {
        return Err("it has not ended in ten minutes".to_owned());
    }
    let result = Mutex::new(Ok(0));
    run(&world, async {
        // What was sent long ago arrives last.
        canceller.pause(5_000_000).await;
        let Ok(Some(saga)) = look_at_saga(&canceller, &options, ID).await else { panic!("it began, and is gone") };
        *result.lock().expect("one thread") = check(&world, &canceller, &saga).await.map(|()| saga.steps.len());
    });
    result.into_inner().expect("one thread")
}

#[test]
fn t5_sagas_that_several_drive_are_done_once() {
    match first_failure(crate::procedures::seeds(), contest) {
        Ok(steps) => assert!(steps > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("ISOCHRONE_PROCEDURE_SEEDS={seed}..{} cargo test -p isochrone-quorum t5_sagas_that_several_drive\n{error}", seed + 1)
        }
    }
}
