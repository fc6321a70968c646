//! `read`: local reads of 1 KiB, by a client process on the same machine.
//!
//! Paced: requests follow a fixed schedule, spread over several connections. Latency counts from a request's scheduled time, not from when
//! it was sent, so a stall counts for every request that it delays. The generator's own send delay is reported too.
//!
//! Unpaced: each of many connections sends its next request as soon as it has a response.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::http_client::{self, HttpConnection};
use crate::latency::Latencies;
use crate::measurements::{Measurements, Unit, check_none_failed};
use crate::pace::{Schedule, wait_until};
use crate::setup::Setup;
use crate::table::{Table, rate, time};

const VALUE_BYTES: usize = 1024;
const TARGET_P50: Duration = Duration::from_micros(150);
const TARGET_P99: Duration = Duration::from_millis(1);
/// An unmeasured warm-up that establishes connections and loads the values into memory.
const WARM_UP: Duration = Duration::from_secs(1);

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct ReadArgs {
    /// Requests per second in the paced part.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: u32,
    /// Seconds of the paced part.
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Connections in the paced part, each with its own thread.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// The number of keys, which are read round-robin.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub keys: u32,
    /// Connections of the unpaced parts.
    #[arg(long, value_delimiter = ',', default_value = "16,64")]
    pub unpaced: Vec<u32>,
    /// Seconds of each unpaced part.
    #[arg(long, default_value_t = 5)]
    pub unpaced_seconds: u64,
}

/// The results of one or more connections.
#[derive(Debug, Default)]
struct Results {
    times: Latencies,
    /// How long after its scheduled time each request was sent.
    late: Latencies,
    failed: u64,
}

