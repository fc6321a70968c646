//! Applications on a cluster in its production state: regions of two daemons, full caches of different sizes, and one fault after
//! another (the C rules). The same workload runs in the simulator and on real processes.
//!
//! ```text
//!   a round:  the patterns run during one fault ──> the cluster reports that it has caught up ──> every region is read and judged
//! ```

mod agreement;
mod api_patterns;
mod backend_calls;
mod history;
mod hot_keys;
mod patterns;
mod rounds;
pub mod simulated;
mod slow_database;
mod tracking;

use std::fmt;
use std::time::Duration;

use isochrone_command::admin::{DepartureOrder, PlacementSummary};

pub use self::api_patterns::{ApiCall, ApiReply};
pub use self::patterns::Applications;
pub use self::rounds::FAULTS;
use crate::redis::Reply;

/// The number of replicas of each key.
const REPLICAS: usize = 3;

/// What happens during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoundFault {
    /// A daemon is stopped and started. Clients must not notice.
    Restart,
    /// A daemon is killed and started.
    Crash,
    /// The same, while a daemon in another region is stopped.
    CrashBesideRestart,
    /// The same, while a region is partitioned.
    CrashInPartition,
    /// A region is partitioned.
    Partition,
    /// The same, for longer than the log is kept.
    LongPartition,
    /// A daemon is stopped for that long.
    LongAbsence,
    /// The links to a region lose packets.
    PacketLoss,
    /// A daemon begins to leave and is told to stay, so its data moves away and back. Clients must not notice.
    Move,
    /// A daemon is killed and removed, and a new one joins in its place.
    Replacement,
}

/// The state of the links between one region and the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Every packet arrives.
    Healthy,
    /// Some are lost.
    Lossy,
    /// All are lost.
    Cut,
}

/// The sizes of a run.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    /// The number of regions. Daemon `n` is in region `n % regions`.
    pub regions: usize,
    /// The evictable budget of a daemon in each region.
    pub budgets: [u64; 4],
    /// Whether the daemons keep all records for an absent member, so that its return costs no hot keys.
    pub is_within_bounds: bool,
    /// The size of a cached page.
    pub page_bytes: usize,
    /// Whether every region gets every page, so that its hit ratio can be compared with the model's.
    pub replicates_values: bool,
    /// Whether the clients of the slow database use fill tokens.
    pub uses_fill_tokens: bool,
    /// Whether they also invalidate tags and prefixes. That empties the caches of tracking clients, whose check then proves little.
    pub invalidates: bool,
    /// The daemons' `replication.hint_age_max`.
    pub log_age: Duration,
    /// An evictable write may be lost with a daemon that crashes within this time.
    pub loss_window: Duration,
}

impl Scale {
    /// Replicas evict together, so the smallest region decides how much is cached.
    fn cache_bytes(&self) -> u64 {
        2 * self.budgets[..self.regions].iter().min().expect("there is a region")
    }

    /// The number of daemons.
    #[must_use]
    pub const fn daemons(&self) -> usize {
        2 * self.regions
    }
}

/// A cluster that the workload can use and break.
#[allow(async_fn_in_trait, reason = "the workload runs on one thread")]
pub trait Deployment {
    /// Sends a pipeline. `None` if the connection broke.
    async fn send(&self, daemon: usize, database: u32, commands: Vec<String>) -> Option<Vec<Reply>>;
    /// Sends a request of the client API for a key of `cache`. The error says why it failed.
    async fn call(&self, daemon: usize, key: String, call: ApiCall) -> Result<ApiReply, String>;
    /// Tells a daemon to leave or to stay.
    async fn order_departure(&self, daemon: usize, order: DepartureOrder);
    /// The placement as a daemon sees it.
    async fn placement(&self, daemon: usize) -> PlacementSummary;
    /// Stops a daemon gracefully.
    async fn stop(&self, daemon: usize);
    /// Crashes a daemon.
    async fn kill(&self, daemon: usize);
    /// Starts a daemon again, and returns once it is ready.
    async fn start(&self, daemon: usize);
    /// Gives a daemon that was killed an empty disk, with which it will join as a new member.
    async fn remove(&self, daemon: usize);
    /// Runs a repair of `cache` at a daemon, and returns the number of keys on which the replicas' digests differed.
    async fn differing_keys(&self, daemon: usize) -> u64;
    /// Changes the links between a region and the others.
    fn set_links(&self, region: usize, links: Links);
}

/// What an application would have noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wrong {
    /// A hash or map with some of its fields (C2).
    PartOfKey,
    /// A value that was overwritten or removed before the cluster caught up (C1, C2).
    OldValue,
    /// A row that a slow client has stored although it had changed (F1, F5).
    OldRow,
    /// An error, an undone logout or a lost write, although no daemon crashed (C3).
    VisibleRestart,
    /// A rate limiter without a TTL, or beyond its size (C4).
    EndlessLimiter,
    /// An entry that outlived the invalidation of its tag (C5).
    EscapedEntry,
    /// More holders of a semaphore than its limit (C6).
    TooManyHolders,
    /// Regions that have caught up, and differ in a key or a listing (C1).
    Disagreement,
    /// A key that was in constant use, and is gone or has started again (C9 to C11).
    LostHotKey,
    /// A client's tracked cache that differs from its daemon's (C12).
    MissedInvalidation,
    /// The cluster did not catch up.
    NoProgress,
    /// Far fewer hits than a model cache of the same size.
    ColdCache,
}

/// The result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Empty if the run passed.
    pub wrong: Vec<(Wrong, String)>,
    rounds: u64,
    commands: u64,
    errors: u64,
    /// Reads of hashes, and of pages whose latest write is a value, after each round.
    reads: u64,
    hits: u64,
    model_hits: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { wrong, rounds, commands, errors, reads, hits, model_hits } = self;
        let [ratio, model] = [hits, model_hits].map(|hits| 100.0 * *hits as f64 / (*reads).max(1) as f64);
        write!(f, "{} wrong results in {rounds} rounds and {commands} commands, {errors} errors, ", wrong.len())?;
        write!(f, "hit ratio {ratio:.1} % (model {model:.1} %)")?;
        let mut sorted = Vec::from_iter(wrong);
        sorted.sort_by_key(|(kind, _)| *kind);
        for (kind, detail) in sorted.chunk_by(|one, next| one.0 == next.0).flat_map(|of_kind| of_kind.iter().take(3)) {
            write!(f, "\n    {kind:?}: {detail}")?;
        }
        Ok(())
    }
}
