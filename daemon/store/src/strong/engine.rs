//! The tables on their disk: opened, brought up with the log, committed to, and opened again after the disk was full.

use std::sync::Arc;

use isochrone_quorum::{Member, Row};
use redb::{Database, ReadableDatabase, ReadableTable, TableError};

use super::frames::{EARLIER_SHAPE, rows_of, shape_for};
use super::gate::TableGate;
use super::tables::{self, FORMAT, FORMAT_ROW, MEMBER_ROW, META, StrongSums, TableSnapshot};
use super::work::{TableTrouble, TableWork};
use crate::codec::unseal;
use crate::disk::DiskHealth;
use crate::log::checkpoint::SpoiledRound;
use crate::log::file::StoreFile;
use crate::log::redo::{LogMark, ReplayError, WriteAheadLog};
use crate::{Medium, OpenError, StrongOptions};

pub(super) struct StrongEngine {
    medium: Medium,
    parts: StoreFile,
    health: Arc<DiskHealth>,
    cache_bytes: usize,
    seed: u64,
    /// `None` while, or because, it could not be opened again.
    database: Option<Database>,
    sums: StrongSums,
    is_new: bool,
}

impl StrongEngine {
    /// Opens what is on the medium, or makes it for `member`, and brings the tables up with the log. Gives the log besides, at a round's beginning.
    pub(super) fn open(medium: Medium, member: Member, options: &StrongOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let was_made = medium.make_whole(|new| Self::open_there(new, member, options).map(drop))?;
        let (engine, redo) = Self::open_there(medium, member, options)?;
        Ok((Self { is_new: engine.is_new || was_made, ..engine }, redo))
    }

    fn open_there(medium: Medium, member: Member, options: &StrongOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let (cache_bytes, seed) = (options.page_cache_bytes(), options.seed);
        let parts = StoreFile::open(&medium, shape_for(medium.bytes_for_log(options.disk_bytes_max)), EARLIER_SHAPE)?;
        let health = Arc::new(DiskHealth::default());
        let database = parts.open_tables(cache_bytes, &health).map_err(|error| medium.explain(error))?;
        let is_new = prepare(&database, &medium, member, LogMark::first(seed))?;
        let sums = sums(&database, &medium)?;
        let mut redo = WriteAheadLog::new(parts.log(), parts.shape, sums.mark);
        let mut engine = Self { medium, parts, health, cache_bytes, seed, database: Some(database), sums, is_new };
        engine.bring_up(&mut redo)?;
        if matches!(engine.medium, Medium::File(_)) {
            redo.give_time_to(&engine.health);
        }
        Ok((engine, redo))
    }

    fn bring_up(&mut self, redo: &mut WriteAheadLog) -> Result<(), OpenError> {
        let mut rows = Vec::new();
        let take = |body: &[u8]| rows_of(body).map(|found| rows.extend(found)).is_some();
        redo.replay(take).map_err(|error| match error {
            ReplayError::Io(error) => self.medium.refused(&format!("its log: {error}")),
            ReplayError::Damaged(number) => {
                self.medium.corrupt(&format!("frame {number} of its log was synced and is not whole: promises may be lost"))
            }
        })?;
        if redo.is_at_mark() {
            return Ok(());
        }
        let mark = redo.restart(self.seed);
        // So that readers will not wait for those who write: see the other store's engine.
        let _reader = self.snapshot().map_err(|detail| self.medium.refused(&detail))?;
        tracing::info!(medium = %self.medium, rows = rows.len(), "the strong store is brought up with its log");
        self.try_commit(&rows, mark).map(drop).map_err(|trouble| match trouble {
            TableTrouble::Corrupt(detail) => self.medium.corrupt(&detail),
            TableTrouble::Engine(error) => self.medium.refused(&error.to_string()),
        })
    }

    /// Whether there was nothing on the medium before.
    pub(super) const fn is_new(&self) -> bool {
        self.is_new
    }

    pub(super) const fn sums(&self) -> &StrongSums {
        &self.sums
    }

    pub(super) const fn medium(&self) -> &Medium {
        &self.medium
    }

    pub(super) fn syncs(&self) -> u64 {
        self.health.syncs()
    }

    /// The tables as the last commit left them.
    pub(super) fn snapshot(&self) -> Result<TableSnapshot, String> {
        let database = self.database.as_ref().ok_or("the database is closed")?;
        TableSnapshot::of(database, &self.sums).map_err(|error| error.to_string())
    }

    /// Commits rows in their order, with the mark that they reach, in one transaction with one sync, and sweeps a little. Tells whether something is left to sweep.
    pub(super) fn commit(&mut self, gate: &TableGate, rows: &[Row], mark: LogMark) -> Result<bool, SpoiledRound> {
        if self.database.is_none() {
            self.reopen(gate).map_err(|detail| self.not_opened(detail))?;
        }
        self.try_commit(rows, mark).map_err(|trouble| self.recover(gate, trouble))
    }

    fn try_commit(&mut self, rows: &[Row], mark: LogMark) -> Result<bool, TableTrouble> {
        let write = self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?.begin_write()?;
        let mut work = TableWork::open(&write, &self.sums, mark)?;
        rows.iter().try_for_each(|row| work.apply(row))?;
        work.sweep()?;
        let (changed, untidy) = work.finish()?;
        self.sums.write(&changed, &write)?;
        write.commit()?;
        self.sums.adopt(changed);
        Ok(untidy)
    }

