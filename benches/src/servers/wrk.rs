//! `wrk` as a load generator for HTTP/1.1: one request after the other on each connection, or several at once.

use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::stretch::Answered;
use crate::Failure;
use crate::process::output;

/// Longer than any stretch.
const TIME_MAX: Duration = Duration::from_secs(660);
/// How the line begins that [`REPORT`] prints.
const MARK: &str = "answered:";
/// Figures for programs: counts, bytes, and times in microseconds.
const REPORT: &str = r#"
done = function(summary, latency, requests)
  local errors = summary.errors
  local broken = errors.connect + errors.read + errors.write + errors.timeout
  io.write(string.format("answered: %d %d %d %d %d %d %d %d\n", summary.requests, errors.status, broken, summary.bytes,
    summary.duration, latency:percentile(50), latency:percentile(99), latency:percentile(99.9)))
end
"#;

/// Names that no other thread, and no other run, makes.
const NEW: &str = r#"
local threads = 0
function setup(thread) threads = threads + 1; thread:set("thread_number", threads) end
function init() prefix = wrk.path .. os.time() .. "-" .. thread_number .. "-"; count = 0 end
function request() count = count + 1; return wrk.format("GET", prefix .. count) end
"#;

/// What is asked, and how.
#[derive(Debug, Clone)]
pub(crate) struct Wrk {
    pub(crate) url: String,
    /// A further header field.
    pub(crate) field: Option<String>,
    /// Requests that are sent together on a connection.
    pub(crate) at_once: u32,
    pub(crate) connections: u32,
    /// Answers of 400 and above are the good ones.
    pub(crate) is_absent: bool,
    /// Each request is for a page beneath the URL that nobody has asked for.
    pub(crate) is_new: bool,
    /// The processors that it may run on, as `taskset -c` takes them, where not all.
    pub(crate) processors: Option<String>,
}

impl Wrk {
    /// Asks as fast as answers come. Writes its script in `dir`.
    pub(crate) fn run(&self, dir: &Path, took: Duration) -> Result<Answered, Failure> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(self.connections as usize);
        let mut command = self.command();
        command.args([format!("-t{threads}"), format!("-c{}", self.connections), format!("-d{}s", took.as_secs().max(1))]);
        command.args(self.field.iter().flat_map(|field| ["-H", field])).arg(&self.url);
        let seen = run(&mut command, dir, &self.script(), self.is_absent)?;
        // It corrects times for requests held up by slow answers, and takes those sent together for such: nothing true is left of them.
        let times = if self.at_once > 1 { Default::default() } else { seen.times };
        Ok(Answered { times, ..seen })
    }

    fn command(&self) -> Command {
        let Some(processors) = &self.processors else { return Command::new("wrk") };
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", processors, "wrk"]);
        command
    }

    fn script(&self) -> String {
        let mut script = REPORT.to_owned();
        if self.is_new {
            script.push_str(NEW);
        }
        if self.at_once > 1 {
            let batch = "init = function() batch = string.rep(wrk.format(),";
            let _ = writeln!(script, "{batch} {}) end\nrequest = function() return batch end", self.at_once);
        }
        script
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
    pub(crate) fn run(&self, dir: &Path, took: Duration) -> Result<Answered, Failure> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(self.connections as usize);
        // Lua reads Rust's escapes for ASCII strings.
        let list: String = self.requests.iter().map(|request| format!("{request:?},\n")).collect();
        let script = format!("{REPORT}local all, at = {{\n{list}}}, 0\nfunction request() at = at % #all + 1; return all[at] end\n");
        let mut command = Command::new("wrk");
        command.args([format!("-t{threads}"), format!("-c{}", self.connections), format!("-d{}s", took.as_secs().max(1))]);
        run(command.args(["--timeout", "30s", &format!("http://{}/", self.address)]), dir, &script, false)
    }
}

/// Writes a file of so many bytes, again and again for a second: it is the one client here that speaks TLS.
pub(crate) fn write(url: &str, bytes: usize, dir: &Path) -> Result<(), Failure> {
    let script = format!("{REPORT}wrk.method = 'PUT'\nwrk.body = string.rep('f', {bytes})\n");
    let seen = run(Command::new("wrk").args(["-t1", "-c1", "-d1s", url]), dir, &script, false)?;
    if seen.good > 0 { Ok(()) } else { Err("a file cannot be written over TLS".into()) }
}

fn run(command: &mut Command, dir: &Path, script: &str, is_absent: bool) -> Result<Answered, Failure> {
    let file = dir.join("wrk.lua");
    fs::write(&file, script)?;
    let text = output(command.arg("-s").arg(file), &dir.join("wrk.log"), TIME_MAX)?;
    answered(&text, is_absent).ok_or_else(|| format!("wrk printed no figures:\n{text}").into())
}

fn answered(text: &str, is_absent: bool) -> Option<Answered> {
    let line = text.lines().find_map(|line| line.strip_prefix(MARK))?;
    let figures = line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>()?;
    let [count, refused, broken, bytes, took, times @ ..] = figures.as_slice() else { return None };
    let good = if is_absent { *refused } else { count.saturating_sub(*refused) };
    Some(Answered {
        good,
        failed: count.saturating_sub(good) + broken,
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
        let seen = answered(TEXT, false).expect("figures");
        assert_eq!((seen.good, seen.failed, seen.bytes), (99_990, 12, 12_800_000));
        assert_eq!(seen.took, Duration::from_millis(1010));
        assert_eq!(seen.times, [600, 2100, 5300].map(Duration::from_micros));
        assert_eq!(answered("answered: 1 2 3\n", false), None);
        assert_eq!(answered("unable to connect\n", false), None);
    }

    #[test]
    fn where_absence_is_asked_for_only_that_is_good() {
        let seen = answered(TEXT, true).expect("figures");
        assert_eq!((seen.good, seen.failed), (10, 99_992));
    }

    #[test]
    fn several_at_once_are_put_together_once() {
        let wrk = Wrk { url: String::new(), field: None, at_once: 16, connections: 1, is_absent: false, is_new: false, processors: None };
        assert!(wrk.script().contains("string.rep(wrk.format(), 16)"));
        assert!(!Wrk { at_once: 1, ..wrk }.script().contains("request ="));
    }
}
