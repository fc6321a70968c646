//! `purge`: the proxies of three regions as one cache, with the published inter-region delays.
//!
//! Tag purges follow a fixed schedule, a third of them in each region. They run at a low rate first, and then at the full rate while one
//! connection measures hits. A region applies a purge before it sends its confirmation, so its time in the receipt, minus the return trip,
//! is an upper bound.
//!
//! Origin load is compared with a single cache, which would fetch each distinct URL once.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::Value;

use super::origin::ScriptedOrigin;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};
use crate::latency::Latencies;
use crate::measurements::{Measurements, Unit, check_none_failed};
use crate::pace::{Schedule, wait_until};
use crate::setup::Setup;
use crate::table::{Table, time};
use crate::zipf::Zipf;
use crate::{Failure, admin};

const ORIGINS: u64 = 10;
const PAGES: u64 = 10_000;
/// The total number of client connections in all regions.
const CLIENTS: u32 = 96;
/// A purge rate, per second, that is too low to keep a CPU busy.
const LOW_RATE: u32 = 30;

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct RegionsArgs {
    /// Seconds of purges at the full rate.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Purges per second.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=2000))]
    pub rate: u32,
    /// Requests of the Zipf load.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    pub requests: u32,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster does not start, or a request fails.
pub fn run(setup: &Setup, args: RegionsArgs) -> Result<(), Failure> {
    let (cluster, origin) = start(setup)?;

    let mut table = Table::of_targets("Three regions as one cache");
    let shielded = origin_load(&cluster, &origin, "shielded", args.requests)?;
    table.add_verdict("requests at the origin / one cache's, shield = true", "<= 1.10", format!("{shielded:.2}"), shielded <= 1.1);
    table.note("the same without, the origin 20 ms away", format!("{:.2}", origin_load(&cluster, &origin, "plain", args.requests)?));

    let (long, short) = (Duration::from_secs(args.seconds), Duration::from_secs(args.seconds.div_ceil(6)));
    add_verdicts(&mut table, LOW_RATE, &purges(&cluster, LOW_RATE, short)?);
    let mut calm = hits(cluster.region(0), short)?;
    let busy = thread::scope(|scope| {
        let busy = scope.spawn(|| hits(cluster.region(0), long));
        add_verdicts(&mut table, args.rate, &purges(&cluster, args.rate, long)?);
        busy.join().map_err(|_| "a client panicked")?
    })?;
    calm.add(&hits(cluster.region(0), short)?);
    table.note("a hit before and after, p50", time(calm.quantile(0.5)));
    table.at_most("a hit meanwhile, p50", calm.quantile(0.5).mul_f64(1.05), busy.quantile(0.5));

    admin::cut_off(&cluster, &cluster.region(2).name, true)?;
    let plugins =
        lanes(3, |lane| timed(&mut connect_proxy(cluster.region(lane))?, b"BAN / HTTP/1.1\r\nHost: plain-0\r\nCache-Tags: a|b\r\n\r\n"))?;
    table.at_most(
        "a plugin's request in each region, one partitioned",
        Duration::from_secs(1),
        plugins.into_iter().max().unwrap_or_default(),
    );
    println!("{table}");
    Ok(())
}

fn start(setup: &Setup) -> Result<(Cluster, ScriptedOrigin), Failure> {
    let origin = ScriptedOrigin::start(Duration::from_millis(20), |_| vec![b'p'; 1 << 10])?;
    let cluster = Cluster::start_stable_with(setup, &["proxy.purge_clients=127.0.0.1".to_owned()])?;
    let site = |name: String, more| format!("[[origin]]\nhosts = \"{name}\"\nupstreams = \"http://{}\"\n{more}\n", origin.address);
    let sites = (0..ORIGINS).map(|number| site(format!("shielded-{number}"), "shield = true") + &site(format!("plain-{number}"), ""));
    admin::apply(cluster.region(0), &sites.collect::<String>())?;
    cluster.await_strong()?;
    Ok((cluster, origin))
}

/// Records the latency of purges for the report.
pub(crate) fn record(setup: &Setup, args: RegionsArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let (cluster, _origin) = start(setup)?;
    for rate in [LOW_RATE, args.rate] {
        for _ in 0..rounds {
            let latencies = purges(&cluster, rate, Duration::from_secs(args.seconds))?;
            check_none_failed("confirmations of purges", latencies.missing_confirmations())?;
            measurements.add_percentiles(&format!("receipt at {rate} purges/s"), Unit::Millis, |quantile| {
                latencies.acknowledged.quantile(quantile).as_secs_f64() * 1e3
            });
        }
    }
    Ok(())
}

/// Runs `lane` on `count` threads, and collects the results.
fn lanes<T: Send>(count: u32, lane: impl Fn(u32) -> Result<T, Failure> + Sync) -> Result<Vec<T>, Failure> {
    let lane = &lane;
    thread::scope(|scope| {
        let all: Vec<_> = (0..count).map(|number| scope.spawn(move || lane(number))).collect();
        all.into_iter().map(|one| one.join().map_err(|_| "a client panicked")?).collect()
    })
}

fn connect_proxy(region: &Region) -> Result<HttpConnection, Failure> {
    Ok(HttpConnection::connect(region.proxy.ok_or("this binary has no proxy")?, REQUEST_TIMEOUT)?)
}

fn timed(conn: &mut HttpConnection, request: &[u8]) -> Result<Duration, Failure> {
    let began = Instant::now();
    let status = conn.round_trip(request)?.status;
    if status == 200 { Ok(began.elapsed()) } else { Err(format!("the proxy returned {status}").into()) }
}

/// Runs a Zipf load, and returns the number of origin requests per distinct URL.
fn origin_load(cluster: &Cluster, origin: &ScriptedOrigin, sites: &str, requests: u32) -> Result<f64, Failure> {
    let (zipf, before) = (Zipf::new(PAGES, 0.99), origin.request_count());
    let requested = lanes(CLIENTS, |lane| {
        let (mut conn, mut random) = (connect_proxy(cluster.region(lane))?, SmallRng::seed_from_u64(lane.into()));
        let pages: Vec<_> = (0..requests / CLIENTS).map(|_| zipf.sample(&mut random)).collect();
        for page in &pages {
            timed(&mut conn, format!("GET /{page} HTTP/1.1\r\nHost: {sites}-{}\r\n\r\n", page % ORIGINS).as_bytes())?;
        }
        Ok(pages)
    })?;
    Ok((origin.request_count() - before) as f64 / requested.iter().flatten().collect::<BTreeSet<_>>().len() as f64)
}

/// Measures one hit every 0.5 ms, a rate that leaves the CPUs to the daemons.
fn hits(region: &Region, time: Duration) -> Result<Latencies, Failure> {
    let (mut conn, mut times, start) = (connect_proxy(region)?, Latencies::default(), Instant::now());
    for due in Schedule::of_lane(start, 2000, 0, 1).until(start + time) {
        wait_until(due);
        times.record(timed(&mut conn, b"GET /0 HTTP/1.1\r\nHost: plain-0\r\n\r\n")?);
    }
    Ok(times)
}

/// Latencies beyond the network delay.
struct PurgeLatencies {
    /// One for each receipt.
    acknowledged: Latencies,
    /// One for each region that has confirmed a purge.
    applied: Latencies,
}

impl PurgeLatencies {
    fn missing_confirmations(&self) -> u64 {
        3 * self.acknowledged.count() - self.applied.count()
    }
}

fn purges(cluster: &Cluster, rate: u32, time: Duration) -> Result<PurgeLatencies, Failure> {
    let (count, start) = (rate.div_ceil(9) * 3, Instant::now() + Duration::from_millis(300));
    let results = lanes(count, |lane| {
        let from = cluster.region(lane);
        let round_trip = |to: &str| 2 * cluster.one_way(&from.name, to);
        let longest = cluster.regions.iter().map(|to| round_trip(&to.name)).max().unwrap_or_default();
        let (mut conn, mut results) = (HttpConnection::connect(from.admin, REQUEST_TIMEOUT)?, Vec::new());
        for (number, due) in Schedule::of_lane(start, rate, lane, count).until(start + time).enumerate() {
            wait_until(due);
            let request = http_client::with_body("POST", "/v1/admin/purge", "", format!(r#"{{"tag": "{lane}-{number}"}}"#).as_bytes());
            let receipt: Value = serde_json::from_slice(conn.round_trip(&request)?.body)?;
            let beyond =
                |one: &Value| Some(Duration::from_secs_f64(one["ms"].as_f64()? / 1e3).saturating_sub(round_trip(one["region"].as_str()?)));
            let applied: Vec<_> =
                receipt["regions"].as_array().into_iter().flatten().filter(|one| one["applied"] == true).filter_map(beyond).collect();
            results.push((due.elapsed().saturating_sub(longest), applied));
        }
        Ok(results)
    })?;
    let (mut acknowledged, mut applied) = (Latencies::default(), Latencies::default());
    for (whole, regions) in results.iter().flatten() {
        acknowledged.record(*whole);
        regions.iter().for_each(|took| applied.record(*took));
    }
    Ok(PurgeLatencies { acknowledged, applied })
}

fn add_verdicts(table: &mut Table, rate: u32, latencies: &PurgeLatencies) {
    let PurgeLatencies { acknowledged, applied } = latencies;
    table.at_most(
        format!("{rate} purges/s: acknowledged, beyond the longest round trip, p99"),
        Duration::from_millis(20),
        acknowledged.quantile(0.99),
    );
    table.at_most(
        format!("{rate} purges/s: applied and on disk, beyond the one-way delay, p99"),
        Duration::from_millis(10),
        applied.quantile(0.99),
    );
    table.expect_zero(
        format!("{rate} purges/s: confirmations missing, of {} purges", acknowledged.count()),
        latencies.missing_confirmations(),
    );
}
