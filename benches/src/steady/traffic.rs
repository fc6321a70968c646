//! What fills of 20 KB send between three regions, beside what Valkey sends to two replicas.
//!
//! Each key is filled in one region, and every tenth is then read in the other two, which fill it with a value of their own after a
//! miss. Valkey gets one write for each key. The daemons' figure is that of UDP datagrams, with acknowledgements and gossip. Valkey's is that
//! of its replication streams.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use redis::Cmd;

use super::cache_with;
use super::report::{Report, Target};
use crate::Failure;
use crate::admin::{apply, await_drained, sent_bytes};
use crate::cluster::Cluster;
use crate::redis_client::{Client, Database};
use crate::setup::Setup;
use crate::valkey::{ReplicatedValkey, Sync};

const KEYS: u64 = 3000;
const VALUE_BYTES: usize = 20_000;
const REGIONS: u32 = 3;
const SHARED_EVERY: usize = 10;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for the fetches that follow replication.
const FETCH_PAUSE: Duration = Duration::from_secs(2);

/// Waits for the replicas, and returns the bytes that they were sent so far.
fn sent_to_replicas(valkey: &mut ReplicatedValkey) -> Result<u64, Failure> {
    valkey.await_replicas()?;
    valkey.client.info("total_net_repl_output_bytes")
}

/// The same for the daemons.
pub(super) fn sent_by_daemons(cluster: &Cluster) -> Result<u64, Failure> {
    await_drained(cluster, REPLICATION_TIMEOUT)?;
    sent_bytes(cluster)
}

/// Makes a value from a seed.
type Generator = fn(u64) -> Vec<u8>;

fn random_bytes(seed: u64) -> Vec<u8> {
    SmallRng::seed_from_u64(seed).random_iter().take(VALUE_BYTES).collect()
}

fn json_rows(seed: u64) -> Vec<u8> {
    let mut random = SmallRng::seed_from_u64(seed);
    let row =
        || format!(r#"{{"id":{},"price":{},"in_stock":{}}},"#, random.random::<u32>(), random.random::<u16>(), random.random::<bool>());
    std::iter::repeat_with(row).flat_map(String::into_bytes).take(VALUE_BYTES).collect()
}

fn sent_by_fills(setup: &Setup, setting: &str, value: Generator) -> Result<u64, Failure> {
    let cluster = Cluster::start_stable(setup)?;
    apply(cluster.region(0), &cache_with(setting))?;
    let client = |region: u32| Client::open(cluster.region(region).redis.ok_or("`dev` reported no Redis listener")?, Database::Cache);
    let before = sent_by_daemons(&cluster)?;
    client(0)?.run_all((0..KEYS).map(|key| Cmd::set(key, value(key))))?;
    for region in 1..REGIONS {
        await_drained(&cluster, REPLICATION_TIMEOUT)?;
        let mut client = client(region)?;
        for key in (0..KEYS).step_by(SHARED_EVERY) {
            if client.query::<Option<Vec<u8>>>(&Cmd::get(key))?.is_none() {
                client.query::<()>(&Cmd::set(key, value(key + KEYS * u64::from(region))))?;
            }
        }
        std::thread::sleep(FETCH_PAUSE);
    }
    let sent = sent_by_daemons(&cluster)? - before;
    for region in 0..REGIONS {
        let found: Vec<Option<Vec<u8>>> = client(region)?.query_all((0..KEYS).step_by(SHARED_EVERY).map(Cmd::get))?;
        if found.contains(&None) {
            return Err(format!("region {region} lacks a key that it has used").into());
        }
    }
    Ok(sent)
}

pub(super) fn measure(setup: &Setup, report: &mut Report) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let mut valkey = ReplicatedValkey::start(scratch.path(), Sync::Never, None, &[])?;
    let before = sent_to_replicas(&mut valkey)?;
    valkey.client.run_all((0..KEYS).map(|key| Cmd::set(key, random_bytes(key))))?;
    let theirs = (sent_to_replicas(&mut valkey)? - before) as f64 / KEYS as f64;
    let cases: [(_, _, Generator, _); 3] = [
        ("bytes sent for each key of 20 KB, random bytes", "", random_bytes, Target::None),
        ("the same, JSON", "", json_rows, Target::None),
        ("random bytes with replicate = \"keys\"", "replicate = \"keys\"", random_bytes, Target::AtMost(theirs / 5.0)),
    ];
    for (label, setting, value, target) in cases {
        report.add(label, [sent_by_fills(setup, setting, value)? as f64 / KEYS as f64, theirs], target);
    }
    Ok(())
}
