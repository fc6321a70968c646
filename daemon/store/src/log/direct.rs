//! Writes that go past the system's page cache and are on the disk when they return.
//!
//! They take half the processor time of a write and a sync, and wait for nothing else: a sync of the file waits for whatever its tables have written as well.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// What such writes have to be aligned to, in memory and in the file. Most disks ask for less.
const ALIGNMENT: usize = 4096;

/// What is written at a time: the buffer grows no larger.
const CHUNK_BYTES: usize = 1 << 20;

/// A file that is written so.
#[derive(Debug)]
pub(crate) struct DirectFile {
    file: File,
    /// Has room for what is written at an aligned place.
    buffer: Vec<u8>,
}

impl DirectFile {
    /// Opens a file that is there. `None`: its file system, or this one's, has no such writes.
    #[cfg(target_os = "linux")]
    pub(crate) fn open(path: &Path) -> Option<Self> {
        use std::os::unix::fs::OpenOptionsExt;

        use rustix::fs::OFlags;

        let flags = i32::try_from((OFlags::DIRECT | OFlags::DSYNC).bits()).ok()?;
        let file = File::options().write(true).custom_flags(flags).open(path).ok()?;
        Some(Self { file, buffer: Vec::new() })
    }

    /// Opens a file that is there. `None`: its file system, or this one's, has no such writes.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn open(_path: &Path) -> Option<Self> {
        None
    }

    /// The first place from `at` on that was ever written; `u64::MAX`: there is none. Where the system cannot tell, `at`.
    #[cfg(target_os = "linux")]
    pub(crate) fn next_written(&self, at: u64) -> u64 {
        use rustix::fs::{SeekFrom, seek};
        use rustix::io::Errno;

        match seek(&self.file, SeekFrom::Data(at)) {
            Ok(next) => next,
            Err(Errno::NXIO) => u64::MAX,
            Err(_) => at,
        }
    }

    /// The first place from `at` on that was ever written: this system cannot tell.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn next_written(&self, at: u64) -> u64 {
        at
    }

    /// Writes whole pages.
    ///
    /// # Errors
    /// Some file systems tell only now that they don't take such writes: [`is_refused`]. Then nothing was written.
    pub(crate) fn write(&mut self, at: u64, pages: &[u8]) -> io::Result<()> {
        for (pages, at) in pages.chunks(CHUNK_BYTES).zip((at..).step_by(CHUNK_BYTES)) {
            if self.buffer.len() < pages.len() + ALIGNMENT {
                self.buffer = vec![0; pages.len() + ALIGNMENT];
            }
            let from = self.buffer.as_ptr().align_offset(ALIGNMENT);
            let aligned = self.buffer.get_mut(from..).and_then(|rest| rest.get_mut(..pages.len())).ok_or(io::ErrorKind::InvalidInput)?;
            aligned.copy_from_slice(pages);
            self.file.write_all_at(aligned, at)?;
        }
        Ok(())
    }
}

/// Whether the file system does not take such writes at all.
pub(crate) fn is_refused(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_are_skipped_and_nothing_that_was_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        let file = File::create(&path).expect("creates");
        file.set_len(64 << 20).expect("resizes");
        file.write_all_at(&[7], 40 << 20).expect("writes");
        let Some(direct) = DirectFile::open(&path) else { return };
        let next = direct.next_written(4096);
        // A file system without holes says that all was written.
        assert!(next == 4096 || (39 << 20..=40 << 20).contains(&next), "{next}");
        assert_eq!(direct.next_written(40 << 20), 40 << 20);
    }

    #[test]
    fn whole_pages_are_written_where_they_belong() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        std::fs::write(&path, vec![1; 4 * ALIGNMENT]).expect("writes");
        let Some(mut direct) = DirectFile::open(&path) else { return };
        for (at, byte) in [(1, 7), (2, 8), (1, 9)] {
            match direct.write(at * ALIGNMENT as u64, &vec![byte; ALIGNMENT]) {
                Err(error) if is_refused(&error) => return,
                written => written.expect("writes"),
            }
        }
        let read = std::fs::read(&path).expect("reads");
        let pages: Vec<u8> = read.chunks(ALIGNMENT).map(|page| page[0]).collect();
        assert_eq!(pages, [1, 9, 8, 1]);
        assert!(read.chunks(ALIGNMENT).all(|page| page.iter().all(|byte| *byte == page[0])));
    }
}
