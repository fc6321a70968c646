//! The list of recent changes, shared: whoever commits or accepts puts them in, hubs and other daemons read on from where they were.

use std::sync::Mutex;

use isochrone_ident::{Hlc, Namespace, lock};
use isochrone_quorum::{KeyName, Revision};
use isochrone_replica::{Coverage, Missed, Noted, NotedPage, Place, Recent, Since};
use tokio::sync::watch;

use crate::options::WallClock;

/// A list, and word of it.
pub(super) struct ChangeList {
    recent: Mutex<Recent>,
    noted: watch::Sender<Place>,
    /// Whether every change counts, and not only the last of each key.
    is_strong: bool,
}

impl ChangeList {
    pub(super) fn new(recent: Recent, is_strong: bool) -> Self {
        Self { recent: Mutex::new(recent), noted: watch::Sender::new(Place::default()), is_strong }
    }

    /// Changes when something is noted.
    pub(super) fn subscribe(&self) -> watch::Receiver<Place> {
        self.noted.subscribe()
    }

    /// Keys of eventual namespaces have changed.
    pub(super) fn note<'a>(&self, changes: impl Iterator<Item = (&'a Namespace, Noted)>) {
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

    /// A strong key was accepted here with that revision. Its time is taken while the list is locked: so a time that was taken before the list was read
    /// covers all that is in it.
    pub(super) fn note_accepted(&self, key: &KeyName, revision: Revision, wall: &WallClock) {
        let version = isochrone_edge::revision_version(revision.0);
        let mut recent = lock(&self.recent);
        let noted = Noted { key: key.key.clone(), version, at: Hlc::at(wall()), is_expiry: false };
        let head = recent.note(&key.namespace, noted);
        drop(recent);
        self.noted.send_replace(head);
    }

    /// See [`Recent::after`].
    pub(super) fn after(&self, ns: &Namespace, place: Place, most: usize) -> Result<NotedPage, Missed> {
        lock(&self.recent).after(ns, place, most)
    }

    /// See [`Recent::resume`].
    pub(super) fn resume(&self, ns: &Namespace, since: &Since) -> Result<Vec<Noted>, Missed> {
        let recent = lock(&self.recent);
        if self.is_strong { recent.resume_every(ns, since) } else { recent.resume(ns, since) }
    }

    /// How far somebody was told who has `coverage`, which was taken before, and all that is in the list now.
    pub(super) fn since(&self, coverage: Coverage) -> Since {
        lock(&self.recent).since(coverage)
    }

    /// See [`Recent::begin_anew`].
    pub(super) fn begin_anew(&self, began: Hlc) {
        lock(&self.recent).begin_anew(began);
    }

    pub(super) fn head(&self) -> Place {
        lock(&self.recent).head()
    }

    /// Changes that are remembered, and their bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        lock(&self.recent).size()
    }
}
