//! Watches in a simulated cluster: which events arrive and in which order, wherever the replicas are. A watch resumes at another daemon
//! after a crash, and gets a gap if events are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, ChangeKind, Level, Preconditions, WatchCommand, WatchNotification, Watching, WriteCommand, WriteOp};
use isochrone_ident::{Key, Namespace, Version};
use isochrone_node::{Node, NodeOptions};
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::elapsed;
use tests::run::Plan;
use tests::scenario::{SETTLED, Scenario, after_settling, play};
use tests::shared::lock;
use tests::violation::{RunViolation, ViolationKind, ViolationLog};
use tokio::time::{Instant, sleep, timeout_at};

const CLUSTER_FILE: &str = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n";
const TIMEOUT: Duration = Duration::from_secs(5);

/// One item that a watcher received.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Received {
    Event { key: String, what: ChangeKind, version: Version, at: Duration },
    Gap,
}

/// The observations and violations that the hosts share.
#[derive(Default)]
struct Observations {
    /// What each watcher received, and its last cursor.
    received: Mutex<BTreeMap<&'static str, Vec<Received>>>,
    cursors: Mutex<BTreeMap<&'static str, Arc<str>>>,
    /// Acknowledged writes, in order, with their version.
    written: Mutex<Vec<(String, Bytes, Version, Duration)>>,
    log: ViolationLog,
}

impl Observations {
    fn received(&self, watcher: &'static str) -> Vec<Received> {
        lock(&self.received).get(watcher).cloned().unwrap_or_default()
    }

    /// The keys and versions that a watcher received, without their times.
    fn states(&self, watcher: &'static str) -> BTreeSet<(String, Version)> {
        let state = |received| if let Received::Event { key, version, .. } = received { Some((key, version)) } else { None };
        self.received(watcher).into_iter().filter_map(state).collect()
    }

    fn gaps(&self, watcher: &'static str) -> usize {
        self.received(watcher).iter().filter(|received| **received == Received::Gap).count()
    }

