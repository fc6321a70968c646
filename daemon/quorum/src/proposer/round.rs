//! The state of a round: one key, and the operations that it serves.

use std::collections::VecDeque;
use std::sync::Arc;

use isochrone_ident::Slot;

use super::{AcceptSent, Began, Failure, OperationId, OperationStats, Outcome, Proposal, ProposalKind};
use crate::{
    Accepted, AcceptorRequest, AcceptorResponse, Ballot, Configuration, Envelope, KeyName, KeyState, RoundId, Tag, Votes, accepted_ballot,
};

/// An operation that is queued or in flight.
#[derive(Debug, Clone)]
pub(super) struct PendingOperation {
    pub(super) operation: OperationId,
    pub(super) proposal: Proposal,
    /// The size of its value or of the value that it replaces, as far as known.
    pub(super) bytes: usize,
    /// Statistics from its earlier rounds.
    pub(super) before: OperationStats,
}

/// Whether a round runs the read protocol or the write protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundKind {
    Read,
    Write,
}

/// What a round is waiting for.
#[derive(Debug, Clone)]
pub(super) enum RoundStage {
    /// The end of a back-off, or the slot's configuration.
    Waiting,
    /// Promises of a quorum (Q5).
    Preparing { ballot: Ballot, floor: u64, views: AcceptorViews },
    /// Acknowledgements of a quorum (Q6), and the promises of `next` that come with them (Q8).
    Accepting { record: Accepted, next: Ballot, acknowledged: Votes, promised_next: Votes, results: Vec<OperationResult> },
    /// Read responses of a quorum (Q9).
    Reading { views: AcceptorViews },
    /// Acknowledgements of a write-back (Q9).
    WritingBack { record: Accepted, acknowledged: Votes },
}

/// The result to report for an operation once the in-flight accept is chosen.
#[derive(Debug, Clone)]
pub(super) struct OperationResult {
    pub(super) operation: OperationId,
    /// Statistics from its earlier rounds.
    pub(super) before: OperationStats,
    pub(super) result: Result<Outcome, Failure>,
}

#[derive(Debug, Clone)]
pub(super) struct ProposerRound {
    pub(super) id: RoundId,
    pub(super) step: u32,
    pub(super) slot: Slot,
    pub(super) key: KeyName,
    pub(super) kind: RoundKind,
    pub(super) running: Vec<PendingOperation>,
    pub(super) queue: VecDeque<PendingOperation>,
    pub(super) stage: RoundStage,
    /// For a read: the local acceptor's record when the read began.
    pub(super) own: Option<Accepted>,
    pub(super) refused: Votes,
    /// The size of the register as last reported or proposed.
    pub(super) bytes: usize,
    /// The number of lost attempts for the current batch, which is the exponent of the back-off (Q13).
    pub(super) lost_attempts: u32,
    /// Statistics for the current batch.
    pub(super) stats: OperationStats,
}

impl ProposerRound {
    pub(super) fn read(id: RoundId, slot: Slot, key: KeyName, running: PendingOperation, own: Option<Accepted>) -> Self {
        Self { running: vec![running], kind: RoundKind::Read, own, ..Self::write(id, slot, key) }
    }

    pub(super) fn write(id: RoundId, slot: Slot, key: KeyName) -> Self {
        Self {
            id,
            step: 0,
            slot,
            key,
            kind: RoundKind::Write,
            running: Vec::new(),
            queue: VecDeque::new(),
            stage: RoundStage::Waiting,
            own: None,
            refused: Votes::NOBODY,
            lost_attempts: 0,
            bytes: 0,
            stats: OperationStats::default(),
        }
    }

    pub(super) const fn tag(&self) -> Tag {
        Tag { round: self.id, step: self.step }
    }

    /// Starts the next step. Responses to the previous step are ignored from here on.
    pub(super) fn enter(&mut self, stage: RoundStage) {
        self.step += 1;
        self.stage = stage;
        self.refused = Votes::NOBODY;
    }

    /// Counts a round trip to a quorum. Records `began` if it is the batch's first.
    pub(super) fn count_round_trip(&mut self, began: Began) {
        self.stats.began.get_or_insert(began);
        self.stats.trips += 1;
    }

