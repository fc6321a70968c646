//! Invalidation by tag and by prefix (rule F5), on five regions of two daemons.

use std::time::Duration;

use futures_util::future::{join, join_all};
use isochrone_node::Mutation;
use tests::redis::{CACHE, CLUSTER_FILE};
use tests::run::Plan;
use tests::scenario::{Scenario, pause};
use tests::shared::lock;

use crate::fills::{DAEMONS, LOCAL, cut_region, near_and_far_keys, serving, ten_daemons};
use crate::full_caches::{http, send};
use crate::remote_keys::timed;
use crate::scripted;
use crate::strong_watch::watch;

fn with_redis<T: 'static>(mutation: Option<Mutation>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    ten_daemons(Plan { cluster_file: CLUSTER_FILE, ..scripted(mutation) }, script)
}

/// Writes `count` values, in all regions.
async fn put_tagged(s: &Scenario, prefix: &str, count: usize, tags: &str) {
    let put = async |number: usize| s.put_with(number % DAEMONS, &format!("cache/{prefix}{number}"), &[("cache-tag", tags)], "value").await;
    assert_eq!(join_all((0..count).map(put)).await, vec![204; count]);
}

/// How many of those values the daemons serve, in sum.
async fn served(s: &Scenario, prefix: &str, count: usize) -> usize {
    join_all((0..count).map(async |number| serving(s, &format!("cache/{prefix}{number}"), "value").await)).await.into_iter().sum()
}

#[test]
fn f5_no_daemon_serves_or_lists_an_invalidated_value_after_the_receipt() {
    let left = |mutation| {
        with_redis(mutation, async move |s| {
            for (prefix, tags) in [("a", "red,big"), ("b", "blue,big"), ("user:", "green"), ("user:plain", ""), ("kept", "green")] {
                put_tagged(&s, prefix, 20, tags).await;
            }
            pause(1_000).await;
            // Now each daemon has read copies.
            assert_eq!(served(&s, "a", 20).await + served(&s, "user:plain", 20).await, 40 * DAEMONS);
            let missing = join(s.invalidate(3, "cache?tag=red,blue&wait=5s"), s.invalidate(6, "cache?prefix=user:&wait=5s")).await;
            let left: usize = join_all(["a", "b", "user:", "user:plain"].map(|prefix| served(&s, prefix, 20))).await.into_iter().sum();
            if mutation.is_some() {
                return left;
            }
            assert_eq!(missing, (vec![], vec![]));
            assert_eq!(served(&s, "kept", 20).await, 20 * DAEMONS);
            for daemon in 0..DAEMONS {
                assert_eq!(http(&s, daemon, "/v1/kv/cache", "").await.matches("\"key\":").count(), 20);
                assert_eq!(send(&s, daemon, CACHE, "DBSIZE").await, "20");
                assert_eq!(send(&s, daemon, CACHE, "KEYS user*").await, "[]");
                assert_eq!(send(&s, daemon, CACHE, "EXISTS a1 b2 user:3 user:plain4 kept5").await, "1");
            }
            // Later values are not affected.
            put_tagged(&s, "a", 10, "red").await;
            assert_eq!(send(&s, 2, CACHE, "SET user:0 value").await, "OK");
            assert_eq!(send(&s, 2, CACHE, "APPEND user:1 value").await, "5");
            pause(40_000).await;
            assert_eq!((served(&s, "a", 20).await, served(&s, "user:", 20).await), (10 * DAEMONS, 2 * DAEMONS));
            left
        })
    };
    assert_eq!(left(None), 0);
    assert!(left(Some(Mutation::KeepFlushLocal)) > 0);
}

#[test]
fn f5_the_time_and_the_traffic_of_an_invalidation_do_not_depend_on_the_number_of_keys() {
    with_redis(None, async |s| {
        let sent_bytes = || (1..DAEMONS).map(|to| lock(&s.world.net).sent_bytes(0, to)).sum::<u64>();
        for (tag, count) in [("few", 1), ("many", 3_000)] {
            for part in 0..count / 500 + 1 {
                put_tagged(&s, &format!("{tag}{part}:"), count.min(500), tag).await;
            }
            pause(3_000).await;
            let before = sent_bytes();
            let (_, took) = timed(s.invalidate(0, &format!("cache?tag={tag}"))).await;
            assert!(took < LOCAL && sent_bytes() - before < 20_000, "{tag}: {took:?}, {} bytes", sent_bytes() - before);
            assert_eq!(s.value(5, &format!("cache/{tag}0:0")).await, "404");
        }
    });
}

#[test]
fn f5_an_invalidation_defeats_the_fills_in_flight_even_across_a_partition() {
    with_redis(None, async |s| {
        for key in near_and_far_keys(&s, "cache", 3).await {
            for (target, is_partitioned) in [("tag=t", false), ("tag=t", true), ("prefix=key", false), ("prefix=key", true)] {
                pause(2_000).await;
                let token = s.fill_token(3, &key).await;
                cut_region(&s, 3, is_partitioned);
                let missing = s.invalidate(1, &format!("cache?{target}&wait=2s")).await;
                assert_eq!(missing.len(), usize::from(is_partitioned));
                // Long enough for the invalidation to be collected, if the token did not prevent that.
                pause(40_000).await;
                let status = s.put_with(3, &key, &[("isochrone-fill", &token), ("cache-tag", "t")], "old").await;
                assert_eq!(status, if is_partitioned { 204 } else { 412 });
                cut_region(&s, 3, false);
                pause(15_000).await;
                assert_eq!(serving(&s, &key, "old").await, 0, "{key}, {target}");
            }
        }
    });
}

