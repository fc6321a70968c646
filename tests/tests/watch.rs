//! Watches in a simulated cluster: who is told what, in which order, wherever the replicas are; how a watch goes on at another daemon when its own has died;
//! and that a gap is told where something is missing.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, Happened, Level, Preconditions, WatchCommand, WatchNews, Watching, WriteCommand, WriteOp};
use isochrone_ident::{Key, Namespace, Version};
use isochrone_node::{Node, NodeOptions};
use tests::cluster;
use tests::run::Plan;
use tests::shape::Shape;
use tests::shared::{Shared, elapsed, lock};
use tokio::time::{Instant, sleep, timeout_at};
use turmoil::Sim;

const CLUSTER_FILE: &str = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n";
/// When every daemon knows every other, and the slots have come to rest.
const SETTLED: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(5);

/// What a watcher was told.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Told {
    Event { key: String, what: Happened, version: Version, at: Duration },
    Gap,
}

/// What the hosts tell each other, and what was wrong.
#[derive(Default)]
struct Book {
    /// What each watcher was told, and its last cursor.
    told: Mutex<BTreeMap<&'static str, Vec<Told>>>,
    cursors: Mutex<BTreeMap<&'static str, Arc<str>>>,
    /// Acknowledged writes, in order, with their version.
    written: Mutex<Vec<(String, Bytes, Version, Duration)>>,
    wrong: Mutex<Vec<String>>,
    done: Mutex<usize>,
}

impl Book {
    fn wrong(&self, what: &str) {
        lock(&self.wrong).push(format!("at {:.3} s: {what}", elapsed().as_secs_f64()));
    }

    fn expect(&self, holds: bool, what: &str) {
        if !holds {
            self.wrong(what);
        }
    }

    fn told(&self, watcher: &'static str) -> Vec<Told> {
        lock(&self.told).get(watcher).cloned().unwrap_or_default()
    }

    fn gaps(&self, watcher: &'static str) -> usize {
        self.told(watcher).iter().filter(|told| **told == Told::Gap).count()
    }

