//! Tests of sagas (T5): a driver and then its successor crash at every step, drivers compete, and clients cancel. Each step's effect is a
//! separate register, which must be written at most once.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use isochrone_ident::{Key, Namespace, WallMicros};
use isochrone_quorum::{
    Act, Change, Content, DriveOutcome, Expect, KeyName, Mutation, Outcome, Proposal, ProposalKind, Registers, RequestId, Saga, SagaAct,
    SagaId, SagaOptions, SagaStanding, SagaStep, StepOutcome, StepRequest, StepStanding, StepWay, Steps, TransactionOptions, Value,
    Verdict, begin_saga, cancel_saga, drive_saga, look_at_saga, view,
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

/// Returns the key that holds a step's effect.
fn effect(way: StepWay, step: usize) -> KeyName {
    let key = Key::new(format!("{way:?}-{step}")).expect("a key");
    KeyName { namespace: Namespace::new("effects").expect("a name"), key }
}

fn strong_step(way: StepWay, step: usize, expect: Expect) -> SagaAct {
    SagaAct::Put { key: effect(way, step), expect, bytes: Bytes::from_static(b"1"), content_type: None, ttl_micros: None }
}

fn external_step(way: StepWay, step: usize) -> SagaAct {
    SagaAct::Other(format!("{way:?}-{step}").into())
}

/// What makes a saga roll back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rollback {
    Never,
    /// The precondition of a strong write fails.
    StrongStepFails,
    /// An external step is rejected.
    ExternalStepFails,
    /// The client cancels it after the first driver has crashed.
    Cancelled,
}

const ROLLBACKS: [Rollback; 4] = [Rollback::Never, Rollback::StrongStepFails, Rollback::ExternalStepFails, Rollback::Cancelled];

/// Returns a saga that mixes strong writes and external steps in both its actions and its undos. One step needs no undo.
fn saga(rollback: Rollback, now: WallMicros) -> Saga {
    use StepWay::{Do, Undo};
    let mut steps = vec![
        SagaStep::new(strong_step(Do, 0, Expect::Absent), Some(external_step(Undo, 0))),
        SagaStep::new(external_step(Do, 1), Some(strong_step(Undo, 1, Expect::Anything))),
        SagaStep::new(external_step(Do, 2), None),
        SagaStep::new(strong_step(Do, 3, Expect::Anything), Some(strong_step(Undo, 3, Expect::Anything))),
        SagaStep::new(external_step(Do, 4), Some(external_step(Undo, 4))),
    ];
    match rollback {
        Rollback::StrongStepFails => steps.push(SagaStep::new(strong_step(Do, 5, Expect::Present), Some(external_step(Undo, 5)))),
        Rollback::ExternalStepFails => {
            steps.push(SagaStep::new(SagaAct::Other(Bytes::from_static(b"refuse")), Some(external_step(Undo, 5))))
        }
        Rollback::Never | Rollback::Cancelled => {}
    }
    Saga::new(steps, 1, now)
}

/// An external service that deduplicates requests, implemented with the simulation's registers.
struct ExternalService<'a>(&'a Site<'a>);

impl Steps for ExternalService<'_> {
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
        match self.0.operate(&key, Proposal::from(ProposalKind::Change(change))).await {
            Ok(Outcome::Written(Verdict::Applied { .. })) => StepOutcome::Done(Bytes::new()),
            other => StepOutcome::Unknown(format!("{other:?}").into()),
        }
    }

    async fn keep(&self, _: SagaId, _: &Saga) {}
}

/// Creates the saga, retrying until that is acknowledged, and then drives it.
async fn start(site: &Site<'_>, rollback: Rollback, options: &SagaOptions) {
    let driver = site.draw();
    while begin_saga(site, options, ID, saga(rollback, site.now()), driver).await.is_err() {
        site.pause(100_000).await;
    }
    let _ = drive_saga(site, &ExternalService(site), options, ID, driver).await;
}

