//! Namespaces that choose their placement (rule P8). The daemons are us-east, eu-west, ap-northeast, us-west and sa-east.

use std::time::Duration;

use isochrone_edge::{ApplyRequest, Operator};
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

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
    let text = format!("[[namespace]]\nname = \"data\"\nmode = \"eventual\"\n{settings}\n");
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
