//! The files of the disk tier.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Append-only files, by name. A simulation can tear what was not synced.
pub trait CacheFiles: Send + Sync + 'static {
    /// The names of all files and their lengths, in no order.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Appends bytes to a file, which is created if necessary. After a failure, part of them may have been written.
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Reads a range of a file; all of it or none.
    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>>;

    /// Makes what was appended to a file durable.
    fn sync(&self, name: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Opens a file for reading, so that a download from it outlasts its removal. With `None`, [`CacheFiles::read`] is used.
    fn open(&self, _name: &str) -> io::Result<Option<File>> {
        Ok(None)
    }
}

/// The files of a directory.
#[derive(Debug)]
pub struct FolderFiles {
    folder: PathBuf,
}

impl FolderFiles {
    /// The files of this directory, which is created if necessary.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn new(folder: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        Ok(Self { folder })
    }
}

impl CacheFiles for FolderFiles {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let about = entry.metadata()?;
            if about.is_file() {
                files.push((entry.file_name().to_string_lossy().into_owned(), about.len()));
            }
        }
        Ok(files)
    }

    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let open = || OpenOptions::new().append(true).create(true).open(self.folder.join(name));
        let mut file = match open() {
            // The directory was deleted while the daemon was running.
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::create_dir_all(&self.folder).and_then(|()| open())?,
            opened => opened?,
        };
        file.write_all(bytes)
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        read_range(&File::open(self.folder.join(name))?, range)
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        File::open(self.folder.join(name))?.sync_data()?;
        File::open(&self.folder)?.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.folder.join(name))
    }

    fn open(&self, name: &str) -> io::Result<Option<File>> {
        File::open(self.folder.join(name)).map(Some)
    }
}

pub(super) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}
