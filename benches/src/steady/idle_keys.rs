//! A server with default settings that holds many keys of 100 bytes, each written three times, and has nothing to do.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::writes::written_when_quiet;
use super::{MIB, SteadyArgs, TURNOVERS, noise};
use crate::Failure;
use crate::flood::Request;
use crate::memory::load;
use crate::process::{self, cpu_time, disk_bytes, file_traffic};
use crate::redis_load::{ROUND_TIMEOUT, Server};
use crate::resp::Sync;
use crate::servers::sample::median;
use crate::setup::Setup;

const VALUE_BYTES: u64 = 100;
const FILE_MIB_PER_MILLION: f64 = 250.0;
/// What an idle server may use beyond an empty one. It allows for the noise of both measurements.
const CPU_PERCENT_MARGIN: f64 = 0.3;
const READ_KB_MARGIN: f64 = 10.0;

#[derive(Clone, Copy)]
struct IdleCost {
    cpu_percent: f64,
    read_kb_per_second: f64,
}

struct Figures {
    empty: IdleCost,
    full: IdleCost,
    file_mib: f64,
    count_ms: f64,
    scan_seconds: f64,
}

pub(super) fn measure(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let ours = figures(&Server::isochrone(setup, scratch.path(), "")?, args, scratch.path())?;
    let theirs = figures(&Server::redis(scratch.path(), Sync::EverySecond, &[])?, args, scratch.path())?;
    let both = |figure: fn(&Figures) -> f64| [figure(&ours), figure(&theirs)];
    let files_max = Target::AtMost(FILE_MIB_PER_MILLION * (args.keys as f64 / 1e6).max(1.0));
    report.add(format!("files for {} keys of 100 bytes, in MiB", args.keys), both(|of| of.file_mib), files_max);
    report.add("idle CPU when empty, in percent", both(|of| of.empty.cpu_percent), Target::None);
    report.add("with those keys", both(|of| of.full.cpu_percent), Target::AtMost(ours.empty.cpu_percent + CPU_PERCENT_MARGIN));
    let reads_max = Target::AtMost(ours.empty.read_kb_per_second + READ_KB_MARGIN);
    report.add("idle reads with those keys, in KB/s", both(|of| of.full.read_kb_per_second), reads_max);
    report.add("DBSIZE, in ms", both(|of| of.count_ms), Target::AtMost(10.0));
    report.add("redis-cli --scan, in s", both(|of| of.scan_seconds), Target::AtMost(theirs.scan_seconds));
    Ok(())
}

fn figures(server: &Server, args: &SteadyArgs, dir: &Path) -> Result<Figures, Failure> {
    let period = Duration::from_secs(10 * args.seconds);
    written_when_quiet(server)?;
    let empty = idle_cost(server, period)?;
    for _ in 0..TURNOVERS {
        load(server.address, &server.process, &Request::set("key:", noise(VALUE_BYTES).as_bytes()), args.keys)?;
    }
    written_when_quiet(server)?;
    let full = idle_cost(server, period)?;
    let file_mib = disk_bytes(&server.data)? as f64 / MIB as f64;
    let mut client = Client::open(server.address, Database::Cache)?;
    let count_ms = 1e3 * median_seconds(args, "DBSIZE", || client.key_count())?;
    let scan_seconds = median_seconds(args, "SCAN", || {
        let mut scan = Command::new("redis-cli");
        scan.args(["-p", &server.address.port().to_string(), "--scan"]);
        Ok(process::output(&mut scan, &dir.join("client.log"), ROUND_TIMEOUT)?.lines().count() as u64)
    })?;
    Ok(Figures { empty, full, file_mib, count_ms, scan_seconds })
}

fn idle_cost(server: &Server, period: Duration) -> Result<IdleCost, Failure> {
    let pid = server.process.pid();
    let cpu_before = cpu_time(pid)?;
    let read_before = file_traffic(pid)?.read;
    std::thread::sleep(period);
    let cpu_percent = 100.0 * (cpu_time(pid)? - cpu_before).div_duration_f64(period);
    Ok(IdleCost { cpu_percent, read_kb_per_second: (file_traffic(pid)?.read - read_before) as f64 / 1e3 / period.as_secs_f64() })
}

/// Times a command that must find every key.
fn median_seconds(args: &SteadyArgs, name: &str, mut count: impl FnMut() -> Result<u64, Failure>) -> Result<f64, Failure> {
    let mut seconds = Vec::new();
    for _ in 0..args.rounds {
        let started = Instant::now();
        let found = count()?;
        seconds.push(started.elapsed().as_secs_f64());
        if found != args.keys {
            return Err(format!("{name} found {found} of {} keys", args.keys).into());
        }
    }
    Ok(median(seconds.into_iter()).unwrap_or_default())
}
