//! A three-region cluster started by `isochrone dev`, with real inter-region delays.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::Failure;
use crate::http_client::{self, HttpConnection};
use crate::process::{Process, Scratch, has_exited_by, send};
use crate::setup::Setup;

/// `dev` itself gives up after a minute.
const READY_MAX: Duration = Duration::from_secs(90);
/// The timeout for every region to serve every key locally.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// The timeout for the daemons to exit after `dev` has.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How many keys, spread over the slots, must be served locally before a measurement starts.
const PROBES: u32 = 64;
/// Strong slots count as stable once nothing has changed for this long.
const STABLE_AFTER: Duration = Duration::from_secs(2);
/// The timeout for requests that are not measured.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A region's daemon, as reported by `dev -o json`.
#[derive(Debug, Clone)]
pub struct Region {
    /// Its name.
    pub name: String,
    /// The address of the client API.
    pub http: SocketAddr,
    /// The address of the admin API.
    pub admin: SocketAddr,
    /// The address of its proxy listener.
    pub proxy: Option<SocketAddr>,
    /// The address of its Redis listener.
    pub redis: Option<SocketAddr>,
    /// Its process id.
    pub pid: u32,
    /// Its directory, which has its `node.toml`.
    pub data: PathBuf,
}

/// One-way delays in milliseconds, by source and destination region.
type OneWayMs = BTreeMap<String, BTreeMap<String, f64>>;

/// A running cluster. It is stopped on drop.
#[derive(Debug)]
pub struct Cluster {
    dev: Process,
    /// The regions, in the order in which `dev` reports them.
    pub regions: Vec<Region>,
    one_way_ms: OneWayMs,
    /// The time from starting `dev` until it printed its ready line.
    pub ready_after: Duration,
    /// Declared last, so that the directory is removed after the processes have stopped.
    _scratch: Scratch,
}

#[derive(Debug, Deserialize)]
struct ReadyLine {
    regions: Vec<RegionLine>,
    one_way_ms: OneWayMs,
}

#[derive(Debug, Deserialize)]
struct RegionLine {
    region: String,
    http: String,
    admin: String,
    proxy: Option<String>,
    redis: Option<String>,
    pid: u32,
    data: PathBuf,
}

impl Cluster {
    /// Starts three regions on free ports with empty data and waits until `dev` says that they are ready.
    ///
    /// # Errors
    /// Fails if they do not become ready. The error includes the tail of `dev`'s stderr.
    pub fn start(setup: &Setup) -> Result<Self, Failure> {
        Self::start_with(setup, &[])
    }

    /// Like [`Cluster::start`], with settings (`section.key=value`) for every daemon.
    ///
    /// # Errors
    /// The same as for [`Cluster::start`]. Also fails on an unknown setting.
    pub fn start_with(setup: &Setup, settings: &[String]) -> Result<Self, Failure> {
        Self::start_as(setup, &set(settings))
    }

    /// Like [`Cluster::start`], with extra flags for `dev`.
    ///
    /// # Errors
    /// The same as for [`Cluster::start`]. Also fails on an unknown flag.
    pub fn start_as(setup: &Setup, flags: &[String]) -> Result<Self, Failure> {
        let scratch = setup.scratch()?;
        let mut command = Command::new(&setup.binary);
        command.args(["dev", "-o", "json", "--port-base", "0", "--fresh", "--data-dir"]).arg(scratch.path().join("dev")).args(flags);
        let started = Instant::now();
        let mut dev = Process::start(&mut command, &scratch.path().join("dev.log"))?;
        let line = first_line(&mut dev, READY_MAX)?;
        let ready_after = started.elapsed();
        let (regions, one_way_ms) = parse_ready_line(&line)?;
        Ok(Self { dev, regions, one_way_ms, ready_after, _scratch: scratch })
    }

    /// Like [`Cluster::start`], but also waits until each region serves the keys written in all others locally.
    ///
    /// # Errors
    /// When that takes longer than a minute.
    pub fn start_stable(setup: &Setup) -> Result<Self, Failure> {
        Self::start_stable_with(setup, &[])
    }

    /// Like [`Cluster::start_stable`], with settings for every daemon.
    ///
    /// # Errors
    /// The same as for [`Cluster::start_stable`].
    pub fn start_stable_with(setup: &Setup, settings: &[String]) -> Result<Self, Failure> {
        Self::start_stable_as(setup, &set(settings))
    }

