//! `isochrone bench`: measures the throughput and latency of writes and reads from this machine, against one daemon at a time.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, value_parser};
use hdrhistogram::Histogram;
use http::Method;
use isochrone_config::ByteSize;
use isochrone_ident::{Namespace, lock};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::scratch::ScratchKeys;
use super::targets::{AttemptOutcome, TargetArgs, TargetDaemon};
use super::{RETRY_DELAY, StopFlag, run_time};
use crate::args::OutputFormat;
use crate::client::ApiRequest;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{cell, print_notice, show, table};

const COLUMNS: [&str; 10] = ["region", "url", "namespace", "operation", "answered", "failed", "per_second", "p50_ms", "p99_ms", "max_ms"];

/// `isochrone bench`.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    targets: TargetArgs,
    /// How long to measure each row of the result.
    #[arg(long = "for", value_name = "TIME", default_value = "3s", value_parser = run_time)]
    time: Duration,
    /// The namespaces to measure.
    #[arg(long, default_value = "data,strong", value_delimiter = ',')]
    namespace: Vec<Namespace>,
    /// The number of concurrent requests.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u16).range(1..=4096))]
    clients: u16,
    /// Requests per second. Latency then counts from each request's scheduled time [default: as fast as possible].
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// The number of distinct keys, which are written round-robin.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
    keys: u32,
    /// The value size, in bytes or with a unit.
    #[arg(long, default_value = "1KiB", value_parser = value_bytes)]
    value_bytes: usize,
}

fn value_bytes(text: &str) -> Result<usize, String> {
    let size = text.parse().map(ByteSize::bytes).or_else(|_| text.parse::<ByteSize>()).map_err(|error| error.to_string())?;
    if size > ByteSize::gib(1) { Err("at most 1GiB is allowed".to_owned()) } else { Ok(size.as_usize()) }
}

/// The measurement of one result row.
struct BenchCase {
    daemon: TargetDaemon,
    /// The requests, which are sent round-robin.
    requests: Vec<ApiRequest>,
    sent: AtomicUsize,
    rate: Option<u32>,
    began: Instant,
    time: Duration,
    tally: Mutex<BenchTally>,
}

struct BenchTally {
    micros: Histogram<u64>,
    /// The indices in `requests` that have succeeded.
    succeeded: BTreeSet<usize>,
    failed: u64,
    first_failure: Option<String>,
}

/// # Errors
/// Fails if a daemon returns a permanent error, or if any request failed.
pub(crate) async fn bench(args: &BenchArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let (daemons, stop) = (args.targets.find(args.clients.into()).await?, StopFlag::on_signal()?);
    let mut value = vec![0_u8; args.value_bytes];
    rand::fill(&mut value[..]);
    let (value, mut rows) = (Bytes::from(value), Vec::new());
    for daemon in &daemons {
        for ns in args.namespace.iter().take_while(|_| !stop.is_set()) {
            print_notice(&format!("measuring {ns} at {}", daemon.url));
            rows.extend(write_and_read(args, daemon, ns, &value, &stop).await?);
        }
    }
    let document =
        json!({ "clients": args.clients, "rate": args.rate, "keys": args.keys, "value_bytes": args.value_bytes, "results": rows });
    show(format, &document, |_| table(&COLUMNS, &Vec::from_iter(rows.iter().map(|row| COLUMNS.map(|name| cell(&row[name])).to_vec()))))?;
    match rows.iter().find_map(|row| row["first_failure"].as_str()) {
        Some(first) => Err(CommandFailure::new(ExitReason::Partly, "some requests failed", first)),
        None if stop.is_set() => Err(CommandFailure::new(ExitReason::Partly, "interrupted", "")),
        None => Ok(()),
    }
}

