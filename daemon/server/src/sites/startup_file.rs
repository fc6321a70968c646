//! The cluster file that `isochrone proxy` applies at its start.

use std::sync::mpsc::SyncSender;
use std::time::Duration;

use isochrone_edge::{ApplyRequest, AuditLog, AuditRecord, Operator};
use isochrone_node::Node;

use crate::audit::ClusterAudit;

const READY_POLL: Duration = Duration::from_millis(10);

/// A cluster file that has to be active before the first request is served.
pub struct StartupFile {
    /// The file.
    pub text: String,
    /// Notified once it is.
    pub applied: SyncSender<()>,
}

impl StartupFile {
    /// Waits until the node is ready, and applies the file.
    pub(super) async fn apply(&self, node: &Node, audit: &ClusterAudit) -> Result<(), String> {
        while !node.is_ready() {
            tokio::time::sleep(READY_POLL).await;
        }
        let request = ApplyRequest { text: self.text.clone(), dry_run: false, expected_revision: None };
        let applied = node.apply(request).await.map_err(|refusal| format!("cannot apply the cluster file: {refusal}"))?;
        if applied.changed {
            audit.record(AuditRecord::new("the command line".to_owned(), "apply", applied.audit_details())).await;
        }
        Ok(())
    }
}
