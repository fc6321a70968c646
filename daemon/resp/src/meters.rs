//! The listener's metrics.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_redis::Command;
use metrics::{Counter, counter, describe_counter, describe_gauge};

use tokio::time::Instant;

use crate::catalog::{Resolved, SERVER_COMMANDS};

/// Describes this crate's metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_counter!("isochrone_redis_commands_total", "Redis commands received, by name");
    describe_counter!("isochrone_redis_unsupported_total", "Redis commands that are not supported, by name, or `unknown`");
    describe_counter!(
        "isochrone_redis_refusals_total",
        "Redis commands that failed at a limit or for lack of rights, a quorum or capacity, by error prefix"
    );
    describe_counter!("isochrone_redis_disconnects_total", "Redis connections that the daemon closed, by reason");
    describe_counter!("isochrone_redis_notification_gaps_total", "Times that keyspace notifications were lost");
    describe_counter!("isochrone_redis_pops_undone_total", "Blocking pops that were put back, because their client had timed out or left");
    describe_gauge!("isochrone_redis_memory_bytes", metrics::Unit::Bytes, "What Redis clients use of `redis.memory_bytes`");
}

/// Consecutive calls of one command, which are counted together.
#[derive(Clone, Copy)]
pub(crate) struct CommandTally {
    pub(crate) command: Resolved,
    pub(crate) calls: u64,
    pub(crate) time: Duration,
}

#[derive(Default)]
struct CommandTotals {
    /// Created on first use.
    counter: OnceLock<Counter>,
    calls: AtomicU64,
    nanos: AtomicU64,
}

/// The listener's counts, which `INFO` reads too.
pub(crate) struct ListenerMeters {
    commands: Box<[CommandTotals]>,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    started: Instant,
    /// The current second since `started`, and the commands in it and in the one before.
    second: AtomicU64,
    in_second: AtomicU64,
    in_last_second: AtomicU64,
}

impl ListenerMeters {
    pub(crate) fn new() -> Self {
        Self {
            commands: (0..Command::all().len() + SERVER_COMMANDS.len()).map(|_| CommandTotals::default()).collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            started: Instant::now(),
            second: AtomicU64::new(0),
            in_second: AtomicU64::new(0),
            in_last_second: AtomicU64::new(0),
        }
    }

    pub(crate) fn count(&self, CommandTally { command, calls, time }: CommandTally, now: Instant) {
        let totals = &self.commands[command.index()];
        totals.counter.get_or_init(|| counter!("isochrone_redis_commands_total", "command" => command.name())).increment(calls);
        totals.calls.fetch_add(calls, Ordering::Relaxed);
        totals.nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
        self.commands_per_second(now);
        self.in_second.fetch_add(calls, Ordering::Relaxed);
    }

    /// The calls of a command, and their time.
    pub(crate) fn totals(&self, command: Resolved) -> (u64, Duration) {
        let totals = &self.commands[command.index()];
        (totals.calls.load(Ordering::Relaxed), Duration::from_nanos(totals.nanos.load(Ordering::Relaxed)))
    }

    /// The commands of the last full second.
    pub(crate) fn commands_per_second(&self, now: Instant) -> u64 {
        let second = (now - self.started).as_secs();
        if second > self.second.load(Ordering::Relaxed) {
            let earlier = self.second.fetch_max(second, Ordering::Relaxed);
            if earlier < second {
                let calls = self.in_second.swap(0, Ordering::Relaxed);
                self.in_last_second.store(if earlier + 1 == second { calls } else { 0 }, Ordering::Relaxed);
            }
        }
        self.in_last_second.load(Ordering::Relaxed)
    }
}

pub(crate) fn count_notification_gap() {
    counter!("isochrone_redis_notification_gaps_total").increment(1);
}

pub(crate) fn count_disconnect(reason: &'static str) {
    counter!("isochrone_redis_disconnects_total", "reason" => reason).increment(1);
}
