//! `proxy`: the caching proxy, compared with nginx's `proxy_cache` and Varnish in front of the same origin.
//!
//! ```text
//!   each case ──> round 1: ours, nginx, Varnish    round 2: nginx, Varnish, ours    ...    a few seconds each
//!                   │ wrk, h2load or a paced client ──loopback──> the proxy ──> an nginx with files and short responses
//!                   └──< successful responses, their latencies, and the CPU time of all the proxy's processes
//! ```
//!
//! Hits are files that have been requested before. Misses are new URLs, which all three proxies store. An uncacheable response is
//! `private`. At half load, requests follow a fixed schedule at half of nginx's maximum rate. The origin is measured directly in the same
//! rounds, and the difference is the latency that a proxy adds.
//!
//! Further cases cover what throughput does not show: a thundering herd on one new URL, many small objects in little memory, and large
//! files streaming past a hot set. The modules `mixed`, `sites`, `slow_clients`, `access` and `handshakes` describe the other cases.
//!
//! Each ratio is the median of the per-round ratios, because machine speed varies over time. The load generator, origin and proxy share the
//! CPUs.

mod access;
mod cases;
mod crowd;
mod handshakes;
mod mixed;
pub(crate) mod origin;
mod passing;
pub(crate) mod proxies;
pub mod regions;
mod sites;
mod slow_clients;
mod small;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;

pub use self::cases::ProxyCase;
use self::proxies::{AMPLE_CACHE_MIB, Proxies};
use crate::Failure;
use crate::debian::{ensure, version};
use crate::measurements::Measurements;
use crate::servers::contender::Contender;
use crate::servers::sample::{self, Figure, Sample, median, ratio};
use crate::servers::server::Server;
use crate::servers::targets::{Bound, figure_name};
use crate::setup::Setup;
use crate::table::{Table, time};

/// The size of the caches in the case `full-miss`.
const FULL_CACHE_MIB: u64 = 32;
/// The responses of 1 KiB that turn such a cache over at least three times.
const FILL_REQUESTS: u64 = 3 * FULL_CACHE_MIB * 1024;

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct ProxyArgs {
    /// How many times each proxy is measured in each case.
    #[arg(long, default_value_t = 5, default_value_if("short", "true", "3"), value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3, default_value_if("short", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The number of connections, unless a case sets its own.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// The number of clients that request one new URL at the same moment.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub crowd: u32,
    /// The number of 50-byte objects that are each requested once.
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub small: u64,
    /// GiB of large files to stream through a cache of one tenth that size.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub passing_gib: u64,
    /// Only these cases.
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<ProxyCase>,
    /// 3 rounds of 1 s. `sites` then scales only the scenarios `bare` and `combined`, and runs nginx only with a single site.
    #[arg(long)]
    pub short: bool,
    #[command(flatten)]
    sites: sites::SitesArgs,
    #[command(flatten)]
    slow_clients: slow_clients::SlowClientsArgs,
}

