//! Daemons that have left, were removed in a partition, or were rolled back.

use http::Method;
use isochrone_edge::{DepartureOrder, LifecycleOperator, Operator};
use isochrone_node::Mutation;
use isochrone_simulator::world::{Disks, HostCommand};
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::scripted;

/// Reads `data/k` in a session. Returns the value or the status, and the new token.
async fn read(s: &Scenario, daemon: usize, token: &str) -> (String, String) {
    let response = s.request(daemon, Method::GET, "/v1/kv/data/k", &[("isochrone-session", token)], "").await;
    let text = if response.status == 200 { String::from_utf8_lossy(&response.body).into_owned() } else { response.status.as_str().into() };
    (text, response.text("isochrone-session").unwrap_or_default().to_owned())
}

#[test]
fn e9_a_daemon_that_was_removed_in_a_partition_refuses_sessions_that_have_been_elsewhere_and_serves_its_own() {
    let served = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            pause(5_000).await;
            s.settle(3).await;
            let local = s.request(2, Method::PUT, "/v1/kv/data/k", &[], "old").await;
            pause(3_000).await;
            s.cut(2, true);
            let written = s.request(0, Method::PUT, "/v1/kv/data/k", &[], "new").await;
            pause(6_000).await;
            let node = s.world.shape.nodes[2].node;
            s.at(0, async move |daemon, _| daemon.remove_member(node, false).await).await.expect("it is removed");
            pause(5_000).await;
            let (value, pruned) = read(&s, 0, written.text("isochrone-session").expect("a token")).await;
            assert!(value == "new" && pruned.len() < 30, "{value} {pruned}");
            assert_eq!(read(&s, 1, &pruned).await.0, "new");
            assert_eq!(read(&s, 2, local.text("isochrone-session").expect("a token")).await.0, "old");
            read(&s, 2, &pruned).await.0
        })
    };
    assert_eq!([served(None), served(Some(Mutation::IgnoreRemovals))], ["503", "old"]);
}

#[test]
fn m13_a_daemon_that_has_left_serves_nothing_and_stops_at_once() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        assert_eq!(s.put(2, "data/k", "v").await, 204);
        let node = s.world.shape.nodes[2].node;
        s.at(0, async move |daemon, _| daemon.departure(node, DepartureOrder::Begin).await).await.expect("it begins");
        while s.at(0, async |daemon, _| daemon.status()).await.members.len() > 2 {
            pause(50).await;
        }
        pause(1_500).await;
        assert_eq!(s.world.order(2), HostCommand::Stop);
        for path in ["/v1/kv/data/k", "/v1/kv/data", "/v1/counters/data/n", "/v1/kv/strong/k?consistency=local"] {
            assert_eq!(s.request(2, Method::GET, path, &[], "").await.status, 503, "{path}");
        }
    });
}

/// The snapshot is taken while the daemon runs, so its incarnation does not reveal the rollback. Its peers restart before it returns.
#[test]
fn m12_a_daemon_whose_disk_was_rolled_back_is_shut_out_and_retired() {
    let outcome = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            pause(5_000).await;
            s.settle(3).await;
            let live = lock(&s.world.disks)[2].clone();
            let [store, council, strong] = [&live.store, &live.council, &live.strong].map(|disk| disk.after_power_loss(1));
            assert_eq!(s.put(2, "data/k", "v").await, 204);
            pause(1_000).await;
            s.cut(2, true);
            pause(3_000).await;
            for daemon in [0, 1] {
                s.restart(daemon, true).await;
            }
            lock(&s.world.disks)[2] = Disks { store, council, strong, ..live };
            s.restart(2, true).await;
            s.cut(2, false);
            pause(15_000).await;
            (s.at(0, async |daemon, _| daemon.status()).await.members.len(), s.put(2, "data/k", "w").await)
        })
    };
    assert_eq!([outcome(None), outcome(Some(Mutation::AdmitRollback))], [(2, 503), (3, 204)]);
}
