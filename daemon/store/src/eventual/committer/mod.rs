//! The eventual store's committer: a single writer that drains the queue and group commits each batch.
//!
//! ```text
//!   queue ──batch──> a layer of changed rows ──> frame ──write, sync──> the layer becomes visible ──> responses
//!                          └─ no job needs a sync: visible and acknowledged at once, and written with the next frame
//!   the segment is full or old ──> the WAL rotates to its other half, and a thread checkpoints the segment
//! ```

mod close;
mod disk_space;

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::WallMicros;
use isochrone_replica::Sequence;
use tokio::select;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::cache::{CacheKeeper, ClaimedWrite, Evictions, PendingFacts, StagedChanges};
use super::digests::DigestCounting;
use super::engine::{EventualCheckpointer, EventualEngine, EventualSegment};
use super::frames;
use super::job::{AppliedJob, CommitJob, JobResponse};
use super::layers::RowLayer;
use super::memory::BorrowedName;
use super::shared::EventualShared;
use super::tables::{EventualSums, RowTable, write_sums};
use super::work::{AllowedFormats, CommitChanges, CommitWork, CommitterState, RecordToSpill};
use super::write_set::{Changed, Committed, Outcome};
use crate::disk::{DiskHealth, is_full};
use crate::log::checkpoint::{CheckpointRunner, StorageFailure};
use crate::log::reserve::DiskReserve;
use crate::log::wal::{self, WriteAheadLog, new_frame};
use crate::{Driver, StoreOptions, WriteError};

/// Relaxed writes are synced once they reach this size, even before `sync_interval`.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;

/// The longest backpressure delay per batch while a checkpoint lags. The delay grows as the segment fills, so every writer slows a little
/// instead of all stalling until the checkpoint ends.
const BACKPRESSURE_DELAY_MAX: Duration = Duration::from_millis(100);

/// How long after the first direct write a commit starts. Values written in the meantime share that commit.
const REGISTER_DELAY: Duration = Duration::from_millis(1);
/// The same after a commit of [`BUSY_WRITES`]. Each commit wakes threads here and at every replica. Larger ones may have left a backlog.
const BUSY_REGISTER_DELAY: Duration = Duration::from_millis(5);
const BUSY_WRITES: Range<usize> = 8..512;

/// The work of one group commit.
#[derive(Default)]
struct CommitBatch {
    jobs: Vec<CommitJob>,
    /// The direct writes that this commit registers.
    claimed: Vec<ClaimedWrite>,
    facts: PendingFacts,
    to_spill: Vec<RecordToSpill>,
}

/// What a commit reads once, so that it has the same effect if it is applied again.
#[derive(Debug, Clone, Copy)]
struct CommitInputs {
    trim_through: Sequence,
    now: WallMicros,
    formats: AllowedFormats,
    should_migrate: bool,
    /// How much new durable data the disk has space for.
    disk_bytes: u64,
}

/// A batch that has been applied but is not visible yet.
struct AppliedBatch {
    results: Vec<AppliedJob>,
    /// The highest position in the operation log that a direct write got.
    last_registered: Option<Sequence>,
    changes: CommitChanges,
    /// Whether cleanup work remains.
    needs_cleanup: bool,
}

/// Where a batch has been persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchPersistence {
    /// It is buffered for the next frame.
    Unsynced,
    /// It is in the WAL.
    Logged,
    /// It is in the tables, and visible.
    Checkpointed,
}

/// Why the committer woke.
enum WakeReason {
    Job(CommitJob),
    /// A sync, a flush or cleanup is due.
    Due,
    /// Background work was done, and there is nothing to commit.
    BackgroundWork,
    /// Every handle to the store was dropped.
    StoreDropped,
}

pub(crate) struct EventualCommitter {
    shared: Arc<EventualShared>,
    options: StoreOptions,
    queue: mpsc::Receiver<CommitJob>,
    wal: WriteAheadLog,
    /// The next frame. It holds the writes that are visible but not yet synced.
    frame: Vec<u8>,
    checkpoints: CheckpointRunner<EventualCheckpointer>,
    tables_health: Arc<DiskHealth>,
    reserve: Arc<DiskReserve>,
    /// Whether the last durable write was rejected for lack of disk space.
    is_disk_full: bool,
    log_syncs: u64,
    state: CommitterState,
    keeper: CacheKeeper,
    counting: DigestCounting,
    /// The time of the oldest unsynced commit.
    unsynced_since: Option<Instant>,
    /// The time of the first row in the current segment.
    segment_started: Option<Instant>,
    /// Even the reserve was used up, and no write is tried again before this time.
    full_until: Option<Instant>,
    failed: Option<String>,
    needs_cleanup: bool,
    /// When to register the pending direct writes.
    register_at: Option<Instant>,
    register_delay: Duration,
    is_closing: bool,
}

