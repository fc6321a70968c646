//! Slow links, wrong clocks, retries in other regions, and large states.

use std::time::Duration;

use http::Method;
use isochrone_edge::{HealthLevel, Operator};
use isochrone_node::Mutation;
use tests::run::Plan;
use tests::scenario::{pause, play};

use crate::scripted;

const HOUR_MS: i64 = 3_600_000;

#[test]
fn q10_links_that_slow_down_by_a_second_stop_no_writes() {
    let strong_write = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            s.slow_down(2, Duration::from_secs(1));
            for _ in 0..50 {
                assert_eq!(s.put(2, "data/k", "v").await, 204);
                pause(200).await;
            }
            (s.put(2, "strong/k", "v").await, s.value(2, "strong/k").await)
        })
    };
    assert_eq!(strong_write(None), (201, "v".to_owned()));
    assert!(strong_write(Some(Mutation::FixedStep)).0 >= 503);
}

#[test]
fn a_quorum_read_succeeds_although_the_target_of_its_read_repair_crashes() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        pause(5_000).await;
        s.set_delay([1, 2], Duration::from_secs(1));
        assert_eq!(s.put(2, "data/k", "v").await, 204);
        // The write reaches us-east after 83 ms. The read reaches eu-west 38 ms after it begins, and its read repair would after 113 ms.
        pause(120).await;
        let dies = async {
            pause(60).await;
            s.kill(1);
        };
        let (read, ()) = tokio::join!(s.request(0, Method::GET, "/v1/kv/data/k", &[("isochrone-consistency", "quorum")], ""), dies);
        assert_eq!((read.status.as_u16(), &read.body[..]), (200, &b"v"[..]));
    });
}

#[test]
fn e4_a_clock_that_was_an_hour_ahead_while_running_or_at_the_start_stops_no_later_write() {
    let afterwards = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            let mut seen = Vec::new();
            for (daemon, restarts) in [(2, false), (1, true)] {
                s.set_clock(daemon, HOUR_MS);
                if restarts {
                    s.restart(daemon, true).await;
                }
                pause(5_000).await;
                let meanwhile = s.put(daemon, "data/meanwhile", "v").await;
                s.set_clock(daemon, 0);
                pause(1_000).await;
                let later = s.put(daemon, &format!("data/{daemon}"), "v").await;
                pause(1_000).await;
                seen.push((meanwhile, later, s.value(0, &format!("data/{daemon}")).await == "v"));
            }
            seen
        })
    };
    assert_eq!(afterwards(None), [(204, 204, true), (503, 204, true)]);
    assert_eq!(afterwards(Some(Mutation::TrustSystemClock)), [(204, 503, false); 2]);
}

#[test]
fn e13_a_put_retried_across_a_partition_undoes_no_later_write_at_any_daemon() {
    let ends = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            s.cut(2, true);
            let keys = ["data/0", "data/1", "data/2", "data/deleted", "data/newer"];
            for (n, key) in keys.into_iter().enumerate() {
                let (path, named) = (format!("/v1/kv/{key}"), [("idempotency-key", key)]);
                let between = if n == 3 { Method::DELETE } else { Method::PUT };
                for (daemon, method, fields, value) in
                    [(0, Method::PUT, &named[..], "first"), (n % 3, between, &[], "later"), (2, Method::PUT, &named, "first")]
                {
                    assert_eq!(s.request(daemon, method, &path, fields, value).await.status, 204);
                    pause(200).await;
                }
            }
            assert_eq!(s.put(1, "data/newer", "newest").await, 204);
            s.cut(2, false);
            pause(6_000).await;
            let mut ends = Vec::new();
            for (daemon, key) in (0..3).flat_map(|daemon| keys.map(|key| (daemon, key))) {
                ends.push(s.value(daemon, key).await);
            }
            ends
        })
    };
    assert_eq!(ends(None), ["later", "later", "later", "404", "newest"].repeat(3));
    assert_eq!(ends(Some(Mutation::RepeatsWin)), ["first", "first", "first", "first", "newest"].repeat(3));
}

#[test]
fn e12_writes_and_merged_states_that_are_longer_than_a_frame_reach_a_new_replica() {
    let plan = Plan { tune: Some(|options| options.frame_bytes = 256 << 10), ..scripted(None) };
    let bytes = play(&plan, async |s| {
        s.cut(2, true);
        s.settle(2).await;
        for (daemon, letter) in [(0, "a"), (1, "b")] {
            let body = format!(r#"{{"text": "{}"}}"#, letter.repeat(300_000));
            assert!(s.request(daemon, Method::PUT, "/v1/registers/data/page", &[], &body).await.status.is_success());
        }
        pause(4_000).await;
        s.cut(2, false);
        s.settle(3).await;
        pause(3_000).await;
        s.settle(3).await;
        s.cut(2, true);
        s.request(2, Method::GET, "/v1/registers/data/page", &[], "").await.body.len()
    });
    assert!(bytes > 600_000, "{bytes}");
}

#[test]
fn both_sides_of_a_partition_report_it_in_their_health() {
    play(&scripted(None), async |s| {
        let health = async |daemon| s.at(daemon, async |node, _| node.health().expect("a node knows")).await;
        s.settle(3).await;
        pause(3_000).await;
        assert_eq!(health(2).await.level, HealthLevel::Good);
        s.cut(2, true);
        pause(3_200).await;
        let (inside, outside) = (health(2).await, health(0).await);
        assert_eq!((inside.level, outside.level), (HealthLevel::Bad, HealthLevel::Warn));
        assert!(
            inside.sentence.starts_with("partitioned from eu-west and us-east for 3 s: strong keys and locks are unavailable"),
            "{inside:?}"
        );
        assert!(outside.sentence.starts_with("no response from ap-northeast for 3 s"), "{outside:?}");
    });
}
