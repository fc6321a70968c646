//! The committer: one queue, one writer, one sync for all that wait.
//!
//! ```text
//!   queue ──batch──> a layer of changed rows ──> frame ──write, sync──> the layer becomes visible ──> answers
//!                          └─ nobody wants a sync: visible and answered at once, and in the next frame
//!   the half of the log is used up, or its rows are old ──> the log turns to its other half, and a thread brings the tables up
//! ```

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{SLOTS, Slot, WallMicros};
use isochrone_replica::Sequence;
use tokio::select;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::digests::DigestCounting;
use super::engine::{CheckpointRound, EventualEngine, SettlingTables};
use super::frames;
use super::job::{AppliedJob, CommitJob, JobAnswer};
use super::layers::RowLayer;
use super::memory::BorrowedName;
use super::shared::EventualShared;
use super::tables::{EventualSums, RowTable, write_sums};
use super::words::{Changed, Committed, Outcome, Placed, SlotTotals, Write};
use super::work::{CommitChanges, CommitWork, StoreStanding, TIDY_ROWS_MAX, UnwrittenNote};
use super::write_back::{NotedNews, PendingFacts};
use crate::disk::{DiskHealth, is_full};
use crate::log::checkpoint::{SpoiledRound, TableCheckpoints};
use crate::log::redo::{self, WriteAheadLog, new_frame};
use crate::{Driver, StoreOptions, WriteError};

/// Relaxed writes are synced once they have this many bytes, however young they are.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;

/// While the tables are behind, a batch waits so long at most, the longer the less room there is: all a little, instead of everybody until they have caught up.
const PACE_MAX: Duration = Duration::from_millis(100);

/// Values in memory are heard of so long after the first of them: what is written meanwhile goes together.
const GATHERED_FOR: Duration = Duration::from_millis(1);
/// How often some of them are written back when there is no hurry: the hand goes round in a second, and writes some 2,000 a second, for which one core in twenty is enough.
const WRITE_BACK_PERIOD: Duration = Duration::from_millis(50);
const WRITTEN_BACK_AT_ONCE: usize = 100;
const SLOTS_AT_ONCE: usize = SLOTS as usize / 20;

/// What is committed together.
struct CommitBatch {
    jobs: Vec<CommitJob>,
    /// Of values that only memory has.
    noted: Vec<NotedNews>,
    facts: PendingFacts,
    /// Such values that the tables are to have.
    returning: Vec<Placed>,
}

/// What a commit is told.
#[derive(Debug, Clone, Copy)]
struct CommitTerms {
    trim_through: Sequence,
    now: WallMicros,
}

/// A batch that was carried out and is not visible yet.
struct DoneBatch {
    results: Vec<AppliedJob>,
    notes: Vec<Option<UnwrittenNote>>,
    changes: CommitChanges,
    /// Whether tidying is left to do.
    untidy: bool,
}

/// What has come of a batch on its way to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeptBatch {
    /// It waits in the next frame.
    Unsynced,
    /// It is in the log.
    Logged,
    /// It is in the tables, and visible.
    Settled,
}

/// Why the committer woke.
enum WakeReason {
    Asked(CommitJob),
    /// Something is to be synced or tidied up.
    Due,
    /// The log or the tables were seen to.
    Busied,
    /// Nobody holds the store any more.
    Left,
}

pub(crate) struct EventualCommitter {
    shared: Arc<EventualShared>,
    options: StoreOptions,
    queue: mpsc::Receiver<CommitJob>,
    redo: WriteAheadLog,
    /// The next frame, with what is visible and not synced yet.
    frame: Vec<u8>,
    checkpoints: TableCheckpoints<SettlingTables>,
    tables_health: Arc<DiskHealth>,
    log_syncs: u64,
    standing: StoreStanding,
    logged: frames::LoggedRecords,
    counting: DigestCounting,
    /// When the oldest commit was made that is not synced.
    unsynced_since: Option<Instant>,
    /// When the first row came that the tables don't have.
    fresh_since: Option<Instant>,
    /// The disk itself was full; no try before then.
    full_until: Option<Instant>,
    failed: Option<String>,
    untidy: bool,
    /// When to take note of values that came into memory.
    note_at: Option<Instant>,
    /// When some of them are to be written back.
    write_back_at: Option<Instant>,
    is_closing: bool,
}