    /// Like [`Cluster::start_stable`], with extra flags for `dev`.
    ///
    /// # Errors
    /// The same as for [`Cluster::start_stable`].
    pub fn start_stable_as(setup: &Setup, flags: &[String]) -> Result<Self, Failure> {
        let cluster = Self::start_as(setup, flags)?;
        let deadline = Instant::now() + SETTLE_MAX;
        for probe in 0..PROBES {
            cluster.region(probe).put(&format!("probe/{probe}"), b"probe")?;
        }
        for region in &cluster.regions {
            while !region.serves_locally((0..PROBES).map(|probe| format!("probe/{probe}")))? {
                if Instant::now() > deadline {
                    return Err(format!("{} does not serve every key locally after {} s", region.name, SETTLE_MAX.as_secs()).into());
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(cluster)
    }

    /// Waits for the steady state that follows startup: no slot is moving, every region accepts strong writes, and owners hold the promises
    /// for their slots.
    ///
    /// # Errors
    /// Fails if a region takes over a minute to accept writes, or the slots take over a minute to stabilize. The error includes the
    /// daemon's response.
    pub fn await_strong(&self) -> Result<(), Failure> {
        std::thread::scope(|scope| {
            let deadline = Instant::now() + SETTLE_MAX;
            let all: Vec<_> = self.regions.iter().map(|region| scope.spawn(move || region.await_strong_writes(deadline))).collect();
            all.into_iter().try_for_each(|one| one.join().map_err(|_| "a probe panicked")?)
        })?;
        let (deadline, mut before) = (Instant::now() + SETTLE_MAX, None);
        loop {
            let promises = crate::admin::sum(self, "isochrone_strong_promises_total", "")?;
            let moving = crate::admin::get_json(self.regions[0].admin, "/v1/admin/placement")?["slots_moving"].as_u64();
            if moving == Some(0) && before == Some(promises) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("strong slots are not stable: {moving:?} are moving, {promises} promises were requested").into());
            }
            before = Some(promises);
            std::thread::sleep(STABLE_AFTER);
        }
    }

    /// The region at index `number`, modulo the number of regions.
    #[must_use]
    pub fn region(&self, number: u32) -> &Region {
        &self.regions[number as usize % self.regions.len()]
    }

    /// A region by its name.
    ///
    /// # Errors
    /// Fails if there is no such region. The error lists the valid names.
    pub fn named(&self, name: &str) -> Result<&Region, Failure> {
        let names = || self.regions.iter().map(|region| region.name.as_str()).collect::<Vec<_>>().join(", ");
        self.regions.iter().find(|region| region.name == name).ok_or_else(|| format!("no region {name}; there are {}", names()).into())
    }

    /// The round-trip time from a region to the nearest majority of `replicas`, which may include the region itself.
    #[must_use]
    pub fn quorum_round_trip_of<'a>(&self, region: &str, replicas: impl IntoIterator<Item = &'a str>) -> Duration {
        let mut trips: Vec<Duration> = replicas.into_iter().map(|other| self.one_way(region, other) * 2).collect();
        trips.sort_unstable();
        trips.get(trips.len() / 2).copied().unwrap_or_default()
    }

    /// The one-way delay between two regions.
    #[must_use]
    pub fn one_way(&self, from: &str, to: &str) -> Duration {
        let ms = self.one_way_ms.get(from).and_then(|row| row.get(to)).copied().unwrap_or(0.0);
        Duration::from_secs_f64(ms.max(0.0) / 1e3)
    }
}

/// Converts settings to `--set` flags.
fn set(settings: &[String]) -> Vec<String> {
    settings.iter().flat_map(|setting| ["--set".to_owned(), setting.clone()]).collect()
}

impl Drop for Cluster {
    /// Stops `dev`, which stops its daemons. Kills any daemon that is still running afterwards.
    fn drop(&mut self) {
        self.dev.stop();
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for region in &self.regions {
            if !has_exited_by(region.pid, deadline) {
                send(region.pid, "KILL");
            }
        }
    }
}

impl Region {
    /// Writes a key in `data`.
    ///
    /// # Errors
    /// Fails if the write is not acknowledged.
    pub fn put(&self, key: &str, value: &[u8]) -> Result<(), Failure> {
        let mut conn = HttpConnection::connect(self.http, REQUEST_TIMEOUT)?;
        let response = conn.round_trip(&http_client::put(&format!("/v1/kv/data/{key}"), value))?;
        if response.is_ok() {
            return Ok(());
        }
        Err(format!("{} returned {} for a write: {}", self.name, response.status, String::from_utf8_lossy(response.body)).into())
    }