impl EventualCommitter {
    pub(crate) fn new(
        engine: EventualEngine,
        wal: WriteAheadLog,
        state: CommitterState,
        keeper: CacheKeeper,
        shared: Arc<EventualShared>,
        options: StoreOptions,
        queue: mpsc::Receiver<CommitJob>,
    ) -> Self {
        let tables_health = Arc::clone(engine.health());
        let reserve = Arc::clone(engine.reserve());
        let segment_started = (!shared.layers().fresh.is_empty()).then(Instant::now);
        let checkpointer = EventualCheckpointer { engine, shared: Arc::clone(&shared), options: options.clone() };
        Self {
            shared,
            queue,
            wal,
            frame: new_frame(),
            checkpoints: CheckpointRunner::new(checkpointer, false),
            tables_health,
            reserve,
            is_disk_full: false,
            log_syncs: 0,
            state,
            keeper,
            counting: DigestCounting::new(options.digest_key),
            options,
            unsynced_since: None,
            segment_started,
            full_until: None,
            failed: None,
            needs_cleanup: false,
            register_at: None,
            register_delay: REGISTER_DELAY,
            is_closing: false,
        }
    }

    /// Runs until the store is closed or its last handle is dropped. `interrupted` is the checkpoint that the last run left unfinished.
    pub(crate) async fn run(mut self, interrupted: Option<EventualSegment>) {
        self.reserve.cover(self.debt(), 0);
        if let Some(Err(detail)) = interrupted.map(|segment| self.checkpoints.begin(segment)) {
            self.fail(&detail);
        }
        self.update_meters();
        while let Some(mut jobs) = self.next().await {
            let close = take_close(&mut jobs);
            if close.is_none() || !jobs.is_empty() {
                self.commit(jobs, false).await;
                self.counting.count_page(&self.shared);
                self.apply_backpressure().await;
            }
            if let Some(reply) = close {
                self.close().await;
                let _ = reply.send(());
                return;
            }
        }
        self.close().await;
    }

    /// Waits for a job and batches it with the other queued jobs, up to the batch limits. Returns an empty batch if a sync or cleanup is
    /// due, and `None` once the store's last handle is dropped.
    async fn next(&mut self) -> Option<Vec<CommitJob>> {
        loop {
            let woken = match self.count_while_idle().await {
                Some(job) => WakeReason::Job(job),
                None => self.wait().await,
            };
            match woken {
                WakeReason::Job(job) => return Some(self.drain(job)),
                WakeReason::Due => return Some(Vec::new()),
                WakeReason::BackgroundWork => {}
                WakeReason::StoreDropped => return None,
            }
        }
    }

    async fn wait(&mut self) -> WakeReason {
        if self.needs_cleanup {
            return match self.queue.try_recv() {
                Ok(job) => WakeReason::Job(job),
                Err(mpsc::error::TryRecvError::Empty) => WakeReason::Due,
                Err(mpsc::error::TryRecvError::Disconnected) => WakeReason::StoreDropped,
            };
        }
        // While the disk is full, postpone everything until the retry time.
        let full_until = self.full_until;
        let due = |at: Instant| at.max(full_until.unwrap_or(at));
        let sync_at = self.unsynced_since.map(|since| due(since + self.options.sync_interval));
        let register_at = self.register_at.map(due);
        let flush_at = self.keeper.flush_at().map(due);
        let settle_at =
            self.segment_started.filter(|_| !self.checkpoints.is_in_progress()).map(|since| since + self.options.settle_interval);
        let has_failed = self.failed.is_some();
        let woken = select! {
            biased;
            job = self.queue.recv() => return job.map_or(WakeReason::StoreDropped, WakeReason::Job),
            progress = self.checkpoints.progress(), if !has_failed => progress,
            () = until(sync_at), if !has_failed => return WakeReason::Due,
            () = until(register_at), if !has_failed => return WakeReason::Due,
            () = until(flush_at), if !has_failed => return WakeReason::Due,
            () = self.shared.cache.pending.wait_for_pending(), if register_at.is_none() && !has_failed => {
                self.register_at = Some(Instant::now() + self.register_delay);
                return WakeReason::BackgroundWork;
            }
            () = until(settle_at), if !has_failed => Ok(()),
        };
        let rotated = woken.and_then(|()| if self.is_checkpoint_due() { self.rotate(None) } else { Ok(()) });
        match rotated {
            Ok(()) => self.simulate_sync_latency().await,
            Err(detail) => self.fail(&detail),
        }
        WakeReason::BackgroundWork
    }

