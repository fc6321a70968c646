//! Watches in a simulated cluster: who is told what, in which order, wherever the replicas are; how a watch goes on at another daemon when its own has died;
//! and that a gap is told where something is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, Happened, Level, Preconditions, WatchCommand, WatchNews, Watching, WriteCommand, WriteOp};
use isochrone_ident::{Key, Namespace, Version};
use isochrone_node::{Node, NodeOptions};
use tests::run::Plan;
use tests::scenario::{SETTLED, Scenario, after_settling, play};
use tests::shape::Shape;
use tests::shared::{elapsed, lock};
use tests::violation::{RunViolation, ViolationKind, ViolationLog};
use tokio::time::{Instant, sleep, timeout_at};

const CLUSTER_FILE: &str = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n";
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
    log: ViolationLog,
}

impl Book {
    fn told(&self, watcher: &'static str) -> Vec<Told> {
        lock(&self.told).get(watcher).cloned().unwrap_or_default()
    }

    /// Which versions of which keys a watcher was told, whenever that was.
    fn states(&self, watcher: &'static str) -> BTreeSet<(String, Version)> {
        let state = |told| if let Told::Event { key, version, .. } = told { Some((key, version)) } else { None };
        self.told(watcher).into_iter().filter_map(state).collect()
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
                self.log.expect(!is_older, &format!("{key} is told at {version} after {:?}", last.get(&key)));
                last.insert(key, version);
            }
        }
    }

    /// The last write of every key was told, within the given time of its acknowledgement if there is one.
    fn check_complete(&self, watchers: &[&'static str], within: Option<Duration>) {
        let told: Vec<Told> = watchers.iter().flat_map(|watcher| self.told(watcher)).collect();
        let written = lock(&self.written).clone();
        let last: BTreeMap<&String, &(String, Bytes, Version, Duration)> = written.iter().map(|write| (&write.0, write)).collect();
        self.log.expect(!last.is_empty(), "something is written");
        for (name, value, written, acknowledged) in last.into_values() {
            let event = told.iter().find_map(|told| match told {
                Told::Event { key, what, version, at } if key == name && version == written => Some((what, *at)),
                _ => None,
            });
            let is_told = event.is_some_and(|(what, at)| {
                *what == Happened::Put(value.clone()) && within.is_none_or(|within| at <= *acknowledged + within)
            });
            self.log.expect(is_told, &format!("{watchers:?}: the last write of {name}, at {acknowledged:?}, is told as {event:?}"));
        }
    }
}

/// A host's client.
struct Client {
    scenario: Scenario,
    node: Node,
    book: Arc<Book>,
}

