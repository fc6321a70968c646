//! The store as the daemon holds it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Causes, DigestKey, Record, Sequence};
use tokio::sync::{mpsc, oneshot};

use super::committer::EventualCommitter;
use super::engine::EventualEngine;
use super::job::{CommitJob, CommitListener, ForgottenRecord, QueueRoom};
use super::layers::RowLayers;
use super::memory::{BorrowedName, MemoryTier};
use super::shared::EventualShared;
use super::tables::RowTable;
use super::words::{Committed, FactKey, Placed, RequestKey, SlotTotals, Stats, Write, WriteSet};
use super::work::{StoreStanding, TIDY_ROWS_MAX};
use super::write_back::{ValueNews, WriteBack};
use crate::codec::{StoredAnswer, StoredFact, StoredRecord, record_row, unseal};
use crate::{Driver, Medium, Observer, OnEnded, OpenError, ReadError, StoreOptions, WriteError};

/// The store of one daemon. Cloning shares it; the disk is closed when the last clone is gone, or by [`Store::close`].
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<EventualShared>,
    queue: mpsc::Sender<CommitJob>,
    queue_bytes_max: u64,
    pub(crate) digest_key: Option<DigestKey>,
}

impl Store {
    /// Opens what is on `medium`, or makes it, and starts the committer: with [`Driver::Task`] on the current tokio runtime.
    ///
    /// # Errors
    /// [`OpenError`]; then no committer runs.
    ///
    /// # Panics
    /// With [`Driver::Task`] outside a tokio runtime.
    pub fn open(medium: Medium, options: StoreOptions) -> Result<Self, OpenError> {
        options.check()?;
        let name = medium.to_string();
        let refused = |detail: String| OpenError::Disk { medium: name.clone(), detail };
        let (engine, redo) = EventualEngine::open(medium.clone(), &options)?;
        let layers = RowLayers::over(engine.base().map_err(|error| refused(error.to_string()))?);
        let standing = StoreStanding::read(&layers)
            .map_err(|error| refused(error.to_string()))?
            .map_err(|_| medium.corrupt("its sums fail their checksum"))?;
        let write_back = WriteBack::new(options.write_back_bytes_max(), options.evictable_bytes_max / 2);
        let memory = (MemoryTier::new(options.tier_bytes_max(), options.seed), write_back);
        let shared = Arc::new(EventualShared::new(medium, layers, memory, Arc::clone(&options.wall)));
        shared.publish(&standing.ledger, engine.health().syncs(), Slot::all().map(|slot| (slot, standing.slots.totals(slot))));
        let (queue, jobs) = mpsc::channel(options.queue_max);
        let (driver, queue_bytes_max, digest_key) = (options.driver, options.queue_bytes_max, options.digest_key);
        let committer = EventualCommitter::new(engine, redo, standing, Arc::clone(&shared), options, jobs);
        match driver {
            Driver::Thread => start_thread(committer).map_err(|error| refused(error.to_string()))?,
            Driver::Task { .. } => drop(tokio::spawn(committer.run())),
        }
        Ok(Self { shared, queue, queue_bytes_max, digest_key })
    }

    /// Writes a set, together with whatever else waits, in one commit. Returns when it is durable, or with [`crate::Durability::Relaxed`] when it
    /// can be read. Once called it may be applied even if the future is dropped.
    ///
    /// # Errors
    /// [`WriteError`]: `Full` and `Busy` promise that nothing was applied.
    pub async fn commit(&self, set: WriteSet) -> Result<Committed, WriteError> {
        self.commit_then(set, Box::new(|_| ())).await
    }

    /// As [`Store::commit`]; `ended` is told how it ended before this returns, and also when the future is dropped meanwhile. It is called on the committer's thread, so it
    /// must not block.
    ///
    /// # Errors
    /// [`WriteError`], as [`Store::commit`].
    pub async fn commit_then(&self, set: WriteSet, ended: OnEnded) -> Result<Committed, WriteError> {
        let mut ended = CommitListener::of(ended);
        let Some(room) = QueueRoom::take(&self.shared, set.bytes(), self.queue_bytes_max) else {
            let busy = Err(self.busy());
            ended.tell(&busy);
            return busy;
        };
        self.ask(|reply| CommitJob::Write { set, _room: room, ended, reply }).await
    }

