//! Records the admin requests that change something, and serves the audit log.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{Method, Response, StatusCode};
use isochrone_listener::auth::ClientIdentity;

use super::{Admin, AdminTarget};
use crate::Refusal;
use crate::body::ResponseBody;
use crate::path::QueryParameters;
use crate::problem::{ApiProblem, Kind};

/// A change for the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditRecord {
    /// Who made it, such as `token deploy`.
    pub actor: String,
    /// Its kind, such as `apply`.
    pub action: &'static str,
    /// What it changed, one line each.
    pub details: Vec<String>,
    /// False if the request timed out or its client disconnected, so that it may or may not have had an effect.
    pub is_confirmed: bool,
}

impl AuditRecord {
    /// A change that was made.
    #[must_use]
    pub const fn new(actor: String, action: &'static str, details: Vec<String>) -> Self {
        Self { actor, action, details, is_confirmed: true }
    }
}

/// The cluster's audit log.
pub trait AuditLog: Send + Sync + 'static {
    /// Queues a record at once. The future completes when it is on this daemon's disk, and may be dropped.
    fn record(&self, record: AuditRecord) -> BoxFuture<'static, ()>;

    /// The events from `since` on, in seconds since 1970, as JSON lines. With `follow`, the stream continues with new ones.
    fn events(&self, since: u64, follow: bool) -> BoxFuture<'_, Result<BoxStream<'static, Bytes>, Refusal>>;
}

/// A request that is being executed. If it is dropped, the request is recorded as unconfirmed, so disconnecting hides nothing.
pub(super) struct PendingAudit {
    log: Option<Arc<dyn AuditLog>>,
    actor: String,
    /// `None` as long as the request cannot have changed anything.
    change: Option<(&'static str, Vec<String>)>,
}

impl PendingAudit {
    /// Marks the start of a change.
    pub(super) fn begin(&mut self, action: &'static str, details: impl IntoIterator<Item = String>) {
        self.change = Some((action, details.into_iter().collect()));
    }

    /// The request has turned out to change nothing.
    pub(super) fn cancel(&mut self) {
        self.change = None;
    }

    pub(super) fn actor(&self) -> &str {
        &self.actor
    }

    /// Records the change, unless the status says that there was none.
    pub(super) async fn finish(mut self, status: StatusCode) {
        if status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE {
            self.cancel();
        }
        if let Some(saved) = self.record(status.is_success()) {
            saved.await;
        }
    }

    fn record(&mut self, is_confirmed: bool) -> Option<BoxFuture<'static, ()>> {
        let (action, details) = self.change.take()?;
        Some(self.log.as_ref()?.record(AuditRecord { actor: self.actor.clone(), action, details, is_confirmed }))
    }
}

impl Drop for PendingAudit {
    fn drop(&mut self) {
        drop(self.record(false));
    }
}

pub(super) fn actor_of(identity: &ClientIdentity) -> String {
    match identity {
        ClientIdentity::Anyone => "anyone".to_owned(),
        ClientIdentity::Bearer(token, _) => format!("token {}", token.name),
    }
}

impl Admin {
    /// Records changes in `log`, and serves it. Only the first call has an effect.
    #[must_use]
    pub fn with_audit(self, log: Arc<dyn AuditLog>) -> Self {
        let _ = self.0.audit.set(log);
        self
    }

    /// The audit of a request. It has begun if the route and method say what the request changes. Other handlers begin it themselves.
    pub(super) fn pending_audit(&self, target: AdminTarget, method: &Method, tail: &str, identity: &ClientIdentity) -> PendingAudit {
        let actor =
            if matches!(target, AdminTarget::Enroll | AdminTarget::PrepareJoin) { "the join token".to_owned() } else { actor_of(identity) };
        let mut audit = PendingAudit { log: self.0.audit.get().cloned(), actor, change: None };
        let (node, is_delete) = (|| Some(format!("node {tail}")), method == Method::DELETE);
        match target {
            _ if method.is_safe() => {}
            AdminTarget::Member => audit.begin("member.remove", node()),
            AdminTarget::Lifecycle if tail.is_empty() => audit.begin(if is_delete { "renewal.withdraw" } else { "renewal.renew" }, None),
            AdminTarget::Lifecycle => audit.begin(if is_delete { "member.stay" } else { "member.leave" }, node()),
            AdminTarget::JoinToken => audit.begin(if is_delete { "join-token.revoke" } else { "join-token.create" }, None),
            AdminTarget::MachineToken => audit.begin("machine-token.revoke", node()),
            AdminTarget::Leave => audit.begin("daemon.stop", None),
            AdminTarget::Upgrade => audit.begin("upgrade.finish", None),
            AdminTarget::Reload => audit.begin("reload", None),
            _ => {}
        }
        audit
    }

    /// `GET /v1/admin/audit`. The stream ends when its token loses the right to read it.
    pub(super) async fn audit_events(
        &self,
        query: &QueryParameters,
        identity: &ClientIdentity,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let log = self.0.audit.get().ok_or_else(|| Kind::NoSuchThing.because("this daemon has no audit log"))?;
        let events = log.events(query.seconds("since")?, query.boolean("follow")?).await?;
        Ok(self.json_lines(events, identity))
    }
}
