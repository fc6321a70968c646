//! `redis`: the Redis listener of one daemon, with the `cache` namespace, beside a `redis-server` without persistence.
//!
//! `redis-benchmark` drives both over 50 connections, in alternating rounds, and each figure is the median of the rounds. Without
//! pipelining the generator can be the bottleneck, so the tables also give the CPU time of all of the server's threads per command.
//!
//! Memory per key is the growth of the resident memory (VmRSS) of a new server. The daemon's budget is large enough for all keys.

use crate::flood::Request;
use crate::measurements::{Measurements, Unit};
use crate::memory::{NUMBER, load};
use crate::redis_load::{Load, RANDOM, Rounds, Server, compare};
use crate::resp::{Connection, Sync, command};
use crate::servers::sample::{alternate, medians};
use crate::setup::Setup;
use crate::table::{Table, verdict};
use crate::{Failure, debian};

const VALUE_BYTES: usize = 100;
const PIPELINE: u64 = 16;
/// A pipelined round has this many times the requests, so that it lasts long enough.
const PIPELINED_FACTOR: u64 = 8;
/// The number of different keys in the tests of strings.
const STRING_KEYS: u64 = 100_000;
const AMPLE_MEMORY: &str = "memory_bytes = \"4GiB\"";

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct RedisArgs {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_value = "strings,collections,memory,durable")]
    pub only: Vec<Part>,
    /// Rounds of each test.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Requests per round without pipelining.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub requests: u64,
    /// Keys of each kind in the test of memory.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
}

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The rates of GET, SET and INCR.
    Strings,
    /// The cost of a write to a large collection and to a small one.
    Collections,
    /// Bytes per key.
    Memory,
    /// Concurrent writes to the `data` namespace, beside Redis with `appendfsync always`.
    Durable,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When a server cannot be started, or a command fails.
pub fn run(setup: &Setup, args: &RedisArgs) -> Result<(), Failure> {
    let version = debian::ensure("redis-server", || debian::version("redis-server", "--version"))?;
    println!("Compared with Redis {version}.\n");
    for part in &args.only {
        let table = match part {
            Part::Strings => strings(setup, args)?,
            Part::Collections => collections(setup, args)?,
            Part::Memory => memory(setup, args.keys)?,
            Part::Durable => durable(setup, args)?,
        };
        println!("{table}");
    }
    Ok(())
}

/// Records the parts of `--only` for the report.
pub(crate) fn record(setup: &Setup, args: &RedisArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for part in &args.only {
        match part {
            Part::Memory => {
                // Each sample loads a new server, so the report has no time for all kinds.
                let [string, _, counter, _] = kinds_of_keys();
                for (name, line) in [string, counter] {
                    measurements.add_pair(name, Unit::Bytes, "Redis", bytes_per_key(setup, &line, args.keys, args.rounds)?);
                }
            }
            Part::Durable => {
                for (name, rounds) in durable_rounds(setup, args)? {
                    measurements.add_pair(name, Unit::PerSecond, "Redis", rounds.rates());
                }
            }
            _ => return Err(format!("the report has no figures for {part:?}").into()),
        }
    }
    Ok(())
}

fn strings(setup: &Setup, args: &RedisArgs) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?, Server::redis(scratch.path(), Sync::Never, &[])?];
    let columns = ["command", "pipeline", "Isochrone", "Redis", "ratio", "target", "met", "CPU per command", "Redis' CPU"];
    let mut table = Table::new(format!("Commands per second, {STRING_KEYS} keys, values of {VALUE_BYTES} bytes"), &columns);
    let set = format!("key:{RANDOM} {}", "v".repeat(VALUE_BYTES));
    let tests = [("SET", set, [0.9, 0.6]), ("GET", format!("key:{RANDOM}"), [1.0, 0.9]), ("INCR", format!("counter:{RANDOM}"), [0.9, 0.6])];
    for (name, arguments, [target, pipelined_target]) in tests {
        for (pipeline, requests, target) in [(1, args.requests, target), (PIPELINE, args.requests * PIPELINED_FACTOR, pipelined_target)] {
            let load = |server| Load { server, command: format!("{name} {arguments}"), range: STRING_KEYS, pipeline, requests };
            let [ours, theirs] = compare(&servers.each_ref().map(load), args.rounds, scratch.path())?;
            let ratio = ours.per_second / theirs.per_second;
            table.row([
                name.to_owned(),
                pipeline.to_string(),
                format!("{:.0}", ours.per_second),
                format!("{:.0}", theirs.per_second),
                format!("{ratio:.2}"),
                format!("{target:.1}"),
                verdict(ratio >= target).to_owned(),
                format!("{:.2} us", ours.cpu_micros),
                format!("{:.2} us", theirs.cpu_micros),
            ]);
        }
    }
    Ok(table)
}

