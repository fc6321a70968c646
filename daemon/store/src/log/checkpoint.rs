//! Bringing a store's tables up with a round of its log, while the next round goes on.

use std::future::{Future, pending};
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use crate::Driver;

/// Why a round was not taken over.
#[derive(Debug)]
pub(crate) enum SpoiledRound {
    /// The disk is full; nothing of the round is on it, and the tables have been opened again.
    Full(String),
    /// The disk has failed, or what is on it; what was committed last is unknown.
    Fatal(String),
}

/// The tables of one store, as the log's committer needs them.
pub(crate) trait CheckpointTables: Send + Sized + 'static {
    /// What they are to take over.
    type Round: Send + 'static;

    /// Commits a round, shows it to readers, and lets go of what memory held for them. Tells whether something is left to tidy up. What cannot wait for a
    /// disk without room is taken out of the round then: the rest is tried again.
    fn take_over(&mut self, round: &mut Self::Round) -> Result<bool, SpoiledRound>;

    /// What runs the store.
    fn driver(&self) -> Driver;

    /// After the disk was full, how long until the next try.
    fn full_retry(&self) -> Duration;

    /// Waits until then, or until the store is closed: tells whether it was.
    fn pause(&self, until: Instant) -> impl Future<Output = bool> + Send;

    /// Closes them.
    fn close(self);
}

/// A try that has ended.
struct CheckpointTry<T: CheckpointTables> {
    tables: T,
    round: T::Round,
    result: Result<bool, SpoiledRound>,
}

/// Where the tables are.
enum CheckpointStage<T: CheckpointTables> {
    Idle(T),
    /// On a thread of their own, with a round.
    Busy(JoinHandle<CheckpointTry<T>>),
    /// The disk had no room for a round, which is tried again then.
    Stuck(T, T::Round, Instant),
    /// The thread is gone: this is a bug, or the process ends.
    Gone,
}

/// The tables of one store, and the round on its way into them.
pub(crate) struct TableCheckpoints<T: CheckpointTables> {
    stage: CheckpointStage<T>,
    /// Whether something is left to tidy up in the tables.
    pub(crate) untidy: bool,
}

impl<T: CheckpointTables> TableCheckpoints<T> {
    pub(crate) const fn new(tables: T, untidy: bool) -> Self {
        Self { stage: CheckpointStage::Idle(tables), untidy }
    }

    /// Whether a round is on its way, so that no other may begin.
    pub(crate) const fn is_under_way(&self) -> bool {
        !matches!(self.stage, CheckpointStage::Idle(_))
    }

    /// Whether a round waits for the disk to have room.
    pub(crate) const fn is_stuck(&self) -> bool {
        matches!(self.stage, CheckpointStage::Stuck(..))
    }

    /// The tables, unless a round is on its way.
    pub(crate) const fn idle(&mut self) -> Option<&mut T> {
        match &mut self.stage {
            CheckpointStage::Idle(tables) => Some(tables),
            CheckpointStage::Busy(_) | CheckpointStage::Stuck(..) | CheckpointStage::Gone => None,
        }
    }

    /// Sends a round on its way; none may be under way. An error says that the store has failed.
    pub(crate) fn begin(&mut self, round: T::Round) -> Result<(), String> {
        match std::mem::replace(&mut self.stage, CheckpointStage::Gone) {
            CheckpointStage::Idle(tables) => self.start(tables, round),
            under_way => {
                self.stage = under_way;
                Err("two rounds of the log were on their way: this is a bug".to_owned())
            }
        }
    }

    /// A simulated disk is worked on in this task, a real one on a thread of its own.
    fn start(&mut self, tables: T, round: T::Round) -> Result<(), String> {
        if matches!(tables.driver(), Driver::Task { .. }) {
            return self.end(attempt(tables, round));
        }
        self.stage = CheckpointStage::Busy(spawn_blocking(move || attempt(tables, round)));
        Ok(())
    }

    /// Returns when what is under way has come further; never when nothing is. May be dropped and called again.
    pub(crate) async fn further(&mut self) -> Result<(), String> {
        match &mut self.stage {
            CheckpointStage::Idle(_) => pending().await,
            CheckpointStage::Gone => Err("the thread of the tables is gone".to_owned()),
            CheckpointStage::Busy(handle) => {
                let tried = handle.await;
                self.stage = CheckpointStage::Gone;
                self.end(tried.map_err(|error| error.to_string())?)
            }
            CheckpointStage::Stuck(tables, _, until) => {
                if tables.pause(*until).await {
                    return Ok(());
                }
                match std::mem::replace(&mut self.stage, CheckpointStage::Gone) {
                    CheckpointStage::Stuck(tables, round, _) => self.start(tables, round),
                    other => {
                        self.stage = other;
                        Ok(())
                    }
                }
            }
        }
    }

    /// Takes note of a round that has arrived, and tries one again that is due, without waiting.
    pub(crate) async fn look(&mut self) -> Result<(), String> {
        match &self.stage {
            CheckpointStage::Busy(handle) if handle.is_finished() => self.further().await,
            CheckpointStage::Stuck(_, _, until) if *until <= Instant::now() => self.further().await,
            _ => Ok(()),
        }
    }

    fn end(&mut self, tried: CheckpointTry<T>) -> Result<(), String> {
        let CheckpointTry { tables, round, result } = tried;
        match result {
            Ok(untidy) => {
                self.untidy = untidy;
                self.stage = CheckpointStage::Idle(tables);
                Ok(())
            }
            Err(SpoiledRound::Full(_)) => {
                let until = Instant::now() + tables.full_retry();
                self.stage = CheckpointStage::Stuck(tables, round, until);
                Ok(())
            }
            Err(SpoiledRound::Fatal(detail)) => {
                self.stage = CheckpointStage::Idle(tables);
                Err(detail)
            }
        }
    }

    /// Waits for what is on its way, and closes the tables.
    pub(crate) async fn close(mut self) {
        if matches!(self.stage, CheckpointStage::Busy(_))
            && let Err(detail) = self.further().await
        {
            tracing::warn!(detail, "a store's tables were not brought up at the end: the log will do it at the next start");
        }
        if let CheckpointStage::Idle(tables) | CheckpointStage::Stuck(tables, ..) = self.stage {
            tables.close();
        }
    }
}

fn attempt<T: CheckpointTables>(mut tables: T, mut round: T::Round) -> CheckpointTry<T> {
    let result = tables.take_over(&mut round);
    CheckpointTry { tables, round, result }
}
