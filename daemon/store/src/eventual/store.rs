//! The public handle to the eventual store.

use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Causes, DigestKey, Record, Sequence};
use tokio::sync::{mpsc, oneshot};

use super::cache::{CacheKeeper, CachedRecord};
use super::committer::EventualCommitter;
use super::engine::{EventualEngine, EventualSegment};
use super::job::{CommitJob, CommitListener, ForgottenRecord, QueuePermit};
use super::layers::RowView;
use super::lookup::{Access, StoredKey};
use super::memory::BorrowedName;
use super::parts::Checked;
use super::shared::EventualShared;
use super::stats::{SlotTotals, Stats};
use super::tables::RowTable;
use super::work::CommitterState;
use super::write_set::{Committed, FactKey, RequestKey, WriteSet};
use crate::codec::{StoredFact, StoredRecord, StoredResponse, record_row, unseal};
use crate::{Driver, Medium, Observer, OnEnded, OpenError, ReadError, StoreOptions, WriteError};

/// One daemon's store for eventual keys. Clones share it. It closes when the last clone is dropped, or on [`Store::close`].
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<EventualShared>,
    queue: mpsc::Sender<CommitJob>,
    queue_bytes_max: u64,
    memory_bytes_max: u64,
    pub(crate) durable_bytes_max: u64,
    pub(crate) digest_key: Option<DigestKey>,
}

impl Store {
    /// Opens or creates the store on `medium`, and starts the committer. With [`Driver::Task`], the committer runs on the current tokio
    /// runtime.
    ///
    /// # Errors
    /// [`OpenError`]. No committer is started in that case.
    ///
    /// # Panics
    /// With [`Driver::Task`] outside a tokio runtime.
    pub fn open(medium: Medium, options: StoreOptions) -> Result<Self, OpenError> {
        options.check()?;
        let name = medium.to_string();
        let refused = |detail: String| OpenError::Disk { medium: name.clone(), detail };
        let (engine, mut wal) = EventualEngine::open(medium.clone(), &options)?;
        let (layers, interrupted) = engine.replay(&mut wal, options.seed)?;
        let state = CommitterState::read(&layers)
            .map_err(|error| refused(error.to_string()))?
            .map_err(|_| medium.corrupt("the stored totals fail their checksum"))?;
        let memory_bytes_max = options.tier_bytes_max();
        let shared = Arc::new(EventualShared::new(medium, layers, Arc::clone(engine.waits()), &options));
        // Cache files leave this much of the volume to data that cannot be evicted.
        let margin_bytes = 2 * engine.reserve().base_bytes();
        let keeper = CacheKeeper::open(Arc::clone(&shared.cache), &shared.medium, margin_bytes, &shared.layers(), &options)?;
        shared.publish(&state.ledger, engine.health().syncs(), Slot::all().map(|slot| (slot, state.slots.totals(slot))));
        let (queue, jobs) = mpsc::channel(options.queue_max);
        let (driver, queue_bytes_max, digest_key) = (options.driver, options.queue_bytes_max, options.digest_key);
        let durable_bytes_max = options.durable_bytes_max();
        let committer = EventualCommitter::new(engine, wal, state, keeper, Arc::clone(&shared), options, jobs);
        match driver {
            Driver::Thread => start_thread(committer, interrupted).map_err(|error| refused(error.to_string()))?,
            Driver::Task { .. } => drop(tokio::spawn(committer.run(interrupted))),
        }
        Ok(Self { shared, queue, queue_bytes_max, memory_bytes_max, durable_bytes_max, digest_key })
    }

    /// Writes a set as part of the next group commit. Returns when it is durable or, with [`crate::Durability::Relaxed`], when it is
    /// readable. The set may be applied even if the future is dropped.
    ///
    /// # Errors
    /// [`WriteError`]. `Full` and `Busy` guarantee that nothing was applied.
    pub async fn commit(&self, set: WriteSet) -> Result<Committed, WriteError> {
        self.commit_then(set, Box::new(|_| ())).await
    }

    /// Like [`Store::commit`], but calls `ended` with the result before returning, even if the future is dropped. `ended` runs on the
    /// committer's thread, so it must not block.
    ///
    /// # Errors
    /// [`WriteError`], as [`Store::commit`].
    pub async fn commit_then(&self, set: WriteSet, ended: OnEnded) -> Result<Committed, WriteError> {
        let mut ended = CommitListener::of(ended);
        let Some(permit) = QueuePermit::take(&self.shared, set.bytes(), self.queue_bytes_max) else {
            let busy = Err(self.busy());
            ended.notify(&busy);
            return busy;
        };
        self.submit(|reply| CommitJob::Write { set, _permit: permit, ended, reply }).await
    }