    /// Takes a set of values into memory alone, and returns at once: they can be read. It is for what may be lost (E11): [`crate::Durability::Relaxed`] sets of whole values in
    /// evictable namespaces, without answers to keep. The disk has them some seconds later, or when memory is short; a crash before that loses them as if they had been
    /// evicted. Some milliseconds later they are in the operation log, if the set says so, observers have heard of them, and `ended` is told, as with
    /// [`Store::commit_then`].
    ///
    /// # Errors
    /// Gives back a set that is of another sort, or for which there is no room, to be committed. Nothing of it was taken.
    pub fn commit_in_memory(&self, set: WriteSet, ended: impl FnOnce() -> OnEnded) -> Result<(), WriteSet> {
        let write_back = &self.shared.write_back;
        if !write_back.takes(&set) {
            return Err(set);
        }
        let WriteSet { entries, log, facts, .. } = set;
        let last = entries.len() - 1;
        let mut ended = Some(ended);
        let news = entries.into_iter().enumerate().map(|(at, Placed { slot, ns, kind, key, write, .. })| {
            if let Write::Merge(record) = write {
                write_back.put(slot, BorrowedName::new(&ns, kind, key.as_bytes()), &record, log, &self.shared.memory);
            }
            let ended = ended.take_if(|_| at == last).map_or_else(CommitListener::nobody, |ended| CommitListener::of(ended()));
            ValueNews { slot, ns, key, ended }
        });
        let news: Vec<ValueNews> = news.collect();
        write_back.tell(news, facts);
        Ok(())
    }

