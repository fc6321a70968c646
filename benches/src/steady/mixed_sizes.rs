//! The hit ratio of values of mixed sizes without a disk, beside Valkey's `allkeys-lfu` at the same resident memory.
//!
//! A client reads keys by a Zipf distribution, and writes those that it misses. A key's size is log-normal, and independent of its
//! popularity. Each round has its own trace and servers, and counts the second half of the trace.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use redis::Cmd;

use super::{MIB, SteadyArgs, cache_with, valkey_cache};
use crate::Failure;
use crate::measurements::{ISOCHRONE, Measurements, Unit};
use crate::process::resident_bytes;
use crate::redis_client::{Client, Database};
use crate::redis_load::{Server, noise};
use crate::setup::Setup;
use crate::valkey::{Sync, VALKEY};
use crate::zipf::Zipf;

const MEDIAN_BYTES: f64 = 1000.0;
/// The standard deviation of a size's logarithm. The mean size is then about 5 KB.
const SIGMA: f64 = 1.8;
const VALUE_BYTES_MAX: usize = 500_000;
/// All values together are about ten times the budget.
const KEYS_PER_MIB: u64 = 2000;
const READS_PER_KEY: u64 = 4;
const ZIPF_SKEW: f64 = 0.9;
const BATCH: usize = 50;

pub(super) fn record(setup: &Setup, args: &SteadyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for round in 0..args.rounds {
        let scratch = setup.scratch()?;
        let trace = Trace::new(args.budget_mib * KEYS_PER_MIB, round.into());
        let store = format!("evictable_bytes = \"{}MiB\"\nmemory_bytes = \"{}MiB\"", args.budget_mib, 3 * args.budget_mib);
        let daemon = Server::isochrone_with(setup, scratch.path(), &store, Some(&cache_with("disk = false")))?;
        let resident = trace.record(&daemon, ISOCHRONE, measurements)?;
        drop(daemon);

        let peer = valkey_cache(scratch.path(), Sync::Never, 0)?;
        let mut client = Client::open(peer.address, Database::Cache)?;
        let uncounted = resident_bytes(peer.process.pid())?.saturating_sub(client.info("used_memory")?);
        client.query::<()>(redis::cmd("CONFIG").arg("SET").arg("maxmemory").arg(resident.saturating_sub(uncounted)))?;
        trace.record(&peer, VALKEY, measurements)?;
    }
    Ok(())
}

struct Trace {
    sizes: Vec<usize>,
    reads: Vec<usize>,
}

impl Trace {
    fn new(keys: u64, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let sizes = (0..keys).map(|_| ((MEDIAN_BYTES * (SIGMA * normal(&mut random)).exp()) as usize).clamp(1, VALUE_BYTES_MAX)).collect();
        let zipf = Zipf::new(keys, ZIPF_SKEW);
        Self { sizes, reads: (0..keys * READS_PER_KEY).map(|_| zipf.sample(&mut random) as usize).collect() }
    }

    /// Runs the trace. Returns the server's resident memory at its end.
    fn record(&self, server: &Server, name: &str, measurements: &mut Measurements) -> Result<u64, Failure> {
        let mut client = Client::open(server.address, Database::Cache)?;
        let (warm_up, counted) = self.reads.split_at(self.reads.len() / 2);
        self.misses(&mut client, warm_up)?;
        let missed = self.misses(&mut client, counted)?;
        let bytes = |keys: &[usize]| keys.iter().map(|key| self.sizes[*key]).sum::<usize>() as f64;
        let resident = resident_bytes(server.process.pid())?;
        measurements.add("hit ratio by requests", Unit::Percent, name, [100.0 - 100.0 * missed.len() as f64 / counted.len() as f64]);
        measurements.add("hit ratio by bytes", Unit::Percent, name, [100.0 - 100.0 * bytes(&missed) / bytes(counted)]);
        measurements.add("resident memory", Unit::Mebibytes, name, [resident as f64 / MIB as f64]);
        Ok(resident)
    }

    /// Reads the keys, and fills and returns those that were missing.
    fn misses(&self, client: &mut Client, keys: &[usize]) -> Result<Vec<usize>, Failure> {
        let value = noise(VALUE_BYTES_MAX as u64);
        let mut missed = Vec::new();
        for batch in keys.chunks(BATCH) {
            let found = client.query_all::<Option<Vec<u8>>>(batch.iter().map(Cmd::get))?;
            let first = missed.len();
            missed.extend(batch.iter().zip(found).filter(|(_, found)| found.is_none()).map(|(key, _)| *key));
            client.run_all(missed[first..].iter().map(|key| Cmd::set(key, &value[..self.sizes[*key]])))?;
        }
        Ok(missed)
    }
}

/// A standard normal variate, by the Box-Muller transform.
fn normal(random: &mut SmallRng) -> f64 {
    let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
    radius * (std::f64::consts::TAU * random.random::<f64>()).cos()
}
