//! The strong store's checkpoints.

use std::sync::Arc;
use std::time::Duration;

use isochrone_quorum::Row;
use tokio::time::Instant;

use super::engine::StrongEngine;
use super::shared::StrongShared;
use crate::Driver;
use crate::log::checkpoint::{CheckpointTables, StorageFailure};
use crate::log::wal::LogMark;

/// The data of one checkpoint.
pub(super) struct StrongSegment {
    pub(super) rows: Vec<Row>,
    pub(super) mark: LogMark,
}

/// Checkpoints the strong store, and publishes the new tables to readers.
pub(super) struct StrongCheckpointer {
    pub(super) engine: StrongEngine,
    pub(super) shared: Arc<StrongShared>,
}

impl StrongCheckpointer {
    fn commit(&mut self, segment: &StrongSegment) -> Result<bool, StorageFailure> {
        let _guard = self.shared.gate.checkpoint_lock();
        let needs_cleanup = self.engine.commit(&self.shared.gate, &segment.rows, segment.mark)?;
        self.shared.gate.publish(self.engine.snapshot().map_err(StorageFailure::Fatal)?);
        self.shared.memory.finish_checkpoint();
        Ok(needs_cleanup)
    }
}

impl CheckpointTables for StrongCheckpointer {
    type Segment = StrongSegment;

    fn checkpoint(&mut self, segment: &mut StrongSegment) -> Result<bool, StorageFailure> {
        let started = Instant::now();
        let result = self.commit(segment);
        self.shared.meters.settle_seconds.record(started.elapsed());
        self.shared.meters.settle_rows.record(u32::try_from(segment.rows.len()).unwrap_or(u32::MAX));
        if result.is_ok() {
            self.shared.publish(&self.engine);
        }
        result
    }

    fn driver(&self) -> Driver {
        self.shared.options.driver
    }

    fn full_retry(&self) -> Duration {
        self.shared.options.full_retry
    }

    async fn pause(&self, until: Instant) -> bool {
        self.shared.pause(until).await
    }

    fn close(mut self) {
        let _guard = self.shared.gate.checkpoint_lock();
        self.engine.close(&self.shared.gate);
    }
}
