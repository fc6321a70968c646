//! The eventual store's redb database: opening, WAL replay, checkpoints, and reopening after a disk error.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redb::{Database, ReadableDatabase, ReadableTable, TableError};
use tokio::time::{Instant, sleep_until};

use super::bulk_write::write_rows;
use super::frames::{self, LEGACY_LAYOUT, layout_for};
use super::layers::{RowLayer, RowLayers};
use super::shared::EventualShared;
use super::tables::{BaseTables, FORMAT, FORMAT_ROW, MARK_ROW, META, RowTable};
use super::write_set::Changed;
use crate::codec::{seal, unseal};
use crate::disk::DiskHealth;
use crate::disk_waits::DiskWaits;
use crate::log::checkpoint::{CheckpointTables, StorageFailure};
use crate::log::file::StoreFile;
use crate::log::layout::FileLayout;
use crate::log::reserve::DiskReserve;
use crate::log::wal::{LogMark, ReplayError, WriteAheadLog};
use crate::{Driver, Medium, OpenError, StoreOptions};

/// The start of a plain redb file. Stores of format 1 start with it, because they have no WAL.
const DATABASE_MAGIC: &[u8] = b"redb\x1A\x0A\xA9\x0D\x0A";
const FORMAT_WITHOUT_LOG: u32 = 1;

pub(crate) struct EventualEngine {
    medium: Medium,
    parts: StoreFile,
    health: Arc<DiskHealth>,
    cache_bytes: usize,
    /// `None` during a reopen, or after a failed one.
    database: Option<Database>,
}

impl EventualEngine {
    /// Opens or creates the store. Also returns its WAL, for [`Self::replay`].
    pub(crate) fn open(medium: Medium, options: &StoreOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        refuse_older(&medium)?;
        medium.create_atomically(|new| Self::open_existing(new, options).map(drop))?;
        Self::open_existing(medium, options)
    }

    fn open_existing(medium: Medium, options: &StoreOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let layout = layout_for(medium.bytes_for_log(options.disk_bytes_max));
        Self::open_in(medium, options, layout)
    }

    /// Opens the store, using the layout `new` if it has to be created.
    fn open_in(medium: Medium, options: &StoreOptions, new: FileLayout) -> Result<(Self, WriteAheadLog), OpenError> {
        let parts = StoreFile::open(&medium, new, LEGACY_LAYOUT)?;
        let (health, cache_bytes) = (Arc::new(DiskHealth::default()), options.page_cache_bytes());
        let database = parts.open_tables(cache_bytes, &health).map_err(|error| medium.open_error(error))?;
        let mark = prepare(&database, &medium, LogMark::first(options.seed))?;
        let mut wal = WriteAheadLog::new(parts.log(), parts.layout, mark);
        let engine = Self { medium, parts, health, cache_bytes, database: Some(database) };
        if matches!(engine.medium, Medium::File(_)) {
            wal.enable_throttling(&engine.health);
        }
        Ok((engine, wal))
    }

    /// Returns the tables with the logged rows on top, and the segment whose checkpoint was interrupted, if any.
    pub(crate) fn replay(&self, wal: &mut WriteAheadLog, seed: u64) -> Result<(RowLayers, Option<EventualSegment>), OpenError> {
        let mut segments: [RowLayer; 2] = Default::default();
        let ended = wal.replay(seed, |segment, body| frames::read(body, &mut segments[segment]).is_some());
        let ended = ended.map_err(|error| match error {
            ReplayError::Io(error) => self.medium.refused(&format!("cannot replay the write-ahead log: {error}")),
            ReplayError::Damaged(number) => {
                self.medium.corrupt(&format!("synced frame {number} of the write-ahead log is corrupt: acknowledged writes are lost"))
            }
        })?;
        let rows: usize = segments.iter().map(RowLayer::rows).sum();
        if rows > 0 {
            tracing::info!(medium = %self.medium, rows, "replayed the store's write-ahead log");
        }
        let [first, second] = segments;
        let mut layers = RowLayers::over(self.base().map_err(|error| self.medium.refused(&error.to_string()))?);
        layers.fresh = first;
        let ended = ended.map(|mark| EventualSegment { checkpointing: layers.begin_checkpoint(), mark, large: None });
        layers.fresh.absorb(second);
        Ok((layers, ended))
    }

