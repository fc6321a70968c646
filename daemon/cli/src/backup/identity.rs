//! Identifies clusters. The name is not enough, because the replacement of a lost cluster usually has the same name.

use isochrone_node::backup::{ClusterHistory, ClusterSurvey};

use super::manifest::BackupManifest;

/// The placeholder id for a backup or a synced directory that an older release wrote without one.
pub(crate) const UNKNOWN_CLUSTER: &str = "unknown";

/// A cluster's id, if known, and its members' store ids. A store never belongs to two clusters.
pub(super) struct ClusterIdentity {
    pub(super) id: Option<String>,
    pub(super) stores: Vec<String>,
}

impl ClusterIdentity {
    pub(super) fn of_backup(manifest: &BackupManifest) -> Self {
        Self { id: manifest.extension.cluster_id.clone(), stores: manifest.stores.clone() }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.id.is_some() && self.id == other.id || self.stores.iter().any(|store| other.stores.contains(store))
    }

    pub(super) fn id_text(&self) -> &str {
        self.id.as_deref().unwrap_or(UNKNOWN_CLUSTER)
    }
}

/// The cluster that a command is connected to.
pub(super) struct LiveCluster {
    pub(super) identity: ClusterIdentity,
    history: ClusterHistory,
}

impl LiveCluster {
    pub(super) fn new(survey: &ClusterSurvey, history: ClusterHistory) -> Self {
        let stores = survey.stores.iter().map(ToString::to_string).collect();
        Self { identity: ClusterIdentity { id: Some(history.id.to_string()), stores }, history }
    }

    /// Whether the backup was made of this cluster.
    pub(super) fn is_source_of(&self, manifest: &BackupManifest) -> bool {
        let source = ClusterIdentity::of_backup(manifest);
        let mut former_ids = self.history.former_ids.iter();
        self.identity.is_same(&source) || former_ids.any(|id| Some(id.to_string()) == source.id)
    }

    /// Whether this cluster may continue the backup's series: it made the backup, or the same namespaces were restored into it from the
    /// cluster that did.
    pub(super) fn continues(&self, manifest: &BackupManifest) -> bool {
        let source = ClusterIdentity::of_backup(manifest);
        let mut restores = self.history.restores.iter();
        self.is_source_of(manifest)
            || restores.any(|restore| {
                let covers = restore.only.is_empty() || !manifest.only.is_empty() && restore.only.is_superset(&manifest.only);
                covers && source.is_same(&ClusterIdentity { id: restore.cluster_id.clone(), stores: restore.stores.clone() })
            })
    }
}
