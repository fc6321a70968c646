//! Writes, identity rounds and the handling of rejections (Q7, Q8, Q13).

use std::sync::Arc;

use isochrone_ident::{Namespace, Slot, WallMicros};

use super::memory::WarmPromise;
use super::round::{AcceptorViews, OperationResult, PendingOperation, ProposerRound, RoundKind, RoundStage, read_outcome};
use super::{AcceptSent, Began, FailureReason, OperationStats, Outcome, Output, ProposalKind, Proposer, Timer};
use crate::change::{DecisionContext, decide, empty_register};
use crate::read_lease::TERM_MICROS;
use crate::{
    Accepted, AcceptorRequest, AcceptorResponse, Ballot, Configuration, Envelope, KeyName, Member, Mutation, Nack, Refusal, Revision, Tag,
    Verdict, Votes,
};

/// The longest back-off is the round trip times two to this power.
const BACK_OFF_EXPONENT_MAX: u32 = 6;
/// After lost rounds, a new ballot skips this many counters times 2^`lost_attempts`. Each write of the winner uses up two counters.
const BALLOT_JUMP: u64 = 8;

/// The starting point of a write: a ballot that a quorum promised, and the latest known record.
struct WriteBase {
    ballot: Ballot,
    accepted: Option<Accepted>,
    /// Whether `accepted` is known to be the latest chosen record.
    is_confirmed: bool,
    floor: u64,
    began: Began,
}

impl Proposer {
    /// Queues an operation with the writes of its key. When a round ends, all queued operations run in the next one as a batch (Q13).
    pub(super) fn enqueue(&mut self, now: WallMicros, slot: Slot, key: KeyName, running: PendingOperation, out: &mut Vec<Output>) {
        if let Some(idle) = self.queue(slot, key, running, out) {
            self.with_round(idle.round, |this, round| this.start_next_batch(now, round, out));
        }
    }

    /// Adds an operation to its key's queue. Returns the round's tag if no batch is running, in which case the caller must start one.
    pub(super) fn queue(&mut self, slot: Slot, key: KeyName, running: PendingOperation, out: &mut Vec<Output>) -> Option<Tag> {
        let id = self.writing.get(&key).copied().unwrap_or_else(|| self.fresh_round());
        let limit = self.options.queue.max(1);
        let round = self.rounds.entry(id).or_insert_with(|| Box::new(ProposerRound::write(id, slot, key.clone())));
        if round.queue.len() >= limit {
            let result = Err(running.proposal.left.failure(FailureReason::Busy));
            out.push(Output::Done { operation: running.operation, result, course: running.before });
            return None;
        }
        self.operations.insert(running.operation, id);
        // Most keys have one writer at a time, and an operation is large.
        round.queue.reserve_exact(usize::from(round.queue.is_empty()));
        round.queue.push_back(running);
        self.writing.insert(key, id);
        (!round.has_work()).then(|| round.tag())
    }

    /// Starts the queued operations after the current batch has ended. Returns false if there are none.
    pub(super) fn start_next_batch(&mut self, now: WallMicros, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        round.running = std::mem::take(&mut round.queue).into();
        round.lost_attempts = 0;
        round.stats = OperationStats::default();
        round.has_work() && self.begin(now, round, out)
    }

    /// Starts a round, or restarts it after a timeout, a back-off or a phase change.
    pub(super) fn begin(&mut self, now: WallMicros, round: &mut ProposerRound, out: &mut Vec<Output>) -> bool {
        if !round.has_work() {
            return self.start_next_batch(now, round, out);
        }
        let Some(configuration) = self.configuration(round) else {
            round.enter(RoundStage::Waiting);
            out.push(Output::Learn(round.slot));
            self.set_step_timer(round, out);
            return true;
        };
        if round.kind == RoundKind::Read {
            return self.begin_read(now, round, &configuration, out);
        }
        match self.take_cached_promise(round, &configuration) {
            Some((WarmPromise { ballot, accepted, .. }, began)) => {
                let floor = self.slots.get(&round.slot).map_or(0, |known| known.floor);
                self.propose(now, round, &configuration, WriteBase { ballot, accepted, is_confirmed: false, floor, began }, out)
            }
            None => self.prepare(round, &configuration, out),
        }
    }

    /// Takes a promise that lets the write skip its prepare: the single-use promise from the previous write in this phase (Q8), or a grant
    /// (Q18).
    fn take_cached_promise(&mut self, round: &ProposerRound, configuration: &Configuration) -> Option<(WarmPromise, Began)> {
        let phase = configuration.phase;
        if let Some(warm) = self.warm.take(&round.key).filter(|warm| warm.phase == phase) {
            return Some((warm, Began::Warm));
        }
        self.granted(&round.key, round.slot, phase).map(|warm| (warm, Began::Granted))
    }

