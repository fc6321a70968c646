//! The messages between council members, and the validation that they pass before the Raft engine sees them.
//!
//! ```text
//!   message = version (1 byte) | header and request, or response (postcard)
//! ```

use isochrone_ident::{NodeId, StoreId};
use openraft::EntryPayload;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::command::{CouncilId, Member, Outcome};
use crate::log_entry::LogProposal;
use crate::raft::{AppendRequest, CouncilEntry, CouncilMembership, CouncilVote, LogId, SnapshotMeta, VoteResponse};

/// Version of the messages.
const FORMAT: u8 = 1;
/// Larger terms and indices are rejected, because incrementing them could overflow.
const NUMBER_MAX: u64 = u64::MAX / 4;

/// Identifies a request's sender and intended receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CouncilHeader {
    /// The sender's council; 0 when it has none yet.
    pub(crate) council: CouncilId,
    /// The sender's store.
    pub(crate) from: StoreId,
    /// The store that the receiver must have, where the sender knows one (Q15).
    pub(crate) to: Option<StoreId>,
}

/// A request from one council member to another.
#[derive(Serialize, Deserialize)]
pub(crate) enum CouncilRequest {
    /// Raft's `AppendEntries`. Without entries it is a heartbeat.
    Append(AppendRequest),
    /// Raft's `RequestVote`.
    Vote(VoteRequest),
    /// Raft's `InstallSnapshot`, with one chunk.
    Install(InstallRequest),
    /// A pre-vote request. It changes no state.
    Canvass(PreVote),
    /// A proposal forwarded to the leader.
    Propose { proposal: LogProposal, millis: u32 },
    /// A join request. The receiver forwards it to the leader.
    Join { member: Member, millis: u32 },
    /// A request for the receiver's whole state.
    State,
}

/// A candidate's request for a vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: CouncilVote,
    pub(crate) last_log_id: Option<LogId>,
}

/// One chunk of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct InstallRequest {
    pub(crate) vote: CouncilVote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
    /// Whether this is the last chunk.
    pub(crate) done: bool,
}

/// A follower's check of whether it would win an election.
#[derive(Serialize, Deserialize)]
pub(crate) struct PreVote {
    pub(crate) term: u64,
    pub(crate) last: Option<LogId>,
}

/// The response to a [`CouncilRequest`].
#[derive(Serialize, Deserialize)]
pub(crate) enum CouncilResponse {
    Append(AppendResponse),
    Vote(VoteResponse),
    Install(Result<InstallResponse, InstallError>),
    Canvass { granted: bool },
    Proposal(ProposalResult),
    State(Box<crate::state::ClusterState>),
}

/// The response to `AppendEntries`.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has all entries of the request.
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes those of the request.
    Conflict,
    HigherVote(CouncilVote),
}

/// The receiver's vote after a chunk. If it is higher than the sender's, the chunk was ignored.
#[derive(Serialize, Deserialize)]
pub(crate) struct InstallResponse {
    pub(crate) vote: CouncilVote,
}

