//! Routes proposals to the leader, retries them, and reports what is known about those that fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_ident::{Epoch, NodeId};
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::rt::WatchReceiver;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command::{Outcome, Refusal, RequestId, SlotClass};
use crate::election::{LeaderContact, is_active_leader};
use crate::log_entry::{LogCommand, LogProposal};
use crate::message::{CouncilRequest, CouncilResponse, ProposalResult};
use crate::meters::CouncilMeters;
use crate::network::CouncilSender;
use crate::options::CouncilOptions;
use crate::raft::CouncilRaft;

/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout of one forwarded attempt, in message timeouts. It is bounded because the response may have been lost.
const ATTEMPT_TIMEOUT_FACTOR: u32 = 4;

/// Why a proposal was not applied, as far as is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It was committed but rejected. The state is unchanged.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// No leader could be reached within the deadline. Nothing happened.
    #[error("the council has no leader that can be reached; nothing was changed")]
    NoLeader,
    /// A leader accepted it, but no response arrived. It may still be applied.
    #[error("the council did not respond in time; the change may still be applied")]
    OutcomeUnknown,
    /// The council here has been shut down. Nothing happened.
    #[error("the council of this daemon is shut down")]
    Stopped,
}

/// A command that is part of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Applied {
    /// The log index at which it was applied.
    pub index: u64,
}

/// Proposes commands from this node. Clones share the sequence of request ids.
#[derive(Clone)]
pub(crate) struct CommandProposer {
    pub(crate) raft: CouncilRaft,
    pub(crate) sender: CouncilSender,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) meters: CouncilMeters,
    pub(crate) options: CouncilOptions,
    number: Arc<AtomicU64>,
    /// Held by the leader while it commits an epoch, or a removal that must not race with an epoch.
    placing: Arc<Mutex<()>>,
}

impl CommandProposer {
    pub(crate) fn new(
        raft: CouncilRaft,
        sender: CouncilSender,
        leader_contact: LeaderContact,
        meters: CouncilMeters,
        options: CouncilOptions,
    ) -> Self {
        Self { raft, sender, leader_contact, meters, options, number: Arc::default(), placing: Arc::default() }
    }

    fn next_request(&self) -> RequestId {
        let me = &self.options.me;
        RequestId { node: me.node, incarnation: me.incarnation, number: self.number.fetch_add(1, Ordering::Relaxed) }
    }

    /// Proposes a command, retries with the same request id until `deadline`, and waits until the change is visible locally.
    pub(crate) async fn propose(&self, command: impl Into<LogCommand>, deadline: Duration) -> Result<Applied, ProposeError> {
        self.propose_as(self.next_request(), command.into(), deadline).await
    }

    /// Proposes a removal that the leader rejects while a table lists the member (M11).
    pub(crate) async fn remove_unplaced(&self, node: NodeId, deadline: Duration) -> Result<Applied, ProposeError> {
        let request = self.next_request();
        self.propose_as(RequestId { number: request.number | RequestId::IF_UNPLACED, ..request }, LogCommand::Remove(node), deadline).await
    }

    async fn propose_as(&self, request: RequestId, command: LogCommand, deadline: Duration) -> Result<Applied, ProposeError> {
        let name = command.name();
        let proposal = LogProposal { request, command };
        let result = self.propose_with_retries(&proposal, Instant::now() + deadline).await;
        self.meters.proposed(result.as_ref().map(|_| ()));
        tracing::debug!(command = name, ?result, "proposed to the council");
        result
    }

