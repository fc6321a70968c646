//! `wan`: the latency of strong operations with the published inter-region delays, compared with the minimum possible.
//!
//! One closed-loop client per region runs concurrently. A key's *floor* is the round trip from the client's region to the nearest majority
//! of the key's replicas, which may include that region. No linearizable operation can be faster. With more regions than replicas, the
//! floor differs between keys. So each request is compared with its own floor, and the target applies to the median time beyond it.
//!
//! A cold write is the first write of a key. The `Isochrone-Path` response header shows whether the region owned the key's slot, that is,
//! already held its promise. In any other region, the minimum is twice the floor, or the round trip to the owner (the first replica) plus
//! the owner's floor if that is less. Warm writes are later writes of a key through the same region. A CAS sends the ETag of the previous
//! write.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};
use crate::latency::Latencies;
use crate::measurements::{Measurements, Unit};
use crate::setup::Setup;
use crate::table::{Table, time, verdict};

/// The allowed median latency beyond the floor.
const MARGIN: Duration = Duration::from_millis(3);
/// The allowed median latency beyond the minimum, for a cold write outside the owner's region.
const MARGIN_NON_OWNER: Duration = Duration::from_millis(5);
const VALUE: [u8; 256] = [b'w'; 256];

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct WanArgs {
    /// The number of regions.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=5))]
    pub regions: u32,
    /// The number of requests of each kind in each region.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    pub count: u32,
}

/// The kinds of request, in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Read,
    WarmWrite,
    WarmCas,
    ColdAtOwner,
    ColdElsewhere,
}

impl Kind {
    const fn text(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::WarmWrite => "warm write",
            Self::WarmCas => "warm CAS",
            Self::ColdAtOwner => "cold write at the owner",
            Self::ColdElsewhere => "cold write, owner elsewhere",
        }
    }

    /// The allowed median latency beyond the minimum.
    const fn beyond(self) -> Duration {
        if matches!(self, Self::ColdElsewhere) { MARGIN_NON_OWNER } else { MARGIN }
    }
}

/// The minimum possible latencies for one key from one region.
#[derive(Debug, Clone, Copy)]
struct MinLatency {
    /// The round trip to the key's nearest majority.
    floor: Duration,
    /// The minimum for a cold write if the owner is in another region.
    cold: Duration,
}

impl MinLatency {
    fn of(cluster: &Cluster, region: &str, replicas: &[String]) -> Self {
        let floor = |from: &str| cluster.quorum_round_trip_of(from, replicas.iter().map(String::as_str));
        let forwarded = replicas.first().map(|owner| cluster.one_way(region, owner) + cluster.one_way(owner, region) + floor(owner));
        let twice = floor(region) * 2;
        Self { floor: floor(region), cold: forwarded.map_or(twice, |forwarded| forwarded.min(twice)) }
    }

    const fn for_kind(&self, kind: Kind) -> Duration {
        if matches!(kind, Kind::ColdElsewhere) { self.cold } else { self.floor }
    }
}

/// The latencies of one kind of request.
#[derive(Debug, Default)]
struct Times {
    took: Latencies,
    /// Each latency minus its minimum.
    beyond: Latencies,
}

