//! The strong store's committer. It group commits all queued rows as one WAL frame with one sync.
//!
//! ```text
//!   queue ──group──> frame: write, sync ──> memory: fresh ──> on_synced
//!                      └─ the segment is full or old ──> the WAL rotates to its other half,
//!                                                        the segment ends ──> a thread checkpoints it
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::select;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::checkpoint::{StrongCheckpointer, StrongSegment};
use super::engine::StrongEngine;
use super::frames::frame_of;
use super::queue::RowGroup;
use super::shared::StrongShared;
use crate::Driver;
use crate::disk::is_full;
use crate::log::checkpoint::CheckpointRunner;
use crate::log::reserve::{CheckpointDebt, DiskReserve};
use crate::log::wal::WriteAheadLog;

/// The minimum interval between gauge updates.
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);
/// A segment of this size waits for the following number of intervals before its checkpoint. Keys that are rewritten in the meantime are
/// then written once, and adjacent rows are written together.
const LARGE_SEGMENT_BYTES: u64 = 4 << 20;
const LARGE_SEGMENT_INTERVALS: u32 = 3;
/// The store accepts new data while the disk has space for the queue and this much more.
const HEADROOM_BYTES: u64 = 32 << 10;

pub(super) struct StrongCommitter {
    shared: Arc<StrongShared>,
    wal: WriteAheadLog,
    checkpoints: CheckpointRunner<StrongCheckpointer>,
    /// The checkpoint that the last run left unfinished, until it is started.
    interrupted: Option<StrongSegment>,
    reserve: Arc<DiskReserve>,
    /// The rows of the current segment.
    segment_rows: u64,
    /// The segment that was ended last.
    ended: CheckpointDebt,
    /// The time of the first row in the current segment.
    segment_started: Option<Instant>,
    gauges_updated_at: Instant,
    /// Whether the last group had more than one row.
    has_concurrent_writers: bool,
}

/// Whether the committer continues.
#[derive(Debug, PartialEq, Eq)]
enum CommitterFlow {
    Continue,
    Exit,
}

/// Why the committer stopped early.
enum CommitterStop {
    /// The disk has failed, or its data is corrupt.
    Failed(String),
    /// The store was closed while the disk was full.
    Closed,
}

impl From<String> for CommitterStop {
    fn from(detail: String) -> Self {
        Self::Failed(detail)
    }
}

impl StrongCommitter {
    pub(super) fn new(engine: StrongEngine, wal: WriteAheadLog, interrupted: Option<StrongSegment>, shared: Arc<StrongShared>) -> Self {
        let has_replayed = wal.bytes() > 0;
        let needs_cleanup = engine.sums().ledger.stale_keys > 0 || has_replayed;
        Self {
            interrupted,
            reserve: Arc::clone(engine.reserve()),
            segment_rows: 0,
            ended: CheckpointDebt::default(),
            checkpoints: CheckpointRunner::new(StrongCheckpointer { engine, shared: Arc::clone(&shared) }, needs_cleanup),
            shared,
            wal,
            segment_started: has_replayed.then(Instant::now),
            gauges_updated_at: Instant::now(),
            has_concurrent_writers: false,
        }
    }

    /// Commits until the queue is closed or the disk fails.
    pub(super) async fn run(mut self) {
        loop {
            match self.step().await {
                Ok(CommitterFlow::Continue) => {}
                Ok(CommitterFlow::Exit) => break self.final_checkpoint().await,
                Err(CommitterStop::Closed) => break,
                Err(CommitterStop::Failed(detail)) => break self.shared.fail(&detail),
            }
        }
        self.shared.queue.clear();
        self.shared.end();
        self.checkpoints.close().await;
        self.shared.ended.send_replace(true);
    }

    async fn step(&mut self) -> Result<CommitterFlow, CommitterStop> {
        if self.shared.is_failed() {
            return Err(CommitterStop::Failed("the store has already failed".to_owned()));
        }
        if let Some(segment) = self.interrupted.take() {
            self.checkpoints.begin(segment)?;
        }
        self.checkpoints.poll().await?;
        self.reserve_disk_space().await?;
        self.gather();
        let options = &self.shared.options;
        if let Some(group) = self.shared.queue.take(options.group_rows_max, options.group_bytes_max) {
            self.has_concurrent_writers = group.rows.len() > 1;
            self.commit(group).await?;
            return Ok(CommitterFlow::Continue);
        }
        if self.shared.queue.is_closed() {
            return Ok(CommitterFlow::Exit);
        }
        self.wait().await?;
        Ok(CommitterFlow::Continue)
    }

