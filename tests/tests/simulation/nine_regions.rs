//! More regions than replicas (rules P3, P6 and P8).

use isochrone_edge::Operator;
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{SETTLED, after_settling, play};
use tests::seeds::check_all;

use crate::scripted;

#[test]
fn p3_a_new_cluster_places_its_keys_by_the_round_trips() {
    play(&Plan { shape: Some(Shape::of(9, 1, false, 1)), ..scripted(None) }, async |s| {
        after_settling(0).await;
        let placement = s.at(4, async |node, _| node.placement()).await;
        let mean = |namespace: &str, field: &str| {
            let namespaces = placement["namespaces"].as_array().expect("a list");
            let found = namespaces.iter().find(|found| found["name"] == namespace).expect("a built-in namespace");
            found["regions"].as_array().expect("a list").iter().map(|region| region[field].as_f64().expect("a number")).sum::<f64>() / 9.0
        };
        assert_eq!(placement["slots_moving"], 0, "after {SETTLED:?}");
        assert!(mean("data", "first_read_ms") <= 57.0, "{placement}");
        // The simulator's round trips are a millisecond or two longer than its links' delays.
        assert!(mean("strong", "majority_ms") <= 132.0, "{placement}");
    });
}

#[test]
fn p8_nine_regions_pass_every_check_under_faults_while_policies_change() {
    check_all(&[1, 2], |seed, time| Plan { has_nine_regions: true, ..Plan::new(seed, time) });
}