#[test]
fn f5_a_fill_after_an_invalidation_is_stored_and_another_tag_does_not_defeat_it() {
    with_redis(None, async |s| {
        let fill = async |token: &str| s.put_with(3, "cache/k", &[("isochrone-fill", token), ("cache-tag", "t")], "row").await;
        s.invalidate(3, "cache?tag=t").await;
        assert_eq!(fill(&s.fill_token(3, "cache/k").await).await, 204);
        assert_eq!(s.value(3, "cache/k").await, "row");
        // That fill was provisional (F2).
        pause(1_500).await;
        let token = s.fill_token(3, "cache/k").await;
        s.invalidate(1, "cache?tag=other&wait=2s").await;
        assert_eq!(fill(&token).await, 204);
        pause(60_000).await;
        assert_eq!(serving(&s, "cache/k", "row").await, DAEMONS);
    });
}

#[test]
fn f5_an_invalidation_survives_the_crash_of_the_only_region_that_has_it() {
    with_redis(None, async |s| {
        put_tagged(&s, "k", 30, "t").await;
        pause(3_000).await;
        assert_eq!(served(&s, "k", 30).await, 30 * DAEMONS);
        cut_region(&s, 2, true);
        assert_eq!(s.invalidate(2, "cache?tag=t").await.len(), 4);
        join(s.restart(2, true), s.restart(7, true)).await;
        cut_region(&s, 2, false);
        s.settle(DAEMONS).await;
        pause(5_000).await;
        assert_eq!(served(&s, "k", 30).await, 0);
    });
}

#[test]
fn f5_invalidations_and_fills_work_on_full_disks() {
    ten_daemons(scripted(None), async |s| {
        let [near, far] = near_and_far_keys(&s, "cache", 0).await;
        for key in [&near, &far] {
            assert_eq!(s.put_with(0, key, &[("cache-tag", "tag")], "old").await, 204);
        }
        pause(5_000).await;
        for disks in lock(&s.world.disks).iter() {
            disks.store.set_capacity(Some(disks.store.used_bytes()));
        }
        for other in 0..200 {
            s.invalidate(0, &format!("cache?tag=other{other}")).await;
        }
        s.invalidate(0, "cache?tag=tag&wait=10s").await;
        pause(1_000).await;
        for key in [&near, &far] {
            assert_eq!(serving(&s, key, "old").await, 0, "{key}");
            let token = s.fill_token(0, key).await;
            assert_eq!(s.put_with(0, key, &[("isochrone-fill", &token), ("cache-tag", "tag")], "new").await, 204);
            pause(1_000).await;
            assert_eq!(serving(&s, key, "new").await, DAEMONS, "{key}");
        }
    });
}

#[test]
fn f5_a_region_gets_a_backlog_of_many_pages_after_a_partition() {
    with_redis(None, async |s| {
        put_tagged(&s, "k", 20, "t").await;
        pause(3_000).await;
        cut_region(&s, 2, true);
        for part in 0..30 {
            let tags = Vec::from_iter((0..1000).map(|tag| format!("{part}-{tag}")));
            s.invalidate(0, &format!("cache?tag=t,{}", tags.join(","))).await;
        }
        pause(5_000).await;
        cut_region(&s, 2, false);
        assert!(s.invalidate(0, "cache?tag=other&wait=20s").await.is_empty());
        assert_eq!(served(&s, "k", 20).await, 0);
    });
}

#[test]
fn f5_a_daemon_that_was_down_does_not_bring_invalidated_values_back() {
    with_redis(None, async |s| {
        put_tagged(&s, "k", 60, "t").await;
        pause(3_000).await;
        s.stop(1).await;
        assert_eq!(s.invalidate(0, "cache?tag=t&wait=2s").await, ["eu-west"]);
        // The daemon that accepted it is away when the other one returns.
        s.power_off(0).await;
        pause(60_000).await;
        s.restart(1, true).await;
        pause(15_000).await;
        assert_eq!(join_all((0..60).map(async |number| s.value(1, &format!("cache/k{number}")).await)).await, ["404"; 60]);
        s.restart(0, true).await;
        s.settle(DAEMONS).await;
        pause(60_000).await;
        assert_eq!(served(&s, "k", 60).await, 0);
    });
}

#[test]
fn f5_watchers_see_the_removal_and_all_daemons_drop_the_invalidation_afterwards() {
    with_redis(None, async |s| {
        put_tagged(&s, "k", 5, "t").await;
        pause(2_000).await;
        let invalidate = async {
            pause(1_000).await;
            s.invalidate(0, "cache?tag=t").await
        };
        let ((events, _), _) = join(watch(&s, 4, "cache", None, 10), invalidate).await;
        assert_eq!(events.len(), 5, "{events:?}");
        assert!(!events.iter().any(|event| event == "value" || event == "gap"), "{events:?}");
        let pending = async || join_all((0..DAEMONS).map(|daemon| s.at(daemon, async |node, _| node.pending_invalidations()))).await;
        assert_eq!(pending().await, [1; DAEMONS]);
        tokio::time::sleep(Duration::from_secs(45)).await;
        assert_eq!(pending().await, [0; DAEMONS]);
        assert_eq!(served(&s, "k", 5).await, 0);
    });
}
