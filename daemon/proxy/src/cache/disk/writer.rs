//! The writer thread: saves purges, writes the queue, sweeps, and recovers from errors.
//!
//! | error | reaction |
//! |---|---|
//! | the volume is full | evict the oldest segments and retry |
//! | any other, or still full | suspend: remove the purge file, refuse new content, and retry every second |
//!
//! While writing is suspended, the index is still right and reads go on. A start would find no purge file and discard everything.
//! The purge file is written again only after all queued removals are durable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::PurgeEpoch;
use super::super::purge_log::PurgeLog;
use super::index::{DiskIndex, RecordPlace};
use super::log::DiskLog;
use super::page_log::PageLog;
use super::purges::{LogCheckpoint, PurgeFile};
use super::queue::{QueuedChange, WriteQueue, WriterWakeup};
use super::read_pool::ReadPool;
use super::reader::DiskReader;
use super::segments::{BODIES, DiskSegments, PAGES};
use super::{DiskContent, DiskParts};

/// After this long without work, what was written is synced.
const IDLE: Duration = Duration::from_secs(1);
/// While writing is suspended, requests to sync are confirmed at this interval, and every [`RETRY_TICKS`] intervals writing is retried.
const SUSPENDED_TICK: Duration = Duration::from_millis(50);
const RETRY_TICKS: u32 = 20;
/// A full volume suspends writing after this many evictions that did not help.
const EVICTIONS_MAX: u32 = 2;
/// A response waits this long before it evicts others from a full volume. Otherwise a crawler, or a process that takes
/// whatever is freed, would turn over the whole cache within moments.
const EVICTION_PAUSE: Duration = Duration::from_secs(1);
/// A sweep checks this many records between two batches of the queue.
const SWEEP_STEP_RECORDS: usize = 4096;

/// A sweep in progress. Records that are written after its start are already checked, so it ends at the segment that was then the last.
struct DiskSweep {
    epoch: PurgeEpoch,
    /// The segments that it has not begun.
    segments: std::ops::Range<u32>,
    /// The records of the current segment that are left, last first.
    records: Vec<(u128, RecordPlace)>,
}

pub(super) struct DiskWriter {
    log: DiskLog,
    queue: Arc<WriteQueue>,
    purges: Arc<PurgeLog>,
    purge_file: PurgeFile,
    checkpoint: LogCheckpoint,
    sweep: Option<DiskSweep>,
    next_sweep: Option<PurgeEpoch>,
    /// The ticks until the next retry, while writing is suspended.
    retry_in: Option<u32>,
}

impl DiskWriter {
    /// Loads the purges and the index. It fails only if the files cannot be listed.
    pub(super) fn open(parts: &DiskParts<'_>, pool: ReadPool, queue: Arc<WriteQueue>) -> io::Result<Self> {
        let (files, listed) = (&parts.files, parts.files.list()?);
        let mut segments = DiskSegments::new(files.clone(), PAGES, &listed);
        let (purge_file, found) = PurgeFile::open(files.clone(), &listed, segments.next(), parts.purges);
        let (checkpoint, index) = (found.unwrap_or_default(), Arc::new(DiskIndex::default()));
        segments.skip_to(checkpoint.legacy_below);
        let mut pages = PageLog::new(segments, index.clone());
        match found {
            Some(checkpoint) => pages.load(checkpoint.swept_to),
            None => pages.discard_all(),
        }
        let reader = DiskReader {
            files: files.clone(),
            index,
            memory: parts.memory.clone(),
            pool,
            legacy_below: checkpoint.legacy_below,
            has_legacy: false.into(),
            own_from: pages.segments().next(),
            start_epoch: parts.purges.epoch(),
            swept: checkpoint.swept.0.into(),
        };
        let log = DiskLog::new(parts, reader, pages, DiskSegments::new(files.clone(), BODIES, &listed));
        let purges = parts.purges.clone();
        let mut writer = Self { log, queue, purges, purge_file, checkpoint, sweep: None, next_sweep: None, retry_in: None };
        writer.step(false);
        Ok(writer)
    }

    pub(super) fn reader(&self) -> Arc<DiskReader> {
        self.log.reader.clone()
    }

    pub(super) fn run(mut self) {
        loop {
            let is_sweeping = self.sweep.is_some() || self.next_sweep.is_some();
            let timeout = match self.retry_in {
                Some(_) => SUSPENDED_TICK,
                None if is_sweeping => Duration::ZERO,
                None => IDLE,
            };
            match (self.queue.wait(timeout), self.retry_in) {
                (WriterWakeup::Closed, _) => break,
                (_, Some(ticks @ 1..)) => {
                    self.retry_in = Some(ticks - 1);
                    self.queue.confirm_all_syncs();
                }
                (wakeup, _) => self.step(wakeup == WriterWakeup::Idle && !is_sweeping),
            }
        }
        self.step(true);
        if let Err(error) = self.log.pages.seal() {
            tracing::warn!(%error, "could not write the last footer of the cache's disk tier; the next start will take longer");
        }
    }

    /// Does everything that is queued, including a sweep, on the calling thread.
    #[cfg(test)]
    pub(super) fn catch_up(&mut self) {
        self.step(false);
        while self.retry_in.is_none() && (self.sweep.is_some() || self.next_sweep.is_some()) {
            self.step(false);
        }
    }