impl EventualCommitter {
    pub(crate) fn new(
        engine: EventualEngine,
        redo: WriteAheadLog,
        standing: StoreStanding,
        shared: Arc<EventualShared>,
        options: StoreOptions,
        queue: mpsc::Receiver<CommitJob>,
    ) -> Self {
        let tables_health = Arc::clone(engine.health());
        let settling = SettlingTables { engine, shared: Arc::clone(&shared), options: options.clone() };
        Self {
            shared,
            queue,
            redo,
            frame: new_frame(),
            checkpoints: TableCheckpoints::new(settling, false),
            tables_health,
            log_syncs: 0,
            standing,
            logged: frames::LoggedRecords::default(),
            counting: DigestCounting::new(options.digest_key),
            options,
            unsynced_since: None,
            fresh_since: None,
            full_until: None,
            failed: None,
            untidy: false,
            note_at: None,
            write_back_at: None,
            is_closing: false,
        }
    }

    /// Runs until it is told to close or nobody holds the store any more.
    pub(crate) async fn run(mut self) {
        while let Some(mut jobs) = self.next().await {
            let close = take_close(&mut jobs);
            if close.is_none() || !jobs.is_empty() {
                self.commit(jobs, false).await;
                self.counting.count_page(&self.shared);
                self.keep_pace().await;
            }
            if let Some(reply) = close {
                self.close().await;
                let _ = reply.send(());
                return;
            }
        }
        self.close().await;
    }

    /// Waits for the next job, and takes along what else is there, within the bounds of a batch. An empty batch when something unsynced, or untidy, is
    /// due; `None` when nobody holds the store any more.
    async fn next(&mut self) -> Option<Vec<CommitJob>> {
        loop {
            let woken = match self.count_until_asked().await {
                Some(job) => WakeReason::Asked(job),
                None => self.wait().await,
            };
            match woken {
                WakeReason::Asked(job) => return Some(self.drain(job)),
                WakeReason::Due => return Some(Vec::new()),
                WakeReason::Busied => {}
                WakeReason::Left => return None,
            }
        }
    }

    async fn wait(&mut self) -> WakeReason {
        if self.untidy {
            return match self.queue.try_recv() {
                Ok(job) => WakeReason::Asked(job),
                Err(mpsc::error::TryRecvError::Empty) => WakeReason::Due,
                Err(mpsc::error::TryRecvError::Disconnected) => WakeReason::Left,
            };
        }
        // Without room on the disk nothing is tried before it is time.
        let full_until = self.full_until;
        let due = |at: Instant| at.max(full_until.unwrap_or(at));
        let sync_at = self.unsynced_since.map(|since| due(since + self.options.sync_interval));
        let (note_at, write_back_at) = (self.note_at.map(due), self.write_back_at.map(due));
        let settle_at = self.fresh_since.filter(|_| !self.checkpoints.is_under_way()).map(|since| since + self.options.settle_interval);
        let has_failed = self.failed.is_some();
        let woken = select! {
            biased;
            job = self.queue.recv() => return job.map_or(WakeReason::Left, WakeReason::Asked),
            further = self.checkpoints.further(), if !has_failed => further,
            () = until(sync_at), if !has_failed => return WakeReason::Due,
            () = until(note_at), if !has_failed => return WakeReason::Due,
            () = until(write_back_at), if !has_failed => return WakeReason::Due,
            () = self.shared.write_back.heard(), if note_at.is_none() && !has_failed => {
                self.note_at = Some(Instant::now() + GATHERED_FOR);
                return WakeReason::Busied;
            }
            () = until(settle_at), if !has_failed => Ok(()),
        };
        let settled = woken.and_then(|()| if self.begins_round() { self.turn(None) } else { Ok(()) });
        match settled {
            Ok(()) => self.wait_out_sync().await,
            Err(detail) => self.fail(&detail),
        }
        WakeReason::Busied
    }

    /// Counts records for their digests (E6) until there is a job, or nothing left to count, or something else to do.
    async fn count_until_asked(&mut self) -> Option<CommitJob> {
        while self.counting.is_running() && !self.untidy && !self.is_sync_due() && !self.shared.write_back.has_news() {
            match self.queue.try_recv() {
                Ok(job) => return Some(job),
                Err(mpsc::error::TryRecvError::Disconnected) => return None,
                Err(mpsc::error::TryRecvError::Empty) => self.counting.count_page(&self.shared),
            }
            yield_now().await;
        }
        None
    }

