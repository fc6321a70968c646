//! An operation from its wish to its end: here, at the slot's owner (Q12, Q18), or at the winner of a contest (Q13).

use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_gossip::PeerBytes;
use isochrone_ident::{NodeId, Slot, WallMicros, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{
    Act, Course, Expect, Failure, KeyName, KeyState, OperationId, Outcome, Refusal, Standing, TransactionRecord, Verdict, Want, Way, Wish,
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::habits::WriteHabit;
use super::handover::{HandoverEnd, PendingWish};
use super::list::{StrongKeys, StrongList};
use super::{QuorumEngine, QuorumWork};
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// What a client is told to wait where nothing here says when a key has room again.
const ROOM_UNKNOWN: Duration = Duration::from_secs(10);

/// How an operation ended at this daemon's proposer.
#[derive(Debug)]
pub(crate) enum ProposalEnd {
    /// It is done.
    Done { result: Result<Outcome, Failure>, course: Course },
    /// It is to go on at that daemon.
    HandedOver { to: NodeId, wish: Wish },
}

/// How an operation ended, and what it took.
#[derive(Debug)]
pub(crate) struct FinishedOperation {
    pub(crate) result: Result<Outcome, Failure>,
    /// What was done for it, by whoever proposed it in the end.
    pub(crate) course: Course,
    /// Who proposed it in the end, where that was somebody else.
    pub(crate) by: Option<NodeId>,
    /// What the way was expected to cost, in microseconds.
    pub(crate) estimate_micros: Option<u64>,
}

/// What is asked of another daemon's quorum path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum StrongAsk {
    /// Hand your writes of that key to the asker, who owns its slot: others do so, and lose against yours.
    Claim {
        /// The key.
        key: KeyName,
    },
    /// Say that you are there: you are carrying out a wish.
    Sign,
    /// List keys, for a listing at a quorum.
    List(StrongList),
    /// How often this daemon wrote slots that the other one owns, in the last window (Q18).
    Wrote {
        /// Slot and writes.
        slots: Vec<(Slot, u32)>,
    },
    /// This daemon has the promise of these slots, under ballots of these counters (Q18).
    Owns {
        /// Slot and counter.
        slots: Vec<(Slot, u64)>,
    },
}

/// The answer to a [`StrongAsk`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum StrongReply {
    /// The keys that were asked for.
    Listed(StrongKeys),
    /// These slots are better owned by the asker.
    Take(Vec<Slot>),
    /// It is noted.
    Noted,
}

/// Ends an operation whose requester is gone.
struct OperationGuard<'a> {
    strong: &'a QuorumEngine,
    operation: OperationId,
}

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        if lock(&self.strong.waiting).remove(&self.operation).is_some() {
            self.strong.give_up(self.operation);
        }
    }
}

impl QuorumEngine {
    pub(crate) fn end(&self, operation: OperationId, ended: ProposalEnd) {
        let waiting = lock(&self.waiting).remove(&operation);
        if let Some(waiting) = waiting {
            // Whoever asked may have gone.
            let _ = waiting.send(ended);
        }
    }

    /// Ends an operation that has not ended yet; says how it failed (Q10). `None` when it had ended already.
    fn give_up(&self, operation: OperationId) -> Option<Failure> {
        let (failure, outputs) = lock(&self.proposer).give_up(self.now(), operation);
        self.run(outputs.into_iter().map(QuorumWork::Out));
        failure
    }

    /// Carries out a wish with this daemon's proposer.
    pub(crate) async fn propose(&self, slot: Slot, key: KeyName, wish: Wish, deadline: Instant) -> ProposalEnd {
        let operation = OperationId(self.last_operation.fetch_add(1, Ordering::Relaxed) + 1);
        let (tell, ended) = oneshot::channel();
        lock(&self.waiting).insert(operation, tell);
        let guard = OperationGuard { strong: self, operation };
        let outputs = self.submit(operation, slot, key, wish);
        self.run(outputs.into_iter().map(QuorumWork::Out));
        let mut ended = ended;
        if let Ok(Ok(ended)) = tokio::time::timeout_at(deadline, &mut ended).await {
            return ended;
        }
        lock(&self.waiting).remove(&operation);
        let failed = self.give_up(operation);
        drop(guard);
        // It may have ended between the two.
        let failure = match (failed, ended.try_recv()) {
            (_, Ok(ended)) => return ended,
            (Some(failure), _) => failure,
            (None, Err(_)) => Failure::OutcomeUnknown,
        };
        ProposalEnd::Done { result: Err(failure), course: Course::default() }
    }

    /// What this daemon's own acceptor holds of a key, where it is a replica. What it has promised was for somebody else's last write, perhaps.
    pub(super) fn own(&self, slot: Slot, key: &KeyName) -> Option<KeyState> {
        self.configuration(slot)?.joined(self.me)?;
        isochrone_quorum::View::key(&self.store, slot, key)
    }

