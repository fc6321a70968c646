//! The `cargo sim` command: runs the simulator for one seed or a range of seeds.

use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use isochrone_simulator::seeds::{EXACT, number, on_new_thread, one_seed, runs_twice, seed_range, start_logging};
use tests::proxy::{self, Form};
use tests::run::{Outcome, Plan, again};
use tests::violation::ViolationKind;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Runs whole clusters with their proxies in virtual time under injected faults, then heals them and requires progress.

Usage: cargo sim [OPTIONS]

  --seed N          the seed to run [default: 1]
  --seeds A..B      the seeds from A to B, excluding B; every twentieth runs twice and must produce the same trace
  --minutes M       how long faults are injected, in virtual time [default: 0.25]
  --restarts N      instead of --minutes: restart N daemons in turn, in each seed
  --replacements N  instead of --minutes: replace N machines, in each seed
  --sparse          use a sparse mesh, with up to thirteen daemons
  --nine            use nine regions, and keep changing the placement policies
  --redis           send Redis commands instead of HTTP requests
  --leases          give the strong namespaces read leases, and run only their clients
  --trace           print every event; with RUST_LOG set, the daemons' logs go to standard error

  --soak            run the applications of `cargo sim-cache` on six real daemons instead; it takes --seed and --minutes

  --proxy           run the generated test of the caching proxy instead; it takes --seed, --seeds, --trace and these:
  --sockets         use the real binary and real sockets
  --resource N      send only the requests for this resource";

/// What to run.
#[derive(Clone, Copy)]
enum Workload {
    Cluster,
    Proxy(proxy::Plan),
    Soak,
}

/// Returns the seeds to run, and the plan and workload for each.
fn parse(mut words: impl Iterator<Item = String>) -> Result<(Range<u64>, Plan, Workload), String> {
    let mut workload = Workload::Cluster;
    let (mut is_proxy, mut proxy) = (false, proxy::Plan::new(1, Form::Simulated));
    let (mut seeds, mut plan) = (1..2, Plan::with_proxies(1, Duration::from_secs(15)));
    while let Some(word) = words.next() {
        let (flag, attached) = word.split_once('=').map_or((word.as_str(), None), |(flag, value)| (flag, Some(value.to_owned())));
        let value = || attached.or_else(|| words.next()).ok_or(format!("{flag} needs a value"));
        match flag {
            "--seed" => seeds = one_seed(&value()?)?,
            "--seeds" => seeds = seed_range(&value()?)?,
            "--minutes" => plan.time = Duration::try_from_secs_f64(number::<f64>(&value()?)? * 60.0).map_err(|error| error.to_string())?,
            "--restarts" => plan.turnover.get_or_insert_default().restarts = number(&value()?)?,
            "--replacements" => plan.turnover.get_or_insert_default().replacements = number(&value()?)?,
            "--sparse" => plan.has_sparse_mesh = true,
            "--nine" => plan.has_nine_regions = true,
            "--redis" => plan = plan.for_redis(),
            "--leases" => plan = plan.with_read_leases(),
            "--trace" => (plan.shown, proxy.is_traced) = (true, true),
            "--soak" => workload = Workload::Soak,
            "--proxy" => is_proxy = true,
            "--sockets" => proxy.form = Form::Sockets,
            "--resource" => proxy.only = Some(number(&value()?)?),
            _ => return Err(format!("unknown option {flag}")),
        }
    }
    if !is_proxy && (proxy.form == Form::Sockets || proxy.only.is_some()) {
        return Err("--sockets and --resource need --proxy".to_owned());
    }
    if is_proxy {
        workload = Workload::Proxy(proxy);
    }
    Ok((seeds, plan, workload))
}

fn main() -> ExitCode {
    if std::env::args().any(|word| word == "--help" || word == "-h") {
        println!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let Ok((seeds, plan, workload)) = parse(std::env::args().skip(1)).inspect_err(|why| eprintln!("error: {why}; see --help")) else {
        return ExitCode::from(2);
    };
    start_logging();
    if !EXACT {
        eprintln!("this build wakes tasks in random order; use `cargo sim` for deterministic runs");
    }
    let passes = |seed: u64| match workload {
        Workload::Cluster => run_seed(&Plan { seed, ..plan.clone() }, runs_twice(&seeds, seed)),
        Workload::Proxy(proxy) => run_proxy_seed(proxy::Plan { seed, ..proxy }),
        Workload::Soak => soak(seed, plan.time),
    };
    let failed = seeds.clone().filter(|&seed| !passes(seed)).count();
    if failed == 0 {
        return ExitCode::SUCCESS;
    }
    eprintln!("{failed} seeds failed");
    ExitCode::FAILURE
}

fn run_seed(plan: &Plan, runs_twice: bool) -> bool {
    let (seed, started) = (plan.seed, Instant::now());
    let mut outcome = run(plan);
    if runs_twice {
        check_repeat(plan, &mut outcome);
    }
    eprintln!("seed {seed}: {outcome} in {:.1} s", started.elapsed().as_secs_f64());
    for violation in &outcome.violations {
        eprintln!("    {violation}");
    }
    if !outcome.violations.is_empty() {
        eprintln!("  again: {}", again(plan));
    }
    outcome.violations.is_empty()
}

fn soak(seed: u64, time: Duration) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let report = runtime.block_on(tests::soak::run(time, seed));
    println!("{report}");
    report.wrong.is_empty()
}

fn run(plan: &Plan) -> Outcome {
    on_new_thread(|| tests::run::run(plan))
}

fn run_proxy_seed(plan: proxy::Plan) -> bool {
    let report = proxy::run(plan);
    eprintln!("{report}");
    report.violations.is_empty()
}

fn check_repeat(plan: &Plan, outcome: &mut Outcome) {
    let again = run(plan);
    if (again.trace, again.events) != (outcome.trace, outcome.events) {
        outcome.violations.push(ViolationKind::NotRepeatable.because(again));
    }
}