    /// Builds the digests (E6) until a job arrives, all rows are counted, or other work is due.
    async fn count_while_idle(&mut self) -> Option<CommitJob> {
        while self.counting.is_running() && !self.needs_cleanup && !self.is_sync_due() && self.shared.cache.pending.is_empty() {
            match self.queue.try_recv() {
                Ok(job) => return Some(job),
                Err(mpsc::error::TryRecvError::Disconnected) => return None,
                Err(mpsc::error::TryRecvError::Empty) => self.counting.count_page(&self.shared),
            }
            yield_now().await;
        }
        None
    }

    /// Collects a batch. A close ends the batch, and jobs queued after it find the queue closed.
    fn drain(&mut self, first: CommitJob) -> Vec<CommitJob> {
        let mut bytes = first.bytes();
        let mut closes = first.is_close();
        let mut jobs = Vec::with_capacity(self.options.batch_max.min(1 + self.queue.len()));
        jobs.push(first);
        while !closes && jobs.len() < self.options.batch_max && bytes < self.options.batch_bytes_max {
            let Ok(job) = self.queue.try_recv() else { break };
            bytes += job.bytes();
            closes = job.is_close();
            jobs.push(job);
        }
        jobs
    }

    /// Commits a batch together with the pending direct writes, maintains the cache, and sends the responses.
    async fn commit(&mut self, jobs: Vec<CommitJob>, sync: bool) {
        if let Some(error) = self.refusal() {
            jobs.into_iter().for_each(|job| job.refuse(error.clone()));
            return;
        }
        self.register_at = None;
        let (mut claimed, mut facts) = self.keeper.claim_pending(self.allowed_formats());
        self.register_delay = if BUSY_WRITES.contains(&claimed.len()) { BUSY_REGISTER_DELAY } else { REGISTER_DELAY };
        if let Some(registrar) = self.shared.registrar.get().filter(|_| !claimed.is_empty()) {
            facts.extend(registrar.facts());
            if !registrar.needs_log() {
                claimed.iter_mut().filter_map(|claimed| claimed.value.as_mut()).for_each(|value| value.is_unlogged = false);
            }
        }
        let batch = CommitBatch { jobs, claimed, facts, to_spill: self.keeper.take_records_to_spill() };
        match self.try_commit(&batch, sync).await {
            Ok((results, last_registered)) => {
                self.notify_direct_writers(batch.claimed, last_registered);
                self.maintain_cache().await;
                batch.jobs.into_iter().zip(results).filter_map(|(job, applied)| job.into_response(applied)).for_each(JobResponse::send);
            }
            Err(failure) => self.fail_batch(batch, failure),
        }
    }

    fn notify_direct_writers(&self, claimed: Vec<ClaimedWrite>, last: Option<Sequence>) {
        if let Some(registrar) = self.shared.registrar.get().filter(|_| !claimed.is_empty()) {
            registrar.registered(last, &mut claimed.iter().filter_map(|claimed| claimed.pending.issued));
        }
        // The first listener gets the highest new sequence number, so that the end of the log is known before any write counts as logged.
        let mut committed: Result<Committed, WriteError> =
            Ok(Committed { outcomes: last.map(Outcome::logged).into_iter().collect(), earlier: None });
        for ClaimedWrite { mut pending, .. } in claimed {
            if pending.ended.notify(&committed) {
                committed = Ok(Committed::default());
            }
        }
    }

