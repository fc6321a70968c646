//! The transport: the [`Wire`] that the daemon provides, and openraft's network traits on top of it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{NodeId, StoreId};
use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::{LogId, Vote};
use tokio::time::Instant;

use crate::message::{CouncilHeader, CouncilRequest, CouncilResponse, decode_response, encode_request};
use crate::options::Observations;
use crate::raft::{AppendRequest, AppendResponse, InstallRequest, InstallResponse, RaftNode, RaftTypes, VoteRequest, VoteResponse};
use crate::storage::PublishedState;

/// Carries council messages to other members. The response comes from that member's [`crate::Council::handle`].
pub trait Wire: Send + Sync {
    /// Sends `body` to `to`, and waits up to `deadline` for the response. Never retries.
    fn call(&self, to: NodeId, body: Bytes, deadline: Duration) -> BoxFuture<'static, Result<Bytes, WireError>>;
}

/// Why a call got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The request was definitely not delivered.
    #[error("not sent: {0}")]
    Unsent(String),
    /// The request was delivered and rejected, so it had no effect.
    #[error("refused: {0}")]
    Refused(String),
    /// It may have been delivered.
    #[error("no response: {0}")]
    Unknown(String),
}

impl WireError {
    /// Whether the message certainly had no effect.
    #[must_use]
    pub const fn is_without_effect(&self) -> bool {
        matches!(self, Self::Unsent(_) | Self::Refused(_))
    }
}

/// The minimum time before a failed call is reported to the engine, which retries immediately.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// Sends this member's council requests.
#[derive(Clone)]
pub(crate) struct CouncilSender {
    pub(crate) wire: Arc<dyn Wire>,
    /// The store of this node.
    pub(crate) store: StoreId,
    pub(crate) published: PublishedState,
    pub(crate) observations: Arc<dyn Observations>,
}

impl CouncilSender {
    /// Sends a request to the member `to`, addressed to the store that the local state has for it, if any.
    pub(crate) async fn call(&self, to: NodeId, request: &CouncilRequest, deadline: Duration) -> Result<CouncilResponse, WireError> {
        let store = self.published.state().members.get(&to).map(|m| m.store);
        self.call_store(to, store, request, deadline).await
    }

    async fn call_store(
        &self,
        to: NodeId,
        store: Option<StoreId>,
        request: &CouncilRequest,
        deadline: Duration,
    ) -> Result<CouncilResponse, WireError> {
        let header = CouncilHeader { council: self.published.state().council, from: self.store, to: store };
        let body = encode_request(header, request).map_err(|e| WireError::Unsent(e.to_string()))?;
        let call = self.wire.call(to, body.into(), deadline);
        let response = match tokio::time::timeout(deadline, call).await {
            Ok(response) => response?,
            Err(_) => return Err(WireError::Unknown("deadline".into())),
        };
        decode_response(&response).map_err(|e| WireError::Unknown(e.to_string()))
    }
}

impl RaftNetworkFactory<RaftTypes> for CouncilSender {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: NodeId, target_node: &RaftNode) -> RaftPeer {
        RaftPeer { sender: self.clone(), target, target_node: *target_node, acknowledged: None }
    }
}

/// The engine's client for one member.
pub(crate) struct RaftPeer {
    sender: CouncilSender,
    target: NodeId,
    target_node: RaftNode,
    /// What the member had after the last append that it accepted.
    acknowledged: Option<AppendPosition>,
}

/// The leader's vote, the last entry that was sent, and the last one that was known to be committed.
type AppendPosition = (Vote<NodeId>, Option<LogId<NodeId>>, Option<LogId<NodeId>>);

type RpcError<E = openraft::error::Infallible> = RPCError<NodeId, RaftNode, RaftError<NodeId, E>>;

impl RaftPeer {
    /// Sends a request, and extracts the expected response with `pick`. An error is returned no sooner than [`FAILURE_DELAY`]. It is never
    /// `Unreachable`, because the engine's backoff for that error cannot be seeded.
    async fn call<T, E>(
        &self,
        request: CouncilRequest,
        option: &RPCOption,
        pick: impl FnOnce(CouncilResponse) -> Option<T>,
    ) -> Result<T, RpcError<E>>
    where
        E: std::error::Error,
    {
        let begun = Instant::now();
        let error = match self.sender.call_store(self.target, Some(self.target_node.store), &request, option.hard_ttl()).await.map(pick) {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => WireError::Unknown("unexpected response type".into()),
            Err(error) => error,
        };
        tokio::time::sleep_until(begun + FAILURE_DELAY).await;
        Err(RPCError::Network(NetworkError::new(&error)))
    }
}

impl RaftNetwork<RaftTypes> for RaftPeer {
    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> Result<AppendResponse, RpcError> {
        let pick = |response| if let CouncilResponse::Append(response) = response { Some(response) } else { None };
        let position = (rpc.vote, rpc.entries.last().map_or(rpc.prev_log_id, |entry| Some(entry.log_id)), rpc.leader_commit);
        // A learner starts no election, so it needs no heartbeats. Each would keep an on-demand connection open (M16).
        let is_idle_learner = || self.sender.observations.has_sparse_mesh() && !self.sender.published.state().voters.contains(&self.target);
        if self.acknowledged == Some(position) && is_idle_learner() {
            return Ok(AppendResponse::Success);
        }
        let response = self.call(CouncilRequest::Append(rpc), &option, pick).await;
        self.acknowledged = matches!(response, Ok(AppendResponse::Success)).then_some(position);
        response
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallRequest,
        option: RPCOption,
    ) -> Result<InstallResponse, RpcError<InstallSnapshotError>> {
        let pick = |response| if let CouncilResponse::Install(response) = response { Some(response) } else { None };
        let response = self.call(CouncilRequest::Install(rpc), &option, pick).await?;
        response.map_err(|error| RPCError::RemoteError(RemoteError::new(self.target, error)))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, RpcError> {
        let pick = |response| if let CouncilResponse::Vote(response) = response { Some(response) } else { None };
        self.call(CouncilRequest::Vote(rpc), &option, pick).await
    }
}