    /// A close is the last of its batch: what was queued after it finds the queue gone.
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

    /// Commits a batch, with what there is to do for values that only memory has, and answers it.
    async fn commit(&mut self, jobs: Vec<CommitJob>, sync: bool) {
        if let Some(error) = self.refusal() {
            jobs.into_iter().for_each(|job| job.refuse(error.clone()));
            return;
        }
        let (noted, facts) = self.shared.write_back.take_news();
        let batch = CommitBatch { jobs, noted, facts, returning: self.returning() };
        match self.try_commit(&batch, sync).await {
            Ok((results, notes)) => {
                self.release(batch.noted, &notes, &batch.returning);
                batch.jobs.into_iter().zip(results).filter_map(|(job, applied)| job.answered(applied)).for_each(JobAnswer::give);
            }
            Err(spoiled) => self.spoil(batch, spoiled),
        }
    }

    /// Which values that only memory has are to go to the tables now.
    fn returning(&mut self) -> Vec<Placed> {
        let write_back = &self.shared.write_back;
        self.note_at = None;
        if self.is_closing || write_back.is_short_of_room() {
            // Twice around, since it takes none that it has not passed before.
            return write_back.due(TIDY_ROWS_MAX, 2 * usize::from(SLOTS));
        }
        if write_back.is_empty() {
            self.write_back_at = None;
            return Vec::new();
        }
        let now = Instant::now();
        let next = now + WRITE_BACK_PERIOD;
        if *self.write_back_at.get_or_insert(next) > now {
            return Vec::new();
        }
        self.write_back_at = Some(next);
        write_back.due(WRITTEN_BACK_AT_ONCE, SLOTS_AT_ONCE)
    }

    /// Values in memory that a commit took note of, or that it has written back, are what it made of them; whoever waits for that is told.
    fn release(&self, noted: Vec<NotedNews>, notes: &[Option<UnwrittenNote>], returned: &[Placed]) {
        let write_back = &self.shared.write_back;
        for placed in returned {
            if let Write::Merge(record) = &placed.write {
                write_back.remove(placed.slot, BorrowedName::new(&placed.ns, placed.kind, placed.key.as_bytes()), record.version);
            }
        }
        self.shared.memory.lend(write_back.totals().bytes);
        let last = notes.iter().filter_map(|note| if let Some(UnwrittenNote::Taken(logged)) = note { *logged } else { None }).max();
        // The first to be told learns how far the log goes now, before anybody takes a write for one that is there.
        let mut committed: Result<Committed, WriteError> =
            Ok(Committed { outcomes: last.map(Outcome::logged).into_iter().collect(), earlier: None });
        for (NotedNews { mut news, value }, note) in noted.into_iter().zip(notes) {
            match (note, value) {
                (Some(UnwrittenNote::Outdated), Some(value)) => {
                    write_back.remove(news.slot, news.name(), value.version);
                }
                (Some(UnwrittenNote::Taken(_)), Some(value)) => write_back.leave_alone(&news, value.version),
                _ => {}
            }
            if news.ended.tell(&committed) {
                committed = Ok(Committed::default());
            }
        }
    }

    async fn try_commit(&mut self, batch: &CommitBatch, sync: bool) -> Result<(Vec<AppliedJob>, Vec<Option<UnwrittenNote>>), SpoiledRound> {
        let jobs = &batch.jobs;
        self.checkpoints.look().await.map_err(SpoiledRound::Fatal)?;
        if self.shared.reopen_wanted.load(Ordering::Acquire) {
            self.mend().await?;
        }
        let started = Instant::now();
        let sync = sync || jobs.iter().any(CommitJob::wants_sync) || self.is_sync_due();
        let terms = CommitTerms { trim_through: Sequence(self.shared.trim_through.load(Ordering::Acquire)), now: (self.shared.wall)() };
        let done = match self.carry_out(batch, terms) {
            Ok(done) => done,
            Err(_) => {
                self.mend().await?;
                self.carry_out(batch, terms).map_err(|error| SpoiledRound::Fatal(error.to_string()))?
            }
        };
        let results = self.finish(done, sync).await?;
        self.shared.meters.commit_seconds.record(started.elapsed());
        self.shared.meters.batch_size.record(u32::try_from(jobs.len()).unwrap_or(u32::MAX));
        Ok(results)
    }

