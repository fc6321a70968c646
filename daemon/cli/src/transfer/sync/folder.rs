//! The directory that `sync` maintains. Changes are staged in its `.isochrone-sync` subdirectory, and then renamed into place together.
//!
//! A ledger in that subdirectory is synced to disk before any file changes. After a crash, it shows which files may be removed, and that
//! the command still has to run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::address::encoded;
use crate::output::print_notice;
use crate::transfer::paths::{make_parents, relative_path};

const STATE_DIR: &str = ".isochrone-sync";

#[derive(Default, Serialize, Deserialize)]
struct SyncLedger {
    /// Namespace and prefix.
    source: String,
    /// The id of the cluster that the files came from. `None` if a daemon or a command of an older release wrote them.
    #[serde(default)]
    cluster_id: Option<String>,
    /// The percent-encoded paths of the files that came from keys.
    files: BTreeSet<String>,
    /// Whether files have changed since the command last succeeded.
    is_command_owed: bool,
}

enum StagedChange {
    /// The file already has the right content.
    Keep,
    /// This staged file replaces it.
    Write(PathBuf),
    Remove,
}

/// The counts of one commit.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct SyncTally {
    pub(super) written: u64,
    pub(super) removed: u64,
    pub(super) failed: u64,
}

/// The directory, locked against a second `sync`.
pub(super) struct SyncFolder {
    root: PathBuf,
    state_dir: File,
    ledger: SyncLedger,
    staged: BTreeMap<String, StagedChange>,
    /// The staged changes that have failed. They are retried at each commit, and reported only once.
    failing: BTreeSet<String>,
    /// A counter for naming staged files.
    parts: u64,
}

impl SyncFolder {
    pub(super) fn open(root: &Path, source: String) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root.join(STATE_DIR))?;
        let state_dir = File::open(root.join(STATE_DIR))?;
        state_dir.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => io::Error::other("another `isochrone sync` is already running in this directory"),
            fs::TryLockError::Error(error) => error,
        })?;
        let unusable = |why: String| io::Error::other(format!("{why}; remove its {STATE_DIR} to start over"));
        let ledger: SyncLedger = match unless_absent(fs::read(root.join(STATE_DIR).join("ledger")))? {
            Some(text) => serde_json::from_slice(&text).map_err(|error| unusable(format!("its ledger is damaged: {error}")))?,
            None => SyncLedger::default(),
        };
        if ledger.source != source && !ledger.files.is_empty() {
            return Err(unusable(format!("it holds the keys of {:?}", ledger.source)));
        }
        Ok(Self {
            root: root.to_owned(),
            state_dir,
            ledger: SyncLedger { source, ..ledger },
            staged: BTreeMap::new(),
            failing: BTreeSet::new(),
            parts: 0,
        })
    }

    pub(super) fn cluster_id(&self) -> Option<&str> {
        self.ledger.cluster_id.as_deref()
    }

    pub(super) fn set_cluster_id(&mut self, id: &str) -> io::Result<()> {
        if self.cluster_id() == Some(id) {
            return Ok(());
        }
        self.ledger.cluster_id = Some(id.to_owned());
        self.set_command_pending(self.ledger.is_command_owed)
    }

    /// Whether any file came from a key.
    pub(super) fn has_files(&self) -> bool {
        !self.ledger.files.is_empty()
    }

    /// Whether a change has failed and waits for the next commit.
    pub(super) fn has_failing(&self) -> bool {
        !self.failing.is_empty()
    }

    /// Starts a full resync. The next commit removes every file whose key has not been staged by then.
    pub(super) fn begin_resync(&mut self) -> io::Result<()> {
        self.staged = self.ledger.files.iter().map(|name| (name.clone(), StagedChange::Remove)).collect();
        self.failing.clear();
        unless_absent(fs::remove_dir_all(self.state_path("staged")))?;
        fs::create_dir(self.state_path("staged"))
    }

    /// Stages the new content of the file at `path`, or its removal if `value` is `None`.
    pub(super) fn stage(&mut self, path: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        // Consul represents a folder as an empty value whose key ends in a slash.
        if value == Some(b"") && path.last().is_none_or(|last| *last == b'/') {
            return Ok(());
        }
        let name = encoded(path);
        let change = match value {
            None => StagedChange::Remove,
            Some(value) if path_of(&name).is_ok_and(|path| has_content(&self.root.join(path), value)) => StagedChange::Keep,
            Some(value) => {
                self.parts += 1;
                let part = self.state_path(&format!("staged/{}", self.parts));
                write_durably(&part, value)?;
                StagedChange::Write(part)
            }
        };
        self.failing.remove(&name);
        match self.staged.insert(name, change) {
            Some(StagedChange::Write(outdated)) => fs::remove_file(outdated),
            _ => Ok(()),
        }
    }

    /// Applies the staged changes. A change that fails does not block the others. It stays staged, because the obstacle may disappear.
    pub(super) fn commit(&mut self) -> io::Result<SyncTally> {
        let (mut tally, before, was_owed) = (SyncTally::default(), self.ledger.files.clone(), self.ledger.is_command_owed);
        let (mut changes, reported) = (Vec::from_iter(std::mem::take(&mut self.staged)), std::mem::take(&mut self.failing));
        changes.retain(|(name, change)| match change {
            StagedChange::Keep => !before.contains(name),
            StagedChange::Write(_) => true,
            StagedChange::Remove => before.contains(name),
        });
        if changes.is_empty() {
            return Ok(tally);
        }
        // Removals go first, because a file may be replaced by a directory or the reverse.
        changes.sort_by_key(|(_, change)| !matches!(change, StagedChange::Remove));
        self.ledger.files.extend(changes.iter().filter(|(name, _)| path_of(name).is_ok()).map(|(name, _)| name.clone()));
        self.set_command_pending(true)?;
        for (name, change) in changes {
            let result = self.apply(&name, &change, &mut tally);
            let is_ours = if result.is_ok() { !matches!(change, StagedChange::Remove) } else { before.contains(&name) };
            if !is_ours {
                self.ledger.files.remove(&name);
            }
            let Err(error) = result else { continue };
            if !reported.contains(&name) {
                print_notice(&format!("failed \"{name}\": {error}"));
                tally.failed += 1;
            }
            if path_of(&name).is_ok() {
                self.failing.insert(name.clone());
                self.staged.insert(name, change);
            }
        }
        self.set_command_pending(was_owed || tally.written + tally.removed > 0)?;
        Ok(tally)
    }

    fn apply(&self, name: &str, change: &StagedChange, tally: &mut SyncTally) -> io::Result<()> {
        let path = path_of(name)?;
        make_parents(&self.root, &path)?;
        let target = self.root.join(&path);
        match change {
            StagedChange::Keep => {}
            StagedChange::Write(part) => {
                replace(&target, part)?;
                tally.written += 1;
            }
            StagedChange::Remove => {
                unless_absent(fs::remove_file(&target))?;
                tally.removed += 1;
                // Sync the removal before the file leaves the ledger, so that it cannot reappear after a crash.
                File::open(target.parent().unwrap_or(&self.root))?.sync_all()?;
                let mut parents = path.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty());
                // Remove empty parent directories. This stops at the first one that is not empty.
                let _ = parents.try_for_each(|parent| fs::remove_dir(self.root.join(parent)));
            }
        }
        Ok(())
    }

    pub(super) const fn is_command_pending(&self) -> bool {
        self.ledger.is_command_owed
    }

    /// Records whether the command still has to run, and saves the ledger.
    pub(super) fn set_command_pending(&mut self, is_owed: bool) -> io::Result<()> {
        self.ledger.is_command_owed = is_owed;
        write_durably(&self.state_path("ledger.new"), &serde_json::to_vec(&self.ledger)?)?;
        fs::rename(self.state_path("ledger.new"), self.state_path("ledger"))?;
        self.state_dir.sync_all()
    }

    fn state_path(&self, name: &str) -> PathBuf {
        self.root.join(STATE_DIR).join(name)
    }
}

