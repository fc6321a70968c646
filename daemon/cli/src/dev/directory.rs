//! The data directory of `dev`. It has a marker file, is locked while `dev` runs, and is wiped only if it has the marker.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::super::failure::CommandFailure;

/// The marker file, which only `dev` creates.
const MARKER: &str = "isochrone-dev.json";
/// The lock file. The running `dev` holds it and writes its process id into it.
const LOCK: &str = "dev.lock";

/// The state that the marker file keeps between runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DevState {
    /// The format's version.
    pub(super) isochrone_dev: u32,
    /// Each region's peer port, in region order. Members know each other by these ports, so they must not change.
    #[serde(default)]
    pub(super) peer_ports: Vec<u16>,
}

/// The directory while this process owns it. Dropping it unlocks.
#[derive(Debug)]
pub(super) struct DevDirectory {
    root: PathBuf,
    _lock: File,
    /// The state from earlier runs.
    pub(super) state: DevState,
}

impl DevDirectory {
    /// Locks the directory. Creates it if needed, and empties it if `is_fresh`.
    ///
    /// # Errors
    /// If another `dev` holds the lock, or the directory has files that `dev` did not create. It is then left unchanged.
    pub(super) fn take(root: &Path, is_fresh: bool) -> Result<Self, CommandFailure> {
        let unusable = |error: io::Error| CommandFailure::file("use", root, &error);
        fs::create_dir_all(root).map_err(unusable)?;
        let root = &fs::canonicalize(root).map_err(unusable)?;
        reject_foreign_files(root)?;
        let lock = lock(root)?;
        if is_fresh {
            wipe(root).map_err(unusable)?;
        }
        let state = fs::read(root.join(MARKER)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let mut directory = Self { root: root.clone(), _lock: lock, state };
        directory.state.isochrone_dev = 1;
        directory.save()?;
        Ok(directory)
    }

    /// The directory's absolute path.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// A region's own directory.
    pub(super) fn region(&self, region: &str) -> PathBuf {
        self.root.join(region)
    }

    /// Saves the state to the marker file.
    ///
    /// # Errors
    /// When it cannot be written.
    pub(super) fn save(&self) -> Result<(), CommandFailure> {
        let path = self.root.join(MARKER);
        let text = serde_json::to_string(&self.state)
            .map_err(|error| CommandFailure::failed("cannot write the marker file", error.to_string()))?;
        fs::write(&path, text + "\n").map_err(|error| CommandFailure::file("write", &path, &error))
    }
}

fn reject_foreign_files(root: &Path) -> Result<(), CommandFailure> {
    let is_ours = |name: &std::ffi::OsStr| name == MARKER || name == LOCK;
    let mut names =
        fs::read_dir(root).map_err(|error| CommandFailure::file("read", root, &error))?.filter_map(Result::ok).map(|e| e.file_name());
    if root.join(MARKER).is_file() || names.all(|name| is_ours(&name)) {
        return Ok(());
    }
    let detail = format!("it is not empty and has no {MARKER}; nothing was touched");
    Err(CommandFailure::failed(format!("{} was not created by `isochrone dev`", root.display()), detail)
        .advise("Choose another directory with --data-dir."))
}

fn lock(root: &Path) -> Result<File, CommandFailure> {
    let path = root.join(LOCK);
    let failed = |error: io::Error| CommandFailure::file("lock", &path, &error);
    let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {
            file.set_len(0).and_then(|()| file.rewind()).map_err(failed)?;
            writeln!(file, "{}", std::process::id()).map_err(failed)?;
            Ok(file)
        }
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            let _ = (&file).take(32).read_to_string(&mut pid);
            let detail = format!("process {} holds {}", pid.trim(), path.display());
            let advice =
                format!("Stop it (Ctrl-C there, or `kill {}`), or run a second one with --data-dir DIR --port-base 0.", pid.trim());
            Err(CommandFailure::failed("another `isochrone dev` is running", detail).advise(advice))
        }
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

fn wipe(root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            _ if entry.file_name() == LOCK => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fresh_wipes_what_dev_made_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = dir.path().join("own");
        drop(DevDirectory::take(&own, false).expect("taken"));
        fs::create_dir(own.join("us-east")).expect("made");
        drop(DevDirectory::take(&own, false).expect("taken again"));
        assert!(own.join("us-east").exists(), "a restart keeps data");
        drop(DevDirectory::take(&own, true).expect("taken"));
        assert!(!own.join("us-east").exists());

        let foreign = dir.path().join("foreign");
        fs::create_dir(&foreign).expect("made");
        fs::write(foreign.join("thesis.tex"), "years").expect("written");
        for is_fresh in [true, false] {
            let failure = DevDirectory::take(&foreign, is_fresh).expect_err("refused");
            assert!(failure.to_string().contains("--data-dir"), "{failure}");
        }
        assert_eq!(fs::read(foreign.join("thesis.tex")).expect("read"), b"years");
        assert_eq!(fs::read_dir(&foreign).expect("read").count(), 1);
    }

    #[test]
    fn a_second_dev_reports_the_lock_holder() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = DevDirectory::take(dir.path(), false).expect("taken");
        let failure = DevDirectory::take(dir.path(), true).expect_err("refused");
        assert!(failure.to_string().contains(&format!("process {}", std::process::id())), "{failure}");
        drop(first);
        assert!(DevDirectory::take(dir.path(), false).is_ok());
    }

    #[test]
    fn saved_state_is_loaded_at_the_next_run() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut first = DevDirectory::take(dir.path(), false).expect("taken");
        first.state.peer_ports = vec![1, 2, 3];
        first.save().expect("written");
        drop(first);
        assert_eq!(DevDirectory::take(dir.path(), false).expect("taken").state.peer_ports, [1, 2, 3]);
    }
}
