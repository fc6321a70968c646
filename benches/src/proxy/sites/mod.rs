//! CPU per request for sites with realistic settings, compared with nginx's `proxy_cache`.
//!
//! ```text
//!   scenario × scale ──> one daemon and one nginx each, in front of one origin ──> warm-up ──> rounds of wrk, all proxies in turn
//! ```
//!
//! A [`Scenario`] is a site's settings. A [`Scale`] is the number of rules or sites around them. Requests carry a browser's headers and an
//! analytics cookie, and cycle through the same number of URLs at every scale.
//! The origin counts its requests. A hit scenario fails if it gets any during a round, and an uncacheable one if it gets too few.

mod config;
mod requests;
mod scenario;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use isochrone_test_origin::free_address;

pub(super) use self::requests::BROWSER_HEADERS;
use self::scenario::{Scale, Scenario};
use super::ProxyArgs;
use super::origin::Origin;
use super::proxies::{AMPLE_CACHE_MIB, start_daemon, start_nginx};
use crate::Failure;
use crate::http_client::HttpConnection;
use crate::measurements::{Measurements, Unit};
use crate::process::Process;
use crate::servers::contender::{Contender, Load};
use crate::servers::sample::{Figure, Sample, median, ratio};
use crate::servers::server::{Endpoint, Server};
use crate::servers::targets::Bound;
use crate::servers::wrk::Replay;
use crate::setup::Setup;
use crate::table::Table;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Passes over all URLs before the first round: to store them, to compress them, and to check the result.
const WARM_UP_PASSES: usize = 3;
const HIT_TARGET: Bound = Bound::AtMost(0.6);
const UNCACHEABLE_TARGET: Bound = Bound::AtMost(1.2);
/// The cost with 1,000 rules or sites, divided by the cost with 10.
const GROWTH_TARGET: Bound = Bound::AtMost(1.3);

/// Options of the `sites` case.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SitesArgs {
    /// Only these scenarios of `sites`.
    #[arg(long, value_delimiter = ',')]
    scenario: Vec<Scenario>,
    /// Only these scales of `sites`.
    #[arg(long, value_delimiter = ',')]
    scale: Vec<Scale>,
    /// Different URLs that `sites` requests. Below 1,000, not every site or rule is used.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    urls: u32,
}

impl SitesArgs {
    fn scales(&self, scenario: Scenario, is_short: bool) -> Vec<Scale> {
        let is_scaled = if is_short { matches!(scenario, Scenario::Bare | Scenario::Combined) } else { scenario.is_hit() };
        match (self.scale.is_empty(), is_scaled) {
            (false, _) => self.scale.clone(),
            (true, true) => Scale::value_variants().to_vec(),
            (true, false) => vec![Scale::Single],
        }
    }
}

/// The rounds of one proxy at one scale.
#[derive(Debug)]
struct Series {
    scale: Scale,
    server: Server,
    rounds: Vec<Sample>,
    origin_requests: u64,
}

pub(super) fn measure(setup: &Setup, args: &ProxyArgs) -> [Table; 2] {
    let ProxyArgs { rounds, seconds, .. } = args;
    let title = format!("CPU per request: {} URLs, {} connections, {rounds} rounds of {seconds} s", args.sites.urls, args.connections);
    let mut figures = Table::new(title, &["scenario", "scale", "proxy", "CPU", "requests/s", "bytes each", "requests", "at the origin"]);
    let mut targets = Table::of_targets("CPU per request, the median of each round's ratio");
    for &scenario in if args.sites.scenario.is_empty() { Scenario::value_variants() } else { &args.sites.scenario } {
        match measure_scenario(setup, scenario, args) {
            Ok(all) => {
                all.iter().for_each(|series| figures.row(cells(scenario, series)));
                add_verdicts(&mut targets, scenario, &all);
            }
            Err(failure) => {
                println!("Not measured: {scenario}: {failure}\n");
                targets.add_verdict(scenario.to_string(), "", "not measured", false);
            }
        }
    }
    [figures, targets]
}

