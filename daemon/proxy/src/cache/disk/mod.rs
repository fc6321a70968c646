//! The disk tier: answers outlive the process, and what memory has no room for is found again.
//!
//! ```text
//!   stored, purged ──> queue ──> writer ──> N.bodies  N.bodies ···     bytes, once
//!                      bounded      │       N.pages   N.pages ····     fields, freshness, where the body is: all that a 304 writes
//!                                   │       N.purges                   synced before a purge is answered
//!                                 index <── footers at the start
//!   not in memory ──> index ──> reader ──> checksums ──> memory
//! ```
//!
//! Two threads do all of it; who serves only looks into the index. Segments grow at their ends and go as a whole, the oldest first. Whatever is torn, damaged or gone is a miss. Where the queue
//! is full, an answer is not written, and what lies on the disk in its place is forgotten.

mod files;
mod frame;
mod index;
#[cfg(test)]
mod legacy_tests;
mod log;
mod purges;
mod reader;
mod record;
mod segments;
#[cfg(test)]
pub(super) mod simulated;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use isochrone_ident::lock;
use tokio::sync::oneshot;

use super::DiskReport;
use super::purge::{PurgeLog, PurgeRecord};
use index::DiskIndex;
use log::DiskLog;
use purges::PurgeFile;
use reader::DiskReader;

pub use files::{CacheFiles, FolderFiles};
pub(super) use log::Written;
pub(super) use reader::Recalled;

/// Larger bodies are not written: reading one back would take too long.
const BODY_BYTES_MAX: u64 = 64 << 20;
/// Answers that wait to be written take at most so many bytes.
const QUEUE_BYTES_MAX: u64 = 64 << 20;
/// A large file that comes faster than the disk takes it is held back from here on, and for so long a slice: down to 20 MiB/s.
const PACED_FROM_BYTES: u64 = 4 << 20;
const PACE: Duration = Duration::from_millis(50);
/// After so long, a slice that is still being written is fetched from the origin again.
const RECORD_WAIT: Duration = Duration::from_secs(2);
/// So many changes may wait, those without a body too. Beyond them the disk is given up until the next start.
const QUEUE_JOBS_MAX: usize = 100_000;
/// So many pages may wait to be read.
const READS_MAX: usize = 1024;
/// After so long without work, what was written is synced.
const IDLE: Duration = Duration::from_secs(1);

/// The disk tier of a cache. Dropping it writes what waits.
pub(super) struct DiskTier {
    queue: Arc<WriteQueue>,
    index: Arc<DiskIndex>,
    reads: Option<SyncSender<(u128, oneshot::Sender<Recalled>)>>,
    threads: Vec<JoinHandle<()>>,
    bytes_max: u64,
    /// In virtual time: works when somebody waits for it.
    #[cfg(test)]
    inline: Option<Mutex<DiskWriter>>,
}

enum DiskJob {
    Write {
        hash: u128,
        ticket: u64,
        written: Written,
        bytes: u64,
    },
    Purge(Vec<PurgeRecord>),
    /// Tells when all before it is synced.
    Sync(oneshot::Sender<()>),
    /// Tells when all before it is written.
    Mark(oneshot::Sender<()>),
}

#[derive(Default)]
struct WriteQueue {
    state: Mutex<QueueState>,
    more: Condvar,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<DiskJob>,
    bytes: u64,
    /// The lengths of all files with answers, as the writer saw them last.
    written_bytes: u64,
    is_closed: bool,
    is_given_up: bool,
}

impl QueueState {
    fn give_up(&mut self) {
        self.is_given_up = true;
        self.jobs.clear();
    }
}

impl DiskTier {
    /// Reads back what is there, and begins to write. `log` learns the purges of before.
    pub(super) fn open(files: Arc<dyn CacheFiles>, bytes_max: u64, index_bytes_max: u64, log: &Arc<PurgeLog>) -> io::Result<Self> {
        let writer = DiskWriter::open(files, bytes_max, index_bytes_max, log)?;
        let reader = writer.log.reader().clone();
        let (index, queue) = (reader.index.clone(), Arc::new(WriteQueue::default()));
        queue.state().written_bytes = writer.log.bytes();
        let (reads, asked) = sync_channel(READS_MAX);
        let waiting = queue.clone();
        let threads = vec![
            std::thread::Builder::new().name("cache-writer".to_owned()).spawn(move || writer.run(&waiting))?,
            std::thread::Builder::new().name("cache-reader".to_owned()).spawn(move || answer(&reader, &asked))?,
        ];
        Ok(Self {
            queue,
            index,
            reads: Some(reads),
            threads,
            bytes_max,
            #[cfg(test)]
            inline: None,
        })
    }