async fn write_and_read(
    args: &BenchArgs,
    daemon: &TargetDaemon,
    ns: &Namespace,
    value: &Bytes,
    stop: &StopFlag,
) -> Result<Vec<Value>, CommandFailure> {
    let keys = ScratchKeys::new("bench", args.time * 2);
    let puts = (0..args.keys).map(|key| keys.write(Method::PUT, "kv", ns, &key.to_string(), value.clone()));
    let writes = BenchCase::new(args, daemon, puts.collect());
    let measured = async {
        let mut rows = vec![writes.run(args.clients, ns, "write", stop).await?];
        let gets: Vec<ApiRequest> =
            lock(&writes.tally).succeeded.iter().map(|key| keys.request(Method::GET, "kv", ns, &key.to_string())).collect();
        if !gets.is_empty() && !stop.is_set() {
            rows.push(BenchCase::new(args, daemon, gets).run(args.clients, ns, "read", stop).await?);
        }
        Ok(rows)
    }
    .await;
    let written = writes.sent.load(Ordering::Relaxed).min(writes.requests.len());
    keys.delete(std::slice::from_ref(daemon), ns, (0..written).map(|key| key.to_string())).await;
    measured
}

impl BenchCase {
    fn new(args: &BenchArgs, daemon: &TargetDaemon, requests: Vec<ApiRequest>) -> Arc<Self> {
        let micros = Histogram::new(3).expect("up to five digits are allowed");
        let tally = Mutex::new(BenchTally { micros, succeeded: BTreeSet::new(), failed: 0, first_failure: None });
        Arc::new(Self { daemon: daemon.clone(), requests, sent: 0.into(), rate: args.rate, began: Instant::now(), time: args.time, tally })
    }

    async fn run(self: &Arc<Self>, clients: u16, ns: &Namespace, operation: &str, stop: &StopFlag) -> Result<Value, CommandFailure> {
        let clients: JoinSet<_> = (0..clients).map(|_| Arc::clone(self).client(stop.clone())).collect();
        clients.join_all().await.into_iter().collect::<Result<(), CommandFailure>>()?;
        let took = if stop.is_set() { self.began.elapsed() } else { self.began.elapsed().max(self.time) };
        let BenchTally { micros, failed, first_failure, .. } = &*lock(&self.tally);
        let ms = |share| (!micros.is_empty()).then(|| (micros.value_at_quantile(share) as f64 / 10.0).round() / 100.0);
        Ok(json!({
            "region": self.daemon.region, "url": self.daemon.url, "namespace": ns.as_str(), "operation": operation,
            "answered": micros.len(), "failed": failed, "first_failure": first_failure,
            "per_second": (micros.len() as f64 / took.as_secs_f64()).round() as u64, "p50_ms": ms(0.5), "p99_ms": ms(0.99), "max_ms": ms(1.0),
        }))
    }

    async fn client(self: Arc<Self>, stop: StopFlag) -> Result<(), CommandFailure> {
        let end = self.began + self.time;
        while stop.should_continue_until(end) {
            let number = self.sent.fetch_add(1, Ordering::Relaxed);
            let mut due = self.rate.map_or_else(Instant::now, |rate| self.began + Duration::from_secs(number as u64) / rate);
            if due >= end {
                break;
            }
            if due > Instant::now() {
                sleep_until(due).await;
                // Do not count timer delay as the daemon's latency.
                due = Instant::now();
            }
            let index = number % self.requests.len();
            let outcome = self.daemon.try_once(&self.requests[index]).await?;
            if !self.record_outcome(outcome, index, due.elapsed()) {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Records the outcome of a request, and returns whether it succeeded.
    fn record_outcome(&self, outcome: AttemptOutcome, index: usize, took: Duration) -> bool {
        let mut tally = lock(&self.tally);
        if let AttemptOutcome::NotApplied(failure) | AttemptOutcome::Unknown(failure) = outcome {
            tally.failed += 1;
            tally.first_failure.get_or_insert_with(|| format!("{}: {}", failure.title, failure.detail));
            return false;
        }
        // A 404 counts as a success, because an eventual write may not have arrived yet or may have been evicted. The histogram grows as
        // needed.
        let _ = tally.micros.record(took.as_micros() as u64);
        tally.succeeded.insert(index);
        true
    }
}
