//! Namespaces that choose their placement (rule P8). The daemons are us-east, eu-west, ap-northeast, us-west and sa-east.

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_simulator::shape::Shape;
use tests::redis::CACHE;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::full_caches::{fill, send};
use crate::remote_keys::replicas;
use crate::scripted;

const KEYS: usize = 40;

fn on_shape(regions: usize, each: usize, script: impl AsyncFnOnce(Scenario) + 'static) {
    let shape = Some(Shape::of(regions, each, false, 1));
    play(&Plan { shape, cluster_file: "", time: Duration::from_secs(900), ..scripted(None) }, async |s| {
        s.settle_with_slots().await;
        pause(3_000).await;
        script(s).await;
    });
}

/// Applies a file with these settings for the namespace `data`. Returns the changes or the refusal.
async fn apply(s: &Scenario, settings: &str, dry_run: bool) -> Result<String, String> {
    apply_to(s, "data", settings, dry_run).await
}

async fn apply_to(s: &Scenario, namespace: &str, settings: &str, dry_run: bool) -> Result<String, String> {
    let text = format!("[[namespace]]\nname = \"{namespace}\"\nmode = \"eventual\"\n{settings}\n");
    let applied = s.at(1, async move |node, _| node.apply(ApplyRequest { text, dry_run, expected_revision: None }).await).await;
    applied.map(|applied| applied.changes.join("\n")).map_err(|refusal| format!("{refusal:?}"))
}

async fn settle(s: &Scenario) {
    pause(3_000).await;
    s.settle(s.world.shape.nodes.len()).await;
}

async fn write_keys(s: &Scenario, value: &str) {
    for number in 0..KEYS {
        assert_eq!(s.put(number % 3, &format!("data/key{number}"), value).await, 204);
    }
}

/// The sorted replicas of each key.
async fn replica_sets(s: &Scenario) -> Vec<Vec<usize>> {
    let mut sets = Vec::new();
    for number in 0..KEYS {
        let mut set = replicas(s, "data", &format!("key{number}")).await;
        set.sort_unstable();
        sets.push(set);
    }
    sets
}

async fn assert_stored_keys(s: &Scenario, expected: [usize; 5]) {
    let mut stored = Vec::new();
    for _ in 0..120 {
        stored.clear();
        for daemon in 0..expected.len() {
            stored.push(s.at(daemon, async |node, _| node.status().store.keys as usize).await);
        }
        if stored == expected {
            return;
        }
        pause(500).await;
    }
    panic!("the daemons store {stored:?} keys instead of {expected:?}");
}

#[test]
fn p8_keys_move_with_each_change_of_policy_and_leave_the_other_daemons() {
    on_shape(5, 1, async |s| {
        let mut value = "first";
        write_keys(&s, value).await;
        for (settings, expected) in [
            ("regions = [\"eu-west\", \"sa-east\"]\nreplicas = 2", [0, KEYS, 0, 0, KEYS]),
            ("replicas_per_region = 1", [KEYS; 5]),
            ("regions = [\"us-west\"]\nreplicas = 1", [0, 0, 0, KEYS, 0]),
        ] {
            apply(&s, settings, false).await.expect("a policy that can be met");
            settle(&s).await;
            assert_stored_keys(&s, expected).await;
            for number in 0..KEYS {
                assert_eq!(s.value(number % 5, &format!("data/key{number}")).await, value, "{settings}");
            }
            value = settings;
            write_keys(&s, value).await;
        }
    });
}

#[test]
fn p8_a_region_holds_as_many_replicas_as_the_policy_says() {
    on_shape(3, 2, async |s| {
        apply(&s, "replicas = 4\nreplicas_per_region = 2", false).await.expect("two regions of two");
        settle(&s).await;
        // Daemons n and n + 3 share a region.
        for set in replica_sets(&s).await {
            assert!(set.len() == 4 && set[0] + 3 == set[2] && set[1] + 3 == set[3], "{set:?}");
        }
    });
}

#[test]
fn p8_a_policy_that_cannot_be_met_is_refused_and_a_dry_run_moves_nothing() {
    on_shape(5, 1, async |s| {
        write_keys(&s, &"x".repeat(100_000)).await;
        pause(3_000).await;
        let before = replica_sets(&s).await;
        for (settings, reason) in [
            ("regions = [\"mars\"]", "mars, which has no member"),
            ("regions = [\"eu-west\", \"us-east\"]", "its regions have 2 daemons"),
            ("replicas_per_region = 2", "5 regions with 2 daemons each"),
        ] {
            let refusal = apply(&s, settings, false).await.expect_err(settings);
            assert!(refusal.contains(reason), "{refusal}");
        }
        let changes = apply(&s, "replicas_per_region = 1", true).await.expect("a dry run");
        assert!(changes.contains("8192 of its 20480 replicas of slots move, about 7.6 MiB"), "{changes}");
        settle(&s).await;
        assert_eq!(replica_sets(&s).await, before);
    });
}

