//! Full caches in the three regions of `isochrone dev`, which evict together.
//!
//! For the hit ratios, the regions take turns to read keys from a Zipf distribution, and to write those that they miss. One Valkey gets the
//! same requests, and one daemon's budget beyond what it needs when empty. Each round lasts for one turnover.

use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use redis::Cmd;

use super::report::{Report, Target};
use super::traffic::sent_by_daemons;
use super::{MIB, SteadyArgs, TURNOVERS, cache_with, valkey_cache};
use crate::Failure;
use crate::admin::{apply, await_drained, cut_off};
use crate::cluster::Cluster;
use crate::process::send;
use crate::redis_client::{Client, Database};
use crate::servers::sample::median;
use crate::setup::Setup;
use crate::valkey::Sync;
use crate::zipf::Zipf;

const REGIONS: usize = 3;
const VALUE_BYTES: u64 = 1000;
const LARGE_VALUE_BYTES: u64 = 20_000;
/// The requests of one turn.
const BATCH: u64 = 25;
/// The distribution has this many keys for each one that fits.
const KEYS_PER_ENTRY: u64 = 10;
const ZIPF_SKEW: f64 = 0.9;
/// Paced writes add 5 MB a second, in all regions together.
const WRITTEN_BYTES_PER_SECOND: u64 = 5000 * VALUE_BYTES;
const HOT_KEYS: u64 = 300;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// A cluster, and the writes that turn its caches over.
struct Regions {
    cluster: Cluster,
    clients: Vec<Client>,
    /// The writes of one turnover.
    turnover: u64,
    written: u64,
}

fn set(key: &str, bytes: u64, seed: u64) -> Cmd {
    let mut value = vec![0; bytes as usize];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut value);
    Cmd::set(key, value)
}

/// Names that share no more than their prefix, as those of applications do.
fn name(number: u64) -> String {
    format!("page:{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn pace(began: Instant, written_bytes: u64) {
    sleep(Duration::from_secs_f64(written_bytes as f64 / WRITTEN_BYTES_PER_SECOND as f64).saturating_sub(began.elapsed()));
}

fn median_of(args: &SteadyArgs, mut round: impl FnMut() -> Result<f64, Failure>) -> Result<f64, Failure> {
    let figures = (0..args.rounds).map(|_| round()).collect::<Result<Vec<_>, _>>()?;
    Ok(median(figures.into_iter()).unwrap_or_default())
}

/// Each side's median, without the rounds that turn the caches over first.
fn medians_when_full(rounds: &[[f64; 2]]) -> [f64; 2] {
    [0, 1].map(|side| median(rounds.iter().skip(TURNOVERS as usize).map(|round| round[side])).unwrap_or_default())
}

impl Regions {
    fn start(setup: &Setup, args: &SteadyArgs, setting: &str) -> Result<Self, Failure> {
        let flags = ["--restart".to_owned(), format!("--set=store.evictable_bytes={}MiB", args.budget_mib)];
        let cluster = Cluster::start_stable_as(setup, &flags)?;
        apply(cluster.region(0), &cache_with(setting))?;
        let clients = (0..REGIONS).map(|region| connect(&cluster, region)).collect::<Result<_, _>>()?;
        Ok(Self { cluster, clients, turnover: args.budget_mib * MIB / VALUE_BYTES, written: 0 })
    }

    /// Writes a batch of new keys in the next region. Returns that region, and the keys.
    fn write_batch(&mut self) -> Result<(usize, Vec<String>), Failure> {
        let region = (self.written / BATCH) as usize % REGIONS;
        let numbers = self.written..self.written + BATCH;
        self.written += BATCH;
        self.clients[region].run_all(numbers.clone().map(|number| set(&name(number), VALUE_BYTES, number)))?;
        Ok((region, numbers.map(name).collect()))
    }

    /// Writes new keys at the fixed pace. After each batch, its region reads the keys that `reads` returns.
    fn write(&mut self, count: u64, mut reads: impl FnMut(usize, Vec<String>) -> Vec<String>) -> Result<(), Failure> {
        let began = Instant::now();
        for batch in 0..count / BATCH {
            pace(began, batch * BATCH * VALUE_BYTES);
            let (region, keys) = self.write_batch()?;
            self.clients[region].run_all(reads(region, keys).into_iter().map(Cmd::get))?;
        }
        Ok(())
    }

    /// Keeps the load up until every region has received a new durable write of every other.
    fn await_catch_up(&mut self, mut reads: impl FnMut(usize, Vec<String>) -> Vec<String>) -> Result<(), Failure> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let probes = Vec::from_iter((0..REGIONS).map(|region| format!("probe/{region}/{}", self.written)));
        for (region, probe) in self.cluster.regions.iter().zip(&probes) {
            region.put(probe, b"probe")?;
        }
        for region in 0..REGIONS {
            while !self.cluster.regions[region].serves_locally(probes.clone())? {
                if Instant::now() > deadline {
                    return Err(format!("region {region} has not caught up").into());
                }
                self.write(100 * BATCH, &mut reads)?;
            }
        }
        Ok(())
    }

    /// Ends a daemon, and waits until `dev` has started it again.
    fn restart(&mut self, region: usize, signal: &str) -> Result<(), Failure> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        send(self.cluster.regions[region].pid, signal);
        while self.clients[region].query::<()>(&Cmd::ping()).is_ok() || !self.cluster.regions[region].is_ready() {
            if Instant::now() > deadline {
                return Err(format!("region {region} has not restarted").into());
            }
            sleep(Duration::from_millis(50));
        }
        self.clients[region] = connect(&self.cluster, region)?;
        Ok(())
    }
}