    async fn maintain_cache(&mut self) {
        let skew_micros = self.shared.expiry_observer.get().map_or(0, |(skew_ms, _)| skew_ms.saturating_mul(1000));
        let has_work = self.keeper.maintain(WallMicros((self.shared.wall)().0.saturating_sub(skew_micros))).await;
        self.report_evictions();
        if self.keeper.needs_frame() {
            self.unsynced_since.get_or_insert_with(Instant::now);
        }
        self.needs_cleanup |= has_work || self.should_migrate();
        self.update_meters();
    }

    fn report_evictions(&mut self) {
        let Evictions { expired, others, without_bytes } = self.keeper.take_evictions();
        self.notify_observer(&expired);
        self.notify_observer(&others);
        if let Some(host) = self.shared.cache.host.get() {
            host.evicted_silently(&others);
            host.dropped_bytes(&without_bytes);
        }
        if self.keeper.has_unlogged_evictions() {
            self.register_at.get_or_insert_with(|| Instant::now() + self.register_delay);
        }
        if !expired.is_empty()
            && let Some((_, observer)) = self.shared.expiry_observer.get()
        {
            observer(&expired);
        }
    }

    fn notify_observer(&self, changed: &[Changed]) {
        if !changed.is_empty()
            && let Some(observer) = self.shared.observer.get()
        {
            observer(changed);
        }
    }

    /// Whether the next commit moves evictable rows to the cache. It waits for checkpoints, so that it does not slow down writers. Rows
    /// for which the cache's index has no memory stay in the tables.
    fn should_migrate(&self) -> bool {
        let EventualShared { cache, may_cache, wants_migration, .. } = &*self.shared;
        self.state.has_rows_to_migrate()
            && may_cache.load(Ordering::Acquire)
            && (wants_migration.load(Ordering::Acquire) || cache.is_in_use())
            && cache.usage().resident_bytes() < cache.resident_bytes_max() / 2
            && !self.checkpoints.is_in_progress()
            && !self.is_closing
    }

    fn allowed_formats(&self) -> AllowedFormats {
        AllowedFormats {
            may_cache: self.shared.may_cache.load(Ordering::Acquire),
            may_split: self.shared.may_split.load(Ordering::Acquire),
            may_index: self.shared.may_index.load(Ordering::Acquire),
        }
    }

    async fn try_commit(&mut self, batch: &CommitBatch, sync: bool) -> Result<(Vec<AppliedJob>, Option<Sequence>), StorageFailure> {
        let jobs = &batch.jobs;
        self.checkpoints.poll().await.map_err(StorageFailure::Fatal)?;
        if self.shared.reopen_wanted.load(Ordering::Acquire) {
            self.reopen_tables().await?;
        }
        let started = Instant::now();
        let inputs = CommitInputs {
            disk_bytes: self.reserve_disk_space(jobs).await?,
            trim_through: Sequence(self.shared.trim_through.load(Ordering::Acquire)),
            now: (self.shared.wall)(),
            should_migrate: self.should_migrate(),
            formats: self.allowed_formats(),
        };
        let sync = sync || inputs.should_migrate || jobs.iter().any(CommitJob::wants_sync) || self.is_sync_due();
        for placed in jobs.iter().flat_map(CommitJob::entries).filter(|placed| !placed.evictable || !inputs.formats.may_cache) {
            self.shared.cache.namespaces.close(&placed.ns);
        }
        let done = match self.apply_batch(batch, inputs) {
            Ok(done) => done,
            Err(_) => {
                self.reopen_tables().await?;
                self.apply_batch(batch, inputs).map_err(|error| StorageFailure::Fatal(error.to_string()))?
            }
        };
        self.finish(done.changes, sync).await?;
        self.needs_cleanup = done.needs_cleanup;
        if inputs.should_migrate && !self.state.has_rows_to_migrate() {
            tracing::info!("moved the evictable keys from the tables to cache files");
            self.shared.cache.namespaces.forget_rows();
        }
        self.shared.meters.commit_seconds.record(started.elapsed());
        self.shared.meters.batch_size.record(u32::try_from(jobs.len()).unwrap_or(u32::MAX));
        Ok((done.results, done.last_registered))
    }

