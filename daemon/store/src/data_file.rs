//! Files that can tell whether a read would wait for the disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use redb::{BackendError, StorageBackend};

/// A cache file, or the file that has the tables.
pub(crate) trait DataFile: StorageBackend {
    /// Fills `out` if the kernel has all of those bytes in memory, and returns whether it did. An error is left to the read that waits.
    fn read_without_waiting(&self, offset: u64, out: &mut [u8]) -> bool;
}

#[derive(Debug)]
pub(crate) struct RealFile(pub(crate) File);

impl DataFile for RealFile {
    #[cfg(target_os = "linux")]
    fn read_without_waiting(&self, offset: u64, out: &mut [u8]) -> bool {
        let length = out.len();
        rustix::io::preadv2(&self.0, &mut [io::IoSliceMut::new(out)], offset, rustix::io::ReadWriteFlags::NOWAIT) == Ok(length)
    }

    #[cfg(not(target_os = "linux"))]
    fn read_without_waiting(&self, _: u64, _: &mut [u8]) -> bool {
        false
    }
}

impl StorageBackend for RealFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, offset)?)
    }
}
