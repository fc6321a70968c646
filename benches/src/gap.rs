//! `gap`: how long strong writes pause in the surviving regions when a daemon is killed and restarted, and when its region is partitioned
//! and healed.
//!
//! Closed-loop clients in every other region write continuously. One of them writes a single key of its own. For the others, every second
//! write uses a new key, and the rest reuse a few keys. A client's gap is the longest time between one event and the next in which it had no
//! successful write, and the table shows the worst client of each kind. The target is two round trips to the nearest surviving majority,
//! plus 250 ms. Failed and slow requests are reported too, and none may take longer than the default deadline.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::admin::cut_off;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};
use crate::pace::wait_until;
use crate::process::{Process, send};
use crate::setup::Setup;
use crate::single::serve;
use crate::table::{Table, time, verdict};

const GAP_MARGIN: Duration = Duration::from_millis(250);
/// The default of `strong.deadline`, plus a margin for the response to arrive.
const DEADLINE: Duration = Duration::from_millis(2_100);
const CLIENTS: u32 = 4;
/// The number of keys that a client reuses.
const KEYS: u32 = 20;
/// How long a client waits after a failed request.
const PAUSE: Duration = Duration::from_millis(5);
const VALUE: [u8; 256] = [b'g'; 256];

/// The benchmark's options.
#[derive(Debug, Clone, clap::Args)]
pub struct GapArgs {
    /// Seconds from each event to the next.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The region whose daemon is killed, and later partitioned.
    #[arg(long, default_value = "us-east")]
    pub victim: String,
    /// The number of regions.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=5))]
    pub regions: u32,
}

/// The timing and result of one request.
#[derive(Debug, Clone, Copy)]
struct RequestRecord {
    since: Instant,
    ended: Instant,
    succeeded: bool,
}

