//! Seeded simulations of the caching proxy in virtual time. For a longer run, use `cargo sim-proxy --seeds 1000`.

mod regressions;
mod workload;

use std::ops::Range;
use std::thread;

use workload::{EXACT, Plan, again, run};

fn check(seed: u64) -> Result<(), String> {
    let plan = Plan::new(seed);
    let outcome = run(plan);
    if outcome.violations.is_empty() {
        return Ok(());
    }
    Err(format!("seed {seed}: {outcome}\n    {}\n  again: {}", outcome.violations.join("\n    "), again(plan)))
}

/// Runs many seeds on two threads. Each run is single-threaded.
fn check_all(seeds: &Range<u64>) {
    let half = |first: usize| seeds.clone().skip(first).step_by(2).filter_map(|seed| check(seed).err()).collect::<Vec<_>>();
    let failures = thread::scope(|scope| {
        let other = scope.spawn(|| half(1));
        [half(0), other.join().expect("a run does not panic")].concat()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn under_any_fault_clients_get_a_correct_response_or_an_error() {
    check_all(&isochrone_pins::seeds(20, 200));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1, 2, 3, 5, 6, 7, 9, 10] {
        let plan = Plan { clients: if EXACT { None } else { Some(1) }, ..Plan::new(seed) };
        assert!(plan.is_deterministic());
        assert_eq!(run(plan), run(plan));
    }
}
