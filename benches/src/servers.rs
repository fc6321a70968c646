//! `servers`: one daemon compared with nginx, Varnish, Redis and memcached, each at what it does best.
//!
//! ```text
//!   each case ──> round 1: ours, nginx, Varnish    round 2: nginx, Varnish, ours    ...    a few seconds each
//!                   │ wrk, h2load or our own client ──loopback──> the server, with production settings
//!                   └──< successful responses, their latencies, and the CPU time of all the server's processes
//! ```
//!
//! All servers run side by side from the start, loaded with the same small objects. They are measured in turn, so that machine noise
//! affects all of them. Figures are medians over rounds, and ratios are computed within each round first. The load generator and the server
//! share the CPUs, so throughput applies to both together, while CPU per request is the server's alone. On loopback, the kernel charges the
//! work for a packet to its sender.
//!
//! Files are requested by `wrk`, and over HTTP/2 by `h2load`. nginx serves them from the page cache, and in a second row through
//! `proxy_cache`. Varnish has them in memory, including the 404 for a missing file. Values are read and written by our own client
//! (`flood`), which speaks each store's protocol (HTTP for Isochrone) at about the same cost, with one request at a time per connection.
//!
//! Half load is half of nginx's maximum rate with that case's client, and its latencies count from each request's scheduled time. `wrk`
//! corrects its own latencies for coordinated omission. It gives no usable latencies for pipelined requests.
//!
//! A baseline server ([`crate::bare`]) only receives and sends. It shows the kernel's share of any server built this way, and thus how much
//! headroom the machine has for each target.
//!
//! Memory per object is the growth in Pss of all of a server's processes, divided by the number of objects. Pss counts shared pages once.
//! For nginx, the pages of its cache files are included.

mod cases;
pub(crate) mod contender;
mod fleet;
mod footprint;
pub(crate) mod h2load;
mod nginx;
pub(crate) mod paced;
pub(crate) mod process_tree;
pub(crate) mod sample;
pub(crate) mod server;
pub(crate) mod start;
pub(crate) mod targets;
mod varnish;
pub(crate) mod wrk;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;

pub use self::cases::Case;
use self::cases::Contenders;
use self::contender::Contender;
use self::fleet::Fleet;
pub(crate) use self::fleet::certificate;
use self::footprint::Footprint;
use self::sample::{Figure, Sample, median, ratio};
use self::server::Server;
pub(crate) use self::start::started;
use crate::Failure;
use crate::debian::{ensure, version};
use crate::setup::Setup;
use crate::table::{Table, bytes, time};

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct ServersArgs {
    /// How many times each server is measured in each case.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Seconds of unmeasured warm-up for each server before each case.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..=60))]
    pub warm_up: u64,
    /// The number of connections, unless a case sets its own.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// The number of 100-byte objects that each server holds.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Only these cases.
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Case>,
}

impl ServersArgs {
    fn cases(&self) -> Vec<Case> {
        Case::value_variants().iter().copied().filter(|case| self.only.is_empty() || self.only.contains(case)).collect()
    }
}

/// The samples of one server in one case.
#[derive(Debug)]
struct Measured {
    case: Case,
    server: Server,
    /// One per round.
    samples: Vec<Sample>,
}

impl Measured {
    fn median(&self, figure: Figure) -> Option<f64> {
        median(self.samples.iter().map(|sample| sample.figure(figure)))
    }