#[test]
fn p8_a_namespace_follows_its_traffic_within_ten_minutes() {
    on_shape(4, 1, async |s| {
        write_keys(&s, "kept").await;
        apply(&s, "replicas = 2\nfollow_traffic = true", false).await.expect("a valid policy");
        let mut seconds = 0;
        // The nearest region to ap-northeast is us-west.
        while replica_sets(&s).await.iter().any(|set| *set != [2, 3]) {
            assert!(seconds < 600, "{:?}", replica_sets(&s).await);
            for number in 0..KEYS {
                assert_eq!(s.value(2, &format!("data/key{number}")).await, "kept");
            }
            pause(10_000).await;
            seconds += 10;
        }
    });
}

/// Sends a write through daemon 0 until it succeeds. It may fail while the key's home is down.
async fn write_cached(s: &Scenario, command: &str) {
    for _ in 0..30 {
        if matches!(send(s, 0, CACHE, command).await.as_str(), "OK" | "0" | "1") {
            return;
        }
        pause(500).await;
    }
    panic!("{command} keeps failing");
}

/// Four regions of two daemons. The caches turn over during each move, and a replica crashes in the middle of it.
#[test]
fn p8_full_caches_keep_their_hot_keys_and_serve_no_old_value_when_their_policy_changes() {
    const DAEMONS: usize = 8;
    let shape = Some(Shape::of(4, 2, false, 1));
    play(&Plan { shape, cluster_file: "", time: Duration::from_secs(900), ..scripted(None) }, async |s| {
        lock(&s.world.budgets).extend((0..DAEMONS).map(|daemon| (daemon, (256 << 10, 1 << 20))));
        s.settle_with_slots().await;
        let read_all = |prefix| format!("MGET {}", Vec::from_iter((0..KEYS).map(|key| format!("{prefix}{key}"))).join(" "));
        for key in 0..KEYS {
            write_cached(&s, &format!("SET hot{key} kept")).await;
        }
        pause(1_000).await;
        let mut filled = 0;
        for (policy, settings) in
            ["regions = [\"eu-west\", \"us-west\"]\nreplicas = 2", "replicas_per_region = 1", ""].into_iter().enumerate()
        {
            apply_to(&s, "cache", settings, false).await.expect("a policy that can be met");
            for key in 0..KEYS {
                send(&s, 2, CACHE, &read_all("hot")).await;
                send(&s, 6, CACHE, &read_all("changed")).await;
                let is_deleted = (key + policy) % 3 == 0;
                write_cached(&s, &if is_deleted { format!("DEL changed{key}") } else { format!("SET changed{key} {policy}") }).await;
                fill(&s, 3, CACHE, filled..filled + 3, "").await;
                filled += 3;
                pause(100).await;
                if key == 4 {
                    s.restart(5, true).await;
                }
            }
            settle(&s).await;
            pause(5_000).await;
            let stored: usize = send(&s, 0, CACHE, "DBSIZE").await.parse().expect("a number");
            assert!(stored < 2 * KEYS + filled - 20, "{settings}: the caches are not full");
            let changed = send(&s, 0, CACHE, &read_all("changed")).await;
            for (key, value) in changed.trim_matches(['[', ']']).split(' ').enumerate() {
                let is_deleted = (key + policy) % 3 == 0;
                assert!(value == "nil" || (!is_deleted && value == policy.to_string()), "{settings}: changed{key} in {changed}");
            }
            for daemon in 0..DAEMONS {
                assert_eq!(send(&s, daemon, CACHE, &read_all("changed")).await, changed, "{settings}: daemon {daemon}");
                assert_eq!(send(&s, daemon, CACHE, &read_all("hot")).await.matches("kept").count(), KEYS, "{settings}: daemon {daemon}");
            }
        }
    });
}

/// The replica that leaves is too far from the reader for a hedge, so it has none of the values.
#[test]
fn c8_a_region_that_gains_a_replica_keeps_the_values_that_it_read_elsewhere() {
    on_shape(5, 1, async |s| {
        let place = async |third: &str| {
            let settings = format!("replicate = \"keys\"\nregions = [\"us-east\", \"eu-west\", \"{third}\"]");
            apply_to(&s, "cache", &settings, false).await.expect("a policy that can be met");
            settle(&s).await;
        };
        let value = "v".repeat(1_000);
        let hits = async || {
            let values = join_all((0..KEYS).map(async |key| s.value(4, &format!("cache/key{key}")).await)).await;
            values.into_iter().filter(|read| *read == value).count()
        };
        place("ap-northeast").await;
        for key in 0..KEYS {
            s.put(key % 2, &format!("cache/key{key}"), &value).await;
        }
        pause(1_000).await;
        assert_eq!(hits().await, KEYS);
        place("sa-east").await;
        assert_eq!(hits().await, KEYS);
    });
}