    /// Removes each record that still has exactly the given version, and returns the number removed. This collects tombstones that every
    /// replica has (E7). The removal becomes durable with the next synced commit.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn forget(&self, records: Vec<(Slot, Namespace, Kind, Key, Version)>) -> Result<u64, WriteError> {
        let records: Vec<ForgottenRecord> = records;
        self.submit(|reply| CommitJob::Forget { records, reply }).await
    }

    /// Removes all records of a slot that has moved away from this daemon, over several commits. Returns the number removed.
    ///
    /// # Errors
    /// [`WriteError`]; some records may have been removed.
    pub async fn drop_slot(&self, slot: Slot) -> Result<u64, WriteError> {
        let mut dropped = 0;
        loop {
            let count = self.submit(|reply| CommitJob::DropOfSlot { slot, reply }).await?;
            dropped += count;
            if count == 0 {
                return Ok(dropped);
            }
        }
    }

    /// Syncs every write that has been acknowledged.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn sync(&self) -> Result<(), WriteError> {
        self.submit(|reply| CommitJob::Sync { reply }).await
    }

    /// Syncs, closes the file and stops the committer. Returns when the medium can be reopened. Reads and writes through other clones then
    /// fail.
    pub async fn close(self) {
        let (reply, closed) = oneshot::channel();
        if self.queue.send(CommitJob::Close { reply }).await.is_ok() {
            // An error means that the committer has already exited.
            let _ = closed.await;
        }
    }

    pub(crate) async fn submit<T>(&self, job: impl FnOnce(oneshot::Sender<Result<T, WriteError>>) -> CommitJob) -> Result<T, WriteError> {
        let (reply, response) = oneshot::channel();
        match self.queue.try_send(job(reply)) {
            Ok(()) => response.await.unwrap_or(Err(WriteError::Closed)),
            Err(mpsc::error::TrySendError::Full(_)) => Err(self.busy()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(WriteError::Closed),
        }
    }

    fn busy(&self) -> WriteError {
        self.shared.meters.refused_busy.increment(1);
        WriteError::Busy
    }

    /// Returns a key's record, including a tombstone or an expired value, or `None` if there is none. It never waits for a write. It tries
    /// the memory tier, then the cache of evictable keys, then the tables. It may wait for the disk.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn get(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError> {
        self.read(StoredKey { slot, ns, kind, key }, Access::Use)
    }

    /// Call this after missing the key in the cache. A record is spilled before its entry is removed.
    pub(crate) fn spilled(&self, slot: Slot, name: BorrowedName<'_>) -> Result<Option<Record>, ReadError> {
        if self.shared.cache.spill.spilled_through().is_none() {
            return Ok(None);
        }
        self.shared.read(|layers| self.shared.cache.find_spilled(layers.view(None), slot, name).map_err(|error| self.disk_error(&error)))
    }

    /// Returns the causal dependencies of a key's record (E9) without decoding its state, which takes milliseconds for a large set.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn causes(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Arc<Causes>>, ReadError> {
        let in_cache = || self.shared.cache.peek(slot, BorrowedName::new(ns, kind, key)).map(CachedRecord::into_causes);
        Ok(self.find(slot, (ns, kind, key), in_cache, |_, stored| Ok(Ok(stored.causes.clone())))?.flatten())
    }

    /// Looks for a key in the cache and in the tables. A key that moves enters one before it leaves the other, so after missing it in
    /// both, the cache is checked again.
    pub(crate) fn find<T>(
        &self,
        slot: Slot,
        name: (&Namespace, Kind, &[u8]),
        in_cache: impl Fn() -> Option<T>,
        of_row: impl Fn(RowView<'_>, &StoredRecord<'_>) -> Checked<T>,
    ) -> Result<Option<T>, ReadError> {
        match in_cache() {
            Some(found) => Ok(Some(found)),
            None => Ok(self.find_in_tables(slot, name, of_row)?.or_else(in_cache)),
        }
    }

    pub(crate) fn find_in_tables<T>(
        &self,
        slot: Slot,
        (ns, kind, key): (&Namespace, Kind, &[u8]),
        of_row: impl Fn(RowView<'_>, &StoredRecord<'_>) -> Checked<T>,
    ) -> Result<Option<T>, ReadError> {
        let mut row = Vec::with_capacity(3 + ns.as_str().len() + key.len());
        record_row(slot, ns, kind, key, &mut row);
        self.shared.read(|layers| {
            let found = layers.get(RowTable::Records, &row).map_err(|error| self.disk_error(&error))?;
            let Some(found) = found else { return Ok(None) };
            let stored = StoredRecord::unseal(&row, found.value()).map_err(|_| self.corrupt_record(ns, kind, key))?;
            let result = of_row(layers.view(None), &stored).map_err(|error| self.disk_error(&error))?;
            result.map(Some).map_err(|_| self.corrupt_record(ns, kind, key))
        })
    }

    /// Returns the response stored for a request key, unless it has expired.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn answer(&self, key: &RequestKey) -> Result<Option<Bytes>, ReadError> {
        Ok(self.kept_answer(key)?.map(|(response, _)| response))
    }

    /// Returns the response stored for a request key and its expiry time, unless it has expired. This is what other daemons are sent about
    /// the request.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn kept_answer(&self, key: &RequestKey) -> Result<Option<(Bytes, WallMicros)>, ReadError> {
        self.shared.read(|layers| {
            let Some(row) = layers.get(RowTable::Answers, key.as_bytes()).map_err(|error| self.disk_error(&error))? else {
                return Ok(None);
            };
            let kept: StoredResponse<'_> =
                unseal(key.as_bytes(), row.value()).map_err(|_| self.corrupt_value("the response to an idempotent request"))?;
            Ok(((self.shared.wall)() < kept.until).then(|| (Bytes::copy_from_slice(kept.answer), kept.until)))
        })
    }

    /// Returns a fact's last committed value.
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

    pub(crate) fn scan_facts(&self, prefix: &str) -> Result<Vec<Bytes>, ReadError> {
        self.shared.read(|layers| {
            let mut values = Vec::new();
            let rows = layers.range(RowTable::Facts, (Included(prefix.as_bytes()), Unbounded)).map_err(|error| self.disk_error(&error))?;
            for row in rows {
                let (name, sealed) = row.map_err(|error| self.disk_error(&error))?;
                if !name.value().starts_with(prefix.as_bytes()) {
                    break;
                }
                let fact: StoredFact<'_> = unseal(name.value(), sealed.value())
                    .map_err(|_| self.corrupt_value(&format!("fact {}", name.value().escape_ascii())))?;
                values.push(Bytes::copy_from_slice(fact.value));
            }
            Ok(values)
        })
    }

    /// Has no effect.
    #[deprecated(since = "0.5.0", note = "large records are stored by element, and the write-ahead log gets no patches")]
    pub fn allow_patches(&self, _is_allowed: bool) {}

    /// Allows the operation log to be trimmed up to `through`, because every replica has those entries. Later commits do the trimming. The
    /// bound never decreases.
    pub fn trim_log(&self, through: Sequence) {
        self.shared.trim_through.fetch_max(through.0, Ordering::AcqRel);
    }

    /// Registers `observer` for all later changes. Returns false if the store already has one. A store without an observer pays nothing for
    /// this.
    pub fn observe(&self, observer: Observer) -> bool {
        self.shared.observer.set(observer).is_ok()
    }

    /// Bytes of the operation log, as [`Stats::log_bytes`].
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.log_bytes.load(Ordering::Relaxed)
    }

    /// The budget for [`Stats::memory_bytes`].
    #[must_use]
    pub const fn memory_bytes_max(&self) -> u64 {
        self.memory_bytes_max
    }

    /// Returns the store's usage statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// Returns a slot's key count and size.
    #[must_use]
    pub fn slot_totals(&self, slot: Slot) -> SlotTotals {
        self.shared.slot_totals(slot)
    }

    pub(crate) fn corrupt_record(&self, ns: &Namespace, kind: Kind, key: &[u8]) -> ReadError {
        self.shared.meters.corrupt.add(1);
        tracing::error!(%ns, %kind, key = %key.escape_ascii(), "a record fails its checksum");
        Key::long(key).map_or_else(|_| ReadError::CorruptValue(format!("{ns}/")), |key| ReadError::Corrupt { ns: ns.clone(), kind, key })
    }

    fn corrupt_value(&self, what: &str) -> ReadError {
        self.shared.meters.corrupt.add(1);
        tracing::error!(what, "a stored value fails its checksum");
        ReadError::CorruptValue(what.to_owned())
    }

    /// Converts a read error and asks the committer to reopen the tables, because redb rejects every operation after an I/O error.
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

fn start_thread(committer: EventualCommitter, interrupted: Option<EventualSegment>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    thread::Builder::new().name("store".to_owned()).spawn(move || runtime.block_on(committer.run(interrupted)))?;
    Ok(())
}