    /// No key's older state after a newer one, over all that these watchers were told, one after the other.
    fn check_order(&self, watchers: &[&'static str]) {
        let mut last: BTreeMap<String, Version> = BTreeMap::new();
        for told in watchers.iter().flat_map(|watcher| self.told(watcher)) {
            if let Told::Event { key, version, .. } = told {
                let is_older = last.get(&key).is_some_and(|last| version < *last);
                self.expect(!is_older, &format!("{key} is told at {version} after {:?}", last.get(&key)));
                last.insert(key, version);
            }
        }
    }

    /// The last write of every key was told, within the given time of its acknowledgement if there is one.
    fn check_complete(&self, watchers: &[&'static str], within: Option<Duration>) {
        let told: Vec<Told> = watchers.iter().flat_map(|watcher| self.told(watcher)).collect();
        let written = lock(&self.written).clone();
        let last: BTreeMap<&String, &(String, Bytes, Version, Duration)> = written.iter().map(|write| (&write.0, write)).collect();
        self.expect(!last.is_empty(), "something is written");
        for (name, value, written, acknowledged) in last.into_values() {
            let event = told.iter().find_map(|told| match told {
                Told::Event { key, what, version, at } if key == name && version == written => Some((what, *at)),
                _ => None,
            });
            let is_told = event.is_some_and(|(what, at)| {
                *what == Happened::Put(value.clone()) && within.is_none_or(|within| at <= *acknowledged + within)
            });
            self.expect(is_told, &format!("{watchers:?}: the last write of {name}, at {acknowledged:?}, is told as {event:?}"));
        }
    }
}

/// A host's client.
struct Client {
    shared: Arc<Shared>,
    node: Node,
    book: Arc<Book>,
}

impl Client {
    async fn write(&self, ns: &str, key: &str, value: &str, ttl: Option<Duration>) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let op = WriteOp::Put { value: value.clone(), content_type: None, ttl };
        match self.ask(ns, key, op).await {
            Ok(version) => lock(&self.book.written).push((key.to_owned(), value, version, elapsed())),
            Err(refusal) => self.book.wrong(&format!("a write was refused: {refusal}")),
        }
    }

    async fn ask(&self, ns: &str, key: &str, op: WriteOp) -> Result<Version, String> {
        let command = WriteCommand {
            ns: namespace(ns),
            key: Key::new(key.to_owned()).expect("a key"),
            op,
            preconditions: Preconditions::default(),
            idempotency_key: None,
            fingerprint: 0,
            level: Level::Local,
            session: None,
            deadline: Instant::now() + PATIENCE,
        };
        self.node.write(command).await.map(|written| written.version).map_err(|refusal| refusal.to_string())
    }

    async fn watch(&self, ns: &str, from: Option<Arc<str>>) -> Option<Watching> {
        let command = WatchCommand { ns: namespace(ns), prefix: Bytes::new(), from, session: None, deadline: Instant::now() + PATIENCE };
        self.node.watch(command).await.map_err(|refusal| self.book.wrong(&format!("a watch was refused: {refusal}"))).ok()
    }

    /// Notes what is told until that long after [`SETTLED`].
    async fn note(&self, watcher: &'static str, watching: &mut Watching, until_ms: u64) {
        let until = Instant::now() + (SETTLED + Duration::from_millis(until_ms)).saturating_sub(elapsed());
        while let Ok(news) = timeout_at(until, watching.news.next()).await {
            let (told, cursor) = match news {
                Some(WatchNews::Event { event, is_resumable }) => {
                    let told = Told::Event {
                        key: event.key().to_string(),
                        what: event.happened().clone(),
                        version: event.version(),
                        at: elapsed(),
                    };
                    (Some(told), is_resumable.then(|| Arc::clone(event.cursor())))
                }
                Some(WatchNews::Gap { cursor, .. }) => (Some(Told::Gap), Some(cursor)),
                Some(WatchNews::Beat(cursor)) => (None, cursor),
                Some(WatchNews::End(_)) | None => return,
            };
            lock(&self.book.told).entry(watcher).or_default().extend(told);
            cursor.into_iter().for_each(|cursor| drop(lock(&self.book.cursors).insert(watcher, cursor)));
        }
    }

    /// Cuts a host off: what it sends from now on arrives nowhere.
    fn cut_off(&self, host: usize) {
        for other in 0..self.shared.shape.nodes.len() {
            lock(&self.shared.net).cut(other, host, true);
            lock(&self.shared.net).cut(host, other, true);
        }
    }

    fn cursor(&self, watcher: &'static str) -> Option<Arc<str>> {
        lock(&self.book.cursors).get(watcher).cloned()
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

/// Sleeps until that long after [`SETTLED`].
async fn at(millis: u64) {
    sleep((SETTLED + Duration::from_millis(millis)).saturating_sub(elapsed())).await;
}

/// A cluster of so many regions, and who dies when.
struct Scene {
    regions: usize,
    seed: u64,
    tune: Option<fn(&mut NodeOptions)>,
    dies: Option<(usize, Duration)>,
}

/// Runs each host's script from [`SETTLED`] on, judges the whole at the end, and gives what was wrong.
fn play<F>(scene: &Scene, script: impl Fn(usize, Client) -> F + 'static, judge: impl FnOnce(&Book)) -> Vec<String>
where
    F: Future<Output = ()> + 'static,
{
    let shape = Shape::of(scene.regions, 1, false, scene.seed);
    let plan = Plan { tune: scene.tune, ..Plan::new(scene.seed, Duration::ZERO) };
    let mut shared = Shared::new(&plan, shape);
    CLUSTER_FILE.clone_into(&mut shared.cluster_file);
    let (shared, book, script) = (Arc::new(shared), Arc::new(Book::default()), Arc::new(script));
    let mut sim = simulation(&shared, scene.seed, &book, &script);
    let hosts = shared.shape.nodes.len();
    let mut dies = scene.dies;
    while *lock(&book.done) < hosts && sim.elapsed() < SETTLED * 3 {
        sim.step().expect("no host fails");
        if let Some((host, _)) = dies.take_if(|(_, after)| sim.elapsed() >= SETTLED + *after) {
            sim.crash(shared.shape.nodes[host].name.as_str());
            *lock(&book.done) += 1;
        }
    }
    book.expect(*lock(&book.done) == hosts, "the script did not come to its end");
    judge(&book);
    drop(sim);
    lock(&book.wrong).clone()
}

fn simulation<F>(shared: &Arc<Shared>, seed: u64, book: &Arc<Book>, script: &Arc<impl Fn(usize, Client) -> F + 'static>) -> Sim<'static>
where
    F: Future<Output = ()> + 'static,
{
    let mut builder = turmoil::Builder::new();
    builder.rng_seed(seed).tick_duration(Duration::from_millis(1)).simulation_duration(Duration::MAX).udp_capacity(65_536);
    let mut sim: Sim<'static> = builder.build();
    for n in 0..shared.shape.nodes.len() {
        let (hosted, book, script) = (Arc::clone(shared), Arc::clone(book), Arc::clone(script));
        sim.host(shared.shape.nodes[n].name.as_str(), move || {
            let (shared, book, script) = (Arc::clone(&hosted), Arc::clone(&book), Arc::clone(&script));
            async move {
                let node = cluster::start(&shared, n).await?;
                sleep(SETTLED.saturating_sub(elapsed())).await;
                script(n, Client { shared, node, book: Arc::clone(&book) }).await;
                *lock(&book.done) += 1;
                std::future::pending::<turmoil::Result>().await
            }
        });
        shared.address(sim.lookup(shared.shape.nodes[n].name.as_str()), n);
    }
    for a in 0..shared.shape.nodes.len() {
        for b in 0..a {
            let (name, other, delay) = (shared.shape.nodes[a].name.as_str(), shared.shape.nodes[b].name.as_str(), shared.shape.delay(a, b));
            sim.set_link_latency(name, other, delay);
            sim.set_link_max_message_latency(name, other, delay + delay / 50);
        }
    }
    sim
}

/// Runs on a thread of its own, with room for the whole cluster.
fn alone(run: impl FnOnce() -> Vec<String> + Send + 'static) -> Vec<String> {
    let thread = std::thread::Builder::new().name("seed 1".to_owned()).stack_size(8 << 20).spawn(run).expect("a thread");
    thread.join().expect("no panic")
}

/// The first region's daemon is watched and dies; the watch goes on in the third. The second region writes all the while, the first until shortly before.
fn survives(ns: &'static str) -> Vec<String> {
    let scene = Scene { regions: 3, seed: 1, tune: None, dies: Some((0, Duration::from_secs(4))) };
    play(
        &scene,
        move |host, client| async move {
            match host {
                0 => {
                    let Some(mut watching) = client.watch(ns, None).await else { return };
                    let writes = async {
                        for n in 0..10 {
                            at(1_000 + n * 200).await;
                            client.write(ns, &format!("key-{}", n % 5), &format!("first {n}"), None).await;
                        }
                        if ns == "strong" {
                            return;
                        }
                        // What it takes and tells in its last moments no other daemon can have.
                        at(3_890).await;
                        client.cut_off(0);
                        for n in 0..10 {
                            at(3_900 + n * 9).await;
                            client.write(ns, &format!("own-{n}"), "told and lost", None).await;
                        }
                    };
                    tokio::join!(client.note("before", &mut watching, 60_000), writes);
                }
                1 => {
                    for n in 0..80 {
                        at(500 + n * 100).await;
                        // Half of them are never written again, so that nothing later stands for them.
                        let key = if n % 2 == 1 { format!("key-{}", n % 10) } else { format!("once-{n}") };
                        client.write(ns, &key, &format!("second {n}"), None).await;
                    }
                }
                _ => {
                    at(6_000).await;
                    let from = client.cursor("before");
                    client.book.expect(from.is_some(), "there is a cursor to go on from");
                    let Some(mut watching) = client.watch(ns, from).await else { return };
                    client.note("after", &mut watching, 24_000).await;
                }
            }
        },
        |book| {
            book.check_order(&["before", "after"]);
            book.check_complete(&["before", "after"], None);
            book.expect(book.gaps("before") + book.gaps("after") == 0, "nothing is missing");
            let known = book.told("before").len();
            let again = book.told("after").iter().filter(|told| book.told("before").contains(told)).count();
            book.expect(known > 20 && again <= 20, &format!("{again} of {known} events are told again"));
        },
    )
}

const NONE: &[String] = &[];

#[test]
fn a_watch_survives_its_daemon() {
    assert_eq!(alone(|| survives("data")), NONE);
}

#[test]
fn a_watch_of_a_strong_namespace_survives_its_daemon() {
    assert_eq!(alone(|| survives("strong")), NONE);
}

#[test]
fn every_region_sees_every_change_where_only_one_keeps_the_key() {
    let scene = || Scene { regions: 5, seed: 3, tune: None, dies: None };
    let names = ["us-east", "eu-west", "ap-northeast", "us-west", "sa-east"];
    let run = move || {
        play(
            &scene(),
            move |host, client| async move {
                let Some(mut watching) = client.watch("solo", None).await else { return };
                let writes = async {
                    at(2_000).await;
                    for n in 0..20 {
                        client.write("solo", &format!("{}/{n}", names[host]), "here", None).await;
                        sleep(Duration::from_millis(20)).await;
                    }
                };
                tokio::join!(client.note(names[host], &mut watching, 6_000), writes);
            },
            move |book| {
                for name in names {
                    book.check_order(&[name]);
                    // From the writer to the replica, from there to the watcher, who asks for the value: four of the longest ways at most.
                    book.check_complete(&[name], Some(Duration::from_millis(600)));
                    book.expect(
                        book.told(name).len() == 100 && book.gaps(name) == 0,
                        &format!("{name} is told {} times", book.told(name).len()),
                    );
                }
            },
        )
    };
    assert_eq!(alone(run), NONE);
}

#[test]
fn who_was_away_for_too_long_is_told_of_a_gap_and_then_of_what_comes() {
    let forgetful: fn(&mut NodeOptions) = |options| options.watch.recent = 16;
    let run = move || {
        play(
            &Scene { regions: 3, seed: 4, tune: Some(forgetful), dies: None },
            |host, client| async move {
                if host != 2 {
                    return;
                }
                let Some(mut watching) = client.watch("data", None).await else { return };
                client.write("data", "seen", "1", None).await;
                client.note("once", &mut watching, 1_000).await;
                drop(watching);
                for n in 0..10 {
                    client.write("data", &format!("few-{n}"), "1", None).await;
                }
                let Some(mut soon) = client.watch("data", client.cursor("once")).await else { return };
                client.note("soon", &mut soon, 2_000).await;
                for n in 0..40 {
                    client.write("data", &format!("many-{n}"), "1", None).await;
                }
                let Some(mut late) = client.watch("data", client.cursor("once")).await else { return };
                client.note("late", &mut late, 3_000).await;
                client.write("data", "next", "1", None).await;
                client.note("late", &mut late, 4_000).await;
            },
            |book| {
                book.expect((book.told("soon").len(), book.gaps("soon")) == (10, 0), &format!("{:?}", book.told("soon")));
                let late = book.told("late");
                book.expect(late.first() == Some(&Told::Gap) && late.len() == 2, &format!("{late:?}"));
            },
        )
    };
    assert_eq!(alone(run), NONE);
}

#[test]
fn who_reads_too_slowly_is_told_of_a_gap_and_holds_up_nobody() {
    let strict: fn(&mut NodeOptions) = |options| options.watch.queue.events = 4;
    let run = move || {
        play(
            &Scene { regions: 3, seed: 5, tune: Some(strict), dies: None },
            |host, client| async move {
                if host != 0 {
                    return;
                }
                let (Some(mut slow), Some(mut quick)) = (client.watch("data", None).await, client.watch("data", None).await) else {
                    return;
                };
                let writes = async {
                    for n in 0..20 {
                        at(500 + n * 20).await;
                        client.write("data", &format!("key-{n}"), "1", None).await;
                    }
                };
                tokio::join!(client.note("quick", &mut quick, 1_500), writes);
                client.note("slow", &mut slow, 2_000).await;
            },
            |book| {
                book.check_complete(&["quick"], Some(Duration::from_millis(10)));
                book.expect(book.gaps("quick") == 0, "who reads is told everything");
                let slow = book.told("slow");
                book.expect(slow.first() == Some(&Told::Gap) && slow.len() <= 5, &format!("{slow:?}"));
            },
        )
    };
    assert_eq!(alone(run), NONE);
}

/// Values that expire: one that the watch has told, and one that was there before it.
fn expiries(ns: &'static str) -> Vec<String> {
    const TTL: Duration = Duration::from_secs(2);
    play(
        &Scene { regions: 3, seed: 6, tune: None, dies: None },
        move |host, client| async move {
            match host {
                0 => {
                    client.write(ns, "before", "1", Some(TTL)).await;
                    at(1_000).await;
                    client.write(ns, "while", "1", Some(TTL)).await;
                    client.write(ns, "stays", "1", None).await;
                }
                2 => {
                    at(700).await;
                    let Some(mut watching) = client.watch(ns, None).await else { return };
                    client.note("all", &mut watching, 15_000).await;
                }
                _ => {}
            }
        },
        |book| {
            let expired = |name: &str| -> Vec<Duration> {
                let at = |told| match told {
                    Told::Event { key, what: Happened::Expire, at, .. } if key == name => Some(at),
                    _ => None,
                };
                book.told("all").into_iter().filter_map(at).collect()
            };
            // The clocks' allowed difference is half a second.
            let due = SETTLED + Duration::from_secs(1) + TTL + Duration::from_millis(500);
            let told = expired("while");
            let is_in_time = told.len() == 1 && (due..due + Duration::from_millis(600)).contains(&told[0]);
            book.expect(is_in_time, &format!("due at {due:?}, told at {told:?}"));
            book.expect(expired("stays").is_empty(), "what has no deadline stays");
            book.expect(
                expired("before").len() == 1,
                &format!("what was never told is told when it is forgotten: {:?}", expired("before")),
            );
        },
    )
}

#[test]
fn an_expiry_is_told_once_when_it_is_due_or_when_the_value_is_forgotten() {
    assert_eq!(alone(|| expiries("data")), NONE);
}

#[test]
fn so_is_a_strong_keys() {
    assert_eq!(alone(|| expiries("strong")), NONE);
}

/// Values that expire and values that are deleted, all of them forgotten while their watcher is on its way from one daemon to another.
fn forgotten_meanwhile(ns: &'static str, regions: usize) -> Vec<String> {
    play(
        &Scene { regions, seed: 7, tune: None, dies: None },
        move |host, client| async move {
            match host {
                0 => {
                    at(500).await;
                    for n in 0..6 {
                        client.write(ns, &format!("expires-{n}"), "1", Some(Duration::from_secs(3))).await;
                        client.write(ns, &format!("deleted-{n}"), "1", None).await;
                    }
                    at(3_000).await;
                    for n in 0..6 {
                        let deleted = client.ask(ns, &format!("deleted-{n}"), WriteOp::Delete).await;
                        client.book.expect(deleted.is_ok(), &format!("{deleted:?}"));
                    }
                }
                1 => {
                    let Some(mut watching) = client.watch(ns, None).await else { return };
                    client.note("before", &mut watching, 2_500).await;
                }
                2 => {
                    at(12_000).await;
                    let Some(mut watching) = client.watch(ns, client.cursor("before")).await else { return };
                    client.note("after", &mut watching, 14_000).await;
                }
                _ => {}
            }
        },
        |book| {
            let told = |watcher, what: fn(&Happened) -> bool, name: &str| {
                let is_it =
                    |told: &Told| matches!(told, Told::Event { key, what: happened, .. } if key.starts_with(name) && what(happened));
                book.told(watcher).iter().filter(|told| is_it(told)).count()
            };
            book.expect(told("before", |what| matches!(what, Happened::Put(_)), "") == 12, "every write is told");
            let (expired, deleted) =
                (told("after", |what| *what == Happened::Expire, "expires"), told("after", |what| *what == Happened::Delete, "deleted"));
            let after = book.told("after");
            book.expect((expired, deleted, after.len()) == (6, 6, 12), &format!("{expired} expired, {deleted} deleted: {after:?}"));
        },
    )
}

#[test]
fn who_was_away_is_told_of_what_was_forgotten_meanwhile_whoever_kept_it() {
    assert_eq!(alone(|| forgotten_meanwhile("data", 3)), NONE);
    assert_eq!(alone(|| forgotten_meanwhile("solo", 5)), NONE);
}
