//! `cache-aside`: the database reads of a stampede, and the CPU time of reading a tagged value (rules F1, F4 and F5).
//!
//! In a stampede, all clients are connected and read the same expired key at once. A database read is a pause. The CPU time is that of one
//! daemon, whose kinds of values take turns in each round.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::flood::{self, Request, Work};
use crate::http_client::{self, HttpConnection};
use crate::process::cpu_time;
use crate::servers::sample::median;
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::table::Table;

const DATABASE_TIME: Duration = Duration::from_millis(200);
const VALUE: &[u8] = &[b'x'; 1000];
const KEYS: u64 = 10_000;
const CONNECTIONS: u32 = 32;
const TAGS: &str = "Cache-Tag: product:1234, category:56, shop:7, prices\r\n";
const TAGGED_RATIO_MAX: f64 = 1.1;

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct CacheAsideArgs {
    /// The clients of a stampede, in all regions.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(3..=10_000))]
    pub clients: u32,
    /// Each figure is the median of this many rounds.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The duration of one round of reads.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
}

/// How the clients of a stampede use the cache.
#[derive(Clone, Copy)]
struct Pattern {
    name: &'static str,
    query: &'static str,
    cache_control: &'static str,
}

const PATTERNS: [Pattern; 3] = [
    Pattern { name: "`GET` and `PUT`", query: "", cache_control: "max-age=2" },
    Pattern { name: "fill tokens", query: "?fill", cache_control: "max-age=2" },
    Pattern { name: "fill tokens and a stale window", query: "?fill", cache_control: "max-age=2, stale-while-revalidate=60" },
];

/// Runs the benchmark.
///
/// # Errors
/// Fails if a daemon does not start, or a request fails.
pub fn run(setup: &Setup, args: CacheAsideArgs) -> Result<(), Failure> {
    print!("{}", stampedes(setup, args)?);
    print!("{}", read_costs(setup, args)?);
    Ok(())
}

fn put(connection: &mut HttpConnection, path: &str, headers: &str) -> Result<(), Failure> {
    match connection.round_trip(&http_client::with_body("PUT", path, headers, VALUE))?.status {
        // A fill loses if another region's has arrived.
        204 | 412 => Ok(()),
        status => Err(format!("PUT {path}: {status}").into()),
    }
}

/// Returns whether the client has read the database, and how long it took to have the value.
fn client(connection: &mut HttpConnection, path: &str, pattern: Pattern) -> Result<(bool, Duration), Failure> {
    let began = Instant::now();
    let response = connection.round_trip(&http_client::get(&format!("{path}{}", pattern.query)))?;
    let token = response.header("isochrone-fill").map(|token| format!("Isochrone-Fill: {token}\r\n"));
    match response.status {
        200 if token.is_none() => return Ok((false, began.elapsed())),
        200 | 404 => thread::sleep(DATABASE_TIME),
        status => return Err(format!("GET {path}: {status}").into()),
    }
    let took = began.elapsed();
    put(connection, path, &format!("Cache-Control: {}\r\n{}", pattern.cache_control, token.unwrap_or_default()))?;
    Ok((true, took))
}

/// Returns the database reads, and the median of the clients' times in milliseconds.
fn stampede(connections: &mut [HttpConnection], path: &str, pattern: Pattern) -> Result<[f64; 2], Failure> {
    put(&mut connections[0], path, &format!("Cache-Control: {}\r\n", pattern.cache_control))?;
    thread::sleep(Duration::from_secs(3));
    let start = Barrier::new(connections.len());
    let run_client = |connection| {
        start.wait();
        client(connection, path, pattern)
    };
    let results = thread::scope(|scope| {
        let clients = Vec::from_iter(connections.iter_mut().map(|connection| scope.spawn(move || run_client(connection))));
        clients.into_iter().map(|client| client.join().map_err(|_| "a client panicked")?).collect::<Result<Vec<_>, Failure>>()
    })?;
    let reads = results.iter().filter(|(has_read, _)| *has_read).count();
    Ok([reads as f64, median(results.iter().map(|(_, took)| took.as_secs_f64() * 1e3)).unwrap_or_default()])
}