    /// Records the register's size from a response, even if that belongs to an earlier step.
    pub(super) fn observe_size(&mut self, response: &AcceptorResponse) {
        if let AcceptorResponse::Promised { accepted: Some(held), .. }
        | AcceptorResponse::Shown { state: KeyState { accepted: Some(held), .. }, .. } = response
        {
            self.bytes = self.bytes.max(held.envelope.bytes());
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.running.is_empty()
    }

    /// Removes an operation, and returns whether an accept was sent for it.
    pub(super) fn remove(&mut self, operation: OperationId) -> Option<AcceptSent> {
        let queued = self.queue.iter().position(|running| running.operation == operation);
        if let Some(at) = queued {
            return self.queue.remove(at).map(|running| running.proposal.left);
        }
        let at = self.running.iter().position(|running| running.operation == operation)?;
        Some(self.running.remove(at).proposal.left)
    }

    /// Records that accepts are about to be sent, so that no change in this round can be reported as "nothing happened" (Q10).
    pub(super) fn mark_accept_sent(&mut self) {
        let changes = self.running.iter_mut().filter(|running| matches!(running.proposal.want, ProposalKind::Change(_)));
        changes.for_each(|running| running.proposal.left = AcceptSent::SOMEWHERE);
    }

    /// The request of the current step, or `None` if the round waits for no acceptor.
    pub(super) fn request(&self) -> Option<AcceptorRequest> {
        let key = self.key.clone();
        match &self.stage {
            RoundStage::Waiting => None,
            RoundStage::Preparing { ballot, .. } => Some(AcceptorRequest::Prepare { key, ballot: *ballot }),
            RoundStage::Accepting { record, next, .. } => Some(AcceptorRequest::Accept { key, record: record.clone(), next: Some(*next) }),
            RoundStage::Reading { .. } => Some(AcceptorRequest::Read { key, known: accepted_ballot(self.own.as_ref()) }),
            RoundStage::WritingBack { record, .. } => Some(AcceptorRequest::Accept { key, record: record.clone(), next: None }),
        }
    }

    /// Whether an acceptor has already responded positively in this step. If so, its rejection is a response to a duplicate message.
    pub(super) fn has_responded(&self, from: Votes) -> bool {
        match &self.stage {
            RoundStage::Waiting => false,
            RoundStage::Preparing { views, .. } | RoundStage::Reading { views } => views.answered.has(from),
            RoundStage::Accepting { acknowledged, .. } | RoundStage::WritingBack { acknowledged, .. } => acknowledged.has(from),
        }
    }
}

/// The records that acceptors have reported for a key. An acceptor's ballot only grows, so a report stays valid.
#[derive(Debug, Clone, Default)]
pub(super) struct AcceptorViews {
    answered: Votes,
    /// The acceptors that hold the highest record. If none holds a record, all that responded.
    holders: Votes,
    best: Option<Accepted>,
}

impl AcceptorViews {
    /// Adds one member's report.
    pub(super) fn add(&mut self, from: Votes, accepted: Option<Accepted>) {
        let (ballot, highest) = (accepted_ballot(accepted.as_ref()), accepted_ballot(self.best.as_ref()));
        self.answered |= from;
        if ballot > highest {
            self.best = accepted;
            self.holders = from;
        } else if ballot == highest {
            self.holders |= from;
        }
    }

    pub(super) fn best(&self) -> Option<&Accepted> {
        self.best.as_ref()
    }

    pub(super) const fn answered(&self) -> Votes {
        self.answered
    }

    pub(super) const fn holders(&self) -> Votes {
        self.holders
    }

    pub(super) fn is_quorum(&self, configuration: &Configuration) -> bool {
        configuration.is_quorum(self.answered)
    }

    /// Whether a quorum holds the highest record, which is therefore chosen (Q9). Also true if a quorum responded and no record was
    /// reported.
    pub(super) fn is_confirmed(&self, configuration: &Configuration) -> bool {
        configuration.is_quorum(self.holders)
    }
}

pub(super) fn read_outcome(envelope: Option<&Arc<Envelope>>) -> Outcome {
    Outcome::Read(envelope.map(Arc::clone))
}