    /// Carries out a batch on what is there. Nothing has changed afterwards but what is given back.
    fn carry_out(&self, batch: &CommitBatch, terms: CommitTerms) -> Result<DoneBatch, redb::Error> {
        let layers = self.shared.layers();
        let (standing, write_back) = (&self.standing, &self.shared.write_back);
        let mut work = CommitWork::on(&layers, standing, (&self.counting, write_back), &self.options, &self.shared.meters);
        work.set_facts(&batch.facts);
        let note = |noted: &NotedNews| noted.value.map(|value| work.note(&noted.news, value)).transpose();
        let notes = batch.noted.iter().map(note).collect::<Result<_, _>>()?;
        let results = batch.jobs.iter().map(|job| job.apply(&mut work, &self.shared)).collect::<Result<_, _>>()?;
        batch.returning.iter().try_for_each(|placed| work.write_back(placed))?;
        let untidy = work.tidy(terms.trim_through, terms.now)? || write_back.is_short_of_room();
        Ok(DoneBatch { results, notes, changes: work.finish(), untidy })
    }

    /// The engine refuses to read: what is on its way into the tables meets that too, and opens them again.
    async fn mend(&mut self) -> Result<(), SpoiledRound> {
        while self.checkpoints.is_under_way() && !self.checkpoints.is_stuck() {
            self.checkpoints.further().await.map_err(SpoiledRound::Fatal)?;
        }
        let shared = Arc::clone(&self.shared);
        match self.checkpoints.idle() {
            Some(settling) => settling.engine.reopen(&shared),
            None => Ok(()),
        }
    }

    /// Why nothing is tried at the moment.
    fn refusal(&mut self) -> Option<WriteError> {
        if let Some(reason) = &self.failed {
            return Some(WriteError::Failed(reason.clone()));
        }
        let until = self.full_until?;
        if Instant::now() < until {
            self.shared.meters.refused_full.add(1);
            return Some(WriteError::Full("the disk is full".to_owned()));
        }
        self.full_until = None;
        self.shared.write_back.set_open(true);
        None
    }

    fn is_sync_due(&self) -> bool {
        self.unsynced_since.is_some_and(|since| since.elapsed() >= self.options.sync_interval)
    }

    /// Puts a batch into the log, makes it visible, and waits out the simulated sync.
    async fn finish(&mut self, done: DoneBatch, sync: bool) -> Result<(Vec<AppliedJob>, Vec<Option<UnwrittenNote>>), SpoiledRound> {
        let DoneBatch { results, notes, changes, untidy } = done;
        let CommitChanges { batch, ledger, fronts, slots, touched, told, differences, recount } = changes;
        let has_changed = !batch.is_empty();
        let (kept, batch) = self.keep(batch, (&ledger, &slots), &touched, sync).await?;
        self.untidy = untidy;
        if has_changed && kept != KeptBatch::Settled {
            self.fresh_since.get_or_insert_with(Instant::now);
        }
        if (has_changed || !touched.is_empty()) && kept != KeptBatch::Settled {
            self.shared.show(&touched, |layers| layers.fresh.absorb(batch));
        }
        for changed in [&touched, &told].into_iter().filter(|changed| !changed.is_empty()) {
            self.shared.observer.get().inspect(|observer| observer(changed));
        }
        self.counting.committed(&self.shared, &differences, recount.iter());
        (self.standing.ledger, self.standing.fronts) = (ledger, fronts);
        self.standing.slots.adopt(&slots);
        self.publish(slots.into_iter());
        if kept == KeptBatch::Unsynced {
            if has_changed {
                self.unsynced_since.get_or_insert_with(Instant::now);
            }
        } else {
            self.unsynced_since = None;
            self.wait_out_sync().await;
        }
        if self.begins_round() {
            self.turn(None).map_err(SpoiledRound::Fatal)?;
        }
        Ok((results, notes))
    }

