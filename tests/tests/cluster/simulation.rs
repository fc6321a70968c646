//! The short form of the simulations in `tests/tests/simulation`.

use isochrone_simulator::seeds::EXACT;
use tests::run::Plan;
use tests::seeds::{TIME, check_all, run_alone};

#[test]
fn a_cluster_with_proxies_loses_nothing_under_faults() {
    check_all(&[1], Plan::with_proxies);
}

#[test]
fn redis_databases_converge_under_faults() {
    check_all(&[1], |seed, time| Plan::new(seed, time).for_redis());
}

/// The traces must match down to the packet if tokio's wake-ups are seeded (see [`EXACT`]). Otherwise the run only has to pass.
#[test]
fn the_same_seed_gives_the_same_trace() {
    let plan = Plan::new(40, TIME);
    let first = run_alone(plan.clone());
    assert_eq!(first.violations, []);
    if EXACT {
        let again = run_alone(plan);
        assert!(first == again, "{first}, then {again}");
    }
}

#[test]
fn applications_get_no_wrong_result_from_full_caches() {
    let (report, _) = isochrone_simulator::cache::simulated::run(1, None);
    assert!(report.wrong.is_empty(), "{report}");
}
