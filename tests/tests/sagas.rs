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
use tests::cluster;
use tests::run::Plan;
use tests::shape::Shape;
use tests::shared::{Shared, elapsed, lock};
use tokio::time::{Instant, sleep};
use turmoil::Sim;

const DRIVER: usize = 0;
const WITNESS: usize = 2;
/// When every daemon knows every other, and the slots have come to rest.
const SETTLED: Duration = Duration::from_secs(20);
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
    wrong: Mutex<Vec<String>>,
    /// Sagas that the driver had ended when it died.
    ended_early: Mutex<usize>,
    is_over: Mutex<bool>,
}

impl Book {
    fn expect(&self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            lock(&self.wrong).push(format!("at {:.3} s: {}", elapsed().as_secs_f64(), what()));
        }
    }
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

async fn begin(node: Node, book: Arc<Book>) {
    for number in 0..SAGAS {
        let (node, book) = (node.clone(), Arc::clone(&book));
        tokio::spawn(async move {
            sleep(PACE * u32::try_from(number).expect("few")).await;
            let command = SagaBegin { steps: steps(number), idempotency_key: None, fingerprint: 0, deadline: Instant::now() + PATIENCE };
            match node.begin_saga(command).await {
                Ok(told) => lock(&book.begun).push((number, told.saga.expect("it was begun").id)),
                Err(refusal) => book.expect(false, || format!("saga {number}: {refusal}")),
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
                _ if elapsed() > SETTLED + TAKEN_OVER => return book.expect(false, || format!("saga {number} has not ended")),
                _ => sleep(Duration::from_millis(200)).await,
            }
        };
        let is_done = number % 2 == 0;
        let state = if is_done { SagaState::Done } else { SagaState::Undone };
        book.expect(view.state == state, || format!("saga {number} is {:?}: {:?}", view.state, view.why));
        let states: Vec<StepState> = view.steps.iter().map(|step| step.state).collect();
        let seat = |ns| is_there(&node, ns, format!("seat-{number}"));
        let there = (seat("strong").await, seat("data").await, is_there(&node, "strong", format!("last-{number}")).await);
        book.expect(there == (Some(is_done), Some(is_done), Some(is_done)), || format!("saga {number} has left {there:?}: {states:?}"));
        let sold = sold(&node, number).await;
        book.expect(sold == i64::from(is_done), || format!("saga {number} has counted {sold}: {states:?}"));
        let held = node.read_lock(LockRead { name: lock_name(number), deadline: Instant::now() + PATIENCE }).await;
        book.expect(matches!(held, Ok(LockState::Free(_))), || format!("saga {number} holds its lock: {held:?}"));
    }
    let page = node.list_sagas(SagaList { after: None, limit: 1000, deadline: Instant::now() + PATIENCE }).await;
    let listed = page.map(|page| page.sagas.len());
    // The driver may have died before it could answer.
    let least = lock(&book.begun).len();
    book.expect(listed.as_ref().is_ok_and(|listed| (least..=SAGAS).contains(listed)), || format!("{listed:?} are listed"));
    *lock(&book.is_over) = true;
}

fn host(sim: &mut Sim<'static>, shared: &Arc<Shared>, book: &Arc<Book>, n: usize) {
    let (hosted, book) = (Arc::clone(shared), Arc::clone(book));
    sim.host(shared.shape.nodes[n].name.as_str(), move || {
        let (shared, book) = (Arc::clone(&hosted), Arc::clone(&book));
        async move {
            let node = cluster::start(&shared, n).await?;
            sleep(SETTLED.saturating_sub(elapsed())).await;
            match n {
                DRIVER => begin(node.clone(), book).await,
                WITNESS => {
                    sleep(PACE * u32::try_from(SAGAS).expect("few") - PACE).await;
                    let begun = lock(&book.begun).clone();
                    for (_, id) in begun {
                        let has_ended = saga(&node, id).await.is_some_and(|view| view.at.is_none());
                        *lock(&book.ended_early) += usize::from(has_ended);
                    }
                    sleep(PACE * 2).await;
                    witness(node.clone(), book).await;
                }
                _ => {}
            }
            std::future::pending::<turmoil::Result>().await
        }
    });
    shared.address(sim.lookup(shared.shape.nodes[n].name.as_str()), n);
}

fn play(seed: u64) -> Vec<String> {
    let shared = Arc::new(Shared::new(&Plan::new(seed, Duration::ZERO), Shape::of(3, 1, false, seed)));
    let book = Arc::new(Book::default());
    let mut builder = turmoil::Builder::new();
    builder.rng_seed(seed).tick_duration(Duration::from_millis(1)).simulation_duration(Duration::MAX).udp_capacity(65_536);
    let mut sim: Sim<'static> = builder.build();
    for n in 0..shared.shape.nodes.len() {
        host(&mut sim, &shared, &book, n);
    }
    for a in 0..shared.shape.nodes.len() {
        for b in 0..a {
            let (name, other, delay) = (shared.shape.nodes[a].name.as_str(), shared.shape.nodes[b].name.as_str(), shared.shape.delay(a, b));
            sim.set_link_latency(name, other, delay);
            sim.set_link_max_message_latency(name, other, delay + delay / 50);
        }
    }
    let dies_at = SETTLED + PACE * u32::try_from(SAGAS).expect("few");
    let mut lives = true;
    while !*lock(&book.is_over) && lock(&book.wrong).is_empty() && sim.elapsed() < SETTLED + TAKEN_OVER * 2 {
        sim.step().expect("no host fails");
        if lives && sim.elapsed() >= dies_at {
            sim.crash(shared.shape.nodes[DRIVER].name.as_str());
            lives = false;
        }
    }
    let (begun, ended_early) = (lock(&book.begun).len(), *lock(&book.ended_early));
    book.expect(*lock(&book.is_over), || "the script did not come to its end".to_owned());
    book.expect(begun > SAGAS / 2 && ended_early < begun / 2, || format!("{ended_early} of {begun} had ended: nothing was tested"));
    drop(sim);
    lock(&book.wrong).clone()
}

const NONE: &[String] = &[];

#[test]
fn t5_sagas_whose_driver_has_died_go_on_at_others_and_each_step_counts_once() {
    for seed in [1, 4] {
        let thread = std::thread::Builder::new().name(format!("seed {seed}")).stack_size(8 << 20).spawn(move || play(seed));
        assert_eq!(thread.expect("a thread").join().expect("no panic"), NONE, "seed {seed}");
    }
}