/// Why a chunk was rejected. The nesting and the empty ids are those of release 0.5.0, which sent an error type of openraft 0.9.
#[derive(Serialize, Deserialize)]
pub(crate) enum InstallError {
    Api(ChunkError),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ChunkError {
    /// The chunk does not continue what the receiver has, so the sender must restart.
    SnapshotMismatch { expect: ChunkPosition, got: ChunkPosition },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ChunkPosition {
    id: String,
    offset: u64,
}

impl InstallError {
    pub(crate) fn mismatch(expected_offset: u64, offset: u64) -> Self {
        let position = |offset| ChunkPosition { id: String::new(), offset };
        Self::Api(ChunkError::SnapshotMismatch { expect: position(expected_offset), got: position(offset) })
    }
}

/// The result of a proposal that was sent to another daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProposalResult {
    /// It was committed and applied.
    Done(Outcome),
    /// It had no effect. Carries a hint of the leader, if known.
    NotLeader(Option<NodeId>),
    /// It may yet be applied.
    Unknown,
}

/// Why a message is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MalformedCouncilMessage {
    #[error("unknown format version")]
    Version,
    #[error("decoding failed")]
    Decode,
    #[error("protocol violation: {0}")]
    Rule(&'static str),
}

pub(crate) fn encode_request(header: CouncilHeader, request: &CouncilRequest) -> Result<Vec<u8>, MalformedCouncilMessage> {
    postcard::serialize_with_flavor(&(header, request), vec![FORMAT]).map_err(|_| MalformedCouncilMessage::Decode)
}

pub(crate) fn decode_request(from: NodeId, bytes: &[u8]) -> Result<(CouncilHeader, CouncilRequest), MalformedCouncilMessage> {
    let (header, request) = decode(bytes)?;
    check(from, &request)?;
    Ok((header, request))
}

pub(crate) fn encode_response(response: &CouncilResponse) -> Result<Vec<u8>, MalformedCouncilMessage> {
    postcard::serialize_with_flavor(response, vec![FORMAT]).map_err(|_| MalformedCouncilMessage::Decode)
}

pub(crate) fn decode_response(bytes: &[u8]) -> Result<CouncilResponse, MalformedCouncilMessage> {
    decode(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MalformedCouncilMessage> {
    match bytes.split_first() {
        Some((&FORMAT, body)) => postcard::from_bytes(body).map_err(|_| MalformedCouncilMessage::Decode),
        _ => Err(MalformedCouncilMessage::Version),
    }
}

/// Checks the invariants that the Raft engine assumes, because it trusts its peers.
fn check(from: NodeId, request: &CouncilRequest) -> Result<(), MalformedCouncilMessage> {
    match request {
        CouncilRequest::Append(append) => check_append(from, append),
        CouncilRequest::Vote(vote) => {
            check_vote(from, &vote.vote, false)?;
            check_id(vote.last_log_id.as_ref())
        }
        CouncilRequest::Install(install) => {
            check_vote(from, &install.vote, true)?;
            check_id(install.meta.last_log_id.as_ref())?;
            check_membership(install.meta.last_membership.membership())
        }
        CouncilRequest::Join { member, .. } if member.node != from => Err(MalformedCouncilMessage::Rule("join on behalf of another node")),
        CouncilRequest::Canvass(pre_vote) if pre_vote.term > NUMBER_MAX => Err(MalformedCouncilMessage::Rule("term out of range")),
        _ => Ok(()),
    }
}

fn check_append(from: NodeId, append: &AppendRequest) -> Result<(), MalformedCouncilMessage> {
    check_vote(from, &append.vote, true)?;
    check_id(append.prev_log_id.as_ref())?;
    check_id(append.leader_commit.as_ref())?;
    let mut previous = append.prev_log_id;
    for entry in &append.entries {
        check_entry(previous, entry, &append.vote)?;
        previous = Some(entry.log_id);
    }
    Ok(())
}

fn check_entry(previous: Option<LogId>, entry: &CouncilEntry, vote: &CouncilVote) -> Result<(), MalformedCouncilMessage> {
    let (index, leader) = (entry.log_id.index, entry.log_id.leader_id);
    if index != previous.map_or(0, |id| id.index + 1) || previous.is_some_and(|id| leader < id.leader_id) {
        return Err(MalformedCouncilMessage::Rule("entries are not consecutive"));
    }
    if leader.term > vote.leader_id.term {
        return Err(MalformedCouncilMessage::Rule("an entry's term is later than the leader's"));
    }
    match &entry.payload {
        EntryPayload::Membership(membership) => check_membership(membership),
        _ => Ok(()),
    }
}

fn check_vote(from: NodeId, vote: &CouncilVote, committed: bool) -> Result<(), MalformedCouncilMessage> {
    if vote.leader_id.node_id != from {
        return Err(MalformedCouncilMessage::Rule("the vote names a node other than the sender"));
    }
    if vote.committed != committed {
        return Err(MalformedCouncilMessage::Rule("wrong kind of vote"));
    }
    if vote.leader_id.term > NUMBER_MAX { Err(MalformedCouncilMessage::Rule("term out of range")) } else { Ok(()) }
}

fn check_id(id: Option<&LogId>) -> Result<(), MalformedCouncilMessage> {
    match id {
        Some(id) if id.index > NUMBER_MAX || id.leader_id.term > NUMBER_MAX => {
            Err(MalformedCouncilMessage::Rule("log index or term out of range"))
        }
        _ => Ok(()),
    }
}

fn check_membership(membership: &CouncilMembership) -> Result<(), MalformedCouncilMessage> {
    let configs = membership.get_joint_config();
    let sound = configs.len() <= 2 && configs.iter().all(|c| !c.is_empty() && c.iter().all(|n| membership.get_node(n).is_some()));
    if sound { Ok(()) } else { Err(MalformedCouncilMessage::Rule("invalid membership")) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test reports failure
mod tests {
    use super::*;
    use crate::raft::LeaderId;

    fn append(indices: &[u64], prev: Option<u64>) -> CouncilRequest {
        let id = |index| LogId::new(LeaderId { term: 2, node_id: NodeId(1) }, index);
        CouncilRequest::Append(AppendRequest {
            vote: CouncilVote::new_committed(2, NodeId(1)),
            prev_log_id: prev.map(id),
            entries: indices.iter().map(|&i| CouncilEntry { log_id: id(i), payload: EntryPayload::Blank }).collect(),
            leader_commit: None,
        })
    }

    fn verdict(from: u128, request: &CouncilRequest) -> Option<MalformedCouncilMessage> {
        decode_request(NodeId(from), &encode_request(CouncilHeader { council: CouncilId(9), from: StoreId(1), to: None }, request).unwrap())
            .err()
    }

    #[test]
    fn a_valid_append_passes() {
        assert_eq!(verdict(1, &append(&[4, 5], Some(3))), None);
        assert_eq!(verdict(1, &append(&[0], None)), None);
    }

    #[test]
    fn entries_with_a_gap_don_t_reach_the_engine() {
        assert!(matches!(verdict(1, &append(&[4, 6], Some(3))), Some(MalformedCouncilMessage::Rule(_))));
        assert!(matches!(verdict(1, &append(&[7], None)), Some(MalformedCouncilMessage::Rule(_))));
    }

    #[test]
    fn a_sender_cannot_impersonate_another_node() {
        assert!(matches!(verdict(2, &append(&[], None)), Some(MalformedCouncilMessage::Rule(_))));
    }

    #[test]
    fn a_term_that_could_overflow_is_refused() {
        let request = CouncilRequest::Vote(VoteRequest { vote: CouncilVote::new(u64::MAX, NodeId(1)), last_log_id: None });
        assert!(matches!(verdict(1, &request), Some(MalformedCouncilMessage::Rule(_))));
    }

    #[test]
    fn an_entry_at_the_last_index_is_refused_without_overflow() {
        assert!(matches!(verdict(1, &append(&[0], Some(u64::MAX))), Some(MalformedCouncilMessage::Rule(_))));
    }

    #[test]
    fn an_unknown_version_is_distinguished_from_a_decode_error() {
        assert!(matches!(decode_request(NodeId(1), &[2, 0]), Err(MalformedCouncilMessage::Version)));
        assert!(matches!(decode_request(NodeId(1), &[FORMAT, 9]), Err(MalformedCouncilMessage::Decode)));
    }
}
