//! Reads of ten times more data than memory, beside memcached with extstore. Valkey cannot serve that.
//!
//! Each server has half of `--budget-mib` as memory, and twice the size of the data on disk. Every key is written three times, and then
//! read by a Zipf distribution over 50 connections, and then over 4. Meanwhile the server's files are dropped from the page cache again and
//! again, and one more client reads the most popular key, with pauses of 2 ms.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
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
use crate::{Failure, debian, memcached, resp};

const DATA_PER_MEMORY: u64 = 10;
const VALUE_BYTES: u64 = 4000;
const SKEW: f64 = 0.9;
const CONNECTIONS: u32 = 50;
/// With these, a hit does not queue behind dozens of other requests.
const FEW_CONNECTIONS: u32 = 4;
/// extstore evicts values if the disk is slow while they are loaded. It has not done the same work then.
const HIT_PERCENT_MIN: f64 = 80.0;
/// extstore needs a page for each of its buckets, and some for compaction.
const PAGES: u64 = 40;
const WRITE_BUFFER_MIB: u64 = 4;
const MEMCACHED_WRITES_PER_SECOND: u32 = 20_000;
const DROP_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_PAUSE: Duration = Duration::from_millis(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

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
    // memcached evicts what it cannot flush in time. So it goes first, while the disk is idle, and gets its writes slowly.
    let start = Instant::now();
    let end = start + Duration::from_secs(TURNOVERS * keys).div_f64(MEMCACHED_WRITES_PER_SECOND.into());
    let writes = Work::Paced { from: 0, keys, rate: MEMCACHED_WRITES_PER_SECOND, start, end };
    flood::run(address, 1, &Request::memcached(&memcached::set(&key, value.as_bytes())), writes)?;
    for _ in 0..TURNOVERS {
        fill(daemon.address, &Request::set("key:", value.as_bytes()), keys)?;
    }
    rustix::fs::sync();
    let reads = [(daemon.address, Request::resp(&[b"GET", key.as_bytes()])), (address, Request::memcached(&memcached::get(&key)))];
    let first = format!("key:{}", flood::format_key_number(0));
    let probes = [
        Probe { request: resp::command(&[b"GET", first.as_bytes()]), response: format!("${VALUE_BYTES}\r\n{value}\r\n") },
        Probe { request: memcached::get(&first), response: format!("VALUE {first} 0 {VALUE_BYTES}\r\n{value}\r\nEND\r\n") },
    ];
    let pids = [daemon.process.pid(), process.pid()];
    let popular = Zipf::new(keys, SKEW);
    let round = |side: usize, _| {
        let (address, request) = &reads[side];
        let read = |connections| {
            let end = Instant::now() + Duration::from_secs(args.seconds);
            let load = || flood::run(*address, connections, request, Work::Popular { keys: popular, end });
            read_cold(load, || probes[side].run(*address, end), scratches[side].path(), end)
        };
        let results = read(CONNECTIONS)?;
        let [_, light_probes] = read(FEW_CONNECTIONS)?;
        Ok((results, light_probes, resident_bytes(pids[side])?))
    };
    // The first round warms the memory.
    let samples: [_; 2] = alternate(1 + args.rounds, round)?;
    for (server, samples) in [ISOCHRONE, "memcached"].into_iter().zip(samples) {
        for ([all, probes], light_probes, resident) in samples.into_iter().skip(1) {
            let hits = all.times.count().saturating_sub(all.failed) as f64;
            let hit_percent = 100.0 * hits / all.times.count() as f64;
            if hit_percent < HIT_PERCENT_MIN {
                return Err(format!("{server} has kept the values of only {hit_percent:.0} % of the reads; run this section again").into());
            }
            let p99_ms = |result: &FloodResult| [result.times.quantile(0.99).as_secs_f64() * 1e3];
            measurements.add("hits", Unit::PerSecond, server, [hits / all.took.as_secs_f64()]);
            measurements.add("all reads", Unit::P99Millis, server, p99_ms(&all));
            measurements.add("hits in memory", Unit::P99Millis, server, p99_ms(&probes));
            measurements.add("hits in memory, beside 4 connections", Unit::P99Millis, server, p99_ms(&light_probes));
            measurements.add("hit ratio", Unit::Percent, server, [hit_percent]);
            measurements.add("resident memory", Unit::Mebibytes, server, [resident as f64 / MIB as f64]);
        }
    }
    Ok(())
}

/// Runs both clients, and keeps their server's files out of the page cache.
fn read_cold(
    load: impl FnOnce() -> Result<FloodResult, Failure> + Send,
    probe: impl FnOnce() -> Result<FloodResult, Failure> + Send,
    files: &Path,
    end: Instant,
) -> Result<[FloodResult; 2], Failure> {
    thread::scope(|scope| {
        let all = scope.spawn(load);
        let probes = scope.spawn(probe);
        while Instant::now() < end {
            drop_from_page_cache(files);
            thread::sleep(DROP_INTERVAL);
        }
        Ok([all.join().map_err(|_| "a client panicked")??, probes.join().map_err(|_| "a client panicked")??])
    })
}

/// A client of the most popular key. It blocks, because the timers of an asynchronous one are up to a millisecond late.
struct Probe {
    request: Vec<u8>,
    response: String,
}

impl Probe {
    fn run(&self, address: SocketAddr, end: Instant) -> Result<FloodResult, Failure> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        let mut result = FloodResult::default();
        let mut response = vec![0; self.response.len()];
        while Instant::now() < end {
            thread::sleep(PROBE_PAUSE);
            let sent = Instant::now();
            stream.write_all(&self.request)?;
            stream.read_exact(&mut response).map_err(|error| format!("the most popular key was not read: {error}"))?;
            result.times.record(sent.elapsed());
            if response != self.response.as_bytes() {
                return Err("the most popular key has another value".into());
            }
        }
        Ok(result)
    }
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
