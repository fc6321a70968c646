//! What the eviction policy keeps in a cache of about 2,000 entries.
//!
//! The client reads a key, and writes it after a miss. Redis gets as much memory as it needs for the number of entries that the daemon
//! holds, so the overhead per entry plays no part.

use std::path::Path;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use redis::Cmd;

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::{MIB, SteadyArgs, TURNOVERS, isochrone_cache, noise, redis_cache};
use crate::Failure;
use crate::resp::Sync;
use crate::setup::Setup;
use crate::zipf::Zipf;

const BUDGET_BYTES: u64 = 16 * MIB;
const MEMORY_BYTES: u64 = 8 * MIB;
const VALUE_BYTES: u64 = 8000;
const TURNOVER_WRITES: u64 = TURNOVERS * BUDGET_BYTES / VALUE_BYTES;
const HOT_KEYS: u64 = 50;
/// The hot keys are read after this many other writes.
const WRITES_PER_READ: u64 = 25;

const ZIPF_KEYS: u64 = 20_000;
const ZIPF_SKEW: f64 = 0.99;
const SCANS: u64 = 10;
const SCAN_KEYS: u64 = 1000;
const READS_PER_SCAN: u64 = 9000;

pub(super) fn measure(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let trace = args.trace.as_deref().map(read_trace).transpose()?;
    let (survivors, entries) = on_full_caches(setup, hot_survivors)?;
    report.add("entries in the cache for hit ratios", entries, Target::None);
    report.add(format!("of {HOT_KEYS} constantly read keys, those never evicted"), survivors, Target::AtLeast(HOT_KEYS as f64));
    for (name, keys) in [("Zipf with scans", Some(zipf_with_scans())), ("the trace", trace)] {
        let Some(keys) = keys else { continue };
        let (percent, _) = on_full_caches(setup, |client| hit_percent(client, &keys))?;
        report.add(format!("hit ratio in percent, {name}"), percent, Target::AtLeast(percent[1]));
    }
    Ok(())
}

/// Runs a workload on both servers. Returns its results, and the number of entries that each had before.
fn on_full_caches(setup: &Setup, workload: impl Fn(&mut Client) -> Result<f64, Failure>) -> Result<([f64; 2], [f64; 2]), Failure> {
    let scratch = setup.scratch()?;
    let value = noise(VALUE_BYTES);
    let fill = |count| (0..count).map(|number| Cmd::set(format!("old:{number}"), &value));
    let servers = [isochrone_cache(setup, scratch.path(), BUDGET_BYTES, MEMORY_BYTES)?, redis_cache(scratch.path(), Sync::Never, 0)?];
    let mut ours = Client::open(servers[0].address, Database::Cache)?;
    let mut theirs = Client::open(servers[1].address, Database::Cache)?;
    // One at a time, because Redis counts a pipeline's buffers against its memory.
    let turn_over = |client: &mut Client| fill(TURNOVER_WRITES).try_for_each(|command| client.query::<()>(&command));
    turn_over(&mut ours)?;
    let entries = ours.key_count()?;
    fill(entries).try_for_each(|command| theirs.query::<()>(&command))?;
    let used = theirs.info("used_memory")?;
    theirs.query::<()>(redis::cmd("CONFIG").arg("SET").arg("maxmemory").arg(used))?;
    turn_over(&mut theirs)?;
    let entries = [entries as f64, theirs.key_count()? as f64];
    Ok(([workload(&mut ours)?, workload(&mut theirs)?], entries))
}

fn hot_survivors(client: &mut Client) -> Result<f64, Failure> {
    let value = noise(VALUE_BYTES);
    let hot = || (0..HOT_KEYS).map(|number| format!("hot:{number}"));
    client.run_all(hot().map(|key| Cmd::set(key, &value)))?;
    let mut survivors = 0;
    for turn in 0..TURNOVER_WRITES / WRITES_PER_READ {
        client.run_all((0..WRITES_PER_READ).map(|number| Cmd::set(format!("cold:{turn}:{number}"), &value)))?;
        survivors = client.query_all::<Option<Vec<u8>>>(hot().map(Cmd::get))?.into_iter().flatten().count();
    }
    Ok(survivors as f64)
}

fn hit_percent(client: &mut Client, keys: &[u64]) -> Result<f64, Failure> {
    let value = noise(VALUE_BYTES);
    let mut hits = 0_u32;
    for key in keys {
        match client.query::<Option<Vec<u8>>>(&Cmd::get(key))? {
            Some(_) => hits += 1,
            None => client.query(&Cmd::set(key, &value))?,
        }
    }
    Ok(100.0 * f64::from(hits) / keys.len() as f64)
}

/// Popular keys, and a tenth of the requests in runs of keys that never return.
fn zipf_with_scans() -> Vec<u64> {
    let zipf = Zipf::new(ZIPF_KEYS, ZIPF_SKEW);
    let mut random = SmallRng::seed_from_u64(1);
    let mut keys = Vec::new();
    for scan in 0..SCANS {
        keys.extend((0..READS_PER_SCAN).map(|_| zipf.sample(&mut random)));
        keys.extend((0..SCAN_KEYS).map(|number| ZIPF_KEYS + scan * SCAN_KEYS + number));
    }
    keys
}

fn read_trace(path: &Path) -> Result<Vec<u64>, Failure> {
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    parse_trace(&bytes).map_err(|cause| format!("{} {cause}", path.display()).into())
}

fn parse_trace(bytes: &[u8]) -> Result<Vec<u64>, &'static str> {
    if bytes.starts_with(b"\xfd7zXZ\0") || bytes.starts_with(b"\x1f\x8b") {
        return Err("is compressed; unpack it first");
    }
    match bytes.as_chunks() {
        (keys @ [_, ..], []) => Ok(keys.iter().map(|key| u32::from_be_bytes(*key).into()).collect()),
        _ => Err("is not a list of 32-bit keys"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_big_endian_and_anything_else_is_refused() {
        assert_eq!(parse_trace(&[0, 0, 1, 0, 0, 0, 0, 7]), Ok(vec![256, 7]));
        assert_eq!(parse_trace(b"\xfd7zXZ\0\0\0"), Err("is compressed; unpack it first"));
        assert!(parse_trace(b"").is_err() && parse_trace(&[0; 5]).is_err());
    }
}