/// The period from one event to the next.
#[derive(Debug)]
struct Period {
    event: &'static str,
    from: Instant,
    to: Instant,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster cannot be started, or the daemon cannot be restarted.
pub fn run(setup: &Setup, args: &GapArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_stable_as(setup, &["--regions".to_owned(), args.regions.to_string()])?;
    cluster.await_strong()?;
    let victim = cluster.named(&args.victim)?.clone();
    let living: Vec<&Region> = cluster.regions.iter().filter(|region| region.name != victim.name).collect();
    let each = Duration::from_secs(args.seconds);
    let start = Instant::now() + each / 4;
    let at = |number: u32| start + each * number;
    let (requests, _daemon) = thread::scope(|scope| {
        let clients: Vec<Vec<_>> =
            living.iter().map(|region| (0..CLIENTS).map(|number| scope.spawn(move || write(region, number, at(5)))).collect()).collect();
        let events = || -> Result<Process, Failure> {
            wait_until(at(1));
            send(victim.pid, "KILL");
            wait_until(at(2));
            let daemon = serve(&setup.binary, &victim.data.join("node.toml"), &victim.data.join("daemon-again.log"))?;
            wait_until(at(3));
            cut_off(&cluster, &victim.name, true)?;
            wait_until(at(4));
            cut_off(&cluster, &victim.name, false)?;
            Ok(daemon)
        };
        let happened = events();
        let joined = clients.into_iter().map(|clients| clients.into_iter().map(|client| client.join().unwrap_or_default()).collect());
        let requests: Vec<Vec<Vec<RequestRecord>>> = joined.collect();
        happened.map(|daemon| (requests, daemon))
    })?;
    let events = ["nothing", "killed", "restarted", "partitioned", "healed"];
    let periods = (0..).zip(events).map(|(number, event)| Period { event, from: at(number), to: at(number + 1) });
    let title = format!(
        "Strong writes elsewhere while {} of {} regions fails, {CLIENTS} clients in each, {} s an event",
        victim.name, args.regions, args.seconds
    );
    let mut table = Table::new(title, &["client", "event", "writes", "longest gap", "at most", "slowest request", "refused", "met"]);
    for period in periods {
        for (region, clients) in living.iter().zip(&requests) {
            let floor = floor_without(&cluster, &region.name, &victim.name);
            for (kind, clients) in [("one key", &clients[..1]), ("many keys", &clients[1..])] {
                let worst = clients.iter().max_by_key(|requests| gap_in(&period, requests)).map_or(&[][..], Vec::as_slice);
                table.row(cells(&period, &format!("{}, {kind}", region.name), worst, floor));
            }
        }
    }
    println!("{table}");
    Ok(())
}

/// The round-trip time from a region to its nearest majority of all regions, when the region `gone` is down.
fn floor_without(cluster: &Cluster, region: &str, gone: &str) -> Duration {
    let others = cluster.regions.iter().filter(|other| other.name != gone);
    let mut trips: Vec<Duration> = others.map(|other| cluster.one_way(region, &other.name) * 2).collect();
    trips.sort_unstable();
    trips.get(cluster.regions.len() / 2).copied().unwrap_or_default()
}

/// The longest time without a success between `from` and `to`.
fn longest_gap(successes: &mut [Instant], from: Instant, to: Instant) -> Duration {
    successes.sort_unstable();
    let (mut last, mut longest) = (from, Duration::ZERO);
    for &at in successes.iter().filter(|at| **at >= from && **at < to) {
        longest = longest.max(at - last);
        last = at;
    }
    longest.max(to - last)
}

fn gap_in(period: &Period, requests: &[RequestRecord]) -> Duration {
    let mut successes: Vec<Instant> = requests.iter().filter(|request| request.succeeded).map(|request| request.ended).collect();
    longest_gap(&mut successes, period.from, period.to)
}

fn cells(period: &Period, client: &str, requests: &[RequestRecord], floor: Duration) -> Vec<String> {
    let during = |request: &&RequestRecord| request.ended >= period.from && request.since < period.to;
    let (gap, target) = (gap_in(period, requests), 2 * floor + GAP_MARGIN);
    let slowest = requests.iter().filter(during).map(|request| request.ended - request.since).max().unwrap_or_default();
    let refused = requests.iter().filter(during).filter(|request| !request.succeeded).count();
    let writes = requests.iter().filter(during).count() - refused;
    let is_met = gap <= target && slowest <= DEADLINE;
    let counts = [writes.to_string(), time(gap), time(target), time(slowest), refused.to_string()];
    [client.to_owned(), period.event.to_owned()].into_iter().chain(counts).chain([verdict(is_met).to_owned()]).collect()
}

/// Runs one client until `end`.
fn write(region: &Region, client: u32, end: Instant) -> Vec<RequestRecord> {
    let (mut conn, mut requests) = (None, Vec::new());
    for number in 0_u32.. {
        let key = match (client, number % 2) {
            (0, _) => "own".to_owned(),
            (_, 0) => format!("new/{number}"),
            _ => format!("again/{}", number / 2 % KEYS),
        };
        let request = http_client::put(&format!("/v1/kv/strong/gap/{}/{client}/{key}", region.name), &VALUE);
        let since = Instant::now();
        if since >= end {
            break;
        }
        let succeeded = attempt(region.http, &mut conn, &request);
        requests.push(RequestRecord { since, ended: Instant::now(), succeeded });
        if !succeeded {
            thread::sleep(PAUSE);
        }
    }
    requests
}

fn attempt(address: SocketAddr, connection: &mut Option<HttpConnection>, request: &[u8]) -> bool {
    let Some(mut conn) = connection.take().or_else(|| HttpConnection::connect(address, REQUEST_TIMEOUT).ok()) else { return false };
    let Ok(succeeded) = conn.round_trip(request).map(|response| response.is_ok()) else { return false };
    *connection = Some(conn);
    succeeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_from_the_event_and_to_the_next() {
        let from = Instant::now();
        let ms = |ms: u64| from + Duration::from_millis(ms);
        let gap = |at: &[u64]| longest_gap(&mut at.iter().map(|&at| ms(at)).collect::<Vec<_>>(), from, ms(1000)).as_millis();
        assert_eq!(gap(&[]), 1000);
        assert_eq!(gap(&[400, 900, 500]), 400);
        assert_eq!(gap(&[100, 400, 700]), 300);
        assert_eq!(gap(&[100, 300, 500, 1200]), 500, "what succeeded later is the next event's");
    }

    #[test]
    fn a_request_that_outlives_its_deadline_is_a_missed_target() {
        let from = Instant::now();
        let period = Period { event: "killed", from, to: from + Duration::from_secs(1) };
        let quick: Vec<RequestRecord> = (0..20)
            .map(|n| from + Duration::from_millis(50 * n))
            .map(|at| RequestRecord { since: at, ended: at, succeeded: true })
            .collect();
        let verdict = |requests: &[RequestRecord]| cells(&period, "x", requests, Duration::ZERO).pop();
        assert_eq!(verdict(&quick).as_deref(), Some("yes"));
        let slow = RequestRecord { since: from, ended: from + Duration::from_secs(3), succeeded: false };
        assert_eq!(verdict(&[quick, vec![slow]].concat()).as_deref(), Some("NO"));
    }
}
