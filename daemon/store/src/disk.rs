//! The storage medium, and a redb backend that tracks I/O failures and limits unsynced data.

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

use crate::volume::VolumeSpace;
use crate::{OpenError, SimDisk};

/// Where a store keeps its data.
#[derive(Debug, Clone)]
pub enum Medium {
    /// A file, which is created if it does not exist.
    File(PathBuf),
    /// An in-memory disk that can simulate power loss.
    Simulated(SimDisk),
}

impl Medium {
    /// Creates the file if it does not exist, and returns whether it did. `make` builds it under a temporary name that is then renamed, so
    /// a power loss never leaves a partial file.
    pub(crate) fn create_atomically(&self, make: impl FnOnce(Self) -> Result<(), OpenError>) -> Result<bool, OpenError> {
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

    /// Returns the store size from which a new file's log size is derived. A simulated disk gets the smallest log, because simulated
    /// daemons restart often and scan every page of the log each time.
    pub(crate) const fn bytes_for_log(&self, disk_bytes: u64) -> u64 {
        if matches!(self, Self::File(_)) { disk_bytes } else { 0 }
    }

    pub(crate) fn space(&self) -> VolumeSpace {
        let space = match self {
            Self::File(path) => VolumeSpace::at(path),
            Self::Simulated(disk) => disk.space(),
        };
        space.unwrap_or(VolumeSpace::UNLIMITED)
    }

    /// Returns the sync latency to add to the driver's. It is nonzero only for a simulated disk that was slowed down.
    pub(crate) fn extra_sync_latency(&self) -> Duration {
        match self {
            Self::File(_) => Duration::ZERO,
            Self::Simulated(disk) => disk.sync_latency(),
        }
    }

    /// The latency of a simulated disk's reads.
    pub(crate) fn read_latency(&self) -> Duration {
        match self {
            Self::File(_) => Duration::ZERO,
            Self::Simulated(disk) => disk.read_latency(),
        }
    }

    pub(crate) fn refused(&self, detail: &str) -> OpenError {
        OpenError::Disk { medium: self.to_string(), detail: detail.to_owned() }
    }

    pub(crate) fn corrupt(&self, detail: &str) -> OpenError {
        OpenError::Corrupt { medium: self.to_string(), detail: detail.to_owned() }
    }

    pub(crate) fn open_error(&self, error: DatabaseError) -> OpenError {
        match error {
            DatabaseError::DatabaseAlreadyOpen => OpenError::InUse { medium: self.to_string() },
            DatabaseError::Storage(StorageError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.corrupt("not a store file, or its header is missing")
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

/// Opens the file, creating it if it does not exist.
pub(crate) fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Syncs the directory that contains `path`, so that its entries are durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// The I/O failures seen since the store was opened. redb's own errors do not distinguish a failed sync from a failed write.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    sync_failed: AtomicBool,
    write_failed: AtomicBool,
    full: AtomicBool,
    syncs: AtomicU64,
    is_throttled: AtomicBool,
}

impl DiskHealth {
    /// Whether a sync has failed. If so, the disk's contents are unknown, and a later successful sync proves nothing (Rebello et al. 2020,
    /// "Can Applications Recover from fsync Failures?").
    pub(crate) fn sync_failed(&self) -> bool {
        self.sync_failed.load(Ordering::Acquire)
    }

    /// Whether a write has failed for a reason other than a full disk.
    pub(crate) fn write_failed(&self) -> bool {
        self.write_failed.load(Ordering::Acquire)
    }

    /// Whether a write has failed on a full disk since the last call.
    pub(crate) fn take_full(&self) -> bool {
        self.full.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Turns throttling on or off. Throttled writes are synced in small chunks, with a pause after each.
    pub(crate) fn set_throttled(&self, is_throttled: bool) {
        self.is_throttled.store(is_throttled, Ordering::Relaxed);
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.is_throttled.load(Ordering::Relaxed)
    }

    fn record_write(&self, result: &Result<(), BackendError>) {
        if let Err(error) = result {
            let flag = if matches!(error, BackendError::Io(error) if is_full(error)) { &self.full } else { &self.write_failed };
            flag.store(true, Ordering::Release);
        }
    }

    fn record_sync(&self, result: &Result<(), BackendError>) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        if result.is_err() {
            self.sync_failed.store(true, Ordering::Release);
        }
    }
}

/// Whether the error means that the disk is full or a quota is exceeded.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// The backend syncs after this many bytes. Otherwise the log's syncs, and every client write with them, would wait for the whole backlog.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;

/// The sync threshold while throttled. With the pause below, it gives 5 MiB/s. Virtual machine disks have an IOPS limit, so writing
/// thousands of table pages at once would stall client writes.
const THROTTLED_CHUNK_BYTES: u64 = 128 << 10;
const THROTTLE_PAUSE: Duration = Duration::from_millis(25);

/// A backend that records failures in a [`DiskHealth`] and limits the amount of unsynced data.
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
        self.health.record_write(&result);
        result
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.unsynced_bytes.store(0, Ordering::Relaxed);
        let result = self.inner.sync_data();
        self.health.record_sync(&result);
        result
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let result = self.inner.write(offset, data);
        self.health.record_write(&result);
        let (bytes, is_throttled) = (data.len() as u64, self.health.is_throttled());
        let unsynced = self.unsynced_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unsynced >= if is_throttled { THROTTLED_CHUNK_BYTES } else { UNSYNCED_BYTES_MAX } {
            result?;
            self.sync_data()?;
            if is_throttled {
                thread::sleep(THROTTLE_PAUSE);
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
    fn unsynced_bytes_are_bounded() {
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
    fn throttled_writes_are_synced_in_small_chunks_with_pauses() {
        let health = Arc::new(DiskHealth::default());
        let disk = WatchedBackend::new(InMemoryBackend::new(), Arc::clone(&health));
        disk.set_len(1 << 20).expect("there is memory");
        let write = || {
            let (syncs, started) = (health.syncs(), Instant::now());
            (0..8).for_each(|at| disk.write(at * (64 << 10), &vec![7; 64 << 10]).expect("there is memory"));
            (health.syncs() - syncs, started.elapsed() >= 4 * THROTTLE_PAUSE)
        };
        health.set_throttled(true);
        assert_eq!(write(), (4, true));
        health.set_throttled(false);
        assert_eq!(write(), (0, false));
    }
}
