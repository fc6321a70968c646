//! Read copies in a simulated cluster (E10): how fast they are invalidated, the age that they report, and what a partitioned region serves.
//! Scripts also run with a planted bug, which they must detect.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, FastRead, Level, Operator, Preconditions, ReadCommand, Refusal, Served, Source, WriteCommand, WriteOp};
use isochrone_ident::{Key, Namespace};
use isochrone_node::{Mutation, Node};
use isochrone_simulator::host::node_id;
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::elapsed;
use tests::run::Plan;
use tests::scenario::{SETTLED, Scenario, after_settling, play};
use tests::shared::lock;
use tests::violation::{RunViolation, ViolationKind, ViolationLog};
use tokio::time::{Instant, sleep};

/// Namespaces with one replica, so that the other regions use read copies. `strict` limits their staleness.
const CLUSTER_FILE: &str = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n\n\
    [[namespace]]\nname = \"strict\"\nmode = \"eventual\"\nreplicas = 1\nmax_staleness = \"3s\"\n";
const REPLICA: usize = 0;
const NEITHER: usize = 1;
const READER: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The tolerance on top of the one-way delay.
const SLACK: Duration = Duration::from_millis(10);

/// The observations and violations that the hosts share.
#[derive(Default)]
struct Observations {
    /// The key, value and acknowledgement time of each write.
    written: Mutex<Vec<(String, Bytes, Duration)>>,
    log: ViolationLog,
}

impl Observations {
    /// Checks that a response with an age includes every write that was acknowledged longer ago than that.
    fn check_age(&self, name: &str, served: &Served) {
        let Some(age_ms) = served.receipt.age_ms else { return };
        let asked = elapsed();
        let old_enough = |at: &Duration| *at + Duration::from_millis(age_ms) < asked;
        let written = lock(&self.written);
        let due = written.iter().rfind(|(key, _, at)| key == name && old_enough(at));
        let shown = served.object.as_ref().map(|object| object.value.clone());
        let later = |value: &Bytes| {
            written.iter().any(|(key, written, at)| key == name && written == value && due.is_some_and(|(_, _, due)| at >= due))
        };
        if due.is_some() && !shown.as_ref().is_some_and(later) {
            let shown = shown.map(|value| value.slice(..value.len().min(8)));
            drop(written);
            self.log.record(ViolationKind::AgeUnderstated, &format!("{name} shows {shown:?}, said to be {age_ms} ms old at most"));
        }
    }
}

struct Client<'a> {
    node: &'a Node,
    observed: &'a Observations,
}

