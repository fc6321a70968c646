//! One file for the log and the tables, so that neither can be lost without the other.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use redb::backends::FileBackend;
use redb::{BackendError, Builder, Database, DatabaseError, StorageBackend};

use super::direct::{DirectFile, is_refused};
use super::shape::{FileShape, PAGE_BYTES};
use crate::disk::{DiskHealth, WatchedBackend, open_file};
use crate::{Medium, OpenError};

/// The two ways to one file. Each has a descriptor of its own: a system tells a failed sync once to each of those that has the file open, and both must learn it.
#[derive(Debug)]
pub(crate) struct StoreFile {
    log: Arc<dyn StorageBackend>,
    /// `None`: the disk is a simulated one.
    path: Option<PathBuf>,
    /// The tables', as if they began where the file does.
    tables: FileTail,
    /// How the file is divided.
    pub(crate) shape: FileShape,
}

impl StoreFile {
    /// Opens the medium, and makes it in the shape `new` when it isn't there; without a first page it has the shape `earlier`. A file stays locked against other processes for as
    /// long as this lives.
    pub(crate) fn open(medium: &Medium, new: FileShape, earlier: FileShape) -> Result<Self, OpenError> {
        let refused = |error: io::Error| medium.refused(&error.to_string());
        let (log, tables) = match medium {
            Medium::File(path) => {
                let file = open_file(path).map_err(refused)?;
                file.try_lock().map_err(|_| OpenError::InUse { medium: medium.to_string() })?;
                let other = open_file(path).map_err(refused)?;
                (backend(file), backend(other))
            }
            Medium::Simulated(disk) => {
                (Arc::new(disk.backend()) as Arc<dyn StorageBackend>, Arc::new(disk.backend()) as Arc<dyn StorageBackend>)
            }
        };
        let path = if let Medium::File(path) = medium { Some(path.clone()) } else { None };
        let bytes = log.len().map_err(|error| refused(error.into()))?;
        // A simulated disk may have lost its power while the file was made; a real one is given its name afterwards.
        let is_cut_off = |at: u64| path.is_some() && (1..=at).contains(&bytes);
        let no_store = || medium.corrupt("it is no store, or most of it is gone");
        if is_cut_off(PAGE_BYTES) {
            return Err(no_store());
        }
        let shape = FileShape::of(&*log, new, earlier).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => medium.corrupt(&error.to_string()),
            _ => refused(error),
        })?;
        if is_cut_off(shape.tables_at()) {
            return Err(no_store());
        }
        Ok(Self { log, path, tables: FileTail { inner: tables, from: shape.tables_at() }, shape })
    }

    /// The log's way to the file.
    pub(crate) fn log(&self) -> LogFile {
        LogFile { backend: Arc::clone(&self.log), direct: self.path.as_deref().and_then(DirectFile::open) }
    }

    /// Opens the tables, or makes them, with `cache_bytes` of page cache. What happens to their part of the disk is noted in `health`.
    pub(crate) fn open_tables(&self, cache_bytes: usize, health: &Arc<DiskHealth>) -> Result<Database, DatabaseError> {
        let mut builder = Builder::new();
        builder.set_cache_size(cache_bytes);
        builder.create_with_backend(WatchedBackend::new(self.tables.clone(), Arc::clone(health)))
    }
}

/// A file whose writes are on the disk when they return.
#[derive(Debug)]
pub(crate) struct LogFile {
    backend: Arc<dyn StorageBackend>,
    direct: Option<DirectFile>,
}

impl LogFile {
    /// Bytes of the file.
    pub(crate) fn len(&self) -> io::Result<u64> {
        Ok(self.backend.len()?)
    }

    pub(crate) fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        Ok(self.backend.read(at, out)?)
    }

    /// The first place from `at` on that was ever written, as far as the system tells; `u64::MAX`: there is none.
    pub(crate) fn next_written(&self, at: u64) -> u64 {
        self.direct.as_ref().map_or(at, |direct| direct.next_written(at))
    }

    /// Writes whole pages that nobody relies on before they are written again.
    pub(crate) fn prepare(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        if let Some(written) = self.write_directly(at, pages) { written } else { Ok(self.backend.write(at, pages)?) }
    }

    /// Writes whole pages and syncs them. After want of room they are not all there.
    pub(crate) fn write(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        if let Some(written) = self.write_directly(at, pages) {
            return written;
        }
        self.backend.write(at, pages)?;
        // Whatever the reason, the pages may be on the disk or not: want of room is no excuse here.
        self.backend.sync_data().map_err(|error| io::Error::other(format!("the sync failed: {error}")))
    }

    /// `None`: there is no such way.
    fn write_directly(&mut self, at: u64, pages: &[u8]) -> Option<io::Result<()>> {
        let written = self.direct.as_mut()?.write(at, pages);
        if written.as_ref().is_err_and(is_refused) {
            self.direct = None;
            return None;
        }
        Some(written)
    }
}

fn backend(file: std::fs::File) -> Arc<dyn StorageBackend> {
    Arc::new(FileBackend::new(file))
}

/// The part of a file from an offset on. Takes no locks of its own: the whole file is locked already.
#[derive(Debug, Clone)]
struct FileTail {
    inner: Arc<dyn StorageBackend>,
    from: u64,
}

impl StorageBackend for FileTail {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len().map(|len| len.saturating_sub(self.from))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(self.from + offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.inner.set_len(self.from + len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.inner.write(self.from + offset, data)
    }
}
