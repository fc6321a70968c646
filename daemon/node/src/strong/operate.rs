//! Runs a proposal to completion, locally or at the slot's owner. It goes to the owner if that is estimated to be faster (Q12, Q18), or
//! after it has lost to a competing proposer (Q13).

use std::time::Duration;

use isochrone_gossip::PeerBytes;
use isochrone_ident::{NodeId, Slot, WallMicros, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{
    Act, Expect, Failure, KeyName, KeyState, OperationStats, Outcome, Proposal, ProposalKind, Refusal, Standing, TransactionRecord,
    Verdict, WriteRoute,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::QuorumEngine;
use super::forwarding::{ForwardOutcome, PendingForward};
use super::list::{StrongKeys, StrongList};
use super::values::ANONYMOUS_MARGIN;
use super::write_patterns::WritePattern;
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The `Retry-After` for a full ring, when the local replica cannot tell when it will have space.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(10);

/// How an operation ended at the local proposer.
#[derive(Debug)]
pub(crate) enum ProposalOutcome {
    /// It finished.
    Done { result: Result<Outcome, Failure>, course: OperationStats },
    /// It lost to the daemon `to`, and should be forwarded to the slot's owner (Q13).
    Forward { to: NodeId, proposal: Proposal },
}

/// An operation's result and cost.
#[derive(Debug)]
pub(crate) struct FinishedOperation {
    pub(crate) result: Result<Outcome, Failure>,
    /// The protocol steps that the final proposer took.
    pub(crate) course: OperationStats,
    /// The final proposer, if it was another daemon.
    pub(crate) by: Option<NodeId>,
    /// The estimated latency of the chosen route, in microseconds.
    pub(crate) estimate_micros: Option<u64>,
    /// Whether the outcome is unknown, and a daemon that has not responded may still be running the proposal.
    pub(crate) may_run_elsewhere: bool,
}

impl FinishedOperation {
    pub(super) const fn new(result: Result<Outcome, Failure>, course: OperationStats, by: Option<NodeId>) -> Self {
        Self { result, course, by, estimate_micros: None, may_run_elsewhere: false }
    }
}

/// An RPC to another daemon's strong path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum StrongRequest {
    /// The sender's proposals keep losing to the receiver's. Asks the receiver to forward its writes and transactions on the key.
    Claim {
        /// The key.
        key: KeyName,
    },
    /// A liveness probe to a daemon that runs a forwarded proposal.
    Sign,
    /// Lists the receiver's keys, for a quorum listing.
    List(StrongList),
    /// Reports how often the sender wrote the receiver's slots in the last window (Q18).
    Wrote {
        /// Each slot with its write count.
        slots: Vec<(Slot, u32)>,
    },
    /// Announces that the sender holds the promises of these slots (Q18).
    Owns {
        /// Each slot with its ballot counter.
        slots: Vec<(Slot, u64)>,
    },
}

/// The response to a [`StrongRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum StrongReply {
    /// The listed keys.
    Listed(StrongKeys),
    /// The requester should take ownership of these slots.
    Take(Vec<Slot>),
    /// An acknowledgement.
    Noted,
}

impl QuorumEngine {
    /// The local acceptor's state of a key, if this daemon is a replica. Its promise may belong to another daemon's last write.
    pub(super) fn own(&self, slot: Slot, key: &KeyName) -> Option<KeyState> {
        self.configuration(slot, key)?.joined(self.me)?;
        isochrone_quorum::View::key(&self.store, slot, key)
    }

    /// How long until the key's ring has space for a request whose retry window ends at `until` (Q11), according to the local replica.
    pub(super) fn ring_retry_after(&self, key: &KeyName, until: WallMicros) -> Duration {
        let now = self.now();
        let held = self.own(slot_of(&key.namespace, key.key.as_bytes()), key).and_then(|own| own.accepted);
        let room_at = held.and_then(|accepted| accepted.envelope.has_room_at(until, now, &self.bounds));
        room_at.map_or(RETRY_AFTER_DEFAULT, |at| Duration::from_micros(at.0.saturating_sub(now.0)))
    }

    /// How long a writer should wait so that the key's ring does not fill (Q11). Once the local replica's ring is half full, its free
    /// entries are spread over the time until the next one expires.
    pub(crate) fn ring_pause(&self, slot: Slot, key: &KeyName) -> Duration {
        let Some(accepted) = self.own(slot, key).and_then(|own| own.accepted) else { return Duration::ZERO };
        let now = self.now();
        // Writes with an `Idempotency-Key` stay much longer, and block only each other.
        let window = 2 * (self.deadline() + ANONYMOUS_MARGIN);
        let mut used = 0;
        let mut next_expiry = window;
        for write in &accepted.envelope.ring {
            let left = Duration::from_micros(write.id.until.0.saturating_add(self.bounds.skew_micros).saturating_sub(now.0));
            if !left.is_zero() && left <= window {
                used += 1;
                next_expiry = next_expiry.min(left);
            }
        }
        if used <= self.bounds.ring / 2 {
            return Duration::ZERO;
        }
        next_expiry / (self.bounds.ring.saturating_sub(used) as u32 + 1)
    }

