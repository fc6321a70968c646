//! The Paxos proposer (Q2, Q7 to Q11, Q13, Q18). It consumes operations, responses and timer events, and returns requests, timers and
//! outcomes.
//!
//! ```text
//!   submit ────────> Read   ──> Reading ──> WritingBack ─────────────> Done
//!                    Change ──> queue of the key ──> Preparing ──> Accepting ──> Done, and a promise for the next (Q8)
//!                                                    (skipped: warm, granted)
//!   acquire(slot) ──> pages of a quorum ──> a grant for every key of the slot (Q18)
//!   any step: rejected or timed out ──> Waiting (back-off, Q13) ──> retry with a new ballot (Q2)
//! ```

mod acquire;
mod grant;
mod memory;
mod operation;
mod read;
mod round;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::fast::FixedState;
use isochrone_ident::{Namespace, NodeId, Slot, WallMicros};
use serde::{Deserialize, Serialize};

use acquire::AcquiringSlot;
use grant::SlotGrants;
use memory::{KnownSlot, LookupMap, SplitMix, WarmKeys};
pub use operation::{AcceptSent, Failure, FailureReason, Proposal, ProposalKind};
use round::{PendingOperation, ProposerRound, RoundStage};

use crate::{
    Accepted, AcceptorRequest, AcceptorResponse, Answer, Ballot, Bounds, Configuration, Envelope, KeyName, Member, Mutation, Nack, Phase,
    ProposerId, Request, Requester, RoundId, SlotTables, Tag, Verdict, Votes,
};

/// The caller's id for an operation. It must be unique within one proposer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u64);

/// A timer that the proposer requested. It is safe to fire one that has become obsolete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// A step timed out, or a back-off ended.
    Step(Tag),
}

/// The result of a completed operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The verdict of a write: applied, or rejected by the register's state.
    Written(Verdict),
    /// The register that was read, or `None` if the key was never written or has been erased.
    Read(Option<Arc<Envelope>>),
}

/// How an operation's first round began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Began {
    /// With a read, which takes no promise (Q9).
    Read,
    /// With a prepare: nothing was promised in advance (Q7).
    Prepared,
    /// With an accept, using the promise that came with the previous write (Q8).
    Warm,
    /// With an accept, using the slot's promise (Q18).
    Granted,
}

/// Statistics of an operation, for diagnostics and metrics only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OperationStats {
    /// How its first round began, or `None` if it had no round.
    pub began: Option<Began>,
    /// Round trips to a quorum: prepares, accepts, reads and write-backs, including retries after a rejection or timeout. Rounds that ran
    /// while the operation was in its key's queue are not counted.
    pub trips: u32,
}

impl OperationStats {
    /// Whether a write needed more round trips than the minimum, because of contention or a timeout.
    #[must_use]
    pub fn was_disturbed(self) -> bool {
        match self.began {
            Some(Began::Warm | Began::Granted) => self.trips > 1,
            Some(Began::Prepared) => self.trips > 2,
            Some(Began::Read) | None => false,
        }
    }

    fn then(self, later: Self) -> Self {
        Self { began: self.began.or(later.began), trips: self.trips.saturating_add(later.trips) }
    }
}

/// An action that the caller must perform for a proposer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a request, and pass its response to [`Proposer::answer`].
    Send {
        /// The recipient.
        to: Member,
        /// The request.
        request: Request,
    },
    /// Call [`Proposer::timer`] after this many microseconds.
    After {
        /// The delay.
        micros: u64,
        /// The timer to pass.
        timer: Timer,
    },
    /// An operation has ended.
    Done {
        /// The operation.
        operation: OperationId,
        /// Its result.
        result: Result<Outcome, Failure>,
        /// Statistics of its rounds at this proposer.
        course: OperationStats,
    },
    /// The operation lost to the daemon `to`, and this proposer gives it up. The node forwards it to the slot's owner (Q13). If that is
    /// impossible, fail it with [`AcceptSent::failure`] of [`Proposal::left`].
    HandOver {
        /// The operation.
        operation: OperationId,
        /// The proposer of the winning ballot.
        to: NodeId,
        /// The operation's request and retry state.
        wish: Proposal,
    },
    /// Operations have lost a round and stay at this proposer. If it is the slot's owner, the winner should forward its own operations.
    Beaten {
        /// The contended key.
        key: KeyName,
        /// The proposer of the winning ballot.
        by: NodeId,
    },
    /// An acceptor is in a later phase. Fetch the slot's configuration from the council and pass it to [`Proposer::configure`].
    Learn(Slot),
    /// An attempt to acquire a slot promise has ended. If it failed, keys are prepared one by one (Q18f).
    Acquired {
        /// The slot.
        slot: Slot,
        /// Whether its keys are granted.
        granted: bool,
    },
}

