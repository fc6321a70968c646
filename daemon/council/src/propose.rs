//! How a proposal gets to the leader, and what is known when it did not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_ident::{Epoch, NodeId};
use openraft::ServerState;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command::{Command, Outcome, Proposal, Refusal, RequestId, SlotClass};
use crate::message::{CouncilAnswer, CouncilAsk, ProposalAnswer};
use crate::meters::CouncilMeters;
use crate::network::CouncilSender;
use crate::options::CouncilOptions;
use crate::pulse::{LeaderHeard, leads};
use crate::raft::CouncilRaft;

/// Between two tries.
const PACE: Duration = Duration::from_millis(100);

/// One try with another daemon lasts at most this many message time-outs: its answer may have been lost.
const TRY_MESSAGES: u32 = 4;

/// Why a proposal was not applied, as far as is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It was ordered and refused; the state is as it was.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// No leader could be reached within the deadline. Nothing happened.
    #[error("the council has no leader that can be reached; nothing was changed")]
    NoLeader,
    /// A leader took it, and its answer is missing: it may yet be applied.
    #[error("the council did not answer in time; the change may yet be made")]
    OutcomeUnknown,
    /// The council here has been shut down. Nothing happened.
    #[error("the council of this daemon is shut down")]
    Stopped,
}

/// A command that is part of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Applied {
    /// From this log index on.
    pub index: u64,
}

/// Proposes from this node. Cloning shares the numbering.
#[derive(Clone)]
pub(crate) struct CommandProposer {
    pub(crate) raft: CouncilRaft,
    pub(crate) post: CouncilSender,
    pub(crate) heard: LeaderHeard,
    pub(crate) meters: CouncilMeters,
    pub(crate) options: CouncilOptions,
    number: Arc<AtomicU64>,
    /// As the leader: held while an epoch, or a removal that no epoch may overtake, is put into the log.
    placing: Arc<Mutex<()>>,
}

impl CommandProposer {
    pub(crate) fn new(raft: CouncilRaft, post: CouncilSender, heard: LeaderHeard, meters: CouncilMeters, options: CouncilOptions) -> Self {
        Self { raft, post, heard, meters, options, number: Arc::default(), placing: Arc::default() }
    }

    fn next_request(&self) -> RequestId {
        let me = &self.options.me;
        RequestId { node: me.node, incarnation: me.incarnation, number: self.number.fetch_add(1, Ordering::Relaxed) }
    }

    /// Proposes, tries again under the same request id until `deadline`, and waits for the change to be seen here.
    pub(crate) async fn propose(&self, command: Command, deadline: Duration) -> Result<Applied, ProposeError> {
        self.propose_as(self.next_request(), command, deadline).await
    }

    /// Proposes a removal that the leader refuses while a table names the member (M11).
    pub(crate) async fn remove_unplaced(&self, node: NodeId, deadline: Duration) -> Result<Applied, ProposeError> {
        let request = self.next_request();
        self.propose_as(RequestId { number: request.number | RequestId::IF_UNPLACED, ..request }, Command::Remove(node), deadline).await
    }

    async fn propose_as(&self, request: RequestId, command: Command, deadline: Duration) -> Result<Applied, ProposeError> {
        let name = command.name();
        let proposal = Proposal { request, command };
        let result = self.insist(&proposal, Instant::now() + deadline).await;
        self.meters.proposed(result.as_ref().map(|_| ()));
        tracing::debug!(command = name, ?result, "proposed to the council");
        result
    }

    async fn insist(&self, proposal: &Proposal, until: Instant) -> Result<Applied, ProposeError> {
        let (mut unknown, mut hint) = (false, None);
        loop {
            if self.raft.metrics().borrow().running_state.is_err() {
                return Err(if unknown { ProposeError::OutcomeUnknown } else { ProposeError::Stopped });
            }
            match self.try_once(proposal, hint, until).await {
                ProposalAnswer::Done(Outcome::Refused(refusal)) => return Err(refusal.into()),
                ProposalAnswer::Done(Outcome::Applied { index }) => return Ok(self.seen(index, until).await),
                ProposalAnswer::NotLeader(leader) => hint = leader,
                ProposalAnswer::Unknown => (unknown, hint) = (true, None),
            }
            if Instant::now() + PACE >= until {
                return Err(if unknown { ProposeError::OutcomeUnknown } else { ProposeError::NoLeader });
            }
            sleep(PACE).await;
        }
    }

