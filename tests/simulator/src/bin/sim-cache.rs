//! The `cargo sim-cache` command: runs applications on full caches, for one seed or a range of seeds.

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use isochrone_simulator::cache::simulated;
use isochrone_simulator::seeds::{on_new_thread, one_seed, runs_twice, seed_range, start_logging};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Runs applications on six or eight daemons with full caches, in virtual time, through restarts, crashes and partitions.

Usage: cargo sim-cache [OPTIONS]

  --seed N          the seed to run [default: 1]
  --seeds A..B      the seeds from A to B, excluding B, on all cores; every twentieth runs twice and must produce the same trace

With RUST_LOG set, the daemons' logs go to standard error.";

fn parse(words: &[&str]) -> Result<Range<u64>, String> {
    match words {
        [] => Ok(1..2),
        ["--seed", seed] => one_seed(seed),
        ["--seeds", range] => seed_range(range),
        _ => Err(format!("expected --seed N or --seeds A..B, but got {}", words.join(" "))),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().flat_map(|argument| argument.split('=')).collect();
    if words.contains(&"--help") || words.contains(&"-h") {
        println!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let Ok(seeds) = parse(&words).inspect_err(|why| eprintln!("error: {why}; see --help")) else { return ExitCode::from(2) };
    start_logging();
    let failed = run_all(&seeds);
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("these seeds failed: {failed:?}");
    ExitCode::FAILURE
}

/// Returns the seeds that failed.
fn run_all(seeds: &Range<u64>) -> Vec<u64> {
    let next = AtomicU64::new(seeds.start);
    let work = || -> Vec<u64> {
        let mine = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| seeds.contains(seed));
        mine.filter(|&seed| !passes(seed, runs_twice(seeds, seed))).collect()
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let mut failed: Vec<u64> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("the simulator does not panic")).collect()
    });
    failed.sort_unstable();
    failed
}

fn passes(seed: u64, runs_twice: bool) -> bool {
    let started = Instant::now();
    let run = || on_new_thread(|| simulated::run(seed, None));
    let (report, trace) = run();
    eprintln!("seed {seed}: trace {trace:016x} in {:.1} s, {report}", started.elapsed().as_secs_f64());
    let repeats = !runs_twice || run().1 == trace;
    if !repeats {
        eprintln!("seed {seed}: its second run had another trace");
    }
    repeats && report.wrong.is_empty()
}
