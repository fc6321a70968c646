//! `proxy`: the caching proxy before an origin, beside nginx's `proxy_cache` and Varnish before the same one.
//!
//! ```text
//!   each case ──> round 1: ours, nginx, Varnish    round 2: nginx, Varnish, ours    ...    a stretch of seconds each
//!                   │ wrk, h2load or a paced client ──loopback──> the proxy ──> an nginx with files and short answers
//!                   └──< good answers, their times, and what the kernel says of the processor time of all the proxy's processes
//! ```
//!
//! Hits are files that were asked for before. Misses are pages that nobody has asked for, each stored by all three. An uncacheable answer is `private`. At half load, requests fall due
//! on a schedule, half as often as nginx answers them at most, and the origin is asked directly in the same rounds: what a proxy adds is the difference.
//! Then come what figures a second do not tell: a crowd for one new page, many small objects in little memory, and large files that pass by.
//! The modules `sites` and `slow_clients` describe the last two cases: CPU with realistic settings, and memory under slow downloads.
//!
//! A ratio is the median of each round's, since a machine has better and worse minutes. Load generator, origin and proxy share the processors.

mod cases;
mod crowd;
mod origin;
mod passing;
mod proxies;
pub mod regions;
mod sites;
mod slow_clients;
mod small;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;

pub use self::cases::ProxyCase;
use self::proxies::Proxies;
use crate::Failure;
use crate::debian::{ensure, version};
use crate::servers::server::Server;
use crate::servers::side::Side;
use crate::servers::stretch::{Figure, Stretch, median, ratio};
use crate::servers::targets::{Bound, what};
use crate::setup::Setup;
use crate::table::{Table, time};