    /// Once to the leader as known here, or as the last one asked said.
    async fn try_once(&self, proposal: &Proposal, hint: Option<NodeId>, until: Instant) -> ProposalAnswer {
        let me = self.options.me.node;
        match hint.or_else(|| self.leader()) {
            None => ProposalAnswer::NotLeader(None),
            Some(leader) if leader == me => self.here(proposal.clone(), until).await,
            Some(leader) => self.there(leader, proposal, until).await,
        }
    }

    async fn there(&self, leader: NodeId, proposal: &Proposal, until: Instant) -> ProposalAnswer {
        let left = until.saturating_duration_since(Instant::now()).min(self.options.timers.message * TRY_MESSAGES);
        let ask = CouncilAsk::Propose { proposal: proposal.clone(), millis: u32::try_from(left.as_millis()).unwrap_or(u32::MAX) };
        match self.post.ask(leader, &ask, left).await {
            Ok(CouncilAnswer::Proposal(proposed)) => proposed,
            Err(error) if error.is_without_effect() => ProposalAnswer::NotLeader(None),
            _ => ProposalAnswer::Unknown,
        }
    }

    /// As the leader; a proposal that is not taken in has no effect.
    pub(crate) async fn here(&self, proposal: Proposal, until: Instant) -> ProposalAnswer {
        let metrics = self.raft.metrics().borrow().clone();
        if !leads(&metrics, self.options.timers.lease) {
            return ProposalAnswer::NotLeader(metrics.current_leader.filter(|&leader| leader != self.options.me.node));
        }
        timeout_at(until, Box::pin(self.order(proposal))).await.unwrap_or(ProposalAnswer::Unknown)
    }

    async fn order(&self, proposal: Proposal) -> ProposalAnswer {
        match proposal.command {
            Command::BeginEpoch { .. } => {
                let _placing = self.placing.lock().await;
                self.write(proposal).await
            }
            Command::Remove(node) if proposal.request.number & RequestId::IF_UNPLACED != 0 => {
                let _placing = self.placing.lock().await;
                // It changes nothing. Once it is applied, so is every epoch that a leader has put into the log.
                let barrier = Command::Moved { class: SlotClass::Eventual, from: Epoch(0), slots: Vec::new() };
                let passed = self.write(Proposal { request: self.next_request(), command: barrier }).await;
                let state = self.post.published.state();
                match passed {
                    ProposalAnswer::Done(_) if state.members.contains_key(&node) && state.is_placed(node) => {
                        ProposalAnswer::Done(Outcome::Refused(Refusal::StillMoving))
                    }
                    ProposalAnswer::Done(_) => self.write(proposal).await,
                    unordered => unordered,
                }
            }
            _ => self.write(proposal).await,
        }
    }

    async fn write(&self, proposal: Proposal) -> ProposalAnswer {
        match Box::pin(self.raft.client_write(proposal)).await {
            Ok(written) => written.data.map_or(ProposalAnswer::Unknown, ProposalAnswer::Done),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => ProposalAnswer::NotLeader(forward.leader_id),
            Err(_) => ProposalAnswer::Unknown,
        }
    }

    /// Waits until the state here is at `index`, as long as there is time.
    async fn seen(&self, index: u64, until: Instant) -> Applied {
        let mut changed = self.post.published.changed();
        let _ = timeout_at(until, changed.wait_for(|&applied| applied >= index)).await; // it is applied; only not yet seen here
        Applied { index }
    }

    /// The leader, as far as this node may believe in it: itself with its majority, or another that was heard lately.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics().borrow().clone();
        let lease = self.options.timers.lease;
        if metrics.state == ServerState::Leader {
            return leads(&metrics, lease).then_some(self.options.me.node);
        }
        metrics.current_leader.filter(|&leader| leader != self.options.me.node && self.heard.leader_within(2 * lease))
    }

    /// Whether this node comes to lead within `patience`.
    pub(crate) async fn wait_to_lead(&self, patience: Duration) -> bool {
        let mut metrics = self.raft.metrics();
        let leads = metrics.wait_for(|m| m.state == ServerState::Leader && m.current_leader == Some(self.options.me.node));
        timeout(patience, leads).await.is_ok_and(|led| led.is_ok())
    }
}
