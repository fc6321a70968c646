//! Budgets, bounds and the surroundings of a store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use isochrone_ident::WallClock;
use isochrone_replica::DigestKey;

use crate::{Changed, Committed, OpenError, WriteError};

/// The longest round, in bytes of rows: more of them at once would make the tables' work no cheaper.
const FRESH_BYTES_MAX: u64 = 32 << 20;

/// The largest page cache. The system keeps the pages as well, so that more gives little: with 32 MiB a `get` from the tables took 1.1 us, with 8 MiB 1.3 to 1.7, and a daemon took 5 %
/// more durable writes at random over 400,000 keys (2026-12-22).
const PAGES_BYTES_MAX: usize = 8 << 20;

/// Told once, in words, when the disk has failed.
pub type OnFatal = Arc<dyn Fn(String) + Send + Sync>;

/// Told of what a commit has changed, right after it has become visible and before it is answered. The committer waits for it: it should do no more than
/// pass on what it needs. One key may be there several times, in order.
pub type Observer = Arc<dyn Fn(&[Changed]) + Send + Sync>;

/// Told how one write ended.
pub type OnEnded = Box<dyn FnOnce(&Result<Committed, WriteError>) + Send + Sync>;

/// What runs the committer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// An operating-system thread of its own, which blocks in the disk's sync.
    Thread,
    /// A task of the current tokio runtime, which does the disk's work inline and then sleeps as long as a sync is to take: for simulation, in
    /// virtual time, on a [`crate::SimDisk`].
    Task {
        /// How long a sync takes.
        sync_latency: Duration,
    },
}

/// Everything a store is told at its start.
#[derive(Clone)]
pub struct StoreOptions {
    /// Bytes of disk for everything stored, by the store's own count; the file takes up to twice as much, because pages are copied on write. Writes of
    /// durable data beyond it are refused (E11).
    pub disk_bytes_max: u64,
    /// Of these, bytes set apart for evictable namespaces; beyond it their oldest records are dropped. Below `disk_bytes_max`.
    pub evictable_bytes_max: u64,
    /// Bytes of memory: an eighth for the tables' pages, but no more than 8 MiB; a quarter for what is in the log and not yet in the tables, but no more than 64 MiB; and all
    /// else for the memory tier (copies of records).
    pub memory_bytes_max: u64,
    /// Of what the memory tier has, percent in which values of evictable namespaces may stay before they go to the disk; 0: they go there at once.
    pub write_back_percent: u8,
    /// At the end, how long values that only memory has are written to the disk; the others are lost.
    pub write_back_deadline: Duration,
    /// Most write sets in one group commit.
    pub batch_max: usize,
    /// A group commit takes no further write set once it has this many bytes.
    pub batch_bytes_max: u64,
    /// Most write sets waiting; beyond it [`crate::WriteError::Busy`].
    pub queue_max: usize,
    /// Most bytes waiting; beyond it [`crate::WriteError::Busy`]. A write set alone in the queue is always let in.
    pub queue_bytes_max: u64,
    /// Most answers kept for repeated requests; beyond it the ones that would expire first are dropped.
    pub answers_max: u64,
    /// The longest time that a relaxed write stays unsynced.
    pub sync_interval: Duration,
    /// The longest time until the tables take over what is in the log, when it is not used up before.
    pub settle_interval: Duration,
    /// After the disk itself was full, how long writes are refused before the next try.
    pub full_retry: Duration,
    /// Seed of the memory tier's hash.
    pub seed: u64,
    /// The key of the slots' digests, the same on all daemons of a cluster (E6); without one no digests are kept.
    pub digest_key: Option<DigestKey>,
    /// What runs the committer.
    pub driver: Driver,
    /// The wall clock, for answers that expire.
    pub wall: WallClock,
    /// Told when the disk has failed.
    pub on_fatal: OnFatal,
}

impl StoreOptions {
    /// Bounds for a small machine: 8 GiB of disk, a quarter of it evictable, 256 MiB of memory, batches of 256.
    #[must_use]
    pub fn new(driver: Driver, wall: WallClock, on_fatal: OnFatal) -> Self {
        Self {
            disk_bytes_max: 8 << 30,
            evictable_bytes_max: 2 << 30,
            memory_bytes_max: 256 << 20,
            write_back_percent: 50,
            write_back_deadline: Duration::from_secs(10),
            batch_max: 256,
            batch_bytes_max: 16 << 20,
            queue_max: 4096,
            queue_bytes_max: 128 << 20,
            answers_max: 100_000,
            sync_interval: Duration::from_millis(50),
            settle_interval: Duration::from_secs(5),
            full_retry: Duration::from_secs(1),
            seed: 0,
            digest_key: None,
            driver,
            wall,
            on_fatal,
        }
    }

    /// Checks that the options hold together.
    pub(crate) fn check(&self) -> Result<(), OpenError> {
        let rules = [
            (self.evictable_bytes_max < self.disk_bytes_max, "evictable_bytes_max must be below disk_bytes_max"),
            (self.write_back_percent <= 90, "write_back_percent must be at most 90"),
            (self.batch_max > 0, "batch_max must be at least 1"),
            (self.queue_max > 0, "queue_max must be at least 1"),
            (!self.sync_interval.is_zero(), "sync_interval must be above zero"),
            (!self.settle_interval.is_zero(), "settle_interval must be above zero"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(OpenError::Options(rule)))
    }

    /// Bytes for durable data: what is not set apart for evictable data.
    pub(crate) const fn durable_bytes_max(&self) -> u64 {
        self.disk_bytes_max.saturating_sub(self.evictable_bytes_max)
    }

    /// Bytes of the memory tier: what the others leave.
    pub(crate) fn tier_bytes_max(&self) -> u64 {
        self.memory_bytes_max.saturating_sub(2 * self.fresh_bytes_max() + self.page_cache_bytes() as u64).max(self.memory_bytes_max / 2)
    }

    /// Of these, bytes for values that only memory has.
    pub(crate) fn write_back_bytes_max(&self) -> u64 {
        self.tier_bytes_max() / 100 * u64::from(self.write_back_percent)
    }

    /// Bytes of rows at which a round of the log ends; there may be two rounds in memory.
    pub(crate) fn fresh_bytes_max(&self) -> u64 {
        (self.memory_bytes_max / 8).min(FRESH_BYTES_MAX)
    }

    /// Bytes of the tables' page cache; never so few that a commit could not be held. The system has the file's pages in its own cache as well.
    pub(crate) fn page_cache_bytes(&self) -> usize {
        usize::try_from(self.memory_bytes_max / 8).unwrap_or(usize::MAX).clamp(4 << 20, PAGES_BYTES_MAX)
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreOptions")
            .field("disk_bytes_max", &self.disk_bytes_max)
            .field("evictable_bytes_max", &self.evictable_bytes_max)
            .field("memory_bytes_max", &self.memory_bytes_max)
            .field("write_back_percent", &self.write_back_percent)
            .field("write_back_deadline", &self.write_back_deadline)
            .field("batch_max", &self.batch_max)
            .field("queue_max", &self.queue_max)
            .field("driver", &self.driver)
            .finish_non_exhaustive()
    }
}
