//! The disk tier: responses outlive the process, and what memory has no room for is still a hit.
//!
//! ```text
//!   stored, removed ──> queue ──> writer ──> N.bodies    bodies, written once
//!                                   │        N.pages     headers, freshness and where the body is: all that a 304 writes
//!   purge log ──────────────────────┤        N.purges    synced before a purge is confirmed
//!                                 index <── segment footers, at the start
//!   not in memory ──> queue or index ──> reader ──> checksums ──> memory, or streamed to the client
//! ```
//!
//! One thread writes and two read; serving threads only look at the queue and the index. Segments are append-only and are removed whole,
//! oldest first, so entries that are in use are written again in time.
//! Whatever is torn, damaged or missing is a miss. When the queue is full a response is not written, and the entry
//! that it would have replaced is removed.

mod body;
mod files;
mod frame;
mod index;
#[cfg(test)]
mod legacy_tests;
#[cfg(test)]
mod limit_tests;
mod log;
mod page_log;
#[cfg(test)]
mod purge_tests;
mod purges;
mod queue;
mod read_pool;
mod reader;
mod record;
mod renewal;
mod segments;
#[cfg(test)]
pub(super) mod simulated;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use isochrone_ident::lock;

use super::memory::CacheMemory;
use super::purge_log::PurgeLog;
use super::{CacheOptions, DiskReport, PurgeEpoch};
use index::RecordPlace;
use queue::WriteQueue;
use read_pool::ReadPool;
use reader::DiskReader;
use writer::DiskWriter;

pub(super) use body::BodyOnDisk;
pub use files::{CacheFiles, FolderFiles};
pub(super) use queue::{DiskContent, OtherVariants};
pub(super) use reader::ReadError;

/// The write queue may take a third of the memory budget, up to this.
const QUEUE_BYTES_MAX: u64 = 64 << 20;
/// The index grows with the entries, up to a third of the memory budget.
const INDEX_SHARE: u64 = 3;

/// What the disk tier is opened with.
pub(super) struct DiskParts<'a> {
    pub(super) files: Arc<dyn CacheFiles>,
    pub(super) bytes_max: u64,
    pub(super) options: &'a CacheOptions,
    pub(super) memory: &'a Arc<CacheMemory>,
    pub(super) purges: &'a Arc<PurgeLog>,
}

/// Where the current content of a hash is.
pub(super) enum DiskEntry {
    /// In the write queue.
    Queued(DiskContent),
    Written(RecordPlace),
}

/// The disk tier of a cache. Dropping it writes what is queued.
pub(super) struct DiskTier {
    queue: Arc<WriteQueue>,
    reader: Arc<DiskReader>,
    writer: Mutex<Option<JoinHandle<()>>>,
    bytes_max: u64,
    /// In virtual time, the writer runs in [`DiskTier::sync`].
    #[cfg(test)]
    inline: Option<Mutex<DiskWriter>>,
}

impl DiskTier {
    /// Loads the index and the purges, and starts the threads.
    pub(super) fn open(parts: &DiskParts<'_>) -> io::Result<Self> {
        let (tier, writer) = Self::load(parts, ReadPool::start()?)?;
        *lock(&tier.writer) = Some(std::thread::Builder::new().name("cache-writer".to_owned()).spawn(move || writer.run())?);
        Ok(tier)
    }

    #[cfg(test)]
    pub(super) fn without_threads(parts: &DiskParts<'_>) -> io::Result<Self> {
        let (mut tier, writer) = Self::load(parts, ReadPool::default())?;
        tier.inline = Some(writer.into());
        Ok(tier)
    }

    fn load(parts: &DiskParts<'_>, pool: ReadPool) -> io::Result<(Self, DiskWriter)> {
        let queue = Arc::new(WriteQueue::new(QUEUE_BYTES_MAX.min(parts.options.memory_bytes / 3), parts.memory.ledger.clone()));
        let writer = DiskWriter::open(parts, pool, queue.clone())?;
        let tier = Self {
            queue,
            reader: writer.reader(),
            writer: Mutex::default(),
            bytes_max: parts.bytes_max,
            #[cfg(test)]
            inline: None,
        };
        Ok((tier, writer))
    }

