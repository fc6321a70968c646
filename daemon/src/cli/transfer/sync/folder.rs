//! The directory that `sync` keeps. Changes are staged in its `.isochrone-sync`, and then renamed into place together.
//!
//! The ledger there is on disk before a file changes. After a crash it is therefore known which files may be removed, and that the command is owed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::cli::address::encoded;
use crate::cli::output::tell;
use crate::cli::transfer::paths::{make_parents, relative_path};

const OWN: &str = ".isochrone-sync";

#[derive(Default, Serialize, Deserialize)]
struct SyncLedger {
    /// Namespace and prefix.
    source: String,
    /// The id of the cluster that the files came from. `None` if a daemon or a command of an older release wrote them.
    #[serde(default)]
    cluster_id: Option<String>,
    /// The files that keys have named, percent-encoded.
    files: BTreeSet<String>,
    /// Whether files have changed since the command last succeeded.
    is_command_owed: bool,
}

enum StagedChange {
    /// The file is right already.
    Keep,
    /// This one takes its place.
    Write(PathBuf),
    Remove,
}

/// What one commit did.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct SyncTally {
    pub(super) written: u64,
    pub(super) removed: u64,
    pub(super) failed: u64,
}

/// The directory, locked against a second `sync`.
pub(super) struct SyncFolder {
    root: PathBuf,
    own: File,
    ledger: SyncLedger,
    staged: BTreeMap<String, StagedChange>,
    /// The staged changes that have failed. They are tried again at each commit, and reported only once.
    failing: BTreeSet<String>,
    /// Numbers the staged files.
    parts: u64,
}

impl SyncFolder {
    pub(super) fn open(root: &Path, source: String) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root.join(OWN))?;
        let own = File::open(root.join(OWN))?;
        own.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => io::Error::other("another `isochrone sync` is at work there"),
            fs::TryLockError::Error(error) => error,
        })?;
        let unusable = |why: String| io::Error::other(format!("{why}; remove its {OWN} to begin anew"));
        let ledger: SyncLedger = match unless_absent(fs::read(root.join(OWN).join("ledger")))? {
            Some(text) => serde_json::from_slice(&text).map_err(|error| unusable(format!("its ledger is damaged: {error}")))?,
            None => SyncLedger::default(),
        };
        if ledger.source != source && !ledger.files.is_empty() {
            return Err(unusable(format!("it holds the keys of {:?}", ledger.source)));
        }
        Ok(Self {
            root: root.to_owned(),
            own,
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
        self.owe_command(self.ledger.is_command_owed)
    }

    /// Whether any file came from a key.
    pub(super) fn has_files(&self) -> bool {
        !self.ledger.files.is_empty()
    }

    /// Whether a change has failed and waits for the next commit.
    pub(super) fn has_failing(&self) -> bool {
        !self.failing.is_empty()
    }

    /// Begins a reading of all keys: every file goes at the next commit, unless it is staged until then.
    pub(super) fn begin_anew(&mut self) -> io::Result<()> {
        self.staged = self.ledger.files.iter().map(|name| (name.clone(), StagedChange::Remove)).collect();
        self.failing.clear();
        unless_absent(fs::remove_dir_all(self.own_path("staged")))?;
        fs::create_dir(self.own_path("staged"))
    }

    /// Notes what the file of that path is to hold. `None`: it is to go.
    pub(super) fn stage(&mut self, path: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        // Consul marks folders so.
        if value == Some(b"") && path.last().is_none_or(|last| *last == b'/') {
            return Ok(());
        }
        let name = encoded(path);
        let change = match value {
            None => StagedChange::Remove,
            Some(value) if path_of(&name).is_ok_and(|path| holds(&self.root.join(path), value)) => StagedChange::Keep,
            Some(value) => {
                self.parts += 1;
                let part = self.own_path(&format!("staged/{}", self.parts));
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

    /// Puts what is staged in place. A change that fails holds no other back. It stays staged, because what is in its way may go.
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
        // A file may have to make way for a directory, or the other way round.
        changes.sort_by_key(|(_, change)| !matches!(change, StagedChange::Remove));
        self.ledger.files.extend(changes.iter().filter(|(name, _)| path_of(name).is_ok()).map(|(name, _)| name.clone()));
        self.owe_command(true)?;
        for (name, change) in changes {
            let result = self.apply(&name, &change, &mut tally);
            let is_ours = if result.is_ok() { !matches!(change, StagedChange::Remove) } else { before.contains(&name) };
            if !is_ours {
                self.ledger.files.remove(&name);
            }
            let Err(error) = result else { continue };
            if !reported.contains(&name) {
                tell(&format!("failed \"{name}\": {error}"));
                tally.failed += 1;
            }
            if path_of(&name).is_ok() {
                self.failing.insert(name.clone());
                self.staged.insert(name, change);
            }
        }
        self.owe_command(was_owed || tally.written + tally.removed > 0)?;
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
                // The ledger forgets it next, so it must not come back.
                File::open(target.parent().unwrap_or(&self.root))?.sync_all()?;
                let mut parents = path.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty());
                // It ends at the first that is not empty.
                let _ = parents.try_for_each(|parent| fs::remove_dir(self.root.join(parent)));
            }
        }
        Ok(())
    }

    pub(super) const fn is_command_owed(&self) -> bool {
        self.ledger.is_command_owed
    }

    /// Saves the ledger with that note.
    pub(super) fn owe_command(&mut self, is_owed: bool) -> io::Result<()> {
        self.ledger.is_command_owed = is_owed;
        write_durably(&self.own_path("ledger.new"), &serde_json::to_vec(&self.ledger)?)?;
        fs::rename(self.own_path("ledger.new"), self.own_path("ledger"))?;
        self.own.sync_all()
    }

    fn own_path(&self, name: &str) -> PathBuf {
        self.root.join(OWN).join(name)
    }
}

fn path_of(name: &str) -> io::Result<PathBuf> {
    let path: Vec<u8> = percent_decode_str(name).collect();
    if path.first().is_none_or(|first| *first == b'/') {
        return Err(io::Error::other("what follows the prefix is no relative path: end --prefix with the slash before the files' names"));
    }
    let path = relative_path(&path).map_err(io::Error::other)?;
    if path.starts_with(OWN) { Err(io::Error::other("`sync` keeps its own notes under that name")) } else { Ok(path) }
}

fn holds(file: &Path, value: &[u8]) -> bool {
    let is_alike = fs::symlink_metadata(file).is_ok_and(|about| about.is_file() && about.len() == value.len() as u64);
    is_alike && fs::read(file).is_ok_and(|held| held == value)
}

/// The new file takes the old one's mode and owner, so that a secret stays one.
fn replace(target: &Path, part: &Path) -> io::Result<()> {
    if let Some(old) = unless_absent(fs::symlink_metadata(target))?.filter(fs::Metadata::is_file) {
        // Only root can give files away.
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

    /// Files written, removed and failed by a new process that finds these keys.
    fn sync(root: &Path, keys: &[(&str, &str)]) -> (u64, u64, u64) {
        let mut folder = SyncFolder::open(root, "data/".into()).expect("opens");
        folder.begin_anew().expect("begun");
        keys.iter().for_each(|(key, value)| folder.stage(key.as_bytes(), Some(value.as_bytes())).expect("staged"));
        let tally = folder.commit().expect("committed");
        // A child that another test is forking may still hold the descriptor.
        folder.own.unlock().expect("unlocked");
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
        assert!(holds(&at("a"), b"file") && at("k ö%20").metadata().expect("there").mode() & 0o777 == 0o600);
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
