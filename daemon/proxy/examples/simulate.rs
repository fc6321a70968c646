//! Runs the caching proxy in virtual time, each run from one seed: `cargo sim-proxy --seeds 1000 --first 1`.
//!
//! That is `cargo run -p isochrone-proxy --release --example simulate --`, with tokio built so that a seed always gives the same run.
//!
//! `--seconds N` sets how long faults are injected, in virtual time; `--trace` prints every event.

#[path = "../tests/rig/mod.rs"]
mod rig;
#[path = "../tests/proxy/simulation/workload/mod.rs"]
mod workload;

use std::process::ExitCode;
use std::time::Duration;

use workload::{EXACT, Plan, run};

/// One in this many seeds runs twice, to check that it is deterministic.
const TWICE: u64 = 50;

const USAGE: &str = "simulate [--seeds N] [--first S] [--seconds N] [--trace]";

/// Which seeds, and how each of them runs.
struct Arguments {
    seeds: u64,
    plan: Plan,
}

fn arguments() -> Option<Arguments> {
    let mut found = Arguments { seeds: 1, plan: Plan::new(1) };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        if word == "--trace" {
            found.plan.is_shown = true;
            continue;
        }
        let number = words.next()?.parse().ok()?;
        match &*word {
            "--seeds" => found.seeds = number,
            "--first" => found.plan.seed = number,
            "--seconds" => found.plan.time = Duration::from_secs(number),
            _ => return None,
        }
    }
    Some(found)
}

fn main() -> ExitCode {
    let Some(Arguments { seeds, plan }) = arguments() else {
        eprintln!("{USAGE}");
        return ExitCode::FAILURE;
    };
    let mut failed = 0;
    for seed in plan.seed..plan.seed + seeds {
        let plan = Plan { seed, ..plan };
        let mut outcome = run(plan);
        if EXACT && seeds > 1 && seed % TWICE == 1 && plan.is_deterministic() && run(plan) != outcome {
            outcome.violations.push("a second run differs".to_owned());
        }
        if !outcome.violations.is_empty() || seeds == 1 {
            println!("seed {seed}: {outcome}\n    {}\n  again: {}", outcome.violations.join("\n    "), workload::again(plan));
        }
        failed += u64::from(!outcome.violations.is_empty());
    }
    println!("{failed} of {seeds} seeds failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
