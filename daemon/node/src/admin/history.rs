//! The cluster's history, for the process that reports it.

use futures_util::future::BoxFuture;

use crate::backup::{self, ClusterHistory};
use crate::components::Node;

impl Node {
    /// The cluster's id, restores and last backup. `None` until this node has joined, or if the store cannot be read.
    #[must_use]
    pub fn cluster_history(&self) -> Option<ClusterHistory> {
        backup::history(&self.components.backup).ok()
    }

    /// Merges the history with that of one reachable member, chosen by `round`. Call it periodically with a growing number.
    pub fn gossip_cluster_history(&self, round: usize) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = backup::gossip_history(&self.components.backup, round).await {
                tracing::debug!(%error, "failed to exchange the cluster's history");
            }
        })
    }
}
