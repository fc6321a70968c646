//! What "ready" promises in a cluster that has just formed (C3).

use isochrone_edge::Operator;
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::scripted;

async fn until_ready(s: &Scenario) {
    for daemon in 0..s.world.shape.nodes.len() {
        pause(5).await;
        while !s.at(daemon, async |node, _| node.is_ready()).await {
            pause(5).await;
        }
    }
}

#[test]
fn c3_three_ready_daemons_survive_the_loss_of_the_first() {
    play(&scripted(None), async |s| {
        until_ready(&s).await;
        s.kill(0);
        pause(8_000).await;
        for key in 0..20 {
            assert_eq!(s.put(1 + key % 2, &format!("strong/key{key}"), "value").await, 201);
        }
    });
}

#[test]
fn c3_three_ready_regions_of_two_daemons_survive_the_loss_of_the_first_region() {
    play(&Plan { shape: Some(Shape::of(3, 2, false, 1)), ..scripted(None) }, async |s| {
        until_ready(&s).await;
        s.kill(0);
        s.kill(3);
        pause(8_000).await;
        for key in 0..20 {
            assert_eq!(s.put(1 + key % 2, &format!("strong/key{key}"), "value").await, 201);
        }
    });
}

#[test]
fn c3_a_replacement_becomes_ready_although_the_dead_member_cannot_become_a_voter() {
    play(&Plan { shape: Some(Shape::of(2, 3, false, 1)), ..scripted(None) }, async |s| {
        s.power_off(4).await;
        s.power_off(5).await;
        s.settle(4).await;
        let members = s.at(0, async |node, _| node.status()).await.members;
        let is_voter =
            |daemon: &usize| members.iter().any(|member| member.node == s.world.shape.nodes[*daemon].node.to_string() && member.voter);
        s.kill((0..4).rfind(|daemon| !is_voter(daemon)).expect("three of four vote"));
        pause(36_000).await;
        s.restart(4, true).await;
        pause(30_000).await;
        assert!(s.at(4, async |node, _| node.is_ready()).await);
    });
}