    /// Queues new content for a hash. Returns `false` if it is not accepted; the old content is then removed.
    pub(super) fn write(&self, hash: u128, content: DiskContent, others: OtherVariants) -> bool {
        let is_queued = self.fits(content.body_bytes()) && self.queue.write(hash, content, others);
        if !is_queued {
            self.remove(hash);
        }
        is_queued
    }

    /// Whether a body of this size may be written.
    pub(super) const fn fits(&self, body_bytes: u64) -> bool {
        body_bytes <= self.bytes_max / 2
    }

    /// Whether the content of a hash has to be [renewed](Self::renew) to outlast unused entries.
    pub(super) fn is_aging(&self, hash: u128) -> bool {
        let renewals = &self.queue.renewals;
        renewals.has_begun() && self.reader.index.place(hash).is_some_and(|place| renewals.is_due(place))
    }

    /// Writes the current content of a hash again, if the queue has room.
    pub(super) fn renew(&self, hash: u128, content: DiskContent) {
        self.queue.renew(hash, content);
    }

    /// Removes the content of a hash. This is never refused.
    pub(super) fn remove(&self, hash: u128) {
        self.queue.remove(hash, || self.reader.index.place(hash).is_some());
    }

    /// The content of a hash that waits to be written.
    pub(super) fn queued(&self, hash: u128) -> Option<DiskContent> {
        self.queue.get(hash).flatten()
    }

    pub(super) fn entry(&self, hash: u128) -> Option<DiskEntry> {
        // In this order, because the writer updates the index before the queue.
        match self.queue.get(hash) {
            Some(content) => content.map(DiskEntry::Queued),
            None => self.reader.index.place(hash).map(DiskEntry::Written),
        }
    }

    /// Whether any segment of format 1 is left.
    pub(super) fn has_legacy(&self) -> bool {
        self.reader.has_legacy()
    }

    /// Whether a record was written in format 1.
    pub(super) fn is_legacy(&self, place: RecordPlace) -> bool {
        self.reader.is_legacy(place.segment)
    }

    /// Reads a record and its bodies on a reader thread.
    pub(super) async fn read(&self, hash: u128, place: RecordPlace) -> Result<DiskContent, ReadError> {
        let reader = self.reader.clone();
        self.reader.pool.try_run(move || reader.read(hash, place)).await.ok_or(ReadError::Unavailable)?
    }

    /// Waits a moment if the writer is far behind.
    pub(super) async fn keep_pace(&self) {
        self.queue.keep_pace().await;
    }

    /// Wakes the writer to save new purges.
    pub(super) fn save_purges(&self) {
        self.queue.wake();
    }

    /// Requests a check of all records against the purges up to `epoch`. Unless it `is_needed`, the writer decides whether that is worthwhile.
    pub(super) fn sweep(&self, epoch: PurgeEpoch, is_needed: bool) {
        self.queue.request_sweep(epoch, is_needed);
    }

    /// Resolves when no restart can undo the earlier removals and purges.
    pub(super) async fn sync(&self) {
        let request = self.queue.request_sync();
        #[cfg(test)]
        if let Some(writer) = &self.inline {
            lock(writer).catch_up();
        }
        self.queue.synced(request).await;
    }

    pub(super) fn report(&self) -> DiskReport {
        DiskReport { bytes_max: self.bytes_max, entries: self.reader.index.len() as u64, ..self.queue.report() }
    }

    /// Writes what is queued and stops the writer. Later content is refused, and a sync returns at once.
    pub(super) fn close(&self) {
        self.queue.close();
        let writer = lock(&self.writer).take();
        if writer.is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("the writer of the cache's disk tier panicked");
        }
        self.queue.suspend();
        self.queue.confirm_sync(u64::MAX);
    }
}

impl Drop for DiskTier {
    fn drop(&mut self) {
        self.close();
    }
}
