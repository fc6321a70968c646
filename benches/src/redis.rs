//! `redis`: what one daemon's Redis listener costs beside one Valkey, where replication plays no part.
//!
//! `redis-benchmark` drives both over 50 connections, in alternating rounds. Memory per key is the growth of the resident memory (VmRSS)
//! of a new server. The daemon's budget is large enough for all keys.

use std::time::{Duration, Instant};

use crate::Failure;
use crate::flood::Request;
use crate::measurements::{ISOCHRONE, Measurements, Unit};
use crate::process::resident_bytes;
use crate::redis_client::{Client, Database};
use crate::redis_load::{Load, RANDOM, Server, fill};
use crate::servers::sample::{self, Figure, alternate};
use crate::setup::Setup;
use crate::valkey::{self, Sync, VALKEY};

const VALUE_BYTES: usize = 100;
/// The number of different keys in the test of durable writes.
const STRING_KEYS: u64 = 100_000;
const AMPLE_MEMORY: &str = "memory_bytes = \"4GiB\"";
const COLLECTION_MEMORY: &str = "memory_bytes = \"256MiB\"";
const SMALL_COLLECTION: u64 = 1000;
/// Lets both servers finish the work that earlier writes have left.
const DELETE_PAUSE: Duration = Duration::from_secs(1);

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct RedisArgs {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_value = "collections,memory,durable")]
    pub only: Vec<Part>,
    /// Rounds of each test.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Requests per round.
    #[arg(long, default_value_t = 40_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub requests: u64,
    /// Keys of each kind in the test of memory.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Members of the large collection.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(2000..=1_000_000))]
    pub members: u64,
}

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The cost of a command on a small collection and on a large one.
    Collections,
    /// Bytes per key.
    Memory,
    /// Concurrent writes to the `data` namespace, beside Valkey with `appendfsync always`.
    Durable,
}

/// Records the parts of `--only`.
pub(crate) fn record(setup: &Setup, args: &RedisArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    args.only.iter().try_for_each(|part| match part {
        Part::Collections => collections(setup, args, measurements),
        Part::Memory => memory(setup, args, measurements),
        Part::Durable => durable(setup, args, measurements),
    })
}

/// Both sorted sets are in one daemon. Every command names a member that exists, or a score within the set.
fn collections(setup: &Setup, args: &RedisArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for (name, database, sync) in [("durable", Database::Durable, Sync::Always), ("cached", Database::Cache, Sync::EverySecond)] {
        let scratch = setup.scratch()?;
        let daemon = Server::isochrone(setup, scratch.path(), COLLECTION_MEMORY)?;
        let peer = valkey::start(scratch.path(), sync, &[])?;
        let sides = [(&daemon, args.members), (&daemon, SMALL_COLLECTION), (&peer, args.members)];
        for (server, size) in sides {
            fill_board(&mut Client::open(server.address, database)?, size)?;
        }
        for (command, arguments) in [
            ("ZINCRBY", format!("1 {RANDOM}")),
            ("ZSCORE", RANDOM.to_owned()),
            ("ZREVRANK", RANDOM.to_owned()),
            ("ZRANGEBYSCORE", format!("{RANDOM} +inf LIMIT 0 10")),
            ("EXISTS", String::new()),
        ] {
            let round = |side: usize, _| {
                let (server, size) = sides[side];
                let command = format!("--dbnum {} {command} board:{size} {arguments}", database as u8);
                let sample = Load { command, range: size, pipeline: 1, requests: args.requests }.measure(server, scratch.path())?;
                Ok(sample.figure(Figure::Cpu))
            };
            let samples: [_; 3] = alternate(args.rounds, round)?;
            for (server, samples) in [ISOCHRONE, "1,000 members", VALKEY].into_iter().zip(samples) {
                measurements.add(&format!("{command}, {name}"), Unit::CpuMicros, server, samples);
            }
        }
        let delete = |side: usize, _| {
            let (server, size) = sides[side];
            time_delete(&mut Client::open(server.address, database)?, size)
        };
        let samples: [_; 3] = alternate(args.rounds, delete)?;
        for (server, samples) in [ISOCHRONE, "1,000 members", VALKEY].into_iter().zip(samples) {
            measurements.add(&format!("DEL, {name}"), Unit::Micros, server, samples);
        }
    }
    Ok(())
}

fn fill_board(client: &mut Client, size: u64) -> Result<(), Failure> {
    let members = Vec::from_iter((0..size).map(|number| (number, format!("{number:012}"))));
    members.chunks(1000).try_for_each(|members| client.query::<()>(&redis::Cmd::zadd_multiple(format!("board:{size}"), members)))
}

/// Returns the time until the reply in microseconds, and fills the set again.
fn time_delete(client: &mut Client, size: u64) -> Result<f64, Failure> {
    std::thread::sleep(DELETE_PAUSE);
    let began = Instant::now();
    let deleted: u64 = client.query(&redis::Cmd::del(format!("board:{size}")))?;
    let took = began.elapsed();
    if deleted != 1 {
        return Err(format!("the set of {size} members was missing").into());
    }
    fill_board(client, size)?;
    Ok(took.as_secs_f64() * 1e6)
}

fn memory(setup: &Setup, args: &RedisArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    let key = Request::with_placeholder("key:");
    let kinds =
        [("string of 100 bytes", Request::set("key:", &[b'v'; VALUE_BYTES])), ("counter", Request::resp(&[b"INCR", key.as_bytes()]))];
    for (name, request) in kinds {
        let samples = alternate(args.rounds, |side, _| bytes_per_key(setup, side, &request, args.keys))?;
        measurements.add_pair(name, Unit::Bytes, VALKEY, samples);
    }
    Ok(())
}

fn bytes_per_key(setup: &Setup, side: usize, request: &Request, keys: u64) -> Result<f64, Failure> {
    let scratch = setup.scratch()?;
    let server = match side {
        0 => Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?,
        _ => valkey::start(scratch.path(), Sync::Never, &[])?,
    };
    let empty = resident_bytes(server.process.pid())?;
    fill(server.address, request, keys)?;
    let loaded = resident_bytes(server.process.pid())?;
    match Client::open(server.address, Database::Cache)?.key_count()? {
        count if count == keys => Ok(loaded.saturating_sub(empty) as f64 / keys as f64),
        count => Err(format!("DBSIZE is {count} after {keys} writes").into()),
    }
}

fn durable(setup: &Setup, args: &RedisArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path(), AMPLE_MEMORY)?, valkey::start(scratch.path(), Sync::Always, &[])?];
    let set = format!("SET key:{RANDOM} {}", "v".repeat(VALUE_BYTES));
    for (label, line) in [("INCR of one key", "INCR counter"), ("SET of random keys", &set)] {
        let load = Load { command: format!("--dbnum 1 {line}"), range: STRING_KEYS, pipeline: 1, requests: args.requests };
        for server in &servers {
            load.run(server.address, scratch.path())?;
        }
        let [ours, theirs] = alternate(args.rounds, |side, _| load.measure(&servers[side], scratch.path()))?;
        sample::record(measurements, label, ISOCHRONE, &ours)?;
        sample::record(measurements, label, VALKEY, &theirs)?;
    }
    Ok(())
}
