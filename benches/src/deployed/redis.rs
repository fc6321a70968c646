//! Redis commands on full caches.
//!
//! Nearly every `SET` creates a key and evicts another. The other commands use a tenth as many keys as the cache holds, so that they hit.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use super::{DeployedArgs, PIPELINE, VALUE_BYTES, await_replication, measure, new_keys, pids_of, redis_address, turn_over};
use crate::Failure;
use crate::bare::BareServer;
use crate::fleet::{CLIENT_TOKEN, Fleet};
use crate::measurements::{ISOCHRONE, Measurements};
use crate::redis_client::{Client, Database};
use crate::redis_load::{Load, RANDOM, noise};
use crate::servers::sample::{self, alternate};
use crate::servers::server::Server;
use crate::valkey::{ReplicatedValkey, Sync, VALKEY};

/// Both servers have written and synced a value this long after they got it.
const FLUSH_TIME: Duration = Duration::from_millis(1500);
const TURNS_TO_STORE: usize = 3;

pub(super) fn record(fleet: &Fleet, args: &DeployedArgs, dir: &Path, measurements: &mut Measurements) -> Result<(), Failure> {
    // With the default limits, a burst disconnects the replicas, which then fetch a snapshot instead of the writes.
    let budget = format!("{}mb", args.budget_mib);
    let settings = ["--maxmemory", &budget, "--maxmemory-policy", "allkeys-lfu", "--client-output-buffer-limit", "replica 0 0 0"];
    let mut valkey = ReplicatedValkey::start(dir, Sync::EverySecond, Some(CLIENT_TOKEN), &settings)?;
    turn_over(valkey.servers[0].address, args, dir)?;
    let bare = BareServer::start(dir)?;
    let addresses = [redis_address(fleet)?, valkey.servers[0].address, bare.at.address];
    let pids = [pids_of(fleet), valkey.servers.iter().map(|server| server.process.pid()).collect(), vec![bare.at.pid]];

    let mut compare = |label: &str, load: Load, is_write: bool| -> Result<(), Failure> {
        let samples: [_; 3] = alternate(args.rounds, |side, _| {
            measure(&pids[side], || {
                let result = load.run(addresses[side], dir)?;
                match side {
                    0 if is_write => await_replication(fleet)?,
                    1 if is_write => valkey.await_replicas()?,
                    _ => return Ok(result),
                }
                sleep(FLUSH_TIME);
                Ok(result)
            })
        })?;
        for (server, samples) in [ISOCHRONE, VALKEY, &Server::Bare.to_string()].into_iter().zip(samples) {
            sample::record(measurements, label, server, &samples)?;
        }
        Ok(())
    };
    let hot_keys = (args.budget_mib << 20) / VALUE_BYTES / 10;
    let on_hot_keys =
        |line: &str, pipeline, requests| Load { command: format!("-a {CLIENT_TOKEN} {line}"), range: hot_keys, pipeline, requests };
    let key = format!(" key:{RANDOM}");

    compare("SET", new_keys(1, args.requests), true)?;
    compare("SET, pipelined", new_keys(PIPELINE, 2 * args.requests), true)?;
    for address in &addresses[..2] {
        store_hot_keys(*address, hot_keys)?;
    }
    sleep(FLUSH_TIME);
    compare("GET", on_hot_keys(&format!("GET{key}"), 1, args.requests), false)?;
    compare("GET, pipelined", on_hot_keys(&format!("GET{key}"), PIPELINE, 4 * args.requests), false)?;
    compare("MGET of 10", on_hot_keys(&format!("MGET{}", key.repeat(10)), 1, args.requests / 2), false)?;
    for address in &addresses[..2] {
        check_hot_keys(*address, hot_keys)?;
    }
    compare("INCR", on_hot_keys(&format!("INCR counter:{RANDOM}"), 1, args.requests), true)
}

/// The names that `redis-benchmark` makes.
fn hot_key(number: u64) -> String {
    format!("key:{number:012}")
}

fn store_hot_keys(address: SocketAddr, count: u64) -> Result<(), Failure> {
    let value = noise(VALUE_BYTES);
    let write_and_read = |number| [redis::Cmd::set(hot_key(number), &value), redis::Cmd::get(hot_key(number))];
    let mut client = Client::open_with(address, Database::Cache, Some(CLIENT_TOKEN))?;
    // A new key may be evicted before it has been read.
    (0..TURNS_TO_STORE).try_for_each(|_| client.run_all((0..count).flat_map(write_and_read)))
}

/// `redis-benchmark` would count a miss as a fast read.
fn check_hot_keys(address: SocketAddr, count: u64) -> Result<(), Failure> {
    let names = Vec::from_iter((0..count).map(hot_key));
    let mut client = Client::open_with(address, Database::Cache, Some(CLIENT_TOKEN))?;
    let cached: u64 = client.query_all::<u64>(names.chunks(100).map(redis::Cmd::exists))?.iter().sum();
    if cached < count * 99 / 100 {
        return Err(format!("only {cached} of the {count} keys that were read are cached at {address}").into());
    }
    Ok(())
}
