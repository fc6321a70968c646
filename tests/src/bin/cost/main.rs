//! The `cargo cost` command: what one strong, durable or evictable write costs a cluster of three daemons.
//!
//! It runs [a seeded simulation](workload) under valgrind, so other work on the machine does not change the figures.

mod valgrind;
mod workload;

use std::error::Error;
use std::process::{Command, ExitCode};

use workload::{NAMESPACES, WRITES};

type Failure = Box<dyn Error + Send + Sync>;

const HELP: &str = "\
Prints what one write costs three simulated daemons together. Needs valgrind.

Usage: cargo cost [--check | --record]

  --check   fail if a figure is more than 5 % above the recorded one or below half of it, or if the compiler is another one
  --record  record the figures";

const KINDS: [&str; NAMESPACES.len()] = ["strong", "durable", "evictable"];
const COLUMNS: [&str; 6] = ["instructions", "allocations", "bytes copied", "wake-ups", "packets", "syncs"];
const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/bin/cost/recorded.txt");
/// By how much a figure may exceed the recorded one: by a share, plus an amount that keeps a rounded zero from failing.
const TOLERANCE: (f64, f64) = (0.05, 0.002);

/// The cost of one write, in the order of [`COLUMNS`].
type Cost = [f64; COLUMNS.len()];

fn measure() -> Result<Vec<Cost>, Failure> {
    let (executed, copied) = std::thread::scope(|scope| {
        let copied = scope.spawn(valgrind::bytes_copied);
        (valgrind::executed(), copied.join())
    });
    let cost = |(of, copied): (valgrind::Executed, u64)| {
        [of.instructions, of.allocations, copied, of.task_polls, of.packets, of.syncs].map(|total| total as f64 / WRITES as f64)
    };
    Ok(executed?.into_iter().zip(copied.map_err(|_| "a thread panicked")??).map(cost).collect())
}

fn table(costs: &[Cost]) -> String {
    let mut text = COLUMNS.iter().fold(format!("{:10}", "write"), |line, column| format!("{line}{column:>14}"));
    for (kind, cost) in KINDS.iter().zip(costs) {
        text = format!("{text}\n{kind:10}");
        text.extend(cost.iter().map(|figure| format!("{figure:14.*}", if *figure < 100.0 { 3 } else { 0 })));
    }
    text
}

/// What the figures depend on. Libraries choose their code by the processor's features.
fn toolchain() -> Result<String, Failure> {
    let compiler = String::from_utf8(Command::new("rustc").arg("--version").output()?.stdout)?;
    let has_avx2 = std::fs::read_to_string("/proc/cpuinfo")?.split_whitespace().any(|flag| flag == "avx2");
    Ok(format!("{}{}", compiler.trim(), if has_avx2 { "" } else { " without avx2" }))
}

/// Describes each figure that exceeds the one in `recorded`, which is a [`table`], or is so low that the measurement may have failed.
fn regressions(costs: &[Cost], recorded: &str) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for (kind, cost) in KINDS.iter().zip(costs) {
        let row = recorded.lines().find_map(|line| line.strip_prefix(kind)).ok_or(format!("{RECORDED} has no row {kind}"))?;
        let known: Cost = row.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?[..].try_into()?;
        for ((column, now), known) in COLUMNS.iter().zip(cost).zip(known) {
            if *now > known * (1.0 + TOLERANCE.0) + TOLERANCE.1 {
                found.push(format!("{column} of a {kind} write rose from {known} to {now:.3}"));
            } else if *now < known / 2.0 {
                found.push(format!("{column} of a {kind} write fell from {known} to {now:.3}"));
            }
        }
    }
    Ok(found)
}

fn check(costs: &[Cost]) -> Result<(), Failure> {
    let (recorded, toolchain) = (std::fs::read_to_string(RECORDED)?, toolchain()?);
    if recorded.lines().next() != Some(&toolchain) {
        return Err(format!("nothing is recorded for {toolchain}. Run `cargo cost --record` on the commit before your change").into());
    }
    match regressions(costs, &recorded)?.join("; ") {
        found if found.is_empty() => Ok(()),
        found => Err(format!("{found}. Find out why, or run `cargo cost --record` as tests/README.md describes").into()),
    }
}

fn run(arguments: &[&str]) -> Result<(), Failure> {
    match arguments {
        [valgrind::INSIDE, kinds, instrument @ ..] => return workload::run(kinds.parse()?, !instrument.is_empty()),
        [] | ["--check" | "--record"] => {}
        _ => return Err(HELP.into()),
    }
    let costs = measure()?;
    println!("{}", table(&costs));
    match arguments {
        ["--check"] => check(&costs),
        ["--record"] => Ok(std::fs::write(RECORDED, format!("{}\n{}\n", toolchain()?, table(&costs)))?),
        _ => Ok(()),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&Vec::from_iter(arguments.iter().map(String::as_str))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rise_beyond_the_tolerance_fails_and_so_does_a_count_of_zero() {
        let mut costs = [[1000.0, 20.0, 500.0, 2.0, 0.5, 0.0]; 3];
        let recorded = table(&costs);
        (costs[0][0], costs[1][1], costs[2][2], costs[2][5]) = (1049.0, 21.5, 400.0, 0.001);
        assert_eq!(regressions(&costs, &recorded).expect("parses"), ["allocations of a durable write rose from 20 to 21.500"]);
        assert_eq!(regressions(&[[0.0; 6]; 3], &recorded).expect("parses").len(), 15);
        assert!(regressions(&costs, "strong 1 2").is_err());
    }
}
