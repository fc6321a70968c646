//! Reads of ten times more data than memory, beside memcached with extstore. Valkey cannot serve that.
//!
//! Each server has half of `--budget-mib` as memory, and twice the size of the data on disk. Every key is written three times, and then
//! read by a Zipf distribution over 50 connections. Meanwhile the server's files are dropped from the page cache again and again, and one
//! more client reads the most popular key every millisecond.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;
use rustix::fs::{Advice, fadvise};

use super::{MIB, SteadyArgs, TURNOVERS, isochrone_cache};
use crate::flood::{self, FloodResult, Request, Work};
use crate::measurements::{ISOCHRONE, Measurements, Unit};
use crate::process::{Process, resident_bytes};
use crate::redis_load::{fill, noise};
use crate::servers::sample::alternate;
use crate::servers::started;
use crate::setup::Setup;
use crate::zipf::Zipf;
use crate::{Failure, debian, memcached};

const DATA_PER_MEMORY: u64 = 10;
const VALUE_BYTES: u64 = 4000;
const SKEW: f64 = 0.9;
const CONNECTIONS: u32 = 50;
/// extstore needs a page for each of its buckets, and some for compaction.
const PAGES: u64 = 40;
const WRITE_BUFFER_MIB: u64 = 4;
const DROP_INTERVAL: Duration = Duration::from_millis(50);
const PROBES_PER_SECOND: u32 = 1000;

pub(super) fn record(setup: &Setup, args: &SteadyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    debian::ensure("memcached", || debian::version("memcached", "-V"))?;
    let scratches = [setup.scratch()?, setup.scratch()?];
    let memory = args.budget_mib * MIB / 2;
    let keys = DATA_PER_MEMORY * memory / VALUE_BYTES;
    let disk = 2 * DATA_PER_MEMORY * memory;
    let daemon = isochrone_cache(setup, scratches[0].path(), disk, memory)?;
    let (process, address) = start_memcached(scratches[1].path(), memory, disk)?;
    let key = Request::with_placeholder("key:");
    let value = noise(VALUE_BYTES);
    for _ in 0..TURNOVERS {
        fill(daemon.address, &Request::set("key:", value.as_bytes()), keys)?;
        // memcached evicts what it cannot flush in time, so it gets one write at a time.
        flood::run(address, 1, &Request::memcached(&memcached::set(&key, value.as_bytes())), Work::Each { keys })?;
    }
    rustix::fs::sync();
    let reads = [(daemon.address, Request::resp(&[b"GET", key.as_bytes()])), (address, Request::memcached(&memcached::get(&key)))];
    let pids = [daemon.process.pid(), process.pid()];
    let popular = Zipf::new(keys, SKEW);
    let round = |side: usize, _| {
        let (address, request) = &reads[side];
        let results = read_cold(*address, request, popular, scratches[side].path(), Duration::from_secs(args.seconds))?;
        Ok((results, resident_bytes(pids[side])?))
    };
    // The first round warms the memory.
    let samples: [_; 2] = alternate(1 + args.rounds, round)?;
    for (server, samples) in [ISOCHRONE, "memcached"].into_iter().zip(samples) {
        for ([all, probes], resident) in samples.into_iter().skip(1) {
            let hits = all.times.count().saturating_sub(all.failed) as f64;
            let p99_ms = |result: &FloodResult| [result.times.quantile(0.99).as_secs_f64() * 1e3];
            measurements.add("hits", Unit::PerSecond, server, [hits / all.took.as_secs_f64()]);
            measurements.add("all reads", Unit::P99Millis, server, p99_ms(&all));
            measurements.add("hits in memory", Unit::P99Millis, server, p99_ms(&probes));
            measurements.add("hit ratio", Unit::Percent, server, [100.0 * hits / all.times.count() as f64]);
            measurements.add("resident memory", Unit::Mebibytes, server, [resident as f64 / MIB as f64]);
        }
    }
    Ok(())
}

/// The results of all keys' reads, and of the most popular key's.
fn read_cold(address: SocketAddr, request: &Request, keys: Zipf, files: &Path, time: Duration) -> Result<[FloodResult; 2], Failure> {
    let start = Instant::now();
    let end = start + time;
    thread::scope(|scope| {
        let all = scope.spawn(|| flood::run(address, CONNECTIONS, request, Work::Popular { keys, end }));
        let probes = scope.spawn(|| probe(address, request, end));
        while Instant::now() < end {
            drop_from_page_cache(files);
            thread::sleep(DROP_INTERVAL);
        }
        Ok([all.join().map_err(|_| "a client panicked")??, probes.join().map_err(|_| "a client panicked")??])
    })
}

/// Reads key 0 at a fixed rate.
fn probe(address: SocketAddr, request: &Request, end: Instant) -> Result<FloodResult, Failure> {
    flood::run(address, 1, request, Work::Paced { from: 0, keys: 1, rate: PROBES_PER_SECOND, start: Instant::now(), end })
}

/// Skips the files that disappear meanwhile.
fn drop_from_page_cache(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => drop_from_page_cache(&entry.path()),
            Ok(kind) if kind.is_file() => drop(File::open(entry.path()).map(|file| fadvise(file, 0, None, Advice::DontNeed))),
            _ => {}
        }
    }
}

fn start_memcached(dir: &Path, memory_bytes: u64, disk_bytes: u64) -> Result<(Process, SocketAddr), Failure> {
    let address = free_address();
    let page_mib = (disk_bytes / PAGES / MIB).next_multiple_of(WRITE_BUFFER_MIB);
    let sizes = format!("ext_page_size={page_mib},ext_wbuf_size={WRITE_BUFFER_MIB},ext_path=extstore:{}M", PAGES * page_mib);
    // By default, extstore starts to flush so late that it evicts most of the keys while they are loaded.
    let extstore = format!("ext_item_age=0,ext_max_sleep=1000,{sizes}");
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut command = debian::program("memcached");
    // `-u` applies only to root, for which it is required.
    command.current_dir(dir).args(["-u", "root", "-l", "127.0.0.1", "-U", "0", "-o", &extstore]);
    for (flag, number) in [("-p", address.port().into()), ("-m", memory_bytes / MIB), ("-t", threads as u64)] {
        command.arg(flag).arg(number.to_string());
    }
    Ok((started(&mut command, &dir.join("memcached.log"), address)?, address))
}