/// Limits and timeouts of a proposer.
#[derive(Debug, Clone, Copy)]
pub struct ProposerOptions {
    /// Limits on registers and on clock skew.
    pub bounds: Bounds,
    /// The timeout after which a step is retried with a new ballot, in microseconds.
    pub step_micros: u64,
    /// The lowest expected transfer rate, in bytes per second. It extends the step timeout for large values.
    pub bytes_per_second_min: u64,
    /// The round trip to a majority from here, in microseconds: the unit of back-off (Q13).
    pub round_trip_micros: u64,
    /// The maximum number of operations queued for one key.
    pub queue: usize,
    /// The maximum number of keys whose promise for the next write is cached (Q8).
    pub warm_keys: usize,
    /// The approximate memory limit for those keys and their values, in bytes.
    pub warm_bytes: usize,
    /// The maximum number of keys in one slot's grant (Q18). In a slot with more, keys are prepared one by one.
    pub grant_keys: usize,
    /// The approximate memory limit for the grants of all slots, in bytes. Keys whose values do not fit are not granted.
    pub grant_bytes: usize,
    /// The number of lost rounds after which an operation is given up, to be forwarded to the slot's owner (Q13). 0 disables forwarding.
    pub hand_over_after: u32,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for ProposerOptions {
    fn default() -> Self {
        Self {
            bounds: Bounds::default(),
            step_micros: 500_000,
            bytes_per_second_min: 256 << 10,
            round_trip_micros: 100_000,
            queue: 1024,
            warm_keys: 65_536,
            warm_bytes: 64 << 20,
            grant_keys: 65_536,
            grant_bytes: 64 << 20,
            hand_over_after: 2,
            mutation: None,
        }
    }
}

/// Returns the extra time allowed for a message of `bytes`, in microseconds. The first 16 KiB need none.
#[must_use]
pub fn transfer_micros(bytes: usize, bytes_per_second_min: u64) -> u64 {
    (bytes.saturating_sub(16 << 10) as u64).saturating_mul(1_000_000) / bytes_per_second_min.max(1)
}

/// The proposer of one incarnation of a daemon. It has no durable state. It only caches what acceptors reported, and losing that costs a
/// round trip.
#[derive(Debug, Clone)]
pub struct Proposer {
    me: ProposerId,
    options: ProposerOptions,
    random: SplitMix,
    /// Hashes the keys that clients choose.
    hasher: FixedState,
    /// The highest counter, floor or revision seen or used (Q2).
    seen: u64,
    slots: LookupMap<Slot, KnownSlot>,
    /// The unit of back-off for each namespace with a table of its own, in microseconds.
    own_round_trips: BTreeMap<Namespace, u64>,
    leased_namespaces: Vec<Namespace>,
    warm: WarmKeys,
    grants: SlotGrants,
    writing: LookupMap<KeyName, RoundId>,
    rounds: BTreeMap<RoundId, Box<ProposerRound>>,
    acquiring: BTreeMap<RoundId, AcquiringSlot>,
    operations: BTreeMap<OperationId, RoundId>,
    last_round: u64,
}

impl Proposer {
    /// Creates a proposer. `seed` randomises its back-offs and its hash tables.
    #[must_use]
    pub fn new(me: ProposerId, options: ProposerOptions, seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        Self {
            me,
            options,
            random: SplitMix(seed),
            seen: 0,
            slots: LookupMap::default(),
            own_round_trips: BTreeMap::new(),
            leased_namespaces: Vec::new(),
            warm: WarmKeys::new(options.warm_keys, options.warm_bytes, hasher.clone()),
            grants: SlotGrants::default(),
            writing: LookupMap::with_hasher(hasher.clone()),
            hasher,
            rounds: BTreeMap::new(),
            acquiring: BTreeMap::new(),
            operations: BTreeMap::new(),
            last_round: 0,
        }
    }

