//! Whole clusters in virtual time, each from one seed. Run them with `.ci/long simulations`.

mod abandoned_locks;
mod accidents;
mod bundles;
mod cache_engine;
mod changing_replicas;
mod collection_model;
mod contention;
mod evictions;
mod fences;
mod fill_guard;
mod fills;
mod former_members;
mod full_caches;
mod homes;
mod invalidations;
mod large_collections;
mod leftovers;
mod lifecycle;
mod membership;
mod namespaces;
mod new_cluster;
mod nine_regions;
mod planned_stops;
mod policies;
mod proxies;
mod read_leases;
mod redis_contention;
mod redis_messages;
mod redis_pops;
mod redis_scenarios;
mod redis_workload;
mod remote_keys;
mod residency;
mod sparse_mesh;
mod strong_policies;
mod strong_watch;
mod traffic;
mod write_leases;

use std::time::Duration;

use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::clients::script::{ScriptOp, ScriptedRequest};
use tests::faults::{Fault, Planned};
use tests::model::typed::CrdtOp;
use tests::run::Plan;
use tests::scenario::{pause, play};
use tests::seeds::{TIME, check, check_all, run_alone};
use tests::shared::lock;
use tests::violation::{RunViolation, ViolationKind};

/// The plan for a script on three regions, with an optional planted bug.
fn scripted(mutation: Option<Mutation>) -> Plan {
    Plan { mutation, ..Plan::new(1, Duration::from_secs(120)) }
}

#[test]
fn nothing_acknowledged_is_lost_and_every_replica_agrees_after_healing() {
    check_all(&(1..9).collect::<Vec<_>>(), Plan::with_proxies);
}

/// Regression seeds, without proxies, as they were found.
/// 542: a strong slot never finished its move after a sealed replica lost its disk. 1018 and 534: a session was served
/// from a non-replica's record. 602: a region considered a member dead forever after the gateway that had reported it died. 603: a watcher
/// got a removal older than the delete that it already had. 2003: clock offsets from before a partition were taken to confirm a clock jump.
#[test]
fn regression_seeds_pass() {
    check_all(&[542, 534, 603, 602, 1018, 2003], Plan::new);
}

fn at(millis: u64, lasts_millis: u64, fault: Fault) -> Planned {
    Planned { at: Duration::from_millis(millis), lasts: Duration::from_millis(lasts_millis), fault }
}

/// Disables anti-entropy, which would repair the damage from a planted bug and so hide it.
fn without_repair(options: &mut NodeOptions) {
    options.repair.interval = (Duration::MAX, Duration::MAX);
}

/// The violations of three daemons under these faults.
fn violations(seed: u64, mutation: Option<Mutation>, faults: &[Planned]) -> Vec<RunViolation> {
    let (shape, faults) = (Some(Shape::of(3, 1, false, seed)), Some(faults.to_vec()));
    run_alone(Plan { shape, faults, mutation, tune: Some(without_repair), ..Plan::new(seed, TIME) }).violations
}

/// Asserts that the seed reports the planted bug as one of `kinds`, and that the same seed passes without the bug.
#[track_caller]
fn assert_caught(mutation: Mutation, seed: u64, faults: &[Planned], kinds: &[ViolationKind]) {
    isochrone_pins::assert_caught(&[(mutation, seed)], 1..12, |bug, seed| {
        let found = violations(seed, Some(bug), faults);
        kinds.iter().any(|kind| kind.is_among(&found))
    });
    assert_eq!(violations(seed, None, faults), []);
}

#[test]
fn t3a_reading_accounts_one_by_one_is_caught() {
    const SEED: u64 = 3;
    let outcome = |mutation, seed| {
        let shape = Some(Shape::of(3, 1, false, seed));
        let plan = Plan { shape, faults: Some(Vec::new()), only_strong: true, mutation, ..Plan::new(seed, TIME * 4) };
        run_alone(plan).violations
    };
    let is_caught = |bug, seed| ViolationKind::BankSum.is_among(&outcome(Some(bug), seed));
    isochrone_pins::assert_caught(&[(Mutation::SplitSnapshots, SEED)], 1..12, is_caught);
    assert_eq!(outcome(None, SEED), []);
}

