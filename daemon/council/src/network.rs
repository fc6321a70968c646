//! The transport: the [`Wire`] that the daemon provides, and openraft's network traits on top of it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{NodeId, StoreId};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendError, SnapshotResponse};

use crate::message::{
    AppendResponse, CouncilHeader, CouncilRequest, CouncilResponse, InstallRequest, VoteRequest, decode_response, encode_request,
};
use crate::options::Observations;
use crate::raft::{AppendRequest, AppendResult, CouncilVote, LogId, RaftNode, RaftTypes, Snapshot, VoteResponse};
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
type AppendPosition = (CouncilVote, Option<LogId>, Option<LogId>);

/// Every failure is reported as `Unreachable`, because the engine retries the other kinds without a pause.
type CallError = Unreachable<RaftTypes>;

fn unexpected_response() -> CallError {
    Unreachable::from_string("unexpected response")
}

impl RaftPeer {
    async fn call(&self, request: CouncilRequest, option: &RPCOption) -> Result<CouncilResponse, CallError> {
        let response = self.sender.call_store(self.target, Some(self.target_node.store), &request, option.hard_ttl()).await;
        response.map_err(|error| Unreachable::new(&error))
    }

    /// Sends a snapshot in chunks, and returns the member's vote. After a failure, the engine starts again with the first chunk.
    async fn send_snapshot(&self, vote: CouncilVote, snapshot: &Snapshot, option: &RPCOption) -> Result<CouncilVote, CallError> {
        let mut offset = 0;
        for data in snapshot.snapshot.chunks(option.snapshot_chunk_size().unwrap_or(usize::MAX)) {
            let done = offset + data.len() == snapshot.snapshot.len();
            let chunk = InstallRequest { vote, meta: snapshot.meta.clone(), offset: offset as u64, data: data.to_vec(), done };
            match self.call(CouncilRequest::Install(chunk), option).await? {
                CouncilResponse::Install(Ok(response)) if done || response.vote > vote => return Ok(response.vote),
                CouncilResponse::Install(Ok(_)) => offset += data.len(),
                CouncilResponse::Install(Err(_)) => return Err(Unreachable::from_string("the member lacks the preceding snapshot chunks")),
                _ => return Err(unexpected_response()),
            }
        }
        Err(Unreachable::from_string("the snapshot is empty"))
    }
}

impl RaftNetworkV2<RaftTypes> for RaftPeer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> Result<AppendResult, RPCError<RaftTypes>> {
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let position = (rpc.vote, last, rpc.leader_commit);
        // A learner starts no election, so it needs no heartbeats. Each would keep an on-demand connection open (M16).
        let is_idle_learner = || self.sender.observations.has_sparse_mesh() && !self.sender.published.state().voters.contains(&self.target);
        if self.acknowledged == Some(position) && is_idle_learner() {
            return Ok(Ok(last));
        }
        self.acknowledged = None;
        let CouncilResponse::Append(response) = self.call(CouncilRequest::Append(rpc), &option).await? else {
            return Err(unexpected_response().into());
        };
        match response {
            AppendResponse::Success => {
                self.acknowledged = Some(position);
                Ok(Ok(last))
            }
            AppendResponse::PartialSuccess(matching) => Ok(Ok(matching)),
            AppendResponse::Conflict => {
                let log_id = previous.ok_or_else(unexpected_response)?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            AppendResponse::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: CouncilVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, &snapshot, &option) => Ok(SnapshotResponse::new(sent?)),
        }
    }

    async fn vote(&mut self, rpc: openraft::raft::VoteRequest<RaftTypes>, option: RPCOption) -> Result<VoteResponse, RPCError<RaftTypes>> {
        let request = VoteRequest { vote: rpc.vote, last_log_id: rpc.last_log_id };
        match self.call(CouncilRequest::Vote(request), &option).await? {
            CouncilResponse::Vote(response) => Ok(response),
            _ => Err(unexpected_response().into()),
        }
    }
}