    /// Reports that an acceptor has promised `promised` for a key. Later ballots will exceed it (Q2), and any lower promise to this
    /// proposer is dropped, whether it is the key's (Q8) or a grant (Q18d). This saves the next write a rejected round trip.
    pub fn exceed(&mut self, slot: Slot, key: &KeyName, promised: Ballot) {
        self.seen = self.seen.max(promised.counter);
        if self.warm.ballot(key).is_some_and(|warm| warm < promised) {
            self.warm.take(key);
        }
        self.grants.revoke_if_outbid(slot, key, promised, self.grant_bounds());
    }

    /// Returns the highest counter seen or used here (Q2). Sharing it with other proposers saves them a round trip with a ballot that is
    /// too low.
    #[must_use]
    pub const fn counter(&self) -> u64 {
        self.seen
    }

    /// Reports a counter that another proposer has seen or used. Later ballots will exceed it.
    pub fn exceed_counter(&mut self, counter: u64) {
        self.seen = self.seen.max(counter);
    }

    /// Drops the promise for a key's next write (Q8). Call it when an operation is forwarded, because the other proposer's write voids that
    /// promise.
    pub fn cool(&mut self, key: &KeyName) {
        self.warm.take(key);
    }

    /// Sets the round trip to a majority, which is the unit of later back-offs (Q13).
    pub fn set_round_trip_micros(&mut self, micros: u64) {
        self.options.round_trip_micros = micros;
    }

    /// The same for the namespaces that have a table of their own.
    pub fn set_own_round_trips(&mut self, micros: BTreeMap<Namespace, u64>) {
        self.own_round_trips = micros;
    }

    /// Sets the namespaces with read leases. Their accepts may be parked for a term (Q23), so they time out later.
    #[doc(hidden)]
    pub fn set_leased_namespaces(&mut self, namespaces: Vec<Namespace>) {
        self.leased_namespaces = namespaces;
    }

    /// Sets the timeout of later steps. Call it when link latencies change.
    pub fn set_step_micros(&mut self, micros: u64) {
        self.options.step_micros = micros;
    }

    /// [`Proposer::configure_tables`] for a slot with one table.
    pub fn configure(&mut self, now: WallMicros, configuration: Arc<Configuration>) -> Vec<Output> {
        self.configure_tables(now, Arc::new(configuration.into()))
    }

    /// Installs a slot's configurations from the council. Promises from an earlier phase are dropped (Q8, Q18e), and the slot's rounds
    /// restart.
    pub fn configure_tables(&mut self, now: WallMicros, tables: Arc<SlotTables>) -> Vec<Output> {
        let slot = tables.default_table().slot;
        let mut out = Vec::new();
        match self.slots.get_mut(&slot) {
            Some(known) if known.tables.phase() >= tables.phase() => return out,
            Some(known) => known.tables = tables,
            None => drop(self.slots.insert(slot, KnownSlot::new(tables))),
        }
        if !self.has_planted_bug(Mutation::GrantsOutlivePhase) {
            self.grants.end(slot);
        }
        self.stop_acquiring(slot, &mut out);
        let rounds: Vec<RoundId> = self.rounds.iter().filter(|(_, round)| round.slot == slot).map(|(&id, _)| id).collect();
        for id in rounds {
            self.with_round(id, |this, round| this.begin(now, round, &mut out));
        }
        out
    }

    /// Returns the slot's phase, or `None` if the slot has not been configured.
    #[must_use]
    pub fn phase(&self, slot: Slot) -> Option<Phase> {
        self.slots.get(&slot).map(|known| known.tables.phase())
    }