    fn debt(&self) -> CheckpointDebt {
        let ended = if self.checkpoints.is_in_progress() { self.ended } else { self.ended.repaid() };
        let fresh_bytes = self.shared.memory.fresh_bytes();
        CheckpointDebt {
            rows: ended.rows + self.segment_rows,
            row_bytes: ended.row_bytes + fresh_bytes,
            stored_bytes: self.shared.stored_bytes(),
        }
    }

    /// Reserves space for the queued rows. If the disk is short of it, checkpoints come early, and new data is rejected.
    async fn reserve_disk_space(&mut self) -> Result<(), CommitterStop> {
        let added_bytes = self.shared.queue.bytes() + HEADROOM_BYTES;
        let mut has_space = self.reserve.cover(self.debt(), added_bytes);
        if !has_space {
            while self.reserve.is_overdrawn(self.debt()) && !self.checkpoints.is_waiting_for_space() {
                self.free_wal_space().await?;
            }
            has_space = self.reserve.allowance_bytes(self.debt()) >= added_bytes + self.shared.memory.fresh_bytes();
        }
        self.shared.set_full(!has_space || self.checkpoints.is_waiting_for_space());
        Ok(())
    }

    /// Lets the group grow while the processor is busy. The first row's wake-up preempts the thread that was about to queue more, so that
    /// thread gets its core back first. On an idle core this returns at once, and a lone writer skips it.
    fn gather(&self) {
        if self.has_concurrent_writers && self.shared.options.driver == Driver::Thread && self.shared.queue.rows() > 0 {
            std::thread::yield_now();
        }
    }

    /// Waits while the queue is empty, and starts a checkpoint when one is due.
    async fn wait(&mut self) -> Result<(), CommitterStop> {
        if self.is_checkpoint_due() {
            self.rotate()?;
            self.simulate_sync_latency().await;
            return Ok(());
        }
        let is_running = self.checkpoints.is_in_progress();
        let due = self.segment_started.filter(|_| !is_running).map(|since| since + self.checkpoint_delay());
        select! {
            biased;
            () = self.shared.queue.woken() => {}
            progress = self.checkpoints.progress() => progress?,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            () = sleep(self.shared.options.full_retry.max(Duration::from_millis(1))), if self.shared.is_full() => {}
        }
        Ok(())
    }

    /// How long rows stay in the WAL before their checkpoint.
    fn checkpoint_delay(&self) -> Duration {
        let interval = self.shared.options.settle_interval;
        if self.shared.memory.fresh_bytes() < LARGE_SEGMENT_BYTES { interval } else { interval * LARGE_SEGMENT_INTERVALS }
    }

    /// Whether to start a checkpoint.
    fn is_checkpoint_due(&self) -> bool {
        let options = &self.shared.options;
        let is_old = self.segment_started.is_some_and(|since| since.elapsed() >= self.checkpoint_delay());
        let round_bytes_max = options.round_bytes_max.min(self.wal.bytes_max() / 4 * 3);
        let is_long = self.wal.bytes() >= round_bytes_max || self.shared.memory.fresh_bytes() >= options.fresh_bytes_max();
        !self.checkpoints.is_in_progress() && (is_old || is_long || self.checkpoints.needs_cleanup && self.shared.queue.rows() == 0)
    }

    /// Ends the segment and starts its checkpoint.
    fn rotate(&mut self) -> Result<(), String> {
        self.segment_started = None;
        let mark = self.wal.rotate(self.shared.options.seed);
        self.shared.count_segment();
        let rows = std::mem::take(&mut self.segment_rows);
        self.ended = CheckpointDebt { rows, row_bytes: self.shared.memory.fresh_bytes(), stored_bytes: 0 };
        let rows = self.shared.memory.begin_checkpoint();
        self.checkpoints.begin(StrongSegment { rows, mark })
    }

