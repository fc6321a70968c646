//! `deployed`: three regions with tokens and full caches, beside a Valkey primary with two replicas, nginx and a bare server.
//!
//! ```text
//!   redis-benchmark, wrk ──> one daemon ──> its neighbour, if the region has two
//!                                └────────> the replicas in the other two regions
//! ```
//!
//! CPU time is that of all daemons, or of all three Valkeys and their child processes. A round of writes lasts until they are replicated
//! and on disk. Neither side has network delays, because the emulation's own CPU time would count as the daemons'.

mod http;
mod redis;

use std::path::Path;
use std::time::Duration;

use crate::Failure;
use crate::cluster::Region;
use crate::fleet::{CLIENT_TOKEN, Fleet, FleetSpec, until};
use crate::measurements::Measurements;
use crate::redis_load::{Load, RANDOM, noise};
use crate::servers::process_tree;
use crate::servers::sample::{LoadResult, Sample};
use crate::setup::Setup;

const REGIONS: u32 = 3;
const VALUE_BYTES: u64 = 1000;
const PIPELINE: u64 = 16;
const TURNOVERS: u64 = 3;
/// `redis-benchmark` sends the same value each time, so compression would leave almost nothing to replicate.
const UNCOMPRESSED: &str = "[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\ncompress = false";

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct DeployedArgs {
    /// The protocol to measure.
    pub protocol: Protocol,
    /// Daemons in each region.
    #[arg(long, value_delimiter = ',', default_value = "1,2", value_parser = clap::value_parser!(u32).range(1..=8))]
    pub daemons: Vec<u32>,
    /// Rounds of each case.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The size of a region's cache, and of each Valkey's.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(32..=2048))]
    pub budget_mib: u64,
    /// Redis commands in a round. A pipelined one has more, and one of `MGET` half as many.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub requests: u64,
    /// The length of a round of HTTP requests.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
}

/// What the clients speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Protocol {
    /// Redis commands, beside Valkey.
    Redis,
    /// Reads of the HTTP API, beside hits in nginx's cache.
    Http,
}

pub(crate) fn record(setup: &Setup, args: &DeployedArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for &per_region in &args.daemons {
        let scratch = setup.scratch()?;
        let dir = scratch.path();
        let node_tables = format!("[store]\nevictable_bytes = \"{}MiB\"\n", args.budget_mib / u64::from(per_region));
        let spec = FleetSpec { daemons: REGIONS * per_region, regions: REGIONS, node_tables: &node_tables, cluster_settings: UNCOMPRESSED };
        let fleet = Fleet::start(setup, dir, &spec)?;
        turn_over(redis_address(&fleet)?, args, dir)?;
        await_replication(&fleet)?;
        match args.protocol {
            Protocol::Redis => redis::record(&fleet, args, dir, measurements)?,
            Protocol::Http => http::record(&fleet, args, dir, measurements)?,
        }
    }
    Ok(())
}

fn redis_address(fleet: &Fleet) -> Result<std::net::SocketAddr, Failure> {
    Ok(fleet.daemons[0].redis.ok_or("the daemon has no Redis listener")?)
}

/// Writes in which nearly every key is new.
fn new_keys(pipeline: u64, requests: u64) -> Load {
    Load { command: format!("-a {CLIENT_TOKEN} SET new:{RANDOM} {}", noise(VALUE_BYTES)), range: 1_000_000_000, pipeline, requests }
}

/// A new store hides what eviction, compaction and checkpoints cost.
fn turn_over(address: std::net::SocketAddr, args: &DeployedArgs, dir: &Path) -> Result<(), Failure> {
    new_keys(PIPELINE, TURNOVERS * (args.budget_mib << 20) / VALUE_BYTES).run(address, dir).map(drop)
}

fn await_replication(fleet: &Fleet) -> Result<(), Failure> {
    until("all writes are replicated", || Ok(fleet.daemons.iter().map(Region::backlog).sum::<Result<u64, Failure>>()? == 0)).map(drop)
}

/// Runs a load, and adds the CPU time of these processes.
fn measure(pids: &[u32], load: impl FnOnce() -> Result<LoadResult, Failure>) -> Result<Sample, Failure> {
    let cpu = || pids.iter().map(|pid| process_tree::cpu(*pid)).sum::<Result<Duration, Failure>>();
    let before = cpu()?;
    let result = load()?;
    Ok(Sample { result, cpu: cpu()?.saturating_sub(before) })
}

fn pids_of(fleet: &Fleet) -> Vec<u32> {
    fleet.daemons.iter().map(|daemon| daemon.pid).collect()
}
