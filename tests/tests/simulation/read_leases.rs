//! Strong reads under read leases (rules Q23 to Q27).

use std::time::Duration;

use http::Method;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_node::Mutation;
use isochrone_quorum::Mutation as QuorumBug;
use isochrone_simulator::shape::Shape;
use tests::redis::Connection;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::seeds::{TIME, check_all, run_alone};
use tests::violation::ViolationKind;

use crate::remote_keys::{keys_where, timed};
use crate::scripted;

const CLUSTER_FILE: &str = r#"
[[namespace]]
name = "flags"
mode = "strong"
read_leases = true

[[redis_database]]
number = 0
namespace = "flags"
"#;

const DAEMONS: usize = 5;
const HOLDER: usize = 4;
const TERM: Duration = Duration::from_secs(2);
/// A write's longest time on these regions, apart from waiting for a term.
const WRITE_TIME_MAX: Duration = Duration::from_millis(1_000);

fn five_regions<T: 'static>(bug: Option<QuorumBug>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    let plan = Plan { shape: Some(Shape::of(DAEMONS, 1, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(bug.map(Mutation::Quorum)) };
    play(&plan, async |s| {
        s.settle_with_slots().await;
        pause(3_000).await;
        script(s).await
    })
}

/// A key of which [`HOLDER`] is no replica.
async fn remote_key(s: &Scenario) -> String {
    format!("flags/{}", keys_where(s, "flags", 1, |replicas| !replicas.contains(&HOLDER)).await[0])
}

async fn is_leased(s: &Scenario, daemon: usize, key: &str) -> bool {
    s.get(daemon, key).await.text("isochrone-path").is_some_and(|path| path.starts_with("way=lease"))
}

/// Reads a key until a lease serves it.
async fn lease(s: &Scenario, daemon: usize, key: &str) {
    for _ in 0..50 {
        if is_leased(s, daemon, key).await {
            return;
        }
        pause(100).await;
    }
    panic!("daemon {daemon} gets no lease of {key}");
}

/// Sends a command to database 0. Also returns whether its reply needed no other daemon.
async fn redis(s: &Scenario, daemon: usize, command: &'static str) -> (String, bool) {
    let (reply, took) = s.at(daemon, async move |node, _| timed(Connection::open(&node).send(0, command)).await).await;
    (reply.to_string(), took.is_zero())
}

#[test]
fn q24_every_daemon_reads_present_and_missing_keys_locally_and_sees_each_write_at_once() {
    five_regions(None, async |s| {
        let key = remote_key(&s).await;
        for (writer, value) in [(0, None), (1, Some("on")), (HOLDER, Some("off")), (2, None)] {
            match value {
                Some(value) => assert!(s.put(writer, &key, value).await < 300),
                None => s.delete(writer, &key).await,
            }
            let expected = value.unwrap_or("404");
            let read_everywhere = || futures_util::future::join_all((0..DAEMONS).map(|daemon| s.value(daemon, &key)));
            assert_eq!(read_everywhere().await, [expected; DAEMONS]);
            for daemon in 0..DAEMONS {
                lease(&s, daemon, &key).await;
            }
            let (values, took) = timed(read_everywhere()).await;
            assert_eq!(values, [expected; DAEMONS]);
            assert!(took < Duration::from_millis(5), "{took:?}");
        }
        let response = s.get(HOLDER, &key).await;
        assert_eq!(response.text("isochrone-consistency"), Some("strong"));
        assert!(!is_leased(&s, HOLDER, &format!("{key}?for=update")).await);
    });
}

#[test]
fn q25_a_partitioned_holder_stops_serving_before_a_write_is_acknowledged() {
    let stale_reads = |bug| {
        five_regions(bug, async |s| {
            let key = remote_key(&s).await;
            s.put(0, &key, "old").await;
            lease(&s, HOLDER, &key).await;
            s.cut(HOLDER, true);
            let (status, took) = timed(s.put(1, &key, "new")).await;
            assert_eq!(status, 204);
            assert!(took < TERM + WRITE_TIME_MAX, "{took:?}");
            let read = s.value(HOLDER, &key).await;
            let (_, took) = timed(s.put(1, &key, "newer")).await;
            assert!(took < WRITE_TIME_MAX, "only the first write waits: {took:?}");
            read == "old"
        })
    };
    assert_eq!([None, Some(QuorumBug::IgnoreLeases)].map(stale_reads), [false, true]);
}

#[test]
fn q25_a_holder_that_has_been_suspended_uses_no_lease() {
    let uses_lease = |bug| {
        five_regions(bug, async |s| {
            let key = remote_key(&s).await;
            lease(&s, HOLDER, &key).await;
            // To the daemon, a suspend is a step of the wall clock alone.
            s.cut(HOLDER, true);
            s.set_clock(HOLDER, 2_000);
            is_leased(&s, HOLDER, &key).await
        })
    };
    assert_eq!([None, Some(QuorumBug::IgnoreSuspend)].map(uses_lease), [false, true]);
}

#[test]
fn q25_no_write_waits_for_a_daemon_that_has_stopped_cleanly() {
    five_regions(None, async |s| {
        let key = remote_key(&s).await;
        lease(&s, HOLDER, &key).await;
        s.stop(HOLDER).await;
        let (status, took) = timed(s.put(1, &key, "new")).await;
        assert_eq!(status, 201);
        assert!(took < WRITE_TIME_MAX, "{took:?}");
    });
}

