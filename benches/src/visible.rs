//! `visible`: how quickly a write in one region becomes readable in all the others.
//!
//! Every write uses a new key, and every other region is polled until it returns 200 from its own replica. The time runs from just before
//! the write is sent until the first such response. It includes the write's disk sync, the network, the receiver's work, the polling
//! interval (200 us) and both HTTP exchanges. The one-way delay is then subtracted. All regions write concurrently, but each waits until
//! the others have its last write, so only isolated writes are measured.
//!
//! With `--rate`, other connections write at that rate through every region, and the measured writes are probes among them. A rate passes
//! if at least 98 % of its writes were completed, none failed, no probe was lost, and p99 met its target for every pair of regions.
//! `--search` finds the highest rate that passes. The generator and the three daemons share the machine's cores, so that rate applies to
//! all of them together.

use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::admin::await_drained;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::flood::FloodResult;
use crate::http_client::{self, HttpConnection};
use crate::latency::{Latencies, rank};
use crate::measurements::{Measurements, Unit, check_none_failed};
use crate::pace::wait_until;
use crate::rates::{Load, RAMP, RateSearch};
use crate::setup::Setup;
use crate::table::{Table, rate, signed_ms, verdict};

/// The p99 target for the time beyond the one-way delay.
const TARGET_MICROS: i64 = 10_000;
/// Polling starts this long before the write can arrive.
const EARLY: Duration = Duration::from_millis(3);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The polling interval under load. It is longer, because polling takes CPU time from the writes.
const POLL_INTERVAL_LOADED: Duration = Duration::from_micros(500);
/// The target rate.
const GOAL: u32 = 5_000;
/// The timeout for the replicas to catch up after a rate that was too high.
const DRAIN_MAX: Duration = Duration::from_secs(300);
/// A write counts as lost if it is not visible after this long.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// The value size.
const VALUE_BYTES: usize = 100;

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct VisibleArgs {
    /// Writes in each region.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub writes: u32,
    /// The minimum time between two writes of a region, in milliseconds.
    #[arg(long, default_value_t = 50)]
    pub pause_ms: u64,
    /// Background writes per second through every region. With --search, the first rate to try [default with --search: 5,000].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
    /// Find the highest sustainable rate.
    #[arg(long)]
    pub search: bool,
    /// Seconds of writes at each rate. Without a rate, --writes determines the length of the run.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
}

/// The probe parameters of one run.
#[derive(Debug, Clone, Copy)]
struct ProbeOptions {
    writes: u32,
    pause: Duration,
    step: Duration,
    /// No probe starts after this time.
    end: Option<Instant>,
    /// Keeps the keys of different runs distinct.
    run: u32,
}

/// A write that a watcher should poll for.
struct Sent {
    key: String,
    at: Instant,
}

/// The writer's handle to a thread that polls another region.
struct Watcher {
    to: String,
    one_way: Duration,
    sent: Sender<Sent>,
    /// Receives the time at which a write became visible, or `None` if it never did.
    seen: Receiver<Option<Instant>>,
    /// The latencies minus the one-way delay, in microseconds.
    beyond: Vec<i64>,
    lost: u64,
}

