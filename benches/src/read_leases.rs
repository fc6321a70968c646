//! `read-leases`: strong reads of keys that are rarely written, on nine regions (rules Q23 to Q27).
//!
//! Each region reads 100 keys in turn at a fixed rate. One key is written each second, from each region in turn. The same namespace is
//! measured with and without `read_leases`, so each write has a counterpart with the same key, region and replicas.
//!
//! etcd has a member in each region, behind proxies that add the same delays. Its leader is in the region with the nearest majority. Its
//! reads are linearizable, and use gRPC.
//!
//! The CPU time is that of one daemon that serves reads at full speed, from its leases or from its replica of an eventual namespace.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::admin::{self, apply};
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::etcd::{self, Etcd};
use crate::flood::{self, FloodResult, Request, Work, format_key_number};
use crate::http_client::{self, HttpConnection};
use crate::process::{cpu_time, send};
use crate::servers::sample::{alternate, median};
use crate::setup::Setup;
use crate::table::Table;
use crate::{Failure, pace};

const KEYS: u64 = 100;
const VALUE: &[u8] = &[b'f'; 256];
const FLAGS: &str = "/v1/kv/flags/k";
const NEAR: &str = "/v1/kv/near/k";
/// The connections of a region's readers. They must not all be waiting for a quorum at once.
const CONNECTIONS: u32 = 64;
/// The time for a new cluster file to reach every daemon, and for two reads of each key to get it a lease.
const WARM_UP: Duration = Duration::from_secs(5);
const LEASE_MS: f64 = 2000.0;
const REMOTE_PERCENT_MAX: f64 = 1.0;
const CPU_RATIO_MAX: f64 = 1.3;

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ReadLeasesArgs {
    /// Each figure is the median of this many rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The duration of a round, which is also its number of writes.
    #[arg(long, default_value_t = 27, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub seconds: u32,
    /// Reads per second in each region.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(100..))]
    pub rate: u32,
}

/// A system under test.
struct Target {
    /// One for each region.
    addresses: Vec<SocketAddr>,
    read: Request,
    write: fn(u64) -> Vec<u8>,
}

struct Round {
    reads: FloodResult,
    /// The time of each write in milliseconds. Write `n` is of key `n`, from region `n`.
    writes_ms: Vec<f64>,
    leased_reads: u64,
}

fn cluster_file(has_leases: bool, redis_namespace: &str) -> String {
    format!(
        "[[namespace]]\nname = \"flags\"\nmode = \"strong\"\nread_leases = {has_leases}\n\n\
         [[namespace]]\nname = \"near\"\nmode = \"eventual\"\nreplicas_per_region = 1\n\n\
         [[redis_database]]\nnumber = 0\nnamespace = \"{redis_namespace}\"\n"
    )
}

fn put_flag(key: u64) -> Vec<u8> {
    http_client::put(&format!("{FLAGS}{}", format_key_number(key)), VALUE)
}

fn put_in_etcd(key: u64) -> Vec<u8> {
    let body = json!({"key": STANDARD.encode(format!("k{}", format_key_number(key))), "value": STANDARD.encode(VALUE)});
    http_client::with_body("POST", "/v3/kv/put", "", body.to_string().as_bytes())
}

fn get(prefix: &str) -> Request {
    Request::http("GET", &Request::with_placeholder(prefix), "", b"")
}

fn checked(result: FloodResult) -> Result<FloodResult, Failure> {
    match &result.last_failure {
        Some(failure) => Err(failure.clone().into()),
        None => Ok(result),
    }
}

