//! The types that the consensus engine (openraft) is instantiated with.
//!
//! The engine's own elections are disabled. Its election timeout cannot follow measured round trips, and comes from a thread-local random
//! source. [`crate::election`] drives elections and heartbeats instead, from a seeded source. The engine draws no other random numbers,
//! so its stock tokio runtime is deterministic.

use isochrone_ident::{NodeId, StoreId};
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};

use crate::command::Outcome;
use crate::log_entry::LogProposal;
use crate::storage::CouncilMachine;

/// A member's entry in the Raft membership, which records its store (Q15). A node that comes back with another store must be removed from
/// the membership first, or the engine would treat its empty log as a lost one. Addresses are in the state, where the [`crate::Wire`]
/// looks them up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftNode {
    pub(crate) store: StoreId,
}

openraft::declare_raft_types!(
    /// The engine's type parameters.
    pub(crate) RaftTypes:
        D = LogProposal,
        R = Option<Outcome>,
        NodeId = NodeId,
        Node = RaftNode,
);

pub(crate) type CouncilRaft = openraft::Raft<RaftTypes, CouncilMachine>;
pub(crate) type CouncilEntry = alias::EntryOf<RaftTypes>;
pub(crate) type LeaderId = alias::CommittedLeaderIdOf<RaftTypes>;
pub(crate) type LogId = alias::LogIdOf<RaftTypes>;
pub(crate) type CouncilVote = alias::VoteOf<RaftTypes>;
pub(crate) type CouncilMembership = openraft::Membership<NodeId, RaftNode>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<RaftTypes>;
pub(crate) type Snapshot = alias::SnapshotOf<RaftTypes, Vec<u8>>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<RaftTypes>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<RaftTypes>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<RaftTypes>;
pub(crate) type AppendResult = openraft::raft::AppendResult<RaftTypes>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<RaftTypes>;
