//! Many small objects in little memory. Checks that all memory is accounted for, and that the proxy never stalls.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::origin::Origin;
use super::proxies::start_isochrone;
use crate::Failure;
use crate::http_client::{self, HttpConnection};
use crate::latency::Latencies;
use crate::process::resident_bytes;
use crate::servers::wrk::Wrk;
use crate::setup::Setup;
use crate::table::{Table, bytes};

const TIMEOUT: Duration = Duration::from_secs(30);
const BUDGET_MIB: u64 = 512;
/// The interval between the requests that probe for stalls.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// How long the load runs between memory samples.
const LOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Few connections, so that the probe detects stalls in the proxy and not queueing for the CPUs.
const CONNECTIONS: u32 = 4;

pub(super) fn measure(setup: &Setup, dir: &Path, objects: u64) -> Result<Table, Failure> {
    let origin = Origin::start(dir)?;
    let proxy = start_isochrone(setup, dir, origin.at.address, BUDGET_MIB)?;
    let before = resident_bytes(proxy.plain.pid)?;
    let url = format!("http://{}/small/", proxy.plain.address);
    let wrk = Wrk { url, connections: CONNECTIONS, is_new: true };
    let (is_over, began) = (AtomicBool::new(false), Instant::now());
    let (filled, pauses, beside, returned) = thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(proxy.plain.address, &is_over));
        // The control: a stall that also affects the origin is caused by the machine.
        let control = scope.spawn(|| watch(origin.at.address, &is_over));
        let returning = scope.spawn(|| request_twice(proxy.plain.address, &is_over));
        let filled = fill(&wrk, dir, objects, proxy.plain.pid);
        is_over.store(true, Ordering::Relaxed);
        let [pauses, beside] = [watcher, control].map(|watcher| watcher.join().map_err(|_| "a watcher panicked"));
        (filled, pauses, beside, returning.join().map_err(|_| "a client panicked"))
    });
    let ((stored, most), pauses) = (filled?, pauses??);
    let mut table = Table::of_targets(format!("{stored} objects of 50 bytes, each requested once, in {BUDGET_MIB} MiB"));
    let bound = (BUDGET_MIB << 20) / 10 * 11;
    table.note("further objects, requested twice", returned??.to_string());
    table.note("memory before", bytes(before));
    table.add_verdict("peak memory (VmRSS)", format!("<= {}", bytes(bound)), bytes(most), most <= bound);
    table.at_most("slowest response from memory meanwhile", Duration::from_millis(20), pauses.max());
    table.note("all responses from memory meanwhile", pauses.summary());
    table.note("the origin's own responses meanwhile", beside??.summary());
    table.note("objects a second", format!("{:.0}", stored as f64 / began.elapsed().as_secs_f64()));
    Ok(table)
}

/// Requests new URLs until `objects` have been served. Returns their number and the highest resident memory seen.
fn fill(wrk: &Wrk, dir: &Path, objects: u64, pid: u32) -> Result<(u64, u64), Failure> {
    let (mut stored, mut most) = (0, 0);
    while stored < objects {
        let result = wrk.run(dir, LOAD_INTERVAL)?;
        if result.succeeded == 0 {
            return Err("no request succeeded".into());
        }
        stored += result.succeeded;
        most = most.max(resident_bytes(pid)?);
    }
    Ok((stored, most))
}

/// Requests new URLs twice each. A full cache admits only URLs that are requested again, so without these nothing would be evicted.
fn request_twice(address: std::net::SocketAddr, is_over: &AtomicBool) -> Result<u64, Failure> {
    let (mut conn, mut objects) = (HttpConnection::connect(address, TIMEOUT)?, 0);
    while !is_over.load(Ordering::Relaxed) {
        let request = http_client::get(&format!("/small/twice-{objects}"));
        conn.round_trip(&request)?;
        conn.round_trip(&request)?;
        objects += 1;
    }
    Ok(objects)
}

/// Measures latency by requesting one URL repeatedly, which keeps it cached.
fn watch(address: std::net::SocketAddr, is_over: &AtomicBool) -> Result<Latencies, Failure> {
    let (mut conn, mut times) = (HttpConnection::connect(address, TIMEOUT)?, Latencies::default());
    conn.round_trip(&http_client::get("/1k"))?;
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        conn.round_trip(&http_client::get("/1k"))?;
        times.record(began.elapsed());
        thread::sleep(PROBE_INTERVAL);
    }
    Ok(times)
}