/// The bounds of a run.
#[derive(Debug, Clone, clap::Args)]
pub struct ProxyArgs {
    /// Stretches of each proxy in each case.
    #[arg(long, default_value_t = 5, default_value_if("short", "true", "3"), value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each stretch.
    #[arg(long, default_value_t = 3, default_value_if("short", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Connections, where a case does not need others.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// Visitors who want one new page at the same moment.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub crowd: u32,
    /// Objects of 50 bytes that are asked for once.
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub small: u64,
    /// GiB of large files that pass by a cache of a tenth.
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

/// One proxy in one case.
#[derive(Debug)]
struct Measured {
    case: ProxyCase,
    server: Server,
    stretches: Vec<Stretch>,
}

/// Runs it.
///
/// # Errors
/// When our own daemon, nginx or a load generator is not to be had.
pub fn run(setup: &Setup, args: &ProxyArgs) -> Result<(), Failure> {
    ensure("wrk", || version("wrk", "-v"))?;
    ensure("nghttp2-client", || version("h2load", "--version"))?;
    let scratch = setup.scratch()?;
    let cases = ProxyCase::value_variants().iter().copied().filter(|case| args.only.is_empty() || args.only.contains(case));
    let (rates, whole): (Vec<_>, Vec<_>) = cases.partition(|case| case.is_rate());
    if !rates.is_empty() {
        let proxies = Proxies::start(setup, scratch.path())?;
        let mut seen = Vec::new();
        for case in rates {
            seen.extend(measured(case, &proxies, scratch.path(), args)?);
        }
        println!("{}\n{}", told(&seen, args), compared(&seen));
        proxies.absent.iter().for_each(|why| println!("Left out: {why}\n"));
    }
    for case in whole {
        let tables = match case {
            ProxyCase::Crowd => vec![crowd::measure(setup, scratch.path(), args.crowd)?],
            ProxyCase::Small => vec![small::measure(setup, scratch.path(), args.small)?],
            ProxyCase::Sites => sites::measure(setup, args).into(),
            ProxyCase::SlowClients => vec![slow_clients::measure(setup, args)?],
            _ => vec![passing::measure(setup, scratch.path(), args.passing_gib)?],
        };
        tables.iter().for_each(|table| println!("{table}"));
    }
    Ok(())
}

/// All rounds of a case, each beginning with another proxy, after one that does not count.
fn measured(case: ProxyCase, proxies: &Proxies, dir: &Path, args: &ProxyArgs) -> Result<Vec<Measured>, Failure> {
    let sides = case.sides(proxies, args)?;
    let mut seen: Vec<Vec<Stretch>> = vec![Vec::new(); sides.len()];
    for side in &sides {
        side.measure(dir, Duration::from_secs(1))?;
    }
    for turn in 0..args.rounds as usize * sides.len() {
        let place = (turn / sides.len() + turn % sides.len()) % sides.len();
        seen[place].push(sides[place].measure(dir, Duration::from_secs(args.seconds))?);
    }
    Ok(sides.into_iter().zip(seen).map(|(Side { server, .. }, stretches)| Measured { case, server, stretches }).collect())
}

fn of(seen: &[Measured], case: ProxyCase, server: Server) -> Option<&Measured> {
    seen.iter().find(|one| one.case == case && one.server == server)
}

fn told(seen: &[Measured], args: &ProxyArgs) -> Table {
    let title = format!("The caching proxy, {} connections, {} rounds of {} s each", args.connections, args.rounds, args.seconds);
    let mut table =
        Table::new(title, &["case", "proxy", "requests/s", "CPU a request", "p50", "p99", "MiB/s", "CPU, ours / its", "failed"]);
    for one in seen {
        let number = |figure| median(one.stretches.iter().map(|stretch| stretch.figure(figure))).unwrap_or_default();
        let quantile =
            |index: usize| median(one.stretches.iter().map(|stretch| stretch.answered.times[index].as_secs_f64())).unwrap_or_default();
        let beside = of(seen, one.case, Server::Isochrone).and_then(|ours| ratio(&ours.stretches, &one.stretches, Figure::Cpu));
        table.row([
            one.case.name().to_owned(),
            one.server.to_string(),
            format!("{:.0}", number(Figure::Rate)),
            format!("{:.2} us", number(Figure::Cpu)),
            time(Duration::from_secs_f64(quantile(0))),
            time(Duration::from_secs_f64(quantile(1))),
            format!("{:.0}", number(Figure::Bytes) / f64::from(1 << 20)),
            beside.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            one.stretches.iter().map(|stretch| stretch.answered.failed).sum::<u64>().to_string(),
        ]);
    }
    table
}

/// What ours is to reach beside the others, and whether it did.
fn compared(seen: &[Measured]) -> Table {
    let mut table = Table::of_targets("Ours over theirs, the median of each round's ratio");
    for (case, figure, server, bound) in cases::TARGETS {
        if let Some((ours, theirs)) = of(seen, case, Server::Isochrone).zip(of(seen, case, server)) {
            let text = format!("{}: {}, ours / {server}'s", case.name(), what(figure));
            bound.judge(&mut table, text, ratio(&ours.stretches, &theirs.stretches, figure));
        }
    }
    for (case, index, name, most) in cases::PACED.into_iter().flat_map(|case| [(case, 0, "p50", 0.2), (case, 1, "p99", 1.0)]) {
        let Some(origin) = of(seen, case, Server::Origin) else { continue };
        let ms = |stretch: &Stretch| stretch.answered.times[index].as_secs_f64() * 1e3;
        let added =
            |server| median(of(seen, case, server)?.stretches.iter().zip(&origin.stretches).map(|(own, origin)| ms(own) - ms(origin)));
        Bound::AtMost(most).judge(&mut table, format!("{}: ms added at {name}", case.name()), added(Server::Isochrone));
        if let Some(added) = added(Server::NginxCache) {
            table.note("the same for nginx", format!("{added:.2}"));
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::stretch::Answered;

    #[test]
    fn what_the_proxy_adds_is_what_it_takes_beyond_the_origin() {
        let one = |server, millis| {
            let answered =
                Answered { good: 1, took: Duration::from_secs(1), times: [Duration::from_millis(millis); 3], ..Answered::default() };
            Measured { case: ProxyCase::HalfLoad, server, stretches: vec![Stretch { answered, cpu: Duration::from_millis(1) }] }
        };
        let text = compared(&[one(Server::Isochrone, 5), one(Server::Origin, 4)]).to_string();
        let line = text.lines().find(|line| line.contains("added at p99")).expect("it is told");
        assert!(line.contains("| 1.00 ") && line.contains("| yes |"), "{text}");
        assert!(text.lines().any(|line| line.contains("added at p50") && line.contains("| NO ")), "{text}");
    }
}
