//! `memory`: memory and disk usage per key, compared with a Redis that holds the same data.
//!
//! Each kind of key is loaded into a new `isochrone serve`, and then into a new `redis-server` (append-only file, synced once per second).
//! Memory per key is the process's resident memory (VmRSS), minus its value when empty, divided by the number of keys. It is measured after
//! loading, and again after a clean restart.
//!
//! This is not the memory that each one requires. Isochrone keeps its data on disk and caches it within `store.memory_bytes`, while Redis
//! keeps everything in memory. Disk usage is the size of the files after the stop.

use std::net::SocketAddr;
use std::path::Path;

use crate::Failure;
use crate::flood::{self, Request, Work};
use crate::process::{Process, disk_bytes, resident_bytes};
use crate::resp::{Redis, Sync};
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::table::{Table, bytes};

const CONNECTIONS: u32 = 64;
const VALUE_BYTES: usize = 100;
/// The number of members per set. Each has 12 bytes.
const MEMBERS: u32 = 10;
/// The placeholder for the ten digits of the key number; see [`Request`].
pub(crate) const NUMBER: &str = "##########";
const JSON: &str = "Content-Type: application/json\r\n";

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct MemoryArgs {
    /// Keys of each kind.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
}

/// A kind of key, with the request that writes it in Isochrone and in Redis.
struct Kind {
    name: &'static str,
    isochrone: Request,
    redis: Request,
}

/// The memory and disk usage of a server, in bytes.
#[derive(Debug, Clone, Copy)]
struct Usage {
    empty: u64,
    loaded: u64,
    restarted: u64,
    disk: u64,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When Redis cannot be started.
pub fn run(setup: &Setup, args: MemoryArgs) -> Result<(), Failure> {
    let columns = ["kind", "in", "empty", "loaded", "memory a key, loaded", "memory a key, after a restart", "disk a key"];
    let mut table = Table::new(format!("Bytes a key, {} keys of each kind", args.keys), &columns);
    for kind in kinds() {
        let scratch = setup.scratch()?;
        // If the daemon does not support this kind, its row shows the error.
        table.row(cells(&kind, "Isochrone", isochrone(setup, scratch.path(), &kind, args.keys), args.keys));
        let (version, usage) = redis(scratch.path(), &kind, args.keys)?;
        table.row(cells(&kind, &version, Ok(usage), args.keys));
    }
    println!("{table}");
    Ok(())
}

fn kinds() -> [Kind; 3] {
    let value = [b'm'; VALUE_BYTES];
    let key = format!("memory/{NUMBER}");
    let members: Vec<String> = (0..MEMBERS).map(|member| format!("{NUMBER}{member:02}")).collect();
    let words = [b"SADD", key.as_bytes()].into_iter().chain(members.iter().map(String::as_bytes)).collect::<Vec<_>>();
    let set = format!("{{\"add\":[\"{}\"]}}", members.join("\",\""));
    [
        Kind { name: "value of 100 bytes", isochrone: Request::put("/v1/kv/data/memory/", &value), redis: Request::set("memory/", &value) },
        Kind {
            name: "counter",
            isochrone: Request::http("POST", &format!("/v1/counters/data/{key}"), JSON, b"{\"add\":1}"),
            redis: Request::resp(&[b"INCRBY", key.as_bytes(), b"1"]),
        },
        Kind {
            name: "set of 10 members of 12 bytes",
            isochrone: Request::http("POST", &format!("/v1/sets/data/{key}"), JSON, set.as_bytes()),
            redis: Request::resp(&words),
        },
    ]
}

fn isochrone(setup: &Setup, dir: &Path, kind: &Kind, keys: u64) -> Result<Usage, Failure> {
    let spec = DaemonSpec::new(setup, dir)?;
    let mut started = spec.start()?;
    let (empty, loaded) = load(spec.http, &started.daemon, &kind.isochrone, keys)?;
    started.daemon.stop();
    let disk = disk_bytes(&spec.data)?;
    let restarted = resident_bytes(spec.start()?.daemon.pid())?;
    Ok(Usage { empty, loaded, restarted, disk })
}

fn redis(dir: &Path, kind: &Kind, keys: u64) -> Result<(String, Usage), Failure> {
    let mut redis = Redis::start(dir, Sync::EverySecond)?;
    let (empty, loaded) = load(redis.address, &redis.process, &kind.redis, keys)?;
    redis.process.stop();
    let disk = disk_bytes(&redis.data)?;
    let restarted = resident_bytes(Redis::start(dir, Sync::EverySecond)?.process.pid())?;
    Ok((redis.version.clone(), Usage { empty, loaded, restarted, disk }))
}

/// Loads the keys. Returns the resident memory before and after.
pub(crate) fn load(address: SocketAddr, process: &Process, request: &Request, keys: u64) -> Result<(u64, u64), Failure> {
    let empty = resident_bytes(process.pid())?;
    let flood_result = flood::run(address, CONNECTIONS, request, Work::Each { keys })?;
    if flood_result.failed > 0 {
        return Err(format!("{} of {keys} writes failed: {}", flood_result.failed, flood_result.last_failure.unwrap_or_default()).into());
    }
    Ok((empty, resident_bytes(process.pid())?))
}

fn cells(kind: &Kind, system: &str, usage: Result<Usage, Failure>, keys: u64) -> Vec<String> {
    let name = [kind.name.to_owned(), system.to_owned()];
    let figures = match usage {
        Ok(Usage { empty, loaded, restarted, disk }) => {
            let each = |sum: u64| (sum / keys).to_string();
            let grown = |to: u64| each(to.saturating_sub(empty));
            vec![bytes(empty), bytes(loaded), grown(loaded), grown(restarted), each(disk)]
        }
        Err(failure) => vec![format!("not measured: {}", first_line(&failure.to_string()))],
    };
    name.into_iter().chain(figures).collect()
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baseline_memory_is_not_counted() {
        let usage = Usage { empty: 1_000_000, loaded: 21_000_000, restarted: 900_000, disk: 30_000_000 };
        let cells = cells(&kinds()[0], "x", Ok(usage), 100_000);
        assert_eq!(cells[4..], ["200", "0", "300"]);
    }

    #[test]
    fn a_rejected_kind_shows_the_error_in_its_row() {
        let cells = cells(&kinds()[1], "x", Err("501 not built\nmore".into()), 10);
        assert_eq!(cells[2], "not measured: 501 not built");
    }
}
