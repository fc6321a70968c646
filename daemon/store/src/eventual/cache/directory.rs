//! The directory of cache files, on a real or a simulated disk.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::block::FileId;
use crate::Medium;
use crate::data_file::{DataFile, RealFile};
use crate::disk::sync_directory;
use crate::sim_disk::SimDirectory;

const EXTENSION: &str = ".entries-v1";

pub(super) type FileHandle = Arc<dyn DataFile>;

/// Returns the directory that holds the cache files of the store at `store`.
#[must_use]
pub fn cache_directory(store: &Path) -> PathBuf {
    let mut path = store.as_os_str().to_owned();
    path.push("-cache");
    path.into()
}

#[derive(Clone)]
pub(super) enum CacheDirectory {
    Real(PathBuf),
    Simulated(SimDirectory),
}

fn path_of(directory: &Path, id: FileId) -> PathBuf {
    directory.join(format!("{id:010}{EXTENSION}"))
}

impl CacheDirectory {
    pub(super) fn of(medium: &Medium) -> Self {
        match medium {
            Medium::File(store) => Self::Real(cache_directory(store)),
            Medium::Simulated(disk) => Self::Simulated(disk.directory()),
        }
    }

    /// Lists the cache files, and ignores any others.
    pub(super) fn list(&self) -> io::Result<Vec<FileId>> {
        let entries = match self {
            Self::Simulated(directory) => return Ok(directory.list()?.into_iter().filter_map(FileId::new).collect()),
            Self::Real(directory) if !directory.try_exists()? => return Ok(Vec::new()),
            Self::Real(directory) => fs::read_dir(directory)?,
        };
        let mut ids = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            ids.extend(name.to_str().and_then(|name| name.strip_suffix(EXTENSION)?.parse::<FileId>().ok()));
        }
        Ok(ids)
    }

    pub(super) fn open(&self, id: FileId) -> io::Result<FileHandle> {
        match self {
            Self::Real(directory) => Ok(Arc::new(RealFile(File::open(path_of(directory, id))?))),
            Self::Simulated(directory) => Ok(Arc::new(directory.open(id.get()))),
        }
    }

    /// Creates an empty file. It may vanish in a power loss until [`Self::sync`] is called.
    pub(super) fn create(&self, id: FileId) -> io::Result<FileHandle> {
        let directory = match self {
            Self::Real(directory) => directory,
            Self::Simulated(directory) => return Ok(Arc::new(directory.create(id.get())?)),
        };
        if !directory.exists() {
            fs::create_dir(directory)?;
            sync_directory(directory)?;
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path_of(directory, id))?;
        Ok(Arc::new(RealFile(file)))
    }

    pub(super) fn remove(&self, id: FileId) -> io::Result<()> {
        match self {
            Self::Real(directory) => fs::remove_file(path_of(directory, id)),
            Self::Simulated(directory) => directory.remove(id.get()),
        }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        match self {
            // A directory that was deleted has nothing to sync, and one that cannot be opened is synced by the kernel a little later.
            Self::Real(directory) => File::open(directory).map_or(Ok(()), |directory| directory.sync_all()),
            Self::Simulated(_) => Ok(()),
        }
    }
}