    /// Whether a write of the key would take one round trip from here (Q12). That is so if a quorum has promised it in advance, if the key
    /// is granted, or if it would follow a write that is in flight here.
    #[must_use]
    pub fn is_warm(&self, slot: Slot, key: &KeyName) -> bool {
        let Some(phase) = self.phase(slot) else { return false };
        let is_granted = || self.own_table(slot, key).is_none() && self.grants.is_open(slot, key, phase);
        self.warm.phase(key) == Some(phase) || self.writing.contains_key(key) || is_granted()
    }

    /// The request of the read that a response belongs to, if that is still waiting for responses. Also returns the highest record that
    /// acceptors have reported to it.
    #[must_use]
    pub fn read_of(&self, tag: Tag) -> Option<(Request, Option<Accepted>)> {
        let round = self.rounds.get(&tag.round).filter(|round| round.step == tag.step)?;
        let RoundStage::Reading { views } = &round.stage else { return None };
        let request = Request { scope: self.configuration(round)?.scope(), tag, ask: round.request()? };
        Some((request, views.best().cloned()))
    }

    /// Submits an operation on a key. It ends with [`Output::Done`] or [`Output::HandOver`], or when the caller calls
    /// [`Proposer::give_up`].
    pub fn submit(&mut self, now: WallMicros, operation: OperationId, slot: Slot, key: KeyName, proposal: Proposal) -> Vec<Output> {
        self.submit_beside(now, operation, slot, key, proposal, None)
    }

    /// Like [`Proposer::submit`], where `own` is any acceptor's record of the key. For a read, acceptors that hold the same record need
    /// not send it.
    pub fn submit_beside(
        &mut self,
        now: WallMicros,
        operation: OperationId,
        slot: Slot,
        key: KeyName,
        proposal: Proposal,
        own: Option<Accepted>,
    ) -> Vec<Output> {
        let mut out = Vec::new();
        let bytes = proposal.bytes().max(own.as_ref().map_or(0, |own| own.envelope.bytes()));
        let running = PendingOperation { operation, proposal, bytes, before: OperationStats::default() };
        // A forwarded read lost against this proposer's writes, so it joins their next round.
        let is_among_writes = running.proposal.handed_over && self.writing.contains_key(&key);
        match running.proposal.want {
            ProposalKind::Read if !is_among_writes => {
                // A write may follow this read. A deferred write that starts now is done by then, and cannot delay it (T7).
                if let Some(&id) = self.writing.get(&key) {
                    self.with_round(id, |this, round| round.has_work() || this.start_next_batch(now, round, &mut out));
                }
                let id = self.fresh_round();
                self.operations.insert(operation, id);
                self.rounds.insert(id, Box::new(ProposerRound::read(id, slot, key, running, own)));
                self.with_round(id, |this, round| this.begin(now, round, &mut out));
            }
            ProposalKind::Read | ProposalKind::ReadForUpdate | ProposalKind::Change(_) => self.enqueue(now, slot, key, running, &mut out),
        }
        out
    }

    /// Like [`Proposer::submit`] for a write that no client waits for. It shares the round of the key's next write, or starts its own with the
    /// key's next read or after `micros_max` (T7).
    pub fn submit_deferred(
        &mut self,
        operation: OperationId,
        slot: Slot,
        key: KeyName,
        proposal: Proposal,
        micros_max: u64,
    ) -> Vec<Output> {
        let mut out = Vec::new();
        let running = PendingOperation { operation, bytes: proposal.bytes(), proposal, before: OperationStats::default() };
        if let Some(idle) = self.queue(slot, key, running, &mut out) {
            out.push(Output::After { micros: micros_max, timer: Timer::Step(idle) });
        }
        out
    }

    /// Cancels an operation whose deadline has passed or whose caller is gone. Returns the failure to report (Q10), or `None` if the
    /// operation has already ended.
    pub fn give_up(&mut self, now: WallMicros, operation: OperationId) -> (Option<Failure>, Vec<Output>) {
        let mut out = Vec::new();
        let mut failure = None;
        if let Some(id) = self.operations.remove(&operation) {
            self.with_round(id, |this, round| {
                let left = round.remove(operation);
                failure = left.map(|left| left.failure(FailureReason::NoQuorum));
                round.has_work() || this.start_next_batch(now, round, &mut out)
            });
        }
        (failure, out)
    }

