//! Identifies clusters. The name is not enough, because the replacement of a lost cluster usually has the same name.

use isochrone_node::backup::{ClusterHistory, ClusterSurvey};

use super::manifest::BackupManifest;

/// The placeholder id for a daemon of an older release, which reports none.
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
    /// `None` if the daemon runs an older release.
    pub(super) history: Option<ClusterHistory>,
}

impl LiveCluster {
    pub(super) fn new(survey: &ClusterSurvey, history: Option<ClusterHistory>) -> Self {
        let (id, stores) = (history.as_ref().map(|history| history.id.to_string()), survey.stores.iter().map(ToString::to_string));
        Self { identity: ClusterIdentity { id, stores: stores.collect() }, history }
    }

    /// Whether the backup was made of this cluster.
    pub(super) fn is_source_of(&self, manifest: &BackupManifest) -> bool {
        let source = ClusterIdentity::of_backup(manifest);
        let mut former_ids = self.history.iter().flat_map(|history| &history.former_ids);
        self.identity.is_same(&source) || former_ids.any(|id| Some(id.to_string()) == source.id)
    }

    /// Whether this cluster may continue the backup's series: it made the backup, or the same namespaces were restored into it from the
    /// cluster that did.
    pub(super) fn continues(&self, manifest: &BackupManifest) -> bool {
        let source = ClusterIdentity::of_backup(manifest);
        let mut restores = self.history.iter().flat_map(|history| &history.restores);
        self.is_source_of(manifest)
            || restores.any(|restore| {
                let covers = restore.only.is_empty() || !manifest.only.is_empty() && restore.only.is_superset(&manifest.only);
                covers && source.is_same(&ClusterIdentity { id: restore.cluster_id.clone(), stores: restore.stores.clone() })
            })
    }
}
