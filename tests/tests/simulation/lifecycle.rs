//! Daemons that leave, machines that are replaced, and certificates that the cluster renews.

use std::assert_matches;
use std::time::Duration;

use isochrone_edge::{DepartureOrder, DepartureProgress, LifecycleOperator, Operator, OperatorRefusal, RenewalOrder};
use isochrone_gossip::certs::LEAF_VALIDITY;
use isochrone_gossip::{RenewalOptions, SealKey, SealedIssuer};
use isochrone_node::Mutation;
use isochrone_simulator::clocks::EPOCH;
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::HostCommand;
use tests::run::{Plan, TurnoverPlan};
use tests::scenario::{SETTLED, Scenario, after_settling, pause, play};
use tests::shared::lock;
use tests::violation::ViolationKind;

use crate::{TIME, check, run_alone, scripted};

fn turnover(seed: u64, restarts: usize, replacements: usize) -> Plan {
    Plan { turnover: Some(TurnoverPlan { restarts, replacements }), ..Plan::new(seed, TIME) }
}

#[test]
fn m11_restarts_and_replacements_under_load_and_faults_lose_nothing() {
    check(&turnover(1, 6, 2)).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn m11_leaving_without_delivering_the_last_writes_is_caught() {
    let planted = |bug, seed| Plan { mutation: Some(bug), shape: Some(Shape::of(3, 1, false, seed)), ..turnover(seed, 0, 1) };
    isochrone_pins::assert_caught(&[(Mutation::RemoveAtOnce, 3)], 1..9, |bug, seed| {
        ViolationKind::LostWrite.is_among(&run_alone(planted(bug, seed)).violations)
    });
}

async fn order(s: &Scenario, daemon: usize, order: DepartureOrder) -> Result<DepartureProgress, OperatorRefusal> {
    let id = s.world.shape.nodes[daemon].node;
    s.at(daemon, async move |node, _| node.departure(id, order).await).await
}

#[test]
fn m11_the_only_voter_leaves_across_a_crash_and_the_council_survives() {
    play(&Plan { shape: Some(Shape::of(2, 1, false, 1)), ..scripted(None) }, async |s| {
        s.settle(2).await;
        pause(2_000).await;
        assert_eq!((s.put(0, "strong/k", "v").await, s.put(0, "data/k", "v").await), (201, 204));
        order(&s, 0, DepartureOrder::Begin).await.expect("it begins");
        s.restart(0, true).await;
        while s.world.order(0) != HostCommand::Stop {
            pause(100).await;
        }
        assert_eq!(s.fatal_error(0), None);
        s.kill(0);
        pause(4_000).await;
        let status = s.at(1, async |node, _| node.status()).await;
        assert_eq!((status.council.role.as_str(), status.members.len()), ("leader", 1));
        assert_eq!([s.value(1, "strong/k").await, s.value(1, "data/k").await], ["v"; 2]);
        assert_matches!(order(&s, 1, DepartureOrder::Begin).await, Err(OperatorRefusal::Conflict(_)), "the last member stays");
    });
}

#[test]
fn m11_a_cancelled_departure_moves_data_back_and_if_all_leave_at_once_one_stays_with_all_data() {
    let cluster_file = "[[namespace]]\nname = \"solo\"\nmode = \"eventual\"\nreplicas = 1\n";
    play(&Plan { cluster_file, ..scripted(None) }, async |s| {
        let holders =
            async || s.at(0, async |node, _| node.placement()["slots_by_node"].as_object().map_or(0, |shares| shares.len())).await;
        s.settle(3).await;
        pause(5_000).await;
        for key in 0..30 {
            assert_eq!(s.put(key % 3, &format!("solo/{key}"), "v").await, 204);
        }
        while !matches!(order(&s, 2, DepartureOrder::Begin).await, Ok(DepartureProgress::Moving { slots: 1.. })) {
            pause(20).await;
        }
        assert_eq!(order(&s, 2, DepartureOrder::Cancel).await.ok(), Some(DepartureProgress::Staying));
        for count in [2, 3] {
            while holders().await != count {
                pause(100).await;
            }
        }
        for daemon in 0..3 {
            order(&s, daemon, DepartureOrder::Begin).await.expect("it begins");
        }
        let staying = || Vec::from_iter((0..3).filter(|&daemon| s.world.order(daemon) == HostCommand::Serve));
        while staying().len() > 1 || order(&s, staying()[0], DepartureOrder::Look).await.ok() != Some(DepartureProgress::Staying) {
            pause(200).await;
        }
        for key in 0..30 {
            assert_eq!(s.value(staying()[0], &format!("solo/{key}")).await, "v");
        }
    });
}

/// Whether three daemons, one of which has the seal key, can reconnect after their first certificates have expired.
fn outlives_its_certificates(is_delegated: bool) -> bool {
    let (dir, seal) = (tempfile::tempdir().expect("a directory"), SealKey::generate_pem().expect("made"));
    std::fs::write(dir.path().join("seal1"), &seal).expect("written");
    play(&scripted(None), async move |s| {
        let path = |stem: &str, daemon: usize| dir.path().join(format!("{stem}{daemon}"));
        let options = |n| (n, RenewalOptions { file: path("renewed", n), seal_key: path("seal", n), check_every: Duration::from_secs(2) });
        lock(&s.world.renewals).extend((0..3).map(options));
        *lock(&s.world.certificate_expiry) = SETTLED;
        s.settle(3).await;
        if is_delegated {
            let seal = SealKey::from_pem(seal.as_bytes()).expect("reads");
            let issuer = SealedIssuer::create(&s.world.authority, &seal, EPOCH, LEAF_VALIDITY).expect("made");
            let order = RenewalOrder::Delegate(serde_json::to_vec(&issuer).expect("JSON").into());
            s.at(0, async |node, _| node.renewal(order).await).await.expect("it is stored");
        }
        after_settling(0).await;
        s.cut(2, true);
        pause(5_000).await;
        s.cut(2, false);
        if is_delegated {
            s.restart(0, true).await;
        }
        pause(6_000).await;
        (s.put(2, "strong/k", "v").await, s.put(0, "strong/k", "v").await) == (201, 204)
    })
}

#[test]
fn m10_a_cluster_outlives_its_certificates_only_where_the_operator_allows_it() {
    assert_eq!([true, false].map(outlives_its_certificates), [true, false]);
}