    /// Slows writers down to what the tables can take over, once half of the room for the next round is used up.
    async fn keep_pace(&self) {
        // Without room on the disk writes are refused, and nobody is to wait for that.
        if !self.checkpoints.is_under_way() || self.checkpoints.is_stuck() {
            return;
        }
        let percent_of = |used: u64, most: u64| u32::try_from(used.saturating_mul(100) / most.max(1)).unwrap_or(100).min(100);
        let fresh = percent_of(self.shared.layers().fresh.bytes(), 2 * self.options.fresh_bytes_max());
        let beyond_half = percent_of(self.redo.bytes(), self.redo.bytes_max()).max(fresh).saturating_sub(50);
        if beyond_half > 0 {
            sleep(PACE_MAX * beyond_half * beyond_half / 2500).await;
        }
    }

    /// Has the disk keep a batch, if it is to be synced now or what waits for that has become too much. Gives the batch back; one that is in the tables is empty then.
    async fn keep(
        &mut self,
        mut batch: RowLayer,
        sums: EventualSums<'_>,
        touched: &[Changed],
        sync: bool,
    ) -> Result<(KeptBatch, RowLayer), SpoiledRound> {
        while self.shared.layers().fresh.bytes() > 2 * self.options.fresh_bytes_max() {
            self.make_room().await?;
        }
        let before = self.frame.len();
        frames::append(&batch, &mut self.frame);
        if !batch.is_empty() {
            write_sums(sums, |name, sealed| frames::append_row(RowTable::Sums, name, Some(sealed), &mut self.frame));
        }
        if redo::is_empty(&self.frame) || !sync && self.frame.len() < UNSYNCED_BYTES_MAX {
            return Ok((KeptBatch::Unsynced, batch));
        }
        let kept = if self.redo.takes(&self.frame) {
            self.log().await.map(|()| (KeptBatch::Logged, batch))
        } else {
            write_sums(sums, |name, sealed| batch.insert(RowTable::Sums, name, sealed, false));
            self.settle_at_once(batch, touched).await.map(|()| (KeptBatch::Settled, RowLayer::default()))
        };
        if kept.is_ok() {
            redo::empty(&mut self.frame);
        } else {
            self.frame.truncate(before);
        }
        kept
    }

    /// Writes the frame and syncs it.
    async fn log(&mut self) -> Result<(), SpoiledRound> {
        while !self.redo.fits(&self.frame) {
            self.make_room().await?;
        }
        self.log_syncs += 1;
        self.redo.note_memory(self.shared.layers().fresh.bytes(), 2 * self.options.fresh_bytes_max());
        let may_patch = self.shared.may_patch.load(Ordering::Relaxed);
        let mut shortened = self.logged.shorten(&self.frame, self.options.memory_bytes_max).filter(|_| may_patch);
        self.redo.append(shortened.as_mut().unwrap_or(&mut self.frame)).map_err(|error| {
            self.logged = frames::LoggedRecords::default();
            if is_full(&error) {
                SpoiledRound::Full(error.to_string())
            } else {
                SpoiledRound::Fatal(format!("the log could not be written and synced: {error}"))
            }
        })
    }

    /// A batch that no half of the log could hold goes to the tables at once, with all before it.
    async fn settle_at_once(&mut self, batch: RowLayer, touched: &[Changed]) -> Result<(), SpoiledRound> {
        while self.checkpoints.is_under_way() {
            self.make_room().await?;
        }
        self.turn(Some((batch, touched.to_vec()))).map_err(SpoiledRound::Fatal)?;
        while self.checkpoints.is_under_way() {
            self.make_room().await?;
        }
        Ok(())
    }

    /// Ends the round, or waits until the tables have what the one before it held.
    async fn make_room(&mut self) -> Result<(), SpoiledRound> {
        if self.checkpoints.is_stuck() {
            return Err(SpoiledRound::Full("the tables have no room on the disk".to_owned()));
        }
        let made = if self.checkpoints.is_under_way() { self.checkpoints.further().await } else { self.turn(None) };
        made.map_err(SpoiledRound::Fatal)
    }

    /// Whether it is time to bring the tables up.
    fn begins_round(&self) -> bool {
        let is_old = self.fresh_since.is_some_and(|since| since.elapsed() >= self.options.settle_interval);
        let is_long =
            || self.redo.bytes() > self.redo.bytes_max() / 4 * 3 || self.shared.layers().fresh.bytes() >= self.options.fresh_bytes_max();
        !self.checkpoints.is_under_way() && self.fresh_since.is_some() && (is_old || is_long())
    }

