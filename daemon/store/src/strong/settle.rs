//! What a round of the log does to the strong store's tables and to what readers see.

use std::sync::Arc;
use std::time::Duration;

use isochrone_quorum::Row;
use tokio::time::Instant;

use super::engine::Engine;
use super::shared::Shared;
use crate::Driver;
use crate::log::checkpoint::{Spoiled, Tables};
use crate::log::redo::Mark;

/// What the tables are to take over.
pub(super) struct Round {
    pub(super) rows: Vec<Row>,
    pub(super) mark: Mark,
}

/// The tables, with what readers see of them.
pub(super) struct Settling {
    pub(super) engine: Engine,
    pub(super) shared: Arc<Shared>,
}

impl Settling {
    fn commit(&mut self, round: &Round) -> Result<bool, Spoiled> {
        let _turn = self.shared.gate.turn();
        let untidy = self.engine.commit(&self.shared.gate, &round.rows, round.mark)?;
        self.shared.gate.show(self.engine.snapshot().map_err(Spoiled::Fatal)?);
        self.shared.memory.settled();
        Ok(untidy)
    }
}

impl Tables for Settling {
    type Round = Round;

    fn take_over(&mut self, round: &mut Round) -> Result<bool, Spoiled> {
        let started = Instant::now();
        let result = self.commit(round);
        self.shared.meters.settle_seconds.record(started.elapsed());
        self.shared.meters.settle_rows.record(u32::try_from(round.rows.len()).unwrap_or(u32::MAX));
        match &result {
            Ok(_) => {
                self.shared.note_room();
                self.shared.publish(&self.engine);
            }
            Err(Spoiled::Full(detail)) => self.shared.note_full(detail),
            Err(Spoiled::Fatal(_)) => {}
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
