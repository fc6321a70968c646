//! The volume that holds a store: its free space, and allocating blocks before they are written.

use std::fs::File;
use std::io;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend};

use crate::disk::open_file;

/// The size of a file system, and how much of it an unprivileged process can still use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeSpace {
    /// Its size.
    pub total_bytes: u64,
    /// What is free.
    pub free_bytes: u64,
}

impl VolumeSpace {
    pub(crate) const UNLIMITED: Self = Self { total_bytes: u64::MAX, free_bytes: u64::MAX };

    /// Returns the space of the volume on which `path` is or would be created. `None` if the file system does not report it.
    #[must_use]
    pub fn at(path: &Path) -> Option<Self> {
        let stats = path.ancestors().chain([Path::new(".")]).find_map(|path| rustix::fs::statvfs(path).ok())?;
        let space =
            Self { total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize), free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize) };
        (space.total_bytes > 0).then_some(space)
    }
}

/// Allocates the blocks of a range, so that writing it needs no free space. The file's length and contents stay as they are.
#[cfg(target_os = "linux")]
pub(crate) fn allocate(file: &File, at: u64, bytes: u64) -> io::Result<()> {
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, at, bytes))?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allocate(_file: &File, _at: u64, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Opens or creates a small database that can be written on a full disk, because it always owns blocks for twice its length.
///
/// # Errors
/// As [`Database::create`].
pub fn open_preallocated(path: &Path) -> Result<Database, DatabaseError> {
    let file = open_file(path)?;
    file.try_lock().map_err(|_| DatabaseError::DatabaseAlreadyOpen)?;
    let backend = PreallocatedFile { inner: FileBackend::new(open_file(path)?), file };
    backend.allocate_for(backend.file.metadata()?.len());
    Database::builder().create_with_backend(backend)
}

#[derive(Debug)]
struct PreallocatedFile {
    inner: FileBackend,
    file: File,
}

impl PreallocatedFile {
    fn allocate_for(&self, len: u64) {
        const BYTES_MIN: u64 = 2 << 20;
        // Without the blocks, a write still succeeds if the disk has space by then.
        drop(allocate(&self.file, 0, (2 * len).max(BYTES_MIN)));
    }
}

impl StorageBackend for PreallocatedFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.inner.set_len(len)?;
        self.allocate_for(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.inner.write(offset, data)
    }
}
