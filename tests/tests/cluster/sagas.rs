//! Sagas in a simulated cluster (T5). Their driver crashes permanently, with each saga at a different step. Other daemons resume them, and
//! every step is applied once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{
    Backend, Datum, KeyRequirement, Level, LockName, LockRead, LockState, ReadCommand, SagaAct, SagaBegin, SagaId, SagaList, SagaLookup,
    SagaState, SagaStep, SagaView, StepState, TypedRead,
};
use isochrone_ident::{Key, Kind, Namespace};
use isochrone_node::Node;
use isochrone_simulator::world::elapsed;
use tests::run::Plan;
use tests::scenario::{SETTLED, after_settling, play};
use tests::shared::lock;
use tests::violation::{RunViolation, ViolationKind, ViolationLog};
use tokio::time::{Instant, sleep};

const DRIVER: usize = 0;
const WITNESS: usize = 2;
const SAGAS: usize = 24;
/// The interval between the starts of two sagas.
const PACE: Duration = Duration::from_millis(60);
/// The deadline for the takeover. Another daemon resumes a saga once its driver has been unreachable for 15 s.
const TAKEN_OVER: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(5);

/// The observations and violations that the hosts share.
#[derive(Default)]
struct Observations {
    /// The number and id of each saga whose start was acknowledged.
    begun: Mutex<Vec<(usize, SagaId)>>,
    log: ViolationLog,
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

fn key(text: String) -> Key {
    Key::new(text).expect("a key")
}

fn put(ns: &str, text: String, demand: Option<KeyRequirement>) -> SagaAct {
    SagaAct::Put { ns: namespace(ns), key: key(text), demand, value: Bytes::from_static(b"1"), content_type: None, ttl: None }
}

fn delete(ns: &str, text: String) -> SagaAct {
    SagaAct::Delete { ns: namespace(ns), key: key(text), demand: None }
}

fn add(number: usize, by: i64) -> SagaAct {
    SagaAct::Add { ns: namespace("data"), key: key(format!("sold-{number}")), by, ttl: None }
}

fn lock_name(number: usize) -> LockName {
    LockName::new(&format!("seat-{number}")).expect("a name")
}

/// Steps of every kind. In odd-numbered sagas, the last put's precondition fails.
fn steps(number: usize) -> Vec<SagaStep> {
    let step = |act, undo| SagaStep { act, undo: Some(undo) };
    let alone = |act| SagaStep { act, undo: None };
    let last = if number % 2 == 1 { Some(KeyRequirement::Exists) } else { None };
    vec![
        alone(SagaAct::Lock { name: lock_name(number), wait: Duration::ZERO }),
        step(put("strong", format!("seat-{number}"), Some(KeyRequirement::Absent)), delete("strong", format!("seat-{number}"))),
        step(add(number, 1), add(number, -1)),
        step(put("data", format!("seat-{number}"), None), delete("data", format!("seat-{number}"))),
        alone(put("strong", format!("last-{number}"), last)),
        alone(SagaAct::Unlock { name: lock_name(number), step: 0 }),
    ]
}

fn begin(node: &Node, observed: &Arc<Observations>) {
    for number in 0..SAGAS {
        let (node, observed) = (node.clone(), Arc::clone(observed));
        tokio::spawn(async move {
            sleep(PACE * u32::try_from(number).expect("few")).await;
            let command = SagaBegin { steps: steps(number), idempotency_key: None, fingerprint: 0, deadline: Instant::now() + TIMEOUT };
            match node.begin_saga(command).await {
                Ok(response) => lock(&observed.begun).push((number, response.saga.expect("it was begun").id)),
                Err(refusal) => observed.log.record(ViolationKind::Unexpected, &format!("saga {number}: {refusal}")),
            }
        });
    }
}

async fn saga(node: &Node, id: SagaId) -> Option<SagaView> {
    let lookup = SagaLookup { id, by: "a test".into(), deadline: Instant::now() + TIMEOUT };
    node.read_saga(lookup).await.ok()?.saga
}

async fn is_there(node: &Node, ns: &str, text: String) -> Option<bool> {
    let level = if ns == "strong" { Level::Strong } else { Level::Quorum };
    let deadline = Instant::now() + TIMEOUT;
    let command = ReadCommand { ns: namespace(ns), key: key(text), level, session: None, deadline, for_update: false };
    node.read(command).await.ok().map(|served| served.object.is_some())
}

async fn sold(node: &Node, number: usize) -> i64 {
    let (ns, key, deadline) = (namespace("data"), key(format!("sold-{number}")), Instant::now() + TIMEOUT);
    let command = TypedRead { ns, kind: Kind::Counter, key, level: Level::Quorum, session: None, deadline };
    match node.read_typed(command).await.map(|served| served.datum) {
        Ok(Some(Datum::Counter(value))) => value,
        Ok(None) => 0,
        other => panic!("{other:?}"),
    }
}

/// Checks that every saga has finished, and that the data matches its final state.
async fn witness(node: Node, observed: Arc<Observations>) {
    let begun = lock(&observed.begun).clone();
    for (number, id) in begun {
        let view = loop {
            match saga(&node, id).await {
                Some(view) if view.at.is_none() => break view,
                _ if elapsed() > SETTLED + TAKEN_OVER => {
                    return observed.log.record(ViolationKind::Unexpected, &format!("saga {number} has not ended"));
                }
                _ => sleep(Duration::from_millis(200)).await,
            }
        };
        let is_done = number % 2 == 0;
        let state = if is_done { SagaState::Done } else { SagaState::Undone };
        observed.log.expect(view.state == state, &format!("saga {number} is {:?}: {:?}", view.state, view.why));
        let states: Vec<StepState> = view.steps.iter().map(|step| step.state).collect();
        let seat = |ns| is_there(&node, ns, format!("seat-{number}"));
        let there = (seat("strong").await, seat("data").await, is_there(&node, "strong", format!("last-{number}")).await);
        observed
            .log
            .expect(there == (Some(is_done), Some(is_done), Some(is_done)), &format!("saga {number} has left {there:?}: {states:?}"));
        let sold = sold(&node, number).await;
        observed.log.expect(sold == i64::from(is_done), &format!("saga {number} has counted {sold}: {states:?}"));
        let held = node.read_lock(LockRead { name: lock_name(number), deadline: Instant::now() + TIMEOUT }).await;
        observed.log.expect(matches!(held, Ok(LockState::Free(_))), &format!("saga {number} holds its lock: {held:?}"));
    }
    let page = node.list_sagas(SagaList { after: None, limit: 1000, deadline: Instant::now() + TIMEOUT }).await;
    let listed = page.map(|page| page.sagas.len());
    // The driver may have crashed before it could respond.
    let least = lock(&observed.begun).len();
    observed.log.expect(listed.as_ref().is_ok_and(|listed| (least..=SAGAS).contains(listed)), &format!("{listed:?} are listed"));
}

/// Checks that most sagas are still running when their driver crashes. Otherwise the test would prove nothing.
async fn check_most_are_running(node: &Node, observed: &Observations) {
    let (begun, mut ended) = (lock(&observed.begun).clone(), 0);
    for (_, id) in &begun {
        ended += usize::from(saga(node, *id).await.is_some_and(|view| view.at.is_none()));
    }
    observed.log.expect(begun.len() > SAGAS / 2 && ended < begun.len() / 2, &format!("{ended} of {} had ended", begun.len()));
}

fn orphaned(seed: u64) -> Vec<RunViolation> {
    play(&Plan::new(seed, SETTLED + TAKEN_OVER * 2), async |s| {
        let observed = Arc::new(Observations::default());
        let (begun, witnessed) = (Arc::clone(&observed), Arc::clone(&observed));
        after_settling(0).await;
        s.at(DRIVER, async move |node, _| begin(&node, &begun)).await;
        sleep(PACE * u32::try_from(SAGAS).expect("few")).await;
        s.kill(DRIVER);
        s.at(WITNESS, async move |node, _| {
            check_most_are_running(&node, &witnessed).await;
            witness(node, witnessed).await;
        })
        .await;
        observed.log.all()
    })
}

#[test]
fn t5_other_daemons_resume_the_sagas_of_a_crashed_driver_and_each_step_applies_once() {
    for seed in [1, 4] {
        assert_eq!(orphaned(seed), [], "seed {seed}");
    }
}
