//! The single file that holds both the WAL and the tables, so that neither can be lost without the other.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use redb::{BackendError, Builder, Database, DatabaseError, StorageBackend};

use super::direct::{DirectFile, is_refused};
use super::layout::{FileLayout, PAGE_BYTES};
use super::reserve::DiskReserve;
use crate::data_file::{DataFile, RealFile};
use crate::disk::{DiskHealth, WatchedBackend, is_full, open_file};
use crate::disk_waits::DiskWaits;
use crate::sim_disk::SimDirectory;
use crate::volume::allocate;
use crate::{Medium, OpenError};

/// Two handles to one file, for the WAL and for the tables. They use separate descriptors, because the OS reports a failed sync once per
/// descriptor and both must see it.
#[derive(Debug)]
pub(crate) struct StoreFile {
    log: Arc<dyn StorageBackend>,
    blocks: Arc<FileBlocks>,
    /// `None` for a simulated disk.
    path: Option<PathBuf>,
    /// The tables' part of the file, with offsets relative to its start.
    tables: FileTail,
    /// How the file is divided.
    pub(crate) layout: FileLayout,
}

impl StoreFile {
    /// Opens the medium. A new file gets the layout `new`, and an existing file without a header page has the layout `earlier`. The file
    /// stays locked against other processes until this is dropped.
    pub(crate) fn open(medium: &Medium, new: FileLayout, earlier: FileLayout) -> Result<Self, OpenError> {
        let refused = |error: io::Error| medium.refused(&error.to_string());
        let (log, tables, blocks) = match medium {
            Medium::File(path) => {
                let file = open_file(path).map_err(refused)?;
                file.try_lock().map_err(|_| OpenError::InUse { medium: medium.to_string() })?;
                let other = open_file(path).map_err(refused)?;
                let blocks = FileBlocks::Real(open_file(path).map_err(refused)?);
                (backend(file), backend(other), blocks)
            }
            Medium::Simulated(disk) => {
                let handle = || Arc::new(disk.main_file()) as Arc<dyn DataFile>;
                (handle(), handle(), FileBlocks::Simulated(disk.directory()))
            }
        };
        let path = if let Medium::File(path) = medium { Some(path.clone()) } else { None };
        let bytes = log.len().map_err(|error| refused(error.into()))?;
        // A simulated disk may have lost power while the file was being created. A real file is renamed into place only when it is
        // complete.
        let is_truncated = |at: u64| path.is_some() && (1..=at).contains(&bytes);
        let no_store = || medium.corrupt("not a store file, or truncated");
        if is_truncated(PAGE_BYTES) {
            return Err(no_store());
        }
        let layout = FileLayout::of(&*log, new, earlier).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => medium.corrupt(&error.to_string()),
            _ => refused(error),
        })?;
        if is_truncated(layout.tables_at()) {
            return Err(no_store());
        }
        let reserve = Arc::new(DiskReserve::open(medium));
        let tables = FileTail { inner: tables, from: layout.tables_at(), reserve, waits: Arc::default() };
        Ok(Self { log, blocks: Arc::new(blocks), path, tables, layout })
    }

    pub(crate) const fn reserve(&self) -> &Arc<DiskReserve> {
        &self.tables.reserve
    }

    /// The waits of the tables' reads.
    pub(crate) const fn waits(&self) -> &Arc<DiskWaits> {
        &self.tables.waits
    }

    /// Returns the WAL's handle to the file.
    pub(crate) fn log(&self) -> LogFile {
        LogFile {
            backend: Arc::clone(&self.log),
            direct: self.path.as_deref().and_then(DirectFile::open),
            blocks: Arc::clone(&self.blocks),
            reserve: Arc::clone(self.reserve()),
        }
    }

    /// Opens or creates the tables, with `cache_bytes` of page cache. Their I/O failures are recorded in `health`.
    pub(crate) fn open_tables(&self, cache_bytes: usize, health: &Arc<DiskHealth>) -> Result<Database, DatabaseError> {
        let mut builder = Builder::new();
        builder.set_cache_size(cache_bytes);
        builder.create_with_backend(WatchedBackend::new(self.tables.clone(), Arc::clone(health)))
    }
}

/// The handle through which the file's blocks are allocated.
#[derive(Debug)]
enum FileBlocks {
    Real(File),
    Simulated(SimDirectory),
}

/// A file whose writes are durable when they return.
#[derive(Debug)]
pub(crate) struct LogFile {
    backend: Arc<dyn StorageBackend>,
    direct: Option<DirectFile>,
    blocks: Arc<FileBlocks>,
    pub(crate) reserve: Arc<DiskReserve>,
}

impl LogFile {
    /// The file's length in bytes.
    pub(crate) fn len(&self) -> io::Result<u64> {
        Ok(self.backend.len()?)
    }

    pub(crate) fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        Ok(self.backend.read(at, out)?)
    }

    /// Returns the first offset at or after `at` that is not known to be in a hole, or `u64::MAX` if there is none.
    pub(crate) fn next_written(&self, at: u64) -> u64 {
        self.direct.as_ref().map_or(at, |direct| direct.next_written(at))
    }

    /// Allocates a range. Returns `false` if the disk is full. Any other failure is left for the write to report.
    pub(crate) fn allocate(&self, at: u64, bytes: u64) -> bool {
        let allocated = match &*self.blocks {
            FileBlocks::Real(file) => allocate(file, at, bytes),
            FileBlocks::Simulated(directory) => directory.allocate(at, bytes),
        };
        !allocated.is_err_and(|error| is_full(&error))
    }

    /// Writes whole pages of zeros. They need not be durable, because they are overwritten before use.
    pub(crate) fn prepare(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        if let Some(written) = self.write_directly(at, pages) { written } else { Ok(self.backend.write(at, pages)?) }
    }

    /// Writes whole pages and syncs them. If the disk is full and the reserve is used up, some may be missing.
    pub(crate) fn write(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        Arc::clone(&self.reserve).write(pages.len(), || self.write_and_sync(at, pages))
    }

    fn write_and_sync(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        if let Some(written) = self.write_directly(at, pages) {
            return written;
        }
        self.backend.write(at, pages)?;
        // After any failed sync the pages may or may not be on disk, so the error must not be reported as a full disk.
        self.backend.sync_data().map_err(|error| io::Error::other(format!("the sync failed: {error}")))
    }

    /// Returns `None` if direct I/O is unavailable.
    fn write_directly(&mut self, at: u64, pages: &[u8]) -> Option<io::Result<()>> {
        let written = self.direct.as_mut()?.write(at, pages);
        if written.as_ref().is_err_and(is_refused) {
            self.direct = None;
            return None;
        }
        Some(written)
    }
}

fn backend(file: File) -> Arc<dyn DataFile> {
    Arc::new(RealFile(file))
}

/// The part of a file that starts at an offset. It takes no locks, because the whole file is already locked.
#[derive(Debug, Clone)]
struct FileTail {
    inner: Arc<dyn DataFile>,
    from: u64,
    reserve: Arc<DiskReserve>,
    waits: Arc<DiskWaits>,
}

impl StorageBackend for FileTail {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len().map(|len| len.saturating_sub(self.from))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if self.inner.read_without_waiting(self.from + offset, out) {
            return Ok(());
        }
        self.waits.wait(|| self.inner.read(self.from + offset, out))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.inner.set_len(self.from + len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.reserve.write(data.len(), || Ok(self.inner.write(self.from + offset, data)?))?)
    }
}
