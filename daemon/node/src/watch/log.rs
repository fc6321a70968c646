//! The shared log of recent changes. The committer and the acceptor append to it, and local and remote hubs read it from their own
//! positions.

use std::sync::Mutex;

use isochrone_ident::{Hlc, Namespace, lock};
use isochrone_quorum::{KeyName, Revision};
use isochrone_replica::{ChangePage, ChangePosition, ChangeRecord, Coverage, Missed, Recent, Since};
use tokio::sync::watch;

use crate::options::WallClock;

/// A change log that notifies its readers.
pub(super) struct ChangeLog {
    recent: Mutex<Recent>,
    noted: watch::Sender<ChangePosition>,
    /// Whether every change matters, not only the last one of each key.
    is_strong: bool,
}

impl ChangeLog {
    pub(super) fn new(recent: Recent, is_strong: bool) -> Self {
        Self { recent: Mutex::new(recent), noted: watch::Sender::new(ChangePosition::default()), is_strong }
    }

    /// Subscribes to appends.
    pub(super) fn subscribe(&self) -> watch::Receiver<ChangePosition> {
        self.noted.subscribe()
    }

    /// Appends changes of eventual keys.
    pub(super) fn record<'a>(&self, changes: impl Iterator<Item = (&'a Namespace, ChangeRecord)>) {
        let mut changes = changes.peekable();
        if changes.peek().is_none() {
            return;
        }
        let mut recent = lock(&self.recent);
        for (ns, noted) in changes {
            recent.note(ns, noted);
        }
        let head = recent.head();
        drop(recent);
        self.noted.send_replace(head);
    }

    /// Appends a local accept of a strong key. The timestamp is taken under the lock, so a reader that samples the clock first then sees
    /// every entry up to that time.
    pub(super) fn record_accepted(&self, key: &KeyName, revision: Revision, wall: &WallClock) {
        let version = isochrone_command::revision_version(revision.0);
        let mut recent = lock(&self.recent);
        let noted = ChangeRecord { key: key.key.clone(), version, at: Hlc::at(wall()), is_expiry: false };
        let head = recent.note(&key.namespace, noted);
        drop(recent);
        self.noted.send_replace(head);
    }

    /// See [`Recent::after`].
    pub(super) fn after(&self, ns: &Namespace, place: ChangePosition, most: usize) -> Result<ChangePage, Missed> {
        lock(&self.recent).after(ns, place, most)
    }

    /// See [`Recent::resume`].
    pub(super) fn resume(&self, ns: &Namespace, since: &Since) -> Result<Vec<ChangeRecord>, Missed> {
        let recent = lock(&self.recent);
        if self.is_strong { recent.resume_every(ns, since) } else { recent.resume(ns, since) }
    }

    /// The resume point of a reader that has the whole current log. `coverage` must have been sampled before this call.
    pub(super) fn since(&self, coverage: Coverage) -> Since {
        lock(&self.recent).since(coverage)
    }

    /// See [`Recent::begin_anew`].
    pub(super) fn restart(&self, began: Hlc) {
        lock(&self.recent).begin_anew(began);
    }

    /// See [`Recent::restart_namespace`].
    pub(super) fn restart_namespace(&self, ns: &Namespace, began: Hlc) {
        lock(&self.recent).restart_namespace(ns, began);
    }

    pub(super) fn head(&self) -> ChangePosition {
        lock(&self.recent).head()
    }

    /// The number of logged changes, and their size in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        lock(&self.recent).size()
    }
}
