//! Writes to a full cache.
//!
//! For the rate, nearly every key is new, so that each write evicts another. The daemon has its default memory. Without a disk,
//! it has enough memory for the whole cache, and Redis has no append-only file. `GET` and `INCR` then use a tenth as many keys as the
//! budget has values, so that they hit.
//!
//! For the disk traffic, the daemon's memory is the size of the cache, so that part of the values must go to disk. Keys are drawn from
//! twice as many as the budget has values, so that writes both replace and evict. The figure is that of the fourth turnover.

use std::path::Path;
use std::time::{Duration, Instant};

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::{MIB, SteadyArgs, TURNOVERS, cache_with, isochrone_cache, noise, redis_cache};
use crate::Failure;
use crate::process::{disk_bytes, file_traffic};
use crate::redis_load::{Load, RANDOM, Rounds, Server};
use crate::resp::Sync;
use crate::servers::sample::medians;
use crate::setup::Setup;

const DEFAULT_MEMORY_BYTES: u64 = 256 * MIB;
const RATE_VALUE_BYTES: u64 = 1000;
const KEY_BYTES: u64 = ("key:".len() + RANDOM.len()) as u64;
const PIPELINE: u64 = 16;
/// The write-ahead log, the tables' free pages and the other stores.
const FIXED_FILE_BYTES: u64 = 64 * MIB;
/// Longer than the interval of checkpoints.
const QUIET_PERIOD: Duration = Duration::from_secs(7);
/// More than an idle daemon writes in that period.
const QUIET_BYTES_MAX: u64 = 500_000;
const QUIET_TIMEOUT: Duration = Duration::from_secs(900);

fn sets(server: &Server, value_bytes: u64, range: u64, pipeline: u64, requests: u64) -> Load<'_> {
    Load { server, command: format!("SET key:{RANDOM} {}", noise(value_bytes)), range, pipeline, requests }
}

/// The rounds of one command on both servers.
pub(super) struct Rate {
    pub(super) label: String,
    pub(super) rounds: Rounds,
    /// The target for the daemon's rate divided by Redis'.
    ratio_min: Option<f64>,
}

pub(super) fn rate(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    for Rate { label, rounds, ratio_min } in rates(setup, args)? {
        let per_second = medians(rounds.rates());
        let target = ratio_min.map_or(Target::None, |ratio| Target::AtLeast(ratio * per_second[1]));
        report.add(format!("per second on a full cache of {} MiB: {label}", args.budget_mib), per_second, target);
        report.add("the server's CPU time for each, in us", medians(rounds.cpu_micros()), Target::None);
    }
    Ok(())
}

pub(super) fn rates(setup: &Setup, args: &SteadyArgs) -> Result<Vec<Rate>, Failure> {
    let mut rates = Vec::new();
    let budget = args.budget_mib * MIB;
    for has_disk in [true, false] {
        let scratch = setup.scratch()?;
        let dir = scratch.path();
        let servers = if has_disk {
            [isochrone_cache(setup, dir, budget, DEFAULT_MEMORY_BYTES)?, redis_cache(dir, Sync::EverySecond, budget)?]
        } else {
            let store = format!("evictable_bytes = \"{}MiB\"\nmemory_bytes = \"{}MiB\"", args.budget_mib, 3 * args.budget_mib);
            [Server::isochrone_with(setup, dir, &store, Some(&cache_with("disk = false")))?, redis_cache(dir, Sync::Never, budget)?]
        };
        let (setting, ratio_min) = if has_disk { ("", 1.0) } else { (" without a disk", 0.9) };
        let turnover = budget / RATE_VALUE_BYTES;
        for server in &servers {
            sets(server, RATE_VALUE_BYTES, 1000 * turnover, PIPELINE, TURNOVERS * turnover).run(dir)?;
        }
        let mut measure = |name: &str, arguments: &str, range, ratio_min| -> Result<(), Failure> {
            for (mode, pipeline, requests) in [("", 1, turnover), (", pipelined", PIPELINE, 2 * turnover)] {
                let load = |server| Load { server, command: format!("{name} {arguments}"), range, pipeline, requests };
                let rounds = Rounds::run(&servers.each_ref().map(load), args.rounds, dir)?;
                rates.push(Rate { label: format!("{name}{setting}{mode}"), rounds, ratio_min });
            }
            Ok(())
        };
        measure("SET", &format!("key:{RANDOM} {}", noise(RATE_VALUE_BYTES)), 1000 * turnover, Some(ratio_min))?;
        if has_disk {
            let hot_keys = turnover / 10;
            for server in &servers {
                store_hot_keys(server, hot_keys, dir)?;
            }
            measure("GET", &format!("key:{RANDOM}"), hot_keys, None)?;
            measure("INCR", &format!("counter:{RANDOM}"), hot_keys, None)?;
        }
    }
    Ok(rates)
}