/// The results of one region's client.
#[derive(Debug, Default)]
struct Results {
    kinds: BTreeMap<Kind, Times>,
    /// The number of unsuccessful responses.
    failed: u64,
    last_failure: Option<String>,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if the cluster cannot be started, or a connection fails.
pub fn run(setup: &Setup, args: WanArgs) -> Result<(), Failure> {
    let cluster = start(setup, args)?;
    let results = run_clients(&cluster, args.count, 0)?;
    let title =
        format!("Strong operations in {} regions with the published delays, one client in each, {} of each kind", args.regions, args.count);
    let mut table = Table::new(title, &["region", "what", "count", "p50", "p99", "p50 above the minimum", "target", "met"]);
    let mut failed = 0;
    for (region, results) in cluster.regions.iter().zip(results) {
        for (kind, times) in &results.kinds {
            table.row(cells(&region.name, *kind, times));
        }
        failed += results.failed;
        results.last_failure.iter().for_each(|last| println!("{}: the last failure: {}", region.name, last.escape_default()));
    }
    table.row(["all", "failed", &failed.to_string(), "", "", "", "0", verdict(failed == 0)]);
    println!("{table}");
    Ok(())
}

/// Records each region's median latencies for the report.
pub(crate) fn record(setup: &Setup, args: WanArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let cluster = start(setup, args)?;
    for round in 0..rounds {
        for (region, results) in cluster.regions.iter().zip(run_clients(&cluster, args.count, round)?) {
            if let Some(last) = results.last_failure {
                return Err(format!("{} requests failed in {}, the last with {last}", results.failed, region.name).into());
            }
            // In a short round, most warm writes are only the second of their key, which is no steady state.
            for kind in [Kind::Read, Kind::WarmCas, Kind::ColdElsewhere] {
                let label = format!("{}: {}, p50", region.name, kind.text());
                let times = results.kinds.get(&kind).ok_or_else(|| format!("{label}: no request was of this kind; raise --count"))?;
                measurements.add_own(&label, Unit::Millis, times.took.quantile(0.5).as_secs_f64() * 1e3);
            }
        }
    }
    Ok(())
}

fn start(setup: &Setup, args: WanArgs) -> Result<Cluster, Failure> {
    let cluster = Cluster::start_stable_as(setup, &["--regions".to_owned(), args.regions.to_string()])?;
    cluster.await_strong()?;
    Ok(cluster)
}

/// Runs a client in each region. Each round has its own keys, so that its first writes are cold.
fn run_clients(cluster: &Cluster, count: u32, round: u32) -> Result<Vec<Results>, Failure> {
    thread::scope(|scope| {
        let clients: Vec<_> = cluster.regions.iter().map(|region| scope.spawn(move || client(cluster, region, count, round))).collect();
        clients.into_iter().map(|client| client.join().map_err(|_| "a client panicked")?).collect()
    })
}

fn cells(region: &str, kind: Kind, times: &Times) -> Vec<String> {
    let (beyond, target) = (times.beyond.quantile(0.5), kind.beyond());
    let figures = [times.took.count().to_string(), time(times.took.quantile(0.5)), time(times.took.quantile(0.99)), time(beyond)];
    let mut cells = vec![region.to_owned(), kind.text().to_owned()];
    cells.extend(figures);
    cells.extend([format!("<= {}", time(target)), verdict(beyond <= target).to_owned()]);
    cells
}

fn client(cluster: &Cluster, region: &Region, count: u32, round: u32) -> Result<Results, Failure> {
    let mut client = Client { region, conn: HttpConnection::connect(region.http, REQUEST_TIMEOUT)?, results: Results::default() };
    let mut minimum = Vec::new();
    for number in 0..count {
        let key = format!("wan/{round}/{}/{number}", region.name);
        // Look up the placement first, so that it is not timed.
        let replicas = region.replicas_of("strong", &key)?;
        minimum.push(MinLatency::of(cluster, &region.name, &replicas));
        let owner = replicas.first().map_or("", String::as_str);
        client.write(&key, "", minimum[number as usize], |path| cold(&region.name, owner, path))?;
    }
    let mut etag = String::new();
    for number in (0..count).map(|number| number % 10) {
        let key = format!("wan/{round}/{}/{number}", region.name);
        if let Some(new) = client.write(&key, "", minimum[number as usize], |_| Kind::WarmWrite)? {
            etag = new;
        }
    }
    let last = (count - 1) % 10;
    let key = format!("wan/{round}/{}/{last}", region.name);
    for _ in 0..count {
        let condition = format!("If-Match: {etag}\r\n");
        if let Some(new) = client.write(&key, &condition, minimum[last as usize], |_| Kind::WarmCas)? {
            etag = new;
        }
    }
    for number in 0..count {
        let request = http_client::get(&format!("/v1/kv/strong/wan/{round}/{}/{number}", region.name));
        client.round_trip(&request, minimum[number as usize], |_| Kind::Read)?;
    }
    Ok(client.results)
}

/// Classifies a cold write. It counts as at the owner if this region already held the promise, or is the owner according to the placement.
fn cold(region: &str, owner: &str, path: &str) -> Kind {
    let is_granted_here = path.contains("way=here") && path.contains("began=granted");
    if is_granted_here || owner == region { Kind::ColdAtOwner } else { Kind::ColdElsewhere }
}

struct Client<'a> {
    region: &'a Region,
    conn: HttpConnection,
    results: Results,
}

impl Client<'_> {
    fn write(&mut self, key: &str, headers: &str, minimum: MinLatency, kind: impl FnOnce(&str) -> Kind) -> Result<Option<String>, Failure> {
        let headers = format!("Content-Type: application/octet-stream\r\n{headers}");
        self.round_trip(&http_client::with_body("PUT", &format!("/v1/kv/strong/{key}"), &headers, &VALUE), minimum, kind)
    }

    /// Sends a request and records its result. Returns the ETag if it succeeded.
    fn round_trip(&mut self, request: &[u8], minimum: MinLatency, kind: impl FnOnce(&str) -> Kind) -> Result<Option<String>, Failure> {
        let since = Instant::now();
        let response = self.conn.round_trip(request).map_err(|error| format!("{}: {error}", self.region.name))?;
        let took = since.elapsed();
        if !response.is_ok() {
            self.results.failed += 1;
            self.results.last_failure = Some(format!("{} {}", response.status, String::from_utf8_lossy(response.body)));
            return Ok(None);
        }
        let kind = kind(response.header("isochrone-path").unwrap_or_default());
        let times = self.results.kinds.entry(kind).or_default();
        times.took.record(took);
        times.beyond.record(took.saturating_sub(minimum.for_kind(kind)));
        Ok(response.header("etag").map(str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cold_write_is_at_the_owner_if_the_promise_was_already_held() {
        let kind = |region: &str, path: &str| cold(region, "us-east", path);
        assert_eq!(kind("eu-west", "way=here; began=granted; trips=1"), Kind::ColdAtOwner);
        assert_eq!(kind("us-east", "way=here; began=prepare; trips=2"), Kind::ColdAtOwner);
        assert_eq!(kind("eu-west", "way=owner; began=granted; trips=1"), Kind::ColdElsewhere);
        assert_eq!(kind("eu-west", "way=here; began=prepare; trips=2"), Kind::ColdElsewhere);
    }
}