/// A partitioned daemon loses power right after it has acknowledged each write. A random crash rarely comes before the next sync.
#[test]
fn e5_acknowledging_before_the_sync_is_caught() {
    let lost = |mutation| {
        play(&scripted(mutation), async |s| {
            let mut lost = 0;
            s.settle(3).await;
            for round in 0..5 {
                let key = format!("data/{round}");
                s.cut(2, true);
                assert!(s.put(2, &key, "kept").await < 300);
                s.restart(2, true).await;
                s.cut(2, false);
                s.settle(3).await;
                lost += usize::from(s.value(2, &key).await != "kept");
            }
            lost
        })
    };
    assert_eq!(lost(None), 0);
    assert!(lost(Some(Mutation::AcknowledgeUnsynced)) > 0);
}

#[test]
fn e5_trimming_the_log_before_every_replica_has_it_is_caught() {
    let faults = [at(1_000, 9_000, Fault::CutRegion { of: 2 })];
    assert_caught(Mutation::TrimUndelivered, 4, &faults, &[ViolationKind::Divergence, ViolationKind::StaleRead, ViolationKind::TypedState]);
}

#[test]
fn e5_not_sending_again_after_a_reconnection_is_caught() {
    let faults = [at(2_000, 6_000, Fault::CutRegion { of: 1 })];
    assert_caught(
        Mutation::SkipUnacknowledged,
        4,
        &faults,
        &[ViolationKind::Divergence, ViolationKind::StaleRead, ViolationKind::TypedState],
    );
}

#[test]
fn e7_collecting_a_tombstone_before_it_is_stable_is_caught() {
    let faults = [at(500, 5_000, Fault::CutRegion { of: 2 }), at(6_500, 4_000, Fault::CutRegion { of: 1 })];
    assert_caught(
        Mutation::ForgetUnstable,
        4,
        &faults,
        &[ViolationKind::Divergence, ViolationKind::Resurrection, ViolationKind::StaleRead],
    );
}

#[test]
fn e4_a_clock_an_hour_ahead_for_some_seconds_causes_no_violation() {
    let hour = 3_600_000;
    let faults = [at(3_000, 4_000, Fault::ClockStep { node: 2, millis: hour })];
    let plan = Plan { shape: Some(Shape::of(3, 1, false, 5)), faults: Some(faults.to_vec()), ..Plan::new(5, TIME) };
    assert_eq!(run_alone(plan).violations, []);
}

fn scripted_request(millis: u64, daemon: usize, quorum: bool, op: ScriptOp) -> ScriptedRequest {
    ScriptedRequest { at: Duration::from_millis(millis), daemon, ns: "data", key: "k", quorum, op }
}

fn update(add: &[&str], remove: &[&str]) -> ScriptOp {
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    ScriptOp::Change(CrdtOp::Update { add: names(add), remove: names(remove) }, None)
}

/// Runs these requests and faults on three daemons. Returns the first violation with the bug, and asserts that there is none without it.
fn first_violation(mutation: Mutation, faults: &[Planned], lines: &[ScriptedRequest], tune: fn(&mut NodeOptions)) -> Option<ViolationKind> {
    let violations = |mutation| {
        let plan = Plan::new(1, TIME);
        let shape = Some(Shape::of(3, 1, false, 1));
        let plan = Plan { shape, faults: Some(faults.to_vec()), lines: Some(lines.to_vec()), tune: Some(tune), mutation, ..plan };
        run_alone(plan).violations
    };
    assert_eq!(violations(None), []);
    violations(Some(mutation)).first().map(|violation| violation.kind)
}

