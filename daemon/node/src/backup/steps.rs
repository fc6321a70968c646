//! What the commands ask of a daemon, in postcard. Every step may be repeated. A new form of a step is a new variant at the end.

use std::time::Duration;

use isochrone_ident::{ClusterName, Namespace, NodeId, StoreId, WallMicros};
use serde::{Deserialize, Serialize};

use super::{BackupEntry, BackupRecord, EntryPlace, RestoreRecord};

/// An image that nobody has asked to keep for so long is dropped: its command has died.
pub const IMAGE_LEASE: Duration = Duration::from_secs(60);

/// One step of a backup or a restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum BackupStep {
    /// Waits, so long at most, until replicas have all eventual writes that were acknowledged before (B3). Answers a [`ClusterSurvey`].
    Survey(Duration),
    /// Takes images of the strong stores, pausing their writes for so long at most (B1). Answers a [`StrongCut`].
    Cut(Duration),
    /// Keeps the images for another [`IMAGE_LEASE`].
    Keep(StrongCut),
    /// Drops the images.
    Release(StrongCut),
    /// Reads a namespace. Answers an [`EntryPage`].
    Read(Namespace, PageSource, PageCursor),
    /// Makes keys what the entries say, durably.
    Write(Namespace, Vec<BackupEntry>),
    /// Has all later revisions and fencing tokens exceed this number (B4).
    Raise(u64),
    /// Returns the [`ClusterHistory`](super::ClusterHistory), merged from all reachable members.
    History,
    /// Records a completed backup in the history.
    RecordBackup(BackupRecord),
    /// Records a completed restore in the history.
    RecordRestore(RestoreRecord),
}

/// The cluster as a daemon finds it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterSurvey {
    /// Its name.
    pub cluster: ClusterName,
    /// The cluster file in force.
    pub cluster_file: String,
    /// That file's revision.
    pub revision: u64,
    /// Its members' stores, by which it is told from a new cluster of the same name.
    pub stores: Vec<StoreId>,
    /// When the survey began.
    pub at: WallMicros,
    /// Those who answered, nearest first.
    pub nodes: Vec<NodeId>,
    /// The others, with their regions.
    pub silent: Vec<String>,
    /// `Some`: eventual writes after that time may not have reached those who answered.
    pub lags_since: Option<WallMicros>,
}

/// Images of one moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StrongCut {
    /// Drawn at random.
    pub id: u128,
    /// The moment.
    pub at: WallMicros,
    /// Who holds them, nearest first.
    pub nodes: Vec<NodeId>,
    /// The highest floor in them.
    pub floor: u64,
}

/// What pages are read from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PageSource {
    /// The images of this cut, or else the eventual stores.
    pub cut: Option<u128>,
    /// The nodes of the cut or the survey.
    pub nodes: Vec<NodeId>,
    /// Whether replicas lag, so that all are read and not only the nearest.
    pub is_lagging: bool,
    /// What has expired by then is left out.
    pub at: WallMicros,
}

/// Where a page begins. The default is the beginning.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PageCursor {
    pub(super) slot: u16,
    pub(super) after: Option<EntryPlace>,
    /// How many slots are expected to fill a page.
    pub(super) slots: u16,
}

impl Default for PageCursor {
    fn default() -> Self {
        Self { slot: 0, after: None, slots: 1024 }
    }
}

/// Some keys of a namespace, in order.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct EntryPage {
    /// Those that a reader finds. Of the sagas' namespace, an empty value for each saga that is under way.
    pub entries: Vec<BackupEntry>,
    /// The highest revision or fencing token that was met.
    pub height: u64,
    /// `None` at the end.
    pub next: Option<PageCursor>,
}