impl Results {
    fn add(mut self, other: &Self) -> Self {
        self.times.add(&other.times);
        self.late.add(&other.late);
        self.failed += other.failed;
        self
    }
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster cannot be started, or the keys cannot be written.
pub fn run(setup: &Setup, args: &ReadArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let region = cluster.region(0);
    let requests = preload(region.http, args.keys)?;
    paced(region.http, &requests, args, WARM_UP)?;
    let results = paced(region.http, &requests, args, Duration::from_secs(args.seconds))?;
    let title = format!("A local read of 1 KiB at {} requests a second, {} connections, {} s", args.rate, args.connections, args.seconds);
    println!("{}", paced_table(&title, &results));
    let mut table = Table::new("Unpaced reads of 1 KiB", &["connections", "requests", "rate", "times", "failed"]);
    for &connections in &args.unpaced {
        let took = Duration::from_secs(args.unpaced_seconds);
        let results = unpaced(region.http, &requests, connections, took)?;
        let count = results.times.count();
        table.row([connections.to_string(), count.to_string(), rate(count, took), results.times.summary(), results.failed.to_string()]);
    }
    println!("{table}");
    Ok(())
}

/// Records latency and throughput for the report.
pub(crate) fn record(setup: &Setup, args: &ReadArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let address = cluster.region(0).http;
    let requests = preload(address, args.keys)?;
    paced(address, &requests, args, WARM_UP)?;
    for _ in 0..rounds {
        let results = paced(address, &requests, args, Duration::from_secs(args.seconds))?;
        check_none_failed("reads", results.failed)?;
        measurements.add_percentiles(&format!("read at {}/s", args.rate), Unit::Micros, |quantile| {
            results.times.quantile(quantile).as_secs_f64() * 1e6
        });
        for &connections in &args.unpaced {
            let results = unpaced(address, &requests, connections, Duration::from_secs(args.unpaced_seconds))?;
            check_none_failed("reads", results.failed)?;
            let rate = results.times.count() as f64 / args.unpaced_seconds as f64;
            measurements.add_own(&format!("reads over {connections} connections"), Unit::PerSecond, rate);
        }
    }
    Ok(())
}

fn paced_table(title: &str, results: &Results) -> Table {
    let mut table = Table::of_targets(title);
    table.note("requests", results.times.count().to_string());
    table.at_most("p50", TARGET_P50, results.times.quantile(0.5));
    table.at_most("p99", TARGET_P99, results.times.quantile(0.99));
    table.note("p99.9", time(results.times.quantile(0.999)));
    table.note("max", time(results.times.max()));
    table.note("sent late by (part of the times above)", results.late.summary());
    table.expect_zero("failed", results.failed);
    table
}

/// Writes the keys, and returns a GET request for each.
fn preload(address: SocketAddr, keys: u32) -> Result<Vec<Vec<u8>>, Failure> {
    let mut conn = HttpConnection::connect(address, REQUEST_TIMEOUT)?;
    let mut requests = Vec::new();
    for number in 0..keys {
        let path = format!("/v1/kv/data/read/{number:06}");
        let response = conn.round_trip(&http_client::put(&path, &[b'r'; VALUE_BYTES]))?;
        if !response.is_ok() {
            return Err(format!("a write returned {}", response.status).into());
        }
        requests.push(http_client::get(&path));
    }
    Ok(requests)
}

fn paced(address: SocketAddr, requests: &[Vec<u8>], args: &ReadArgs, took: Duration) -> Result<Results, Failure> {
    let start = Instant::now() + Duration::from_millis(50);
    lanes(args.connections, |lane| paced_lane(address, requests, Schedule::of_lane(start, args.rate, lane, args.connections), start + took))
}

fn unpaced(address: SocketAddr, requests: &[Vec<u8>], connections: u32, took: Duration) -> Result<Results, Failure> {
    let end = Instant::now() + took;
    lanes(connections, |lane| unpaced_lane(address, requests, lane, end))
}

/// Runs each lane on its own thread, and merges the results.
fn lanes(count: u32, lane: impl Fn(u32) -> Result<Results, Failure> + Sync) -> Result<Results, Failure> {
    thread::scope(|scope| {
        let running: Vec<_> = (0..count)
            .map(|number| {
                scope.spawn({
                    let lane = &lane;
                    move || lane(number)
                })
            })
            .collect();
        running.into_iter().try_fold(Results::default(), |sum, lane| Ok(sum.add(&lane.join().map_err(|_| "a lane panicked")??)))
    })
}

fn paced_lane(address: SocketAddr, requests: &[Vec<u8>], schedule: Schedule, end: Instant) -> Result<Results, Failure> {
    let (mut conn, mut results) = (HttpConnection::connect(address, REQUEST_TIMEOUT)?, Results::default());
    for (due, request) in schedule.until(end).zip(requests.iter().cycle()) {
        wait_until(due);
        results.late.record(due.elapsed());
        read_once(&mut conn, address, request, &mut results)?;
        results.times.record(due.elapsed());
    }
    Ok(results)
}

fn unpaced_lane(address: SocketAddr, requests: &[Vec<u8>], lane: u32, end: Instant) -> Result<Results, Failure> {
    let (mut conn, mut results) = (HttpConnection::connect(address, REQUEST_TIMEOUT)?, Results::default());
    for request in requests.iter().cycle().skip(lane as usize * 7 % requests.len()) {
        let before = Instant::now();
        if before >= end {
            break;
        }
        read_once(&mut conn, address, request, &mut results)?;
        results.times.record(before.elapsed());
    }
    Ok(results)
}

/// Sends one request. A wrong or missing response counts as failed, and a broken connection is reopened.
fn read_once(conn: &mut HttpConnection, address: SocketAddr, request: &[u8], results: &mut Results) -> Result<(), Failure> {
    match conn.round_trip(request) {
        Ok(response) if response.status == 200 && response.body.len() == VALUE_BYTES => {}
        Ok(_) => results.failed += 1,
        Err(_) => {
            results.failed += 1;
            *conn = HttpConnection::connect(address, REQUEST_TIMEOUT)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_request_and_a_slow_one_show_in_the_table() {
        let mut results = Results { failed: 1, ..Results::default() };
        (0..100).for_each(|n| results.times.record(Duration::from_micros(if n < 60 { 100 } else { 2_000 })));
        let text = paced_table("t", &results).to_string();
        assert!(text.contains("| p50 ") && text.contains("| yes |"), "{text}");
        assert_eq!(text.matches("| NO ").count(), 2, "{text}");
    }

    #[test]
    fn the_results_of_lanes_are_merged() {
        let results = lanes(3, |lane| {
            let mut results = Results { failed: u64::from(lane), ..Results::default() };
            results.times.record(Duration::from_millis(1));
            Ok(results)
        });
        let results = results.expect("no lane fails");
        assert_eq!((results.times.count(), results.failed), (3, 3));
        assert!(lanes(2, |_| Err("down".into())).is_err());
    }
}