    pub(crate) const fn reserve(&self) -> &Arc<DiskReserve> {
        self.parts.reserve()
    }

    pub(crate) const fn waits(&self) -> &Arc<DiskWaits> {
        self.parts.waits()
    }

    /// The I/O failures recorded for the tables.
    pub(crate) const fn health(&self) -> &Arc<DiskHealth> {
        &self.health
    }

    /// Returns a snapshot of the tables as of the last checkpoint.
    pub(crate) fn base(&self) -> Result<BaseTables, redb::Error> {
        BaseTables::read(self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?)
    }

    /// Commits `layers`, oldest first, and their checkpoint mark in one transaction with one sync.
    fn try_commit<'l>(&self, layers: impl IntoIterator<Item = &'l RowLayer>, mark: LogMark) -> Result<(), redb::Error> {
        let mut write = self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?.begin_write()?;
        // Quick repair opens tables of any size at once after a crash. Row checksums and anti-entropy (E6) find any damage in them.
        write.set_quick_repair(true);
        for layer in layers {
            for table in RowTable::ALL {
                write_rows(&mut write.open_table(table.definition())?, layer.named_rows(table))?;
            }
        }
        let mut sealed = Vec::new();
        seal(MARK_ROW.as_bytes(), &mark, &mut sealed);
        write.open_table(META)?.insert(MARK_ROW, sealed.as_slice())?;
        write.commit()?;
        Ok(())
    }

    /// Closes and reopens the database, because redb rejects every operation after an I/O error. Nothing is lost: whatever the tables lack
    /// is in the WAL and in memory. Readers wait in the meantime.
    pub(crate) fn reopen(&mut self, shared: &EventualShared) -> Result<(), StorageFailure> {
        let mut layers = shared.layers_mut();
        layers.base = None;
        self.database = None;
        shared.meters.reopened.increment(1);
        let opened = self.parts.open_tables(self.cache_bytes, &self.health);
        self.database = Some(opened.map_err(|error| self.not_opened(error.to_string()))?);
        layers.base = Some(self.base().map_err(|error| self.not_opened(error.to_string()))?);
        shared.reopen_wanted.store(false, Ordering::Release);
        tracing::warn!(medium = %self.medium, "reopened the store after a disk error");
        Ok(())
    }

    /// Classifies a failed reopen. Only a full disk is retried. Other errors need a restart, which either succeeds or reports the cause.
    fn not_opened(&self, detail: String) -> StorageFailure {
        if self.health.take_full() { StorageFailure::Full(detail) } else { StorageFailure::Fatal(detail) }
    }
}

/// Checkpoints the eventual store, and publishes the new tables to readers.
pub(crate) struct EventualCheckpointer {
    pub(crate) engine: EventualEngine,
    pub(crate) shared: Arc<EventualShared>,
    pub(crate) options: StoreOptions,
}

/// The data of one checkpoint.
pub(crate) struct EventualSegment {
    pub(crate) checkpointing: Arc<RowLayer>,
    pub(crate) mark: LogMark,
    /// A batch that is too large for a WAL segment. It is not visible yet.
    pub(crate) large: Option<(RowLayer, Vec<Changed>)>,
}

impl EventualCheckpointer {
    fn commit(&mut self, segment: &EventualSegment) -> Result<(), StorageFailure> {
        if self.shared.reopen_wanted.load(Ordering::Acquire) || self.engine.database.is_none() {
            self.engine.reopen(&self.shared)?;
        }
        let layers = || [Some(&*segment.checkpointing), segment.large.as_ref().map(|(batch, _)| batch)].into_iter().flatten();
        let Err(error) = self.engine.try_commit(layers(), segment.mark) else { return Ok(()) };
        if self.engine.health.sync_failed() {
            return Err(StorageFailure::Fatal(format!("a sync failed: {error}")));
        }
        if self.engine.health.write_failed() {
            return Err(StorageFailure::Fatal(error.to_string()));
        }
        let is_full = self.engine.health.take_full();
        self.engine.reopen(&self.shared)?;
        if is_full {
            return Err(StorageFailure::Full(error.to_string()));
        }
        // A reader may have hit an I/O error, which made redb reject this commit too. Retry once.
        self.engine.try_commit(layers(), segment.mark).map_err(|error| StorageFailure::Fatal(error.to_string()))
    }

