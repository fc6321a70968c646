//! The types that the consensus engine (openraft) is instantiated with.
//!
//! The engine's own elections are disabled. Its election timeout comes from a thread-local random source that cannot be seeded, is drawn
//! once per process, and cannot follow measured round trips. [`crate::election`] drives elections and heartbeats instead, from a seeded
//! source. The engine's remaining randomness has no visible effect, so its stock tokio runtime is deterministic.

use std::io::Cursor;

use isochrone_ident::{NodeId, StoreId};
use serde::{Deserialize, Serialize};

use crate::command::Outcome;
use crate::log_entry::LogProposal;

/// A member's entry in the Raft membership, which records its store (Q15). A node that comes back with another store must be removed from
/// the membership first, or the engine would treat its empty log as a lost one. Addresses are in the state, where the [`crate::Wire`]
/// looks them up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftNode {
    pub(crate) store: StoreId,
}

/// The engine's type parameters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RaftTypes;

impl openraft::RaftTypeConfig for RaftTypes {
    type D = LogProposal;
    type R = Option<Outcome>;
    type NodeId = NodeId;
    type Node = RaftNode;
    type Entry = openraft::Entry<Self>;
    type SnapshotData = Cursor<Vec<u8>>;
    type AsyncRuntime = openraft::TokioRuntime;
    type Responder = openraft::impls::OneshotResponder<Self>;
}

pub(crate) type CouncilRaft = openraft::Raft<RaftTypes>;
pub(crate) type CouncilEntry = openraft::Entry<RaftTypes>;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type CouncilVote = openraft::Vote<NodeId>;
pub(crate) type CouncilMembership = openraft::Membership<NodeId, RaftNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<NodeId, RaftNode>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<NodeId, RaftNode>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<NodeId, RaftNode>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<RaftTypes>;
pub(crate) type AppendResponse = openraft::raft::AppendEntriesResponse<NodeId>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<NodeId>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<NodeId>;
pub(crate) type InstallRequest = openraft::raft::InstallSnapshotRequest<RaftTypes>;
pub(crate) type InstallResponse = openraft::raft::InstallSnapshotResponse<NodeId>;
pub(crate) type InstallError = openraft::error::RaftError<NodeId, openraft::error::InstallSnapshotError>;