    /// Handles an acceptor's response.
    pub fn answer(&mut self, now: WallMicros, response: Answer) -> Vec<Output> {
        let mut out = Vec::new();
        let (tag, from) = (response.tag, response.from);
        if let AcceptorResponse::Refused(nack) = &response.told {
            self.observe_rejection(nack);
        }
        if self.acquiring.contains_key(&tag.round) {
            self.on_acquire_response(tag, from, response.told, &mut out);
            return out;
        }
        self.with_round(tag.round, |this, round| {
            round.observe_size(&response.told);
            if round.step != tag.step {
                return true;
            }
            match response.told {
                AcceptorResponse::Refused(nack) => this.on_rejection(now, round, from, &nack, &mut out),
                response => this.on_success(now, round, from, response, &mut out),
            }
        });
        out
    }

    /// Handles a timer event.
    pub fn timer(&mut self, now: WallMicros, timer: Timer) -> Vec<Output> {
        let mut out = Vec::new();
        let Timer::Step(tag) = timer;
        self.on_acquire_timeout(tag, &mut out);
        self.with_round(tag.round, |this, round| {
            if round.step != tag.step {
                return true;
            }
            if this.resend_read(round, &mut out) {
                return true;
            }
            // If some acceptors rejected the step and the rest timed out, the round counts as lost.
            round.lost_attempts += u32::from(round.refused != Votes::NOBODY);
            this.begin(now, round, &mut out)
        });
        out
    }

    /// Repeats the requests that a node has not responded to, because the channel that carried them has broken (Q19). To its acceptor they
    /// are duplicates or late messages. Steps and timers stay as they are.
    #[must_use]
    pub fn resend_to(&self, node: NodeId) -> Vec<Output> {
        let mut out = Vec::new();
        for round in self.rounds.values() {
            let Some(configuration) = self.configuration(round) else { continue };
            let votes = configuration.members().filter(|member| member.node == node).map(|member| configuration.vote_of(member));
            for (vote, request) in votes.filter(|vote| !round.has_responded(*vote) && !round.refused.has(*vote)).zip(round.request()) {
                Self::send(&configuration, round, vote, &request, &mut out);
            }
        }
        out
    }

    /// Whether a response with this tag is still needed. If not, a delayed request need not be sent.
    #[must_use]
    pub fn awaits(&self, tag: Tag) -> bool {
        self.rounds.get(&tag.round).is_some_and(|round| round.step == tag.step)
    }

    /// Whether a timer can still have an effect. If not, it need not be fired.
    #[must_use]
    pub fn needs(&self, timer: Timer) -> bool {
        let Timer::Step(tag) = timer;
        self.awaits(tag) || self.acquiring.contains_key(&tag.round)
    }