fn connect(cluster: &Cluster, region: usize) -> Result<Client, Failure> {
    Client::open(cluster.regions[region].redis.ok_or("`dev` reported no Redis listener")?, Database::Cache)
}

pub(super) fn hit_ratios(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let budget = args.budget_mib * MIB;
    for (label, setting, value_bytes, has_own_keys) in [
        ("hit ratio in percent, three regions with the same keys", "", VALUE_BYTES, false),
        ("each with its own keys", "", VALUE_BYTES, true),
        ("the same, 20 KB with replicate = \"keys\"", "replicate = \"keys\"", LARGE_VALUE_BYTES, true),
    ] {
        let mut regions = Regions::start(setup, args, setting)?;
        let scratch = setup.scratch()?;
        let server = valkey_cache(scratch.path(), Sync::Never, 0)?;
        let mut redis = Client::open(server.address, Database::Cache)?;
        let memory = redis.info("used_memory")? + budget;
        redis.query::<()>(redis::cmd("CONFIG").arg("SET").arg("maxmemory").arg(memory))?;
        let zipf = Zipf::new(KEYS_PER_ENTRY * budget / value_bytes, ZIPF_SKEW);
        let turnover_bytes = if setting.is_empty() { budget } else { REGIONS as u64 * budget };
        let mut random = SmallRng::seed_from_u64(1);
        let mut rounds = Vec::new();
        for _ in 0..TURNOVERS + u64::from(args.rounds) {
            let began = Instant::now();
            let mut reads = 0;
            let mut misses = [0, 0];
            while misses[0] * value_bytes < turnover_bytes {
                pace(began, misses[0] * value_bytes * budget / turnover_bytes);
                let region = (reads / BATCH) as usize % REGIONS;
                let first = if has_own_keys { (region as u64) << 32 } else { 0 };
                let numbers = Vec::from_iter((0..BATCH).map(|_| first + zipf.sample(&mut random)));
                misses[0] += read_and_fill(&mut regions.clients[region], &numbers, value_bytes)?;
                misses[1] += read_and_fill(&mut redis, &numbers, value_bytes)?;
                reads += BATCH;
            }
            rounds.push(misses.map(|misses| 100.0 * (reads - misses) as f64 / reads as f64));
        }
        let percent = medians_when_full(&rounds);
        report.add(label, percent, Target::AtLeast(percent[1]));
    }
    Ok(())
}