/// Writes the first `count` keys, and checks that nearly all are cached. `redis-benchmark` would count a miss as a fast read.
fn store_hot_keys(server: &Server, count: u64, dir: &Path) -> Result<(), Failure> {
    sets(server, RATE_VALUE_BYTES, count, PIPELINE, 15 * count).run(dir)?;
    let names: Vec<String> = (0..count).map(|number| format!("key:{number:012}")).collect();
    let counts = Client::open(server.address, Database::Cache)?.query_all::<u64>(names.chunks(100).map(redis::Cmd::exists))?;
    let cached: u64 = counts.iter().sum();
    if cached < count * 99 / 100 {
        return Err(format!("only {cached} of the {count} keys to read are cached").into());
    }
    Ok(())
}

pub(super) fn disk(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let budget = args.budget_mib * MIB;
    for (value_bytes, amplification_max) in [(100, 4.0), (1000, 2.0), (20_000, 2.0)] {
        let scratch = setup.scratch()?;
        let dir = scratch.path();
        let turnover = budget / (KEY_BYTES + value_bytes);
        let measure = |server: Server| -> Result<[f64; 2], Failure> {
            sets(&server, value_bytes, 2 * turnover, PIPELINE, TURNOVERS * turnover).run(dir)?;
            let before = written_when_quiet(&server)?;
            sets(&server, value_bytes, 2 * turnover, PIPELINE, turnover).run(dir)?;
            let files = disk_bytes(&server.data)?;
            let written = written_when_quiet(&server)? - before;
            Ok([written as f64 / budget as f64, files.max(disk_bytes(&server.data)?) as f64 / MIB as f64])
        };
        let ours = measure(isochrone_cache(setup, dir, budget, budget)?)?;
        let theirs = measure(redis_cache(dir, Sync::EverySecond, budget)?)?;
        let label = format!("bytes written per byte stored, values of {value_bytes} bytes");
        report.add(label, [ours[0], theirs[0]], Target::AtMost(amplification_max));
        let files_max = (1.3 * budget as f64 + FIXED_FILE_BYTES as f64) / MIB as f64;
        report.add("the files then, in MiB", [ours[1], theirs[1]], Target::AtMost(files_max));
    }
    Ok(())
}

/// Waits until the server has finished its deferred writes, and returns the bytes that it has written since its start.
pub(super) fn written_when_quiet(server: &Server) -> Result<u64, Failure> {
    let deadline = Instant::now() + QUIET_TIMEOUT;
    let mut before = file_traffic(server.process.pid())?.written;
    while Instant::now() < deadline {
        std::thread::sleep(QUIET_PERIOD);
        let written = file_traffic(server.process.pid())?.written;
        if written - before < QUIET_BYTES_MAX {
            return Ok(written);
        }
        before = written;
    }
    Err(format!("the server is still writing {} s after its last command", QUIET_TIMEOUT.as_secs()).into())
}
