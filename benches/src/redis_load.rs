//! Servers that speak the Redis protocol, and `redis-benchmark` as their load.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use isochrone_test_origin::free_address;

use crate::Failure;
use crate::process::{self, Process, cpu_time};
use crate::resp::{Connection, Redis, Sync, command};
use crate::servers::sample::{alternate, medians};
use crate::setup::Setup;
use crate::single::DaemonSpec;

pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_secs(1800);
/// `redis-benchmark` replaces this with a random number.
pub(crate) const RANDOM: &str = "__rand_int__";

/// A daemon or a `redis-server`. It is stopped on drop.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
    pub(crate) data: PathBuf,
}

impl Server {
    /// Starts a daemon in which database 0 is `cache` and database 1 is `data`. `store` is the contents of its `[store]` table.
    pub(crate) fn isochrone(setup: &Setup, dir: &Path, store: &str) -> Result<Self, Failure> {
        Self::isochrone_with(setup, dir, store, None)
    }

    /// The same, with a cluster file.
    pub(crate) fn isochrone_with(setup: &Setup, dir: &Path, store: &str, cluster_file: Option<&str>) -> Result<Self, Failure> {
        let address = free_address();
        let tables = format!("\n[redis]\nlisten = \"{address}\"\nbuiltin_databases = true\n\n[store]\n{store}\n");
        let spec = DaemonSpec::with(setup, dir, &tables)?;
        let process = spec.start()?.daemon;
        let probe = || Connection::open(address)?.round_trip(&command(&[b"EXISTS", b"probe"]));
        for _ in 0..100 {
            if probe().is_ok() {
                break;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        probe()?;
        if let Some(text) = cluster_file {
            crate::admin::apply_at(spec.admin, text)?;
        }
        Ok(Self { process, address, data: spec.data })
    }

    pub(crate) fn redis(dir: &Path, sync: Sync, arguments: &[&str]) -> Result<Self, Failure> {
        let Redis { process, address, data, .. } = Redis::start_with(dir, sync, arguments)?;
        Ok(Self { process, address, data })
    }
}

/// One invocation of `redis-benchmark`, with 50 connections.
pub(crate) struct Load<'a> {
    pub(crate) server: &'a Server,
    /// It may start with further options.
    pub(crate) command: String,
    /// The number of values that [`RANDOM`] takes.
    pub(crate) range: u64,
    pub(crate) pipeline: u64,
    pub(crate) requests: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    /// The server's CPU time per request.
    pub(crate) cpu_micros: f64,
}

impl Load<'_> {
    /// `redis-benchmark` fails at the first error reply.
    pub(crate) fn run(&self, dir: &Path) -> Result<Sample, Failure> {
        let mut generator = Command::new("redis-benchmark");
        generator.args(["--csv", "-c", "50", "-h", "127.0.0.1"]);
        for (flag, number) in [("-p", self.server.address.port().into()), ("-r", self.range), ("-P", self.pipeline), ("-n", self.requests)]
        {
            generator.arg(flag).arg(number.to_string());
        }
        let cpu_before = cpu_time(self.server.process.pid())?;
        let csv = process::output(generator.args(self.command.split(' ')), &dir.join("generator.log"), ROUND_TIMEOUT)?;
        let cpu = cpu_time(self.server.process.pid())?.saturating_sub(cpu_before);
        let per_second = rate_in(&csv).ok_or_else(|| format!("redis-benchmark printed no rate:\n{csv}"))?;
        Ok(Sample { per_second, cpu_micros: cpu.as_secs_f64() * 1e6 / self.requests as f64 })
    }
}

fn rate_in(csv: &str) -> Option<f64> {
    csv.lines().next_back()?.split("\",\"").nth(1)?.parse().ok()
}

/// The samples of two loads.
pub(crate) struct Rounds([Vec<Sample>; 2]);

impl Rounds {
    /// Runs the loads in turn. An additional first round creates the keys, and does not count.
    pub(crate) fn run(loads: &[Load<'_>; 2], rounds: u32, dir: &Path) -> Result<Self, Failure> {
        for load in loads {
            load.run(dir)?;
        }
        alternate(rounds, |side, _| loads[side].run(dir)).map(Self)
    }

    pub(crate) fn rates(&self) -> [Vec<f64>; 2] {
        self.0.each_ref().map(|samples| samples.iter().map(|sample| sample.per_second).collect())
    }

    pub(crate) fn cpu_micros(&self) -> [Vec<f64>; 2] {
        self.0.each_ref().map(|samples| samples.iter().map(|sample| sample.cpu_micros).collect())
    }
}

/// The medians of [`Rounds::run`].
pub(crate) fn compare(loads: &[Load<'_>; 2], rounds: u32, dir: &Path) -> Result<[Sample; 2], Failure> {
    let rounds = Rounds::run(loads, rounds, dir)?;
    let rates = medians(rounds.rates());
    let cpu_micros = medians(rounds.cpu_micros());
    Ok([0, 1].map(|side| Sample { per_second: rates[side], cpu_micros: cpu_micros[side] }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_the_second_column_of_the_last_line() {
        let header = "\"test\",\"rps\",\"avg_latency_ms\"\n";
        assert_eq!(rate_in(&format!("{header}\"GET key\",\"81300.81\",\"0.3\"\n")), Some(81300.81));
        assert_eq!(rate_in(header), None);
    }
}
