//! What a store lies on, and what that has suffered.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use redb::{BackendError, DatabaseError, StorageBackend, StorageError};

use crate::{OpenError, SimDisk};

/// What a store lies on.
#[derive(Debug, Clone)]
pub enum Medium {
    /// A file, made when it isn't there.
    File(PathBuf),
    /// A disk in memory that can lose power.
    Simulated(SimDisk),
}

impl Medium {
    /// Has a file that isn't there made by `make` under another name first, so that a loss of power never leaves half of one. Tells whether it was made.
    pub(crate) fn make_whole(&self, make: impl FnOnce(Self) -> Result<(), OpenError>) -> Result<bool, OpenError> {
        let Self::File(path) = self else { return Ok(false) };
        if path.exists() {
            return Ok(false);
        }
        let refused = |error: io::Error| self.refused(&error.to_string());
        let new = path.with_extension("new");
        if new.exists() {
            fs::remove_file(&new).map_err(refused)?;
        }
        make(Self::File(new.clone()))?;
        File::open(&new).and_then(|file| file.sync_all()).map_err(refused)?;
        fs::rename(&new, path).map_err(refused)?;
        sync_directory(path).map_err(refused)?;
        Ok(true)
    }

    /// The store's bytes by which a new file's log is measured: a simulated daemon starts often, and looks at every page of its log then.
    pub(crate) const fn bytes_for_log(&self, disk_bytes: u64) -> u64 {
        if matches!(self, Self::File(_)) { disk_bytes } else { 0 }
    }

    /// How long a sync takes beyond what the driver says; only a simulated disk can be slow on purpose.
    pub(crate) fn extra_sync_latency(&self) -> Duration {
        match self {
            Self::File(_) => Duration::ZERO,
            Self::Simulated(disk) => disk.sync_latency(),
        }
    }

    pub(crate) fn refused(&self, detail: &str) -> OpenError {
        OpenError::Disk { medium: self.to_string(), detail: detail.to_owned() }
    }

    pub(crate) fn corrupt(&self, detail: &str) -> OpenError {
        OpenError::Corrupt { medium: self.to_string(), detail: detail.to_owned() }
    }

    pub(crate) fn explain(&self, error: DatabaseError) -> OpenError {
        match error {
            DatabaseError::DatabaseAlreadyOpen => OpenError::InUse { medium: self.to_string() },
            DatabaseError::Storage(StorageError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.corrupt("it is no store, or its header is gone")
            }
            DatabaseError::Storage(StorageError::Io(error)) => self.refused(&error.to_string()),
            other => self.corrupt(&other.to_string()),
        }
    }
}

impl fmt::Display for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Simulated(_) => f.write_str("the simulated disk"),
        }
    }
}

/// Opens the file, and makes it when it isn't there.
pub(crate) fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Makes the names in that file's directory durable.
fn sync_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// What a disk has suffered since the store was opened. The engine's own error doesn't tell a failed sync from a failed write.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    sync_failed: AtomicBool,
    write_failed: AtomicBool,
    full: AtomicBool,
    syncs: AtomicU64,
    has_time: AtomicBool,
}

impl DiskHealth {
    /// A sync failed: what is on the disk is unknown, and syncing again proves nothing (Rebello et al. 2020, "Can Applications Recover from fsync Failures?").
    pub(crate) fn sync_failed(&self) -> bool {
        self.sync_failed.load(Ordering::Acquire)
    }

    /// A write failed for another reason than want of room.
    pub(crate) fn write_failed(&self) -> bool {
        self.write_failed.load(Ordering::Acquire)
    }

    /// Whether a write failed for want of room since this was last asked.
    pub(crate) fn take_full(&self) -> bool {
        self.full.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Says whether there is time for what is written: then it goes in small pieces with rests between them.
    pub(crate) fn set_has_time(&self, has_time: bool) {
        self.has_time.store(has_time, Ordering::Relaxed);
    }

    pub(crate) fn has_time(&self) -> bool {
        self.has_time.load(Ordering::Relaxed)
    }

    fn note_write(&self, result: &Result<(), BackendError>) {
        if let Err(error) = result {
            let flag = if matches!(error, BackendError::Io(error) if is_full(error)) { &self.full } else { &self.write_failed };
            flag.store(true, Ordering::Release);
        }
    }

    fn note_sync(&self, result: &Result<(), BackendError>) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        if result.is_err() {
            self.sync_failed.store(true, Ordering::Release);
        }
    }
}

/// Whether that is want of room.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Once so much was written, it is synced: the syncs of the log would wait for all that has gathered, and every write of a client with them.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;

/// The same while there is time, and how long the disk is left to others then: 5 MiB a second. Disks of virtual machines take so many writes in a while and have all others wait: thousands
/// of the tables' pages at once would have clients' writes wait with them.
const PIECE_BYTES: u64 = 128 << 10;
const REST: Duration = Duration::from_millis(25);

/// A backend whose failures are noted, and that never leaves much to sync.
#[derive(Debug)]
pub(crate) struct WatchedBackend<B> {
    inner: B,
    health: Arc<DiskHealth>,
    unsynced_bytes: AtomicU64,
}

impl<B> WatchedBackend<B> {
    pub(crate) const fn new(inner: B, health: Arc<DiskHealth>) -> Self {
        Self { inner, health, unsynced_bytes: AtomicU64::new(0) }
    }
}

impl<B: StorageBackend> StorageBackend for WatchedBackend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let result = self.inner.set_len(len);
        self.health.note_write(&result);
        result
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.unsynced_bytes.store(0, Ordering::Relaxed);
        let result = self.inner.sync_data();
        self.health.note_sync(&result);
        result
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let result = self.inner.write(offset, data);
        self.health.note_write(&result);
        let (bytes, has_time) = (data.len() as u64, self.health.has_time());
        let unsynced = self.unsynced_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unsynced >= if has_time { PIECE_BYTES } else { UNSYNCED_BYTES_MAX } {
            result?;
            self.sync_data()?;
            if has_time {
                thread::sleep(REST);
            }
            return Ok(());
        }
        result
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn what_is_written_never_waits_for_a_sync_in_large_heaps() {
        let health = Arc::new(DiskHealth::default());
        let disk = WatchedBackend::new(InMemoryBackend::new(), Arc::clone(&health));
        let piece = vec![7; 256 << 10];
        disk.set_len(16 << 20).expect("there is memory");
        let write = |pieces: u64| {
            (0..pieces).for_each(|at| disk.write(at * piece.len() as u64, &piece).expect("there is memory"));
            health.syncs()
        };
        assert_eq!([write(3), write(1), write(3)], [0, 1, 1]);
        disk.sync_data().expect("it is memory");
        assert_eq!([write(3), write(1)], [2, 3]);
    }

    #[test]
    fn with_time_the_tables_write_small_pieces_and_rest_between_them() {
        let health = Arc::new(DiskHealth::default());
        let disk = WatchedBackend::new(InMemoryBackend::new(), Arc::clone(&health));
        disk.set_len(1 << 20).expect("there is memory");
        let write = || {
            let (syncs, started) = (health.syncs(), Instant::now());
            (0..8).for_each(|at| disk.write(at * (64 << 10), &vec![7; 64 << 10]).expect("there is memory"));
            (health.syncs() - syncs, started.elapsed() >= 4 * REST)
        };
        health.set_has_time(true);
        assert_eq!(write(), (4, true));
        health.set_has_time(false);
        assert_eq!(write(), (0, false));
    }
}
