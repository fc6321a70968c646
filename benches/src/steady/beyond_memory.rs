//! Reads of ten times more data than memory, beside memcached with extstore. Redis cannot serve that.
//!
//! Each server has half of `--budget-mib` as memory, and twice the size of the data on disk. Every key is written three times, and then
//! read by a Zipf distribution over 50 connections. The kernel's page cache is not limited, so neither waits for the device on a machine
//! with spare memory.

use std::path::Path;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use super::report::{Report, Target};
use super::{MIB, SteadyArgs, TURNOVERS, isochrone_cache, noise};
use crate::flood::{self, Request, Work};
use crate::memory::load;
use crate::process::{Process, resident_bytes};
use crate::servers::sample::median;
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

pub(super) fn measure(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let version = debian::ensure("memcached", || debian::version("memcached", "-V"))?;
    let scratch = setup.scratch()?;
    let memory = args.budget_mib * MIB / 2;
    let keys = DATA_PER_MEMORY * memory / VALUE_BYTES;
    let disk = 2 * DATA_PER_MEMORY * memory;
    let daemon = isochrone_cache(setup, scratch.path(), disk, memory)?;
    let (process, address) = start_memcached(scratch.path(), memory, disk)?;
    let key = Request::with_placeholder("key:");
    let value = noise(VALUE_BYTES);
    for _ in 0..TURNOVERS {
        load(daemon.address, &daemon.process, &Request::set("key:", value.as_bytes()), keys)?;
        // memcached evicts what it cannot flush in time, so it gets one write at a time.
        flood::run(address, 1, &Request::memcached(&memcached::set(&key, value.as_bytes())), Work::Each { keys })?;
    }
    let reads = [(daemon.address, Request::resp(&[b"GET", key.as_bytes()])), (address, Request::memcached(&memcached::get(&key)))];
    let popular = Zipf::new(keys, SKEW);
    let mut rates = [Vec::new(), Vec::new()];
    let mut hits = [Vec::new(), Vec::new()];
    for _ in 0..=args.rounds {
        for (side, (address, request)) in reads.iter().enumerate() {
            let work = Work::Popular { keys: popular, end: Instant::now() + Duration::from_secs(args.seconds) };
            let result = flood::run(*address, CONNECTIONS, request, work)?;
            let found = result.times.count().saturating_sub(result.failed) as f64;
            rates[side].push(found / result.took.as_secs_f64());
            hits[side].push(100.0 * found / result.times.count() as f64);
        }
    }
    // The first round warms the memory.
    let medians = |rounds: [Vec<f64>; 2]| rounds.map(|figures| median(figures.into_iter().skip(1)).unwrap_or_default());
    let label = format!("hits per second on {} MiB with {} MiB of memory, beside memcached {version}", disk / 2 / MIB, memory / MIB);
    report.add(label, medians(rates), Target::None);
    report.add("their share of the reads, in percent", medians(hits), Target::None);
    let resident = [resident_bytes(daemon.process.pid())?, resident_bytes(process.pid())?];
    report.add("resident memory then, in MiB", resident.map(|bytes| bytes as f64 / MIB as f64), Target::None);
    Ok(())
}

fn start_memcached(dir: &Path, memory_bytes: u64, disk_bytes: u64) -> Result<(Process, std::net::SocketAddr), Failure> {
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
