//! The options of a [`Store`](crate::Store): budgets, limits and callbacks.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use isochrone_ident::WallClock;
use isochrone_replica::DigestKey;

use crate::{Changed, Committed, OpenError, WriteError};

/// The cap on a WAL segment, in bytes of rows. Larger segments would not make checkpoints cheaper.
const FRESH_BYTES_MAX: u64 = 32 << 20;

/// The cap on redb's page cache. The OS caches the same pages, so more gains little. In a comparison with 32 MiB, a `get` from the tables
/// took 1.1 us instead of 1.3 to 1.7 us, and a daemon did 5 % more random durable writes over 400,000 keys.
const PAGES_BYTES_MAX: usize = 8 << 20;

/// Called once, with a description, when the disk has failed.
pub type OnFatal = Arc<dyn Fn(String) + Send + Sync>;

/// Called with a commit's changes, after they become visible and before the writer gets its response. It blocks the committer, so it should
/// only forward what it needs. A key may appear several times, in write order.
pub type Observer = Arc<dyn Fn(&[Changed]) + Send + Sync>;

/// Called with the result of one write.
pub type OnEnded = Box<dyn FnOnce(&Result<Committed, WriteError>) + Send + Sync>;

/// Where the committer runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// On a dedicated OS thread, which blocks during syncs.
    Thread,
    /// In a task on the current tokio runtime, which does disk I/O inline and then sleeps to model the sync. This is for simulations in
    /// virtual time, on a [`crate::SimDisk`].
    Task {
        /// How long a sync takes.
        sync_latency: Duration,
    },
}

/// The options for opening a [`Store`](crate::Store).
#[derive(Clone)]
pub struct StoreOptions {
    /// The disk budget in bytes, as the store counts them. The file can be twice as large, because pages are copy-on-write. Durable writes
    /// beyond the budget are rejected (E11).
    pub disk_bytes_max: u64,
    /// The part of `disk_bytes_max` that is reserved for evictable namespaces. Above it, their least used records are evicted. It must
    /// be less than `disk_bytes_max`.
    pub evictable_bytes_max: u64,
    /// The memory budget in bytes. The page cache gets an eighth (at most 8 MiB), rows that await a checkpoint get a quarter (at most 64
    /// MiB), and the memory tier gets the rest.
    pub memory_bytes_max: u64,
    /// The percentage of the memory tier, without the keys of evictable namespaces, that may hold their dirty values. With 0, every write
    /// goes through the committer.
    pub write_back_percent: u8,
    /// How long shutdown spends flushing dirty values. Any that remain are lost.
    pub write_back_deadline: Duration,
    /// The maximum number of write sets in one group commit.
    pub batch_max: usize,
    /// A group commit takes no further write set once it has this many bytes.
    pub batch_bytes_max: u64,
    /// The maximum number of queued write sets. Further writes fail with [`crate::WriteError::Busy`].
    pub queue_max: usize,
    /// The maximum number of queued bytes. Further writes fail with [`crate::WriteError::Busy`]. An empty queue accepts a set of any size.
    pub queue_bytes_max: u64,
    /// The maximum number of responses stored for retried requests. Above it, those that expire first are dropped.
    pub answers_max: u64,
    /// The longest time that a relaxed write stays unsynced.
    pub sync_interval: Duration,
    /// The longest time before logged rows are checkpointed. A full WAL segment triggers the checkpoint earlier.
    pub settle_interval: Duration,
    /// How long writes are rejected after the disk was found full, before they are tried again.
    pub full_retry: Duration,
    /// Seed of the memory tier's hash.
    pub seed: u64,
    /// The hash key for slot digests, which must be the same across the cluster (E6). `None` disables digests.
    pub digest_key: Option<DigestKey>,
    /// Where the committer runs.
    pub driver: Driver,
    /// The wall clock, used to expire stored responses.
    pub wall: WallClock,
    /// Called when the disk has failed.
    pub on_fatal: OnFatal,
}

impl StoreOptions {
    /// Returns defaults for a small machine: 8 GiB of disk, of which a quarter is evictable, 256 MiB of memory, and batches of 256.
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

    /// Validates the options.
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

    /// The disk budget for durable data: everything not reserved for evictable data.
    pub(crate) const fn durable_bytes_max(&self) -> u64 {
        self.disk_bytes_max.saturating_sub(self.evictable_bytes_max)
    }

    /// The memory tier's budget: what remains after the page cache and the rows that await a checkpoint.
    pub(crate) fn tier_bytes_max(&self) -> u64 {
        self.memory_bytes_max.saturating_sub(2 * self.fresh_bytes_max() + self.page_cache_bytes() as u64).max(self.memory_bytes_max / 2)
    }

    /// The size of its rows at which a WAL segment ends. Two segments can be in memory at once. Smaller batches make smaller segments.
    pub(crate) fn fresh_bytes_max(&self) -> u64 {
        (self.memory_bytes_max / 8).min(FRESH_BYTES_MAX).min(self.batch_bytes_max.saturating_mul(2).max(1 << 20))
    }

    /// The size of redb's page cache. The lower bound leaves space for a commit. The OS also caches the file's pages.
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
