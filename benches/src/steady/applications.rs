//! What libraries do to a daemon: invalidate a large tag, write one strong key from many clients, and run heavy commands beside its sites.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;
use redis::Cmd;

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::{MIB, SteadyArgs, TURNOVERS, isochrone_cache, noise, redis_cache};
use crate::Failure;
use crate::cluster::Cluster;
use crate::flood::Request;
use crate::http_client::{self, HttpConnection};
use crate::memory::load;
use crate::process::cpu_time;
use crate::redis_load::Server;
use crate::resp::Sync;
use crate::servers::sample::{alternate, median, medians};
use crate::setup::Setup;

const TAG_ENTRIES: u64 = 50_000;
const INVALIDATE: &str = "local entries = redis.call('SMEMBERS', KEYS[1]) local deleted = 0
    for n = 1, #entries do deleted = deleted + redis.call('UNLINK', entries[n]) end redis.call('UNLINK', KEYS[1]) return deleted";
/// Long enough for the writes before it to reach the disk.
const SETTLE_PAUSE: Duration = Duration::from_secs(3);
const STRONG_CLIENTS: usize = 50;
const STRONG_TIME: Duration = Duration::from_secs(10);
const HIT_INTERVAL: Duration = Duration::from_millis(1);
const DELETED_KEYS: u64 = 200_000;

type HeavyCommand<'a> = &'a (dyn Fn(&mut Client) -> Result<(), Failure> + std::marker::Sync);

pub(super) fn tag(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let figures = medians(tag_cpu_ms(setup, args)?);
    report.add(format!("CPU time to invalidate a tag of {TAG_ENTRIES} entries, in ms"), figures, Target::AtMost(5.0 * figures[1]));
    Ok(())
}

/// The CPU time of the whole process, including what it does in the next seconds.
pub(super) fn tag_cpu_ms(setup: &Setup, args: &SteadyArgs) -> Result<[Vec<f64>; 2], Failure> {
    let scratch = setup.scratch()?;
    let budget = args.budget_mib * MIB;
    let servers = [isochrone_cache(setup, scratch.path(), budget, 256 * MIB)?, redis_cache(scratch.path(), Sync::EverySecond, budget)?];
    for server in &servers {
        load(server.address, &server.process, &Request::set("filler:", noise(1000).as_bytes()), TURNOVERS * budget / 1000)?;
    }
    alternate(args.rounds, |side, round| invalidation_cpu_ms(&servers[side], round))
}

fn invalidation_cpu_ms(server: &Server, round: u32) -> Result<f64, Failure> {
    let mut client = Client::open(server.address, Database::Cache)?;
    let names: Vec<String> = (0..TAG_ENTRIES).map(|number| format!("page:{round}:{number}")).collect();
    let value = noise(200);
    client.run_all(names.iter().map(|name| Cmd::set(name, &value)))?;
    client.run_all(names.chunks(1000).map(|names| Cmd::sadd("tag", names)))?;
    thread::sleep(2 * SETTLE_PAUSE);
    let before = cpu_time(server.process.pid())?;
    let deleted: u64 = client.query(redis::cmd("EVAL").arg(INVALIDATE).arg(1).arg("tag"))?;
    if deleted < TAG_ENTRIES / 2 {
        return Err(format!("only {deleted} of the tag's entries were still cached").into());
    }
    thread::sleep(SETTLE_PAUSE);
    Ok((cpu_time(server.process.pid())? - before).as_secs_f64() * 1e3)
}

/// The clients are in `us-east` of `isochrone dev`, which is 75 ms from its nearest majority.
pub(super) fn strong_key(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let address = cluster.region(0).redis.ok_or("`dev` reported no Redis listener")?;
    for name in ["INCR", "RPUSH"] {
        let mut rates = Vec::new();
        for round in 0..args.rounds {
            let key = format!("{name}:{round}");
            let command = if name == "INCR" { Cmd::incr(key, 1) } else { Cmd::rpush(key, "a job of 16 byte") };
            rates.push(rate_of_clients(address, &command)?);
        }
        let rate = median(rates.into_iter()).unwrap_or_default();
        report.add(format!("{name} per second on one strong key, by {STRONG_CLIENTS} clients"), [rate, 0.0], Target::AtLeast(100.0));
    }
    Ok(())
}

