//! Keeps a runtime's other tasks running while one of them waits for the disk.
//!
//! A client's read of a key goes to an I/O thread before it would wait (see [`crate::eventual::lookup`]). Scans and merges cannot know in
//! advance what they will read, and redb cannot abandon a read. They wait where they are, and the runtime moves to another thread.

use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

/// For this long after a wait, the next read is expected to wait too.
const RECENT: Duration = Duration::from_secs(1);

/// The waits of the reads that hold one kind of lock.
#[derive(Debug)]
pub(crate) struct DiskWaits {
    created: Instant,
    in_progress: AtomicUsize,
    /// Since `created`, or 0 once it has passed.
    recent_until_ms: AtomicU64,
}

impl Default for DiskWaits {
    fn default() -> Self {
        Self { created: Instant::now(), in_progress: AtomicUsize::new(0), recent_until_ms: AtomicU64::new(0) }
    }
}

impl DiskWaits {
    /// Runs a read that waits for the disk.
    pub(crate) fn wait<T>(&self, read: impl FnOnce() -> T) -> T {
        self.in_progress.fetch_add(1, Ordering::Relaxed);
        let result = block_only_this_task(read);
        self.recent_until_ms.store((self.created.elapsed() + RECENT).as_millis() as u64, Ordering::Relaxed);
        self.in_progress.fetch_sub(1, Ordering::Relaxed);
        result
    }

    pub(crate) fn is_recent(&self) -> bool {
        let until_ms = self.recent_until_ms.load(Ordering::Relaxed);
        if until_ms > 0 && self.created.elapsed() >= Duration::from_millis(until_ms) {
            let _ = self.recent_until_ms.compare_exchange(until_ms, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        self.in_progress.load(Ordering::Relaxed) > 0 || self.recent_until_ms.load(Ordering::Relaxed) > 0
    }

    /// Takes such a lock after finding it held.
    #[cold]
    pub(crate) fn wait_for_lock<G>(&self, lock: impl FnOnce() -> G) -> G {
        if self.is_recent() { block_only_this_task(lock) } else { lock() }
    }
}

/// Whether most recent reads of some files had to go to the disk.
#[derive(Debug, Default)]
pub(crate) struct PageCacheMisses(AtomicU8);

impl PageCacheMisses {
    /// The count rises with each miss up to this, and falls with each hit.
    const COUNT_MAX: u8 = 32;

    /// Concurrent calls may count as one.
    pub(crate) fn record(&self, is_hit: bool) {
        let count = self.0.load(Ordering::Relaxed);
        let next = if is_hit { count.saturating_sub(1) } else { Self::COUNT_MAX.min(count + 1) };
        if next != count {
            self.0.store(next, Ordering::Relaxed);
        }
    }

    pub(crate) fn are_frequent(&self) -> bool {
        self.0.load(Ordering::Relaxed) > Self::COUNT_MAX / 2
    }
}

/// A current-thread runtime, as in a simulation, is blocked all the same.
pub(crate) fn block_only_this_task<T>(work: impl FnOnce() -> T) -> T {
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex, mpsc};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_task_runs_while_one_waits_for_the_disk_and_another_for_its_lock() {
        let waits = Arc::new(DiskWaits::default());
        let lock = Arc::new(Mutex::new(()));
        let (end_read, read_ended) = mpsc::channel();
        let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
        let reader = tokio::spawn({
            let (waits, lock, started) = (Arc::clone(&waits), Arc::clone(&lock), started.clone());
            async move {
                let _guard = lock.lock();
                waits.wait(|| started.send(()).is_ok() && read_ended.recv_timeout(Duration::from_secs(60)).is_ok())
            }
        });
        has_started.recv().await;
        let waiter = tokio::spawn(async move { waits.wait_for_lock(|| started.send(()).is_ok() && lock.lock().is_ok()) });
        has_started.recv().await;
        tokio::spawn(async move { end_read.send(()) });
        assert!(reader.await.expect("no panic"), "the third task has not run");
        assert!(waiter.await.expect("no panic"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_is_recent_for_a_second() {
        let waits = DiskWaits::default();
        assert!(!waits.is_recent());
        assert!(waits.wait(|| waits.is_recent()));
        tokio::time::advance(RECENT / 2).await;
        assert!(waits.is_recent());
        tokio::time::advance(RECENT / 2).await;
        assert!(!waits.is_recent());
    }
}