fn collections(setup: &Setup, args: &RedisArgs) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let server = Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?;
    let columns = ["command", "rate at 100", "rate at 10,000", "CPU at 100", "CPU at 10,000", "ratio of CPU", "at most 2"];
    let mut table = Table::new(format!("Writes to one collection by its size, {PIPELINE} pipelined"), &columns);
    for (name, random_arguments) in [("HSET", 2), ("SADD", 1), ("ZADD", 2)] {
        let command = |range| format!("{name} {name}:{range}{}", format!(" {RANDOM}").repeat(random_arguments));
        let load = |range| Load { server: &server, command: command(range), range, pipeline: PIPELINE, requests: args.requests };
        let [small, large] = compare(&[100, 10_000].map(load), args.rounds, scratch.path())?;
        let ratio = large.cpu_micros / small.cpu_micros;
        table.row([
            name.to_owned(),
            format!("{:.0}", small.per_second),
            format!("{:.0}", large.per_second),
            format!("{:.2} us", small.cpu_micros),
            format!("{:.2} us", large.cpu_micros),
            format!("{ratio:.2}"),
            verdict(ratio <= 2.0).to_owned(),
        ]);
    }
    Ok(table)
}

fn memory(setup: &Setup, keys: u64) -> Result<Table, Failure> {
    let mut table = Table::new(format!("Bytes per key, {keys} keys of 14 bytes"), &["value", "Isochrone", "Redis", "ratio", "at most 1"]);
    for (name, line) in kinds_of_keys() {
        let [ours, theirs] = medians(bytes_per_key(setup, &line, keys, 1)?);
        let ratio = format!("{:.2}", ours / theirs);
        table.row([name.to_owned(), format!("{ours:.0}"), format!("{theirs:.0}"), ratio, verdict(ours <= theirs).to_owned()]);
    }
    Ok(table)
}

/// The name of each kind, and the command that creates one.
fn kinds_of_keys() -> [(&'static str, String); 4] {
    let key = format!("key:{NUMBER}");
    let value = "v".repeat(VALUE_BYTES);
    [
        ("string of 100 bytes", format!("SET {key} {value}")),
        ("the same with a TTL", format!("SET {key} {value} EX 3600")),
        ("counter", format!("INCR {key}")),
        ("hash of 3 short fields", format!("HSET {key} user {NUMBER} created 1700000000000 language en")),
    ]
}

fn bytes_per_key(setup: &Setup, line: &str, keys: u64, rounds: u32) -> Result<[Vec<f64>; 2], Failure> {
    let request = Request::resp(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    alternate(rounds, |side, _| {
        let scratch = setup.scratch()?;
        let server = match side {
            0 => Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?,
            _ => Server::redis(scratch.path(), Sync::Never, &[])?,
        };
        let (empty, loaded) = load(server.address, &server.process, &request, keys)?;
        match Connection::open(server.address)?.round_trip(&command(&[b"DBSIZE"]))? {
            count if count == format!(":{keys}") => Ok(loaded.saturating_sub(empty) as f64 / keys as f64),
            count => Err(format!("DBSIZE is {count} after {keys} writes").into()),
        }
    })
}

fn durable(setup: &Setup, args: &RedisArgs) -> Result<Table, Failure> {
    let mut table = Table::new("Durable writes per second", &["command", "Isochrone", "Redis", "ratio"]);
    for (name, rounds) in durable_rounds(setup, args)? {
        let [ours, theirs] = medians(rounds.rates());
        table.row([name.to_owned(), format!("{ours:.0}"), format!("{theirs:.0}"), format!("{:.2}", ours / theirs)]);
    }
    Ok(table)
}

fn durable_rounds(setup: &Setup, args: &RedisArgs) -> Result<[(&'static str, Rounds); 2], Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?, Server::redis(scratch.path(), Sync::Always, &[])?];
    let run = |line: &str| {
        let load =
            |server| Load { server, command: format!("--dbnum 1 {line}"), range: STRING_KEYS, pipeline: 1, requests: args.requests / 5 };
        Rounds::run(&servers.each_ref().map(load), args.rounds, scratch.path())
    };
    let set = format!("SET key:{RANDOM} {}", "v".repeat(VALUE_BYTES));
    Ok([("INCR of one key", run("INCR counter")?), ("SET of random keys", run(&set)?)])
}