    /// Checks that no key goes back to an older version, across these watchers in sequence.
    fn check_order(&self, watchers: &[&'static str]) {
        let mut last: BTreeMap<String, Version> = BTreeMap::new();
        for received in watchers.iter().flat_map(|watcher| self.received(watcher)) {
            if let Received::Event { key, version, .. } = received {
                let is_older = last.get(&key).is_some_and(|last| version < *last);
                self.log.expect(!is_older, &format!("{key} is delivered at {version} after {:?}", last.get(&key)));
                last.insert(key, version);
            }
        }
    }

    /// Checks that the last write of every key was delivered, and if `within` is set, that soon after its acknowledgement.
    fn check_complete(&self, watchers: &[&'static str], within: Option<Duration>) {
        let received: Vec<Received> = watchers.iter().flat_map(|watcher| self.received(watcher)).collect();
        let written = lock(&self.written).clone();
        let last: BTreeMap<&String, &(String, Bytes, Version, Duration)> = written.iter().map(|write| (&write.0, write)).collect();
        self.log.expect(!last.is_empty(), "something is written");
        for (name, value, written, acknowledged) in last.into_values() {
            let event = received.iter().find_map(|received| match received {
                Received::Event { key, what, version, at } if key == name && version == written => Some((what, *at)),
                _ => None,
            });
            let is_told = event.is_some_and(|(what, at)| {
                *what == ChangeKind::Put(value.clone()) && within.is_none_or(|within| at <= *acknowledged + within)
            });
            self.log.expect(is_told, &format!("{watchers:?}: the last write of {name}, at {acknowledged:?}, is delivered as {event:?}"));
        }
    }
}

/// A host's client.
struct Client {
    scenario: Scenario,
    node: Node,
    observed: Arc<Observations>,
}

impl Client {
    async fn write(&self, ns: &str, key: &str, value: &str, ttl: Option<Duration>) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let op = WriteOp::Put { value: value.clone(), content_type: None, ttl };
        match self.request(ns, key, op).await {
            Ok(version) => lock(&self.observed.written).push((key.to_owned(), value, version, elapsed())),
            Err(refusal) => self.observed.log.record(ViolationKind::Unexpected, &format!("a write was refused: {refusal}")),
        }
    }

    async fn request(&self, ns: &str, key: &str, op: WriteOp) -> Result<Version, String> {
        let command = WriteCommand {
            ns: namespace(ns),
            key: Key::new(key.to_owned()).expect("a key"),
            op,
            preconditions: Preconditions::default(),
            idempotency_key: None,
            fingerprint: 0,
            level: Level::Local,
            session: None,
            deadline: Instant::now() + TIMEOUT,
        };
        self.node.write(command).await.map(|written| written.version).map_err(|refusal| refusal.to_string())
    }

    async fn watch(&self, ns: &str, from: Option<Arc<str>>) -> Option<Watching> {
        let command = WatchCommand { ns: namespace(ns), prefix: Bytes::new(), from, session: None, deadline: Instant::now() + TIMEOUT };
        self.node
            .watch(command)
            .await
            .map_err(|refusal| self.observed.log.record(ViolationKind::Unexpected, &format!("a watch was refused: {refusal}")))
            .ok()
    }

    /// Records what the watch delivers until `until_ms` after [`SETTLED`].
    async fn record_events(&self, watcher: &'static str, watching: &mut Watching, until_ms: u64) {
        let until = Instant::now() + (SETTLED + Duration::from_millis(until_ms)).saturating_sub(elapsed());
        while let Ok(news) = timeout_at(until, watching.news.next()).await {
            let (received, cursor) = match news {
                Some(WatchNotification::Event { event, is_resumable }) => {
                    let received = Received::Event {
                        key: event.key().to_string(),
                        what: event.happened().clone(),
                        version: event.version(),
                        at: elapsed(),
                    };
                    (Some(received), is_resumable.then(|| Arc::clone(event.cursor())))
                }
                Some(WatchNotification::Gap { cursor, .. }) => (Some(Received::Gap), Some(cursor)),
                Some(WatchNotification::Beat(cursor)) => (None, cursor),
                Some(WatchNotification::End(_)) | None => return,
            };
            lock(&self.observed.received).entry(watcher).or_default().extend(received);
            cursor.into_iter().for_each(|cursor| drop(lock(&self.observed.cursors).insert(watcher, cursor)));
        }
    }

    fn cursor(&self, watcher: &'static str) -> Option<Arc<str>> {
        lock(&self.observed.cursors).get(watcher).cloned()
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

/// The setup of a script. `dies` is the host to crash, and the time in milliseconds after [`SETTLED`].
struct Setup {
    regions: usize,
    seed: u64,
    tune: Option<fn(&mut NodeOptions)>,
    dies: Option<(usize, u64)>,
}

impl Setup {
    /// Runs each host's script and then `judge`, and returns the violations.
    fn play(self, script: impl AsyncFn(usize, Client) + 'static, judge: impl FnOnce(&Observations)) -> Vec<RunViolation> {
        let (shape, observed) = (Some(Shape::of(self.regions, 1, false, self.seed)), Arc::new(Observations::default()));
        let kept = Arc::clone(&observed);
        play(&Plan { shape, tune: self.tune, cluster_file: CLUSTER_FILE, ..Plan::new(self.seed, SETTLED * 3) }, async move |s| {
            let scenario = s.clone();
            let parts = s.everywhere(async move |host, node| {
                script(host, Client { scenario: scenario.clone(), node, observed: Arc::clone(&kept) }).await
            });
            tokio::join!(parts, async {
                if let Some((host, millis)) = self.dies {
                    after_settling(millis).await;
                    s.kill(host);
                }
            });
        });
        judge(&observed);
        observed.log.all()
    }
}

/// A watch starts in the first region and resumes in the third after its daemon crashes. The second region writes throughout, and the first
/// until just before the crash.
fn survives(ns: &'static str) -> Vec<RunViolation> {
    let setup = Setup { regions: 3, seed: 1, tune: None, dies: Some((0, 4_000)) };
    setup.play(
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
                        // These last writes reach its own watcher but no other daemon.
                        after_settling(3_890).await;
                        client.scenario.cut(0, true);
                        for n in 0..10 {
                            after_settling(3_900 + n * 9).await;
                            client.write(ns, &format!("own-{n}"), "told and lost", None).await;
                        }
                    };
                    tokio::join!(client.record_events("before", &mut watching, 60_000), writes);
                }
                1 => {
                    for n in 0..80 {
                        after_settling(500 + n * 100).await;
                        // Half of the keys are written only once, so that no later event can hide a missed one.
                        let key = if n % 2 == 1 { format!("key-{}", n % 10) } else { format!("once-{n}") };
                        client.write(ns, &key, &format!("second {n}"), None).await;
                    }
                }
                _ => {
                    after_settling(6_000).await;
                    let from = client.cursor("before");
                    client.observed.log.expect(from.is_some(), "there is a cursor to resume from");
                    let Some(mut watching) = client.watch(ns, from).await else { return };
                    client.record_events("after", &mut watching, 24_000).await;
                }
            }
        },
        |observed| {
            observed.check_order(&["before", "after"]);
            observed.check_complete(&["before", "after"], None);
            observed.log.expect(observed.gaps("before") + observed.gaps("after") == 0, "nothing is missing");
            let known = observed.received("before").len();
            let again = observed.states("after").intersection(&observed.states("before")).count();
            observed.log.expect(known > 20 && again <= 20, &format!("{again} of {known} events are delivered again"));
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
fn every_region_sees_every_change_of_keys_with_one_replica() {
    let setup = Setup { regions: 5, seed: 3, tune: None, dies: None };
    let names = ["us-east", "eu-west", "ap-northeast", "us-west", "sa-east"];
    let violations = setup.play(
        async move |host, client| {
            let Some(mut watching) = client.watch("solo", None).await else { return };
            let writes = async {
                after_settling(2_000).await;
                for n in 0..20 {
                    client.write("solo", &format!("{}/{n}", names[host]), "here", None).await;
                    sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::join!(client.record_events(names[host], &mut watching, 6_000), writes);
        },
        move |observed| {
            for name in names {
                observed.check_order(&[name]);
                // At most four of the longest one-way delays: writer to replica, replica to watcher, and a round trip to fetch the value.
                observed.check_complete(&[name], Some(Duration::from_millis(600)));
                observed.log.expect(
                    observed.received(name).len() == 100 && observed.gaps(name) == 0,
                    &format!("{name} got {} events", observed.received(name).len()),
                );
            }
        },
    );
    assert_eq!(violations, []);
}

#[test]
fn a_watch_resumed_too_late_gets_a_gap_and_then_new_events() {
    let forgetful: fn(&mut NodeOptions) = |options| options.watch.recent = 16;
    let violations = Setup { regions: 3, seed: 4, tune: Some(forgetful), dies: None }.play(
        async |host, client| {
            if host != 2 {
                return;
            }
            let Some(mut watching) = client.watch("data", None).await else { return };
            client.write("data", "seen", "1", None).await;
            client.record_events("once", &mut watching, 1_000).await;
            drop(watching);
            for n in 0..10 {
                client.write("data", &format!("few-{n}"), "1", None).await;
            }
            let Some(mut soon) = client.watch("data", client.cursor("once")).await else { return };
            client.record_events("soon", &mut soon, 2_000).await;
            for n in 0..40 {
                client.write("data", &format!("many-{n}"), "1", None).await;
            }
            let Some(mut late) = client.watch("data", client.cursor("once")).await else { return };
            client.record_events("late", &mut late, 3_000).await;
            client.write("data", "next", "1", None).await;
            client.record_events("late", &mut late, 4_000).await;
        },
        |observed| {
            observed
                .log
                .expect((observed.received("soon").len(), observed.gaps("soon")) == (10, 0), &format!("{:?}", observed.received("soon")));
            let late = observed.received("late");
            observed.log.expect(late.first() == Some(&Received::Gap) && late.len() == 2, &format!("{late:?}"));
        },
    );
    assert_eq!(violations, []);
}

#[test]
fn a_slow_watcher_gets_a_gap_and_delays_no_other() {
    let strict: fn(&mut NodeOptions) = |options| options.watch.queue.events = 4;
    let violations = Setup { regions: 3, seed: 5, tune: Some(strict), dies: None }.play(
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
            tokio::join!(client.record_events("quick", &mut quick, 1_500), writes);
            client.record_events("slow", &mut slow, 2_000).await;
        },
        |observed| {
            observed.check_complete(&["quick"], Some(Duration::from_millis(10)));
            observed.log.expect(observed.gaps("quick") == 0, "the fast watcher gets every event");
            let slow = observed.received("slow");
            observed.log.expect(slow.first() == Some(&Received::Gap) && slow.len() <= 5, &format!("{slow:?}"));
        },
    );
    assert_eq!(violations, []);
}

/// Two values expire: one written during the watch, and one written before it.
fn expiries(ns: &'static str) -> Vec<RunViolation> {
    const TTL: Duration = Duration::from_secs(2);
    Setup { regions: 3, seed: 6, tune: None, dies: None }.play(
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
                client.record_events("all", &mut watching, 15_000).await;
            }
            _ => {}
        },
        |observed| {
            let expired = |name: &str| -> Vec<Duration> {
                let at = |received| match received {
                    Received::Event { key, what: ChangeKind::Expire, at, .. } if key == name => Some(at),
                    _ => None,
                };
                observed.received("all").into_iter().filter_map(at).collect()
            };
            // The allowed clock skew is half a second.
            let due = SETTLED + Duration::from_secs(1) + TTL + Duration::from_millis(500);
            let received = expired("while");
            let is_in_time = received.len() == 1 && (due..due + Duration::from_millis(600)).contains(&received[0]);
            observed.log.expect(is_in_time, &format!("due at {due:?}, delivered at {received:?}"));
            observed.log.expect(expired("stays").is_empty(), "a value without a TTL does not expire");
            observed.log.expect(
                expired("before").len() == 1,
                &format!("the older value's expiry is delivered when it is collected: {:?}", expired("before")),
            );
        },
    )
}

#[test]
fn an_expiry_is_delivered_once_when_it_is_due_or_when_the_value_is_collected() {
    assert_eq!(expiries("data"), []);
}

#[test]
fn the_expiry_of_a_strong_key_is_delivered_once() {
    assert_eq!(expiries("strong"), []);
}

/// Values expire or are deleted, and all are collected while the watcher is disconnected between two daemons.
fn forgotten_meanwhile(ns: &'static str, regions: usize) -> Vec<RunViolation> {
    Setup { regions, seed: 7, tune: None, dies: None }.play(
        async move |host, client| match host {
            0 => {
                after_settling(500).await;
                for n in 0..6 {
                    client.write(ns, &format!("expires-{n}"), "1", Some(Duration::from_secs(3))).await;
                    client.write(ns, &format!("deleted-{n}"), "1", None).await;
                }
                after_settling(3_000).await;
                for n in 0..6 {
                    let deleted = client.request(ns, &format!("deleted-{n}"), WriteOp::Delete).await;
                    client.observed.log.expect(deleted.is_ok(), &format!("{deleted:?}"));
                }
            }
            1 => {
                let Some(mut watching) = client.watch(ns, None).await else { return };
                client.record_events("before", &mut watching, 2_500).await;
            }
            2 => {
                after_settling(12_000).await;
                let Some(mut watching) = client.watch(ns, client.cursor("before")).await else { return };
                client.record_events("after", &mut watching, 14_000).await;
            }
            _ => {}
        },
        |observed| {
            let received = |watcher, what: fn(&ChangeKind) -> bool, name: &str| {
                let is_it =
                    |received: &Received| matches!(received, Received::Event { key, what: happened, .. } if key.starts_with(name) && what(happened));
                observed.received(watcher).iter().filter(|received| is_it(received)).count()
            };
            observed.log.expect(received("before", |what| matches!(what, ChangeKind::Put(_)), "") == 12, "every write is delivered");
            let expired = received("after", |what| *what == ChangeKind::Expire, "expires");
            let deleted = received("after", |what| *what == ChangeKind::Delete, "deleted");
            let after = observed.received("after");
            observed.log.expect((expired, deleted, after.len()) == (6, 6, 12), &format!("{expired} expired, {deleted} deleted: {after:?}"));
        },
    )
}

#[test]
fn a_resumed_watch_gets_removals_that_were_collected_meanwhile_at_any_replica() {
    assert_eq!(forgotten_meanwhile("data", 3), []);
    assert_eq!(forgotten_meanwhile("solo", 5), []);
}