impl Client<'_> {
    async fn read(&self, ns: &str, key: &str) -> Result<Served, Refusal> {
        let (ns, key) = (namespace(ns), Key::new(key.to_owned()).expect("a key"));
        let name = key.to_string();
        let served = match self.node.glance(&ns, key.as_bytes(), Level::Local, None) {
            FastRead::Answer(served) => served,
            FastRead::Ask => {
                let deadline = Instant::now() + TIMEOUT;
                self.node.read(ReadCommand { ns, key, level: Level::Local, session: None, deadline, for_update: false }).await?
            }
        };
        self.observed.check_age(&name, &served);
        Ok(served)
    }

    /// Reads until the response comes from a read copy.
    async fn prime(&self, ns: &str, key: &str) {
        for _ in 0..200 {
            if self.read(ns, key).await.is_ok_and(|served| served.source == Source::Hit) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.observed.log.record(ViolationKind::Unexpected, &format!("{key} is never served from a copy"));
    }

    async fn write(&self, ns: &str, key: &str, value: Bytes) {
        let op = WriteOp::Put { value: value.clone(), content_type: None, ttl: None };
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
        match self.node.write(command).await {
            Ok(_) => lock(&self.observed.written).push((key.to_owned(), value, elapsed())),
            Err(refusal) => self.observed.log.record(ViolationKind::Unexpected, &format!("a write was refused: {refusal}")),
        }
    }

    /// Writes "one" now, and "two" five seconds after [`SETTLED`].
    async fn write_twice(&self, key: &str) {
        self.write("solo", key, Bytes::from_static(b"one")).await;
        after_settling(5_000).await;
        self.write("solo", key, Bytes::from_static(b"two")).await;
    }

    /// Finds a key whose only replica is [`REPLICA`]. The result is the same on every host.
    fn key(&self, shape: &Shape, ns: &str, stem: &str) -> String {
        let replica = node_id(shape, REPLICA, 0).to_string();
        let is_there = |key: &String| {
            let key = Key::new(key.clone()).expect("a key");
            let placement = Operator::placement_of(self.node, &namespace(ns), &key);
            placement.is_ok_and(|placement| placement.replicas.iter().any(|held| held.node == replica))
        };
        (0..1000).map(|n| format!("{stem}-{n}")).find(is_there).expect("one of so many")
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

fn value_of(served: Result<&Served, &Refusal>) -> Option<Bytes> {
    served.ok().and_then(|served| served.object.as_ref()).map(|object| object.value.clone())
}

/// The setup of a script.
struct Setup {
    seed: u64,
    mutation: Option<Mutation>,
    /// The host that writes.
    writer: usize,
    /// Overrides the one-way delay between [`NEITHER`] and [`REPLICA`].
    detour: Option<Duration>,
}

impl Setup {
    /// The replica's own host writes.
    fn new(seed: u64, mutation: Option<Mutation>) -> Self {
        Self { seed, mutation, writer: REPLICA, detour: None }
    }

    /// Runs the writer's and the reader's scripts, and returns the violations.
    fn play(
        self,
        writer: impl AsyncFn(&Scenario, Client<'_>) + 'static,
        reader: impl AsyncFn(&Scenario, Client<'_>) + 'static,
    ) -> Vec<RunViolation> {
        play(&Plan { mutation: self.mutation, cluster_file: CLUSTER_FILE, ..Plan::new(self.seed, SETTLED * 6) }, async move |s| {
            self.detour.into_iter().for_each(|one_way| s.set_delay([REPLICA, NEITHER], one_way));
            let observed = Arc::new(Observations::default());
            let (scenario, kept) = (s.clone(), Arc::clone(&observed));
            s.everywhere(async move |host, node| match host {
                READER => reader(&scenario, Client { node: &node, observed: &kept }).await,
                _ if host == self.writer => writer(&scenario, Client { node: &node, observed: &kept }).await,
                _ => {}
            })
            .await;
            observed.log.all()
        })
    }
}

/// A write invalidates a copy within the one-way delay, and at once on its own daemon. A cached miss is invalidated too.
fn invalidations(mutation: Option<Mutation>) -> Vec<RunViolation> {
    Setup::new(1, mutation).play(
        async |s, client| {
            client.write_twice(&client.key(&s.world.shape, "solo", "hot")).await;
            after_settling(8_000).await;
            client.write("solo", &client.key(&s.world.shape, "solo", "absent"), Bytes::from_static(b"there")).await;
        },
        async |s, client| {
            let key = client.key(&s.world.shape, "solo", "hot");
            after_settling(1_000).await;
            client.prime("solo", &key).await;
            let absent = client.key(&s.world.shape, "solo", "absent");
            client.prime("solo", &absent).await;
            after_settling(4_900).await;
            let allowed = SETTLED + Duration::from_millis(5_000) + s.world.shape.delay(REPLICA, READER).mul_f64(1.02) + SLACK;
            while elapsed() < SETTLED + Duration::from_millis(7_000) {
                let began = elapsed();
                let served = client.read("solo", &key).await;
                let is_old = value_of(served.as_ref()).as_deref() == Some(b"one");
                client.observed.log.expect(!is_old || began <= allowed, "the copy outlived the one-way delay");
                let is_age_small =
                    served.is_ok_and(|served| served.source != Source::Hit || served.receipt.age_ms.is_some_and(|age| age < 1_000));
                client.observed.log.expect(is_age_small, "a copy with a live invalidation stream reports a small age");
                sleep(Duration::from_millis(1)).await;
            }
            after_settling(9_000).await;
            let found = client.read("solo", &absent).await;
            client.observed.log.expect(value_of(found.as_ref()).as_deref() == Some(b"there"), "the write invalidates the cached miss");
            client.prime("solo", &key).await;
            client.write("solo", &key, Bytes::from_static(b"own")).await;
            let own = client.read("solo", &key).await;
            client.observed.log.expect(value_of(own.as_ref()).as_deref() == Some(b"own"), "a local write is seen at once");
        },
    )
}

/// A key is written while a response of many packets is in flight, so the invalidation arrives first.
fn overtaken(mutation: Option<Mutation>) -> Vec<RunViolation> {
    Setup::new(2, mutation).play(
        async |s, client| {
            client.write("solo", &client.key(&s.world.shape, "solo", "prime"), Bytes::from_static(b"small")).await;
            let key = client.key(&s.world.shape, "solo", "large");
            client.write("solo", &key, Bytes::from(vec![b'a'; 512 << 10])).await;
            after_settling(5_000).await;
            // Wait until the read request has reached the replica.
            sleep(s.world.shape.delay(REPLICA, READER) + Duration::from_millis(20)).await;
            client.write("solo", &key, Bytes::from_static(b"two")).await;
        },
        async |s, client| {
            after_settling(1_000).await;
            client.prime("solo", &client.key(&s.world.shape, "solo", "prime")).await;
            after_settling(5_000).await;
            let key = client.key(&s.world.shape, "solo", "large");
            let large = client.read("solo", &key).await;
            client.observed.log.expect(
                value_of(large.as_ref()).is_some_and(|value| value.len() == 512 << 10),
                "the response was in flight before the write",
            );
            for _ in 0..20 {
                sleep(Duration::from_millis(200)).await;
                let _ = client.read("solo", &key).await;
            }
        },
    )
}

/// The daemon that accepts a write invalidates the reader's copy, and the reader's fetch reaches the replica before the write does.
fn ahead_of_the_write() -> Vec<RunViolation> {
    Setup { writer: NEITHER, detour: Some(Duration::from_millis(220)), ..Setup::new(4, None) }.play(
        async |s, client| {
            client.write_twice(&client.key(&s.world.shape, "solo", "hot")).await;
        },
        async |s, client| {
            let key = client.key(&s.world.shape, "solo", "hot");
            after_settling(1_000).await;
            client.prime("solo", &key).await;
            after_settling(4_900).await;
            let mut asked = 0;
            while elapsed() < SETTLED + Duration::from_millis(6_000) {
                let served = client.read("solo", &key).await;
                if served.as_ref().is_ok_and(|served| served.source != Source::Hit) {
                    asked += 1;
                    client
                        .observed
                        .log
                        .expect(value_of(served.as_ref()).as_deref() == Some(b"two"), "the replica did not wait for the write");
                }
                sleep(Duration::from_millis(1)).await;
            }
            client.observed.log.expect(asked == 1, &format!("exactly one read should reach the replica: {asked} did"));
        },
    )
}

/// The reader is partitioned from the replica, which keeps accepting writes.
fn cut_off(mutation: Option<Mutation>) -> Vec<RunViolation> {
    Setup::new(3, mutation).play(
        async |s, client| {
            for (ns, stem) in [("solo", "kept"), ("strict", "fresh")] {
                client.write(ns, &client.key(&s.world.shape, ns, stem), Bytes::from_static(b"one")).await;
            }
            after_settling(6_000).await;
            for (ns, stem) in [("solo", "kept"), ("strict", "fresh")] {
                client.write(ns, &client.key(&s.world.shape, ns, stem), Bytes::from_static(b"two")).await;
            }
        },
        async |s, client| {
            let (kept, fresh) = (client.key(&s.world.shape, "solo", "kept"), client.key(&s.world.shape, "strict", "fresh"));
            after_settling(1_000).await;
            client.prime("solo", &kept).await;
            client.prime("strict", &fresh).await;
            after_settling(5_000).await;
            s.cut(READER, true);
            after_settling(6_500).await;
            let early = client.read("strict", &fresh).await;
            client.observed.log.expect(early.is_ok(), "a copy that is young enough is still served");
            after_settling(12_000).await;
            let served = client.read("solo", &kept).await;
            let age_ms = served.as_ref().ok().and_then(|served| served.receipt.age_ms);
            client.observed.log.expect(age_ms.is_some_and(|age| (7_000..9_000).contains(&age)), &format!("the age grows: {age_ms:?}"));
            client.observed.log.expect(value_of(served.as_ref()).as_deref() == Some(b"one"), "a partitioned daemon serves its copy");
            let refused = client.read("strict", &fresh).await;
            client
                .observed
                .log
                .expect(matches!(refused, Err(Refusal::TooStale { .. })), &format!("too old for its namespace: {refused:?}"));
            s.cut(READER, false);
            after_settling(25_000).await;
            for (ns, key) in [("solo", &kept), ("strict", &fresh)] {
                client.prime(ns, key).await;
                let healed = client.read(ns, key).await;
                client.observed.log.expect(value_of(healed.as_ref()).as_deref() == Some(b"two"), "after the healing the copy is new");
            }
        },
    )
}

#[test]
fn e10_a_copy_is_invalidated_one_delay_after_a_remote_write_and_at_once_after_a_local_one() {
    assert_eq!(invalidations(None), []);
}

#[test]
fn e10_a_replica_waits_for_an_announced_write_before_it_serves_a_fetch() {
    assert_eq!(ahead_of_the_write(), []);
}

#[test]
fn e10_a_response_overtaken_by_an_invalidation_is_not_cached_and_caching_it_is_caught() {
    assert_eq!(overtaken(None), []);
    let caught = overtaken(Some(Mutation::KeepOvertakenCopy));
    assert!(ViolationKind::AgeUnderstated.is_among(&caught), "{caught:?}");
}

#[test]
fn e10_a_partitioned_region_serves_copies_with_a_growing_age_up_to_max_staleness() {
    assert_eq!(cut_off(None), []);
    let caught = cut_off(Some(Mutation::TrustBrokenStream));
    assert!(ViolationKind::AgeUnderstated.is_among(&caught), "{caught:?}");
}