    #[cfg(test)]
    pub(super) fn without_threads(files: Arc<dyn CacheFiles>, log: &Arc<PurgeLog>) -> io::Result<Self> {
        let writer = DiskWriter::open(files, QUEUE_BYTES_MAX, 1 << 20, log)?;
        let (index, inline) = (writer.log.reader().index.clone(), Some(Mutex::new(writer)));
        Ok(Self { queue: Arc::default(), index, reads: None, threads: Vec::new(), bytes_max: QUEUE_BYTES_MAX, inline })
    }

    /// Has what is stored under a hash written. `bytes`: those of its bodies.
    pub(super) fn write(&self, hash: u128, written: Written, bytes: u64) {
        if matches!(written, Written::Gone) && !self.index.has(hash) {
            return;
        }
        let mut state = self.queue.state();
        let has_room = bytes <= BODY_BYTES_MAX && state.bytes + bytes <= QUEUE_BYTES_MAX;
        let (written, bytes) = if has_room { (written, bytes) } else { (Written::Gone, 0) };
        let ticket = self.index.expect(hash);
        state.bytes += bytes;
        self.queue.push(state, DiskJob::Write { hash, ticket, written, bytes });
    }

    /// Whether so many more bytes displace nothing.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        let state = self.queue.state();
        state.written_bytes + state.bytes + bytes < self.bytes_max
    }

    /// Gives the writer a moment to catch up, where much waits for it.
    pub(super) async fn keep_pace(&self) {
        if self.queue.state().bytes > PACED_FROM_BYTES {
            self.await_writer(PACE).await;
        }
    }

    /// Waits for a record that is on its way to the disk: memory may not have it.
    pub(super) async fn await_record(&self, hash: u128) {
        if self.index.has(hash) && !self.has(hash) {
            self.await_writer(RECORD_WAIT).await;
        }
    }

    async fn await_writer(&self, patience: Duration) {
        let (mark, reached) = oneshot::channel();
        self.queue.push(self.queue.state(), DiskJob::Mark(mark));
        // A disk that stands still holds no visitor: its queue fills, and then it is passed by.
        drop(tokio::time::timeout(patience, reached).await);
    }

    /// Has a purge written.
    pub(super) fn purge(&self, purge: Vec<PurgeRecord>) {
        self.queue.push(self.queue.state(), DiskJob::Purge(purge));
    }

    /// Resolves when all that was given before is on the disk.
    pub(super) fn synced(&self) -> oneshot::Receiver<()> {
        let (done, synced) = oneshot::channel();
        self.queue.push(self.queue.state(), DiskJob::Sync(done));
        #[cfg(test)]
        if let Some(writer) = &self.inline {
            let jobs = std::mem::take(&mut self.queue.state().jobs);
            writer.lock().expect("one thread").work(jobs, &self.queue).expect("simulated files have room");
        }
        synced
    }

    pub(super) fn report(&self) -> DiskReport {
        let state = self.queue.state();
        DiskReport {
            bytes_max: self.bytes_max,
            bytes: state.written_bytes,
            entries: self.index.len() as u64,
            waiting: state.jobs.len() as u64,
            is_given_up: state.is_given_up,
        }
    }

    /// Whether what lies there for a hash is up to date.
    pub(super) fn has(&self, hash: u128) -> bool {
        self.index.place(hash).is_some()
    }

    /// Reads back what is stored under a hash. `None`: nothing is, or too many are waiting.
    pub(super) fn read(&self, hash: u128) -> Option<oneshot::Receiver<Recalled>> {
        self.index.place(hash)?;
        let (found, recalled) = oneshot::channel();
        #[cfg(test)]
        if let Some(writer) = &self.inline {
            return found.send(writer.lock().expect("one thread").log.reader().recall(hash)?).ok().map(|()| recalled);
        }
        self.reads.as_ref()?.try_send((hash, found)).ok()?;
        Some(recalled)
    }
}