fn write_all_keys(address: SocketAddr, request: &Request) -> Result<(), Failure> {
    checked(flood::run(address, 20, request, Work::Each { keys: KEYS })?).map(drop)
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn middle(figures: impl IntoIterator<Item = f64>) -> f64 {
    median(figures.into_iter()).unwrap_or_default()
}

impl Target {
    /// Reads in all regions for some time, and runs `beside` meanwhile.
    fn read_for<T>(&self, time: Duration, rate: u32, beside: impl FnOnce() -> Result<T, Failure>) -> Result<(FloodResult, T), Failure> {
        let start = Instant::now() + Duration::from_millis(200);
        let read = |(region, address): (u64, SocketAddr)| {
            let work = Work::Paced { from: 11 * region, keys: KEYS, rate, start, end: start + time };
            checked(flood::run(address, CONNECTIONS, &self.read, work)?)
        };
        thread::scope(|scope| {
            let readers = Vec::from_iter((0..).zip(self.addresses.iter().copied()).map(|region| scope.spawn(move || read(region))));
            let result = beside();
            let mut reads = FloodResult::default();
            for reader in readers {
                reads.add(&reader.join().map_err(|_| "a reader panicked")??);
            }
            Ok((reads, result?))
        })
    }

    /// Returns the write's time in milliseconds.
    fn write(&self, region: usize, key: u64) -> Result<f64, Failure> {
        let mut connection = HttpConnection::connect(self.addresses[region % self.addresses.len()], REQUEST_TIMEOUT)?;
        let began = Instant::now();
        let response = connection.round_trip(&(self.write)(key))?;
        if !response.is_ok() {
            return Err(format!("a write failed: {} {}", response.status, String::from_utf8_lossy(response.body)).into());
        }
        Ok(millis(began.elapsed()))
    }

    fn measure(&self, cluster: &Cluster, args: ReadLeasesArgs) -> Result<Round, Failure> {
        let leased_reads = || admin::sum(cluster, "isochrone_strong_leased_reads_total", "");
        self.read_for(WARM_UP, args.rate, || Ok(()))?;
        let leased_before = leased_reads()?;
        let start = Instant::now();
        let write = |second: u32| {
            pace::wait_until(start + Duration::from_secs(second.into()) + Duration::from_millis(200));
            self.write(second as usize, second.into())
        };
        let time = Duration::from_secs(args.seconds.into());
        let (reads, writes_ms) = self.read_for(time, args.rate, || (0..args.seconds).map(write).collect())?;
        Ok(Round { reads, writes_ms, leased_reads: leased_reads()? - leased_before })
    }
}

/// Runs the benchmark and prints its tables.
///
/// # Errors
/// Fails if a cluster does not start, or a request fails.
pub fn run(setup: &Setup, args: ReadLeasesArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_as(setup, &["--regions", "9"].map(String::from))?;
    cluster.await_strong()?;
    let ours = Target { addresses: cluster.regions.iter().map(|region| region.http).collect(), read: get(FLAGS), write: put_flag };
    let [leased, plain] = alternate(args.rounds, |side, _| {
        prepare(&cluster, side == 0)?;
        ours.measure(&cluster, args)
    })?;
    let (version, theirs) = measure_etcd(setup, &cluster, args)?;

    let title = format!("Nine regions read {KEYS} keys, {} times a second each, and one key is written each second", args.rate);
    let mut table = Table::new(title, &["", "read, p50", "read, p99", "write, p50"]);
    for (name, rounds) in [("with `read_leases`", &leased), ("without", &plain), (&version, &theirs)] {
        let [p50, p99] = [0.5, 0.99].map(|quantile| middle(rounds.iter().map(|round| millis(round.reads.times.quantile(quantile)))));
        let write = middle(rounds.iter().map(|round| middle(round.writes_ms.iter().copied())));
        table.row([name.to_owned(), format!("{p50:.1} ms"), format!("{p99:.1} ms"), format!("{write:.0} ms")]);
    }
    println!("{table}");

    let mut targets = Table::of_targets("Read leases");
    let remote = middle(leased.iter().map(|round| 100.0 - 100.0 * round.leased_reads as f64 / round.reads.times.count() as f64));
    let target = format!("under {REMOTE_PERCENT_MAX} %");
    targets.add_verdict("reads that leave their daemon", target, format!("{remote:.2} %"), remote < REMOTE_PERCENT_MAX);
    add_write_cost(&mut targets, &cluster, &leased, &plain);
    add_read_costs(&mut targets, &cluster, args.rounds)?;
    add_pause(&mut targets, &cluster, &ours, args)?;
    print!("{targets}");
    Ok(())
}

/// Sets `read_leases`, and writes all keys from one region, so that every round starts with the same warm keys.
fn prepare(cluster: &Cluster, has_leases: bool) -> Result<(), Failure> {
    apply(&cluster.regions[0], &cluster_file(has_leases, "flags"))?;
    thread::sleep(Duration::from_secs(1));
    write_all_keys(cluster.regions[0].http, &Request::put(FLAGS, VALUE))
}

fn measure_etcd(setup: &Setup, cluster: &Cluster, args: ReadLeasesArgs) -> Result<(String, Vec<Round>), Failure> {
    let names = || cluster.regions.iter().map(|region| region.name.as_str());
    let one_way = Vec::from_iter(names().map(|from| Vec::from_iter(names().map(|to| cluster.one_way(from, to)))));
    let scratch = setup.scratch()?;
    let etcd = Etcd::start_apart(scratch.path(), &one_way)?;
    let leader = names().enumerate().min_by_key(|(_, name)| cluster.quorum_round_trip_of(name, names()));
    etcd.move_leader(leader.map_or(0, |(index, _)| index))?;
    let target = Target { addresses: etcd.addresses(), read: etcd::range("k"), write: put_in_etcd };
    write_all_keys(target.addresses[0], &etcd::put("k", VALUE))?;
    let rounds = (0..args.rounds).map(|_| target.measure(cluster, args)).collect::<Result<_, _>>()?;
    Ok((etcd.version.clone(), rounds))
}

/// Compares each write's median with that of its counterpart, and the difference with the round trip to the writer's farthest region.
fn add_write_cost(targets: &mut Table, cluster: &Cluster, leased: &[Round], plain: &[Round]) {
    let took = |rounds: &[Round], write: usize| middle(rounds.iter().map(|round| round.writes_ms[write]));
    let farthest = |write: usize| {
        let from = &cluster.region(write as u32).name;
        cluster.regions.iter().map(|to| 2.0 * millis(cluster.one_way(from, &to.name))).fold(0.0, f64::max)
    };
    let writes = 0..leased[0].writes_ms.len();
    let extra = |write| took(leased, write) - took(plain, write);
    let trips = middle(writes.clone().map(|write| extra(write) / farthest(write)));
    let within = writes.clone().filter(|write| extra(*write) <= farthest(*write)).count();
    let measured = format!("{trips:.2} ({:.0} ms); at most 1 in {within} of {}", middle(writes.clone().map(extra)), writes.len());
    targets.add_verdict("a write's extra round trips to the farthest holder", "at most 1", measured, trips <= 1.0);
}

fn add_read_costs(targets: &mut Table, cluster: &Cluster, rounds: u32) -> Result<(), Failure> {
    let region = &cluster.regions[0];
    prepare(cluster, true)?;
    write_all_keys(region.http, &Request::put(NEAR, VALUE))?;
    let redis_get = Request::resp(&[b"GET", Request::with_placeholder("k").as_bytes()]).expecting("$256");
    let protocols = [
        ("HTTP", region.http, [get(FLAGS), get(NEAR)]),
        ("Redis", region.redis.ok_or("no Redis listener")?, [redis_get.clone(), redis_get]),
    ];
    for (protocol, address, requests) in protocols {
        let read = |side: usize| {
            let work = Work::Random { keys: KEYS, end: Instant::now() + Duration::from_secs(2) };
            checked(flood::run(address, CONNECTIONS, &requests[side], work)?)
        };
        let [leased, eventual] = alternate(3 * rounds, |side, _| {
            apply(region, &cluster_file(true, ["flags", "near"][side]))?;
            read(side)?;
            let before = cpu_time(region.pid)?;
            let reads = read(side)?.times.count();
            Ok((cpu_time(region.pid)? - before).as_secs_f64() * 1e6 / reads as f64)
        })?;
        let ratio = middle(leased.iter().zip(&eventual).map(|(leased, eventual)| leased / eventual));
        let measured = format!("{ratio:.2} times {:.1} µs", middle(eventual));
        let label = format!("CPU of a leased read over {protocol}, to an eventual one");
        targets.add_verdict(label, format!("at most {CPU_RATIO_MAX}"), measured, ratio <= CPU_RATIO_MAX);
    }
    Ok(())
}

/// Freezes a holder, and writes ten keys of which it is no replica. The pause is the most that one takes beyond its time before that.
fn add_pause(targets: &mut Table, cluster: &Cluster, ours: &Target, args: ReadLeasesArgs) -> Result<(), Failure> {
    let holder = cluster.regions.last().ok_or("no regions")?;
    let mut keys = Vec::new();
    for key in 0..KEYS {
        if keys.len() < 10 && !holder.replicas_of("flags", &format!("k{}", format_key_number(key)))?.contains(&holder.name) {
            keys.push(key);
        }
    }
    let write_keys = || keys.iter().map(|key| ours.write(0, *key)).collect::<Result<Vec<_>, _>>();
    let mut pauses = Vec::new();
    for _ in 0..args.rounds {
        prepare(cluster, true)?;
        ours.read_for(WARM_UP, args.rate, || Ok(()))?;
        let before = write_keys()?;
        ours.read_for(WARM_UP, args.rate, || Ok(()))?;
        send(holder.pid, "STOP");
        let after = write_keys();
        send(holder.pid, "CONT");
        let extra = Vec::from_iter(after?.iter().zip(before).map(|(after, before)| after - before));
        pauses.push([extra.iter().copied().fold(0.0, f64::max), extra.iter().filter(|ms| **ms > LEASE_MS / 10.0).count() as f64]);
        thread::sleep(WARM_UP);
    }
    let [longest, delayed] = [0, 1].map(|figure| middle(pauses.iter().map(|round| round[figure])));
    let measured = format!("{delayed} of {} writes, by {longest:.0} ms", keys.len());
    let is_met = delayed <= 1.0 && longest <= LEASE_MS;
    targets.add_verdict("writes that a frozen holder delays", format!("1, by at most {LEASE_MS} ms"), measured, is_met);
    Ok(())
}
