//! Identifies the cluster that a daemon belongs to. Keys that are missing from an unrelated cluster were not deleted, so their files must
//! be kept.

use http::Method;
use serde::Deserialize;

use crate::backup::UNKNOWN_CLUSTER;
use crate::client::{ApiRequest, DaemonClient};
use crate::failure::CommandFailure;
use crate::watch::is_retryable_watch_failure;

const CLUSTER_MISMATCH: &str = "the directory's files may be from another cluster";

/// The part of `/v1/regions` that identifies a cluster. A daemon of an older release reports none of it.
#[derive(Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct SourceCluster {
    pub(super) cluster_id: Option<String>,
    predecessor_ids: Vec<String>,
}

/// How a daemon's cluster relates to the one that the files came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterRelation {
    /// It is that cluster, was restored or recovered from it, or was accepted by the operator.
    Trusted,
    /// One of the two ids is not known.
    Unknown,
    Unrelated,
}

impl SourceCluster {
    pub(super) async fn of(client: &DaemonClient) -> Result<Self, CommandFailure> {
        match client.json(&ApiRequest::new(Method::GET, "/v1/regions")).await {
            Ok(document) => Ok(serde_json::from_value(document).unwrap_or_default()),
            Err(failure) if is_retryable_watch_failure(&failure) => Err(failure),
            // An older release has no such route, and a reverse proxy may not forward it.
            Err(_) => Ok(Self::default()),
        }
    }

    fn id_text(&self) -> &str {
        self.cluster_id.as_deref().unwrap_or(UNKNOWN_CLUSTER)
    }

    pub(super) fn relation_to(&self, files_from: Option<&str>, accepted: Option<&str>) -> ClusterRelation {
        match (files_from, &self.cluster_id) {
            _ if accepted.map(str::trim) == Some(self.id_text()) => ClusterRelation::Trusted,
            (Some(from), Some(own)) if from == own || self.predecessor_ids.iter().any(|id| id == from) => ClusterRelation::Trusted,
            (Some(_), Some(_)) => ClusterRelation::Unrelated,
            _ => ClusterRelation::Unknown,
        }
    }

    pub(super) fn mismatch_error(&self, url: &str, files_from: Option<&str>) -> CommandFailure {
        let (own, from) = (self.id_text(), files_from.unwrap_or(UNKNOWN_CLUSTER));
        CommandFailure::failed(CLUSTER_MISMATCH, format!("their cluster's id is {from}, and that of {url} is {own}")).advise(format!(
            "Restore the old cluster's backup there, or pass --accept-cluster {own} to remove the files whose keys it lacks."
        ))
    }
}

/// Whether a failure is a [`SourceCluster::mismatch_error`]. A restore, or failover to another daemon in `--url`, can resolve it.
pub(super) fn is_cluster_mismatch(failure: &CommandFailure) -> bool {
    failure.title == CLUSTER_MISMATCH
}
