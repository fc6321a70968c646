//! Writes to a full cache.
//!
//! For the rate, nearly every key is new, so that each write evicts another. The daemon has its default memory. Without a disk,
//! it has enough memory for the whole cache, and Redis has no append-only file.
//!
//! For the disk traffic, the daemon's memory is the size of the cache, so that part of the values must go to disk. Keys are drawn from
//! twice as many as the budget has values, so that writes both replace and evict. The figure is that of the fourth turnover.

use std::time::{Duration, Instant};

use super::report::{Report, Target};
use super::{MIB, SteadyArgs, TURNOVERS, cache_with, isochrone_cache, noise, redis_cache};
use crate::Failure;
use crate::process::{disk_bytes, file_traffic};
use crate::redis_load::{Load, RANDOM, Server, compare};
use crate::resp::Sync;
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

pub(super) fn rate(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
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
        let loads =
            |pipeline, requests| servers.each_ref().map(|server| sets(server, RATE_VALUE_BYTES, 1000 * turnover, pipeline, requests));
        for load in loads(PIPELINE, TURNOVERS * turnover) {
            load.run(dir)?;
        }
        for (pipeline, requests) in [(1, turnover), (PIPELINE, 2 * turnover)] {
            let samples = compare(&loads(pipeline, requests), args.rounds, dir)?;
            let label = format!("SETs of 1 KB per second into a full cache of {} MiB{setting}, pipeline {pipeline}", args.budget_mib);
            report.add(label, samples.map(|sample| sample.per_second), Target::AtLeast(ratio_min * samples[1].per_second));
            report.add("the server's CPU time for each, in us", samples.map(|sample| sample.cpu_micros), Target::None);
        }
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