    /// Whether a write of the key takes one round trip from here (Q8). Checks the local acceptor for writes by other daemons first.
    pub(crate) fn is_still_warm(&self, slot: Slot, key: &KeyName) -> bool {
        let own = self.own(slot, key);
        let mut proposer = lock(&self.proposer);
        if let Some(own) = own {
            proposer.exceed(slot, key, own.promised);
        }
        proposer.is_warm(slot, key)
    }
}

/// Adjusts the result of a proposal that may still be in flight at another daemon (`is_lost`, Q10).
///
/// An applied write is final, because the other proposer finds its request id in the ring. A rejection is not: the other daemon could apply
/// the write once its precondition holds again, after the client was told that it failed. The exception is a precondition on a past
/// revision, which can never hold again.
fn hide_uncertain_rejection(result: Result<Outcome, Failure>, is_lost: bool, expect: &Expect) -> Result<Outcome, Failure> {
    match result {
        Ok(Outcome::Written(Verdict::Refused(Refusal::Precondition { found: Some(found) }))) if expect.is_past(found) => result,
        Ok(Outcome::Written(Verdict::Refused(_) | Verdict::NothingThere)) if is_lost => Err(Failure::OutcomeUnknown),
        result => result,
    }
}

/// Like [`hide_uncertain_rejection`], but resolves an unknown outcome by waiting until the deadline for the other daemon's result. That
/// daemon may only have been slow.
async fn resolve_outcome(
    finished: FinishedOperation,
    lost: Option<PendingForward>,
    expect: &Expect,
    deadline: Instant,
) -> FinishedOperation {
    let Some(pending) = lost else { return finished };
    let certain = hide_uncertain_rejection(finished.result.clone(), true, expect);
    if certain.is_ok() {
        return finished;
    }
    match pending.result(deadline).await {
        Some(applied @ Ok(Outcome::Written(Verdict::Applied { .. }))) => FinishedOperation { result: applied, ..finished },
        Some(Ok(_) | Err(Failure::NothingHappened(_))) => finished,
        Some(Err(Failure::OutcomeUnknown)) => FinishedOperation { result: certain, ..finished },
        None => FinishedOperation { result: certain, may_run_elsewhere: true, ..finished },
    }
}

impl StrongPath {
    /// Runs a proposal, trying the fastest route first (Q12).
    pub(crate) async fn operate(&self, key: KeyName, mut proposal: Proposal, deadline: Instant) -> FinishedOperation {
        let slot = slot_of(&key.namespace, key.key.as_bytes());
        let (mut estimate_micros, mut lost) = (None, None);
        if let (ProposalKind::Change(change), Some(configuration)) = (&proposal.want, self.strong.configuration(slot, &key)) {
            self.strong.count_write(&configuration);
            if self.strong.has_read_leases(&key.namespace) {
                self.strong.release_lease(&key);
            }
            let owner = self.strong.owner(&configuration);
            let estimates = self.estimates(&configuration, owner, self.strong.is_still_warm(slot, &key));
            let pattern = if owner == self.local.id() { None } else { self.strong.write_pattern(&key) };
            if owner == self.local.id() {
                self.strong.record_writer(&key, owner);
            }
            // Lock operations start locally even if the key is shared. The wait queue keeps their writes apart, and a lock acquired here
            // can be released in one round trip. Under contention they go to the owner like any other write.
            let is_lock = matches!(change.act, Act::Lock(_));
            // Transactions that share keys run at their arbiter (T6), which keeps their keys and records warm.
            let is_intent = matches!(change.act, Act::Lay(_) | Act::Record(TransactionRecord { standing: Standing::Pending, .. }))
                || matches!(change.act, Act::Settle(_)) && estimates.is_warm;
            let choice = match pattern {
                _ if is_lock || is_intent => estimates.of(WriteRoute::Here),
                Some(WritePattern::Shared) => estimates.of(WriteRoute::Owner),
                Some(WritePattern::Alone) if estimates.is_worth_taking() => estimates.of(WriteRoute::Here),
                _ => estimates.cheapest(),
            };
            estimate_micros = choice.micros;
            if choice.way == WriteRoute::Owner {
                // The owner may be reachable from here but unable to reach a quorum. Keep half of the time for a local attempt.
                let mut outcome = self.forward_proposal(owner, &key, proposal, halfway(deadline)).await;
                if let ForwardOutcome::Outbid(back) = outcome {
                    // Writers that fell back would keep a distant owner from finishing in time, and so make each other fall back.
                    outcome = self.forward_proposal(owner, &key, back, deadline).await;
                }
                match outcome {
                    ForwardOutcome::Ended(finished) => return FinishedOperation { estimate_micros, ..finished },
                    ForwardOutcome::Returned(back) | ForwardOutcome::Outbid(back) => proposal = back,
                    ForwardOutcome::Lost(back, pending) => (proposal, lost) = (back, Some(pending)),
                }
            } else if owner == self.local.id() {
                self.strong.acquire_if_default(&configuration);
            }
        }
        FinishedOperation { estimate_micros, ..self.operate_here(slot, key, proposal, lost, deadline).await }
    }