    fn make_visible(&self, segment: &EventualSegment) -> Result<(), StorageFailure> {
        let base = self.engine.base().map_err(|error| StorageFailure::Fatal(error.to_string()))?;
        let none = Default::default();
        let (batch, touched) = segment.large.as_ref().unwrap_or(&none);
        self.shared.make_visible(touched, batch, |layers, _| {
            layers.checkpointing = None;
            layers.base = Some(base);
        });
        Ok(())
    }
}

impl CheckpointTables for EventualCheckpointer {
    type Segment = EventualSegment;

    fn checkpoint(&mut self, segment: &mut EventualSegment) -> Result<bool, StorageFailure> {
        let started = Instant::now();
        let shared = Arc::clone(&self.shared);
        let _guard = shared.checkpoint_lock();
        let result = self.commit(segment).and_then(|()| self.make_visible(segment));
        let meters = &shared.meters;
        meters.settle_seconds.record(started.elapsed());
        meters.settle_rows.record(u32::try_from(segment.checkpointing.rows()).unwrap_or(u32::MAX));
        if let Err(StorageFailure::Full(detail)) = &result {
            tracing::warn!(
                detail,
                "no disk space for the store's checkpoint; retrying, and accepting writes while the write-ahead log has space"
            );
            segment.large = None;
        }
        result.map(|()| false)
    }

    fn driver(&self) -> Driver {
        self.options.driver
    }

    fn full_retry(&self) -> Duration {
        self.options.full_retry
    }

    async fn pause(&self, until: Instant) -> bool {
        sleep_until(until).await;
        false
    }

    fn close(self) {
        self.shared.layers_mut().base = None;
    }
}

/// Rejects a store of format 1, which is a plain redb file.
fn refuse_older(medium: &Medium) -> Result<(), OpenError> {
    let Medium::File(path) = medium else { return Ok(()) };
    let mut start = [0; DATABASE_MAGIC.len()];
    let is_older = File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == DATABASE_MAGIC;
    if is_older {
        Err(OpenError::UnknownFormat { medium: medium.to_string(), found: FORMAT_WITHOUT_LOG, supported: FORMAT })
    } else {
        Ok(())
    }
}

/// Creates the tables of a new database, or checks the format of an existing one. Returns the checkpoint mark.
fn prepare(database: &Database, medium: &Medium, first: LogMark) -> Result<LogMark, OpenError> {
    let corrupt = |error: redb::Error| medium.corrupt(&error.to_string());
    let read = database.begin_read().map_err(|error| corrupt(error.into()))?;
    let meta = match read.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::TableDoesNotExist(_)) => {
            return create(database, first).map(|()| first).map_err(|error| medium.refused(&error.to_string()));
        }
        Err(error) => return Err(corrupt(error.into())),
    };
    let row = |name| meta.get(name).map_err(|error| corrupt(error.into()));
    match row(FORMAT_ROW)?.and_then(|row| row.value().try_into().ok().map(u32::from_le_bytes)) {
        Some(FORMAT) => {}
        Some(found) => return Err(OpenError::UnknownFormat { medium: medium.to_string(), found, supported: FORMAT }),
        None => return Err(medium.corrupt("the format version is missing")),
    }
    let mark = row(MARK_ROW)?.and_then(|row| unseal(MARK_ROW.as_bytes(), row.value()).ok());
    mark.ok_or_else(|| medium.corrupt("the checkpoint mark is missing or corrupt"))
}

