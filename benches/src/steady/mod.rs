//! `steady`: full caches beside Redis and memcached, measured after their contents have turned over three times.
//!
//! A new store hides what eviction, compaction and checkpoints cost. So every part with a budget first writes three times that budget.
//! Redis evicts with `allkeys-lfu`, and syncs its append-only file every second unless a part says otherwise. Values do not compress.
//! Each part starts its own servers, and its module describes the workload.

mod applications;
mod beyond_memory;
mod client;
mod hit_ratio;
mod idle_keys;
mod regions;
mod report;
mod restart;
mod small_changes;
mod traffic;
mod writes;

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;

use self::report::Report;
use crate::measurements::{Measurements, Unit};
use crate::redis_load::Server;
use crate::resp::Sync;
use crate::setup::Setup;
use crate::{Failure, debian};

const TURNOVERS: u64 = 3;
const MIB: u64 = 1 << 20;

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct SteadyArgs {
    /// The parts to run.
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = Part::value_variants().to_vec(), value_enum
    )]
    pub only: Vec<Part>,
    /// Rounds of each rate. The median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The size of the full cache.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=2048))]
    pub budget_mib: u64,
    /// Keys in the parts `idle` and `restart`.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub keys: u64,
    /// The length of a round of reads. An idle server is watched for ten times as long.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The length of the partition in the part `hot-keys`.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub partition_seconds: u64,
    /// Another build of the daemon, which the part `set-cpu` measures beside this one.
    #[arg(long)]
    pub earlier_binary: Option<PathBuf>,
    /// A trace of big-endian 32-bit keys, such as `web12.trace` of Caffeine's simulator. Its hit ratio is measured too.
    #[arg(long)]
    pub trace: Option<PathBuf>,
}

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The rates of SET, GET and INCR on a full cache.
    Rate,
    /// What the eviction policy keeps.
    HitRatio,
    /// Bytes written per byte stored, and the size of the files.
    Disk,
    /// Files, idle CPU time, DBSIZE and SCAN with many keys.
    Idle,
    /// The pause in a restart with many keys.
    Restart,
    /// What EXPIRE writes to disk and sends to other regions.
    Expire,
    /// A durable write to a large hash.
    Hash,
    /// What fills send to other regions.
    Traffic,
    /// The hit ratio of three regions, which share their budget.
    RegionHits,
    /// The traffic of evictions in three regions.
    Evictions,
    /// The CPU time of a SET that evicts in three regions.
    SetCpu,
    /// What a restart, a crash and a partition cost a region.
    HotKeys,
    /// The CPU time of a script that invalidates a large tag.
    Tag,
    /// Many writers of one strong key.
    StrongKey,
    /// The proxy's hits beside heavy Redis commands.
    ProxyHits,
    /// Reads of ten times more data than memory, beside memcached's extstore.
    BeyondMemory,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When a server cannot be started, or a command fails. The results so far are still printed.
pub fn run(setup: &Setup, args: &SteadyArgs) -> Result<(), Failure> {
    let version = debian::ensure("redis-server", || debian::version("redis-server", "--version"))?;
    let mut report = Report::new(&version);
    let result = args.only.iter().try_for_each(|part| match part {
        Part::Rate => writes::rate(setup, args, &mut report),
        Part::HitRatio => hit_ratio::measure(setup, args, &mut report),
        Part::Disk => writes::disk(setup, args, &mut report),
        Part::Idle => idle_keys::measure(setup, args, &mut report),
        Part::Restart => restart::measure(setup, args, &mut report),
        Part::Expire => small_changes::expire(setup, &mut report),
        Part::Hash => small_changes::hash(setup, args, &mut report),
        Part::Traffic => traffic::measure(setup, &mut report),
        Part::RegionHits => regions::hit_ratios(setup, args, &mut report),
        Part::Evictions => regions::eviction_traffic(setup, args, &mut report),
        Part::SetCpu => regions::set_cpu(setup, args, &mut report),
        Part::HotKeys => regions::hot_keys(setup, args, &mut report),
        Part::Tag => applications::tag(setup, args, &mut report),
        Part::StrongKey => applications::strong_key(setup, args, &mut report),
        Part::ProxyHits => applications::proxy_hits(setup, args, &mut report),
        Part::BeyondMemory => beyond_memory::measure(setup, args, &mut report),
    });
    println!("{}", report.table);
    result
}

/// Records the parts of `--only` for the report.
pub(crate) fn record(setup: &Setup, args: &SteadyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for part in &args.only {
        match part {
            Part::Rate => {
                for rate in writes::rates(setup, args)? {
                    measurements.add_pair(&rate.label, Unit::PerSecond, "Redis", rate.rounds.rates());
                    measurements.add_pair(&rate.label, Unit::CpuMicros, "Redis", rate.rounds.cpu_micros());
                }
            }
            Part::Restart => measurements.add_pair("pause", Unit::Seconds, "Redis", restart::pauses(setup, args)?),
            Part::Tag => measurements.add_pair("invalidation", Unit::CpuMillis, "Redis", applications::tag_cpu_ms(setup, args)?),
            _ => return Err(format!("the report has no figures for {part:?}").into()),
        }
    }
    Ok(())
}

/// A value that Redis' LZF does not shrink, and that `redis-benchmark` accepts as an argument.
fn noise(bytes: u64) -> String {
    Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(bytes), bytes as usize)
}

/// A cluster file with a setting for the namespace `cache`.
fn cache_with(setting: &str) -> String {
    format!("[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\n{setting}\n")
}

fn redis_cache(dir: &Path, sync: Sync, budget_bytes: u64) -> Result<Server, Failure> {
    Server::redis(dir, sync, &["--maxmemory", &budget_bytes.to_string(), "--maxmemory-policy", "allkeys-lfu"])
}

fn isochrone_cache(setup: &Setup, dir: &Path, budget_bytes: u64, memory_bytes: u64) -> Result<Server, Failure> {
    let budget_kib = budget_bytes >> 10;
    let memory_kib = memory_bytes >> 10;
    Server::isochrone(setup, dir, &format!("evictable_bytes = \"{budget_kib}KiB\"\nmemory_bytes = \"{memory_kib}KiB\""))
}
