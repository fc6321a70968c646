//! The way readers reach the tables, and how they are kept out while the disk is opened again.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use isochrone_ident::lock;

use super::tables::TableSnapshot;

/// How often, at most, the committer looks whether the last reader has left before it opens the disk again.
const READERS_CHECKS_MAX: u32 = 20_000;
const READERS_CHECK_EVERY: Duration = Duration::from_micros(100);

/// Why the tables were not read.
#[derive(Debug)]
pub(super) enum TablesUnread {
    /// The store was closed, or the disk could not be opened again.
    Closed,
    /// The disk, or the engine, refused.
    Disk(String),
    /// What is stored does not read back.
    Corrupt(String),
}

impl<E: Into<redb::Error>> From<E> for TablesUnread {
    fn from(error: E) -> Self {
        Self::Disk(error.into().to_string())
    }
}

/// The tables as some commit left them; `None` once the gate was shut.
pub(super) type PinnedTables = Arc<ArcSwapOption<TableSnapshot>>;

/// The tables as the last commit left them, behind a gate.
pub(super) struct TableGate {
    /// `None` while the disk is opened again, and when it is closed.
    snapshot: ArcSwapOption<TableSnapshot>,
    /// Held by the committer for as long as it works on the disk.
    turn: Mutex<()>,
    pinned: Mutex<Vec<Weak<ArcSwapOption<TableSnapshot>>>>,
}

impl TableGate {
    pub(super) fn new(snapshot: TableSnapshot) -> Self {
        Self { snapshot: ArcSwapOption::from_pointee(snapshot), turn: Mutex::new(()), pinned: Mutex::default() }
    }

    /// Reads what the last commit left. After an error of the disk the engine refuses every read until the committer, which had it, has opened the disk again: so whoever
    /// meets one waits for the committer's turn to end and tries once more.
    pub(super) fn read<T>(&self, read: impl Fn(&TableSnapshot) -> Result<T, TablesUnread>) -> Result<T, TablesUnread> {
        let first = self.snapshot.load().as_deref().map(&read);
        match first {
            Some(Ok(found)) => return Ok(found),
            Some(Err(TablesUnread::Corrupt(detail))) => return Err(TablesUnread::Corrupt(detail)),
            Some(Err(_)) | None => drop(self.turn()),
        }
        self.snapshot.load().as_deref().map_or(Err(TablesUnread::Closed), read)
    }

    /// The committer's turn begins: until it ends, readers who meet an error wait.
    pub(super) fn turn(&self) -> MutexGuard<'_, ()> {
        lock(&self.turn)
    }

    /// Keeps what the last commit left readable past later ones.
    pub(super) fn pin(&self) -> PinnedTables {
        let mut pinned = lock(&self.pinned);
        let tables = Arc::new(ArcSwapOption::new(self.snapshot.load_full()));
        pinned.retain(|earlier| earlier.strong_count() > 0);
        pinned.push(Arc::downgrade(&tables));
        tables
    }

    /// Shows a commit.
    pub(super) fn show(&self, snapshot: TableSnapshot) {
        self.snapshot.store(Some(Arc::new(snapshot)));
    }

    /// Takes the tables away and waits until nobody uses them, since the engine holds its file for as long as anybody reads.
    pub(super) fn shut(&self) {
        let Some(old) = self.snapshot.swap(None) else { return };
        let mut old: Vec<_> = lock(&self.pinned).drain(..).filter_map(|tables| tables.upgrade()?.swap(None)).chain([old]).collect();
        old.dedup_by(|one, other| Arc::ptr_eq(one, other));
        for _ in 0..READERS_CHECKS_MAX {
            if old.iter().all(|tables| Arc::strong_count(tables) == 1) {
                return;
            }
            thread::sleep(READERS_CHECK_EVERY);
        }
    }
}