    /// Runs a proposal on the local proposer, and forwards it to the slot's owner if it loses to another daemon (Q13).
    ///
    /// The proposer names the winner, but winners change, so daemons would keep forwarding to each other. The owner is the same for all of
    /// them, and can batch the competing writes. If this daemon is the owner, it keeps the proposal and asks the winner to forward its
    /// writes.
    async fn operate_here(
        &self,
        slot: Slot,
        key: KeyName,
        mut proposal: Proposal,
        mut lost: Option<PendingForward>,
        deadline: Instant,
    ) -> FinishedOperation {
        let expect = if let ProposalKind::Change(change) = &proposal.want { change.expect.clone() } else { Expect::Anything };
        loop {
            match self.strong.propose(slot, key.clone(), proposal, deadline).await {
                ProposalOutcome::Done { result, course } => {
                    if course.was_disturbed() {
                        self.strong.record_write_pattern(&key, WritePattern::Shared);
                    }
                    return resolve_outcome(FinishedOperation::new(result, course, None), lost, &expect, deadline).await;
                }
                ProposalOutcome::Forward { to, proposal: left } => {
                    self.strong.record_write_pattern(&key, WritePattern::Shared);
                    let owner = self.strong.configuration(slot, &key).map_or(to, |configuration| self.strong.owner(&configuration));
                    if owner == self.local.id() {
                        self.strong.claim(key.clone(), to);
                        proposal = Proposal { handed_over: true, ..left };
                        continue;
                    }
                    match self.forward_proposal(owner, &key, left, deadline).await {
                        ForwardOutcome::Ended(finished) => return resolve_outcome(finished, lost, &expect, deadline).await,
                        ForwardOutcome::Returned(back) | ForwardOutcome::Outbid(back) => proposal = back,
                        ForwardOutcome::Lost(back, pending) => (proposal, lost) = (back, Some(pending)),
                    }
                }
            }
        }
    }

    /// Handles a [`StrongRequest`] from another daemon.
    pub(crate) fn serve_strong(&self, from: NodeId, body: &PeerBytes) -> Result<bytes::Bytes, ExchangeError> {
        let response = match wire::read(body)? {
            StrongRequest::Claim { key } => {
                self.strong.record_write_pattern(&key, WritePattern::Shared);
                self.strong.contended_keys.record_rival(&key);
                StrongReply::Noted
            }
            StrongRequest::Sign => StrongReply::Noted,
            StrongRequest::List(list) => StrongReply::Listed(self.list_local_keys(&list)?),
            StrongRequest::Wrote { slots } => StrongReply::Take(self.strong.better_owned_by(from, &slots)),
            StrongRequest::Owns { slots } => {
                slots.into_iter().for_each(|(slot, counter)| self.strong.record_owner(slot, from, counter));
                StrongReply::Noted
            }
        };
        Ok(wire::encode(&response))
    }
}

/// The midpoint between now and `deadline`.
fn halfway(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

#[cfg(test)]
mod tests {
    use isochrone_quorum::{Effect, Revision};

    use super::*;

    #[test]
    fn q10_a_rejection_is_uncertain_while_the_proposal_may_be_in_flight_elsewhere() {
        let written = |verdict| Ok(Outcome::Written(verdict));
        let applied = || written(Verdict::Applied { revision: Revision(7), effect: Effect::Created });
        let refused = || written(Verdict::Refused(Refusal::Precondition { found: None }));
        let any = &Expect::Anything;
        assert_eq!(hide_uncertain_rejection(applied(), true, any), applied());
        assert_eq!(hide_uncertain_rejection(Ok(Outcome::Read(None)), true, any), Ok(Outcome::Read(None)));
        for uncertain in [refused(), written(Verdict::NothingThere)] {
            assert_eq!(hide_uncertain_rejection(uncertain.clone(), true, any), Err(Failure::OutcomeUnknown));
            assert_eq!(hide_uncertain_rejection(uncertain.clone(), false, any), uncertain);
        }
    }

    #[test]
    fn q10_a_revision_that_is_past_is_refused_for_certain() {
        let found = |revision| Ok(Outcome::Written(Verdict::Refused(Refusal::Precondition { found: Some(Revision(revision)) })));
        let is_certain = |expect: Expect, revision| hide_uncertain_rejection(found(revision), true, &expect) == found(revision);
        assert!(is_certain(Expect::Revision(Revision(6)), 7) && is_certain(Expect::AnyOf(vec![Revision(5), Revision(6)]), 7));
        assert!(!is_certain(Expect::Revision(Revision(8)), 7) && !is_certain(Expect::AnyOf(vec![Revision(5), Revision(8)]), 7));
        assert!(!is_certain(Expect::Absent, 7), "the key may be deleted, and the proposal applied afterwards");
    }
}
