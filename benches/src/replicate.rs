//! `replicate`: the rate at which large values reach distant regions.
//!
//! The first region takes a burst of writes as fast as it can. Each other region's time runs from the start of the burst until it has the
//! last key. Replication is in log order, so it then has all of them. The daemons and the emulated network share the machine's cores.

use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::cluster::{Cluster, Region};
use crate::flood::{self, Request, Work};
use crate::setup::Setup;
use crate::table::{Table, bytes, time};

const CONNECTIONS: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(20);
const LAST_KEY: &str = "bench/replicate/last";

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ReplicateArgs {
    /// The number of values.
    #[arg(long, default_value_t = 6000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub values: u64,
    /// The size of a value, in bytes.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub value_bytes: u32,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster cannot be started, a write fails, or replication takes over five minutes.
pub fn run(setup: &Setup, args: ReplicateArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    cluster.await_strong()?;
    let (source, others) = cluster.regions.split_first().ok_or("there is no region")?;
    let request = Request::put("/v1/kv/data/bench/replicate/", &vec![b'r'; args.value_bytes as usize]);
    let started = Instant::now();
    if let Some(failure) = flood::run(source.http, CONNECTIONS, &request, Work::Each { keys: args.values })?.last_failure {
        return Err(format!("a write failed: {failure}").into());
    }
    source.put(LAST_KEY, b"last")?;
    let mut times = vec![started.elapsed()];
    thread::scope(|scope| {
        let waiting = Vec::from_iter(others.iter().map(|region| scope.spawn(move || await_last_key(region, started))));
        waiting.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a thread panicked")?.map(|took| times.push(took)))
    })?;
    let title = format!("{} values of {} bytes, written in {}", args.values, args.value_bytes, source.name);
    let mut table = Table::new(title, &["region", "round trip", "has all after", "rate", "in a round trip"]);
    for (region, took) in cluster.regions.iter().zip(times) {
        let per_second = (args.values * u64::from(args.value_bytes)) as f64 / took.as_secs_f64();
        let trip = 2 * cluster.one_way(&source.name, &region.name);
        let in_trip = bytes((per_second * trip.as_secs_f64()) as u64);
        table.row([region.name.clone(), time(trip), time(took), format!("{:.1} MB/s", per_second / 1e6), in_trip]);
    }
    println!("{table}");
    Ok(())
}

fn await_last_key(region: &Region, started: Instant) -> Result<Duration, Failure> {
    while !region.serves_locally([LAST_KEY.to_owned()])? {
        if started.elapsed() > TIMEOUT {
            return Err(format!("{} does not have the last key after {} s", region.name, TIMEOUT.as_secs()).into());
        }
        thread::sleep(POLL);
    }
    Ok(started.elapsed())
}
