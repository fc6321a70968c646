//! Bounded staleness while a member is absent (rule E15).

use std::time::Duration;

use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::remote_keys::{keys_where, timed};
use crate::scripted;

const CLUSTER_FILE: &str = r#"
[[namespace]]
name = "leased"
mode = "eventual"
max_staleness = "5s"
write_lease = true

[[namespace]]
name = "bounded"
mode = "eventual"
max_staleness = "5s"
"#;

const ABSENT: usize = 4;

fn five_regions<T: 'static>(has_sparse_mesh: bool, mutation: Option<Mutation>, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    let plan = Plan { shape: Some(Shape::of(5, 1, false, 1)), cluster_file: CLUSTER_FILE, has_sparse_mesh, ..scripted(mutation) };
    play(&plan, async |s| {
        s.settle_with_slots().await;
        pause(5_000).await;
        script(s).await
    })
}

#[test]
fn e15_a_dead_daemon_fails_no_read_in_the_other_regions() {
    five_regions(false, None, async |s| {
        let key = format!("leased/{}", keys_where(&s, "leased", 1, |replicas| !replicas.contains(&ABSENT)).await[0]);
        assert_eq!(s.put(0, &key, "kept").await, 204);
        pause(1_000).await;
        s.kill(ABSENT);
        for round in 0..40 {
            pause(400).await;
            for daemon in 0..ABSENT {
                let (value, took) = timed(s.value(daemon, &key)).await;
                assert_eq!(value, "kept", "daemon {daemon} in round {round}");
                assert!(round < 20 || took < Duration::from_millis(30), "daemon {daemon} has no fresh copy in round {round}");
            }
        }
        assert_eq!(s.put(1, &key, "new").await, 204);
        assert_eq!(s.value(0, "bounded/key").await, "503", "without leases, the dead daemon may have accepted writes");
    });
}

#[test]
fn e15_reads_recover_in_a_sparse_mesh_too() {
    five_regions(true, None, async |s| {
        s.put(0, "leased/key", "kept").await;
        pause(1_000).await;
        s.kill(ABSENT);
        pause(20_000).await;
        for daemon in 0..ABSENT {
            assert_eq!(s.value(daemon, "leased/key").await, "kept");
        }
    });
}

/// A write that the minority accepted now would be missing from reads that claim to be fresh.
#[test]
fn e15_a_partitioned_daemon_accepts_no_write_and_serves_no_stale_read_until_it_is_back() {
    let accepts_write = |mutation| {
        five_regions(false, mutation, async |s| {
            let key = format!("leased/{}", keys_where(&s, "leased", 1, |replicas| replicas.contains(&ABSENT)).await[0]);
            assert_eq!(s.put(ABSENT, &key, "before").await, 204);
            pause(1_000).await;
            s.cut(ABSENT, true);
            pause(2_500).await;
            let (status, took) = timed(s.put(ABSENT, &key, "minority")).await;
            assert!(took < Duration::from_millis(100));
            assert_eq!(s.put(ABSENT, "bounded/key", "minority").await, 204);
            pause(8_000).await;
            assert_eq!([s.value(0, &key).await, s.value(ABSENT, &key).await], ["before", "503"]);
            s.cut(ABSENT, false);
            pause(15_000).await;
            assert_eq!(s.put(ABSENT, &key, "after").await, 204);
            status == 204
        })
    };
    assert_eq!([None, Some(Mutation::WriteWithoutLease)].map(accepts_write), [false, true]);
}