/// Returns the number of misses.
fn read_and_fill(client: &mut Client, numbers: &[u64], value_bytes: u64) -> Result<u64, Failure> {
    let values: Vec<Option<Vec<u8>>> = client.query_all(numbers.iter().map(|number| Cmd::get(name(*number))))?;
    let missed = Vec::from_iter(numbers.iter().zip(values).filter(|(_, value)| value.is_none()).map(|(number, _)| *number));
    client.run_all(missed.iter().map(|number| set(&name(*number), value_bytes, *number)))?;
    Ok(missed.len() as u64)
}

/// Compares the bytes of writes into empty caches with those of writes that evict a key and are read once.
pub(super) fn eviction_traffic(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let mut regions = Regions::start(setup, args, "")?;
    let turnover = regions.turnover;
    let sent_for = |regions: &mut Regions, reads: fn(usize, Vec<String>) -> Vec<String>| -> Result<f64, Failure> {
        let before = sent_by_daemons(&regions.cluster)?;
        regions.write(turnover * 3 / 4, reads)?;
        Ok((sent_by_daemons(&regions.cluster)? - before) as f64)
    };
    let for_writes = sent_for(&mut regions, |_, _| Vec::new())?;
    regions.write(TURNOVERS * turnover, |_, keys| keys)?;
    let percent = 100.0 * (median_of(args, || sent_for(&mut regions, |_, keys| keys))? / for_writes - 1.0);
    report.add("bytes between regions for evictions and uses, in percent of the writes'", [percent, 0.0], Target::AtMost(5.0));
    Ok(())
}

#[derive(Clone, Copy)]
enum Fault {
    Restart,
    Crash,
    Partition,
}

/// Each region keeps reading keys that the next one has written, beside 5,000 writes a second.
pub(super) fn hot_keys(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let mut regions = Regions::start(setup, args, "")?;
    let turnover = regions.turnover;
    let hot = |region: usize| (0..HOT_KEYS).map(move |number| format!("hot:{region}:{number}"));
    let mut cycles = [0, 1, 2].map(|region| hot(region).cycle());
    let mut reads = |region: usize, _| cycles[region].by_ref().take(BATCH as usize).collect();
    regions.write(TURNOVERS * turnover, &mut reads)?;
    let partition = format!("partition of {} s", args.partition_seconds);
    for (fault, label) in [(Fault::Restart, "restart"), (Fault::Crash, "crash"), (Fault::Partition, &partition)] {
        for reader in 0..REGIONS {
            regions.clients[(reader + 1) % REGIONS].run_all(hot(reader).map(|key| set(&key, VALUE_BYTES, 0)))?;
        }
        await_drained(&regions.cluster, CATCH_UP_TIMEOUT)?;
        regions.write(turnover, &mut reads)?;
        match fault {
            Fault::Restart => regions.restart(0, "TERM")?,
            Fault::Crash => regions.restart(1, "KILL")?,
            Fault::Partition => {
                cut_off(&regions.cluster, &regions.cluster.regions[2].name, true)?;
                regions.write(args.partition_seconds * WRITTEN_BYTES_PER_SECOND / VALUE_BYTES, &mut reads)?;
                cut_off(&regions.cluster, &regions.cluster.regions[2].name, false)?;
            }
        }
        let healed = Instant::now();
        regions.await_catch_up(&mut reads)?;
        let seconds = healed.elapsed().as_secs_f64();
        regions.write(turnover, &mut reads)?;
        let mut fewest = HOT_KEYS as usize;
        for (reader, client) in regions.clients.iter_mut().enumerate() {
            fewest = fewest.min(client.query_all::<Option<Vec<u8>>>(hot(reader).map(Cmd::get))?.into_iter().flatten().count());
        }
        let percent = 100.0 * fewest as f64 / HOT_KEYS as f64;
        report.add(format!("hot keys of the worst region after a {label}, in percent"), [percent, 0.0], Target::AtLeast(95.0));
        report.add("seconds until all regions had caught up", [seconds, 0.0], Target::None);
    }
    Ok(())
}
