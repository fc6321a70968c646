//! Intents: a transaction's markers on its keys. An intent is placed before the transaction is decided, and resolved afterwards (T1a, T2).
//! These are pure functions of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::change::{
    Change, DecisionContext, Expect, Refusal, Verdict, admit_fence, admit_time, empty_register, next_revision, prune_ring,
};
use crate::envelope::NUMBER_BYTES;
use crate::{Answered, Content, Effect, Envelope, Mutation, RequestId, Revision};

/// A transaction's id, which determines the key of its record. Each new attempt has a new id (T1d).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId(pub u128);

/// A transaction's priority: its first arrival time, plus a random tie-breaker. It stays the same across attempts. In a conflict, the older
/// transaction wins (T3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Age {
    /// The arrival time, by the clock of the daemon that received the request.
    pub since: WallMicros,
    /// A random tie-breaker.
    pub tie: u64,
}

impl Age {
    /// Older than every transaction. An operation with this age never waits.
    pub const OLDEST: Self = Self { since: WallMicros(0), tie: 0 };
}

/// The transaction attempt that placed an intent (T1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The transaction.
    pub transaction: TransactionId,
    /// Identifies the coordinator. A request that is retried at another daemon has the same id but a different nonce (T1c).
    pub nonce: u64,
    /// For wound-wait.
    pub age: Age,
    /// No intent or record is created for it after this time (T1a).
    pub until: WallMicros,
}

/// The intents on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// One transaction will write it.
    Write {
        /// The writer.
        by: Attempt,
        /// The new content.
        content: Content,
        /// The revision that the write will have.
        becomes: Revision,
    },
    /// These transactions have read the key, and need it to stay unchanged until they are decided.
    Read(Vec<Attempt>),
}

/// A request to place an intent. It succeeds only if the key is at the revision that the transaction read, and no other intent conflicts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceIntent {
    /// The attempt that owns the intent.
    pub by: Attempt,
    /// The revision that was read, or 0 if there was no register.
    pub seen: Revision,
    /// The new content, or `None` for a read intent.
    pub write: Option<Content>,
}

/// A request to resolve an intent. It applies only if exactly this attempt's intent is on the key (T2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settle {
    /// The attempt that owns the intent.
    pub by: Attempt,
    /// True to apply the intent because its transaction committed, and false to discard it.
    pub forward: bool,
}

const ATTEMPT_BYTES: usize = 16 + 4 * NUMBER_BYTES;

impl Attempt {
    /// Returns the request id with which this attempt places its intents.
    #[must_use]
    pub fn request(&self) -> RequestId {
        RequestId { nonce: self.transaction.0.rotate_left(64) ^ u128::from(self.nonce), print: 0, until: self.until }
    }

    /// Whether both are the same attempt of the same transaction.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        (self.transaction, self.nonce) == (other.transaction, other.nonce)
    }
}

impl Intent {
    /// Returns the attempts that own the intents.
    #[must_use]
    pub fn attempts(&self) -> &[Attempt] {
        match self {
            Self::Write { by, .. } => std::slice::from_ref(by),
            Self::Read(readers) => readers,
        }
    }

    /// Returns the approximate size in bytes, on the wire and on disk.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write { content, .. } => ATTEMPT_BYTES + NUMBER_BYTES + content.bytes(),
            Self::Read(readers) => readers.len() * ATTEMPT_BYTES,
        }
    }

    /// Returns the revision that the key will have if the intent is applied, or 0 for read intents.
    #[must_use]
    pub const fn becomes(&self) -> Revision {
        if let Self::Write { becomes, .. } = self { *becomes } else { Revision(0) }
    }
}

/// Blocks a write until the intent is resolved (T2b). A write whose precondition fails for both outcomes of the transaction is not blocked,
/// so that it can fail immediately.
pub(crate) fn check_intent_conflict(
    intent: &Intent,
    found: Option<Revision>,
    expect: &Expect,
    context: &DecisionContext,
) -> Result<(), Refusal> {
    let may_hold = match intent {
        Intent::Write { content, becomes, .. } => {
            let will_be = (*content != Content::Tombstone).then_some(*becomes);
            expect.holds(found) || expect.holds(will_be)
        }
        Intent::Read(_) => expect.holds(found) && !Mutation::IgnoreReaders.is_planted(context.mutation),
    };
    if may_hold { Err(Refusal::Blocked(intent.attempts().to_vec())) } else { Ok(()) }
}

/// Applies a [`PlaceIntent`]. It needs no ring entry, because placing an intent is idempotent. A duplicate that arrives after the
/// transaction was resolved is rejected by the revision or the window, or the next operation on the key finds it void (T2c).
pub(crate) fn place_intent(
    register: &mut Option<Arc<Envelope>>,
    change: &Change,
    request: &PlaceIntent,
    context: &DecisionContext,
) -> (Verdict, bool) {
    let current = register.as_deref();
    if let Some(revision) = current.and_then(|envelope| already_placed(envelope, request)) {
        return (Verdict::Applied { revision, effect: Effect::Laid }, false);
    }
    if let Err(refusal) = admit(current, change, request, context) {
        return (Verdict::Refused(refusal), false);
    }
    let becomes = next_revision(current, context);
    let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(empty_register(context.floor))));
    let revision = match &request.write {
        Some(content) => {
            envelope.fences.extend(change.fence.clone().map(|fence| (fence.guard, fence.token)));
            envelope.intent = Some(Intent::Write { by: request.by, content: content.clone(), becomes });
            becomes
        }
        None => {
            match &mut envelope.intent {
                Some(Intent::Read(readers)) => readers.push(request.by),
                intent => *intent = Some(Intent::Read(vec![request.by])),
            }
            envelope.revision
        }
    };
    (Verdict::Applied { revision, effect: Effect::Laid }, true)
}

