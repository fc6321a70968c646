//! The state shared by readers, writers and the committer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use isochrone_ident::{Slot, lock};
use isochrone_quorum::WriteSequence;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::engine::StrongEngine;
use super::gate::TableGate;
use super::memory::StateMemory;
use super::meters::StrongMeters;
use super::options::{OnSynced, StrongOptions};
use super::queue::RowQueue;
use super::stats::{StrongStats, StrongTotals};
use super::tables::TableSnapshot;
use crate::Medium;

pub(super) struct StrongShared {
    pub(super) gate: TableGate,
    pub(super) memory: StateMemory,
    pub(super) queue: RowQueue,
    pub(super) meters: StrongMeters,
    pub(super) options: StrongOptions,
    pub(super) on_synced: OnceLock<OnSynced>,
    pub(super) medium: Medium,
    /// Why the store has failed. Once this is set, nothing more is reported as synced.
    failure: OnceLock<String>,
    /// Whether the disk has no space for new data.
    full: AtomicBool,
    /// Whether the reserve is used up too, so that the committer is waiting.
    pub(super) is_blocked: AtomicBool,
    /// The bytes stored, including rows of wiped slots that are not deleted yet.
    stored_bytes: AtomicU64,
    sums: Mutex<(StrongStats, Vec<StrongTotals>)>,
    groups: AtomicU64,
    rows: AtomicU64,
    /// Becomes true when the committer has ended.
    pub(super) ended: watch::Sender<bool>,
}

impl StrongShared {
    pub(super) fn new(engine: &StrongEngine, snapshot: TableSnapshot, options: StrongOptions) -> Self {
        let slots = engine.sums().slots.iter().map(|row| row.state).collect();
        let memory = StateMemory::new(options.states_bytes_max(), options.seed, slots);
        let shared = Self {
            gate: TableGate::new(snapshot),
            memory,
            queue: RowQueue::default(),
            meters: StrongMeters::new(),
            options,
            on_synced: OnceLock::new(),
            medium: engine.medium().clone(),
            failure: OnceLock::new(),
            full: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            stored_bytes: AtomicU64::new(0),
            sums: Mutex::default(),
            groups: AtomicU64::new(0),
            rows: AtomicU64::new(0),
            ended: watch::Sender::new(false),
        };
        shared.publish(engine);
        shared
    }

    /// Marks the store as failed after a disk error or corruption, and tells the operator what to do. Nothing more is reported as synced.
    pub(super) fn fail(&self, detail: &str) {
        let reason = format!(
            "the strong store on {} has failed: {detail}. It acknowledges no more requests, because Paxos promises may have been lost. \
             Replace this member: stop the daemon, check its disk, move its data directory aside and start it again, \
             so that it joins as a new member \
             and copies the data from the others",
            self.medium
        );
        if self.failure.set(reason.clone()).is_ok() {
            self.meters.failed.set(1.0);
            tracing::error!(reason, "the strong store has failed");
            (self.options.on_fatal)(reason);
        }
    }

    /// Marks the store as closed. This stops reads and sync reports like a failure does, but does not call `on_fatal`.
    pub(super) fn end(&self) {
        // An error means that the store has already failed, which has the same effect.
        let _ = self.failure.set("it was closed".to_owned());
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    pub(super) fn is_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Reports that everything up to `through` is synced.
    pub(super) fn report_synced(&self, through: WriteSequence) {
        if let Some(callback) = self.on_synced.get().filter(|_| !self.is_failed()) {
            callback(through);
        }
    }

    pub(super) fn count_group(&self, rows: usize) {
        self.groups.fetch_add(1, Ordering::Relaxed);
        self.rows.fetch_add(rows as u64, Ordering::Relaxed);
        self.meters.groups.increment(1);
        self.meters.rows.increment(rows as u64);
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    pub(super) fn set_full(&self, is_full: bool) {
        if self.full.swap(is_full, Ordering::Relaxed) == is_full {
            return;
        }
        if is_full {
            self.meters.refused_full.increment(1);
            tracing::warn!("the strong store's disk is full: new values are rejected; reads, deletes and locks continue");
        } else {
            tracing::info!("the strong store's disk has free space again");
        }
        self.update_gauges();
    }

    /// The size of the data, including the segment that is being checkpointed.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    /// Sleeps until `until`, or until the store is closed. Returns whether it was closed.
    pub(super) async fn pause(&self, until: Instant) -> bool {
        timeout_at(until, self.queue.until_closed()).await.is_ok()
    }

    /// Counts the ending segment as stored, until its checkpoint reports the real size.
    pub(super) fn count_segment(&self) {
        self.stored_bytes.fetch_add(self.memory.fresh_bytes(), Ordering::Relaxed);
    }

    /// Publishes the last checkpoint's totals.
    pub(super) fn publish(&self, engine: &StrongEngine) {
        let sums = engine.sums();
        let ledger = &sums.ledger;
        self.stored_bytes.store(ledger.bytes + ledger.stale_bytes, Ordering::Relaxed);
        let stats = StrongStats {
            keys: ledger.keys,
            dead: ledger.dead,
            bytes: ledger.bytes,
            stale_keys: ledger.stale_keys,
            stale_bytes: ledger.stale_bytes,
            syncs: engine.syncs(),
            ..StrongStats::default()
        };
        let mut shown = lock(&self.sums);
        shown.0 = stats;
        shown.1.clone_from(&sums.totals);
        drop(shown);
        self.update_gauges();
    }

    /// Updates the gauges.
    pub(super) fn update_gauges(&self) {
        self.meters.update(&self.stats());
    }

    pub(super) fn stats(&self) -> StrongStats {
        let stats = lock(&self.sums).0;
        StrongStats {
            queue_rows: self.queue.rows(),
            queue_bytes: self.queue.bytes(),
            memory_bytes: self.memory.bytes(),
            fresh_bytes: self.memory.fresh_bytes(),
            syncs: stats.syncs + self.groups.load(Ordering::Relaxed),
            groups: self.groups.load(Ordering::Relaxed),
            rows: self.rows.load(Ordering::Relaxed),
            is_full: self.is_full(),
            ..stats
        }
    }

    pub(super) fn slot_totals(&self, slot: Slot) -> StrongTotals {
        lock(&self.sums).1[slot.index()]
    }

    /// Whether the queue and the disk can accept more rows.
    pub(super) fn takes_rows(&self) -> bool {
        let options = &self.options;
        !self.is_blocked.load(Ordering::Relaxed)
            && self.queue.rows() < options.queue_rows_max as u64
            && self.queue.bytes() < options.queue_bytes_max
            && !self.is_failed()
    }

    /// Whether the stored and queued data is below the disk budget.
    pub(super) fn is_within_budget(&self) -> bool {
        self.stored_bytes() + self.memory.fresh_bytes() + self.queue.bytes() < self.options.disk_bytes_max
    }
}