/// Records the CPU time of the selected scenarios.
pub(super) fn record(setup: &Setup, args: &ProxyArgs, measurements: &mut Measurements) -> Result<(), Failure> {
    for &scenario in &args.sites.scenario {
        for series in measure_scenario(setup, scenario, args)? {
            let cpu = series.rounds.iter().map(|round| round.figure(Figure::Cpu));
            measurements.add(&format!("{scenario} site"), Unit::CpuMicros, &series.server.to_string(), cpu);
        }
    }
    Ok(())
}

fn measure_scenario(setup: &Setup, scenario: Scenario, args: &ProxyArgs) -> Result<Vec<Series>, Failure> {
    let scratch = setup.scratch()?;
    let origin = Origin::with_page(scratch.path(), config::origin(scenario))?;
    let mut contenders = Vec::new();
    for scale in args.sites.scales(scenario, args.short) {
        let requests = requests::build(scenario, scale, args.sites.urls);
        let has_nginx = scale == Scale::Single || !args.short;
        for server in [Server::Isochrone].into_iter().chain(has_nginx.then_some(Server::NginxCache)) {
            let dir = scratch.path().join(contenders.len().to_string());
            let (process, at) = start(setup, &dir, server, (scenario, scale), &origin)?;
            warm_up(at, &requests, server, scenario).map_err(|failure| format!("{server}, {scale}: {failure}"))?;
            let load = Load::Replay(Replay { address: at.address, requests: requests.clone(), connections: args.connections });
            let series = Series { scale, server, rounds: Vec::new(), origin_requests: 0 };
            contenders.push((Contender { server, at, load }, series, process));
        }
    }
    let count = contenders.len();
    for turn in 0..args.rounds as usize * count {
        // Each round starts with a different proxy.
        let (contender, series, _) = &mut contenders[(turn / count + turn % count) % count];
        let before = origin.requests()?;
        let round = contender.measure(scratch.path(), Duration::from_secs(args.seconds))?;
        // The second reading of the counter is itself a request.
        let origin_requests = origin.requests()?.saturating_sub(before + 1);
        verify(scenario, &round, origin_requests).map_err(|failure| format!("{}, {}: {failure}", series.server, series.scale))?;
        series.origin_requests += origin_requests;
        series.rounds.push(round);
    }
    Ok(contenders.into_iter().map(|(_, series, _)| series).collect())
}

fn start(setup: &Setup, dir: &Path, server: Server, site: (Scenario, Scale), origin: &Origin) -> Result<(Process, Endpoint), Failure> {
    let ((scenario, scale), address, upstream) = (site, free_address(), origin.at.address);
    let process = if server == Server::Isochrone {
        start_daemon(setup, dir, &config::node_settings(scenario, address), Some(&config::cluster_file(scenario, scale, upstream)))?
    } else {
        start_nginx(dir, upstream, &config::nginx(scenario, scale, address), address, AMPLE_CACHE_MIB)?
    };
    let pid = process.pid();
    Ok((process, Endpoint { pid, address }))
}

/// Stores every URL in the daemon's cache.
pub(super) fn warm_up_hits(at: Endpoint, requests: &[String]) -> Result<(), Failure> {
    warm_up(at, requests, Server::Isochrone, Scenario::Bare)
}

/// Checks that a round had only hits.
pub(super) fn verify_hits(round: &Sample, origin_requests: u64) -> Result<(), String> {
    verify(Scenario::Bare, round, origin_requests)
}

/// Requests every URL. The last pass checks the status of each response, and the daemon's `Cache-Status`.
fn warm_up(at: Endpoint, requests: &[String], server: Server, scenario: Scenario) -> Result<(), Failure> {
    let (mut conn, deadline) = (HttpConnection::connect(at.address, TIMEOUT)?, Instant::now() + TIMEOUT);
    // The daemon responds with 421 until the cluster file is active.
    while conn.round_trip(requests[0].as_bytes())?.status == 421 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
        conn = HttpConnection::connect(at.address, TIMEOUT)?;
    }
    for pass in 1..=WARM_UP_PASSES {
        for request in requests {
            let response = conn.round_trip(request.as_bytes())?;
            let cache_status = response.header("cache-status").unwrap_or_default();
            let is_checked = pass == WARM_UP_PASSES && server == Server::Isochrone;
            if response.status != 200 || (is_checked && cache_status.contains("; hit") != scenario.is_hit()) {
                let line = request.lines().next().unwrap_or_default();
                return Err(format!("{line} got status {} and Cache-Status {cache_status:?}", response.status).into());
            }
        }
    }
    Ok(())
}

