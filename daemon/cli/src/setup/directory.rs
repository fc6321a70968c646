//! The configuration directory while it is being filled. Nothing is overwritten, and a failed command removes what it wrote.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

use super::interrupted::{MARKER, write_marker};
use super::service::ServiceAccount;
use crate::failure::CommandFailure;

/// Who may read a file.
#[derive(Debug, Clone, Copy)]
pub(super) enum Readers {
    /// The user who runs the command, and not the service.
    Owner,
    /// That user and the service.
    Daemon,
    Everyone,
}

/// Removes its files when dropped, unless it was committed.
pub(super) struct ConfigDirectory {
    path: PathBuf,
    account: Option<ServiceAccount>,
    uncommitted: Vec<PathBuf>,
    /// The locked [`MARKER`], from [`Self::begin`] until the commit.
    marker: Option<File>,
}

impl ConfigDirectory {
    /// Creates the directory if needed, and checks that none of `names` exists in it.
    pub(super) fn open(path: &Path, names: &[&str], account: Option<ServiceAccount>) -> Result<Self, CommandFailure> {
        let existing: Vec<&str> = names.iter().copied().filter(|name| fs::symlink_metadata(path.join(name)).is_ok()).collect();
        if !existing.is_empty() {
            return Err(CommandFailure::failed(format!("{} already has {}", path.display(), existing.join(", ")), "nothing was changed")
                .advise(
                    "If this machine is set up, start its daemon. To set it up again, stop the daemon and move these files \
                    and its data away.",
                ));
        }
        let path = create_dir(path, 0o750, None, account.map(|account| account.gid))?;
        Ok(Self { path, account, uncommitted: Vec::new(), marker: None })
    }

    /// Call it before anything is written to either directory.
    pub(super) fn begin(&mut self, data_dir: &Path) -> Result<(), CommandFailure> {
        self.marker = Some(write_marker(&self.path, data_dir).map_err(|error| file_failure("write", &self.path.join(MARKER), &error))?);
        Ok(())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn write(&mut self, name: &str, text: &str, readers: Readers) -> Result<(), CommandFailure> {
        let path = self.path.join(name);
        let (mode, group) = match (readers, self.account) {
            (Readers::Everyone, _) => (0o644, None),
            (Readers::Daemon, Some(account)) => (0o640, Some(account.gid)),
            _ => (0o600, None),
        };
        let mut write = || {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
            self.uncommitted.push(path.clone());
            fchown(&file, None, group)?;
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        write().map_err(|error| file_failure("write", &path, &error))
    }

    /// Keeps the files, and returns their paths.
    pub(super) fn commit(&mut self) -> Result<Vec<PathBuf>, CommandFailure> {
        let sync = || File::open(&self.path)?.sync_all();
        let committed = sync().and_then(|()| fs::remove_file(self.path.join(MARKER))).and_then(|()| sync());
        committed.map_err(|error| file_failure("sync", &self.path, &error))?;
        self.marker = None;
        Ok(std::mem::take(&mut self.uncommitted))
    }
}

impl Drop for ConfigDirectory {
    fn drop(&mut self) {
        for path in &self.uncommitted {
            let _ = fs::remove_file(path);
        }
        if self.marker.is_some() {
            let _ = fs::remove_file(self.path.join(MARKER));
        }
    }
}

/// Returns the directory's absolute path. The mode and owners apply only if it is new.
pub(super) fn create_dir(path: &Path, mode: u32, uid: Option<u32>, gid: Option<u32>) -> Result<PathBuf, CommandFailure> {
    let create = || {
        if !path.is_dir() {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            DirBuilder::new().mode(0o700).create(path)?;
            chown(path, uid, gid)?;
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        fs::canonicalize(path)
    };
    create().map_err(|error| file_failure("create", path, &error))
}

pub(super) fn file_failure(doing: &str, path: &Path, error: &io::Error) -> CommandFailure {
    let failure = CommandFailure::file(doing, path, error);
    if error.kind() == io::ErrorKind::PermissionDenied {
        failure.advise("Run it with sudo, or pass --dir and --data-dir.")
    } else {
        failure
    }
}
