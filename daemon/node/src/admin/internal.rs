//! What the process's own services get from the node: strong keys that no client can reach, and calls between members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::{Level, ListCommand, ListPage, Object, Preconditions, Refusal, WriteCommand, WriteOp, Written};
use isochrone_config::ClusterSpec;
use isochrone_gossip::{Call, Refused};
use isochrone_ident::{Key, Kind, Namespace, NodeId};
use isochrone_quorum::KeyName;
use tokio::time::Instant;

use crate::components::{Node, NodeComponents};
use crate::operator::survey::{SurveyError, SurveyHandler};
use crate::wire::CERTIFICATES;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A strong namespace with a reserved name. No cluster file can declare it, so the key API, watches and backups do not see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum InternalNamespace {
    /// Certificates and ACME accounts.
    Acme,
    /// The audit log.
    Audit,
}

impl InternalNamespace {
    fn name(self) -> Namespace {
        Namespace::new(if self == Self::Acme { "isochrone-acme" } else { "isochrone-audit" }).expect("a name within the rule")
    }
}

fn key_of(text: &str) -> Result<Key, Refusal> {
    Key::new(text.to_owned()).map_err(|error| Refusal::Internal { detail: error.to_string().into() })
}

impl Node {
    /// The cluster file that this node has last heard of.
    #[must_use]
    pub fn cluster_spec(&self) -> Arc<ClusterSpec> {
        Arc::clone(&self.components.local.view.load().spec)
    }

    /// Reads an internal key from a quorum.
    ///
    /// # Errors
    /// As a strong read.
    pub fn read_internal<'a>(&'a self, namespace: InternalNamespace, key: &'a str) -> BoxFuture<'a, Result<Option<Object>, Refusal>> {
        Box::pin(async move { self.components.strong_path.read_uncached(KeyName { namespace: namespace.name(), key: key_of(key)? }).await })
    }

    /// Writes an internal key, with an optional time to live.
    ///
    /// # Errors
    /// As a strong write.
    pub fn write_internal<'a>(
        &'a self,
        namespace: InternalNamespace,
        key: &'a str,
        (value, ttl): (Bytes, Option<Duration>),
        preconditions: Preconditions,
    ) -> BoxFuture<'a, Result<Written, Refusal>> {
        Box::pin(async move {
            let command = WriteCommand {
                ns: namespace.name(),
                key: key_of(key)?,
                op: WriteOp::Put { value, content_type: None, ttl },
                preconditions,
                idempotency_key: None,
                fingerprint: 0,
                level: Level::Strong,
                session: None,
                deadline: Instant::now() + TIMEOUT,
            };
            self.components.strong_path.write_strong(command).await
        })
    }

    /// Lists the internal keys that sort after `after`.
    ///
    /// # Errors
    /// As a strong listing.
    pub fn list_internal<'a>(
        &'a self,
        namespace: InternalNamespace,
        after: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<ListPage, Refusal>> {
        Box::pin(async move {
            let (ns, after, deadline) = (namespace.name(), Some(key_of(after)?), Instant::now() + TIMEOUT);
            let command =
                ListCommand { ns, kind: Kind::Value, prefix: Bytes::new(), after, limit, level: Level::Strong, session: None, deadline };
            self.components.strong_path.list_strong(command).await
        })
    }

    /// Installs the handler for [`Node::call_certificate_service`]. Later calls have no effect.
    pub fn serve_certificate_calls(&self, handler: SurveyHandler) {
        let _ = self.components.certificate_handler.set(handler);
    }

    /// Calls a member's certificate service. It fails at once if the link to the member is down.
    ///
    /// # Errors
    /// [`SurveyError`].
    pub fn call_certificate_service(&self, member: NodeId, request: Bytes, within: Duration) -> BoxFuture<'_, Result<Bytes, SurveyError>> {
        Box::pin(async move {
            if !self.reaches(member) {
                return Err(SurveyError::NoLink);
            }
            let mesh = self.components.local.mesh.clone();
            // A connection that the call opens must live on the mesh's runtime.
            let call =
                self.components.local.runtime.spawn(async move { mesh.call(member, Call::new(CERTIFICATES, request, within)).await });
            call.await.map_err(|_| SurveyError::NoLink)?.map_err(SurveyError::Call)
        })
    }
}

impl NodeComponents {
    /// Serves [`CERTIFICATES`]. Its responses contain keys, so a peer that has not joined, or was removed, gets none.
    pub(crate) async fn serve_certificate_call(&self, from: NodeId, request: Bytes) -> Result<Bytes, Refused> {
        if !self.local.view.load().members.contains_key(&from) {
            return Err(Refused("only members may use this service".to_owned()));
        }
        let response = async { self.certificate_handler.get()?(request).await };
        response.await.ok_or_else(|| Refused("it is starting, or does not support this request".to_owned()))
    }
}
