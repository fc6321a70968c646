//! Distinguishes a running backup from a failed one. In a directory, a run holds a file lock, which the OS releases when the process dies.
//! A bucket has no locks.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use super::location::BackupLocation;
use crate::failure::CommandFailure;

pub(super) fn name_of(id: &str) -> String {
    format!("data/{id}/.lock")
}

/// The lock that a backup holds from before it writes its first file until after it writes its manifest.
pub(super) struct RunLock<'a> {
    location: &'a BackupLocation,
    name: String,
    file: Option<File>,
}

fn create(path: &Path) -> io::Result<File> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let new_folders = folder.ancestors().take_while(|folder| !folder.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    folder.ancestors().take(new_folders + 1).try_for_each(|folder| File::open(folder)?.sync_all())?;
    File::options().write(true).create_new(true).mode(0o600).open(&path)
}

impl<'a> RunLock<'a> {
    pub(super) fn acquire(location: &'a BackupLocation, id: &str) -> Result<Self, CommandFailure> {
        let name = name_of(id);
        let file = location.local_path(&name).map(|path| create(&path).map_err(|error| CommandFailure::file("write", &path, &error)));
        let file = file.transpose()?;
        // On a file system without locks, `prune` also fails to lock, and falls back to the age of the files.
        let _ = file.as_ref().map(File::try_lock);
        Ok(Self { location, name, file })
    }

    /// Removes the lock file. If that fails, `prune` removes it.
    pub(super) async fn release(self) {
        if self.file.is_some() {
            let _ = self.location.delete(&self.name).await;
        }
    }

    /// Whether the backup with this id is still running. Returns `None` if locks are not available.
    pub(super) fn is_held(location: &BackupLocation, id: &str) -> Option<bool> {
        let file = match File::open(location.local_path(&name_of(id))?) {
            Ok(file) => file,
            Err(error) => return (error.kind() == io::ErrorKind::NotFound).then_some(false),
        };
        match file.try_lock_shared() {
            Ok(()) => Some(false),
            Err(TryLockError::WouldBlock) => Some(true),
            Err(TryLockError::Error(_)) => None,
        }
    }
}