    async fn propose_with_retries(&self, proposal: &LogProposal, until: Instant) -> Result<Applied, ProposeError> {
        let (mut unknown, mut hint) = (false, None);
        loop {
            if self.raft.metrics().borrow_watched().running_state.is_err() {
                return Err(if unknown { ProposeError::OutcomeUnknown } else { ProposeError::Stopped });
            }
            match self.try_once(proposal, hint, until).await {
                ProposalResult::Done(Outcome::Refused(refusal)) => return Err(refusal.into()),
                ProposalResult::Done(Outcome::Applied { index }) => return Ok(self.wait_until_visible(index, until).await),
                ProposalResult::NotLeader(leader) => hint = leader,
                ProposalResult::Unknown => (unknown, hint) = (true, None),
            }
            if Instant::now() + RETRY_INTERVAL >= until {
                return Err(if unknown { ProposeError::OutcomeUnknown } else { ProposeError::NoLeader });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Makes one attempt. It goes to `hint`, the leader named by the previous attempt, or else to the locally known leader.
    async fn try_once(&self, proposal: &LogProposal, hint: Option<NodeId>, until: Instant) -> ProposalResult {
        let me = self.options.me.node;
        match hint.or_else(|| self.leader()) {
            None => ProposalResult::NotLeader(None),
            Some(leader) if leader == me => self.propose_locally(proposal.clone(), until).await,
            Some(leader) => self.forward(leader, proposal, until).await,
        }
    }

    async fn forward(&self, leader: NodeId, proposal: &LogProposal, until: Instant) -> ProposalResult {
        let left = until.saturating_duration_since(Instant::now()).min(self.options.timers.message * ATTEMPT_TIMEOUT_FACTOR);
        let request = CouncilRequest::Propose { proposal: proposal.clone(), millis: u32::try_from(left.as_millis()).unwrap_or(u32::MAX) };
        match self.sender.call(leader, &request, left).await {
            Ok(CouncilResponse::Proposal(proposed)) => proposed,
            Err(error) if error.is_without_effect() => ProposalResult::NotLeader(None),
            _ => ProposalResult::Unknown,
        }
    }

    /// Commits a proposal if this node is the leader. Otherwise the proposal has no effect.
    pub(crate) async fn propose_locally(&self, proposal: LogProposal, until: Instant) -> ProposalResult {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if !is_active_leader(&metrics, self.options.timers.lease) {
            return ProposalResult::NotLeader(metrics.current_leader.filter(|&leader| leader != self.options.me.node));
        }
        timeout_at(until, Box::pin(self.append_as_leader(proposal))).await.unwrap_or(ProposalResult::Unknown)
    }

    async fn append_as_leader(&self, proposal: LogProposal) -> ProposalResult {
        match proposal.command {
            LogCommand::BeginEpoch { .. } | LogCommand::BeginEpochWithPolicies { .. } => {
                let _placing = self.placing.lock().await;
                self.write(proposal).await
            }
            LogCommand::Remove(node) if proposal.request.number & RequestId::IF_UNPLACED != 0 => {
                let _placing = self.placing.lock().await;
                // A no-op that acts as a barrier: once it is applied, so is every epoch that any leader has put into the log.
                let barrier = LogCommand::Moved { class: SlotClass::Eventual, from: Epoch(0), slots: Vec::new() };
                let passed = self.write(LogProposal { request: self.next_request(), command: barrier }).await;
                let state = self.sender.published.state();
                match passed {
                    ProposalResult::Done(_) if state.members.contains_key(&node) && state.is_placed(node) => {
                        ProposalResult::Done(Outcome::Refused(Refusal::StillMoving))
                    }
                    ProposalResult::Done(_) => self.write(proposal).await,
                    unordered => unordered,
                }
            }
            _ => self.write(proposal).await,
        }
    }

    async fn write(&self, proposal: LogProposal) -> ProposalResult {
        match Box::pin(self.raft.client_write(proposal)).await {
            Ok(written) => written.data.map_or(ProposalResult::Unknown, ProposalResult::Done),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => ProposalResult::NotLeader(forward.leader_id),
            Err(_) => ProposalResult::Unknown,
        }
    }

    /// Waits until the local state reaches `index`, or until the deadline.
    async fn wait_until_visible(&self, index: u64, until: Instant) -> Applied {
        let mut changed = self.sender.published.changed();
        let _ = timeout_at(until, changed.wait_for(|&applied| applied >= index)).await; // it is applied even on timeout
        Applied { index }
    }

    /// Returns the current leader: this node if it still has its quorum, or another node that was heard from recently. A
    /// learner in a sparse mesh relies on gossip instead.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let lease = self.options.timers.lease;
        if metrics.state == ServerState::Leader {
            return is_active_leader(&metrics, lease).then_some(self.options.me.node);
        }
        let observations = &self.options.observations;
        let gets_no_heartbeats = metrics.state == ServerState::Learner && observations.has_sparse_mesh();
        let is_live = |leader| self.leader_contact.leader_within(2 * lease) || gets_no_heartbeats && observations.alive(leader);
        metrics.current_leader.filter(|&leader| leader != self.options.me.node && is_live(leader))
    }

    /// Waits up to `max_wait` for this node to become the leader, and returns whether it did.
    pub(crate) async fn wait_to_lead(&self, max_wait: Duration) -> bool {
        let mut metrics = self.raft.metrics();
        let leads = metrics.wait_until(|m| m.state == ServerState::Leader && m.current_leader == Some(self.options.me.node));
        timeout(max_wait, leads).await.is_ok_and(|led| led.is_ok())
    }
}