/// Returns the revision that an earlier delivery of the same [`PlaceIntent`] got, if its intent is on the key.
fn already_placed(envelope: &Envelope, request: &PlaceIntent) -> Option<Revision> {
    match (envelope.intent.as_ref()?, &request.write) {
        (Intent::Write { by, becomes, .. }, Some(_)) if by.is(&request.by) => Some(*becomes),
        (Intent::Read(readers), None) if readers.iter().any(|by| by.is(&request.by)) => Some(envelope.revision),
        _ => None,
    }
}

fn admit(current: Option<&Envelope>, change: &Change, request: &PlaceIntent, context: &DecisionContext) -> Result<(), Refusal> {
    admit_time(change.id, context)?;
    let revision = current.map_or(Revision(0), |envelope| envelope.revision);
    let is_barred = current.is_some_and(|envelope| envelope.answered(request.by.request()).is_some());
    if is_barred || revision != request.seen && !Mutation::LayOverChanges.is_planted(context.mutation) {
        return Err(Refusal::Precondition { found: Some(revision) });
    }
    match current.and_then(|envelope| envelope.intent.as_ref()) {
        // Only read intents can coexist on a key, up to the limit.
        Some(Intent::Read(readers)) if request.write.is_none() && readers.len() < context.bounds.readers => {}
        Some(Intent::Read(_)) if Mutation::IgnoreReaders.is_planted(context.mutation) => {}
        Some(intent) => return Err(Refusal::Blocked(intent.attempts().to_vec())),
        None => {}
    }
    change.fence.as_ref().filter(|_| request.write.is_some()).map_or(Ok(()), |fence| admit_fence(current, fence, context))
}

/// Prevents a missing intent from ever being placed, by adding its request to the ring (T4). Returns [`Effect::Forgone`] in that case, and
/// [`Verdict::NothingThere`] if the intent is already on the key.
pub(crate) fn forbid_intent(register: &mut Option<Arc<Envelope>>, by: &Attempt, context: &DecisionContext) -> (Verdict, bool) {
    let current = register.as_deref();
    if current.and_then(|envelope| envelope.intent.as_ref()).is_some_and(|intent| intent.attempts().iter().any(|there| there.is(by))) {
        return (Verdict::NothingThere, false);
    }
    let (id, effect) = (by.request(), Effect::Forgone);
    let revision = current.map_or(Revision(0), |envelope| envelope.revision);
    let is_known = current.is_some_and(|envelope| envelope.answered(id).is_some());
    if !is_known && !Mutation::BarNothing.is_planted(context.mutation) {
        let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(empty_register(context.floor))));
        envelope.ring.push(Answered { id, revision, effect });
        return (Verdict::Applied { revision, effect }, true);
    }
    (Verdict::Applied { revision, effect }, false)
}

/// Returns the maximum number of transactional writes that a register lists in its ring. Watches need these entries to learn of every
/// revision. The limit leaves most of the ring to requests.
#[must_use]
pub const fn settled_max(ring: usize) -> usize {
    ring.div_ceil(8)
}

fn list_settled(envelope: &mut Envelope, id: RequestId, context: &DecisionContext) {
    prune_ring(&mut envelope.ring, context);
    let is_settled = |answered: &Answered| answered.effect == Effect::Settled;
    if envelope.ring.iter().filter(|answered| is_settled(answered)).count() >= settled_max(context.bounds.ring)
        && let Some(oldest) = envelope.ring.iter().position(is_settled)
    {
        envelope.ring.remove(oldest);
    }
    envelope.ring.push(Answered { id, revision: envelope.revision, effect: Effect::Settled });
}

/// Applies a [`Settle`]. Only applying a write intent raises the revision. Placing or discarding an intent does not (T1).
pub(crate) fn settle(register: &mut Option<Arc<Envelope>>, id: RequestId, request: &Settle, context: &DecisionContext) -> (Verdict, bool) {
    let is_there = |envelope: &Arc<Envelope>| {
        let mut attempts = envelope.intent.iter().flat_map(Intent::attempts);
        attempts.any(|by| by.is(&request.by) || Mutation::SettleAnybody.is_planted(context.mutation))
    };
    let Some(envelope) = register.as_mut().filter(|envelope| is_there(envelope)) else { return (Verdict::NothingThere, false) };
    let envelope = Arc::make_mut(envelope);
    envelope.intent = match envelope.intent.take() {
        Some(Intent::Write { content, becomes, .. }) => {
            if request.forward {
                (envelope.content, envelope.revision) = (content, becomes);
                list_settled(envelope, id, context);
            }
            None
        }
        Some(Intent::Read(mut readers)) => {
            readers.retain(|by| !by.is(&request.by));
            (!readers.is_empty()).then_some(Intent::Read(readers))
        }
        None => None,
    };
    (Verdict::Applied { revision: envelope.revision, effect: Effect::Settled }, true)
}
