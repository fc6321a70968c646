//! What a round of the log does to the strong store's tables and to what readers see.

use std::sync::Arc;
use std::time::Duration;

use isochrone_quorum::Row;
use tokio::time::Instant;

use super::engine::StrongEngine;
use super::shared::StrongShared;
use crate::Driver;
use crate::log::checkpoint::{CheckpointTables, SpoiledRound};
use crate::log::redo::LogMark;

/// What the tables are to take over.
pub(super) struct StrongRound {
    pub(super) rows: Vec<Row>,
    pub(super) mark: LogMark,
}

/// The tables, with what readers see of them.
pub(super) struct StrongSettling {
    pub(super) engine: StrongEngine,
    pub(super) shared: Arc<StrongShared>,
}

impl StrongSettling {
    fn commit(&mut self, round: &StrongRound) -> Result<bool, SpoiledRound> {
        let _turn = self.shared.gate.turn();
        let untidy = self.engine.commit(&self.shared.gate, &round.rows, round.mark)?;
        self.shared.gate.show(self.engine.snapshot().map_err(SpoiledRound::Fatal)?);
        self.shared.memory.settled();
        Ok(untidy)
    }
}

impl CheckpointTables for StrongSettling {
    type Round = StrongRound;

    fn take_over(&mut self, round: &mut StrongRound) -> Result<bool, SpoiledRound> {
        let started = Instant::now();
        let result = self.commit(round);
        self.shared.meters.settle_seconds.record(started.elapsed());
        self.shared.meters.settle_rows.record(u32::try_from(round.rows.len()).unwrap_or(u32::MAX));
        match &result {
            Ok(_) => {
                self.shared.note_room();
                self.shared.publish(&self.engine);
            }
            Err(SpoiledRound::Full(detail)) => self.shared.note_full(detail),
            Err(SpoiledRound::Fatal(_)) => {}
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
        let _turn = self.shared.gate.turn();
        self.engine.close(&self.shared.gate);
    }
}
