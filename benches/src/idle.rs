//! `idle`: the background traffic, connections and CPU time of a cluster of real daemons with proxies, on loopback without delays.
//!
//! The cluster is used once at every daemon, left alone until the connections of that have closed, and measured. Then it has to work from
//! cold: keys of each kind and a purge. Last, one daemon is killed. Traffic is UDP payload, which is about three quarters of the packets.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::Failure;
use crate::admin::{ADMIN_TOKEN, Scrape, bearer};
use crate::cluster::{REQUEST_TIMEOUT, Region};
use crate::fleet::{CLIENT_TOKEN, Fleet, FleetSpec, until};
use crate::http_client::{self, HttpConnection};
use crate::measurements::{Measurements, Unit, check_none_failed};
use crate::process::cpu_time;
use crate::servers::sample::median;
use crate::setup::Setup;
use crate::table::{Table, time};

const DETECTION_MAX: Duration = Duration::from_secs(10);

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct IdleArgs {
    /// The number of daemons.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(3..=200))]
    pub daemons: u32,
    /// The number of regions.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=200))]
    pub regions: u32,
    /// Connect every daemon to every other, which is the default of a cluster file.
    #[arg(long)]
    pub full_mesh: bool,
    /// Seconds between the last request and the measurement.
    #[arg(long, default_value_t = 120)]
    pub pause: u64,
    /// Seconds of measurement.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
}

/// Writes an eventual and a strong key at each daemon, and reads both at the next one. Returns the failed requests and the slowest.
fn exercise(daemons: &[Region], value: &str) -> Result<(u64, Duration), Failure> {
    let (mut failed, mut slowest) = (0, Duration::ZERO);
    for ((n, daemon), ns) in daemons.iter().enumerate().flat_map(|daemon| [(daemon, "data"), (daemon, "strong")]) {
        let (path, began) = (format!("/v1/kv/{ns}/idle/{n}"), Instant::now());
        let mut writer = HttpConnection::connect(daemon.http, REQUEST_TIMEOUT)?;
        let written = writer.round_trip(&http_client::with_body("PUT", &path, &bearer(CLIENT_TOKEN), value.as_bytes()))?;
        let session = bearer(CLIENT_TOKEN) + &format!("Isochrone-Session: {}\r\n", written.header("isochrone-session").unwrap_or_default());
        let mut reader = HttpConnection::connect(daemons[(n + 1) % daemons.len()].http, REQUEST_TIMEOUT)?;
        let read = reader.round_trip(&http_client::with_body("GET", &path, &session, b""))?;
        failed += u64::from(!written.is_ok()) + u64::from(read.body != value.as_bytes());
        slowest = slowest.max(began.elapsed());
    }
    Ok((failed, slowest))
}

/// The bytes that each daemon has sent, and its CPU time.
fn totals(daemons: &[Region]) -> Result<Vec<(u64, Duration)>, Failure> {
    let of = |daemon: &Region| Ok((Scrape::of(daemon.admin)?.sum("isochrone_gossip_udp_bytes_total", "\"sent\""), cpu_time(daemon.pid)?));
    daemons.iter().map(of).collect()
}

/// The median, mean and maximum over the daemons.
fn summary(values: &[f64]) -> [f64; 3] {
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    [median(values.iter().copied()).unwrap_or_default(), mean, values.iter().copied().fold(0.0, f64::max)]
}

