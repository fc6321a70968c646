//! The strong store's redb database: opening, WAL replay, checkpoints, and reopening after the disk was full.

use std::sync::Arc;

use isochrone_quorum::{Member, Row};
use redb::{Database, ReadableDatabase, ReadableTable, TableError};

use super::checkpoint::StrongSegment;
use super::frames::{LEGACY_LAYOUT, layout_for, rows_of};
use super::gate::TableGate;
use super::memory::StateMemory;
use super::tables::{self, FORMAT, FORMAT_ROW, MEMBER_ROW, META, StrongSums, TableSnapshot};
use super::work::{TableWork, TableWriteError};
use crate::codec::unseal;
use crate::disk::DiskHealth;
use crate::log::checkpoint::StorageFailure;
use crate::log::file::StoreFile;
use crate::log::reserve::DiskReserve;
use crate::log::wal::{LogMark, ReplayError, WriteAheadLog};
use crate::{Medium, OpenError, StrongOptions};

pub(super) struct StrongEngine {
    medium: Medium,
    parts: StoreFile,
    health: Arc<DiskHealth>,
    cache_bytes: usize,
    /// `None` during a reopen, or after a failed one.
    database: Option<Database>,
    sums: StrongSums,
    is_new: bool,
}

impl StrongEngine {
    /// Opens the store, or creates it for `member`. Also returns its WAL, for [`Self::replay`].
    pub(super) fn open(medium: Medium, member: Member, options: &StrongOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let was_made = medium.create_atomically(|new| Self::open_existing(new, member, options).map(drop))?;
        let (engine, wal) = Self::open_existing(medium, member, options)?;
        Ok((Self { is_new: engine.is_new || was_made, ..engine }, wal))
    }

    fn open_existing(medium: Medium, member: Member, options: &StrongOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let cache_bytes = options.page_cache_bytes();
        let parts = StoreFile::open(&medium, layout_for(medium.bytes_for_log(options.disk_bytes_max)), LEGACY_LAYOUT)?;
        let health = Arc::new(DiskHealth::default());
        let database = parts.open_tables(cache_bytes, &health).map_err(|error| medium.open_error(error))?;
        let is_new = prepare(&database, &medium, member, LogMark::first(options.seed))?;
        let sums = sums(&database, &medium)?;
        let mut wal = WriteAheadLog::new(parts.log(), parts.layout, sums.mark);
        let engine = Self { medium, parts, health, cache_bytes, database: Some(database), sums, is_new };
        if matches!(engine.medium, Medium::File(_)) {
            wal.enable_throttling(&engine.health);
        }
        Ok((engine, wal))
    }

    /// Applies the logged rows to `memory`. Returns the segment whose checkpoint was interrupted, if any.
    pub(super) fn replay(&self, wal: &mut WriteAheadLog, memory: &StateMemory, seed: u64) -> Result<Option<StrongSegment>, OpenError> {
        let mut first_rows = None;
        let mut rows = 0;
        let take = |segment: usize, body: &[u8]| {
            let Some(found) = rows_of(body) else { return false };
            if segment > 0 && first_rows.is_none() {
                first_rows = Some(memory.begin_checkpoint());
            }
            memory.commit(&found);
            rows += found.len();
            true
        };
        let ended = wal.replay(seed, take).map_err(|error| match error {
            ReplayError::Io(error) => self.medium.refused(&format!("cannot replay the write-ahead log: {error}")),
            ReplayError::Damaged(number) => {
                self.medium.corrupt(&format!("synced frame {number} of the write-ahead log is corrupt: promises may be lost"))
            }
        })?;
        if rows > 0 {
            tracing::info!(medium = %self.medium, rows, "replayed the strong store's write-ahead log");
        }
        Ok(first_rows.zip(ended).map(|(rows, mark)| StrongSegment { rows, mark }))
    }

    pub(super) const fn reserve(&self) -> &Arc<DiskReserve> {
        self.parts.reserve()
    }

    /// Whether the store was created by this open.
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

    /// Returns a snapshot of the tables as of the last checkpoint.
    pub(super) fn snapshot(&self) -> Result<TableSnapshot, String> {
        let database = self.database.as_ref().ok_or("the database is closed")?;
        TableSnapshot::of(database, &self.sums).map_err(|error| error.to_string())
    }