/// Tries to take the saga over until it has ended, as a daemon that finds it would.
async fn take_over(site: &Site<'_>, options: &SagaOptions) -> Option<SagaStanding> {
    let driver = site.draw();
    loop {
        match drive_saga(site, &ExternalService(site), options, ID, driver).await {
            Ok(DriveOutcome::Ended(standing)) => return Some(standing),
            Ok(DriveOutcome::Gone) => return None,
            Ok(DriveOutcome::Elsewhere) | Err(_) => site.pause(100_000).await,
        }
    }
}

/// Returns every revision at which an effect was applied.
async fn effect_revisions(world: &World, site: &Site<'_>, key: &KeyName) -> BTreeSet<u64> {
    let Ok(Outcome::Read(shown)) = site.operate(key, Proposal::from(ProposalKind::Read)).await else { panic!("no quorum") };
    let shown = view(site, &options(None).transactions, key, shown).await.expect("a quorum");
    let is_live = |content: &Content| matches!(content, Content::Live(_));
    let last = shown.filter(|held| is_live(&held.content)).map(|held| held.revision.0);
    let versions = world.versions().into_iter().filter(|version| version.key == *key && is_live(&version.envelope.content));
    versions.map(|version| version.envelope.revision.0).chain(last).collect()
}

/// Checks that each step ran as often as the record says, with actions in order and undos in reverse order.
async fn check(world: &World, site: &Site<'_>, saga: &Saga) -> Result<(), String> {
    let (mut forward, mut back) = (Vec::new(), Vec::new());
    for (number, step) in saga.steps.iter().enumerate() {
        let (done, undone) = (
            effect_revisions(world, site, &effect(StepWay::Do, number)).await,
            effect_revisions(world, site, &effect(StepWay::Undo, number)).await,
        );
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
        forward.extend(done);
        back.extend(undone);
    }
    back.reverse();
    forward.extend(back);
    if forward.is_sorted() { Ok(()) } else { Err(format!("out of order: {forward:?}")) }
}

fn run<'a>(world: &World, task: impl Future<Output = ()> + Send + 'a) {
    let task: Task<'_> = Box::pin(task);
    assert!(world.run(vec![task], u64::MAX), "the task did not finish");
}

/// Crashes the first driver after `first` changes, and its successor after `second` changes of its own. Returns whether each finished
/// before its crash.
fn crash_twice(rollback: Rollback, first: u64, second: u64, mutation: Option<Mutation>) -> Result<(bool, bool), String> {
    let (world, options) = (World::without_faults(first * 1000 + second, None), options(mutation));
    let (starter, finder, last) = (world.site(), world.site(), world.site());
    let first_ended = world.run_until_change(&starter, first, Box::pin(start(&starter, rollback, &options)));
    let result = Mutex::new(Ok(()));
    if rollback == Rollback::Cancelled {
        run(&world, async {
            cancel_saga(&last, &options, ID, "cancelled".into()).await.expect("a quorum");
        });
    }
    let second_ended = world.run_until_change(
        &finder,
        second,
        Box::pin(async {
            take_over(&finder, &options).await;
        }),
    );
    run(&world, async {
        let ended = take_over(&last, &options).await;
        let held = look_at_saga(&last, &options, ID).await.expect("a quorum");
        let Some(saga) = held else { return *result.lock().expect("one thread") = Err("the saga was never created".to_owned()) };
        let expected = match rollback {
            Rollback::Never => SagaStanding::Done,
            // The saga had already completed when it was cancelled.
            Rollback::Cancelled if saga.cancelled.is_none() => SagaStanding::Done,
            _ => SagaStanding::Undone,
        };
        let ends = if ended == Some(expected) { Ok(()) } else { Err(format!("the saga ended as {ended:?}: {:?}", saga.turned)) };
        *result.lock().expect("one thread") = ends.and(check(&world, &last, &saga).await);
    });
    result.into_inner().expect("one thread").map(|()| (first_ended, second_ended))
}

