//! Sagas in a simulated cluster (T5): the daemon that drives them dies for good, each of them at another moment. Others go on with them, and every step counts once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{
    Backend, Datum, Demand, Level, LockName, LockRead, LockState, ReadCommand, SagaAct, SagaAsk, SagaBegin, SagaId, SagaList, SagaState,
    SagaStep, SagaView, StepState, TypedRead,
};
use isochrone_ident::{Key, Kind, Namespace};
use isochrone_node::Node;
use tests::run::Plan;
use tests::scenario::{SETTLED, after_settling, play};
use tests::shared::{elapsed, lock};
use tests::violation::{RunViolation, ViolationKind, ViolationLog};
use tokio::time::{Instant, sleep};

const DRIVER: usize = 0;
const WITNESS: usize = 2;
const SAGAS: usize = 24;
/// Between two sagas' beginnings.
const PACE: Duration = Duration::from_millis(60);
/// A daemon is silent for 15 s before its sagas go on elsewhere.
const TAKEN_OVER: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(5);

/// What the hosts tell each other, and what was wrong.
#[derive(Default)]
struct Book {
    /// What was answered to each beginning.
    begun: Mutex<Vec<(usize, SagaId)>>,
    log: ViolationLog,
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

fn key(text: String) -> Key {
    Key::new(text).expect("a key")
}

fn put(ns: &str, text: String, demand: Option<Demand>) -> SagaAct {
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

/// Steps of every kind. The odd ones end with a precondition that does not hold.
fn steps(number: usize) -> Vec<SagaStep> {
    let step = |act, undo| SagaStep { act, undo: Some(undo) };
    let alone = |act| SagaStep { act, undo: None };
    let last = if number % 2 == 1 { Some(Demand::Exists) } else { None };
    vec![
        alone(SagaAct::Lock { name: lock_name(number), wait: Duration::ZERO }),
        step(put("strong", format!("seat-{number}"), Some(Demand::Absent)), delete("strong", format!("seat-{number}"))),
        step(add(number, 1), add(number, -1)),
        step(put("data", format!("seat-{number}"), None), delete("data", format!("seat-{number}"))),
        alone(put("strong", format!("last-{number}"), last)),
        alone(SagaAct::Unlock { name: lock_name(number), step: 0 }),
    ]
}

fn begin(node: &Node, book: &Arc<Book>) {
    for number in 0..SAGAS {
        let (node, book) = (node.clone(), Arc::clone(book));
        tokio::spawn(async move {
            sleep(PACE * u32::try_from(number).expect("few")).await;
            let command = SagaBegin { steps: steps(number), idempotency_key: None, fingerprint: 0, deadline: Instant::now() + PATIENCE };
            match node.begin_saga(command).await {
                Ok(told) => lock(&book.begun).push((number, told.saga.expect("it was begun").id)),
                Err(refusal) => book.log.note(ViolationKind::Unexpected, &format!("saga {number}: {refusal}")),
            }
        });
    }
}

async fn saga(node: &Node, id: SagaId) -> Option<SagaView> {
    let ask = SagaAsk { id, by: "a test".into(), deadline: Instant::now() + PATIENCE };
    node.read_saga(ask).await.ok()?.saga
}

async fn is_there(node: &Node, ns: &str, text: String) -> Option<bool> {
    let level = if ns == "strong" { Level::Strong } else { Level::Quorum };
    let deadline = Instant::now() + PATIENCE;
    let command = ReadCommand { ns: namespace(ns), key: key(text), level, session: None, deadline, for_update: false };
    node.read(command).await.ok().map(|served| served.object.is_some())
}

async fn sold(node: &Node, number: usize) -> i64 {
    let (ns, key, deadline) = (namespace("data"), key(format!("sold-{number}")), Instant::now() + PATIENCE);
    let command = TypedRead { ns, kind: Kind::Counter, key, level: Level::Quorum, session: None, deadline };
    match node.read_typed(command).await.map(|served| served.datum) {
        Ok(Some(Datum::Counter(value))) => value,
        Ok(None) => 0,
        other => panic!("{other:?}"),
    }
}

/// Every saga has ended, and what is there is what its end says.
async fn witness(node: Node, book: Arc<Book>) {
    let begun = lock(&book.begun).clone();
    for (number, id) in begun {
        let view = loop {
            match saga(&node, id).await {
                Some(view) if view.at.is_none() => break view,
                _ if elapsed() > SETTLED + TAKEN_OVER => {
                    return book.log.note(ViolationKind::Unexpected, &format!("saga {number} has not ended"));
                }
                _ => sleep(Duration::from_millis(200)).await,
            }
        };
        let is_done = number % 2 == 0;
        let state = if is_done { SagaState::Done } else { SagaState::Undone };
        book.log.expect(view.state == state, &format!("saga {number} is {:?}: {:?}", view.state, view.why));
        let states: Vec<StepState> = view.steps.iter().map(|step| step.state).collect();
        let seat = |ns| is_there(&node, ns, format!("seat-{number}"));
        let there = (seat("strong").await, seat("data").await, is_there(&node, "strong", format!("last-{number}")).await);
        book.log.expect(there == (Some(is_done), Some(is_done), Some(is_done)), &format!("saga {number} has left {there:?}: {states:?}"));
        let sold = sold(&node, number).await;
        book.log.expect(sold == i64::from(is_done), &format!("saga {number} has counted {sold}: {states:?}"));
        let held = node.read_lock(LockRead { name: lock_name(number), deadline: Instant::now() + PATIENCE }).await;
        book.log.expect(matches!(held, Ok(LockState::Free(_))), &format!("saga {number} holds its lock: {held:?}"));
    }
    let page = node.list_sagas(SagaList { after: None, limit: 1000, deadline: Instant::now() + PATIENCE }).await;
    let listed = page.map(|page| page.sagas.len());
    // The driver may have died before it could answer.
    let least = lock(&book.begun).len();
    book.log.expect(listed.as_ref().is_ok_and(|listed| (least..=SAGAS).contains(listed)), &format!("{listed:?} are listed"));
}

/// Most sagas are under way when their driver dies, or nothing would be tested.
async fn check_are_under_way(node: &Node, book: &Book) {
    let (begun, mut ended) = (lock(&book.begun).clone(), 0);
    for (_, id) in &begun {
        ended += usize::from(saga(node, *id).await.is_some_and(|view| view.at.is_none()));
    }
    book.log.expect(begun.len() > SAGAS / 2 && ended < begun.len() / 2, &format!("{ended} of {} had ended", begun.len()));
}

fn orphaned(seed: u64) -> Vec<RunViolation> {
    play(&Plan::new(seed, SETTLED + TAKEN_OVER * 2), async |s| {
        let book = Arc::new(Book::default());
        let (begun, witnessed) = (Arc::clone(&book), Arc::clone(&book));
        after_settling(0).await;
        s.at(DRIVER, async move |node, _| begin(&node, &begun)).await;
        sleep(PACE * u32::try_from(SAGAS).expect("few")).await;
        s.kill(DRIVER);
        s.at(WITNESS, async move |node, _| {
            check_are_under_way(&node, &witnessed).await;
            witness(node, witnessed).await;
        })
        .await;
        book.log.all()
    })
}

#[test]
fn t5_sagas_whose_driver_has_died_go_on_at_others_and_each_step_counts_once() {
    for seed in [1, 4] {
        assert_eq!(orphaned(seed), [], "seed {seed}");
    }
}
