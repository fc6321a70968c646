//! The tables on their disk: opened, brought up with the log, committed to, and opened again after the disk was full.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redb::{Database, ReadableDatabase, ReadableTable, TableError};
use tokio::time::{Instant, sleep_until};

use super::frames::{self, EARLIER_SHAPE, shape_for};
use super::layers::RowLayer;
use super::shared::EventualShared;
use super::tables::{BaseTables, FORMAT, FORMAT_ROW, MARK_ROW, META, RowTable};
use super::take_over::write_rows;
use super::words::Changed;
use crate::codec::{seal, unseal};
use crate::disk::DiskHealth;
use crate::log::checkpoint::{CheckpointTables, SpoiledRound};
use crate::log::file::StoreFile;
use crate::log::redo::{LogMark, ReplayError, WriteAheadLog};
use crate::log::shape::FileShape;
use crate::{Driver, Medium, OpenError, StoreOptions};

/// What a database file begins with. That is how stores of format 1 began, which had no log.
const DATABASE_MAGIC: &[u8] = b"redb\x1A\x0A\xA9\x0D\x0A";
const FORMAT_WITHOUT_LOG: u32 = 1;

pub(crate) struct EventualEngine {
    medium: Medium,
    parts: StoreFile,
    health: Arc<DiskHealth>,
    cache_bytes: usize,
    /// `None` while, or because, it could not be opened again.
    database: Option<Database>,
}

impl EventualEngine {
    /// Opens what is on the medium, or makes it, and brings the tables up with the log. Gives the log besides, at a round's beginning.
    pub(crate) fn open(medium: Medium, options: &StoreOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        refuse_older(&medium)?;
        medium.make_whole(|new| Self::open_there(new, options).map(drop))?;
        Self::open_there(medium, options)
    }

    fn open_there(medium: Medium, options: &StoreOptions) -> Result<(Self, WriteAheadLog), OpenError> {
        let shape = shape_for(medium.bytes_for_log(options.disk_bytes_max));
        Self::open_in(medium, options, shape)
    }

    /// The same, in that shape when it isn't there.
    fn open_in(medium: Medium, options: &StoreOptions, new: FileShape) -> Result<(Self, WriteAheadLog), OpenError> {
        let parts = StoreFile::open(&medium, new, EARLIER_SHAPE)?;
        let (health, cache_bytes) = (Arc::new(DiskHealth::default()), options.page_cache_bytes());
        let database = parts.open_tables(cache_bytes, &health).map_err(|error| medium.explain(error))?;
        let mark = prepare(&database, &medium, LogMark::first(options.seed))?;
        let mut redo = WriteAheadLog::new(parts.log(), parts.shape, mark);
        let engine = Self { medium, parts, health, cache_bytes, database: Some(database) };
        engine.bring_up(&mut redo, options.seed)?;
        if matches!(engine.medium, Medium::File(_)) {
            redo.give_time_to(&engine.health);
        }
        Ok((engine, redo))
    }

    fn bring_up(&self, redo: &mut WriteAheadLog, seed: u64) -> Result<(), OpenError> {
        let mut layer = RowLayer::default();
        redo.replay(|body| frames::read(body, &mut layer).is_some()).map_err(|error| match error {
            ReplayError::Io(error) => self.medium.refused(&format!("its log: {error}")),
            ReplayError::Damaged(number) => {
                self.medium.corrupt(&format!("frame {number} of its log was synced and is not whole: acknowledged writes are lost"))
            }
        })?;
        if redo.is_at_mark() {
            return Ok(());
        }
        tracing::info!(medium = %self.medium, rows = layer.rows(), "the store is brought up with its log");
        // Where nobody reads, the engine reuses pages right after a commit and leaves that in its write buffer, until the next one: readers would wait for those who write then.
        let _reader = self.base().map_err(|error| self.medium.refused(&error.to_string()))?;
        self.try_commit([&layer], redo.restart(seed)).map_err(|error| self.medium.refused(&error.to_string()))
    }

    /// What the tables' part of the disk has suffered.
    pub(crate) const fn health(&self) -> &Arc<DiskHealth> {
        &self.health
    }

    /// The tables as the last commit left them.
    pub(crate) fn base(&self) -> Result<BaseTables, redb::Error> {
        BaseTables::read(self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?)
    }

