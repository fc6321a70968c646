//! Checkpoints: writing one WAL segment to a store's tables while the next segment is being appended to.

use std::future::{Future, pending};
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use crate::Driver;

/// Why a commit or a checkpoint failed.
#[derive(Debug)]
pub(crate) enum StorageFailure {
    /// The disk is full. Nothing was committed, and the tables were reopened if the error came from them.
    Full(String),
    /// The disk has failed or its data is corrupt. The outcome of the last commit is unknown.
    Fatal(String),
}

/// A store's tables, as the target of checkpoints.
pub(crate) trait CheckpointTables: Send + Sized + 'static {
    /// The data of one checkpoint.
    type Segment: Send + 'static;

    /// Commits a segment, publishes the new tables to readers, and frees the segment's rows in memory. Returns whether cleanup work
    /// remains.
    ///
    /// If the disk is full, this removes from `segment` whatever cannot wait. The rest is retried.
    fn checkpoint(&mut self, segment: &mut Self::Segment) -> Result<bool, StorageFailure>;

    /// Where the store's committer runs.
    fn driver(&self) -> Driver;

    /// The delay before a retry when the disk is full.
    fn full_retry(&self) -> Duration;

    /// Sleeps until `until`, or until the store is closed. Returns whether it was closed.
    fn pause(&self, until: Instant) -> impl Future<Output = bool> + Send;

    /// Closes the tables.
    fn close(self);
}

/// A finished checkpoint attempt.
struct CheckpointAttempt<T: CheckpointTables> {
    tables: T,
    segment: T::Segment,
    result: Result<bool, StorageFailure>,
}

/// The state of the checkpointer, which owns the tables.
enum CheckpointStage<T: CheckpointTables> {
    Idle(T),
    /// A checkpoint is running on a blocking thread.
    Busy(JoinHandle<CheckpointAttempt<T>>),
    /// The disk was full. The segment is retried at the given time.
    DiskFull(T, T::Segment, Instant),
    /// The checkpoint thread was lost, because of a bug or because the process is exiting.
    Gone,
}

/// Runs a store's checkpoints, one at a time.
pub(crate) struct CheckpointRunner<T: CheckpointTables> {
    stage: CheckpointStage<T>,
    /// Whether the tables have cleanup work left.
    pub(crate) needs_cleanup: bool,
}

impl<T: CheckpointTables> CheckpointRunner<T> {
    pub(crate) const fn new(tables: T, needs_cleanup: bool) -> Self {
        Self { stage: CheckpointStage::Idle(tables), needs_cleanup }
    }

    /// Whether a checkpoint is in progress, in which case no other may begin.
    pub(crate) const fn is_in_progress(&self) -> bool {
        !matches!(self.stage, CheckpointStage::Idle(_))
    }

    /// Whether a checkpoint is waiting for free disk space.
    pub(crate) const fn is_waiting_for_space(&self) -> bool {
        matches!(self.stage, CheckpointStage::DiskFull(..))
    }

    /// Whether a checkpoint is running, so that [`Self::progress`] returns without waiting for disk space.
    pub(crate) const fn is_running(&self) -> bool {
        self.is_in_progress() && !self.is_waiting_for_space()
    }

    /// Returns the tables, unless a checkpoint is in progress.
    pub(crate) const fn idle(&mut self) -> Option<&mut T> {
        match &mut self.stage {
            CheckpointStage::Idle(tables) => Some(tables),
            CheckpointStage::Busy(_) | CheckpointStage::DiskFull(..) | CheckpointStage::Gone => None,
        }
    }

    /// Starts a checkpoint. No other may be in progress. An error means that the store has failed.
    pub(crate) fn begin(&mut self, segment: T::Segment) -> Result<(), String> {
        match std::mem::replace(&mut self.stage, CheckpointStage::Gone) {
            CheckpointStage::Idle(tables) => self.start(tables, segment),
            running => {
                self.stage = running;
                Err("a checkpoint was started while another was running: this is a bug".to_owned())
            }
        }
    }

    /// Runs the checkpoint inline in a simulation, and otherwise on a blocking thread.
    fn start(&mut self, tables: T, segment: T::Segment) -> Result<(), String> {
        if matches!(tables.driver(), Driver::Task { .. }) {
            return self.end(attempt(tables, segment));
        }
        self.stage = CheckpointStage::Busy(spawn_blocking(move || attempt(tables, segment)));
        Ok(())
    }

    /// Waits for the current checkpoint to finish or to be retried. Never returns if there is none. Cancel safe.
    pub(crate) async fn progress(&mut self) -> Result<(), String> {
        match &mut self.stage {
            CheckpointStage::Idle(_) => pending().await,
            CheckpointStage::Gone => Err("the checkpoint thread has exited".to_owned()),
            CheckpointStage::Busy(handle) => {
                let finished = handle.await;
                self.stage = CheckpointStage::Gone;
                self.end(finished.map_err(|error| error.to_string())?)
            }
            CheckpointStage::DiskFull(tables, _, until) => {
                if tables.pause(*until).await {
                    return Ok(());
                }
                match std::mem::replace(&mut self.stage, CheckpointStage::Gone) {
                    CheckpointStage::DiskFull(tables, segment, _) => self.start(tables, segment),
                    other => {
                        self.stage = other;
                        Ok(())
                    }
                }
            }
        }
    }

    /// Collects a finished checkpoint, or starts a retry that is due. Does not wait.
    pub(crate) async fn poll(&mut self) -> Result<(), String> {
        match &self.stage {
            CheckpointStage::Busy(handle) if handle.is_finished() => self.progress().await,
            CheckpointStage::DiskFull(_, _, until) if *until <= Instant::now() => self.progress().await,
            _ => Ok(()),
        }
    }

    fn end(&mut self, finished: CheckpointAttempt<T>) -> Result<(), String> {
        let CheckpointAttempt { tables, segment, result } = finished;
        match result {
            Ok(needs_cleanup) => {
                self.needs_cleanup = needs_cleanup;
                self.stage = CheckpointStage::Idle(tables);
                Ok(())
            }
            Err(StorageFailure::Full(_)) => {
                let until = Instant::now() + tables.full_retry();
                self.stage = CheckpointStage::DiskFull(tables, segment, until);
                Ok(())
            }
            Err(StorageFailure::Fatal(detail)) => {
                self.stage = CheckpointStage::Idle(tables);
                Err(detail)
            }
        }
    }

    /// Waits for a running checkpoint, and closes the tables.
    pub(crate) async fn close(mut self) {
        if matches!(self.stage, CheckpointStage::Busy(_))
            && let Err(detail) = self.progress().await
        {
            tracing::warn!(detail, "the final checkpoint failed; the next start will replay the write-ahead log");
        }
        if let CheckpointStage::Idle(tables) | CheckpointStage::DiskFull(tables, ..) = self.stage {
            tables.close();
        }
    }
}

fn attempt<T: CheckpointTables>(mut tables: T, mut segment: T::Segment) -> CheckpointAttempt<T> {
    let result = tables.checkpoint(&mut segment);
    CheckpointAttempt { tables, segment, result }
}