/// The results of one region's writes.
struct Results {
    from: String,
    own: Latencies,
    failed: u64,
    watchers: Vec<Watcher>,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster cannot be started, or a region is unreachable.
pub fn run(setup: &Setup, args: VisibleArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let pause = Duration::from_millis(args.pause_ms);
    match args.rate {
        None if !args.search => {
            let seen = probe(&cluster, ProbeOptions { writes: args.writes, pause, step: POLL_INTERVAL, end: None, run: 0 })?;
            print_results(&seen, &format!("{} writes a region", args.writes));
            Ok(())
        }
        Some(rate) if !args.search => loaded(&cluster, args, rate).map(drop),
        goal => search(&cluster, args, goal.unwrap_or(GOAL)),
    }
}

/// Records the delay for the report: in an idle cluster, and then at `--rate`.
pub(crate) fn record(setup: &Setup, args: VisibleArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let pause = Duration::from_millis(args.pause_ms);
    for run in 0..rounds {
        let seen = probe(&cluster, ProbeOptions { writes: args.writes, pause, step: POLL_INTERVAL, end: None, run })?;
        record_probes("delay without other writes", &seen, measurements)?;
    }
    let Some(rate) = args.rate else { return Ok(()) };
    for run in rounds..2 * rounds {
        let (seen, load) = probe_under_load(&cluster, args, rate, run)?;
        // The load's own verdict includes its start and its last responses, which is too strict for a short round.
        let (written, _) = load.finish()?;
        let scheduled = u64::from(rate) * (RAMP.as_secs() + args.seconds);
        if written.iter().any(|(_, result)| result.failed > 0 || result.times.count() < scheduled * 95 / 100) {
            return Err(format!("the background writes failed or fell behind:\n{}", load_table(rate, &written)).into());
        }
        record_probes(&format!("delay at {rate} writes/s in each region"), &seen, measurements)?;
        await_drained(&cluster, DRAIN_MAX)?;
    }
    Ok(())
}

/// Records the percentiles over all pairs of regions.
fn record_probes(label: &str, seen: &[Results], measurements: &mut Measurements) -> Result<(), Failure> {
    check_none_failed("writes", seen.iter().map(|results| results.failed).sum())?;
    let mut micros = Vec::new();
    for watcher in seen.iter().flat_map(|results| &results.watchers) {
        check_none_failed(&format!("reads of replicated keys in {}", watcher.to), watcher.lost)?;
        micros.extend(&watcher.beyond);
    }
    if micros.is_empty() {
        return Err("no probe was written".into());
    }
    micros.sort_unstable();
    measurements.add_percentiles(label, Unit::Millis, |quantile| rank(&micros, quantile).unwrap_or_default() as f64 / 1e3);
    Ok(())
}

/// Starts a background load, and probes until it ends.
fn probe_under_load(cluster: &Cluster, args: VisibleArgs, rate: u32, run: u32) -> Result<(Vec<Results>, Load), Failure> {
    let load = Load::start(cluster, rate, Duration::from_secs(args.seconds));
    thread::sleep(RAMP);
    let pause = Duration::from_millis(args.pause_ms);
    let seen = probe(cluster, ProbeOptions { writes: u32::MAX, pause, step: POLL_INTERVAL_LOADED, end: Some(load.end), run })?;
    Ok((seen, load))
}

fn search(cluster: &Cluster, args: VisibleArgs, goal: u32) -> Result<(), Failure> {
    let mut tried = RateSearch::default();
    while let Some(rate) = tried.next(goal) {
        tried.record(rate, loaded(cluster, args, rate)?);
    }
    let mut table = Table::of_targets("The highest rate through each of three regions at which every write is visible in time");
    let held = tried.highest_passing();
    table.add_verdict("writes a second through each region", format!(">= {goal}"), held.to_string(), held >= goal);
    println!("{table}");
    Ok(())
}

/// Runs probes under a background load of `rate` writes per second per region. Returns whether that rate passed.
fn loaded(cluster: &Cluster, args: VisibleArgs, rate: u32) -> Result<bool, Failure> {
    let (seen, load) = probe_under_load(cluster, args, rate, rate)?;
    let (written, is_kept) = load.finish()?;
    print_results(&seen, &format!("{rate} writes a second through each region"));
    println!("{}", load_table(rate, &written));
    await_drained(cluster, DRAIN_MAX)?;
    Ok(is_kept && seen.iter().flat_map(|seen| &seen.watchers).all(Watcher::is_met))
}

fn load_table(wanted: u32, written: &[(String, FloodResult)]) -> Table {
    let title = format!("The background writes, {wanted} a second wanted; times from when each was due");
    let mut table = Table::new(title, &["in", "rate", "times", "failed"]);
    for (name, seen) in written {
        let took = rate(seen.times.count(), seen.took);
        table.row([name.clone(), took, seen.times.summary(), seen.failed.to_string()]);
    }
    table
}

/// Writes in all regions at once, and watches each write in the others.
fn probe(cluster: &Cluster, options: ProbeOptions) -> Result<Vec<Results>, Failure> {
    let writers: Vec<_> = cluster.regions.iter().map(|from| writer(cluster, from, options)).collect::<Result<_, _>>()?;
    writers.into_iter().map(|writer| writer.join().map_err(|_| "a writer panicked")?).collect()
}

fn print_results(seen: &[Results], label: &str) {
    let mut table = Table::new(
        format!("An eventual write readable in the other regions: beyond the one-way delay, {label}"),
        &["from", "to", "one way", "writes", "p50", "target p99", "p99", "max", "lost", "met"],
    );
    let mut own = Table::new("The writes themselves, as acknowledged where they were made", &["in", "times", "failed"]);
    for seen in seen {
        seen.watchers.iter().for_each(|watcher| table.row(cells(&seen.from, watcher)));
        own.row([seen.from.clone(), seen.own.summary(), seen.failed.to_string()]);
    }
    println!("{table}\n{own}");
}

fn cells(from: &str, watcher: &Watcher) -> Vec<String> {
    let mut beyond = watcher.beyond.clone();
    beyond.sort_unstable();
    let at = |quantile| rank(&beyond, quantile);
    let shown = |quantile| at(quantile).map_or_else(|| "none seen".to_owned(), signed_ms);
    let is_met = watcher.is_met();
    let one_way = format!("{:.1} ms", watcher.one_way.as_secs_f64() * 1e3);
    let target = format!("<= {}", signed_ms(TARGET_MICROS));
    let count = (beyond.len() as u64 + watcher.lost).to_string();
    let words = [from.to_owned(), watcher.to.clone(), one_way, count, shown(0.5), target, shown(0.99), shown(1.0)];
    words.into_iter().chain([watcher.lost.to_string(), verdict(is_met).to_owned()]).collect()
}

type Writer = thread::JoinHandle<Result<Results, Failure>>;

fn writer(cluster: &Cluster, from: &Region, options: ProbeOptions) -> Result<Writer, Failure> {
    let others = cluster.regions.iter().filter(|to| to.name != from.name);
    let watchers = others.map(|to| watcher(to, cluster.one_way(&from.name, &to.name), options.step)).collect::<Result<Vec<_>, _>>()?;
    let (name, address) = (from.name.clone(), from.http);
    Ok(thread::spawn(move || write(name, address, watchers, options)))
}

fn write(from: String, address: SocketAddr, mut watchers: Vec<Watcher>, options: ProbeOptions) -> Result<Results, Failure> {
    let mut conn = HttpConnection::connect(address, REQUEST_TIMEOUT)?;
    let (mut own, mut failed) = (Latencies::default(), 0);
    for number in 0..options.writes {
        if options.end.is_some_and(|end| Instant::now() >= end) {
            break;
        }
        let key = format!("visible/{from}/{}/{number:06}", options.run);
        let request = http_client::put(&format!("/v1/kv/data/{key}"), &[b'v'; VALUE_BYTES]);
        let at = Instant::now();
        for watcher in &watchers {
            watcher.sent.send(Sent { key: key.clone(), at })?;
        }
        if !conn.round_trip(&request)?.is_ok() {
            failed += 1;
        }
        own.record(at.elapsed());
        for watcher in &mut watchers {
            watcher.take(at)?;
        }
        wait_until(at + options.pause);
    }
    Ok(Results { from, own, failed, watchers })
}

impl Watcher {
    /// Whether no write was lost, and p99 is within its target.
    fn is_met(&self) -> bool {
        let mut beyond = self.beyond.clone();
        beyond.sort_unstable();
        self.lost == 0 && rank(&beyond, 0.99).is_some_and(|p99| p99 <= TARGET_MICROS)
    }

