//! The CPU time of a script that invalidates a large tag, as cache libraries have.

use std::thread;
use std::time::Duration;

use redis::Cmd;

use super::{MIB, SteadyArgs, TURNOVERS, isochrone_cache, valkey_cache};
use crate::Failure;
use crate::flood::Request;
use crate::process::cpu_time;
use crate::redis_client::{Client, Database};
use crate::redis_load::{Server, fill, noise};
use crate::servers::sample::alternate;
use crate::setup::Setup;
use crate::valkey::Sync;

const TAG_ENTRIES: u64 = 50_000;
const INVALIDATE: &str = "local entries = redis.call('SMEMBERS', KEYS[1]) local deleted = 0
    for n = 1, #entries do deleted = deleted + redis.call('UNLINK', entries[n]) end redis.call('UNLINK', KEYS[1]) return deleted";
/// Long enough for the writes before it to reach the disk.
const SETTLE_PAUSE: Duration = Duration::from_secs(3);

/// The CPU time of the whole process, including what it does in the next seconds.
pub(super) fn cpu_ms(setup: &Setup, args: &SteadyArgs) -> Result<[Vec<f64>; 2], Failure> {
    let scratch = setup.scratch()?;
    let budget = args.budget_mib * MIB;
    let servers = [isochrone_cache(setup, scratch.path(), budget, 256 * MIB)?, valkey_cache(scratch.path(), Sync::EverySecond, budget)?];
    for server in &servers {
        fill(server.address, &Request::set("filler:", noise(1000).as_bytes()), TURNOVERS * budget / 1000)?;
    }
    alternate(args.rounds, |side, round| invalidation_cpu_ms(&servers[side], round))
}

fn invalidation_cpu_ms(server: &Server, round: u32) -> Result<f64, Failure> {
    let mut client = Client::open(server.address, Database::Cache)?;
    let names: Vec<String> = (0..TAG_ENTRIES).map(|number| format!("page:{round}:{number}")).collect();
    let value = noise(200);
    client.run_all(names.iter().map(|name| Cmd::set(name, &value)))?;
    client.run_all(names.chunks(1000).map(|names| Cmd::sadd("tag", names)))?;
    thread::sleep(2 * SETTLE_PAUSE);
    let before = cpu_time(server.process.pid())?;
    let deleted: u64 = client.query(redis::cmd("EVAL").arg(INVALIDATE).arg(1).arg("tag"))?;
    if deleted < TAG_ENTRIES / 2 {
        return Err(format!("only {deleted} of the tag's entries were still cached").into());
    }
    thread::sleep(SETTLE_PAUSE);
    Ok((cpu_time(server.process.pid())? - before).as_secs_f64() * 1e3)
}
