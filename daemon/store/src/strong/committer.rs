//! The committer: all rows that wait become one group, one frame of the log, one sync.
//!
//! ```text
//!   queue ──group──> frame: write, sync ──> memory: fresh ──> on_synced
//!                      └─ the half is used up, or its rows are old ──> the log turns to its other half,
//!                                                          fresh becomes settling ──> a thread brings the tables up
//! ```

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::select;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::engine::StrongEngine;
use super::frames::frame_of;
use super::queue::RowGroup;
use super::settle::{StrongRound, StrongSettling};
use super::shared::StrongShared;
use crate::Driver;
use crate::disk::is_full;
use crate::log::checkpoint::TableCheckpoints;
use crate::log::redo::WriteAheadLog;

/// How often, at most, the gauges are shown.
const SHOWN_EVERY: Duration = Duration::from_secs(1);
/// A round of so many bytes waits for so many intervals before it goes to the tables: what is written again meanwhile goes there once, and rows that lie side by side go together.
const LARGE_ROUND_BYTES: u64 = 4 << 20;
const LARGE_ROUND_INTERVALS: u32 = 3;

pub(super) struct StrongCommitter {
    shared: Arc<StrongShared>,
    redo: WriteAheadLog,
    checkpoints: TableCheckpoints<StrongSettling>,
    /// When the first row of the round under way came.
    fresh_since: Option<Instant>,
    shown: Instant,
}

/// Whether the committer goes on.
#[derive(Debug, PartialEq, Eq)]
enum CommitterCourse {
    GoesOn,
    Ends,
}

/// Why the committer stopped in the middle.
enum CommitterStop {
    /// The disk, or what is on it.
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
    pub(super) fn new(engine: StrongEngine, redo: WriteAheadLog, shared: Arc<StrongShared>) -> Self {
        let untidy = engine.sums().ledger.stale_keys > 0;
        let checkpoints = TableCheckpoints::new(StrongSettling { engine, shared: Arc::clone(&shared) }, untidy);
        Self { shared, redo, checkpoints, fresh_since: None, shown: Instant::now() }
    }

    /// Commits until the queue is closed or the disk fails.
    pub(super) async fn run(mut self) {
        loop {
            match self.step().await {
                Ok(CommitterCourse::GoesOn) => {}
                Ok(CommitterCourse::Ends) => break self.leave_tidy().await,
                Err(CommitterStop::Closed) => break,
                Err(CommitterStop::Failed(detail)) => break self.shared.fail(&detail),
            }
        }
        self.shared.queue.clear();
        self.shared.end();
        self.checkpoints.close().await;
        self.shared.ended.send_replace(true);
    }

    async fn step(&mut self) -> Result<CommitterCourse, CommitterStop> {
        if self.shared.is_failed() {
            return Err(CommitterStop::Failed("it has failed already".to_owned()));
        }
        self.checkpoints.look().await?;
        let options = &self.shared.options;
        if let Some(group) = self.shared.queue.take(options.group_rows_max, options.group_bytes_max) {
            self.commit(group).await?;
            return Ok(CommitterCourse::GoesOn);
        }
        if self.shared.queue.is_closed() {
            return Ok(CommitterCourse::Ends);
        }
        self.wait().await?;
        Ok(CommitterCourse::GoesOn)
    }

    /// Nothing waits for the disk: the tables are brought up when it is time.
    async fn wait(&mut self) -> Result<(), CommitterStop> {
        if self.begins_round() {
            self.turn()?;
            self.wait_out_sync().await;
            return Ok(());
        }
        let under_way = self.checkpoints.is_under_way();
        let due = self.fresh_since.filter(|_| !under_way).map(|since| since + self.settle_after());
        select! {
            biased;
            () = self.shared.queue.woken() => {}
            further = self.checkpoints.further() => further?,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
        }
        Ok(())
    }

    /// How long rows are in the log alone.
    fn settle_after(&self) -> Duration {
        let interval = self.shared.options.settle_interval;
        if self.shared.memory.fresh_bytes() < LARGE_ROUND_BYTES { interval } else { interval * LARGE_ROUND_INTERVALS }
    }

    /// Whether it is time to bring the tables up.
    fn begins_round(&self) -> bool {
        let options = &self.shared.options;
        let is_old = self.fresh_since.is_some_and(|since| since.elapsed() >= self.settle_after());
        let round_bytes_max = options.round_bytes_max.min(self.redo.bytes_max() / 4 * 3);
        let is_long = self.redo.bytes() >= round_bytes_max || self.shared.memory.fresh_bytes() >= options.fresh_bytes_max();
        !self.checkpoints.is_under_way() && (is_old || is_long || self.checkpoints.untidy && self.shared.queue.rows() == 0)
    }