/// The samples of one proxy in one case.
#[derive(Debug)]
struct Measured {
    case: ProxyCase,
    server: Server,
    samples: Vec<Sample>,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if Isochrone, nginx or a load generator is not available.
pub fn run(setup: &Setup, args: &ProxyArgs) -> Result<(), Failure> {
    ensure("wrk", || version("wrk", "-v"))?;
    ensure("nghttp2-client", || version("h2load", "--version"))?;
    let scratch = setup.scratch()?;
    let cases = ProxyCase::value_variants().iter().copied().filter(|case| args.only.is_empty() || args.only.contains(case));
    let (rates, whole): (Vec<_>, Vec<_>) = cases.partition(|case| case.is_rate());
    if !rates.is_empty() {
        let mut results = Vec::new();
        for case in rates {
            let own = setup.scratch()?;
            let proxies = Proxies::start(setup, own.path(), cache_mib(case))?;
            for why in &proxies.absent {
                println!("Left out: {why}\n");
            }
            results.extend(measured(case, &proxies, own.path(), args)?);
        }
        println!("{}\n{}", results_table(&results, args), targets_table(&results));
    }
    for case in whole {
        let tables = match case {
            ProxyCase::Crowd => vec![crowd::measure(setup, scratch.path(), args.crowd)?],
            ProxyCase::Small => vec![small::measure(setup, scratch.path(), args.small)?],
            ProxyCase::Mixed => vec![mixed::measure(setup, scratch.path(), args.rounds)?],
            ProxyCase::Sites => sites::measure(setup, args).into(),
            ProxyCase::SlowClients => vec![slow_clients::measure(setup, args)?],
            ProxyCase::Access => vec![access::measure(setup, scratch.path(), args)?],
            ProxyCase::Handshakes => vec![handshakes::measure(setup, scratch.path(), args)?],
            _ => vec![passing::measure(setup, scratch.path(), args.passing_gib)?],
        };
        tables.iter().for_each(|table| println!("{table}"));
    }
    Ok(())
}

/// Records the cases of `--only` for the report.
pub(crate) fn record(setup: &Setup, args: &ProxyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for &case in &args.only {
        let scratch = setup.scratch()?;
        match case {
            ProxyCase::Sites => sites::record(setup, args, measurements)?,
            ProxyCase::Mixed => mixed::record(setup, scratch.path(), args.rounds, measurements)?,
            _ if case.is_rate() => record_rate(setup, scratch.path(), case, args, measurements)?,
            _ => return Err(format!("the report has no figures for {case:?}").into()),
        }
    }
    Ok(())
}

fn record_rate(setup: &Setup, dir: &Path, case: ProxyCase, args: &ProxyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    let proxies = Proxies::start(setup, dir, cache_mib(case))?;
    if !proxies.absent.is_empty() {
        return Err(proxies.absent.join("\n").into());
    }
    for Measured { server, samples, .. } in measured(case, &proxies, dir, args)? {
        sample::record(measurements, case.name(), &server.to_string(), &samples)?;
    }
    Ok(())
}

fn cache_mib(case: ProxyCase) -> u64 {
    if case == ProxyCase::FullMiss { FULL_CACHE_MIB } else { AMPLE_CACHE_MIB }
}

/// Runs a warm-up and then all rounds of a case. Each round starts with a different proxy.
fn measured(case: ProxyCase, proxies: &Proxies, dir: &Path, args: &ProxyArgs) -> Result<Vec<Measured>, Failure> {
    let contenders = case.contenders(proxies, args)?;
    let mut results: Vec<Vec<Sample>> = vec![Vec::new(); contenders.len()];
    let warm_up_requests = if case == ProxyCase::FullMiss { FILL_REQUESTS } else { 1 };
    for contender in &contenders {
        let mut requests = 0;
        while requests < warm_up_requests {
            requests += contender.measure(dir, Duration::from_secs(1))?.result.succeeded;
        }
    }
    for turn in 0..args.rounds as usize * contenders.len() {
        let place = (turn / contenders.len() + turn % contenders.len()) % contenders.len();
        results[place].push(contenders[place].measure(dir, Duration::from_secs(args.seconds))?);
    }
    Ok(contenders.into_iter().zip(results).map(|(Contender { server, .. }, samples)| Measured { case, server, samples }).collect())
}

fn of(results: &[Measured], case: ProxyCase, server: Server) -> Option<&Measured> {
    results.iter().find(|one| one.case == case && one.server == server)
}

fn results_table(results: &[Measured], args: &ProxyArgs) -> Table {
    let title = format!("The caching proxy, {} connections, {} rounds of {} s each", args.connections, args.rounds, args.seconds);
    let mut table =
        Table::new(title, &["case", "proxy", "requests/s", "CPU a request", "p50", "p99", "MiB/s", "CPU, ours / its", "failed"]);
    for one in results {
        let number = |figure| median(one.samples.iter().map(|sample| sample.figure(figure))).unwrap_or_default();
        let quantile = |index: usize| median(one.samples.iter().map(|sample| sample.result.times[index].as_secs_f64())).unwrap_or_default();
        let beside = of(results, one.case, Server::Isochrone).and_then(|ours| ratio(&ours.samples, &one.samples, Figure::Cpu));
        table.row([
            one.case.name().to_owned(),
            one.server.to_string(),
            format!("{:.0}", number(Figure::Rate)),
            format!("{:.2} us", number(Figure::Cpu)),
            time(Duration::from_secs_f64(quantile(0))),
            time(Duration::from_secs_f64(quantile(1))),
            format!("{:.0}", number(Figure::Bytes) / f64::from(1 << 20)),
            beside.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            one.samples.iter().map(|sample| sample.result.failed).sum::<u64>().to_string(),
        ]);
    }
    table
}

/// Builds the table of targets relative to the other proxies.
fn targets_table(results: &[Measured]) -> Table {
    let mut table = Table::of_targets("Ours over theirs, the median of each round's ratio");
    for (case, figure, server, bound) in cases::TARGETS {
        if let Some((ours, theirs)) = of(results, case, Server::Isochrone).zip(of(results, case, server)) {
            let text = format!("{}: {}, ours / {server}'s", case.name(), figure_name(figure));
            bound.add_verdict(&mut table, text, ratio(&ours.samples, &theirs.samples, figure));
        }
    }
    for (case, index, name, most) in cases::PACED.into_iter().flat_map(|case| [(case, 0, "p50", 0.2), (case, 1, "p99", 1.0)]) {
        let Some(origin) = of(results, case, Server::Origin) else { continue };
        let ms = |sample: &Sample| sample.result.times[index].as_secs_f64() * 1e3;
        let added =
            |server| median(of(results, case, server)?.samples.iter().zip(&origin.samples).map(|(own, origin)| ms(own) - ms(origin)));
        Bound::AtMost(most).add_verdict(&mut table, format!("{}: ms added at {name}", case.name()), added(Server::Isochrone));
        if let Some(added) = added(Server::NginxCache) {
            table.note("the same for nginx", format!("{added:.2}"));
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::sample::LoadResult;

    #[test]
    fn added_latency_is_the_time_beyond_the_origin() {
        let one = |server, millis| {
            let result = LoadResult {
                succeeded: 1,
                took: Duration::from_secs(1),
                times: [Duration::from_millis(millis); 3],
                ..LoadResult::default()
            };
            Measured { case: ProxyCase::HalfLoad, server, samples: vec![Sample { result, cpu: Duration::from_millis(1) }] }
        };
        let text = targets_table(&[one(Server::Isochrone, 5), one(Server::Origin, 4)]).to_string();
        let line = text.lines().find(|line| line.contains("added at p99")).expect("the row exists");
        assert!(line.contains("| 1.00 ") && line.contains("| yes |"), "{text}");
        assert!(text.lines().any(|line| line.contains("added at p50") && line.contains("| NO ")), "{text}");
    }
}