    /// Applies a batch on top of the current state. It changes nothing in the store: all effects are in the return value.
    fn apply_batch(&self, batch: &CommitBatch, inputs: CommitInputs) -> Result<AppliedBatch, redb::Error> {
        let layers = self.shared.layers();
        let mut work = CommitWork::on(&layers, &self.state, &self.counting, &self.options, &self.shared, inputs.formats);
        work.limit_disk_bytes(inputs.disk_bytes);
        work.set_facts(&batch.facts);
        let last_registered = batch.claimed.iter().filter_map(|claimed| work.register(&claimed.pending, claimed.value.as_ref()?)).max();
        let results = batch.jobs.iter().map(|job| job.apply(&mut work, &self.shared)).collect::<Result<_, _>>()?;
        let is_spilling = work.spill(&batch.to_spill, self.keeper.spilled_bytes_max())?;
        let needs_cleanup = work.clean_up(inputs.trim_through, inputs.now)? || is_spilling;
        if inputs.should_migrate {
            work.migrate()?;
        }
        Ok(AppliedBatch { results, last_registered, changes: work.finish(), needs_cleanup })
    }

    /// Reopens the tables after redb started to reject reads. A running checkpoint hits the same error, and reopens them itself.
    async fn reopen_tables(&mut self) -> Result<(), StorageFailure> {
        self.wal.suspend_throttling();
        while self.checkpoints.is_running() {
            self.checkpoints.progress().await.map_err(StorageFailure::Fatal)?;
        }
        let shared = Arc::clone(&self.shared);
        match self.checkpoints.idle() {
            Some(checkpointer) => checkpointer.engine.reopen(&shared),
            None => Ok(()),
        }
    }

    /// Returns the error with which writes are currently rejected, if any.
    fn refusal(&mut self) -> Option<WriteError> {
        if let Some(reason) = &self.failed {
            return Some(WriteError::Failed(reason.clone()));
        }
        let until = self.full_until?;
        if Instant::now() < until {
            self.shared.meters.refused_full.add(1);
            return Some(WriteError::Full("the disk is full; free some space".to_owned()));
        }
        self.full_until = None;
        self.shared.cache.set_open(!self.is_closing);
        None
    }

    fn is_sync_due(&self) -> bool {
        self.unsynced_since.is_some_and(|since| since.elapsed() >= self.options.sync_interval)
    }

    /// Persists a batch, makes it visible, and waits for the simulated sync latency.
    async fn finish(&mut self, changes: CommitChanges, sync: bool) -> Result<(), StorageFailure> {
        let CommitChanges { batch, ledger, fronts, slots, touched, registered, mut staged, spilled, differences, recount, decoded } =
            changes;
        let (persisted, batch) = self.persist(batch, &mut staged, (&ledger, &slots), &touched, sync).await?;
        self.report_evictions();
        let has_changed = !batch.is_empty();
        if has_changed {
            self.segment_started.get_or_insert_with(Instant::now);
        }
        self.shared.cache.spill_index.apply(&spilled);
        self.keeper.install(&staged, persisted != BatchPersistence::Unsynced, || {
            if has_changed {
                self.shared.make_visible(&touched, batch, |layers, batch| layers.fresh.absorb(batch));
            }
        });
        for (name, record) in decoded.iter().filter_map(|(row, record)| Some((BorrowedName::of_row(row)?, record))) {
            self.shared.memory.fill(self.shared.memory.ticket(name), name, Some(record));
        }
        self.notify_observer(&touched);
        self.notify_observer(&registered);
        self.counting.committed(&self.shared, &differences, recount.iter());
        (self.state.ledger, self.state.fronts) = (ledger, fronts);
        self.state.slots.adopt(&slots);
        self.shared.publish(&self.state.ledger, self.log_syncs + self.tables_health.syncs(), slots.into_iter());
        if persisted == BatchPersistence::Unsynced {
            if has_changed {
                self.unsynced_since.get_or_insert_with(Instant::now);
            } else if wal::is_empty(&self.frame) && !self.keeper.needs_frame() {
                // The entries that were waiting for a frame have been overwritten or removed.
                self.unsynced_since = None;
            }
        } else {
            self.unsynced_since = None;
            self.simulate_sync_latency().await;
        }
        if self.is_checkpoint_due() {
            self.rotate(None).map_err(StorageFailure::Fatal)?;
        }
        Ok(())
    }