/// A read repair is delayed in the network until a later delete has reached all replicas and its tombstone is collected.
///
/// Daemons 0 and 2 hold a value that 1 has not received yet. A quorum read at 0 notices that and sends the value to 1. That packet is
/// larger than 600 bytes and is dropped repeatedly, while the smaller watermark messages get through.
#[test]
fn e7_a_read_repair_that_arrives_after_the_tombstone_was_collected_is_caught() {
    let tune = |options: &mut NodeOptions| {
        without_repair(options);
        options.read_deadline = Duration::from_secs(10);
        options.sweep = (Duration::from_millis(100), 4_096);
        // With a small skew, the delete is settled (R2) before the receiver stops waiting for the repair.
        options.clock.ahead_ms_max = 100;
    };
    let is_resurrected = |mutation| {
        play(&Plan { shape: Some(Shape::of(3, 1, false, 1)), tune: Some(tune), ..scripted(mutation) }, async |s| {
            lock(&s.world.clocks).fill(isochrone_simulator::clocks::Clock::default());
            s.settle(3).await;
            // Daemon 0 hears from 1 first.
            s.set_delay([0, 1], Duration::from_millis(10));
            pause(2_000).await;
            lock(&s.world.net).cut(2, 1, true);
            assert!(s.put(2, "data/k", &"v".repeat(700)).await < 300);
            pause(250).await;
            lock(&s.world.net).limit(0, 1, 600);
            assert_eq!(s.request(0, http::Method::GET, "/v1/kv/data/k", &[("isochrone-consistency", "quorum")], "").await.status, 200);
            lock(&s.world.net).cut(2, 1, false);
            assert!(s.request(2, http::Method::DELETE, "/v1/kv/data/k", &[], "").await.status.is_success());
            for records in [1, 0] {
                while s.at(1, async |node, _| node.store().stats().keys).await != records {
                    pause(20).await;
                }
            }
            lock(&s.world.net).heal();
            pause(3_000).await;
            s.value(1, "data/k").await != "404"
        })
    };
    assert_eq!([None, Some(Mutation::AcceptStaleRepair)].map(is_resurrected), [false, true]);
}

/// One add is sent to two daemons that are partitioned from each other.
#[test]
fn e1_counting_a_retry_in_another_region_twice_is_caught() {
    let faults = [at(500, 3_000, Fault::CutRegion { of: 2 })];
    let add = || ScriptOp::Change(CrdtOp::Add(5), Some("one"));
    let lines = [scripted_request(1_000, 0, false, add()), scripted_request(1_500, 2, false, add())];
    assert_eq!(first_violation(Mutation::CountRepeats, &faults, &lines, without_repair), Some(ViolationKind::TypedState));
}

/// Daemon 1 receives a remove from 0 before it receives the removed add from 2.
#[test]
fn e2_a_remove_that_comes_before_its_add_and_is_not_followed_up_is_caught() {
    let faults = [at(500, 4_000, Fault::CutOneWay { from: 2, to: 1 })];
    let lines = [scripted_request(1_000, 2, false, update(&["a", "b"], &[])), scripted_request(2_000, 0, false, update(&["c"], &["a"]))];
    assert_eq!(first_violation(Mutation::IgnoreGaps, &faults, &lines, without_repair), Some(ViolationKind::Divergence));
}

/// A daemon loses power just after it has replicated an unsynced add, and makes a different add after its restart. Only daemon 1 has the
/// first, and the recovery cannot fetch it from there in time.
#[test]
fn e3_reusing_dots_that_peers_may_have_seen_is_caught() {
    let faults = [
        at(1_900, 400, Fault::CutOneWay { from: 0, to: 2 }),
        at(1_900, 400, Fault::SlowDisk { node: 0, millis: 1_000 }),
        at(2_030, 400, Fault::Crash { node: 0, after_writes: 0 }),
        at(2_030, 5_000, Fault::CutOneWay { from: 1, to: 0 }),
    ];
    let add = |millis, member| ScriptedRequest { ns: "cache", ..scripted_request(millis, 0, false, update(&[member], &[])) };
    let lines = [add(100, "synced"), add(2_000, "lost"), add(6_000, "kept")];
    assert_eq!(first_violation(Mutation::ReuseLife, &faults, &lines, without_repair), Some(ViolationKind::Divergence));
}

#[test]
fn e9_a_replica_that_serves_a_session_without_waiting_is_caught() {
    assert_caught(Mutation::NoSessionWait, 6, &[], &[ViolationKind::StaleRead, ViolationKind::TypedState]);
}