    /// Removes each record that has exactly that version still (E7: a tombstone that every replica has). Tells how many were removed. Synced
    /// with the next commit that is.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn forget(&self, records: Vec<(Slot, Namespace, Kind, Key, Version)>) -> Result<u64, WriteError> {
        let records: Vec<ForgottenRecord> = records;
        self.ask(|reply| CommitJob::Forget { records, reply }).await
    }

    /// Removes all records of a slot that is not this daemon's any more, some with each commit. Tells how many were removed.
    ///
    /// # Errors
    /// [`WriteError`]; some records may have been removed.
    pub async fn drop_slot(&self, slot: Slot) -> Result<u64, WriteError> {
        let mut dropped = 0;
        loop {
            let count = self.ask(|reply| CommitJob::DropOfSlot { slot, reply }).await?;
            dropped += count;
            if count < TIDY_ROWS_MAX as u64 {
                return Ok(dropped);
            }
        }
    }

    /// Syncs everything that was answered before.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn sync(&self) -> Result<(), WriteError> {
        self.ask(|reply| CommitJob::Sync { reply }).await
    }

    /// Syncs, closes the disk and ends the committer; returns when the medium can be opened again. Writes and reads of other clones fail from then on.
    pub async fn close(self) {
        let (reply, closed) = oneshot::channel();
        if self.queue.send(CommitJob::Close { reply }).await.is_ok() {
            // An error says that the committer is gone, which is what was wanted.
            let _ = closed.await;
        }
    }

    async fn ask<T>(&self, job: impl FnOnce(oneshot::Sender<Result<T, WriteError>>) -> CommitJob) -> Result<T, WriteError> {
        let (reply, answer) = oneshot::channel();
        match self.queue.try_send(job(reply)) {
            Ok(()) => answer.await.unwrap_or(Err(WriteError::Closed)),
            Err(mpsc::error::TrySendError::Full(_)) => Err(self.busy()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(WriteError::Closed),
        }
    }

    fn busy(&self) -> WriteError {
        self.shared.meters.refused_busy.increment(1);
        WriteError::Busy
    }

    /// The record of a key, tombstones and expired values included; `None` when there is none. Never waits for a write: the memory tier, then the durable
    /// tier's pages (1 to 2 us when they are cached), then the disk.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn get(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError> {
        let name = BorrowedName::new(ns, kind, key);
        let (memory, write_back) = (&self.shared.memory, &self.shared.write_back);
        let missed = match memory.look(name) {
            Ok(record) => {
                self.shared.meters.hits.increment(1);
                return Ok(record);
            }
            Err(missed) => missed,
        };
        let ticket = memory.ticket(name);
        if let Some(record) = write_back.find(slot, name, &missed, memory) {
            self.shared.meters.hits.increment(1);
            return Ok(Some(record));
        }
        self.shared.meters.misses.increment(1);
        let (record, is_durable) = self.get_settled(slot, ns, kind, key)?;
        if is_durable {
            memory.fill(ticket, name, record.as_ref());
        }
        Ok(record)
    }

    /// What the writes in a key's record depend on (E9), without a look at what it holds: that of a large set takes milliseconds.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn causes(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Arc<Causes>>, ReadError> {
        let mut row = Vec::with_capacity(3 + ns.as_str().len() + key.len());
        record_row(slot, ns, kind, key, &mut row);
        self.shared.read(|layers| {
            let found = layers.get(RowTable::Records, &row).map_err(|error| self.disk_error(&error))?;
            let causes = found.map(|found| StoredRecord::unseal(&row, found.value()).map(|stored| stored.causes)).transpose();
            causes.map(Option::flatten).map_err(|_| self.corrupt_record(ns, kind, key))
        })
    }

    /// What the tables have of a key, unless memory alone has something later; and whether that is so.
    fn get_settled(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<(Option<Record>, bool), ReadError> {
        let mut row = Vec::with_capacity(3 + ns.as_str().len() + key.len());
        record_row(slot, ns, kind, key, &mut row);
        self.shared.read(|layers| {
            // Both while no commit can become visible: what goes from one to the other is found in one of them.
            let unwritten = self.shared.write_back.get(slot, BorrowedName::new(ns, kind, key));
            let found = layers.get(RowTable::Records, &row).map_err(|error| self.disk_error(&error))?;
            let durable = found.map(|found| StoredRecord::unseal(&row, found.value()).and_then(|stored| stored.to_record())).transpose();
            let durable = durable.map_err(|_| self.corrupt_record(ns, kind, key))?;
            let unwritten = unwritten.filter(|record| durable.as_ref().is_none_or(|durable| durable.version <= record.version));
            let is_durable = unwritten.is_none();
            Ok((unwritten.or(durable), is_durable))
        })
    }

    /// The answer kept under a request's key, unless it has expired.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn answer(&self, key: &RequestKey) -> Result<Option<Bytes>, ReadError> {
        Ok(self.kept_answer(key)?.map(|(answer, _)| answer))
    }

    /// The answer kept under a request's key and until when it is kept, unless it has expired: what other daemons are to learn of the request.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn kept_answer(&self, key: &RequestKey) -> Result<Option<(Bytes, WallMicros)>, ReadError> {
        self.shared.read(|layers| {
            let Some(row) = layers.get(RowTable::Answers, key.as_bytes()).map_err(|error| self.disk_error(&error))? else {
                return Ok(None);
            };
            let kept: StoredAnswer<'_> = unseal(key.as_bytes(), row.value()).map_err(|_| self.corrupt_value("a kept answer"))?;
            Ok(((self.shared.wall)() < kept.until).then(|| (Bytes::copy_from_slice(kept.answer), kept.until)))
        })
    }

    /// A fact, as it was last committed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn fact(&self, key: &FactKey) -> Result<Option<Bytes>, ReadError> {
        self.shared.read(|layers| {
            let Some(row) = layers.get(RowTable::Facts, key.as_str().as_bytes()).map_err(|error| self.disk_error(&error))? else {
                return Ok(None);
            };
            let fact: StoredFact<'_> =
                unseal(key.as_str().as_bytes(), row.value()).map_err(|_| self.corrupt_value(&format!("fact {}", key.as_str())))?;
            Ok(Some(Bytes::copy_from_slice(fact.value)))
        })
    }

    /// Whether later commits may log a large set, map or register as a patch, which the first release cannot replay. They may at first.
    pub fn allow_patches(&self, is_allowed: bool) {
        self.shared.may_patch.store(is_allowed, Ordering::Relaxed);
    }

    /// Lets operations up to `through` go from the log, because every replica has them. Lazy: rides on later commits. It only grows.
    pub fn trim_log(&self, through: Sequence) {
        self.shared.trim_through.fetch_max(through.0, Ordering::AcqRel);
    }

    /// Has `observer` told of every change from now on. Costs nothing until then. Tells whether it was set: there can be one in a store's life.
    pub fn observe(&self, observer: Observer) -> bool {
        self.shared.observer.set(observer).is_ok()
    }

    /// Bytes of the operation log, as [`Stats::log_bytes`].
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.log_bytes.load(Ordering::Relaxed)
    }

    /// How full the store is.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// What a slot holds.
    #[must_use]
    pub fn slot_totals(&self, slot: Slot) -> SlotTotals {
        self.shared.slot_totals(slot)
    }

    pub(crate) fn corrupt_record(&self, ns: &Namespace, kind: Kind, key: &[u8]) -> ReadError {
        self.shared.meters.corrupt.add(1);
        tracing::error!(%ns, %kind, key = %key.escape_ascii(), "a record fails its checksum");
        Key::new(Bytes::copy_from_slice(key))
            .map_or_else(|_| ReadError::CorruptValue(format!("{ns}/")), |key| ReadError::Corrupt { ns: ns.clone(), kind, key })
    }

    fn corrupt_value(&self, what: &str) -> ReadError {
        self.shared.meters.corrupt.add(1);
        tracing::error!(what, "a stored value fails its checksum");
        ReadError::CorruptValue(what.to_owned())
    }

    /// The engine refuses everything after an error of the disk, so the committer is asked to open it again.
    pub(crate) fn disk_error(&self, error: &redb::Error) -> ReadError {
        if matches!(error, redb::Error::DatabaseClosed) {
            return ReadError::Closed;
        }
        if !self.shared.reopen_wanted.swap(true, Ordering::AcqRel) && self.queue.try_send(CommitJob::Reopen).is_err() {
            self.shared.reopen_wanted.store(false, Ordering::Release);
        }
        ReadError::Disk(error.to_string())
    }
}

fn start_thread(committer: EventualCommitter) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    thread::Builder::new().name("store".to_owned()).spawn(move || runtime.block_on(committer.run()))?;
    Ok(())
}