    fn await_strong_writes(&self, deadline: Instant) -> Result<(), Failure> {
        let mut conn = HttpConnection::connect(self.http, REQUEST_TIMEOUT)?;
        for probe in 0..PROBES {
            let request = http_client::put(&format!("/v1/kv/strong/probe/{}/{probe}", self.name), b"probe");
            loop {
                let response = conn.round_trip(&request)?;
                if response.is_ok() {
                    break;
                }
                if Instant::now() > deadline {
                    let body = String::from_utf8_lossy(response.body).into_owned();
                    return Err(format!("{} returned {} for a strong write: {body}", self.name, response.status).into());
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(())
    }

    /// Whether this daemon serves all of `keys` in `data` from its own replica.
    ///
    /// # Errors
    /// Fails if the daemon does not respond.
    pub fn serves_locally(&self, keys: impl IntoIterator<Item = String>) -> Result<bool, Failure> {
        let mut conn = HttpConnection::connect(self.http, REQUEST_TIMEOUT)?;
        for key in keys {
            let response = conn.round_trip(&http_client::get(&format!("/v1/kv/data/{key}")))?;
            if response.status != 200 || response.header("isochrone-region") != Some(&self.name) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the daemon reports that it is ready, and accepts client connections.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        is_ready(self.admin, self.http)
    }
}

/// Whether a daemon reports on `admin` that it is ready, and accepts connections on `http`.
#[must_use]
pub fn is_ready(admin: SocketAddr, http: SocketAddr) -> bool {
    let timeout = Duration::from_secs(2);
    let result = HttpConnection::connect(admin, timeout)
        .and_then(|mut conn| conn.round_trip(&http_client::get("/readyz")).map(|response| response.status));
    result.is_ok_and(|status| status == 200) && HttpConnection::connect(http, timeout).is_ok()
}

/// Returns the first line of a process's stdout. The rest is discarded, so that the process never blocks on a full pipe.
fn first_line(process: &mut Process, timeout: Duration) -> Result<String, Failure> {
    let stdout = process.stdout().ok_or("its stdout is read already")?;
    let (sender, line) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    line.recv_timeout(timeout).map_err(|_| format!("`dev` did not become ready:\n{}", process.log_tail_text()).into())
}

fn parse_ready_line(line: &str) -> Result<(Vec<Region>, OneWayMs), Failure> {
    let line: ReadyLine = serde_json::from_str(line).map_err(|error| format!("`dev` printed {line:?}: {error}"))?;
    let regions = line.regions.into_iter().map(|region| {
        let (http, admin) = (address(&region.http)?, address(&region.admin)?);
        let proxy = region.proxy.as_deref().map(address).transpose()?;
        let redis = region.redis.as_deref().map(address).transpose()?;
        Ok(Region { name: region.region, http, admin, proxy, redis, pid: region.pid, data: region.data })
    });
    Ok((regions.collect::<Result<_, Failure>>()?, line.one_way_ms))
}

fn address(url: &str) -> Result<SocketAddr, Failure> {
    let (_, rest) = url.split_once("://").ok_or_else(|| format!("{url} is not a URL"))?;
    rest.trim_end_matches('/').parse().map_err(|error| format!("{url}: {error}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ready_line_is_parsed() {
        let line = r#"{"ready": true, "regions": [{"region": "us-east", "http": "http://127.0.0.1:18000", "admin":
            "http://127.0.0.1:18010", "pid": 4711, "data": "/d/us-east"}], "one_way_ms": {"us-east": {"eu-west": 37.5}}}"#;
        let (regions, one_way) = parse_ready_line(line).expect("understood");
        assert_eq!((regions[0].name.as_str(), regions[0].http.port(), regions[0].pid), ("us-east", 18000, 4711));
        assert_eq!(one_way["us-east"]["eu-west"], 37.5);
        assert!(parse_ready_line("ready").is_err());
    }

    #[test]
    fn an_early_exit_is_reported_with_the_log_tail() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut process =
            Process::start(Command::new("sh").arg("-c").arg("echo in the way >&2"), &dir.path().join("log")).expect("started");
        let failure = first_line(&mut process, Duration::from_secs(5)).expect_err("no line");
        assert!(failure.to_string().contains("in the way"), "{failure}");
    }
}