    /// When the key has room for the memory of another request that may be repeated until then (Q11), as far as this daemon's own replica knows.
    pub(super) fn has_room_after(&self, key: &KeyName, until: WallMicros) -> Duration {
        let now = self.now();
        let held = self.own(slot_of(&key.namespace, key.key.as_bytes()), key).and_then(|own| own.accepted);
        let room_at = held.and_then(|accepted| accepted.envelope.has_room_at(until, now, &self.bounds));
        room_at.map_or(ROOM_UNKNOWN, |at| Duration::from_micros(at.0.saturating_sub(now.0)))
    }

    /// Whether a write of the key takes one round trip from here, although others may have written it since this daemon did (Q8).
    pub(crate) fn is_still_warm(&self, slot: Slot, key: &KeyName) -> bool {
        let own = self.own(slot, key);
        let mut proposer = lock(&self.proposer);
        if let Some(own) = own {
            proposer.exceed(slot, key, own.promised);
        }
        proposer.is_warm(slot, key)
    }

    fn submit(&self, operation: OperationId, slot: Slot, key: KeyName, wish: Wish) -> Vec<isochrone_quorum::Output> {
        let (now, configuration) = (self.now(), self.configuration(slot));
        let own = self.own(slot, &key);
        let mut proposer = lock(&self.proposer);
        if let Some(own) = own.as_ref().filter(|_| wish.want != Want::Read) {
            proposer.exceed(slot, &key, own.promised);
        }
        let mut outputs = Vec::new();
        if proposer.phase(slot).is_none()
            && let Some(configuration) = configuration
        {
            outputs.extend(proposer.configure(now, configuration));
        }
        outputs.extend(proposer.submit_beside(now, operation, slot, key, wish, own.and_then(|own| own.accepted)));
        outputs
    }
}

/// How a wish ends that may still be under way elsewhere (Q10). What was applied stays so: whoever else proposes it finds it answered. A refusal is
/// none yet: the other daemon may propose it when its precondition holds again, after the client was told that it does not. But a revision that is past never comes back.
fn settled(result: Result<Outcome, Failure>, is_lost: bool, expect: &Expect) -> Result<Outcome, Failure> {
    match result {
        Ok(Outcome::Written(Verdict::Refused(Refusal::Precondition { found: Some(found) }))) if expect.is_past(found) => result,
        Ok(Outcome::Written(Verdict::Refused(_) | Verdict::NothingThere)) if is_lost => Err(Failure::OutcomeUnknown),
        result => result,
    }
}

/// The same, once the other daemon has been given until the deadline to say how the wish ended there: it may only have been slow.
async fn concluded(
    result: Result<Outcome, Failure>,
    lost: Option<PendingWish>,
    expect: &Expect,
    deadline: Instant,
) -> Result<Outcome, Failure> {
    let Some(pending) = lost else { return result };
    let certain = settled(result.clone(), true, expect);
    if certain.is_ok() {
        return certain;
    }
    match pending.result(deadline).await {
        Some(applied @ Ok(Outcome::Written(Verdict::Applied { .. }))) => applied,
        Some(Ok(_) | Err(Failure::NothingHappened(_))) => result,
        Some(Err(Failure::OutcomeUnknown)) | None => certain,
    }
}

impl StrongPath {
    /// Carries out a wish, the cheapest way first (Q12).
    pub(crate) async fn operate(&self, key: KeyName, mut wish: Wish, deadline: Instant) -> FinishedOperation {
        let slot = slot_of(&key.namespace, key.key.as_bytes());
        let (mut estimate_micros, mut lost) = (None, None);
        if let (Want::Change(change), Some(configuration)) = (&wish.want, self.strong.configuration(slot)) {
            self.strong.note_write(slot);
            let owner = self.strong.owner(&configuration);
            let estimates = self.estimates(&configuration, owner, self.strong.is_still_warm(slot, &key));
            let habit = if owner == self.local.id() { None } else { self.strong.habit(&key) };
            if owner == self.local.id() {
                self.strong.note_writer(&key, owner);
            }
            // Locks are there to be shared, and their line keeps their writes apart: whoever takes one from here gives it back in one round trip. Once others are in the way, its
            // wishes go to the owner as all do.
            let is_lock = matches!(change.act, Act::Lock(_));
            // Transactions that share keys meet at their arbiter (T6), which keeps their keys and records warm.
            let is_intent = matches!(change.act, Act::Lay(_) | Act::Record(TransactionRecord { standing: Standing::Pending, .. }))
                || matches!(change.act, Act::Settle(_)) && estimates.is_warm;
            let choice = match habit {
                _ if is_lock || is_intent => estimates.of(Way::Here),
                Some(WriteHabit::Shared) => estimates.of(Way::Owner),
                Some(WriteHabit::Alone) if estimates.is_worth_taking() => estimates.of(Way::Here),
                _ => estimates.cheapest(),
            };
            estimate_micros = choice.micros;
            if choice.way == Way::Owner {
                // An owner may be there, and out of reach for everybody else: then there is still time to go on here.
                match self.hand(owner, &key, wish, halfway(deadline)).await {
                    HandoverEnd::Ended(finished) => return FinishedOperation { estimate_micros, ..finished },
                    HandoverEnd::Back(back) => wish = back,
                    HandoverEnd::Lost(back, pending) => (wish, lost) = (back, Some(pending)),
                }
            } else if owner == self.local.id() {
                self.strong.acquire(slot);
            }
        }
        FinishedOperation { estimate_micros, ..self.operate_here(slot, key, wish, lost, deadline).await }
    }