    /// Makes a group durable, and reports it as synced.
    async fn commit(&mut self, group: RowGroup) -> Result<(), CommitterStop> {
        let started = Instant::now();
        let mut frame = frame_of(&group.rows);
        if self.wal.fits_empty_segment(&frame) {
            self.wal.report_memory(self.shared.memory.fresh_bytes(), 2 * self.shared.options.fresh_bytes_max());
            self.write(&mut frame).await?;
            self.simulate_sync_latency().await;
            self.shared.memory.commit(&group.rows);
            self.segment_rows += group.rows.len() as u64;
            self.segment_started.get_or_insert(started);
        } else {
            self.commit_to_tables(&group).await?;
        }
        self.shared.is_blocked.store(false, Ordering::Relaxed);
        let meters = &self.shared.meters;
        meters.group_seconds.record(started.elapsed());
        meters.group_rows.record(u32::try_from(group.rows.len()).unwrap_or(u32::MAX));
        self.shared.count_group(group.rows.len());
        self.shared.queue.done(&group);
        self.shared.report_synced(group.through);
        if self.is_checkpoint_due() {
            self.rotate()?;
        }
        if self.gauges_updated_at.elapsed() >= GAUGE_INTERVAL {
            self.gauges_updated_at = Instant::now();
            self.shared.update_gauges();
        }
        Ok(())
    }

    /// Writes a frame to the WAL and syncs it. It keeps retrying while the disk is full, so no queued row is lost.
    async fn write(&mut self, frame: &mut Vec<u8>) -> Result<(), CommitterStop> {
        while !self.wal.make_space(frame.len()) {
            let needs_reserve = self.wal.bytes() == 0 || self.checkpoints.is_waiting_for_space();
            if needs_reserve && self.wal.fits(frame.len()) {
                break;
            }
            self.free_wal_space().await?;
        }
        loop {
            match self.wal.append(frame) {
                Ok(()) => return Ok(()),
                Err(error) if is_full(&error) => self.wait_for_disk_space().await?,
                Err(error) => return Err(CommitterStop::Failed(format!("cannot write and sync the write-ahead log: {error}"))),
            }
        }
    }

    /// Handles a full segment: rotates to the other half as soon as that half's checkpoint is complete.
    async fn free_wal_space(&mut self) -> Result<(), CommitterStop> {
        if !self.checkpoints.is_in_progress() {
            return Ok(self.rotate()?);
        }
        self.wal.suspend_throttling();
        if self.checkpoints.is_waiting_for_space() {
            self.block();
        }
        self.checkpoints.progress().await?;
        if self.checkpoints.is_waiting_for_space() && self.shared.queue.is_closed() { Err(CommitterStop::Closed) } else { Ok(()) }
    }

    /// Stops all requests until the current group is committed.
    fn block(&self) {
        self.shared.set_full(true);
        if !self.shared.is_blocked.swap(true, Ordering::Relaxed) {
            tracing::warn!("the strong store's disk reserve is used up: all writes wait for free space, reads continue");
        }
    }

    async fn wait_for_disk_space(&self) -> Result<(), CommitterStop> {
        self.block();
        let until = Instant::now() + self.shared.options.full_retry;
        if self.shared.pause(until).await { Err(CommitterStop::Closed) } else { Ok(()) }
    }

    /// Checkpoints a group that is too large for a WAL segment directly, together with everything before it. Readers may see it shortly
    /// before it is durable, but it is not reported as synced until then.
    async fn commit_to_tables(&mut self, group: &RowGroup) -> Result<(), CommitterStop> {
        while self.checkpoints.is_in_progress() {
            self.free_wal_space().await?;
        }
        self.shared.memory.commit(&group.rows);
        self.rotate()?;
        while self.checkpoints.is_in_progress() {
            self.free_wal_space().await?;
        }
        Ok(())
    }

    /// Starts a checkpoint at shutdown, so that the next start has nothing to replay. If it fails, the next start replays the WAL.
    async fn final_checkpoint(&mut self) {
        self.wal.disable_throttling();
        if let Err(detail) = self.checkpoints.poll().await {
            return self.shared.fail(&detail);
        }
        if !self.checkpoints.is_in_progress()
            && self.segment_started.is_some()
            && let Err(detail) = self.rotate()
        {
            tracing::warn!(detail, "the strong store's final checkpoint failed; the next start will replay the write-ahead log");
        }
    }

    async fn simulate_sync_latency(&self) {
        if let Driver::Task { sync_latency } = self.shared.options.driver {
            let latency = sync_latency + self.shared.medium.extra_sync_latency();
            if latency.is_zero() { yield_now().await } else { sleep(latency).await }
        }
    }
}