/// A label, a unit, and the [`summary`] of the values.
type Cost = (&'static str, Unit, [f64; 3]);

/// Watches the daemons for `seconds`.
fn measure_idle(daemons: &[Region], seconds: u64) -> Result<[Cost; 3], Failure> {
    let before = totals(daemons)?;
    let mut bytes = Vec::new();
    let mut cpu_ms = Vec::new();
    sleep(Duration::from_secs(seconds));
    for (after, before) in totals(daemons)?.into_iter().zip(before) {
        bytes.push((after.0 - before.0) as f64 / seconds as f64);
        cpu_ms.push((after.1 - before.1).as_secs_f64() * 1e3 / seconds as f64);
    }
    let mut connections = Vec::new();
    for daemon in daemons {
        connections.push(Scrape::of(daemon.admin)?.sum("isochrone_gossip_connections", "") as f64);
    }
    Ok([
        ("sent each second", Unit::Bytes, summary(&bytes)),
        ("used each second", Unit::CpuMillis, summary(&cpu_ms)),
        ("open", Unit::Connections, summary(&connections)),
    ])
}

fn measure_purge(daemons: &[Region], table: &mut Table) -> Result<(), Failure> {
    let (mut conn, began) = (HttpConnection::connect(daemons[daemons.len() - 1].admin, REQUEST_TIMEOUT)?, Instant::now());
    let receipt: Value = serde_json::from_slice(
        conn.round_trip(&http_client::with_body("POST", "/v1/admin/purge", &bearer(ADMIN_TOKEN), br#"{"tag": "idle"}"#))?.body,
    )?;
    let confirmed: u64 = receipt["regions"].as_array().into_iter().flatten().filter_map(|region| region["confirmed"].as_u64()).sum();
    let measured = format!("{confirmed} in {}", time(began.elapsed()));
    table.add_verdict("daemons that confirm a purge", daemons.len().to_string(), measured, confirmed == daemons.len() as u64);
    Ok(())
}

/// Starts the daemons, and waits until all have their slots.
fn start_cluster(setup: &Setup, dir: &Path, args: IdleArgs) -> Result<Fleet, Failure> {
    let cluster_settings = if args.full_mesh { "" } else { "mesh = \"sparse\"" };
    Fleet::start(setup, dir, &FleetSpec { daemons: args.daemons, regions: args.regions, node_tables: "", cluster_settings })
}

/// Records the idle costs for the report, in consecutive periods.
pub(crate) fn record(setup: &Setup, args: IdleArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let fleet = start_cluster(setup, scratch.path(), args)?;
    let daemons = &fleet.daemons;
    let (failed, _) = exercise(daemons, "first")?;
    check_none_failed("writes and reads", failed)?;
    sleep(Duration::from_secs(args.pause));
    for _ in 0..rounds {
        for (label, unit, [median, _, most]) in measure_idle(daemons, args.seconds)? {
            measurements.add_own(&format!("median daemon: {label}"), unit, median);
            measurements.add_own(&format!("busiest daemon: {label}"), unit, most);
        }
    }
    Ok(())
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When the cluster does not start or settle.
pub fn run(setup: &Setup, args: IdleArgs) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let mesh = if args.full_mesh { "full" } else { "sparse" };
    let mut fleet = start_cluster(setup, scratch.path(), args)?;
    let daemons = &fleet.daemons;
    let mut table = Table::of_targets(format!("{} idle daemons in {} regions, {mesh} mesh", args.daemons, args.regions));
    let (failed_first, _) = exercise(daemons, "first")?;
    sleep(Duration::from_secs(args.pause));
    for (label, unit, [median, mean, most]) in measure_idle(daemons, args.seconds)? {
        table.note(format!("{unit} {label}: median, mean, most"), format!("{median:.0}, {mean:.0}, {most:.0}"));
    }
    measure_purge(daemons, &mut table)?;
    let (failed, slowest) = exercise(daemons, "second")?;
    table.expect_zero("failed writes and reads", failed_first + failed);
    table.note("the slowest write and read after the idle time", time(slowest));
    fleet.processes[1].kill();
    let knows = |daemon: &Region| Ok(Scrape::of(daemon.admin)?.sum("isochrone_gossip_members", "\"down\"") == 1);
    let others = || daemons.iter().filter(|daemon| daemon.pid != daemons[1].pid);
    let took = until("all know of the dead daemon", || others().try_fold(true, |all, daemon| if all { knows(daemon) } else { Ok(false) }))?;
    table.at_most("until all daemons report a killed one as down", DETECTION_MAX, took);
    println!("{table}");
    Ok(())
}