    /// The median over rounds of p50, p99 or p99.9.
    fn time(&self, index: usize) -> String {
        let seconds = median(self.samples.iter().map(|sample| sample.result.times[index].as_secs_f64()));
        seconds.filter(|seconds| *seconds > 0.0).map_or_else(String::new, |seconds| time(Duration::from_secs_f64(seconds)))
    }
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if Isochrone or a load generator is not available.
pub fn run(setup: &Setup, args: &ServersArgs) -> Result<(), Failure> {
    let generators = [ensure("wrk", || version("wrk", "-v"))?, ensure("nghttp2-client", || version("h2load", "--version"))?];
    let scratch = setup.scratch()?;
    let mut fleet = Fleet::start(setup, scratch.path())?;
    let footprint = footprint::measure(&mut fleet, args.keys);
    let mut results = Vec::new();
    for case in args.cases() {
        results.extend(measured(case, &mut fleet, scratch.path(), args));
        fleet.check()?;
    }
    let tables = [results_table(&results, args), memory(&footprint), targets::targets_table(&results, &footprint), targets::bare(&results)];
    let text = tables.map(|table| table.to_string()).join("\n");
    let [wrk, h2load] = generators;
    let absent: String = fleet.absent.iter().map(|why| format!("\nLeft out: {}\n", why.trim())).collect();
    println!("{text}\nLoad by wrk {wrk}, h2load {h2load} and our own client.\n{absent}");
    Ok(())
}

/// Runs all rounds of a case. Each round starts with a different server. A server that fails is left out of the case.
fn measured(case: Case, fleet: &mut Fleet, dir: &Path, args: &ServersArgs) -> Vec<Measured> {
    let Contenders { ready, absent } = Contenders::of(case, fleet, args);
    fleet.absent.extend(absent);
    let mut contenders: Vec<Measuring> = ready.into_iter().map(|contender| (contender, Ok(Vec::new()))).collect();
    if args.warm_up > 0 {
        contenders.iter_mut().for_each(|contender| measure(contender, dir, args.warm_up));
        contenders.iter_mut().filter_map(|(_, results)| results.as_mut().ok()).for_each(Vec::clear);
    }
    let count = contenders.len();
    for turn in 0..args.rounds as usize * count {
        let (round, place) = (turn / count, turn % count);
        measure(&mut contenders[(round + place) % count], dir, args.seconds);
    }
    let mut measured_cases = Vec::new();
    for (Contender { server, .. }, results) in contenders {
        match results {
            Ok(samples) => measured_cases.push(Measured { case, server, samples }),
            Err(failure) => fleet.absent.push(format!("{}, {server}: {failure}", case.name())),
        }
    }
    measured_cases
}

/// A server with its samples so far, or with its first failure.
type Measuring = (Contender, Result<Vec<Sample>, Failure>);

fn measure((contender, results): &mut Measuring, dir: &Path, seconds: u64) {
    let Ok(samples) = results else { return };
    match contender.measure(dir, Duration::from_secs(seconds)) {
        Ok(sample) => samples.push(sample),
        Err(failure) => *results = Err(failure),
    }
}

fn results_table(results: &[Measured], args: &ServersArgs) -> Table {
    let title = format!("One machine, {} connections, {} rounds of {} s each", args.connections, args.rounds, args.seconds);
    let columns = ["case", "server", "requests/s", "CPU a request", "p50", "p99", "p99.9", "MiB/s", "rate / ours", "CPU / ours", "failed"];
    let mut table = Table::new(title, &columns);
    for one in results {
        let ours = results.iter().find(|other| other.case == one.case && other.server == Server::Isochrone);
        table.row(cells(one, ours));
    }
    table
}

fn cells(one: &Measured, ours: Option<&Measured>) -> Vec<String> {
    let number = |figure| one.median(figure).unwrap_or_default();
    let beside = |figure| ours.and_then(|ours| ratio(&one.samples, &ours.samples, figure)).map_or_else(String::new, |r| format!("{r:.2}"));
    let mib = number(Figure::Bytes) / f64::from(1 << 20);
    let failed: u64 = one.samples.iter().map(|sample| sample.result.failed).sum();
    vec![
        one.case.name().to_owned(),
        one.server.to_string(),
        format!("{:.0}", number(Figure::Rate)),
        format!("{:.2} us", number(Figure::Cpu)),
        one.time(0),
        one.time(1),
        one.time(2),
        if mib > 0.0 { format!("{mib:.0}") } else { String::new() },
        beside(Figure::Rate),
        beside(Figure::Cpu),
        failed.to_string(),
    ]
}

fn memory(footprint: &[Footprint]) -> Table {
    let title = format!("Memory for the same objects of {} bytes", fleet::SMALL_VALUE.len());
    let mut table = Table::new(title, &["server", "objects", "before", "after", "bytes an object", "beyond key and value"]);
    for one in footprint {
        let [before, after] = one.memory;
        let files = if one.cached > 0 { format!(" and {} of files", bytes(one.cached)) } else { String::new() };
        let figures = [bytes(before), bytes(after) + &files, format!("{:.0}", one.each()), format!("{:.0}", one.overhead())];
        table.row([one.server.to_string(), one.objects.to_string()].into_iter().chain(figures));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::sample::tests::sample;
    use super::*;

    #[test]
    fn each_row_is_compared_with_isochrone() {
        let one = |server, succeeded, cpu| Measured { case: Case::Hit, server, samples: vec![sample(succeeded, cpu)] };
        let (ours, theirs) = (one(Server::Isochrone, 2000, 10), one(Server::Nginx, 1000, 20));
        assert_eq!(cells(&theirs, Some(&ours))[8..10], ["0.50", "4.00"]);
        assert_eq!(cells(&ours, Some(&ours))[2..4], ["2000", "5.00 us"]);
        assert_eq!(cells(&theirs, None)[8], "");
    }
}