    /// Commits layers, the later ones last, with the mark that they reach, in one transaction with one sync.
    fn try_commit<'l>(&self, layers: impl IntoIterator<Item = &'l RowLayer>, mark: LogMark) -> Result<(), redb::Error> {
        let mut write = self.database.as_ref().ok_or(redb::Error::DatabaseClosed)?.begin_write()?;
        // After a crash the tables are there at once, however large; what may have been damaged in them is for the checksums of rows and for anti-entropy (E6) to find.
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

    /// Closes the database and opens it again: after an error of the disk the engine refuses everything. Nothing is lost by that, since what the tables lack is in the log and
    /// in memory. Readers wait meanwhile.
    pub(crate) fn reopen(&mut self, shared: &EventualShared) -> Result<(), SpoiledRound> {
        let mut layers = shared.layers_mut();
        layers.base = None;
        self.database = None;
        shared.meters.reopened.increment(1);
        let opened = self.parts.open_tables(self.cache_bytes, &self.health);
        self.database = Some(opened.map_err(|error| self.not_opened(error.to_string()))?);
        layers.base = Some(self.base().map_err(|error| self.not_opened(error.to_string()))?);
        shared.reopen_wanted.store(false, Ordering::Release);
        tracing::warn!(medium = %self.medium, "the store's disk was opened again after an error");
        Ok(())
    }

    /// For want of room it is tried again. A disk that cannot be opened for another reason will not come back by that: a new start may find it well, or says what is wrong.
    fn not_opened(&self, detail: String) -> SpoiledRound {
        if self.health.take_full() { SpoiledRound::Full(detail) } else { SpoiledRound::Fatal(detail) }
    }
}

/// The tables, with what readers see of them.
pub(crate) struct SettlingTables {
    pub(crate) engine: EventualEngine,
    pub(crate) shared: Arc<EventualShared>,
    pub(crate) options: StoreOptions,
}

/// What the tables are to take over.
pub(crate) struct CheckpointRound {
    pub(crate) settling: Arc<RowLayer>,
    pub(crate) mark: LogMark,
    /// A batch that no half of the log could hold. Nobody has seen it yet.
    pub(crate) large: Option<(RowLayer, Vec<Changed>)>,
}

impl SettlingTables {
    fn commit(&mut self, round: &CheckpointRound) -> Result<(), SpoiledRound> {
        if self.shared.reopen_wanted.load(Ordering::Acquire) || self.engine.database.is_none() {
            self.engine.reopen(&self.shared)?;
        }
        let layers = || [Some(&*round.settling), round.large.as_ref().map(|(batch, _)| batch)].into_iter().flatten();
        let Err(error) = self.engine.try_commit(layers(), round.mark) else { return Ok(()) };
        if self.engine.health.sync_failed() {
            return Err(SpoiledRound::Fatal(format!("a sync failed: {error}")));
        }
        if self.engine.health.write_failed() {
            return Err(SpoiledRound::Fatal(error.to_string()));
        }
        let is_full = self.engine.health.take_full();
        self.engine.reopen(&self.shared)?;
        if is_full {
            return Err(SpoiledRound::Full(error.to_string()));
        }
        // A reader may have met an error of the disk, after which the engine refused this as well.
        self.engine.try_commit(layers(), round.mark).map_err(|error| SpoiledRound::Fatal(error.to_string()))
    }

    fn show(&self, round: &CheckpointRound) -> Result<(), SpoiledRound> {
        let base = self.engine.base().map_err(|error| SpoiledRound::Fatal(error.to_string()))?;
        let touched = round.large.as_ref().map_or(&[][..], |(_, touched)| touched);
        self.shared.show(touched, |layers| {
            layers.settling = None;
            layers.base = Some(base);
        });
        Ok(())
    }
}

impl CheckpointTables for SettlingTables {
    type Round = CheckpointRound;

