//! `strong`: strong write and read throughput of three local daemons without network delays, compared with a three-member etcd.
//!
//! Both clusters run throughout, on the same disk. They are measured in turn, so that machine noise affects both. One client (`flood`)
//! drives Isochrone over HTTP/1.1 and etcd over its native gRPC, with 64 connections, one request at a time on each, and 256-byte values.
//! Connections are spread over all daemons or members. A second etcd row uses only the leader, which saves a hop, and the better of the two
//! rows counts.
//!
//! Each round writes new keys, overwrites random existing keys, and then reads random existing keys. All operations are linearizable, so
//! etcd's serializable reads are not used. Background work that a cluster defers slows down whichever is measured next, so each round
//! starts with a different one. CPU time is the sum over the three processes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::cluster::Cluster;
use crate::etcd::{self, Etcd};
use crate::flood::{self, FloodResult, Request, Work};
use crate::measurements::{Measurements, Unit};
use crate::process::cpu_time;
use crate::setup::Setup;
use crate::table::{Table, rate, time};

const VALUE_BYTES: usize = 256;
/// The unmeasured warm-up before each measurement.
const WARM_UP: Duration = Duration::from_millis(500);
const KEYS: &str = "bench/strong/";

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct StrongArgs {
    /// The number of rounds. Each runs every phase against every cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// The number of connections.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// Measure only Isochrone, for example under a profiler.
    #[arg(long)]
    pub alone: bool,
    /// Another Isochrone binary to measure in turn with the others. Use many short rounds to see differences that machine noise would hide.
    #[arg(long)]
    pub beside: Vec<PathBuf>,
}

/// A workload of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    NewKeys,
    Overwrites,
    Reads,
}

const PHASES: [Phase; 3] = [Phase::NewKeys, Phase::Overwrites, Phase::Reads];

impl Phase {
    const fn as_str(self) -> &'static str {
        match self {
            Self::NewKeys => "writes of new keys",
            Self::Overwrites => "writes of keys that exist",
            Self::Reads => "reads",
        }
    }

    /// The target for Isochrone's rate divided by etcd's.
    const fn target(self) -> f64 {
        match self {
            Self::NewKeys | Self::Overwrites => 1.5,
            Self::Reads => 3.0,
        }
    }
}

/// The sum of one phase's measurements.
#[derive(Debug, Clone, Default)]
struct Sample {
    flood_result: FloodResult,
    cpu: Duration,
    /// Successful operations per second, in each round.
    rates: Vec<f64>,
}

impl Sample {
    fn add(&mut self, other: &FloodResult, cpu: Duration) {
        self.flood_result.times.add(&other.times);
        self.flood_result.failed += other.failed;
        self.flood_result.last_failure = self.flood_result.last_failure.take().or_else(|| other.last_failure.clone());
        self.flood_result.took += other.took;
        self.rates.push((other.times.count() - other.failed) as f64 / other.took.as_secs_f64());
        self.cpu += cpu;
    }

    fn succeeded(&self) -> u64 {
        self.flood_result.times.count() - self.flood_result.failed
    }

    fn rate(&self) -> f64 {
        self.succeeded() as f64 / self.flood_result.took.as_secs_f64().max(1e-9)
    }
}