fn create(database: &Database, mark: LogMark) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    for table in RowTable::ALL {
        write.open_table(table.definition())?;
    }
    let mut sealed = Vec::new();
    seal(MARK_ROW.as_bytes(), &mark, &mut sealed);
    let mut meta = write.open_table(META)?;
    meta.insert(FORMAT_ROW, FORMAT.to_le_bytes().as_slice())?;
    meta.insert(MARK_ROW, sealed.as_slice())?;
    drop(meta);
    write.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::ops::Bound::Unbounded;
    use std::os::unix::fs::FileExt;

    use isochrone_ident::WallMicros;

    use super::*;
    use crate::SimDisk;
    use crate::log::wal::new_frame;

    fn options() -> StoreOptions {
        StoreOptions::new(Driver::Task { sync_latency: Duration::ZERO }, Arc::new(|| WallMicros(0)), Arc::new(|_| ()))
    }

    #[test]
    fn a_later_format_is_refused_with_both_formats() {
        let medium = Medium::Simulated(SimDisk::new());
        let (engine, _) = EventualEngine::open(medium.clone(), &options()).expect("opens");
        let write = engine.database.as_ref().expect("open").begin_write().expect("begins");
        write.open_table(META).expect("opens").insert(FORMAT_ROW, 99_u32.to_le_bytes().as_slice()).expect("writes");
        write.commit().expect("commits");
        drop(engine);
        let refused = EventualEngine::open(medium, &options()).map(drop);
        assert_matches!(refused, Err(OpenError::UnknownFormat { found: 99, supported: FORMAT, .. }), "{refused:?}");
    }

    #[test]
    fn a_legacy_file_opens_with_the_contents_of_its_wal_and_tables() {
        let medium = Medium::Simulated(SimDisk::new());
        for (text, layout) in [("one", LEGACY_LAYOUT), ("two", layout_for(0)), ("three", layout_for(u64::MAX))] {
            let (engine, mut wal) = EventualEngine::open_in(medium.clone(), &options(), layout).expect("opens");
            assert_eq!(engine.parts.layout, LEGACY_LAYOUT);
            engine.replay(&mut wal, 0).expect("replays");
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, text.as_bytes(), Some(b"held"), &mut frame);
            wal.append(&mut frame).expect("writes");
        }
        let (engine, mut wal) = EventualEngine::open(medium, &options()).expect("opens");
        let (layers, _) = engine.replay(&mut wal, 0).expect("replays");
        let facts = layers.range(RowTable::Facts, (Unbounded, Unbounded)).expect("reads").count();
        assert_eq!(facts, 3);
    }

    #[test]
    fn throttling_stops_when_small_rows_fill_memory_before_the_wal() {
        let folder = tempfile::tempdir().expect("a folder");
        let (engine, mut wal) = EventualEngine::open(Medium::File(folder.path().join("store")), &options()).expect("opens");
        let is_throttled = [15, 16, 0].map(|used_mib| {
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, b"fact", Some(b"small"), &mut frame);
            wal.report_memory(used_mib << 20, 64 << 20);
            wal.append(&mut frame).expect("writes");
            engine.health.is_throttled()
        });
        assert_eq!(is_throttled, [true, false, true]);
    }

    #[test]
    fn an_overdue_checkpoint_is_not_throttled() {
        let folder = tempfile::tempdir().expect("a folder");
        let (engine, mut wal) = EventualEngine::open(Medium::File(folder.path().join("store")), &options()).expect("opens");
        let is_throttled = [31, 32, 31].map(|ended_at_mib| {
            wal.report_memory(ended_at_mib << 20, 64 << 20);
            wal.rotate(0);
            wal.report_memory(0, 64 << 20);
            wal.append(&mut new_frame()).expect("writes");
            engine.health.is_throttled()
        });
        assert_eq!(is_throttled, [true, false, true]);
    }

    /// Uses a real file, in which recovery skips holes.
    #[test]
    fn a_damaged_frame_before_a_valid_one_prevents_opening() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("store");
        let (engine, mut wal) = EventualEngine::open(Medium::File(path.clone()), &options()).expect("opens");
        let log_at = engine.parts.layout.log_at;
        for _ in 0..4 {
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, b"fact", Some(&[7; 10_000]), &mut frame);
            wal.append(&mut frame).expect("writes");
        }
        drop((engine, wal));
        // Each frame takes three pages. Zero the second and third frames.
        let file = File::options().write(true).open(&path).expect("opens");
        file.write_all_at(&[0; 6 * 4096], log_at + 3 * 4096).expect("writes");
        let (engine, mut wal) = EventualEngine::open(Medium::File(path), &options()).expect("opens");
        let refused = engine.replay(&mut wal, 0).map(drop);
        assert_matches!(&refused, Err(OpenError::Corrupt { detail, .. }) if detail.contains("frame 2"), "{refused:?}");
    }
}