/// Tries every pair of crash points. Returns the number of pairs.
fn every_pair_of_crashes(rollback: Rollback, mutation: Option<Mutation>) -> Result<usize, String> {
    let mut pairs = 0;
    for first in 1.. {
        for second in 1.. {
            let (first_ended, second_ended) = crash_twice(rollback, first, second, mutation)
                .map_err(|error| format!("{rollback:?}, after {first} and {second} changes: {error}"))?;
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
fn t5_a_saga_survives_driver_crashes_at_any_step_and_runs_each_step_once() {
    for rollback in ROLLBACKS {
        match every_pair_of_crashes(rollback, None) {
            Ok(pairs) => assert!(pairs > 150, "{rollback:?}: {pairs} pairs of crash points"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn t5_planted_saga_bugs_are_detected() {
    for mutation in [Mutation::StepApart, Mutation::ForgetSteps] {
        assert!(every_pair_of_crashes(Rollback::Never, Some(mutation)).is_err(), "{mutation:?} was not detected");
    }
}

/// Returns the final status of a step whose executor is always busy. If `dies`, the first driver crashes and a second one finishes the
/// saga.
fn never_done(dies: bool) -> StepStanding {
    let (world, options) = (World::without_faults(1, None), options(None));
    let (first, second) = (world.site(), world.site());
    let steps = vec![SagaStep::new(SagaAct::Other(Bytes::from_static(b"later")), None)];
    let standing = Mutex::new(StepStanding::Waiting);
    let driver = first.draw();
    run(&world, async {
        begin_saga(&first, &options, ID, Saga::new(steps, 1, first.now()), driver).await.expect("a quorum");
    });
    if !dies {
        run(&world, async {
            assert_matches!(drive_saga(&first, &ExternalService(&first), &options, ID, driver).await, Ok(DriveOutcome::Ended(_)))
        });
    }
    run(&world, async {
        take_over(&second, &options).await;
        let saga = look_at_saga(&second, &options, ID).await.expect("a quorum").expect("the saga exists");
        *standing.lock().expect("one thread") = saga.steps[0].standing;
    });
    standing.into_inner().expect("one thread")
}

#[test]
fn t5b_a_step_counts_as_refused_only_if_no_earlier_driver_can_have_sent_it() {
    assert_eq!(never_done(false), StepStanding::Refused);
    assert_eq!(never_done(true), StepStanding::Unsure);
}

/// Runs competing drivers that each believe that they hold the saga, because their requests are delayed or their responses lost for a
/// while. The network also loses and duplicates requests.
fn competing_drivers(seed: u64) -> Result<usize, String> {
    let (world, options) = (World::new(seed, None), options(None));
    let mut rng = world.rng();
    let rollback = ROLLBACKS[rng.below(4) as usize];
    let (starter, finders) = (world.site(), [world.site(), world.site()]);
    let canceller = world.site();
    let mut tasks: Vec<Task<'_>> = vec![Box::pin(start(&starter, rollback, &options))];
    for finder in &finders {
        let begins = rng.below(1_000_000);
        let options = &options;
        tasks.push(Box::pin(async move {
            finder.pause(begins).await;
            while !matches!(look_at_saga(finder, options, ID).await, Ok(Some(_))) {
                finder.pause(100_000).await;
            }
            take_over(finder, options).await;
        }));
    }
    for site in [&starter, &finders[0], &finders[1]] {
        let (at, long, is_slow) = (rng.below(1_000_000), rng.below(4_000_000), rng.chance(500));
        tasks.push(Box::pin(async move {
            site.pause(at).await;
            if is_slow {
                site.delay_requests(long / 2)
            } else {
                site.drop_responses_for(long)
            }
            site.pause(long).await;
            site.delay_requests(0);
        }));
    }
    if rollback == Rollback::Cancelled {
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
        return Err("the saga did not end within ten minutes".to_owned());
    }
    let result = Mutex::new(Ok(0));
    run(&world, async {
        // Let long-delayed requests arrive.
        canceller.pause(5_000_000).await;
        let Ok(Some(saga)) = look_at_saga(&canceller, &options, ID).await else { panic!("the saga's record is gone") };
        *result.lock().expect("one thread") = check(&world, &canceller, &saga).await.map(|()| saga.steps.len());
    });
    result.into_inner().expect("one thread")
}

#[test]
fn t5_competing_drivers_run_each_step_once() {
    match first_failure(crate::procedures::seeds(), competing_drivers) {
        Ok(steps) => assert!(steps > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("SEEDS={seed}..{} cargo test -p isochrone-quorum t5_competing_drivers\n{error}", seed + 1)
        }
    }
}