    /// Returns the number of unfinished operations.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.operations.len()
    }

    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.options.mutation)
    }

    fn fresh_round(&mut self) -> RoundId {
        self.last_round += 1;
        RoundId::new(Requester::Proposer, self.last_round)
    }

    /// Runs `step` on a round, and keeps the round if `step` returns true.
    fn with_round(&mut self, id: RoundId, step: impl FnOnce(&mut Self, &mut ProposerRound) -> bool) {
        let Some(mut round) = self.rounds.remove(&id) else { return };
        if step(self, &mut round) {
            self.rounds.insert(id, round);
        } else if self.writing.get(&round.key) == Some(&id) {
            self.writing.remove(&round.key);
        }
    }

    /// Records the promise and floor of a rejection, which later ballots must exceed (Q2).
    fn observe_rejection(&mut self, nack: &Nack) {
        self.seen = self.seen.max(nack.promised.counter).max(nack.floor);
    }

    /// Returns a key ballot above everything seen (Q2).
    fn fresh_ballot(&mut self) -> Ballot {
        let ballot = Ballot::of_key(self.seen, self.me);
        self.seen = ballot.counter;
        ballot
    }

    /// Sends the request of the round's current step to the members in `to`.
    fn send(configuration: &Configuration, round: &ProposerRound, to: Votes, ask: &AcceptorRequest, out: &mut Vec<Output>) {
        let (scope, tag) = (configuration.scope(), round.tag());
        out.extend(configuration.those(to).map(|to| Output::Send { to, request: Request { scope, tag, ask: ask.clone() } }));
    }

    fn done(&mut self, operation: OperationId, result: Result<Outcome, Failure>, stats: OperationStats, out: &mut Vec<Output>) {
        if self.operations.remove(&operation).is_some() {
            out.push(Output::Done { operation, result, course: stats });
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Incarnation, Key, Namespace, StoreId};

    use super::*;
    use crate::{Act, Change, Expect, RequestId, TableHash, Value};

    const NOW: WallMicros = WallMicros(0);

    /// Returns a proposer that has started an operation, with the timeout and tag of its first step.
    fn begun(want: ProposalKind) -> (Proposer, u64, Tag) {
        let (slot, members) = (Slot::of_hash(1), [1, 2, 3].map(|n| Member { node: NodeId(n), store: StoreId(n) }));
        let mut proposer = Proposer::new(ProposerId { node: NodeId(9), incarnation: Incarnation(1) }, ProposerOptions::default(), 1);
        proposer.configure(NOW, Arc::new(Configuration::first(slot, TableHash(1), members)));
        let key = KeyName { namespace: Namespace::new("n").expect("a name"), key: Key::new("k").expect("a key") };
        let last = proposer.submit(NOW, OperationId(1), slot, key, want.into()).pop();
        let Some(Output::After { micros, timer: Timer::Step(tag) }) = last else { panic!("{last:?}") };
        (proposer, micros, tag)
    }

    #[test]
    fn q10_a_large_value_extends_the_step_timeout() {
        let step = |bytes| {
            let act = Act::Put(Value { bytes: vec![0; bytes].into(), content_type: None, expires: None, written: NOW });
            begun(ProposalKind::Change(Change {
                id: RequestId { nonce: 1, print: 0, until: NOW },
                expect: Expect::Anything,
                fence: None,
                act,
            }))
            .1
        };
        assert_eq!([100, 16 << 10, (1 << 20) + (16 << 10)].map(step), [500_000, 500_000, 4_500_000]);
    }

    #[test]
    fn t7_a_deferred_write_starts_with_the_next_operation_or_at_its_timer() {
        let (mut proposer, ..) = begun(ProposalKind::Read);
        let (slot, key) =
            (Slot::of_hash(1), KeyName { namespace: Namespace::new("n").expect("a name"), key: Key::new("k").expect("a key") });
        let write = |nonce| Proposal::rewrite(RequestId { nonce, print: 0, until: NOW });
        let batch = |proposer: &Proposer| proposer.rounds[&proposer.writing[&key]].running.len();
        let outputs = proposer.submit_deferred(OperationId(2), slot, key.clone(), write(2), 70);
        let [Output::After { micros: 70, timer }] = outputs[..] else { panic!("{outputs:?}") };
        let mut timed_out = proposer.clone();
        assert!(timed_out.needs(timer) && timed_out.timer(NOW, timer).len() == 4 && batch(&timed_out) == 1);
        let mut read = proposer.clone();
        read.submit(NOW, OperationId(3), slot, key.clone(), ProposalKind::Read.into());
        assert_eq!(batch(&read), 1);
        proposer.submit(NOW, OperationId(3), slot, key.clone(), write(3));
        assert!(batch(&proposer) == 2 && !proposer.needs(timer));
    }

    #[test]
    fn q9_a_read_that_timed_out_still_uses_responses_in_flight() {
        let (mut proposer, _, tag) = begun(ProposalKind::Read);
        assert_eq!(proposer.timer(NOW, Timer::Step(tag)).len(), 4, "the read is resent to all three, and a timer is set");
        assert!(proposer.awaits(tag));
    }
}