    /// Works on one batch and handles its errors.
    fn step(&mut self, wants_sync: bool) {
        match self.work(wants_sync) {
            Ok(sync) => {
                self.retry_in = None;
                if self.queue.resume() {
                    tracing::info!("the cache's disk tier is writable again");
                }
                self.publish();
                sync.into_iter().for_each(|request| self.queue.confirm_sync(request));
            }
            Err(error) => self.suspend(&error),
        }
    }

    /// Returns the request to sync that it has carried out.
    fn work(&mut self, wants_sync: bool) -> io::Result<Option<u64>> {
        let batch = self.queue.batch();
        if let Some((epoch, is_needed)) = batch.sweep
            && (is_needed || self.log.evicted_bytes > self.log.bytes() / 4)
        {
            self.next_sweep = Some(epoch);
        }
        // After taking the batch and before writing it, so that every purge that its entries were checked against is on disk first.
        let (epoch, mut unsaved) = self.purges.take_unsaved();
        if self.purge_file.is_valid() {
            self.with_space(0, |writer| writer.purge_file.save(unsaved.take(), writer.checkpoint, &writer.purges))?;
        }
        self.log.saved_epoch = epoch;
        self.with_space(0, |writer| writer.log.enforce_limits())?;
        batch.changes.into_iter().try_for_each(|change| self.write(change))?;
        let needs_snapshot = self.with_space(0, Self::advance_sweep)? || !self.purge_file.is_valid();
        if wants_sync || batch.sync.is_some() || needs_snapshot {
            self.with_space(0, |writer| writer.log.sync())?;
        }
        if needs_snapshot {
            self.with_space(0, |writer| writer.purge_file.save(None, writer.checkpoint, &writer.purges))?;
        }
        Ok(batch.sync)
    }

    fn write(&mut self, mut change: QueuedChange) -> io::Result<()> {
        let bytes = change.content.as_ref().map_or(0, DiskContent::body_bytes);
        // On a full volume, one body must not displace most of the cache: it may be larger than the volume.
        let is_retried = bytes <= self.log.bytes() / 4;
        // Twice its length, because the part that was written stays until its segment is evicted.
        self.with_space(if is_retried { 2 * bytes } else { 0 }, |writer| {
            writer.log.write(&change).inspect_err(|_| drop(change.content.take_if(|_| !is_retried)))
        })?;
        self.queue.complete(&change);
        self.with_space(0, |writer| writer.log.enforce_limits())
    }

    /// Runs an operation. If the volume is full, it evicts at least `bytes` and runs it again. Only bodies wait for that.
    fn with_space<T>(&mut self, bytes: u64, mut operation: impl FnMut(&mut Self) -> io::Result<T>) -> io::Result<T> {
        let mut evictions = 0;
        loop {
            match self.log.repair().and_then(|()| operation(self)) {
                Err(error) if is_volume_full(&error) && evictions < EVICTIONS_MAX => evictions += 1,
                result => return result,
            }
            tracing::debug!(stored_bytes = self.log.bytes(), "the volume of proxy.disk_dir is full; evicting the oldest responses");
            if bytes > 0 {
                self.queue.pause(EVICTION_PAUSE);
            }
            self.log.free_space(bytes)?;
        }
    }

    /// Checks the next records. Returns whether that finished a sweep.
    fn advance_sweep(&mut self) -> io::Result<bool> {
        if self.sweep.is_none()
            && let Some(epoch) = self.next_sweep.take()
        {
            self.log.evicted_bytes = 0;
            self.sweep = Some(DiskSweep { epoch, segments: 0..self.log.pages.segments().next(), records: Vec::new() });
        }
        let Some(sweep) = &mut self.sweep else { return Ok(false) };
        for _ in 0..SWEEP_STEP_RECORDS {
            if let Some((hash, place)) = sweep.records.last() {
                self.log.sweep_record(*hash, *place)?;
                sweep.records.pop();
            } else if let Some(segment) =
                self.log.pages.segments().first_from(sweep.segments.start).filter(|next| *next < sweep.segments.end)
            {
                sweep.segments.start = segment + 1;
                sweep.records = self.log.pages.current_records(segment);
                sweep.records.reverse();
            } else {
                // The tombstones must be durable before the marks that they replace are folded.
                self.log.sync()?;
                let swept = sweep.epoch.max(self.checkpoint.swept);
                self.checkpoint = LogCheckpoint { swept, swept_to: self.log.pages.end(), ..self.checkpoint };
                self.log.reader.swept.store(swept.0, Ordering::Release);
                self.purges.finish_sweep(swept);
                self.sweep = None;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn suspend(&mut self, error: &io::Error) {
        self.retry_in = Some(RETRY_TICKS);
        let invalidated = self.purge_file.invalidate();
        if self.queue.suspend() {
            tracing::error!(%error, "cannot write to proxy.disk_dir; new responses are cached in memory only until a retry succeeds");
            if let Err(error) = invalidated {
                tracing::error!(%error, "cannot remove the purge file from proxy.disk_dir; empty the directory before a restart");
            }
        }
        self.publish();
        self.queue.confirm_all_syncs();
    }

    fn publish(&self) {
        self.log.publish();
        if self.log.is_nearly_full()
            && let Some(end) = self.log.pages.end()
        {
            self.queue.renewals.advance(self.log.bytes(), end);
        }
        self.queue.set_file_bytes(self.log.bytes());
    }
}

fn is_volume_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