fn stampedes(setup: &Setup, args: CacheAsideArgs) -> Result<Table, Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let connect = |client| HttpConnection::connect(cluster.region(client).http, REQUEST_TIMEOUT);
    let mut connections = (0..args.clients).map(connect).collect::<Result<Vec<_>, _>>()?;
    let title = format!("{} clients in three regions read an expired key, and the database takes {DATABASE_TIME:?}", args.clients);
    let mut table = Table::new(title, &["clients use", "database reads", "the most in a round", "median wait"]);
    for (number, pattern) in PATTERNS.into_iter().enumerate() {
        let round = |round| stampede(&mut connections, &format!("/v1/kv/cache/popular{number}:{round}"), pattern);
        let rounds = (0..args.rounds).map(round).collect::<Result<Vec<_>, _>>()?;
        let [reads, wait_ms] = [0, 1].map(|figure| median(rounds.iter().map(|round| round[figure])).unwrap_or_default());
        let reads_max = rounds.iter().map(|round| round[0]).fold(0.0, f64::max);
        table.row([pattern.name.to_owned(), format!("{reads:.0}"), format!("{reads_max:.0}"), format!("{wait_ms:.1} ms")]);
    }
    Ok(table)
}

/// Returns the number of responses.
fn send_all(address: SocketAddr, request: &Request, work: Work) -> Result<u64, Failure> {
    let result = flood::run(address, CONNECTIONS, request, work)?;
    result.last_failure.map_or(Ok(result.times.count()), |failure| Err(failure.into()))
}

fn read_costs(setup: &Setup, args: CacheAsideArgs) -> Result<Table, Failure> {
    let scratch = setup.scratch()?;
    let spec = DaemonSpec::new(setup, scratch.path())?;
    let daemon = spec.start()?.daemon;
    let paths = ["simple", "tagged"].map(|kind| Request::with_placeholder(&format!("/v1/kv/cache/{kind}")));
    for (path, tags) in paths.iter().zip(["", TAGS]) {
        let request = Request::http("PUT", path, &format!("Cache-Control: max-age=3600\r\n{tags}"), VALUE);
        send_all(spec.http, &request, Work::Each { keys: KEYS })?;
    }
    let read_micros = |path: &String| -> Result<f64, Failure> {
        let before = cpu_time(daemon.pid())?;
        let work = Work::Random { keys: KEYS, end: Instant::now() + Duration::from_secs(args.seconds) };
        let reads = send_all(spec.http, &Request::http("GET", path, "", b""), work)?;
        Ok((cpu_time(daemon.pid())? - before).as_secs_f64() * 1e6 / reads as f64)
    };
    let other_tags = Vec::from_iter((0..1000).map(|tag| format!("t{tag}"))).join(",");
    let invalidation = http_client::with_body("POST", &format!("/v1/invalidate/cache?tag={other_tags}"), "", b"");

    let mut table = Table::of_targets(format!("CPU time of a read: {KEYS} values of {} bytes, {CONNECTIONS} connections", VALUE.len()));
    for (label, invalidates) in [("four tags", false), ("four tags, right after 1,000 others were invalidated", true)] {
        let mut rounds = Vec::new();
        for _ in 0..args.rounds {
            let simple = read_micros(&paths[0])?;
            if invalidates && !HttpConnection::connect(spec.http, REQUEST_TIMEOUT)?.round_trip(&invalidation)?.is_ok() {
                return Err("the invalidation failed".into());
            }
            rounds.push([simple, read_micros(&paths[1])? / simple]);
        }
        let [simple, ratio] = [0, 1].map(|figure| median(rounds.iter().map(|round| round[figure])).unwrap_or_default());
        let measured = format!("{ratio:.2} times the {simple:.1} µs without tags");
        table.add_verdict(label, format!("at most {TAGGED_RATIO_MAX}"), measured, ratio <= TAGGED_RATIO_MAX);
    }
    Ok(table)
}
