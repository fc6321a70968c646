//! Runs seeds of the simulator from a test.

use std::thread;
use std::time::Duration;

use crate::run::{Outcome, Plan, again, run};

/// How long faults are injected in each seed.
pub const TIME: Duration = Duration::from_secs(12);

/// Runs a plan on its own thread, which is named after the seed.
#[must_use]
pub fn run_alone(plan: Plan) -> Outcome {
    let name = format!("seed {}", plan.seed);
    let thread = thread::Builder::new().name(name).stack_size(8 << 20).spawn(move || run(&plan)).expect("a thread");
    thread.join().expect("the simulator does not panic")
}

/// Runs a plan.
///
/// # Errors
/// Its violations, and the command that replays it.
pub fn check(plan: &Plan) -> Result<(), String> {
    let outcome = run_alone(plan.clone());
    assert!(outcome.acknowledged > 0, "seed {}: {outcome:?}", plan.seed);
    assert!(!plan.has_proxies || outcome.purges_and_hits.0 > 0 && outcome.purges_and_hits.1 > 0, "seed {}: {outcome}", plan.seed);
    assert!(!plan.has_read_leases || outcome.leased_reads > 0, "seed {}: {outcome}", plan.seed);
    let violations: String = outcome.violations.iter().map(|violation| format!("\n    {violation}")).collect();
    if violations.is_empty() { Ok(()) } else { Err(format!("seed {}: {outcome}{violations}\n  again: {}", plan.seed, again(plan))) }
}

/// Runs the seeds, two at a time. Each run still gets its own thread.
pub fn check_all(seeds: &[u64], plan: fn(u64, Duration) -> Plan) {
    let half = |first: usize| seeds.iter().skip(first).step_by(2).filter_map(|&seed| check(&plan(seed, TIME)).err()).collect::<Vec<_>>();
    let failures = thread::scope(|scope| {
        let other = scope.spawn(|| half(1));
        [half(0), other.join().expect("no panic")].concat()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