/// A cluster under test, with the addresses and requests to use.
struct Contender {
    name: String,
    addresses: Vec<SocketAddr>,
    pids: Vec<u32>,
    put: Request,
    get: Request,
    /// The number of keys written so far.
    keys: u64,
    samples: [Sample; 3],
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When a cluster cannot be started, or a connection breaks.
pub fn run(setup: &Setup, args: &StrongArgs) -> Result<(), Failure> {
    let contenders = measure_all(setup, args)?;
    println!("{}", results_table(&contenders, args));
    let (ours, theirs) = contenders.split_at(1 + args.beside.len());
    if !theirs.is_empty() {
        println!("{}", targets_table(&ours[0], theirs));
    }
    Ok(())
}

/// Records the rates for the report, beside etcd's better row.
pub(crate) fn record(setup: &Setup, args: &StrongArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    let contenders = measure_all(setup, args)?;
    let (ours, theirs) = contenders.split_at(1 + args.beside.len());
    for phase in PHASES {
        let rows = theirs.iter().map(|contender| &contender.samples[phase as usize]);
        let better = rows.max_by(|one, other| one.rate().total_cmp(&other.rate())).ok_or("etcd was not measured")?;
        let rates = [ours[0].samples[phase as usize].rates.clone(), better.rates.clone()];
        measurements.add_pair(phase.as_str(), Unit::PerSecond, "etcd", rates);
    }
    if contenders.iter().flat_map(|contender| &contender.samples).any(|sample| sample.flood_result.failed > 0) {
        return Err(format!("requests failed:\n{}", results_table(&contenders, args)).into());
    }
    Ok(())
}

/// Runs all rounds. Returns Isochrone, the binaries of `--beside` and etcd, in that order.
fn measure_all(setup: &Setup, args: &StrongArgs) -> Result<Vec<Contender>, Failure> {
    let scratch = setup.scratch()?;
    let others = args.beside.iter().map(|binary| Setup::new(Some(binary.clone()), setup.dir.clone())).collect::<Result<Vec<_>, _>>()?;
    let clusters = std::iter::once(setup).chain(&others).map(start_cluster).collect::<Result<Vec<_>, _>>()?;
    let etcd = if args.alone { None } else { Some(Etcd::start(scratch.path())?) };
    let mut contenders: Vec<Contender> = clusters.iter().map(isochrone_contender).collect();
    contenders.iter_mut().skip(1).zip(&args.beside).for_each(|(contender, binary)| contender.name = binary.display().to_string());
    if let Some(etcd) = &etcd {
        contenders.extend(etcd_contenders(etcd)?);
    }
    for _ in 0..args.rounds {
        for phase in PHASES {
            contenders.iter_mut().try_for_each(|contender| contender.measure(phase, args))?;
        }
        contenders.rotate_left(1);
    }
    let first = args.rounds as usize % contenders.len();
    contenders.rotate_right(first);
    Ok(contenders)
}

/// Starts three daemons without network delays, and waits until they accept strong writes.
fn start_cluster(setup: &Setup) -> Result<Cluster, Failure> {
    let cluster = Cluster::start_stable_with(setup, &["emulation.enabled=false".to_owned()])?;
    cluster.await_strong()?;
    Ok(cluster)
}

fn isochrone_contender(cluster: &Cluster) -> Contender {
    let path = format!("/v1/kv/strong/{KEYS}");
    Contender {
        name: "Isochrone".to_owned(),
        addresses: cluster.regions.iter().map(|region| region.http).collect(),
        pids: cluster.regions.iter().map(|region| region.pid).collect(),
        put: Request::put(&path, &[b's'; VALUE_BYTES]),
        get: Request::http("GET", &Request::with_placeholder(&path), "", b""),
        keys: 0,
        samples: Default::default(),
    }
}

fn etcd_contenders(etcd: &Etcd) -> Result<[Contender; 2], Failure> {
    let leader = etcd.leader().ok_or("etcd has lost its leader")?;
    let contender = |name: String, prefix: &str, addresses| Contender {
        name,
        addresses,
        pids: etcd.pids(),
        put: etcd::put(prefix, &[b's'; VALUE_BYTES]),
        get: etcd::range(prefix),
        keys: 0,
        samples: Default::default(),
    };
    let all = contender(etcd.version.clone(), KEYS, etcd.addresses());
    Ok([all, contender(format!("{}, its leader", etcd.version), "bench/leader/", vec![leader])])
}

impl Contender {
    fn measure(&mut self, phase: Phase, args: &StrongArgs) -> Result<(), Failure> {
        self.flood(phase, args, WARM_UP)?;
        let before = self.cpu()?;
        let flood_result = self.flood(phase, args, Duration::from_secs(args.seconds))?;
        let cpu = self.cpu()?.saturating_sub(before);
        self.samples[phase as usize].add(&flood_result, cpu);
        Ok(())
    }

