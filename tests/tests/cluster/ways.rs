//! Which way strong writes take (Q12), by what their answers say of it.

use std::time::Duration;

use http::Method;
use isochrone_edge::Operator;
use isochrone_ident::{Key, Namespace};
use tests::run::Plan;
use tests::scenario::{Scenario, after_settling, pause, play};
use tests::shape::Shape;

/// Three regions are near each other, and this one is far from all.
const FAR: usize = 3;
/// So many writes in a row that need one round trip: who goes to and fro between two ways never has them.
const SETTLED: usize = 8;
/// Soon after the start the slots' owners still ask for their promises, which takes a key away once or twice.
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

/// Five keys that have a replica in the far region, or that have none there.
async fn keys(s: &Scenario, are_far: bool) -> Vec<String> {
    let (far, ns) = (s.shared.shape.nodes[FAR].node.to_string(), Namespace::new("strong").expect("a name"));
    s.at(FAR, async move |node, _| {
        let replicas = |key: &String| node.placement_of(&ns, &Key::new(key.clone()).expect("a key")).expect("placed").replicas;
        let fits = |key: &String| replicas(key).iter().any(|replica| replica.node == far) == are_far;
        (0..1000).map(|number| format!("key{number}")).filter(fits).collect::<Vec<_>>()[..5].to_vec()
    })
    .await
}

/// Puts a value, and tells the way that it took.
async fn way(s: &Scenario, daemon: usize, key: &str) -> String {
    s.ask(daemon, Method::PUT, &format!("/v1/kv/strong/{key}"), &[], "v").await.text("isochrone-path").expect("it is written").to_owned()
}

/// Its first write is cheaper by way of the owner. What the region was promised before is void from then on, which no acceptor there can tell it.
#[test]
fn q12_who_alone_writes_a_key_comes_to_need_one_round_trip_also_where_no_replica_is() {
    in_four_regions(async |s| {
        for key in keys(&s, false).await {
            let (mut ways, mut settled) = (Vec::new(), 0);
            while settled < SETTLED && ways.len() < WRITES_MAX {
                ways.push(way(&s, FAR, &key).await);
                settled = if ways.last().is_some_and(|way| way.contains("began=warm; trips=1;")) { settled + 1 } else { 0 };
            }
            assert_eq!(settled, SETTLED, "{key}: {ways:#?}");
        }
    });
}

/// The number that a way's description has under that name.
fn number(way: &str, name: &str) -> f64 {
    let parts = way.split("; ").filter_map(|part| part.split_once('='));
    parts.filter(|(part, _)| *part == name).find_map(|(_, value)| value.parse().ok()).unwrap_or(f64::NAN)
}

/// That others have written a key since, this region's own replica knows.
#[test]
fn q12_a_key_that_another_region_wrote_last_is_not_taken_for_one_that_needs_one_round_trip() {
    in_four_regions(async |s| {
        let mut ways = Vec::new();
        for key in keys(&s, true).await {
            while !way(&s, FAR, &key).await.contains("began=warm; trips=1;") {}
            assert!(way(&s, 0, &key).await.contains("trips"));
            // What is chosen is told to the far replica as well, 25 ms later.
            pause(250).await;
            ways.push(way(&s, FAR, &key).await);
        }
        // A majority is 50 ms away.
        let is_as_told = |way: &String| !way.starts_with("way=here") || number(way, "trips") * 45.0 <= number(way, "estimate-ms");
        assert!(ways.iter().all(is_as_told), "{ways:#?}");
    });
}