    /// Ends the round and sends it on its way.
    fn turn(&mut self) -> Result<(), String> {
        self.fresh_since = None;
        let mark = self.redo.turn(self.shared.options.seed);
        self.shared.count_round();
        let rows = self.shared.memory.settle();
        self.checkpoints.begin(StrongRound { rows, mark })
    }

    /// Makes a group durable and tells of it.
    async fn commit(&mut self, group: RowGroup) -> Result<(), CommitterStop> {
        let started = Instant::now();
        let mut frame = frame_of(&group.rows);
        if self.redo.takes(&frame) {
            self.redo.note_memory(self.shared.memory.fresh_bytes(), 2 * self.shared.options.fresh_bytes_max());
            self.write(&mut frame).await?;
            self.wait_out_sync().await;
            self.shared.memory.commit(&group.rows);
            self.fresh_since.get_or_insert(started);
        } else {
            self.commit_to_tables(&group).await?;
        }
        let meters = &self.shared.meters;
        meters.group_seconds.record(started.elapsed());
        meters.group_rows.record(u32::try_from(group.rows.len()).unwrap_or(u32::MAX));
        self.shared.count_group(group.rows.len());
        self.shared.queue.done(&group);
        self.shared.tell(group.through);
        if self.begins_round() {
            self.turn()?;
        }
        if self.shown.elapsed() >= SHOWN_EVERY {
            self.shown = Instant::now();
            self.shared.show();
        }
        Ok(())
    }

    /// Writes a frame to the log and syncs it. While the disk is full it is tried again and again: nothing that was given is lost.
    async fn write(&mut self, frame: &mut Vec<u8>) -> Result<(), CommitterStop> {
        while !self.redo.fits(frame) {
            self.make_room().await?;
        }
        loop {
            match self.redo.append(frame) {
                Ok(()) => break,
                Err(error) if is_full(&error) => self.wait_for_room(&error).await?,
                Err(error) => return Err(CommitterStop::Failed(format!("the log could not be written and synced: {error}"))),
            }
        }
        if !self.checkpoints.is_stuck() {
            self.shared.note_room();
        }
        Ok(())
    }

    /// The half is used up: turns to the other one, as soon as the tables have what that holds.
    async fn make_room(&mut self) -> Result<(), CommitterStop> {
        if !self.checkpoints.is_under_way() {
            return Ok(self.turn()?);
        }
        self.checkpoints.further().await?;
        if self.checkpoints.is_stuck() && self.shared.queue.is_closed() { Err(CommitterStop::Closed) } else { Ok(()) }
    }

    async fn wait_for_room(&self, error: &io::Error) -> Result<(), CommitterStop> {
        self.shared.note_full(&error.to_string());
        let until = Instant::now() + self.shared.options.full_retry;
        if self.shared.pause(until).await { Err(CommitterStop::Closed) } else { Ok(()) }
    }

    /// A group that no half of the log could hold goes to the tables at once, with all before it. Readers may see it a little before it is durable, which nobody is told yet.
    async fn commit_to_tables(&mut self, group: &RowGroup) -> Result<(), CommitterStop> {
        while self.checkpoints.is_under_way() {
            self.make_room().await?;
        }
        self.shared.memory.commit(&group.rows);
        self.turn()?;
        while self.checkpoints.is_under_way() {
            self.make_room().await?;
        }
        Ok(())
    }

    /// At the end the tables are brought up, so that the next start has nothing to do. If it can't be done, the log does it then.
    async fn leave_tidy(&mut self) {
        self.redo.give_no_time();
        if let Err(detail) = self.checkpoints.look().await {
            return self.shared.fail(&detail);
        }
        if !self.checkpoints.is_under_way()
            && self.fresh_since.is_some()
            && let Err(detail) = self.turn()
        {
            tracing::warn!(detail, "the strong store's tables were not brought up at the end: the log will do it at the next start");
        }
    }

    async fn wait_out_sync(&self) {
        if let Driver::Task { sync_latency } = self.shared.options.driver {
            let latency = sync_latency + self.shared.medium.extra_sync_latency();
            if latency.is_zero() { yield_now().await } else { sleep(latency).await }
        }
    }
}