    /// With this daemon's proposer. A contest that it loses goes on at the slot's owner and not at the winner, as Q13 has it: winners take turns, and would go on
    /// handing wishes to each other, while the owner is the same for everybody, so that all that contend run in its rounds together.
    async fn operate_here(
        &self,
        slot: Slot,
        key: KeyName,
        mut wish: Wish,
        mut lost: Option<PendingWish>,
        deadline: Instant,
    ) -> FinishedOperation {
        let expect = if let Want::Change(change) = &wish.want { change.expect.clone() } else { Expect::Anything };
        loop {
            match self.strong.propose(slot, key.clone(), wish, deadline).await {
                ProposalEnd::Done { result, course } => {
                    if course.was_disturbed() {
                        self.strong.note_habit(&key, WriteHabit::Shared);
                    }
                    return FinishedOperation {
                        result: concluded(result, lost, &expect, deadline).await,
                        course,
                        by: None,
                        estimate_micros: None,
                    };
                }
                ProposalEnd::HandedOver { to, wish: left } => {
                    self.strong.note_habit(&key, WriteHabit::Shared);
                    let owner = self.strong.configuration(slot).map_or(to, |configuration| self.strong.owner(&configuration));
                    if owner == self.local.id() {
                        self.strong.claim(key.clone(), to);
                        wish = Wish { handed_over: true, ..left };
                        continue;
                    }
                    match self.hand(owner, &key, left, deadline).await {
                        HandoverEnd::Ended(finished) => {
                            return FinishedOperation { result: concluded(finished.result, lost, &expect, deadline).await, ..finished };
                        }
                        HandoverEnd::Back(back) => wish = back,
                        HandoverEnd::Lost(back, pending) => (wish, lost) = (back, Some(pending)),
                    }
                }
            }
        }
    }

    /// Answers what another daemon asks of this one's quorum path.
    pub(crate) fn answer_strong(&self, from: NodeId, body: &PeerBytes) -> Result<bytes::Bytes, ExchangeError> {
        let answer = match wire::read(body)? {
            StrongAsk::Claim { key } => {
                self.strong.note_habit(&key, WriteHabit::Shared);
                StrongReply::Noted
            }
            StrongAsk::Sign => StrongReply::Noted,
            StrongAsk::List(list) => StrongReply::Listed(self.keys_here(&list)?),
            StrongAsk::Wrote { slots } => StrongReply::Take(self.strong.better_owned_by(from, &slots)),
            StrongAsk::Owns { slots } => {
                slots.into_iter().for_each(|(slot, counter)| self.strong.note_owner(slot, from, counter));
                StrongReply::Noted
            }
        };
        Ok(wire::encode(&answer))
    }
}

/// When half of the time is over.
fn halfway(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

#[cfg(test)]
mod tests {
    use isochrone_quorum::{Effect, Revision};

    use super::*;

    #[test]
    fn q10_of_a_wish_that_may_be_under_way_elsewhere_only_what_was_applied_is_certain() {
        let written = |verdict| Ok(Outcome::Written(verdict));
        let applied = || written(Verdict::Applied { revision: Revision(7), effect: Effect::Created });
        let refused = || written(Verdict::Refused(Refusal::Precondition { found: None }));
        let any = &Expect::Anything;
        assert_eq!(settled(applied(), true, any), applied());
        assert_eq!(settled(Ok(Outcome::Read(None)), true, any), Ok(Outcome::Read(None)));
        for uncertain in [refused(), written(Verdict::NothingThere)] {
            assert_eq!(settled(uncertain.clone(), true, any), Err(Failure::OutcomeUnknown));
            assert_eq!(settled(uncertain.clone(), false, any), uncertain);
        }
    }

    #[test]
    fn q10_a_revision_that_is_past_is_refused_for_certain() {
        let found = |revision| Ok(Outcome::Written(Verdict::Refused(Refusal::Precondition { found: Some(Revision(revision)) })));
        let is_certain = |expect: Expect, revision| settled(found(revision), true, &expect) == found(revision);
        assert!(is_certain(Expect::Revision(Revision(6)), 7) && is_certain(Expect::AnyOf(vec![Revision(5), Revision(6)]), 7));
        assert!(!is_certain(Expect::Revision(Revision(8)), 7) && !is_certain(Expect::AnyOf(vec![Revision(5), Revision(8)]), 7));
        assert!(!is_certain(Expect::Absent, 7), "it may be deleted, and the wish be carried out then");
    }
}