    /// Slows writers to the checkpoint's speed once the next segment is half full.
    async fn apply_backpressure(&self) {
        // On a full disk writes are rejected, and should fail without delay.
        if !self.checkpoints.is_running() {
            return;
        }
        let percent_of = |used: u64, most: u64| u32::try_from(used.saturating_mul(100) / most.max(1)).unwrap_or(100).min(100);
        let fresh = percent_of(self.shared.layers().fresh.bytes(), 2 * self.options.fresh_bytes_max());
        let beyond_half = percent_of(self.wal.bytes(), self.wal.bytes_max()).max(fresh).saturating_sub(50);
        if beyond_half > 0 {
            sleep(BACKPRESSURE_DELAY_MAX * beyond_half * beyond_half / 2500).await;
        }
    }

    /// Adds a batch to the frame, and writes the frame if `sync` is set or it has grown too large. Returns the batch, which is empty if it
    /// went directly to the tables.
    async fn persist(
        &mut self,
        mut batch: RowLayer,
        staged: &mut StagedChanges,
        sums: EventualSums<'_>,
        touched: &[Changed],
        sync: bool,
    ) -> Result<(BatchPersistence, RowLayer), StorageFailure> {
        while self.shared.layers().fresh.bytes() > 2 * self.options.fresh_bytes_max() {
            self.free_wal_space().await?;
        }
        let cache_bytes_max = self.options.fresh_bytes_max().min(UNSYNCED_BYTES_MAX as u64);
        let frame_bytes = self.frame.len() + batch.bytes() as usize;
        // A write is acknowledged before its sync only if its frame has space.
        let sync = sync
            || frame_bytes >= UNSYNCED_BYTES_MAX
            || self.keeper.unsynced_bytes(staged) as u64 >= cache_bytes_max
            || !self.wal.make_space(frame_bytes);
        if sync {
            batch.absorb(self.keeper.prepare_frame(staged));
        }
        let before = self.frame.len();
        frames::append(&batch, &mut self.frame);
        if !batch.is_empty() {
            write_sums(sums, |name, sealed| frames::append_row(RowTable::Sums, name, Some(sealed), &mut self.frame));
        }
        if wal::is_empty(&self.frame) || !sync {
            return Ok((BatchPersistence::Unsynced, batch));
        }
        let persisted = if self.wal.fits_empty_segment(&self.frame) {
            self.log().await.map(|()| (BatchPersistence::Logged, batch))
        } else {
            write_sums(sums, |name, sealed| batch.insert(RowTable::Sums, name, sealed, false));
            self.checkpoint_directly(batch, touched).await.map(|()| (BatchPersistence::Checkpointed, RowLayer::default()))
        };
        if persisted.is_ok() {
            wal::empty(&mut self.frame);
        } else {
            self.frame.truncate(before);
        }
        persisted
    }

    /// Writes the frame and syncs it.
    async fn log(&mut self) -> Result<(), StorageFailure> {
        while !self.wal.make_space(self.frame.len()) {
            let needs_reserve = self.wal.bytes() == 0 || self.checkpoints.is_waiting_for_space();
            if needs_reserve && self.wal.fits(self.frame.len()) {
                break;
            }
            self.free_wal_space().await?;
        }
        self.log_syncs += 1;
        self.wal.report_memory(self.shared.layers().fresh.bytes(), 2 * self.options.fresh_bytes_max());
        self.wal.append(&mut self.frame).map_err(|error| {
            if is_full(&error) {
                StorageFailure::Full(error.to_string())
            } else {
                StorageFailure::Fatal(format!("cannot write and sync the write-ahead log: {error}"))
            }
        })
    }

    /// Checkpoints a batch that is too large for a WAL segment directly, together with everything before it.
    async fn checkpoint_directly(&mut self, batch: RowLayer, touched: &[Changed]) -> Result<(), StorageFailure> {
        while self.checkpoints.is_in_progress() {
            self.free_wal_space().await?;
        }
        self.rotate(Some((batch, touched.to_vec()))).map_err(StorageFailure::Fatal)?;
        while self.checkpoints.is_in_progress() {
            self.free_wal_space().await?;
        }
        Ok(())
    }

