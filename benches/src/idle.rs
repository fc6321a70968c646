//! `idle`: the background traffic, connections and CPU time of a cluster of real daemons with proxies, on loopback without delays.
//!
//! The cluster is used once at every daemon, left alone until the connections of that have closed, and measured. Then it has to work from
//! cold: keys of each kind and a purge. Last, one daemon is killed. Traffic is UDP payload, which is about three quarters of the packets.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;
use serde_json::Value;

use crate::Failure;
use crate::admin::{self, Scrape};
use crate::cluster::{REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};
use crate::process::{Process, cpu_time};
use crate::setup::Setup;
use crate::single;
use crate::table::{Table, time};

const SETTLE_MAX: Duration = Duration::from_secs(300);
const DETECTION_MAX: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);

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

/// Starts daemon `n`, which joins through `seed` if there is one. Returns its peer address too.
fn start(setup: &Setup, dir: &Path, n: u32, region: String, seed: Option<SocketAddr>) -> Result<(Region, Process, SocketAddr), Failure> {
    let (own, (http, admin, proxy, peer)) = (dir.join(n.to_string()), (free_address(), free_address(), free_address(), free_address()));
    single::issue_certificate(setup, &dir.join("ca"), &region, &own)?;
    let join = seed.map(|seed| format!("join = [\"{seed}\"]\n")).unwrap_or_default();
    let node_file = format!(
        "[node]\ncluster = \"bench\"\nregion = \"{region}\"\ndata_dir = \"data\"\n[http]\nlisten = \"{http}\"\n[admin]\nlisten = \"{admin}\"\n\
         [proxy]\nlisten = \"{proxy}\"\n[auth]\nmode = \"none\"\n\
         [peer]\nlisten = \"{peer}\"\nca = \"ca.crt\"\ncert = \"node.crt\"\nkey = \"node.key\"\n{join}"
    );
    fs::write(own.join("node.toml"), node_file)?;
    let mut process = single::serve(&setup.binary, &own.join("node.toml"), &own.join("log"))?;
    let daemon = Region { name: region, http, admin, proxy: Some(proxy), redis: None, pid: process.pid(), data: own };
    let ready = until("a daemon is ready", || if process.has_ended() { Err("a daemon has exited".into()) } else { Ok(daemon.is_ready()) });
    ready.map_err(|error| format!("{error}:\n{}", process.log_tail_text()))?;
    Ok((daemon, process, peer))
}

fn until(what: &str, mut holds: impl FnMut() -> Result<bool, Failure>) -> Result<Duration, Failure> {
    let began = Instant::now();
    while !holds()? {
        if began.elapsed() > SETTLE_MAX {
            return Err(format!("timed out waiting until {what}").into());
        }
        sleep(POLL);
    }
    Ok(began.elapsed())
}

/// Writes an eventual and a strong key at each daemon, and reads both at the next one. Returns the failed requests and the slowest.
fn exercise(daemons: &[Region], value: &str) -> Result<(u64, Duration), Failure> {
    let (mut failed, mut slowest) = (0, Duration::ZERO);
    for ((n, daemon), ns) in daemons.iter().enumerate().flat_map(|daemon| [(daemon, "data"), (daemon, "strong")]) {
        let (path, began) = (format!("/v1/kv/{ns}/idle/{n}"), Instant::now());
        let mut writer = HttpConnection::connect(daemon.http, REQUEST_TIMEOUT)?;
        let written = writer.round_trip(&http_client::put(&path, value.as_bytes()))?;
        let session = format!("Isochrone-Session: {}\r\n", written.header("isochrone-session").unwrap_or_default());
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

fn summary(mut values: Vec<u64>) -> String {
    values.sort_unstable();
    format!("{}, {}, {}", values[values.len() / 2], values.iter().sum::<u64>() / values.len() as u64, values[values.len() - 1])
}

fn measure_idle(daemons: &[Region], seconds: u64, table: &mut Table) -> Result<(), Failure> {
    let before = totals(daemons)?;
    sleep(Duration::from_secs(seconds));
    let used: Vec<_> = totals(daemons)?.iter().zip(before).map(|(after, before)| (after.0 - before.0, after.1 - before.1)).collect();
    let connections = daemons.iter().map(|daemon| Ok(Scrape::of(daemon.admin)?.sum("isochrone_gossip_connections", "")));
    table.note("bytes per second of a daemon: median, mean, most", summary(used.iter().map(|(bytes, _)| bytes / seconds).collect()));
    table.note("its connections", summary(connections.collect::<Result<_, Failure>>()?));
    table.note("its CPU time in milliseconds per second", summary(used.iter().map(|(_, cpu)| cpu.as_millis() as u64 / seconds).collect()));
    Ok(())
}

fn measure_purge(daemons: &[Region], table: &mut Table) -> Result<(), Failure> {
    let (mut conn, began) = (HttpConnection::connect(daemons[daemons.len() - 1].admin, REQUEST_TIMEOUT)?, Instant::now());
    let receipt: Value =
        serde_json::from_slice(conn.round_trip(&http_client::with_body("POST", "/v1/admin/purge", "", br#"{"tag": "idle"}"#))?.body)?;
    let confirmed: u64 = receipt["regions"].as_array().into_iter().flatten().filter_map(|region| region["confirmed"].as_u64()).sum();
    let measured = format!("{confirmed} in {}", time(began.elapsed()));
    table.add_verdict("daemons that confirm a purge", daemons.len().to_string(), measured, confirmed == daemons.len() as u64);
    Ok(())
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// When the cluster does not start or settle.
pub fn run(setup: &Setup, args: IdleArgs) -> Result<(), Failure> {
    let (scratch, mesh) = (setup.scratch()?, if args.full_mesh { "full" } else { "sparse" });
    single::create_authority(setup, &scratch.path().join("ca"))?;
    let (mut daemons, mut processes, mut seed) = (Vec::new(), Vec::new(), None);
    for n in 0..args.daemons {
        let (daemon, process, peer) = start(setup, scratch.path(), n, format!("region-{}", n % args.regions), seed)?;
        if seed.is_none() && !args.full_mesh {
            admin::apply(&daemon, "mesh = \"sparse\"\n")?;
        }
        seed.get_or_insert(peer);
        daemons.push(daemon);
        processes.push(process);
    }
    until("all daemons have their slots", || {
        let placement = admin::get_json(daemons[0].admin, "/v1/admin/placement")?;
        Ok(placement["slots_moving"] == 0 && placement["slots_by_node"].as_object().is_some_and(|nodes| nodes.len() == daemons.len()))
    })?;
    let mut table = Table::of_targets(format!("{} idle daemons in {} regions, {mesh} mesh", args.daemons, args.regions));
    let (failed_first, _) = exercise(&daemons, "first")?;
    sleep(Duration::from_secs(args.pause));
    measure_idle(&daemons, args.seconds, &mut table)?;
    measure_purge(&daemons, &mut table)?;
    let (failed, slowest) = exercise(&daemons, "second")?;
    table.expect_zero("failed writes and reads", failed_first + failed);
    table.note("the slowest write and read after the idle time", time(slowest));
    processes[1].kill();
    let knows = |daemon: &Region| Ok(Scrape::of(daemon.admin)?.sum("isochrone_gossip_members", "\"down\"") == 1);
    let others = || daemons.iter().filter(|daemon| daemon.pid != daemons[1].pid);
    let took = until("all know of the dead daemon", || others().try_fold(true, |all, daemon| if all { knows(daemon) } else { Ok(false) }))?;
    table.at_most("until all daemons report a killed one as down", DETECTION_MAX, took);
    println!("{table}");
    Ok(())
}
