//! Servers that speak the Redis protocol, and `redis-benchmark` as their load.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use isochrone_test_origin::free_address;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;

use crate::flood::{self, Request, Work};
use crate::process::{self, Process};
use crate::resp::{Connection, command};
use crate::servers::process_tree;
use crate::servers::sample::{LoadResult, Sample};
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::{Failure, debian};

const ROUND_TIMEOUT: Duration = Duration::from_secs(1800);
/// `redis-benchmark` replaces this with a random number.
pub(crate) const RANDOM: &str = "__rand_int__";

/// A daemon or a Valkey. It is stopped on drop.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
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
        Ok(Self { process, address })
    }
}

/// One invocation of `redis-benchmark`, with 50 connections.
pub(crate) struct Load {
    /// It may start with further options.
    pub(crate) command: String,
    /// The number of values that [`RANDOM`] takes.
    pub(crate) range: u64,
    pub(crate) pipeline: u64,
    pub(crate) requests: u64,
}

impl Load {
    /// `redis-benchmark` fails at the first error reply.
    pub(crate) fn run(&self, address: SocketAddr, dir: &Path) -> Result<LoadResult, Failure> {
        debian::ensure("redis-tools", || debian::version("redis-benchmark", "--version"))?;
        let mut generator = Command::new("redis-benchmark");
        generator.args(["--csv", "-c", "50", "-h", "127.0.0.1"]);
        for (flag, number) in [("-p", address.port().into()), ("-r", self.range), ("-P", self.pipeline), ("-n", self.requests)] {
            generator.arg(flag).arg(number.to_string());
        }
        let csv = process::output(generator.args(self.command.split_whitespace()), &dir.join("generator.log"), ROUND_TIMEOUT)?;
        result_in(&csv, self.requests).ok_or_else(|| format!("redis-benchmark printed no figures:\n{csv}").into())
    }

    pub(crate) fn measure(&self, server: &Server, dir: &Path) -> Result<Sample, Failure> {
        let before = process_tree::cpu(server.process.pid())?;
        let result = self.run(server.address, dir)?;
        Ok(Sample { result, cpu: process_tree::cpu(server.process.pid())?.saturating_sub(before) })
    }
}

fn result_in(csv: &str, requests: u64) -> Option<LoadResult> {
    let columns = csv.lines().next_back()?.trim_end_matches('"').split("\",\"").skip(1);
    let [rate, _mean, _min, p50, _p95, p99, _max] = columns.map(|text| text.parse().ok()).collect::<Option<Vec<f64>>>()?[..] else {
        return None;
    };
    let [p50, p99] = [p50, p99].map(|millis| Duration::from_secs_f64(millis / 1e3));
    let took = Duration::try_from_secs_f64(requests as f64 / rate).ok()?;
    Some(LoadResult { succeeded: requests, failed: 0, bytes: 0, took, times: [p50, p99, Duration::ZERO] })
}

/// A value that does not compress, and that `redis-benchmark` accepts as an argument.
pub(crate) fn noise(bytes: u64) -> String {
    Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(bytes), bytes as usize)
}

/// Sends a write for each of the first `keys` keys.
pub(crate) fn fill(address: SocketAddr, request: &Request, keys: u64) -> Result<(), Failure> {
    let result = flood::run(address, 64, request, Work::Each { keys })?;
    if result.failed > 0 {
        return Err(format!("{} of {keys} writes failed: {}", result.failed, result.last_failure.unwrap_or_default()).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_figures_are_in_the_last_line() {
        let header = "\"test\",\"rps\",\"avg_latency_ms\"\n";
        let line = "\"GET key\",\"500.00\",\"0.3\",\"0.1\",\"0.25\",\"0.4\",\"2.000\",\"9.0\"\n";
        let result = result_in(&format!("{header}{line}"), 1000).expect("figures");
        assert_eq!((result.took, result.times[1]), (Duration::from_secs(2), Duration::from_millis(2)));
        assert_eq!(result_in(header, 1000), None);
    }
}