    fn take(&mut self, sent: Instant) -> Result<(), Failure> {
        match self.seen.recv_timeout(LOST_AFTER * 2)? {
            Some(seen) => self.beyond.push(beyond_micros(seen - sent, self.one_way)),
            None => self.lost += 1,
        }
        Ok(())
    }
}

fn beyond_micros(took: Duration, one_way: Duration) -> i64 {
    let micros = |time: Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
    micros(took) - micros(one_way)
}

fn watcher(to: &Region, one_way: Duration, step: Duration) -> Result<Watcher, Failure> {
    let (sent, to_look_for) = mpsc::channel::<Sent>();
    let (sender, seen) = mpsc::channel();
    let mut conn = HttpConnection::connect(to.http, REQUEST_TIMEOUT)?;
    let region = to.name.clone();
    thread::spawn(move || {
        for sent in to_look_for {
            wait_until(sent.at + one_way.saturating_sub(EARLY));
            if sender.send(watch(&mut conn, &sent, &region, step)).is_err() {
                return;
            }
        }
    });
    Ok(Watcher { to: to.name.clone(), one_way, sent, seen, beyond: Vec::new(), lost: 0 })
}

/// Polls until the region serves the key from its own replica.
fn watch(conn: &mut HttpConnection, sent: &Sent, region: &str, step: Duration) -> Option<Instant> {
    let request = http_client::get(&format!("/v1/kv/data/{}", sent.key));
    while sent.at.elapsed() < LOST_AFTER {
        match conn.round_trip(&request) {
            Ok(response) if response.status == 200 && response.header("isochrone-region") == Some(region) => return Some(Instant::now()),
            Ok(_) => thread::sleep(step),
            Err(_) => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watcher(beyond: Vec<i64>, lost: u64) -> Watcher {
        let (sent, _) = mpsc::channel();
        let (_, seen) = mpsc::channel();
        Watcher { to: "eu-west".to_owned(), one_way: Duration::from_micros(37_500), sent, seen, beyond, lost }
    }

    #[test]
    fn the_one_way_delay_is_taken_off() {
        assert_eq!(beyond_micros(Duration::from_millis(40), Duration::from_micros(37_500)), 2_500);
        assert_eq!(beyond_micros(Duration::from_millis(37), Duration::from_micros(37_500)), -500);
    }

    #[test]
    fn p99_is_judged_and_a_lost_write_fails_whatever_the_others_took() {
        let mut beyond = vec![3_000; 99];
        beyond.push(50_000);
        let row = cells("us-east", &watcher(beyond, 0));
        assert_eq!(row[3..], ["100", "3.00 ms", "<= 10.00 ms", "3.00 ms", "50.00 ms", "0", "yes"]);
        assert_eq!(cells("us-east", &watcher(vec![3_000; 100], 1)).last().map(String::as_str), Some("NO"));
        assert_eq!(cells("us-east", &watcher(vec![], 0)).last().map(String::as_str), Some("NO"));
    }
}