impl Drop for DiskTier {
    fn drop(&mut self) {
        self.reads = None;
        self.queue.state().is_closed = true;
        self.queue.more.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the cache's disk tier panicked");
            }
        }
    }
}

impl WriteQueue {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }

    fn push(&self, mut state: MutexGuard<'_, QueueState>, job: DiskJob) {
        if state.is_given_up {
            return;
        }
        state.jobs.push_back(job);
        if state.jobs.len() > QUEUE_JOBS_MAX {
            state.give_up();
        }
        drop(state);
        self.more.notify_one();
    }

    /// All jobs that wait, as soon as there are any; none after a while without. `None`: there will be no more.
    fn next(&self) -> Option<VecDeque<DiskJob>> {
        let mut state = self.state();
        if state.jobs.is_empty() && !state.is_closed {
            state = self.more.wait_timeout(state, IDLE).unwrap_or_else(PoisonError::into_inner).0;
        }
        if state.jobs.is_empty() && state.is_closed {
            return None;
        }
        Some(std::mem::take(&mut state.jobs))
    }
}

/// Answers those who look for pages.
fn answer(reader: &DiskReader, asked: &Receiver<(u128, oneshot::Sender<Recalled>)>) {
    for (hash, found) in asked {
        if let Some(recalled) = reader.recall(hash) {
            // Who asked may have gone.
            let _ = found.send(recalled);
        }
    }
}

/// What the writing thread has.
struct DiskWriter {
    log: DiskLog,
    purge_file: PurgeFile,
    purges: Arc<PurgeLog>,
}

impl DiskWriter {
    fn open(files: Arc<dyn CacheFiles>, bytes_max: u64, index_bytes_max: u64, purges: &Arc<PurgeLog>) -> io::Result<Self> {
        let (purge_file, is_known) = PurgeFile::open(&files, purges)?;
        let mut log = DiskLog::open(files, bytes_max, index_bytes_max, purges.epoch())?;
        if !is_known {
            log.clear()?;
        }
        Ok(Self { log, purge_file, purges: purges.clone() })
    }

    fn run(mut self, queue: &WriteQueue) {
        while let Some(jobs) = queue.next() {
            if queue.state().is_given_up {
                return self.give_up("it cannot keep up");
            }
            if let Err(error) = self.work(jobs, queue) {
                queue.state().give_up();
                return self.give_up(&error.to_string());
            }
        }
        if let Err(error) = self.log.seal().and_then(|()| self.log.sync()) {
            tracing::warn!(%error, "the cache's disk tier could not be closed; it will be read back all the same");
        }
    }

    /// Does some jobs in their order.
    fn work(&mut self, jobs: VecDeque<DiskJob>, queue: &WriteQueue) -> io::Result<()> {
        // Purges first: what is written after them was judged by them.
        let purges: Vec<_> =
            jobs.iter().filter_map(|job| if let DiskJob::Purge(purge) = job { Some(purge) } else { None }).flatten().copied().collect();
        if !purges.is_empty() {
            self.purge_file.write(&purges, &self.purges)?;
        }
        if jobs.is_empty() {
            self.log.sync()?;
        }
        for job in jobs {
            match job {
                DiskJob::Write { hash, ticket, written, bytes } => {
                    self.log.write(hash, ticket, &written)?;
                    let mut state = queue.state();
                    state.bytes -= bytes;
                    state.written_bytes = self.log.bytes();
                }
                DiskJob::Purge(_) => {}
                DiskJob::Mark(reached) => drop(reached),
                DiskJob::Sync(done) => {
                    self.log.sync()?;
                    // Who asked may have gone.
                    let _ = done.send(());
                }
            }
        }
        Ok(())
    }

    /// Removes all files: what can no longer be kept up to date must not return.
    fn give_up(mut self, why: &str) {
        tracing::error!(why, "the cache's disk tier is given up until the next start");
        // The purges go first. Without them, nothing else is trusted.
        if let Err(error) = self.purge_file.clear().and_then(|()| self.log.clear()) {
            tracing::error!(%error, "the files of the cache's disk tier could not all be removed");
        }
    }
}
