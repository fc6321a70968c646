//! `steady`: full caches beside Valkey and memcached, measured after their contents have turned over three times.
//!
//! A new store hides what eviction, compaction and checkpoints cost. So every part with a budget first writes three times that budget.
//! Valkey evicts with `allkeys-lfu`, and syncs its append-only file every second unless a part says otherwise. Values do not compress.
//! Each part starts its own servers, and its module describes the workload.

mod beyond_memory;
mod mixed_sizes;
mod regions;
mod report;
mod restart;
mod tag;
mod traffic;

use std::path::Path;

use clap::ValueEnum;

use self::report::Report;
use crate::Failure;
use crate::measurements::{Measurements, Unit};
use crate::redis_load::Server;
use crate::setup::Setup;
use crate::valkey::{self, Sync, VALKEY};

const TURNOVERS: u64 = 3;
const MIB: u64 = 1 << 20;

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct SteadyArgs {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_values_t = Part::value_variants().to_vec(), value_enum)]
    pub only: Vec<Part>,
    /// Rounds of each part. The median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The size of the full cache.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=2048))]
    pub budget_mib: u64,
    /// Keys in the part `restart`.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub keys: u64,
    /// The length of a round of reads.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The length of the partition in the part `hot-keys`.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub partition_seconds: u64,
}

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The hit ratio of values of mixed sizes, at equal resident memory.
    MixedSizes,
    /// Reads of ten times more data than memory, beside memcached's extstore.
    BeyondMemory,
    /// The pause in a restart with many keys.
    Restart,
    /// The CPU time of a script that invalidates a large tag.
    Tag,
    /// What fills send to other regions.
    Traffic,
    /// The hit ratio of three regions, which share their budget.
    RegionHits,
    /// The traffic of evictions in three regions.
    Evictions,
    /// What a restart, a crash and a partition cost a region.
    HotKeys,
}

/// Records the parts of `--only`. Those of three regions have no samples, and print their own table.
pub(crate) fn record(setup: &Setup, args: &SteadyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for part in &args.only {
        match part {
            Part::MixedSizes => mixed_sizes::record(setup, args, measurements)?,
            Part::BeyondMemory => beyond_memory::record(setup, args, measurements)?,
            Part::Restart => measurements.add_pair("pause", Unit::Seconds, VALKEY, restart::pauses(setup, args)?),
            Part::Tag => measurements.add_pair("invalidation", Unit::CpuMillis, VALKEY, tag::cpu_ms(setup, args)?),
            Part::Traffic => print(|report| traffic::measure(setup, report))?,
            Part::RegionHits => print(|report| regions::hit_ratios(setup, args, report))?,
            Part::Evictions => print(|report| regions::eviction_traffic(setup, args, report))?,
            Part::HotKeys => print(|report| regions::hot_keys(setup, args, report))?,
        }
    }
    Ok(())
}

/// Prints what a part has measured, even if it fails later.
fn print(measure: impl FnOnce(&mut Report) -> Result<(), Failure>) -> Result<(), Failure> {
    let mut report = Report::new(&valkey::version()?);
    let result = measure(&mut report);
    println!("{}", report.table);
    result
}

/// A cluster file with a setting for the namespace `cache`.
fn cache_with(setting: &str) -> String {
    format!("[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\n{setting}\n")
}

fn valkey_cache(dir: &Path, sync: Sync, budget_bytes: u64) -> Result<Server, Failure> {
    valkey::start(dir, sync, &["--maxmemory", &budget_bytes.to_string(), "--maxmemory-policy", "allkeys-lfu"])
}

fn isochrone_cache(setup: &Setup, dir: &Path, budget_bytes: u64, memory_bytes: u64) -> Result<Server, Failure> {
    let budget_kib = budget_bytes >> 10;
    let memory_kib = memory_bytes >> 10;
    Server::isochrone(setup, dir, &format!("evictable_bytes = \"{budget_kib}KiB\"\nmemory_bytes = \"{memory_kib}KiB\""))
}