    fn prepare(&mut self, round: &mut ProposerRound, configuration: &Configuration, out: &mut Vec<Output>) -> bool {
        // The winner keeps writing while this prepare is in flight, so a ballot just above the last one seen would lose every time.
        if round.lost_attempts > 0 {
            self.seen = self.seen.saturating_add(BALLOT_JUMP << round.lost_attempts.min(BACK_OFF_EXPONENT_MAX));
        }
        let ballot = self.fresh_ballot();
        round.enter(RoundStage::Preparing { ballot, floor: 0, views: AcceptorViews::default() });
        round.count_round_trip(Began::Prepared);
        self.broadcast(configuration, round, &AcceptorRequest::Prepare { key: round.key.clone(), ballot }, out)
    }

    /// Handles a response that is not a rejection.
    pub(super) fn on_success(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        from: Member,
        response: AcceptorResponse,
        out: &mut Vec<Output>,
    ) -> bool {
        let Some(configuration) = self.configuration(round) else { return true };
        let from = configuration.vote_of(from);
        if from == Votes::NOBODY {
            return true;
        }
        match response {
            AcceptorResponse::Promised { accepted, floor } => {
                let RoundStage::Preparing { floor: highest, views, .. } = &mut round.stage else { return true };
                *highest = floor.max(*highest);
                views.add(from, accepted);
                self.on_promise(now, round, &configuration, out)
            }
            AcceptorResponse::Accepted { promised_next } if round.kind == RoundKind::Write => {
                self.on_accepted(now, round, &configuration, (from, promised_next), out)
            }
            AcceptorResponse::Accepted { .. } => self.on_write_back(&configuration, round, from, out),
            AcceptorResponse::Shown { state, .. } => self.on_read(&configuration, round, from, state.accepted, out),
            AcceptorResponse::Known => {
                let own = round.own.clone();
                self.on_read(&configuration, round, from, own, out)
            }
            AcceptorResponse::Page { .. } | AcceptorResponse::Done { .. } | AcceptorResponse::Refused(_) => true,
        }
    }

    fn on_promise(&mut self, now: WallMicros, round: &mut ProposerRound, configuration: &Configuration, out: &mut Vec<Output>) -> bool {
        let RoundStage::Preparing { ballot, floor, views } = &round.stage else { return true };
        if !views.is_quorum(configuration) {
            return true;
        }
        let (accepted, is_confirmed) = (views.best().cloned(), views.is_confirmed(configuration));
        let base = WriteBase { ballot: *ballot, accepted, is_confirmed, floor: *floor, began: Began::Prepared };
        self.observe_floor(round.slot, base.floor);
        self.propose(now, round, configuration, base, out)
    }

    /// Applies the round's operations and proposes the result (Q7). If nothing changes, the operations are in effect reads. They complete
    /// once the register is confirmed, which may require proposing it unchanged.
    ///
    /// The rejection of a possible retry is confirmed only by proposing. An acceptor outside this quorum may hold an accept from the
    /// earlier attempt. A later round could find and choose it, so that the write would be applied after it was rejected. The new proposal
    /// supersedes it.
    fn propose(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        configuration: &Configuration,
        base: WriteBase,
        out: &mut Vec<Output>,
    ) -> bool {
        let context =
            DecisionContext { ballot: base.ballot, floor: base.floor, now, bounds: self.options.bounds, mutation: self.options.mutation };
        let known = base.accepted.as_ref().map(|accepted| &accepted.envelope);
        let AppliedBatch { changed, results, must_propose } = apply(&round.running, known, &context);
        let unchanged = match known {
            Some(envelope) if must_propose || !base.is_confirmed => Some(Arc::clone(envelope)),
            None if must_propose => Some(Arc::new(Envelope { revision: Revision(base.ballot.counter), ..empty_register(base.floor) })),
            _ => None,
        };
        match changed.or(unchanged) {
            Some(envelope) => {
                let proposal = RoundProposal { record: Accepted { ballot: base.ballot, envelope }, began: base.began, results };
                self.propose_record(round, configuration, proposal, out)
            }
            // A cached promise says that the key is absent. There is no record to propose again, so confirm it with a prepare.
            None if !base.is_confirmed => self.prepare(round, configuration, out),
            None => {
                let warm = WarmPromise { phase: configuration.phase, ballot: base.ballot, accepted: base.accepted };
                self.warm.insert(round.key.clone(), warm);
                self.end(now, round, results, out)
            }
        }
    }