/// Checks that a round measured what its scenario says.
fn verify(scenario: Scenario, round: &Sample, origin_requests: u64) -> Result<(), String> {
    let (succeeded, failed) = (round.result.succeeded, round.result.failed);
    match scenario.is_hit() {
        _ if failed > 0 => Err(format!("{failed} requests failed, {succeeded} succeeded")),
        true if origin_requests > 0 => Err(format!("expected only hits, but {origin_requests} of {succeeded} requests reached the origin")),
        false if origin_requests < succeeded => {
            Err(format!("expected no hits, but only {origin_requests} of {succeeded} requests reached the origin"))
        }
        _ => Ok(()),
    }
}

fn cells(scenario: Scenario, series: &Series) -> [String; 8] {
    let figure = |figure| median(series.rounds.iter().map(|round| round.figure(figure))).unwrap_or_default();
    let requests: u64 = series.rounds.iter().map(|round| round.result.succeeded).sum();
    let bytes: u64 = series.rounds.iter().map(|round| round.result.bytes).sum();
    [
        scenario.to_string(),
        series.scale.to_string(),
        series.server.to_string(),
        format!("{:.2} us", figure(Figure::Cpu)),
        format!("{:.0}", figure(Figure::Rate)),
        (bytes / requests.max(1)).to_string(),
        requests.to_string(),
        series.origin_requests.to_string(),
    ]
}

fn add_verdicts(table: &mut Table, scenario: Scenario, all: &[Series]) {
    let find = |scale, server| all.iter().find(|series| (series.scale, series.server) == (scale, server));
    let ours_over = |scale, other: Option<&Series>| ratio(&find(scale, Server::Isochrone)?.rounds, &other?.rounds, Figure::Cpu);
    if let Some(measured) = ours_over(Scale::Single, find(Scale::Single, Server::NginxCache)) {
        let target = if scenario.is_hit() { HIT_TARGET } else { UNCACHEABLE_TARGET };
        target.add_verdict(table, format!("{scenario}: Isochrone / nginx"), Some(measured));
    }
    for (many, few) in [(Scale::Rules1000, Scale::Rules10), (Scale::Sites1000, Scale::Sites10)] {
        if let Some(measured) = ours_over(many, find(few, Server::Isochrone)) {
            GROWTH_TARGET.add_verdict(table, format!("{scenario}: {many} / {few}"), Some(measured));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::sample::LoadResult;

    fn round(failed: u64, cpu_ms: u64) -> Sample {
        Sample { result: LoadResult { succeeded: 100, failed, ..LoadResult::default() }, cpu: Duration::from_millis(cpu_ms) }
    }

    #[test]
    fn a_round_counts_only_if_the_origin_saw_what_the_scenario_expects() {
        assert!(verify(Scenario::Vary, &round(0, 1), 0).is_ok());
        assert!(verify(Scenario::Vary, &round(0, 1), 1).is_err());
        assert!(verify(Scenario::RateLimit, &round(1, 1), 0).is_err());
        assert!(verify(Scenario::Uncacheable, &round(0, 1), 100).is_ok());
        assert!(verify(Scenario::Uncacheable, &round(0, 1), 99).is_err());
    }

    #[test]
    fn one_site_is_compared_with_nginx_and_many_rules_with_few() {
        let series = |scale, server, cpu_ms| Series { scale, server, rounds: vec![round(0, cpu_ms)], origin_requests: 0 };
        let all = [
            series(Scale::Single, Server::Isochrone, 5),
            series(Scale::Single, Server::NginxCache, 10),
            series(Scale::Rules10, Server::Isochrone, 6),
            series(Scale::Rules1000, Server::Isochrone, 9),
        ];
        let mut table = Table::of_targets("");
        add_verdicts(&mut table, Scenario::Bare, &all);
        let text = table.to_string();
        let rows: Vec<String> = text.lines().skip(4).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows, ["| bare: Isochrone / nginx | <= 0.60 | 0.50 | yes |", "| bare: rules1000 / rules10 | <= 1.30 | 1.50 | NO |"]);
    }
}
