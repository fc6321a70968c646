//! `wrk` as a load generator for HTTP/1.1.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::sample::LoadResult;
use crate::Failure;
use crate::process::output;

/// The timeout, which exceeds any measurement.
const TIME_MAX: Duration = Duration::from_secs(660);
/// The prefix of the line that [`REPORT`] prints.
const MARK: &str = "answered:";
/// A Lua script that prints machine-readable results: counts, bytes, and times in microseconds.
const REPORT: &str = r#"
done = function(summary, latency, requests)
  local errors = summary.errors
  local broken = errors.connect + errors.read + errors.write + errors.timeout
  io.write(string.format("answered: %d %d %d %d %d %d %d %d\n", summary.requests, errors.status, broken, summary.bytes,
    summary.duration, latency:percentile(50), latency:percentile(99), latency:percentile(99.9)))
end
"#;

/// A Lua script that generates paths that are unique across threads and runs.
const NEW: &str = r#"
local threads = 0
function setup(thread) threads = threads + 1; thread:set("thread_number", threads) end
function init() prefix = wrk.path .. os.time() .. "-" .. thread_number .. "-"; count = 0 end
function request() count = count + 1; return wrk.format("GET", prefix .. count) end
"#;

/// The parameters of the load.
#[derive(Debug, Clone)]
pub(crate) struct Wrk {
    pub(crate) url: String,
    pub(crate) connections: u32,
    /// Whether each request is for a new path under the URL.
    pub(crate) is_new: bool,
}

impl Wrk {
    /// Sends requests at full speed. Writes its script to `dir`.
    pub(crate) fn run(&self, dir: &Path, took: Duration) -> Result<LoadResult, Failure> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(self.connections as usize);
        let mut command = Command::new("wrk");
        command.args([format!("-t{threads}"), format!("-c{}", self.connections), format!("-d{}s", took.as_secs().max(1))]);
        let script = if self.is_new { format!("{REPORT}{NEW}") } else { REPORT.to_owned() };
        run(command.arg(&self.url), dir, &script)
    }
}

/// Prepared requests that are sent in a cycle.
#[derive(Debug, Clone)]
pub(crate) struct Replay {
    pub(crate) address: SocketAddr,
    /// Whole requests, in ASCII.
    pub(crate) requests: Vec<String>,
    pub(crate) connections: u32,
}

impl Replay {
    /// Sends each request as soon as a connection is free. Writes its script in `dir`.
    pub(crate) fn run(&self, dir: &Path, took: Duration) -> Result<LoadResult, Failure> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(self.connections as usize);
        // Lua reads Rust's escapes for ASCII strings.
        let list: String = self.requests.iter().map(|request| format!("{request:?},\n")).collect();
        let script = format!("{REPORT}local all, at = {{\n{list}}}, 0\nfunction request() at = at % #all + 1; return all[at] end\n");
        let mut command = Command::new("wrk");
        command.args([format!("-t{threads}"), format!("-c{}", self.connections), format!("-d{}s", took.as_secs().max(1))]);
        run(command.args(["--timeout", "30s", &format!("http://{}/", self.address)]), dir, &script)
    }
}

fn run(command: &mut Command, dir: &Path, script: &str) -> Result<LoadResult, Failure> {
    let file = dir.join("wrk.lua");
    fs::write(&file, script)?;
    let text = output(command.arg("-s").arg(file), &dir.join("wrk.log"), TIME_MAX)?;
    parse_output(&text).ok_or_else(|| format!("wrk printed no figures:\n{text}").into())
}

fn parse_output(text: &str) -> Option<LoadResult> {
    let line = text.lines().find_map(|line| line.strip_prefix(MARK))?;
    let figures = line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>()?;
    let [count, refused, broken, bytes, took, times @ ..] = figures.as_slice() else { return None };
    let succeeded = count.saturating_sub(*refused);
    Some(LoadResult {
        succeeded,
        failed: count.saturating_sub(succeeded) + broken,
        bytes: *bytes,
        took: Duration::from_micros(*took),
        times: <[u64; 3]>::try_from(times).ok()?.map(Duration::from_micros),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "Running 1s test @ http://127.0.0.1:1/\n  2 threads and 64 connections\n\
                        Requests/sec:  99000.00\nanswered: 100000 10 2 12800000 1010000 600 2100 5300\n";

    #[test]
    fn figures_are_read_from_the_line_of_the_script() {
        let result = parse_output(TEXT).expect("figures");
        assert_eq!((result.succeeded, result.failed, result.bytes), (99_990, 12, 12_800_000));
        assert_eq!(result.took, Duration::from_millis(1010));
        assert_eq!(result.times, [600, 2100, 5300].map(Duration::from_micros));
        assert_eq!(parse_output("answered: 1 2 3\n"), None);
        assert_eq!(parse_output("unable to connect\n"), None);
    }
}