    fn propose_record(
        &mut self,
        round: &mut ProposerRound,
        configuration: &Configuration,
        proposal: RoundProposal,
        out: &mut Vec<Output>,
    ) -> bool {
        let RoundProposal { record, began, results } = proposal;
        self.seen = self.seen.max(record.ballot.counter).max(record.envelope.revision.0);
        let next = self.fresh_ballot();
        round.bytes = record.envelope.bytes();
        let request = AcceptorRequest::Accept { key: round.key.clone(), record: record.clone(), next: Some(next) };
        round.enter(RoundStage::Accepting { record, next, acknowledged: Votes::NOBODY, promised_next: Votes::NOBODY, results });
        round.count_round_trip(began);
        if !self.has_planted_bug(Mutation::ForgetAccepts) {
            round.mark_accept_sent();
        }
        self.broadcast(configuration, round, &request, out)
    }

    fn on_accepted(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        configuration: &Configuration,
        (from, has_promised): (Votes, bool),
        out: &mut Vec<Output>,
    ) -> bool {
        let RoundStage::Accepting { record, next, acknowledged, promised_next, results } = &mut round.stage else { return true };
        *acknowledged |= from;
        if has_promised {
            *promised_next |= from;
        }
        if !configuration.is_quorum(*acknowledged) {
            return true;
        }
        // Chosen. With `next` promised by a quorum too, the next write of this key skips its first round trip (Q8).
        if round.refused == Votes::NOBODY && configuration.is_quorum(*promised_next) {
            let warm = WarmPromise { phase: configuration.phase, ballot: *next, accepted: Some(record.clone()) };
            self.warm.insert(round.key.clone(), warm);
        }
        let results = std::mem::take(results);
        self.end(now, round, results, out)
    }

    fn end(&mut self, now: WallMicros, round: &mut ProposerRound, results: Vec<OperationResult>, out: &mut Vec<Output>) -> bool {
        for OperationResult { operation, before, result } in results {
            self.done(operation, result, before.then(round.stats), out);
        }
        round.running.clear();
        self.start_next_batch(now, round, out)
    }

    /// Handles a rejection. If a quorum is still possible, the step continues with a short timeout, because a replica that it needs may be
    /// dead.
    pub(super) fn on_rejection(
        &mut self,
        now: WallMicros,
        round: &mut ProposerRound,
        from: Member,
        nack: &Nack,
        out: &mut Vec<Output>,
    ) -> bool {
        let Some(configuration) = self.configuration(round) else { return true };
        self.observe_floor(round.slot, nack.floor);
        if nack.phase > configuration.phase {
            round.enter(RoundStage::Waiting);
            out.push(Output::Learn(round.slot));
            self.set_step_timer(round, out);
            return true;
        }
        let vote = configuration.vote_of(from);
        if round.has_responded(vote) {
            return true;
        }
        round.refused |= vote;
        if configuration.can_do_without(round.refused) {
            let micros = self.round_trip_micros(round).saturating_mul(2).min(self.options.step_micros) + self.transfer_micros(round);
            out.push(Output::After { micros, timer: Timer::Step(round.tag()) });
            return true;
        }
        round.lost_attempts += 1;
        self.hand_over(round, nack, out);
        if !round.has_work() {
            return self.start_next_batch(now, round, out);
        }
        // The first ballot may just have been too low, without any contention. Retry immediately with the counter from the rejection.
        if round.lost_attempts == 1 && matches!(round.stage, RoundStage::Preparing { .. }) {
            return self.begin(now, round, out);
        }
        let exponent = if round.kind == RoundKind::Read { 0 } else { round.lost_attempts.min(BACK_OFF_EXPONENT_MAX) };
        let micros = self.random.up_to((self.round_trip_micros(round) << exponent).min(self.options.step_micros));
        round.enter(RoundStage::Waiting);
        out.push(Output::After { micros, timer: Timer::Step(round.tag()) });
        true
    }

    /// After two lost rounds, gives the operations up and names the winner. The node forwards them to the slot's owner (Q13). They keep
    /// their request ids, so nothing is applied twice.
    ///
    /// Reads are forwarded after one loss. The record that they saw has been overwritten twice by then, and an identity round would
    /// conflict with such a frequent writer.
    fn hand_over(&mut self, round: &mut ProposerRound, nack: &Nack, out: &mut Vec<Output>) {
        let to = nack.promised.proposer.node;
        let limit = if round.kind == RoundKind::Read { self.options.hand_over_after.min(1) } else { self.options.hand_over_after };
        if limit == 0 || nack.promised == Ballot::NONE || to == self.me.node {
            return;
        }
        if round.lost_attempts < limit {
            // A distant owner's ballots stay too low for as long as a nearer daemon keeps writing, so it must not wait for a second loss.
            out.push(Output::Beaten { key: round.key.clone(), by: to });
            return;
        }
        let (stay, go): (Vec<_>, Vec<_>) = round.running.drain(..).partition(|running| running.proposal.handed_over);
        if !stay.is_empty() {
            out.push(Output::Beaten { key: round.key.clone(), by: to });
        }
        round.running = stay;
        for PendingOperation { operation, mut proposal, .. } in go {
            self.operations.remove(&operation);
            proposal.handed_over = true;
            out.push(Output::HandOver { operation, to, wish: proposal });
        }
    }