fn path_of(name: &str) -> io::Result<PathBuf> {
    let path: Vec<u8> = percent_decode_str(name).collect();
    if path.first().is_none_or(|first| *first == b'/') {
        return Err(io::Error::other(
            "the key does not continue with a relative path after the prefix: end --prefix with the slash before the file names",
        ));
    }
    let path = relative_path(&path).map_err(io::Error::other)?;
    if path.starts_with(STATE_DIR) { Err(io::Error::other("that name is reserved for the state of `sync`")) } else { Ok(path) }
}

fn has_content(file: &Path, value: &[u8]) -> bool {
    let is_alike = fs::symlink_metadata(file).is_ok_and(|about| about.is_file() && about.len() == value.len() as u64);
    is_alike && fs::read(file).is_ok_and(|current| current == value)
}

/// Renames `part` over `target`, keeping the old file's mode and owner so that a secret stays private.
fn replace(target: &Path, part: &Path) -> io::Result<()> {
    if let Some(old) = unless_absent(fs::symlink_metadata(target))?.filter(fs::Metadata::is_file) {
        // Only root can change a file's owner, so a failure is ignored.
        let _ = chown(part, Some(old.uid()), Some(old.gid()));
        fs::set_permissions(part, std::os::unix::fs::PermissionsExt::from_mode(old.mode() & 0o777))?;
    }
    fs::rename(part, target)
}

fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// Syncs these keys as a new process would. Returns the numbers of files written, removed and failed.
    fn sync(root: &Path, keys: &[(&str, &str)]) -> (u64, u64, u64) {
        let mut folder = SyncFolder::open(root, "data/".into()).expect("opens");
        folder.begin_resync().expect("begun");
        keys.iter().for_each(|(key, value)| folder.stage(key.as_bytes(), Some(value.as_bytes())).expect("staged"));
        let tally = folder.commit().expect("committed");
        // A child that another test is forking may still hold the descriptor.
        folder.state_dir.unlock().expect("unlocked");
        (tally.written, tally.removed, tally.failed)
    }

    #[test]
    fn files_follow_their_keys_and_others_stay() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name| dir.path().join(name);
        fs::write(at("mine"), "").expect("written");
        assert_eq!(sync(dir.path(), &[("a/b", "1"), ("a/", ""), ("k ö%20", "1"), ("same", "1")]), (3, 0, 0));
        fs::set_permissions(at("k ö%20"), fs::Permissions::from_mode(0o600)).expect("set");
        assert_eq!(sync(dir.path(), &[("a", "file"), ("k ö%20", "2"), ("same", "1")]), (2, 1, 0));
        assert!(has_content(&at("a"), b"file") && at("k ö%20").metadata().expect("there").mode() & 0o777 == 0o600);
        assert!(SyncFolder::open(dir.path(), "data/typo".into()).is_err());
        assert!(at("mine").exists());
    }

    #[test]
    fn no_key_reaches_outside_or_into_the_ledger() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        sync(&root, &[]);
        symlink(dir.path(), root.join("link")).expect("linked");
        assert_eq!(sync(&root, &[("../x", "1"), ("link/x", "1"), (".isochrone-sync/ledger", "1"), ("good", "1")]), (1, 0, 3));
        assert!(!dir.path().join("x").exists());
        assert_eq!(sync(&root, &[]), (0, 1, 0));
    }
}