/// The restarted acceptor and one that the holder cannot reach are a quorum.
#[test]
fn q26_a_restarted_acceptor_honours_the_leases_that_it_has_forgotten() {
    let reads_stale = |bug: Option<QuorumBug>| {
        let plan = Plan { shape: Some(Shape::of(3, 1, false, 1)), cluster_file: CLUSTER_FILE, ..scripted(bug.map(Mutation::Quorum)) };
        play(&plan, async |s| {
            s.settle_with_slots().await;
            pause(3_000).await;
            s.put(1, "flags/key", "old").await;
            let cut = |other| {
                let mut net = tests::shared::lock(&s.world.net);
                net.cut(2, other, true);
                net.cut(other, 2, true);
            };
            cut(1);
            lease(&s, 2, "flags/key").await;
            pause(600).await;
            cut(0);
            s.restart(0, true).await;
            while s.put(1, "flags/key", "new").await != 204 {}
            s.value(2, "flags/key").await == "old"
        })
    };
    assert_eq!([None, Some(QuorumBug::NoQuarantine)].map(reads_stale), [false, true]);
}

#[test]
fn q23_leases_follow_use() {
    five_regions(None, async |s| {
        lease(&s, HOLDER, "flags/idle").await;
        lease(&s, HOLDER, "flags/busy").await;
        let mut leased = Vec::new();
        for _ in 0..30 {
            s.put(HOLDER, "flags/busy", "value").await;
            leased.push(is_leased(&s, HOLDER, "flags/busy").await);
        }
        assert!(!leased.contains(&true), "{leased:?}");
        pause(11_000).await;
        assert!(!is_leased(&s, HOLDER, "flags/idle").await);
        lease(&s, HOLDER, "flags/busy").await;
    });
}

#[test]
fn q26_the_setting_can_be_turned_off_and_on() {
    five_regions(None, async |s| {
        let key = remote_key(&s).await;
        let apply = async |text: String| {
            let request = ApplyRequest { text, dry_run: false, expected_revision: None };
            s.at(0, async |node, _| node.apply(request).await.expect("the file is valid")).await;
            pause(1_500).await;
        };
        lease(&s, HOLDER, &key).await;
        apply(CLUSTER_FILE.replace("read_leases = true", "")).await;
        for _ in 0..5 {
            assert!(!is_leased(&s, HOLDER, &key).await);
        }
        s.cut(HOLDER, true);
        let (_, took) = timed(s.put(1, &key, "new")).await;
        assert!(took < WRITE_TIME_MAX, "{took:?}");
        s.cut(HOLDER, false);
        apply(CLUSTER_FILE.to_owned()).await;
        lease(&s, HOLDER, &key).await;
        assert_eq!(s.value(HOLDER, &key).await, "new");
    });
}

#[test]
fn q24_redis_reads_are_local_and_see_transactions_and_expiry() {
    five_regions(None, async |s| {
        let expect_local = async |command, expected: &str| {
            for _ in 0..20 {
                let (reply, is_local) = redis(&s, HOLDER, command).await;
                assert_eq!(reply, expected, "{command}");
                if is_local {
                    return;
                }
                pause(100).await;
            }
            panic!("{command} is never local");
        };
        redis(&s, 0, "MSET a 1 b 1").await;
        expect_local("MGET a b", "[1 1]").await;
        expect_local("EXISTS a b missing", "2").await;
        redis(&s, 1, "MSET a 2 b 2").await;
        expect_local("MGET a b", "[2 2]").await;
        let both = ["GET a", "GET b"].map(String::from);
        let (reply, took) = s.at(HOLDER, async move |node, _| timed(Connection::open(&node).transaction(0, &both)).await).await;
        assert_eq!((reply.to_string().as_str(), took), ("[2 2]", Duration::ZERO));

        redis(&s, 2, "RPUSH list x y").await;
        expect_local("LRANGE list 0 -1", "[x y]").await;

        redis(&s, 1, "PEXPIRE a 5000").await;
        expect_local("EXISTS a", "1").await;
        // A daemon with a slower clock must not show the key again.
        s.set_clock(0, -300);
        while redis(&s, HOLDER, "EXISTS a").await.0 != "0" {
            pause(10).await;
        }
        assert_eq!(s.request(0, Method::GET, "/v1/kv/flags/a", &[], "").await.status, 404);
    });
}

#[test]
fn q24_histories_with_leases_are_linearizable_under_faults() {
    check_all(&[1, 2, 3, 104], |seed, time| Plan::new(seed, time).with_read_leases());
}

/// The quorum crate's model and checker catch the others, which need a finer control of single messages.
const CAUGHT_BY_SEEDS: &[(QuorumBug, u64)] = &[(QuorumBug::IgnoreLeases, 1), (QuorumBug::LeaseUnderIntent, 1)];

#[test]
fn q23_planted_bugs_of_leases_are_caught() {
    isochrone_pins::assert_caught(CAUGHT_BY_SEEDS, 1..12, |bug, seed| {
        let plan = Plan { mutation: Some(Mutation::Quorum(bug)), ..Plan::new(seed, TIME).with_read_leases() };
        ViolationKind::NotLinearizable.is_among(&run_alone(plan).violations)
    });
}
