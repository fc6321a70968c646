//! The committer's shutdown.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::{CommitBatch, EventualCommitter};
use crate::eventual::losses::{CLEAN_SHUTDOWN, CLEAN_SHUTDOWN_VALUE};

impl EventualCommitter {
    /// Syncs outstanding writes, checkpoints so that the next start has nothing to replay, and closes the file.
    pub(super) async fn close(mut self) {
        self.wal.disable_throttling();
        self.flush_all().await;
        if self.unsynced_since.is_some() {
            self.commit(Vec::new(), true).await;
        }
        self.keeper.finish_close().await;
        self.record_clean_shutdown().await;
        if self.failed.is_none()
            && let Err(error) = self.final_checkpoint().await
        {
            tracing::warn!(error, "the store's final checkpoint failed; the next start will replay the write-ahead log");
        }
        if self.full_until.is_some() {
            self.keeper.drop_outdated_files();
        }
        self.checkpoints.close().await;
    }

    /// Flushes dirty values until none is left or `write_back_deadline` passes.
    async fn flush_all(&mut self) {
        self.is_closing = true;
        self.full_until = None;
        self.shared.cache.is_closing.store(true, Ordering::Relaxed);
        let cache = Arc::clone(&self.shared.cache);
        let deadline = Instant::now() + self.options.write_back_deadline;
        let mut is_failing = self.refusal().is_some();
        cache.set_open(false);
        self.keeper.queue_tombstones_for_flush();
        while !is_failing
            && Instant::now() < deadline
            && (!cache.pending.is_empty() || self.keeper.has_unlogged_evictions() || self.keeper.has_dirty_entries())
        {
            self.commit(Vec::new(), false).await;
            is_failing = self.failed.is_some() || self.full_until.is_some();
        }
    }

    /// Without this, the next start assumes a crash.
    async fn record_clean_shutdown(&mut self) {
        let cache = &self.shared.cache;
        let is_logged = cache.pending.is_empty() && !self.keeper.has_unlogged_evictions();
        if !is_logged || cache.host.get().is_none() || cache.losses.unrecovered().is_some() || self.refusal().is_some() {
            return;
        }
        let batch = CommitBatch { facts: vec![(CLEAN_SHUTDOWN, Some(CLEAN_SHUTDOWN_VALUE.into()))], ..CommitBatch::default() };
        if let Err(failure) = self.try_commit(&batch, true).await {
            self.fail_batch(CommitBatch::default(), failure);
        }
    }

    async fn final_checkpoint(&mut self) -> Result<(), String> {
        while self.checkpoints.is_running() {
            self.checkpoints.progress().await?;
        }
        if self.segment_started.is_some() && !self.checkpoints.is_in_progress() { self.rotate(None) } else { Ok(()) }
    }
}
