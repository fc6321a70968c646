//! The cluster's id, where its data came from, and when it was last backed up.
//!
//! Each member stores the history as a fact and merges it with its peers'. It is not in the council's log, because a daemon of the
//! previous release could not apply a command that it does not know.

use std::collections::BTreeSet;
use std::time::Duration;

use isochrone_ident::{Namespace, NodeId, WallMicros};
use isochrone_store::{Durability, FactKey, ReadError, WriteSet};
use metrics::gauge;
use serde::{Deserialize, Serialize};

use super::peers::PeerRequest;
use super::{BackupContext, BackupError};
use crate::wire::encode;

const HISTORY: FactKey = FactKey::fixed("backup-history");
/// The most former ids, and the most restores, that are kept.
const RECORDS_MAX: usize = 32;

/// A cluster's id: the random number drawn at bootstrap, and again by `council recover`. It is 0 before a daemon has joined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A completed backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The time of its snapshot.
    pub at: WallMicros,
    /// The age from which it is reported as stale. Zero for never.
    pub stale_after: Duration,
    /// Whether it was limited to some namespaces.
    pub is_partial: bool,
}

/// A completed restore of everything in a backup of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// When it ran.
    pub at: WallMicros,
    /// The id of the cluster that was backed up, if the backup has it.
    pub cluster_id: Option<String>,
    /// The stores of that cluster's members.
    pub stores: Vec<String>,
    /// The namespaces that the backup was limited to. Empty for all.
    pub only: BTreeSet<Namespace>,
}

/// What a cluster knows about its own past. Merging is commutative and idempotent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHistory {
    /// The current id.
    pub id: ClusterId,
    /// The ids that it had before `council recover`.
    pub former_ids: BTreeSet<ClusterId>,
    /// The latest restores, oldest first.
    pub restores: BTreeSet<RestoreRecord>,
    /// The last whole and the last partial backup. A counter orders them, so a backup dated in the future does not hide later ones.
    backups: [Option<(u64, BackupRecord)>; 2],
}

impl ClusterHistory {
    /// The last backup of all namespaces. A partial one counts only while there has never been a whole one.
    #[must_use]
    pub fn last_backup(&self) -> Option<&BackupRecord> {
        self.backups.iter().flatten().map(|(_, record)| record).next()
    }

    /// The ids of the clusters whose data this one has taken over in full, by recovery or by restore.
    #[must_use]
    pub fn predecessor_ids(&self) -> BTreeSet<String> {
        let restored = self.restores.iter().filter(|restore| restore.only.is_empty()).filter_map(|restore| restore.cluster_id.clone());
        self.former_ids.iter().map(ToString::to_string).chain(restored).collect()
    }

    pub(super) fn add_backup(&mut self, record: BackupRecord) {
        let last = &mut self.backups[usize::from(record.is_partial)];
        *last = Some((last.as_ref().map_or(0, |(number, _)| number.saturating_add(1)), record));
    }

    /// Ignores the history of another cluster: a daemon that lost its disk may have bootstrapped one under the same node id (M9).
    pub(super) fn merge(&mut self, other: Self) {
        if other.id != self.id {
            return;
        }
        self.former_ids.extend(other.former_ids);
        self.restores.extend(other.restores);
        for (own, other) in self.backups.iter_mut().zip(other.backups) {
            *own = own.take().max(other);
        }
    }

    /// A data directory gets a new id only through `council recover`, so the stored id is a former id of the same cluster.
    fn set_id(&mut self, id: ClusterId) {
        let stored = std::mem::replace(&mut self.id, id);
        if stored != id && stored != ClusterId::default() {
            self.former_ids.insert(stored);
        }
    }

    fn truncate(&mut self) {
        while self.former_ids.len() > RECORDS_MAX {
            self.former_ids.pop_first();
        }
        while self.restores.len() > RECORDS_MAX {
            self.restores.pop_first();
        }
    }
}

impl BackupContext<'_> {
    /// A damaged history counts as empty, and is replaced by the peers'.
    fn stored_history(&self) -> Result<ClusterHistory, BackupError> {
        match self.store.fact(&HISTORY) {
            Err(ReadError::CorruptValue(_)) => Ok(ClusterHistory::default()),
            stored => Ok(stored?.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()),
        }
    }

    /// This member's copy. Fails until the daemon has joined.
    pub(super) fn history(&self) -> Result<ClusterHistory, BackupError> {
        if self.cluster_id == ClusterId::default() {
            return Err(BackupError::Moving);
        }
        let mut history = self.stored_history()?;
        history.set_id(self.cluster_id);
        Ok(history)
    }

    /// Changes this member's copy durably, and updates the metrics.
    pub(super) async fn update_history(&self, change: impl FnOnce(&mut ClusterHistory)) -> Result<ClusterHistory, BackupError> {
        let _turn = self.state.history_lock.lock().await;
        let mut history = self.history()?;
        change(&mut history);
        history.truncate();
        if history != self.stored_history()? {
            let facts = vec![(HISTORY, Some(encode(&history)))];
            self.store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
        }
        let last = history.last_backup();
        gauge!("isochrone_backup_last_success_timestamp_seconds").set(last.map_or(0.0, |last| (last.at.millis() / 1000) as f64));
        gauge!("isochrone_backup_stale_after_seconds").set(last.map_or(0.0, |last| last.stale_after.as_secs_f64()));
        Ok(history)
    }

    /// Sends this member's copy to those nodes, and merges theirs. Nodes that fail are skipped.
    pub(super) async fn exchange_history(&self, nodes: &[NodeId]) -> Result<ClusterHistory, BackupError> {
        let (_, others) = self.call_each::<ClusterHistory>(nodes, &PeerRequest::History(self.history()?)).await;
        self.update_history(|history| others.into_iter().for_each(|other| history.merge(other))).await
    }

    /// Adds to the latest history, and sends the result to every reachable member.
    pub(super) async fn record(&self, change: impl FnOnce(&mut ClusterHistory)) -> Result<(), BackupError> {
        let nodes = self.reachable();
        self.exchange_history(&nodes).await?;
        self.update_history(change).await?;
        self.exchange_history(&nodes).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(id: u64, backups: &[(u64, bool)]) -> ClusterHistory {
        let mut history = ClusterHistory { id: ClusterId(id), ..ClusterHistory::default() };
        for &(at, is_partial) in backups {
            history.add_backup(BackupRecord { at: WallMicros(at), stale_after: Duration::ZERO, is_partial });
        }
        history
    }

    #[test]
    fn the_last_whole_backup_of_this_cluster_wins_whatever_its_clock_said() {
        let mut merged = history(1, &[(900, false)]);
        merged.merge(history(1, &[(900, false), (5, false), (6, true)]));
        merged.merge(history(1, &[(900, false)]));
        merged.merge(history(2, &[(7, false), (8, false), (9, false)]));
        assert_eq!(merged.last_backup().map(|last| last.at), Some(WallMicros(5)));
    }

    #[test]
    fn a_recovered_cluster_remembers_its_former_id() {
        let mut history = ClusterHistory::default();
        [1, 1, 2].into_iter().for_each(|id| history.set_id(ClusterId(id)));
        assert_eq!(history.predecessor_ids(), ["0000000000000001".to_owned()].into());
    }
}