    /// After a transaction failed: the engine refuses everything after an error of the disk, so it is opened again, unless the disk can't be trusted any more.
    fn recover(&mut self, gate: &TableGate, trouble: TableTrouble) -> SpoiledRound {
        let detail = match trouble {
            TableTrouble::Corrupt(detail) => return SpoiledRound::Fatal(detail),
            TableTrouble::Engine(error) => error.to_string(),
        };
        if self.health.sync_failed() {
            return SpoiledRound::Fatal(format!("a sync failed: {detail}"));
        }
        if self.health.write_failed() || !self.health.take_full() {
            return SpoiledRound::Fatal(detail);
        }
        let attempted = self.sums.ledger.commit + 1;
        match self.reopen(gate) {
            Ok(()) if self.sums.ledger.commit == attempted => {
                SpoiledRound::Fatal("a commit went through that was reported as failed".to_owned())
            }
            Ok(()) => SpoiledRound::Full(detail),
            Err(detail) => self.not_opened(detail),
        }
    }

    /// Tried again for want of room alone: a disk that cannot be opened for another reason needs a new start.
    fn not_opened(&self, detail: String) -> SpoiledRound {
        if self.health.take_full() { SpoiledRound::Full(detail) } else { SpoiledRound::Fatal(detail) }
    }

    /// Closes the database and opens it again, as it was last synced. Readers wait meanwhile.
    fn reopen(&mut self, gate: &TableGate) -> Result<(), String> {
        gate.shut();
        self.database = None;
        let database = self.parts.open_tables(self.cache_bytes, &self.health).map_err(|error| error.to_string())?;
        self.sums = sums(&database, &self.medium).map_err(|error| error.to_string())?;
        self.database = Some(database);
        gate.show(self.snapshot()?);
        tracing::warn!(medium = %self.medium, "the strong store's disk was opened again after an error");
        Ok(())
    }

    /// Closes the database.
    pub(super) fn close(&mut self, gate: &TableGate) {
        gate.shut();
        self.database = None;
    }
}

/// Makes the tables of a new database; refuses one of another format or of another member. Tells whether it is new.
fn prepare(database: &Database, medium: &Medium, member: Member, mark: LogMark) -> Result<bool, OpenError> {
    let corrupt = |error: redb::Error| medium.corrupt(&error.to_string());
    let read = database.begin_read().map_err(|error| corrupt(error.into()))?;
    let meta = match read.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::TableDoesNotExist(_)) => {
            create(database, member, mark).map_err(|error| medium.refused(&error.to_string()))?;
            return Ok(true);
        }
        Err(error) => return Err(corrupt(error.into())),
    };
    let row = |name| meta.get(name).map_err(|error| corrupt(error.into()));
    let format = row(FORMAT_ROW)?.and_then(|row| row.value().try_into().ok().map(u32::from_le_bytes));
    match format {
        Some(FORMAT) => {}
        Some(found) => return Err(OpenError::UnknownFormat { medium: medium.to_string(), found, supported: FORMAT }),
        None => return Err(medium.corrupt("its format is missing")),
    }
    let found = row(MEMBER_ROW)?.and_then(|row| unseal::<Member>(MEMBER_ROW.as_bytes(), row.value()).ok());
    match found {
        Some(found) if found == member => Ok(false),
        Some(found) => Err(foreign(medium, found, member)),
        None => Err(medium.corrupt("it does not say whose it is")),
    }
}

fn foreign(medium: &Medium, found: Member, expected: Member) -> OpenError {
    let text = |member: Member| format!("node {} with store {}", member.node, member.store);
    OpenError::Foreign { medium: medium.to_string(), found: text(found), expected: text(expected) }
}

fn create(database: &Database, member: Member, mark: LogMark) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    tables::create_all(&write, member, mark)?;
    write.commit()?;
    Ok(())
}

fn sums(database: &Database, medium: &Medium) -> Result<StrongSums, OpenError> {
    match StrongSums::read(database) {
        Ok(Ok(sums)) => Ok(sums),
        Ok(Err(_)) => Err(medium.corrupt("its sums fail their checksum")),
        Err(error) => Err(medium.corrupt(&error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use isochrone_ident::{NodeId, StoreId};

    use super::*;
    use crate::{Driver, SimDisk};

    #[test]
    fn a_store_without_a_first_page_is_opened_as_it_was_made() {
        let medium = Medium::Simulated(SimDisk::new());
        let earlier = StoreFile::open(&medium, EARLIER_SHAPE, EARLIER_SHAPE).expect("opens");
        drop(earlier.open_tables(4 << 20, &Arc::default()).expect("makes tables"));
        let options = StrongOptions::new(Driver::Task { sync_latency: Duration::ZERO }, Arc::new(|_| ()));
        let (engine, _) = StrongEngine::open(medium, Member { node: NodeId(1), store: StoreId(1) }, &options).expect("opens");
        assert_eq!(engine.parts.shape, EARLIER_SHAPE);
    }
}
