//! Reads, which take no promise and need no sync when the replicas agree (Q9).

use isochrone_ident::WallMicros;

use super::round::{AcceptorViews, PendingOperation, ProposerRound, RoundKind, RoundStage, read_outcome};
use super::{Began, Output, Proposer};
use crate::{Accepted, AcceptorRequest, Configuration, Mutation, Votes, accepted_ballot};

/// How often a rejected read is retried before it becomes an identity round. Each retry costs two round trips and a back-off. On a slow
/// path, more retries would use up the time that the identity round needs. It would then be abandoned halfway, and its promises would block
/// the next read.
const READ_LOSSES_MAX: u32 = 1;

impl Proposer {
    /// Starts or restarts a read.
    pub(super) fn begin_read(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        configuration: &Configuration,
        out: &mut Vec<Output>,
    ) -> bool {
        if round.lost_attempts > READ_LOSSES_MAX {
            return self.escalate(now, round, out);
        }
        round.enter(RoundStage::Reading { views: AcceptorViews::default() });
        round.count_round_trip(Began::Read);
        let request = AcceptorRequest::Read { key: round.key.clone(), known: accepted_ballot(round.own.as_ref()) };
        self.broadcast(configuration, round, &request, out)
    }

    /// Handles the timeout of a read that no acceptor rejected. Resends it to the acceptors that have not responded, and stays in the same
    /// step so that responses in flight still count: a large value may take longer than one timeout. Returns false for any other round.
    pub(super) fn resend_read(&self, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        let (RoundStage::Reading { views }, Some(configuration)) = (&round.stage, self.configuration(round)) else { return false };
        if round.refused != Votes::NOBODY {
            return false;
        }
        let request = AcceptorRequest::Read { key: round.key.clone(), known: accepted_ballot(round.own.as_ref()) };
        Self::send(&configuration, round, configuration.everybody().without(views.answered()), &request, out);
        round.count_round_trip(Began::Read);
        self.set_step_timer(round, out);
        true
    }

    /// Turns a read that never found the replicas in agreement into an identity round, queued with the key's writes.
    fn escalate(&mut self, now: WallMicros, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        debug_assert_eq!(round.kind, RoundKind::Read);
        for mut running in round.running.drain(..) {
            running.before = running.before.then(round.stats);
            self.operations.remove(&running.operation);
            self.enqueue(now, round.slot, round.key.clone(), running, out);
        }
        false
    }

    /// Handles an acceptor's response to a read.
    pub(super) fn on_read(
        &mut self,
        configuration: &Configuration,
        round: &mut ProposerRound,
        from: Votes,
        accepted: Option<Accepted>,
        out: &mut Vec<Output>,
    ) -> bool {
        let RoundStage::Reading { views } = &mut round.stage else { return true };
        views.add(from, accepted);
        let is_quorum = views.is_quorum(configuration);
        let is_enough = views.is_confirmed(configuration) || is_quorum && self.has_planted_bug(Mutation::NoWriteBack);
        let holders = views.holders();
        match views.best().cloned() {
            best if is_enough => self.end_read(round, best.as_ref(), out),
            Some(record) if is_quorum => {
                let request = AcceptorRequest::Accept { key: round.key.clone(), record: record.clone(), next: None };
                round.enter(RoundStage::WritingBack { record, acknowledged: holders });
                round.count_round_trip(Began::Read);
                Self::send(configuration, round, configuration.everybody().without(holders), &request, out);
                self.set_step_timer(round, out);
                true
            }
            _ => true,
        }
    }

    /// Handles the acknowledgement of a write-back, which uses the ballot that was read.
    pub(super) fn on_write_back(
        &mut self,
        configuration: &Configuration,
        round: &mut ProposerRound,
        from: Votes,
        out: &mut Vec<Output>,
    ) -> bool {
        let RoundStage::WritingBack { record, acknowledged } = &mut round.stage else { return true };
        *acknowledged |= from;
        if !configuration.is_quorum(*acknowledged) {
            return true;
        }
        let record = record.clone();
        self.end_read(round, Some(&record), out)
    }

    fn end_read(&mut self, round: &mut ProposerRound, accepted: Option<&Accepted>, out: &mut Vec<Output>) -> bool {
        if let Some(accepted) = accepted {
            self.seen = self.seen.max(accepted.ballot.counter).max(accepted.envelope.revision.0);
        }
        for PendingOperation { operation, before, .. } in round.running.drain(..) {
            let envelope = accepted.map(|accepted| &accepted.envelope);
            self.done(operation, Ok(read_outcome(envelope)), before.then(round.stats), out);
        }
        false
    }
}
