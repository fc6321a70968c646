//! `redis`: the Redis listener of one daemon, with the `cache` namespace, beside a `redis-server` without persistence.
//!
//! `redis-benchmark` drives both over 50 connections, in alternating rounds, and each figure is the median of the rounds. Without
//! pipelining the generator can be the bottleneck, so the tables also give the CPU time of all of the server's threads per command.
//!
//! Memory per key is the growth of the resident memory (VmRSS) of a new server. The daemon's budget is large enough for all keys.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use crate::flood::Request;
use crate::memory::{NUMBER, load};
use crate::process::{self, Process, cpu_time};
use crate::resp::{Connection, Redis, Sync, command};
use crate::servers::sample::median;
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::table::{Table, verdict};
use crate::{Failure, debian};

const VALUE_BYTES: usize = 100;
const PIPELINE: u64 = 16;
/// A pipelined round has this many times the requests, so that it lasts long enough.
const PIPELINED_FACTOR: u64 = 8;
/// The number of different keys in the tests of strings.
const STRING_KEYS: u64 = 100_000;
const ROUND_TIMEOUT: Duration = Duration::from_secs(600);
/// `redis-benchmark` replaces this with a random number.
const RANDOM: &str = "__rand_int__";

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct RedisArgs {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_value = "strings,collections,memory,listing,durable")]
    pub only: Vec<Part>,
    /// Rounds of each test.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Requests per round without pipelining.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub requests: u64,
    /// Keys of each kind in the tests of memory and listings.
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
    /// The time to list and to count all keys.
    Listing,
    /// Concurrent writes to one key of the `data` namespace, beside Redis with `appendfsync always`.
    Durable,
}

struct Server {
    process: Process,
    address: SocketAddr,
}

impl Server {
    fn isochrone(setup: &Setup, dir: &Path) -> Result<Self, Failure> {
        let address = free_address();
        let tables = format!("\n[redis]\nlisten = \"{address}\"\nbuiltin_databases = true\n\n[store]\nmemory_bytes = \"4GiB\"\n");
        let process = DaemonSpec::with(setup, dir, &tables)?.start()?.daemon;
        let probe = || Connection::open(address)?.round_trip(&command(&[b"EXISTS", b"probe"]));
        (0..100).take_while(|_| probe().is_err()).for_each(|_| std::thread::sleep(Duration::from_millis(100)));
        probe()?;
        Ok(Self { process, address })
    }

    fn redis(dir: &Path, sync: Sync) -> Result<Self, Failure> {
        let Redis { process, address, .. } = Redis::start(dir, sync)?;
        Ok(Self { process, address })
    }
}

/// One invocation of `redis-benchmark`.
struct Load<'a> {
    server: &'a Server,
    /// It may start with further options.
    command: String,
    /// The number of values that [`RANDOM`] takes.
    range: u64,
    pipeline: u64,
    requests: u64,
}

#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    cpu_micros: f64,
}

impl Load<'_> {
    /// `redis-benchmark` fails at the first error reply.
    fn run(&self, dir: &Path) -> Result<Sample, Failure> {
        let mut generator = Command::new("redis-benchmark");
        generator.args(["--csv", "-c", "50", "-h", "127.0.0.1"]);
        for (flag, number) in [("-p", self.server.address.port().into()), ("-r", self.range), ("-P", self.pipeline), ("-n", self.requests)]
        {
            generator.arg(flag).arg(number.to_string());
        }
        let cpu_before = cpu_time(self.server.process.pid())?;
        let csv = process::output(generator.args(self.command.split(' ')), &dir.join("generator.log"), ROUND_TIMEOUT)?;
        let cpu = cpu_time(self.server.process.pid())?.saturating_sub(cpu_before);
        let per_second = rate_in(&csv).ok_or_else(|| format!("redis-benchmark printed no rate:\n{csv}"))?;
        Ok(Sample { per_second, cpu_micros: cpu.as_secs_f64() * 1e6 / self.requests as f64 })
    }
}

fn rate_in(csv: &str) -> Option<f64> {
    csv.lines().next_back()?.split("\",\"").nth(1)?.parse().ok()
}

/// Runs two loads in turn. The first round creates the keys, and does not count.
fn compare(loads: &[Load<'_>; 2], rounds: u32, dir: &Path) -> Result<[Sample; 2], Failure> {
    let samples = (0..=rounds).map(|_| Ok([loads[0].run(dir)?, loads[1].run(dir)?])).collect::<Result<Vec<_>, Failure>>()?;
    Ok([0, 1].map(|side| {
        let median_of = |figure: fn(Sample) -> f64| median(samples[1..].iter().map(|pair| figure(pair[side]))).unwrap_or_default();
        Sample { per_second: median_of(|sample| sample.per_second), cpu_micros: median_of(|sample| sample.cpu_micros) }
    }))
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
            Part::Listing => listing(setup, args.keys)?,
            Part::Durable => durable(setup, args)?,
        };
        println!("{table}");
    }
    Ok(())
}