    /// Ends the segment, or waits for the previous segment's checkpoint.
    async fn free_wal_space(&mut self) -> Result<(), StorageFailure> {
        if self.checkpoints.is_waiting_for_space() {
            return Err(StorageFailure::Full("no disk space for a checkpoint".to_owned()));
        }
        self.wal.suspend_throttling();
        let made = if self.checkpoints.is_in_progress() { self.checkpoints.progress().await } else { self.rotate(None) };
        made.map_err(StorageFailure::Fatal)
    }

    /// Whether to start a checkpoint.
    fn is_checkpoint_due(&self) -> bool {
        let is_old = self.segment_started.is_some_and(|since| since.elapsed() >= self.options.settle_interval);
        let is_long =
            || self.wal.bytes() > self.wal.bytes_max() / 4 * 3 || self.shared.layers().fresh.bytes() >= self.options.fresh_bytes_max();
        !self.checkpoints.is_in_progress() && self.segment_started.is_some() && (is_old || is_long())
    }

    /// Ends the segment and starts its checkpoint.
    fn rotate(&mut self, large: Option<(RowLayer, Vec<Changed>)>) -> Result<(), String> {
        let cache_rows = self.keeper.prepare_checkpoint();
        self.segment_started = None;
        let mark = self.wal.rotate(self.options.seed);
        let slots = self.state.slots.take_changed();
        let checkpointing = {
            let mut layers = self.shared.layers_mut();
            layers.fresh.absorb(cache_rows);
            write_sums((&self.state.ledger, &slots), |name, sealed| layers.fresh.insert(RowTable::Sums, name, sealed, false));
            layers.begin_checkpoint()
        };
        self.checkpoints.begin(EventualSegment { checkpointing, mark, large })
    }

    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    fn update_meters(&self) {
        let meters = &self.shared.meters;
        meters.fresh_bytes.set(self.shared.layers().fresh.bytes() as f64);
        meters.cache_file_bytes.set(self.keeper.file_bytes() as f64);
        meters.cache_index_bytes.set(self.shared.cache.usage().index_bytes as f64);
        meters.cache_pinned_ratio.set(self.shared.cache.pinned_fullness());
        self.shared.update_meters();
    }

    async fn simulate_sync_latency(&self) {
        if let Driver::Task { sync_latency } = self.options.driver {
            let latency = sync_latency + self.shared.medium.extra_sync_latency();
            if !latency.is_zero() {
                sleep(latency).await;
            }
        }
    }

    /// Fails every job in the batch. Dirty values stay in memory.
    fn fail_batch(&mut self, batch: CommitBatch, failure: StorageFailure) {
        let CommitBatch { jobs, claimed, facts, to_spill } = batch;
        self.keeper.retry_spill(to_spill);
        let error = self.record_failure(failure);
        if matches!(error, WriteError::Full(_)) {
            self.shared.meters.refused_full.add(jobs.len() as u64);
            self.keeper.requeue_pending(claimed, facts);
            self.keeper.drop_outdated_files();
            self.report_evictions();
        }
        jobs.into_iter().for_each(|job| job.refuse(error.clone()));
    }

    /// Stops writes, for a while or for good. Returns the error for them.
    fn record_failure(&mut self, failure: StorageFailure) -> WriteError {
        match failure {
            StorageFailure::Full(detail) => {
                self.needs_cleanup = false;
                self.full_until = Some(Instant::now() + self.options.full_retry);
                tracing::warn!(detail, "the disk is full and the store's reserve is used up: all writes are rejected, reads continue");
                self.shared.cache.set_open(false);
                WriteError::Full(format!("{detail}; free some disk space"))
            }
            StorageFailure::Fatal(detail) => {
                self.fail(&detail);
                WriteError::Failed(detail)
            }
        }
    }

    fn fail(&mut self, detail: &str) {
        self.needs_cleanup = false;
        self.shared.cache.set_open(false);
        self.failed = Some(detail.to_owned());
        tracing::error!(detail, "the store's disk has failed: no more writes are accepted");
        (self.options.on_fatal)(detail.to_owned());
    }
}

/// Sleeps until `time`, or forever if it is `None`.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

/// Removes a close job from the end of a batch.
fn take_close(jobs: &mut Vec<CommitJob>) -> Option<oneshot::Sender<()>> {
    match jobs.pop()? {
        CommitJob::Close { reply } => Some(reply),
        job => {
            jobs.push(job);
            None
        }
    }
}