    /// Ends the round and sends it on its way into the tables.
    fn turn(&mut self, large: Option<(RowLayer, Vec<Changed>)>) -> Result<(), String> {
        self.fresh_since = None;
        self.logged = frames::LoggedRecords::default();
        let mark = self.redo.turn(self.options.seed);
        let slots = self.standing.slots.take_changed();
        let settling = {
            let mut layers = self.shared.layers_mut();
            write_sums((&self.standing.ledger, &slots), |name, sealed| layers.fresh.insert(RowTable::Sums, name, sealed, false));
            layers.settle()
        };
        self.checkpoints.begin(CheckpointRound { settling, mark, large })
    }

    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    fn publish(&self, changed: impl Iterator<Item = (Slot, SlotTotals)>) {
        self.shared.meters.fresh_bytes.set(self.shared.layers().fresh.bytes() as f64);
        self.shared.publish(&self.standing.ledger, self.log_syncs + self.tables_health.syncs(), changed);
    }

    async fn wait_out_sync(&self) {
        if let Driver::Task { sync_latency } = self.options.driver {
            let latency = sync_latency + self.shared.medium.extra_sync_latency();
            if !latency.is_zero() {
                sleep(latency).await;
            }
        }
    }

    /// Nothing of the batch is acknowledged. What memory has stays there.
    fn spoil(&mut self, batch: CommitBatch, spoiled: SpoiledRound) {
        let CommitBatch { jobs, noted, facts, .. } = batch;
        self.untidy = false;
        let error = match spoiled {
            SpoiledRound::Full(detail) => {
                self.full_until = Some(Instant::now() + self.options.full_retry);
                self.shared.meters.refused_full.add(jobs.len() as u64);
                tracing::warn!(detail, "the store's disk is full: writes are refused, reads go on");
                self.shared.write_back.set_open(false);
                self.shared.write_back.give_back_news(noted, facts);
                WriteError::Full(detail)
            }
            SpoiledRound::Fatal(detail) => {
                self.fail(&detail);
                WriteError::Failed(detail)
            }
        };
        jobs.into_iter().for_each(|job| job.refuse(error.clone()));
    }

    fn fail(&mut self, detail: &str) {
        self.untidy = false;
        self.shared.write_back.set_open(false);
        self.failed = Some(detail.to_owned());
        tracing::error!(detail, "the store's disk has failed: nothing more is acknowledged");
        (self.options.on_fatal)(detail.to_owned());
    }

    /// Syncs what is unsynced, brings the tables up so that the next start has nothing to do, and closes the disk.
    async fn close(mut self) {
        self.redo.give_no_time();
        self.write_all_back().await;
        if self.unsynced_since.is_some() {
            self.commit(Vec::new(), true).await;
        }
        if self.failed.is_none()
            && let Err(error) = self.leave_tidy().await
        {
            tracing::warn!(error, "the store's tables were not brought up at the end: the log will do it at the next start");
        }
        self.checkpoints.close().await;
    }

    /// Has the disk take what only memory has, as far as there is time.
    async fn write_all_back(&mut self) {
        self.is_closing = true;
        let deadline = Instant::now() + self.options.write_back_deadline;
        while !self.shared.write_back.is_empty() && self.refusal().is_none() && Instant::now() < deadline {
            self.shared.write_back.set_open(false);
            self.commit(Vec::new(), false).await;
        }
        self.shared.write_back.set_open(false);
        let lost = self.shared.write_back.totals();
        if lost.keys > 0 {
            tracing::warn!(values = lost.keys, bytes = lost.bytes, "evictable values are lost that the disk did not take in time");
        }
    }

    async fn leave_tidy(&mut self) -> Result<(), String> {
        while self.checkpoints.is_under_way() && !self.checkpoints.is_stuck() {
            self.checkpoints.further().await?;
        }
        if self.fresh_since.is_some() && !self.checkpoints.is_under_way() { self.turn(None) } else { Ok(()) }
    }
}

/// Returns then; never without a time.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

/// Takes the close off the end of a batch.
fn take_close(jobs: &mut Vec<CommitJob>) -> Option<oneshot::Sender<()>> {
    match jobs.pop()? {
        CommitJob::Close { reply } => Some(reply),
        job => {
            jobs.push(job);
            None
        }
    }
}