fn rate_of_clients(address: SocketAddr, command: &Cmd) -> Result<f64, Failure> {
    let began = Instant::now();
    let write = || -> Result<u64, Failure> {
        let mut client = Client::open(address, Database::Strong)?;
        let mut count = 0;
        while began.elapsed() < STRONG_TIME {
            client.query::<u64>(command)?;
            count += 1;
        }
        Ok(count)
    };
    let total = thread::scope(|scope| {
        let clients: Vec<_> = (0..STRONG_CLIENTS).map(|_| scope.spawn(write)).collect();
        clients.into_iter().map(|client| client.join().map_err(|_| "a client panicked")?).sum::<Result<u64, Failure>>()
    })?;
    Ok(total as f64 / began.elapsed().as_secs_f64())
}

/// One client requests a cached response every millisecond, while another repeats a heavy Redis command.
pub(super) fn proxy_hits(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let proxy = free_address();
    let site = format!("[[origin]]\nhosts = \"*\"\nupstreams = \"http://{}\"\n", start_origin()?);
    let server = Server::isochrone_with(setup, scratch.path(), &format!("\n[proxy]\nlisten = \"{proxy}\""), Some(&site))?;
    load(server.address, &server.process, &Request::set("key:", noise(100).as_bytes()), args.keys / 2)?;
    let names: Vec<String> = (0..DELETED_KEYS).map(|number| format!("deleted:{number}")).collect();
    let refill = || names.chunks(1000).map(|names| Cmd::mset(&names.iter().map(|name| (name, 1)).collect::<Vec<_>>()));
    let looping = redis::cmd("EVAL").arg("while true do end").arg(0).clone();
    let loads: [(String, HeavyCommand<'_>); 3] = [
        (format!("KEYS * of {} keys", args.keys / 2), &|client| client.query::<redis::Value>(&Cmd::keys("*")).map(drop)),
        ("a looping script".to_owned(), &|client| client.query::<()>(&looping).map_or(Ok(()), |()| Err("the loop has ended".into()))),
        (format!("DEL of {DELETED_KEYS} keys"), &|client| client.run_all(refill().chain([Cmd::del(&names)]))),
    ];
    for (label, heavy) in loads {
        let rounds = (0..args.rounds).map(|_| p99_ms_beside(proxy, server.address, heavy)).collect::<Result<Vec<_>, _>>()?;
        let p99 = median(rounds.into_iter()).unwrap_or_default();
        report.add(format!("p99 of the proxy's hits beside {label}, in ms"), [p99, 0.0], Target::AtMost(10.0));
    }
    Ok(())
}

fn p99_ms_beside(proxy: SocketAddr, redis: SocketAddr, heavy: HeavyCommand<'_>) -> Result<f64, Failure> {
    let mut connection = HttpConnection::connect(proxy, SETTLE_PAUSE)?;
    let request = http_client::get("/");
    connection.round_trip(&request)?;
    let is_over = AtomicBool::new(false);
    let run_heavy = || {
        let began = Instant::now();
        let mut result = Client::open(redis, Database::Cache);
        while let Ok(client) = &mut result
            && began.elapsed() < SETTLE_PAUSE
        {
            result = heavy(client).and(result);
        }
        is_over.store(true, Ordering::Relaxed);
        result.map(drop)
    };
    thread::scope(|scope| {
        let running = scope.spawn(run_heavy);
        let mut latencies = Vec::new();
        // A latency counts from when its request was due, so that a stall is not one sample.
        let mut due = Instant::now();
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if connection.round_trip(&request)?.status != 200 {
                return Err("the proxy has failed".into());
            }
            latencies.push(due.elapsed());
            due += HIT_INTERVAL;
        }
        running.join().map_err(|_| "the Redis client panicked")??;
        latencies.sort_unstable();
        Ok(latencies.get(latencies.len() * 99 / 100).ok_or("no request was sent")?.as_secs_f64() * 1e3)
    })
}

/// Serves one cacheable response until the benchmark exits.
fn start_origin() -> Result<SocketAddr, Failure> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncache-control: max-age=3600\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok");
        }
    });
    Ok(address)
}
