//! The seeded Redis workload, and the planted bugs that it must catch. The long form is `cargo sim --redis`.

use std::time::Duration;

use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use tests::faults::{Fault, Planned};
use tests::run::Plan;
use tests::violation::ViolationKind;

use crate::{at, check, check_all, run_alone};

/// How long the clients of a directed run send commands.
const SHORT: Duration = Duration::from_secs(4);

fn plan(shape: Shape, faults: &[Planned]) -> Plan {
    Plan { shape: Some(shape), faults: Some(faults.to_vec()), ..Plan::new(1, SHORT).for_redis() }
}

/// Four daemons, of which one is partitioned and then loses power while its disk is slow.
fn crash_plan() -> Plan {
    let faults = [
        at(1_500, 1_500, Fault::CutRegion { of: 1 }),
        at(1_500, 1_500, Fault::SlowDisk { node: 1, millis: 1_000 }),
        at(3_000, 300, Fault::Crash { node: 1, after_writes: 0 }),
    ];
    plan(Shape::of(4, 1, false, 1), &faults)
}

/// Asserts that [`crash_plan`], which passes without the planted bug, reports it as `kind`.
#[track_caller]
fn assert_caught(mutation: Mutation, kind: ViolationKind) {
    let found = run_alone(Plan { mutation: Some(mutation), ..crash_plan() }).violations;
    assert!(kind.is_among(&found), "{found:?}");
}

#[test]
fn redis_databases_converge_count_each_increment_once_and_are_linearizable_under_all_faults() {
    check_all(&[1, 2], |seed, time| Plan::new(seed, time).for_redis());
}

/// Without a crash, the write-back database gets the same checks as the durable ones.
#[test]
fn the_write_back_database_loses_nothing_in_partitions() {
    let faults = [
        at(500, 2_000, Fault::CutRegion { of: 2 }),
        at(1_500, 1_500, Fault::CutOneWay { from: 0, to: 1 }),
        at(2_500, 1_500, Fault::Lose { from: 3, to: 1, ppm: 200_000 }),
    ];
    assert_eq!(check(&plan(Shape::of(4, 1, false, 1), &faults)), Ok(()));
}

#[test]
fn e5_redis_writes_survive_a_power_loss_in_a_partition() {
    assert_eq!(check(&crash_plan()), Ok(()));
}

#[test]
fn r4_resending_a_forwarded_write_is_caught() {
    assert_caught(Mutation::ResendForwarded, ViolationKind::TypedState);
}

#[test]
fn r6_committing_a_strong_key_without_a_condition_is_caught() {
    assert_caught(Mutation::CommitWithoutCondition, ViolationKind::NotLinearizable);
}
