//! Bootstrapping, two clusters with one name, and the removal of a running daemon.

use isochrone_edge::Operator;
use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{pause, play};
use tests::shared::lock;

use crate::scripted;

#[test]
fn m9_a_daemon_that_bootstrapped_by_mistake_and_a_wiped_bootstrap_node_exit() {
    let writes = |mutation| {
        play(&scripted(mutation), async |s| {
            lock(&s.world.joins).insert(2, Vec::new());
            s.settle(2).await;
            // Its seed is unreachable at first.
            lock(&s.world.joins).insert(2, vec![0]);
            s.cut(2, true);
            s.restart(2, true).await;
            pause(6_000).await;
            s.cut(2, false);
            pause(8_000).await;
            let (forgotten, founded) = (s.put(2, "strong/k", "v").await, s.put(0, "strong/k", "v").await);
            s.restart(0, false).await;
            pause(8_000).await;
            let reasons = ["refusing to bootstrap a second cluster", "", "two clusters are called"];
            let says_why = [0, 1, 2].map(|daemon| s.fatal_error(daemon).is_some_and(|words| words.contains(reasons[daemon])));
            ([forgotten, founded, s.put(0, "strong/k", "v").await], says_why)
        })
    };
    assert_eq!(writes(None), ([503, 201, 503], [true, false, true]));
    assert_eq!(writes(Some(Mutation::IgnoreRivals)).0, [201; 3]);
}

#[test]
fn m9_a_daemon_told_to_bootstrap_joins_instead_if_a_seed_has_a_cluster() {
    let plan = Plan { tune: Some(|options| options.found = options.join.len() == 3), ..scripted(None) };
    play(&plan, async |s| {
        lock(&s.world.joins).extend([(0, vec![0, 1, 2]), (1, vec![1, 0]), (2, vec![2])]);
        s.cut(2, true);
        s.settle(2).await;
        lock(&s.world.joins).insert(2, vec![0, 1, 2]);
        s.restart(2, false).await;
        s.cut(2, false);
        s.settle(3).await;
        assert_eq!((s.put(2, "strong/k", "v").await, s.put(0, "strong/k", "v").await), (201, 204));
    });
}

#[test]
fn a_daemon_removed_while_it_accepts_writes_loses_none_and_exits() {
    let lost = |mutation| {
        play(&Plan { shape: Some(Shape::of(4, 1, false, 1)), ..scripted(mutation) }, async |s| {
            s.settle(4).await;
            pause(3_000).await;
            let gone = s.world.shape.nodes[2].node;
            let remove = s.at(0, async move |node, _| {
                while node.remove_member(gone, false).await.is_err() {
                    pause(200).await;
                }
            });
            let mut taken = 0;
            let write = async {
                while s.fatal_error(2).is_none() {
                    taken += usize::from(s.put(2, &format!("data/{taken}"), "v").await == 204);
                    pause(10).await;
                }
            };
            tokio::join!(remove, write);
            pause(5_000).await;
            let mut lost = 0;
            for n in 0..taken {
                lost += usize::from(s.value(0, &format!("data/{n}")).await != "v");
            }
            assert!(taken > 5, "{taken}");
            lost
        })
    };
    assert_eq!(lost(None), 0);
    assert!(lost(Some(Mutation::RemoveAtOnce)) > 0);
}
