//! The path that strong writes take (Q12), as reported in the `Isochrone-Path` response header.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use isochrone_edge::Operator;
use isochrone_gossip::{Call, CallError, ServiceId};
use isochrone_ident::{Key, Namespace};
use isochrone_node::{Mutation, Node};
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{Scenario, after_settling, pause, play};

/// Three regions are near each other, and this one is far from all.
const FAR: usize = 3;
/// The required run of writes with one round trip. A daemon that alternates between two paths never reaches it.
const SETTLED: usize = 8;
/// Soon after startup the slot owners are still collecting promises, which preempts a key's writer once or twice.
const WRITES_MAX: usize = 40;

fn in_four_regions(script: impl AsyncFnOnce(Scenario) + 'static) {
    play(&Plan { shape: Some(Shape::of(4, 1, false, 1)), ..Plan::new(1, Duration::from_secs(60)) }, async |s| {
        for pair in (0..4).flat_map(|a| (0..a).map(move |b| [a, b])) {
            s.set_delay(pair, Duration::from_millis(if pair.contains(&FAR) { 25 } else { 2 }));
        }
        after_settling(0).await;
        script(s).await;
    });
}

/// Finds five keys that have a replica in the far region, or five that have none.
async fn keys(s: &Scenario, are_far: bool) -> Vec<String> {
    let (far, ns) = (s.world.shape.nodes[FAR].node.to_string(), Namespace::new("strong").expect("a name"));
    s.at(FAR, async move |node, _| {
        let replicas = |key: &String| node.placement_of(&ns, &Key::new(key.clone()).expect("a key")).expect("placed").replicas;
        let fits = |key: &String| replicas(key).iter().any(|replica| replica.node == far) == are_far;
        (0..1000).map(|number| format!("key{number}")).filter(fits).collect::<Vec<_>>()[..5].to_vec()
    })
    .await
}

/// Puts a value and returns its `Isochrone-Path` header.
async fn write_path(s: &Scenario, daemon: usize, key: &str) -> String {
    s.request(daemon, Method::PUT, &format!("/v1/kv/strong/{key}"), &[], "v")
        .await
        .text("isochrone-path")
        .expect("it is written")
        .to_owned()
}

/// The first write is cheaper through the owner. That voids the region's earlier promises, and it has no acceptor that could tell it so.
#[test]
fn q12_a_sole_writer_converges_to_one_round_trip_even_without_a_local_replica() {
    in_four_regions(async |s| {
        for key in keys(&s, false).await {
            let (mut paths, mut settled) = (Vec::new(), 0);
            while settled < SETTLED && paths.len() < WRITES_MAX {
                paths.push(write_path(&s, FAR, &key).await);
                settled = if paths.last().is_some_and(|write_path| write_path.contains("began=warm; trips=1;")) { settled + 1 } else { 0 };
            }
            assert_eq!(settled, SETTLED, "{key}: {paths:#?}");
        }
    });
}

/// The numeric parameter `name` of an `Isochrone-Path` header.
fn number(write_path: &str, name: &str) -> f64 {
    let parts = write_path.split("; ").filter_map(|part| part.split_once('='));
    parts.filter(|(part, _)| *part == name).find_map(|(_, value)| value.parse().ok()).unwrap_or(f64::NAN)
}

/// The region's own replica knows that another region has written the key since.
#[test]
fn q12_a_key_last_written_by_another_region_is_not_estimated_at_one_round_trip() {
    in_four_regions(async |s| {
        let mut paths = Vec::new();
        for key in keys(&s, true).await {
            while !write_path(&s, FAR, &key).await.contains("began=warm; trips=1;") {}
            assert!(write_path(&s, 0, &key).await.contains("trips"));
            // The far replica learns of the commit 25 ms later.
            pause(250).await;
            paths.push(write_path(&s, FAR, &key).await);
        }
        // A majority is 50 ms away.
        let matches_estimate = |write_path: &String| {
            !write_path.starts_with("way=here") || number(write_path, "trips") * 45.0 <= number(write_path, "estimate-ms")
        };
        assert!(paths.iter().all(matches_estimate), "{paths:#?}");
    });
}

#[test]
fn q10_operations_at_a_stopped_daemon_fail_without_waiting_for_a_timer() {
    in_four_regions(async |s| {
        s.cut(0, true);
        let began = tokio::time::Instant::now();
        let stop = async {
            pause(10).await;
            s.at(0, async |node, _| node.stop().await).await;
            s.value(0, "strong/later").await
        };
        let (in_flight, later) = tokio::join!(s.value(0, "strong/in-flight"), stop);
        assert_eq!([in_flight, later], ["503", "503"]);
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    });
}

/// The longest time between two writes of each survivor's own key, after the daemon that is nearest to both is killed.
fn longest_pause(seed: u64, mutation: Option<Mutation>) -> Duration {
    play(&Plan { mutation, ..Plan::new(seed, Duration::from_secs(60)) }, async |s| {
        for (pair, one_way_ms) in [([0, 1], 38), ([0, 2], 82), ([1, 2], 116)] {
            s.set_delay(pair, Duration::from_millis(one_way_ms));
        }
        after_settling(0).await;
        // A second spelling of a peer's address gives a second connection, as a simultaneous dial does.
        let name = s.world.shape.nodes[2].name.clone();
        let dial = async move |node: Node, _| {
            let address = format!("{}:{}", turmoil::lookup(name), node.mesh().local_addr().expect("bound").port());
            let result = node.mesh().call_addr(&address, Call::new(ServiceId(99), Bytes::new(), Duration::from_secs(2))).await;
            assert_matches!(result, Err(CallError::Refused(_)), "there is no such service, but a connection: {result:?}");
        };
        let client = async |daemon: usize, seconds| {
            let (end, mut longest) = (tokio::time::Instant::now() + Duration::from_secs(seconds), Duration::ZERO);
            while tokio::time::Instant::now() < end {
                let began = tokio::time::Instant::now();
                write_path(&s, daemon, &format!("own{daemon}")).await;
                longest = longest.max(began.elapsed());
            }
            longest
        };
        tokio::join!(client(1, 3), client(2, 3));
        s.kill(0);
        let (one, other, ()) = tokio::join!(client(1, 6), client(2, 6), s.at(1, dial));
        one.max(other)
    })
}

/// Two daemons that dial each other at once have two connections, and close one of them after `peer.idle_timeout`, with the channels on it.
#[test]
fn q19_a_sole_writer_loses_only_the_distance_when_its_nearest_peer_dies_and_a_channel_breaks() {
    let limit = Duration::from_millis(2 * 232 + 250);
    let [pauses, planted] = [None, Some(Mutation::NoResend)].map(|mutation| [1, 2].map(|seed| longest_pause(seed, mutation)));
    assert!(pauses.iter().all(|pause| *pause <= limit) && planted.iter().all(|pause| *pause > limit), "{pauses:?}, planted: {planted:?}");
}