    pub(super) fn configuration(&self, round: &ProposerRound) -> Option<Arc<Configuration>> {
        self.slots.get(&round.slot).map(|known| Arc::clone(known.tables.of_key(&round.key)))
    }

    /// The namespace whose table holds the key, or `None` if the default table does (Q21).
    pub(super) fn own_table(&self, slot: Slot, key: &KeyName) -> Option<&Namespace> {
        self.slots.get(&slot)?.tables.namespaces().namespace_of(key)
    }

    /// The round trip to a majority of the round's table.
    fn round_trip_micros(&self, round: &ProposerRound) -> u64 {
        let own = self.own_table(round.slot, &round.key).and_then(|ns| self.own_round_trips.get(ns));
        own.copied().unwrap_or(self.options.round_trip_micros)
    }

    /// Sends a request to every member, so that a dead replica adds no delay as long as a quorum responds.
    pub(super) fn broadcast(
        &self,
        configuration: &Configuration,
        round: &ProposerRound,
        request: &AcceptorRequest,
        out: &mut Vec<Output>,
    ) -> bool {
        Self::send(configuration, round, configuration.everybody(), request, out);
        self.set_step_timer(round, out);
        true
    }

    pub(super) fn set_step_timer(&self, round: &ProposerRound, out: &mut Vec<Output>) {
        let mut micros = self.options.step_micros.saturating_add(self.transfer_micros(round));
        if self.leased_namespaces.contains(&round.key.namespace) && matches!(round.stage, RoundStage::Accepting { .. }) {
            micros = micros.saturating_add(TERM_MICROS);
        }
        out.push(Output::After { micros, timer: Timer::Step(round.tag()) });
    }

    fn transfer_micros(&self, round: &ProposerRound) -> u64 {
        let bytes = round.running.iter().map(|running| running.bytes).fold(round.bytes, usize::max);
        super::transfer_micros(bytes, self.options.bytes_per_second_min)
    }

    /// Records a floor. Ballots must exceed it (Q2, Q18c), and a floor at or above the slot's ballot ends the grants (Q18g).
    pub(super) fn observe_floor(&mut self, slot: Slot, floor: u64) {
        self.seen = self.seen.max(floor);
        if let Some(known) = self.slots.get_mut(&slot)
            && known.floor < floor
        {
            known.floor = floor;
            known.slot_seen = known.slot_seen.max(floor);
            self.grants.end_at_floor(slot, floor);
        }
    }
}

/// A record to propose, how its round began, and the results to report once it is chosen.
struct RoundProposal {
    record: Accepted,
    began: Began,
    results: Vec<OperationResult>,
}

/// The result of applying a round's operations to the register.
struct AppliedBatch {
    /// The register after all of them, if any changed it.
    changed: Option<Arc<Envelope>>,
    /// The result of each operation, valid once the new register is chosen or the unchanged one is confirmed.
    results: Vec<OperationResult>,
    /// Whether an operation was rejected although an acceptor may hold an accept from its earlier attempt.
    must_propose: bool,
}

fn apply(running: &[PendingOperation], known: Option<&Arc<Envelope>>, context: &DecisionContext) -> AppliedBatch {
    let mut register = known.map(Arc::clone);
    let (mut results, mut is_changed, mut must_propose) = (Vec::with_capacity(running.len()), false, false);
    for PendingOperation { operation, proposal, before, .. } in running {
        let result = match &proposal.want {
            ProposalKind::Read | ProposalKind::ReadForUpdate => Ok(read_outcome(register.as_ref())),
            ProposalKind::Change(change) => {
                let (verdict, changes) = decide(&mut register, change, context);
                is_changed |= changes;
                let is_refused = !matches!(verdict, Verdict::Applied { .. });
                must_propose |=
                    is_refused && proposal.may_have_earlier_accept() && !Mutation::ConfirmByReading.is_planted(context.mutation);
                match verdict {
                    // The request is also too old to look up: its earlier accept may have been chosen, and its ring entry may have expired.
                    Verdict::Refused(Refusal::TooOld) if proposal.left != AcceptSent::NOTHING => {
                        Err(proposal.left.failure(FailureReason::NoQuorum))
                    }
                    verdict => Ok(Outcome::Written(verdict)),
                }
            }
        };
        results.push(OperationResult { operation: *operation, before: *before, result });
    }
    AppliedBatch { changed: register.filter(|_| is_changed), results, must_propose }
}
