//! Q9: reads that promise nothing and sync nothing.

use isochrone_ident::WallMicros;

use super::round::{AcceptorViews, ProposerRound, RoundKind, RoundStage, RunningWish, read_outcome};
use super::{Began, Output, Proposer};
use crate::{Accepted, Ask, Configuration, Mutation, Votes, accepted_ballot};

/// Times that a read is refused and tried again before it takes an identity round. Each costs two round trips and a pause: on a long way more of them would use up the time
/// that the identity round needs, which would be given up half way and leave promises in the way of the next read.
const READ_LOSSES_MAX: u32 = 1;

impl Proposer {
    /// Begins a read, or begins it again.
    pub(super) fn begin_read(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        configuration: &Configuration,
        out: &mut Vec<Output>,
    ) -> bool {
        if round.losses > READ_LOSSES_MAX {
            return self.escalate(now, round, out);
        }
        round.enter(RoundStage::Reading { views: AcceptorViews::default() });
        round.trip(Began::Read);
        let ask = Ask::Read { key: round.key.clone(), known: accepted_ballot(round.own.as_ref()) };
        self.ask_all(configuration, round, &ask, out)
    }

    /// A read that is only late asks those again who are silent, and still takes what is on its way: a large value may need more than a step. False for any other round.
    pub(super) fn read_on(&self, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        let (RoundStage::Reading { views }, Some(configuration)) = (&round.stage, self.configuration(round.slot)) else { return false };
        if round.refused != Votes::NOBODY {
            return false;
        }
        let ask = Ask::Read { key: round.key.clone(), known: accepted_ballot(round.own.as_ref()) };
        Self::send(&configuration, round, configuration.everybody().without(views.answered()), &ask, out);
        round.trip(Began::Read);
        self.watch(round, out);
        true
    }

    /// An identity round in place of a read that never found replicas agreed: it takes its turn among the key's writes.
    fn escalate(&mut self, now: WallMicros, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        debug_assert_eq!(round.kind, RoundKind::Read);
        for mut running in round.running.drain(..) {
            running.before = running.before.then(round.course);
            self.operations.remove(&running.operation);
            self.enqueue(now, round.slot, round.key.clone(), running, out);
        }
        false
    }

    /// Somebody has shown what it holds.
    pub(super) fn shown(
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
        let is_enough = views.is_confirmed(configuration) || is_quorum && self.breaks(Mutation::NoWriteBack);
        let holders = views.holders();
        match views.best().cloned() {
            best if is_enough => self.end_read(round, best.as_ref(), out),
            Some(record) if is_quorum => {
                let ask = Ask::Accept { key: round.key.clone(), record: record.clone(), next: None };
                round.enter(RoundStage::WritingBack { record, acknowledged: holders });
                round.trip(Began::Read);
                Self::send(configuration, round, configuration.everybody().without(holders), &ask, out);
                self.watch(round, out);
                true
            }
            _ => true,
        }
    }

    /// Somebody has taken what was read, under the ballot that it was read with.
    pub(super) fn written_back(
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
        for RunningWish { operation, before, .. } in round.running.drain(..) {
            let envelope = accepted.map(|accepted| &accepted.envelope);
            self.done(operation, Ok(read_outcome(envelope)), before.then(round.course), out);
        }
        false
    }
}