fn strings(setup: &Setup, args: &RedisArgs) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path())?, Server::redis(scratch.path(), Sync::Never)?];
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
    let server = Server::isochrone(setup, scratch.path())?;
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
    let (key, value) = (format!("key:{NUMBER}"), "v".repeat(VALUE_BYTES));
    let kinds = [
        ("string of 100 bytes", format!("SET {key} {value}")),
        ("the same with a TTL", format!("SET {key} {value} EX 3600")),
        ("counter", format!("INCR {key}")),
        ("hash of 3 short fields", format!("HSET {key} user {NUMBER} created 1700000000000 language en")),
    ];
    for (name, line) in kinds {
        let (scratch, request) = (setup.scratch()?, Request::resp(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        let bytes_per_key = |server: Server| -> Result<f64, Failure> {
            let (empty, loaded) = load(server.address, &server.process, &request, keys)?;
            match Connection::open(server.address)?.round_trip(&command(&[b"DBSIZE"]))? {
                count if count == format!(":{keys}") => Ok(loaded.saturating_sub(empty) as f64 / keys as f64),
                count => Err(format!("DBSIZE is {count} after {keys} writes").into()),
            }
        };
        let (ours, theirs) =
            (bytes_per_key(Server::isochrone(setup, scratch.path())?)?, bytes_per_key(Server::redis(scratch.path(), Sync::Never)?)?);
        let ratio = format!("{:.2}", ours / theirs);
        table.row([name.to_owned(), format!("{ours:.0}"), format!("{theirs:.0}"), ratio, verdict(ours <= theirs).to_owned()]);
    }
    Ok(table)
}

fn listing(setup: &Setup, keys: u64) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let request = Request::resp(&[b"SET", format!("key:{NUMBER}").as_bytes(), b"value"]);
    let seconds = |server: Server| -> Result<[f64; 2], Failure> {
        load(server.address, &server.process, &request, keys)?;
        let timed = |argument| {
            let (mut client, started) = (Command::new("redis-cli"), Instant::now());
            client.args(["-p", &server.address.port().to_string(), argument]);
            process::output(&mut client, &scratch.path().join("client.log"), ROUND_TIMEOUT).map(|output| (output, started.elapsed()))
        };
        let ((listed, scan_time), (count, count_time)) = (timed("--scan")?, timed("DBSIZE")?);
        if (listed.lines().count() as u64) < keys || count.trim() != keys.to_string() {
            return Err(format!("SCAN returned {} of {keys} keys, and DBSIZE is {count}", listed.lines().count()).into());
        }
        Ok([scan_time, count_time].map(|time| time.as_secs_f64()))
    };
    let (ours, theirs) = (seconds(Server::isochrone(setup, scratch.path())?)?, seconds(Server::redis(scratch.path(), Sync::Never)?)?);
    let mut table = Table::new(format!("Seconds for {keys} keys that have just been written"), &["redis-cli", "Isochrone", "Redis"]);
    for (index, name) in ["--scan", "DBSIZE"].into_iter().enumerate() {
        table.row([name.to_owned(), format!("{:.1}", ours[index]), format!("{:.1}", theirs[index])]);
    }
    Ok(table)
}

fn durable(setup: &Setup, args: &RedisArgs) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path())?, Server::redis(scratch.path(), Sync::Always)?];
    let mut table = Table::new("Durable writes to one key per second".to_owned(), &["command", "Isochrone", "Redis", "ratio"]);
    for (name, command) in [("INCR", "INCR counter".to_owned()), ("HSET, up to 10,000 fields", format!("HSET hash {RANDOM} {RANDOM}"))] {
        let load =
            |server| Load { server, command: format!("--dbnum 1 {command}"), range: 10_000, pipeline: 1, requests: args.requests / 5 };
        let [ours, theirs] = compare(&servers.each_ref().map(load), args.rounds, scratch.path())?.map(|sample| sample.per_second);
        table.row([name.to_owned(), format!("{ours:.0}"), format!("{theirs:.0}"), format!("{:.2}", ours / theirs)]);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_the_second_column_of_the_last_line() {
        let header = "\"test\",\"rps\",\"avg_latency_ms\"\n";
        assert_eq!(rate_in(&format!("{header}\"GET key\",\"81300.81\",\"0.3\"\n")), Some(81300.81));
        assert_eq!(rate_in(header), None);
    }
}