    fn flood(&mut self, phase: Phase, args: &StrongArgs, took: Duration) -> Result<FloodResult, Failure> {
        let end = Instant::now() + took;
        let (request, work) = match phase {
            Phase::NewKeys => (&self.put, Work::InTurn { from: self.keys, end }),
            Phase::Overwrites => (&self.put, Work::Random { keys: self.keys.max(1), end }),
            Phase::Reads => (&self.get, Work::Random { keys: self.keys.max(1), end }),
        };
        let flood_result = flood::run_over(&self.addresses, args.connections, request, work)?;
        if phase == Phase::NewKeys {
            self.keys += flood_result.times.count();
        }
        Ok(flood_result)
    }

    fn cpu(&self) -> Result<Duration, Failure> {
        self.pids.iter().map(|&pid| cpu_time(pid)).sum()
    }
}

fn results_table(contenders: &[Contender], args: &StrongArgs) -> Table {
    let title = format!(
        "Strong operations on three daemons without delays, {} connections, {VALUE_BYTES}-byte values, {} rounds of {} s each",
        args.connections, args.rounds, args.seconds
    );
    let mut table = Table::new(title, &["what", "of", "done", "rate", "times", "CPU each", "failed"]);
    for phase in PHASES {
        for contender in contenders {
            let samples = &contender.samples[phase as usize];
            let each = samples.cpu.as_secs_f64() / samples.succeeded().max(1) as f64;
            let failure = samples
                .flood_result
                .last_failure
                .as_ref()
                .map_or_else(String::new, |last| format!(", the last: {}", last.escape_default()));
            table.row([
                phase.as_str().to_owned(),
                contender.name.clone(),
                samples.succeeded().to_string(),
                rate(samples.succeeded(), samples.flood_result.took),
                samples.flood_result.times.summary(),
                time(Duration::from_secs_f64(each)),
                format!("{}{failure}", samples.flood_result.failed),
            ]);
        }
    }
    table
}

fn targets_table(ours: &Contender, theirs: &[Contender]) -> Table {
    let mut table = Table::of_targets("Strong operations compared with etcd's better row");
    for phase in PHASES {
        let best = theirs.iter().map(|contender| contender.samples[phase as usize].rate()).fold(0.0, f64::max);
        let ratio = ours.samples[phase as usize].rate() / best.max(1e-9);
        let target = phase.target();
        table.add_verdict(
            format!("{}: our rate / etcd's", phase.as_str()),
            format!(">= {target:.2}"),
            format!("{ratio:.2}"),
            ratio >= target,
        );
    }
    let failed = ours.samples.iter().map(|samples| samples.flood_result.failed).sum();
    table.expect_zero("our operations that failed", failed);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contender(rates: [u64; 3], failed: u64) -> Contender {
        let samples = rates.map(|rate| {
            let mut flood_result = FloodResult { took: Duration::from_secs(1), failed, ..FloodResult::default() };
            (0..rate + failed).for_each(|_| flood_result.times.record(Duration::from_millis(1)));
            Sample { flood_result, ..Sample::default() }
        });
        let request = Request::put("/", b"");
        Contender { name: "x".to_owned(), addresses: Vec::new(), pids: Vec::new(), put: request.clone(), get: request, keys: 0, samples }
    }

    #[test]
    fn the_better_of_the_other_rows_counts() {
        let text =
            targets_table(&contender([150, 300, 900], 0), &[contender([100, 100, 100], 0), contender([50, 201, 299], 0)]).to_string();
        let verdicts: Vec<bool> = text.lines().filter(|line| line.contains(">=")).map(|line| line.contains("| yes |")).collect();
        assert_eq!(verdicts, [true, false, true], "{text}");
    }

    #[test]
    fn failed_operations_do_not_count_as_done() {
        assert_eq!(contender([7, 7, 7], 3).samples[0].succeeded(), 7);
        assert!(targets_table(&contender([7, 7, 7], 3), &[contender([1, 1, 1], 0)]).to_string().contains("| NO "));
    }
}