    fn take_over(&mut self, round: &mut CheckpointRound) -> Result<bool, SpoiledRound> {
        let started = Instant::now();
        let shared = Arc::clone(&self.shared);
        let _turn = shared.turn();
        let result = self.commit(round).and_then(|()| self.show(round));
        let meters = &shared.meters;
        meters.settle_seconds.record(started.elapsed());
        meters.settle_rows.record(u32::try_from(round.settling.rows()).unwrap_or(u32::MAX));
        if let Err(SpoiledRound::Full(detail)) = &result {
            tracing::warn!(
                detail,
                "the disk has no room for what the store's log holds: tried again, and the log goes on while it has room"
            );
            round.large = None;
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

/// A store of format 1 is a database from its first byte on.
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

/// Makes the tables of a new database; refuses one of another format. Gives the mark that they hold.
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
        None => return Err(medium.corrupt("its format is missing")),
    }
    let mark = row(MARK_ROW)?.and_then(|row| unseal(MARK_ROW.as_bytes(), row.value()).ok());
    mark.ok_or_else(|| medium.corrupt("it does not say where its log goes on"))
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
    use std::os::unix::fs::FileExt;

    use isochrone_ident::WallMicros;

    use super::*;
    use crate::SimDisk;
    use crate::log::redo::new_frame;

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
        assert!(matches!(refused, Err(OpenError::UnknownFormat { found: 99, supported: FORMAT, .. })), "{refused:?}");
    }

    #[test]
    fn a_store_without_a_first_page_is_opened_with_what_its_log_and_its_tables_hold() {
        let medium = Medium::Simulated(SimDisk::new());
        for (text, shape) in [("one", EARLIER_SHAPE), ("two", shape_for(0)), ("three", shape_for(u64::MAX))] {
            let (engine, mut redo) = EventualEngine::open_in(medium.clone(), &options(), shape).expect("opens");
            assert_eq!(engine.parts.shape, EARLIER_SHAPE);
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, text.as_bytes(), Some(b"held"), &mut frame);
            redo.append(&mut frame).expect("writes");
        }
        let (engine, _) = EventualEngine::open(medium, &options()).expect("opens");
        let facts = engine.base().expect("reads").of(RowTable::Facts).range(..).expect("reads").count();
        assert_eq!(facts, 3);
    }

    #[test]
    fn the_tables_stop_resting_when_small_rows_use_up_memory_and_not_the_log() {
        let folder = tempfile::tempdir().expect("a folder");
        let (engine, mut redo) = EventualEngine::open(Medium::File(folder.path().join("store")), &options()).expect("opens");
        let has_time = [15, 16, 0].map(|used_mib| {
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, b"fact", Some(b"small"), &mut frame);
            redo.note_memory(used_mib << 20, 64 << 20);
            redo.append(&mut frame).expect("writes");
            engine.health.has_time()
        });
        assert_eq!(has_time, [true, false, true]);
    }

    #[test]
    fn the_tables_do_not_rest_over_a_round_that_had_to_wait_for_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let (engine, mut redo) = EventualEngine::open(Medium::File(folder.path().join("store")), &options()).expect("opens");
        let has_time = [31, 32, 31].map(|ended_at_mib| {
            redo.note_memory(ended_at_mib << 20, 64 << 20);
            redo.turn(0);
            redo.note_memory(0, 64 << 20);
            redo.append(&mut new_frame()).expect("writes");
            engine.health.has_time()
        });
        assert_eq!(has_time, [true, false, true]);
    }

    /// On a real file, whose log is looked at only where something was written.
    #[test]
    fn a_frame_that_is_damaged_before_a_whole_one_keeps_a_file_from_opening() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("store");
        let (engine, mut redo) = EventualEngine::open(Medium::File(path.clone()), &options()).expect("opens");
        let log_at = engine.parts.shape.log_at;
        for _ in 0..4 {
            let mut frame = new_frame();
            frames::append_row(RowTable::Facts, b"fact", Some(&[7; 10_000]), &mut frame);
            redo.append(&mut frame).expect("writes");
        }
        drop((engine, redo));
        // A frame takes three pages here: the second and the third go.
        let file = File::options().write(true).open(&path).expect("opens");
        file.write_all_at(&[0; 6 * 4096], log_at + 3 * 4096).expect("writes");
        let refused = EventualEngine::open(Medium::File(path), &options()).map(drop);
        assert!(matches!(&refused, Err(OpenError::Corrupt { detail, .. }) if detail.contains("frame 2")), "{refused:?}");
    }
}