    /// Commits `rows` in order, and their checkpoint mark, in one transaction with one sync. It also sweeps some rows of wiped slots, and
    /// returns whether more remain.
    pub(super) fn commit(&mut self, gate: &TableGate, rows: &[Row], mark: LogMark) -> Result<bool, StorageFailure> {
        if self.database.is_none() {
            self.reopen(gate).map_err(|detail| self.not_opened(detail))?;
        }
        self.try_commit(rows, mark).map_err(|failure| self.recover(gate, failure))
    }

    fn try_commit(&mut self, rows: &[Row], mark: LogMark) -> Result<bool, TableWriteError> {
        let write = self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?.begin_write()?;
        let mut work = TableWork::open(&write, &self.sums, mark)?;
        rows.iter().try_for_each(|row| work.apply(row))?;
        work.sweep()?;
        let (changed, needs_cleanup) = work.finish()?;
        self.sums.write(&changed, &write)?;
        write.commit()?;
        self.sums.adopt(changed);
        Ok(needs_cleanup)
    }

    /// Handles a failed transaction. redb rejects every operation after an I/O error, so this reopens it, unless the disk cannot be
    /// trusted.
    fn recover(&mut self, gate: &TableGate, failure: TableWriteError) -> StorageFailure {
        let detail = match failure {
            TableWriteError::Corrupt(detail) => return StorageFailure::Fatal(detail),
            TableWriteError::Engine(error) => error.to_string(),
        };
        if self.health.sync_failed() {
            return StorageFailure::Fatal(format!("a sync failed: {detail}"));
        }
        if self.health.write_failed() || !self.health.take_full() {
            return StorageFailure::Fatal(detail);
        }
        let attempted = self.sums.ledger.commit + 1;
        match self.reopen(gate) {
            Ok(()) if self.sums.ledger.commit == attempted => {
                StorageFailure::Fatal("a commit that was reported as failed has reached the disk".to_owned())
            }
            Ok(()) => StorageFailure::Full(detail),
            Err(detail) => self.not_opened(detail),
        }
    }

    /// Classifies a failed reopen. Only a full disk is retried. Other errors need a restart.
    fn not_opened(&self, detail: String) -> StorageFailure {
        if self.health.take_full() { StorageFailure::Full(detail) } else { StorageFailure::Fatal(detail) }
    }

    /// Closes the database and reopens it in its last synced state. Readers wait in the meantime.
    fn reopen(&mut self, gate: &TableGate) -> Result<(), String> {
        gate.withdraw();
        self.database = None;
        let database = self.parts.open_tables(self.cache_bytes, &self.health).map_err(|error| error.to_string())?;
        self.sums = sums(&database, &self.medium).map_err(|error| error.to_string())?;
        self.database = Some(database);
        gate.publish(self.snapshot()?);
        tracing::warn!(medium = %self.medium, "reopened the strong store after a disk error");
        Ok(())
    }

    /// Closes the database.
    pub(super) fn close(&mut self, gate: &TableGate) {
        gate.withdraw();
        self.database = None;
    }
}

/// Creates the tables of a new database, or checks the format and owner of an existing one. Returns whether it is new.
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
        None => return Err(medium.corrupt("the format version is missing")),
    }
    let found = row(MEMBER_ROW)?.and_then(|row| unseal::<Member>(MEMBER_ROW.as_bytes(), row.value()).ok());
    match found {
        Some(found) if found == member => Ok(false),
        Some(found) => Err(foreign(medium, found, member)),
        None => Err(medium.corrupt("the owner's identity is missing or corrupt")),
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
        Ok(Err(_)) => Err(medium.corrupt("the stored totals fail their checksum")),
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
    fn a_legacy_file_keeps_its_layout() {
        let medium = Medium::Simulated(SimDisk::new());
        let earlier = StoreFile::open(&medium, LEGACY_LAYOUT, LEGACY_LAYOUT).expect("opens");
        drop(earlier.open_tables(4 << 20, &Arc::default()).expect("makes tables"));
        let options = StrongOptions::new(Driver::Task { sync_latency: Duration::ZERO }, Arc::new(|_| ()));
        let (engine, _) = StrongEngine::open(medium, Member { node: NodeId(1), store: StoreId(1) }, &options).expect("opens");
        assert_eq!(engine.parts.layout, LEGACY_LAYOUT);
    }
}