impl Client {
    async fn write(&self, ns: &str, key: &str, value: &str, ttl: Option<Duration>) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let op = WriteOp::Put { value: value.clone(), content_type: None, ttl };
        match self.ask(ns, key, op).await {
            Ok(version) => lock(&self.book.written).push((key.to_owned(), value, version, elapsed())),
            Err(refusal) => self.book.log.note(ViolationKind::Unexpected, &format!("a write was refused: {refusal}")),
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
        self.node
            .watch(command)
            .await
            .map_err(|refusal| self.book.log.note(ViolationKind::Unexpected, &format!("a watch was refused: {refusal}")))
            .ok()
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

    fn cursor(&self, watcher: &'static str) -> Option<Arc<str>> {
        lock(&self.book.cursors).get(watcher).cloned()
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

/// A cluster of so many regions, and who dies how many milliseconds after [`SETTLED`].
struct Scene {
    regions: usize,
    seed: u64,
    tune: Option<fn(&mut NodeOptions)>,
    dies: Option<(usize, u64)>,
}

impl Scene {
    /// Runs each host's script, judges the whole at the end, and gives what was wrong.
    fn play(self, script: impl AsyncFn(usize, Client) + 'static, judge: impl FnOnce(&Book)) -> Vec<RunViolation> {
        let (shape, book) = (Some(Shape::of(self.regions, 1, false, self.seed)), Arc::new(Book::default()));
        let kept = Arc::clone(&book);
        play(&Plan { shape, tune: self.tune, cluster_file: CLUSTER_FILE, ..Plan::new(self.seed, SETTLED * 3) }, async move |s| {
            let scenario = s.clone();
            let parts = s.everywhere(async move |host, node| {
                script(host, Client { scenario: scenario.clone(), node, book: Arc::clone(&kept) }).await
            });
            tokio::join!(parts, async {
                if let Some((host, millis)) = self.dies {
                    after_settling(millis).await;
                    s.kill(host);
                }
            });
        });
        judge(&book);
        book.log.all()
    }
}

/// The first region's daemon is watched and dies; the watch goes on in the third. The second region writes all the while, the first until shortly before.
fn survives(ns: &'static str) -> Vec<RunViolation> {
    let scene = Scene { regions: 3, seed: 1, tune: None, dies: Some((0, 4_000)) };
    scene.play(
        async move |host, client| {
            match host {
                0 => {
                    let Some(mut watching) = client.watch(ns, None).await else { return };
                    let writes = async {
                        for n in 0..10 {
                            after_settling(1_000 + n * 200).await;
                            client.write(ns, &format!("key-{}", n % 5), &format!("first {n}"), None).await;
                        }
                        if ns == "strong" {
                            return;
                        }
                        // What it takes and tells in its last moments no other daemon can have.
                        after_settling(3_890).await;
                        client.scenario.cut(0, true);
                        for n in 0..10 {
                            after_settling(3_900 + n * 9).await;
                            client.write(ns, &format!("own-{n}"), "told and lost", None).await;
                        }
                    };
                    tokio::join!(client.note("before", &mut watching, 60_000), writes);
                }
                1 => {
                    for n in 0..80 {
                        after_settling(500 + n * 100).await;
                        // Half of them are never written again, so that nothing later stands for them.
                        let key = if n % 2 == 1 { format!("key-{}", n % 10) } else { format!("once-{n}") };
                        client.write(ns, &key, &format!("second {n}"), None).await;
                    }
                }
                _ => {
                    after_settling(6_000).await;
                    let from = client.cursor("before");
                    client.book.log.expect(from.is_some(), "there is a cursor to go on from");
                    let Some(mut watching) = client.watch(ns, from).await else { return };
                    client.note("after", &mut watching, 24_000).await;
                }
            }
        },
        |book| {
            book.check_order(&["before", "after"]);
            book.check_complete(&["before", "after"], None);
            book.log.expect(book.gaps("before") + book.gaps("after") == 0, "nothing is missing");
            let known = book.told("before").len();
            let again = book.states("after").intersection(&book.states("before")).count();
            book.log.expect(known > 20 && again <= 20, &format!("{again} of {known} events are told again"));
        },
    )
}

#[test]
fn a_watch_survives_its_daemon() {
    assert_eq!(survives("data"), []);
}

#[test]
fn a_watch_of_a_strong_namespace_survives_its_daemon() {
    assert_eq!(survives("strong"), []);
}

#[test]
fn every_region_sees_every_change_where_only_one_keeps_the_key() {
    let scene = Scene { regions: 5, seed: 3, tune: None, dies: None };
    let names = ["us-east", "eu-west", "ap-northeast", "us-west", "sa-east"];
    let violations = scene.play(
        async move |host, client| {
            let Some(mut watching) = client.watch("solo", None).await else { return };
            let writes = async {
                after_settling(2_000).await;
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
                book.log.expect(
                    book.told(name).len() == 100 && book.gaps(name) == 0,
                    &format!("{name} is told {} times", book.told(name).len()),
                );
            }
        },
    );
    assert_eq!(violations, []);
}

#[test]
fn who_was_away_for_too_long_is_told_of_a_gap_and_then_of_what_comes() {
    let forgetful: fn(&mut NodeOptions) = |options| options.watch.recent = 16;
    let violations = Scene { regions: 3, seed: 4, tune: Some(forgetful), dies: None }.play(
        async |host, client| {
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
            book.log.expect((book.told("soon").len(), book.gaps("soon")) == (10, 0), &format!("{:?}", book.told("soon")));
            let late = book.told("late");
            book.log.expect(late.first() == Some(&Told::Gap) && late.len() == 2, &format!("{late:?}"));
        },
    );
    assert_eq!(violations, []);
}

#[test]
fn who_reads_too_slowly_is_told_of_a_gap_and_holds_up_nobody() {
    let strict: fn(&mut NodeOptions) = |options| options.watch.queue.events = 4;
    let violations = Scene { regions: 3, seed: 5, tune: Some(strict), dies: None }.play(
        async |host, client| {
            if host != 0 {
                return;
            }
            let (Some(mut slow), Some(mut quick)) = (client.watch("data", None).await, client.watch("data", None).await) else {
                return;
            };
            let writes = async {
                for n in 0..20 {
                    after_settling(500 + n * 20).await;
                    client.write("data", &format!("key-{n}"), "1", None).await;
                }
            };
            tokio::join!(client.note("quick", &mut quick, 1_500), writes);
            client.note("slow", &mut slow, 2_000).await;
        },
        |book| {
            book.check_complete(&["quick"], Some(Duration::from_millis(10)));
            book.log.expect(book.gaps("quick") == 0, "who reads is told everything");
            let slow = book.told("slow");
            book.log.expect(slow.first() == Some(&Told::Gap) && slow.len() <= 5, &format!("{slow:?}"));
        },
    );
    assert_eq!(violations, []);
}

/// Values that expire: one that the watch has told, and one that was there before it.
fn expiries(ns: &'static str) -> Vec<RunViolation> {
    const TTL: Duration = Duration::from_secs(2);
    Scene { regions: 3, seed: 6, tune: None, dies: None }.play(
        async move |host, client| match host {
            0 => {
                client.write(ns, "before", "1", Some(TTL)).await;
                after_settling(1_000).await;
                client.write(ns, "while", "1", Some(TTL)).await;
                client.write(ns, "stays", "1", None).await;
            }
            2 => {
                after_settling(700).await;
                let Some(mut watching) = client.watch(ns, None).await else { return };
                client.note("all", &mut watching, 15_000).await;
            }
            _ => {}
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
            book.log.expect(is_in_time, &format!("due at {due:?}, told at {told:?}"));
            book.log.expect(expired("stays").is_empty(), "what has no deadline stays");
            book.log.expect(
                expired("before").len() == 1,
                &format!("what was never told is told when it is forgotten: {:?}", expired("before")),
            );
        },
    )
}

#[test]
fn an_expiry_is_told_once_when_it_is_due_or_when_the_value_is_forgotten() {
    assert_eq!(expiries("data"), []);
}

#[test]
fn so_is_a_strong_keys() {
    assert_eq!(expiries("strong"), []);
}

/// Values that expire and values that are deleted, all of them forgotten while their watcher is on its way from one daemon to another.
fn forgotten_meanwhile(ns: &'static str, regions: usize) -> Vec<RunViolation> {
    Scene { regions, seed: 7, tune: None, dies: None }.play(
        async move |host, client| match host {
            0 => {
                after_settling(500).await;
                for n in 0..6 {
                    client.write(ns, &format!("expires-{n}"), "1", Some(Duration::from_secs(3))).await;
                    client.write(ns, &format!("deleted-{n}"), "1", None).await;
                }
                after_settling(3_000).await;
                for n in 0..6 {
                    let deleted = client.ask(ns, &format!("deleted-{n}"), WriteOp::Delete).await;
                    client.book.log.expect(deleted.is_ok(), &format!("{deleted:?}"));
                }
            }
            1 => {
                let Some(mut watching) = client.watch(ns, None).await else { return };
                client.note("before", &mut watching, 2_500).await;
            }
            2 => {
                after_settling(12_000).await;
                let Some(mut watching) = client.watch(ns, client.cursor("before")).await else { return };
                client.note("after", &mut watching, 14_000).await;
            }
            _ => {}
        },
        |book| {
            let told = |watcher, what: fn(&Happened) -> bool, name: &str| {
                let is_it =
                    |told: &Told| matches!(told, Told::Event { key, what: happened, .. } if key.starts_with(name) && what(happened));
                book.told(watcher).iter().filter(|told| is_it(told)).count()
            };
            book.log.expect(told("before", |what| matches!(what, Happened::Put(_)), "") == 12, "every write is told");
            let (expired, deleted) =
                (told("after", |what| *what == Happened::Expire, "expires"), told("after", |what| *what == Happened::Delete, "deleted"));
            let after = book.told("after");
            book.log.expect((expired, deleted, after.len()) == (6, 6, 12), &format!("{expired} expired, {deleted} deleted: {after:?}"));
        },
    )
}

#[test]
fn who_was_away_is_told_of_what_was_forgotten_meanwhile_whoever_kept_it() {
    assert_eq!(forgotten_meanwhile("data", 3), []);
    assert_eq!(forgotten_meanwhile("solo", 5), []);
}
