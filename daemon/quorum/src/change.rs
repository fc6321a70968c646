//! Applies a write to a register (Q7, Q11), as a pure function of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::transaction::{PlaceIntent, Settle, check_intent_conflict, forbid_intent, place_intent, settle};
use crate::{
    Answered, Attempt, Ballot, Content, Effect, Envelope, Guard, Holder, LockAct, Mutation, RequestId, Revision, Saga, SessionAct, Token,
    TransactionRecord, Value,
};

/// The precondition of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// No precondition.
    Anything,
    /// No value (`If-None-Match: *`).
    Absent,
    /// Some value (`If-Match: *`).
    Present,
    /// A value of exactly this revision (`If-Match`): compare-and-set.
    Revision(Revision),
    /// A value of one of these revisions (`If-Match` with a list).
    AnyOf(Vec<Revision>),
    /// No value, or a value whose revision is not listed (`If-None-Match` with a list).
    NoneOf(Vec<Revision>),
    /// A value whose revision is not listed (`If-Match: *` combined with `If-None-Match` with a list).
    Another(Vec<Revision>),
}

/// The action that a write performs on the register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// Store this value.
    Put(Value),
    /// Remove the value.
    Delete,
    /// Replace an expired value with a tombstone, so that it can be garbage-collected (E8, Q16). Only daemons send this. For a value that
    /// has not expired, the verdict is [`Verdict::NothingThere`].
    Expire,
    /// Acquire or release a lock, or raise its token (L4 to L6).
    Lock(LockAct),
    /// Begin, renew or end a session (L1).
    Session(SessionAct),
    /// Store a transaction record (T1).
    Record(TransactionRecord),
    /// Place a transaction's intent on the key (T1a). The revision does not change.
    Lay(Box<PlaceIntent>),
    /// Resolve a transaction's intent: apply it or discard it (T2).
    Settle(Settle),
    /// Prevent a transaction's intent from ever being placed on the key, unless it is already there (T4).
    Bar(Attempt),
    /// Store a saga record (T5).
    Saga(Arc<Saga>),
}

/// The fencing token that a lock holder sends with a write (L5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The lock that issued the token.
    pub guard: Guard,
    /// The write is rejected if this is below the highest token that the key has seen for that lock.
    pub token: Token,
}

/// A write request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The request id, which is the same in every retry.
    pub id: RequestId,
    /// Its precondition.
    pub expect: Expect,
    /// Its fencing token, if any.
    pub fence: Option<Fence>,
    /// What it does.
    pub act: Act,
}

/// Why a write was rejected. The register is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The precondition does not hold.
    #[error("the precondition does not hold")]
    Precondition {
        /// The revision of the current value, if there is one.
        found: Option<Revision>,
    },
    /// A later holder of the lock has written this key.
    #[error("the token is older than {0:?}")]
    Fenced(Token),
    /// The key has no fence for this lock, and the token is not above the floor. The holder must raise its token above the floor and retry
    /// (L5).
    #[error("the token is not above the floor {0}")]
    BelowFloor(u64),
    /// The deduplication ring is full. Retry later (Q11).
    #[error("too many requests for this key within the retry window")]
    RingFull,
    /// The key already stores fences for the maximum number of locks.
    #[error("too many guards on this key")]
    FencesFull,
    /// A different request was applied under this nonce (Q11). This one was not applied and never will be.
    #[error("another request had the same id")]
    Reused,
    /// The request's retry window has passed (Q11).
    #[error("the request is past its retry window")]
    TooOld,
    /// The request's retry window exceeds the maximum.
    #[error("the request's retry window ends too far in the future")]
    TooLong,
    /// These transactions have intents on the key. The writer must look up their status and resolve the intents first (T2b, T3).
    #[error("transactions are under way on this key")]
    Blocked(Vec<Attempt>),
    /// Another session holds the lock (L4).
    #[error("the lock is held")]
    Held(Holder),
    /// The lock's wait queue is full (L6).
    #[error("the lock's line is full")]
    LineFull,
}

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Applied, by this attempt or an earlier one.
    Applied {
        /// The revision that the write created.
        revision: Revision,
        /// What it did.
        effect: Effect,
    },
    /// There was nothing to do, such as a delete of an absent key or an expiry of a value that has not expired.
    NothingThere,
    /// Not applied.
    Refused(Refusal),
}

/// Limits on a register's size and on clock skew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Applied requests that a register remembers. It may hold up to twice as many if their retry windows differ.
    pub ring: usize,
    /// The maximum number of locks for which a register stores fences.
    pub fences: usize,
    /// The longest retry window, in microseconds.
    pub window_micros: u64,
    /// The maximum difference between two clocks, in microseconds.
    pub skew_micros: u64,
    /// Sessions that may wait for one lock.
    pub line: usize,
    /// The maximum number of read intents on one key.
    pub readers: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { ring: 1024, fences: 16, window_micros: 600_000_000, skew_micros: 500_000, line: 64, readers: 64 }
    }
}

/// The context in which [`decide`] evaluates a write.
#[derive(Debug, Clone, Copy)]
pub struct DecisionContext {
    /// The ballot under which the result will be proposed.
    pub ballot: Ballot,
    /// The highest floor that a quorum reported.
    pub floor: u64,
    /// The current time.
    pub now: WallMicros,
    /// Limits on the register.
    pub bounds: Bounds,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

/// The register's state after a write.
pub(crate) struct NextRegister {
    pub(crate) content: Content,
    pub(crate) effect: Effect,
    /// The minimum revision, regardless of the ballot.
    pub(crate) above: u64,
    /// A request that may still arrive and must never be applied.
    pub(crate) cancelled_request: Option<RequestId>,
}

impl NextRegister {
    pub(crate) const fn new(content: Content, effect: Effect) -> Self {
        Self { content, effect, above: 0, cancelled_request: None }
    }
}

/// Applies a change to the register, in place unless the `Arc` is shared. Returns the verdict and whether the register changed.
///
/// The verdict is valid once the new register is chosen or, if nothing changed, once the old one is confirmed (Q7).
pub fn decide(register: &mut Option<Arc<Envelope>>, change: &Change, context: &DecisionContext) -> (Verdict, bool) {
    match &change.act {
        Act::Lay(mark) => place_intent(register, change, mark, context),
        Act::Settle(mark) => settle(register, change.id, mark, context),
        Act::Bar(by) => forbid_intent(register, by, context),
        _ => match evaluate(register.as_deref(), change, context) {
            Ok(next) => (write(register, change, next, context), true),
            Err(verdict) => (verdict, false),
        },
    }
}

fn write(register: &mut Option<Arc<Envelope>>, change: &Change, next: NextRegister, context: &DecisionContext) -> Verdict {
    let revision = next_revision(register.as_deref(), context).max(Revision(next.above));
    let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(empty_register(context.floor))));
    prune_ring(&mut envelope.ring, context);
    envelope.revision = revision;
    envelope.content = next.content;
    envelope.fences.extend(change.fence.clone().map(|fence| (fence.guard, fence.token)));
    envelope.ring.push(Answered { id: change.id, revision, effect: next.effect });
    envelope.ring.extend(next.cancelled_request.map(|id| Answered { id, revision, effect: Effect::Forgone }));
    Verdict::Applied { revision, effect: next.effect }
}

/// Returns the revision of the register's next write (Q7).
pub(crate) fn next_revision(current: Option<&Envelope>, context: &DecisionContext) -> Revision {
    let revision = current.map_or(0, |envelope| envelope.revision.0);
    Revision(revision.saturating_add(1).max(context.ballot.counter))
}

/// Returns the register's next state, or the verdict if the change leaves the register unchanged.
fn evaluate(current: Option<&Envelope>, change: &Change, context: &DecisionContext) -> Result<NextRegister, Verdict> {
    if let Some(answered) = current.and_then(|envelope| envelope.answered(change.id))
        && !Mutation::ForgetRequests.is_planted(context.mutation)
    {
        return Err(duplicate_verdict(answered, change.id, context));
    }
    admit(current, change, context).map_err(Verdict::Refused)?;
    let next = next(current, &change.act, context)?;
    if current.is_some_and(|envelope| envelope.has_room_at(change.id.until, context.now, &context.bounds).is_some()) {
        return Err(Verdict::Refused(Refusal::RingFull));
    }
    Ok(next)
}

fn next(current: Option<&Envelope>, act: &Act, context: &DecisionContext) -> Result<NextRegister, Verdict> {
    let skew_micros = context.bounds.skew_micros;
    let was_live = current.is_some_and(|envelope| envelope.is_present(context.now, skew_micros));
    match act {
        Act::Put(value) => {
            let effect = if was_live { Effect::Replaced } else { Effect::Created };
            Ok(NextRegister::new(Content::Live(value.clone()), effect))
        }
        Act::Delete if was_live => Ok(NextRegister::new(Content::Tombstone, Effect::Deleted)),
        Act::Expire if current.is_some_and(|envelope| envelope.is_expired(context.now, skew_micros) && envelope.intent.is_none()) => {
            Ok(NextRegister::new(Content::Tombstone, Effect::Expired))
        }
        Act::Lock(act) => act.apply(current, context),
        Act::Session(act) => act.apply(current, context),
        Act::Record(record) => Ok(NextRegister::new(Content::Transaction(record.clone()), Effect::Recorded)),
        Act::Saga(saga) => Ok(NextRegister::new(Content::Saga(Arc::clone(saga)), Effect::Recorded)),
        Act::Delete | Act::Expire | Act::Lay(_) | Act::Settle(_) | Act::Bar(_) => Err(Verdict::NothingThere),
    }
}

/// Returns the verdict for a request whose nonce is in the ring. A retry gets the original result. A different request that is past its
/// window is rejected as too old, because it may have been applied once and dropped from the ring since.
fn duplicate_verdict(answered: &Answered, id: RequestId, context: &DecisionContext) -> Verdict {
    if answered.id.print == id.print || Mutation::TrustNonces.is_planted(context.mutation) {
        Verdict::Applied { revision: answered.revision, effect: answered.effect }
    } else if context.now > id.until {
        Verdict::Refused(Refusal::TooOld)
    } else {
        Verdict::Refused(Refusal::Reused)
    }
}

impl Expect {
    /// Whether the precondition can never hold again once the key is at revision `reached`. Revisions only grow (Q7).
    #[must_use]
    pub fn is_past(&self, reached: Revision) -> bool {
        match self {
            Self::Revision(revision) => *revision < reached,
            Self::AnyOf(revisions) => revisions.iter().all(|revision| *revision < reached),
            _ => false,
        }
    }

    pub(crate) fn holds(&self, found: Option<Revision>) -> bool {
        match self {
            Self::Anything => true,
            Self::Absent => found.is_none(),
            Self::Present => found.is_some(),
            Self::Revision(revision) => found == Some(*revision),
            Self::AnyOf(revisions) => found.is_some_and(|found| revisions.contains(&found)),
            Self::Another(revisions) => found.is_some_and(|found| !revisions.contains(&found)),
            Self::NoneOf(revisions) => found.is_none_or(|found| !revisions.contains(&found)),
        }
    }
}

/// Returns the register of a key that was never written, in a form that can be proposed.
pub(crate) fn empty_register(floor: u64) -> Envelope {
    Envelope {
        revision: Revision::default(),
        content: Content::Tombstone,
        fences: std::collections::BTreeMap::new(),
        floor,
        ring: Vec::new(),
        intent: None,
    }
}

/// Drops ring entries that no retry can need any more (Q11).
pub(crate) fn prune_ring(ring: &mut Vec<Answered>, context: &DecisionContext) {
    if Mutation::ShortRetention.is_planted(context.mutation) {
        ring.clear();
    }
    ring.retain(|answered| !answered.is_over(context.now, context.bounds.skew_micros));
}

fn admit(current: Option<&Envelope>, change: &Change, context: &DecisionContext) -> Result<(), Refusal> {
    let skew_micros = context.bounds.skew_micros;
    admit_time(change.id, context)?;
    let present = current.filter(|envelope| envelope.is_present(context.now, skew_micros));
    let found = present.map(|envelope| envelope.revision);
    let holds = change.expect.holds(found);
    if let Some(intent) = current.and_then(|envelope| envelope.intent.as_ref()).filter(|_| !matches!(change.act, Act::Expire)) {
        check_intent_conflict(intent, found, &change.expect, context)?;
    }
    if !holds {
        return Err(Refusal::Precondition { found });
    }
    change.fence.as_ref().map_or(Ok(()), |fence| admit_fence(current, fence, context))
}

/// Checks that the request is within its retry window (Q11).
pub(crate) fn admit_time(id: RequestId, context: &DecisionContext) -> Result<(), Refusal> {
    let bounds = context.bounds;
    if context.now > id.until && !Mutation::TakeOldRequests.is_planted(context.mutation) {
        return Err(Refusal::TooOld);
    }
    if id.until.0 > context.now.0.saturating_add(bounds.window_micros).saturating_add(bounds.skew_micros) {
        return Err(Refusal::TooLong);
    }
    Ok(())
}

/// Checks a fencing token (L5). It passes unless a later holder has written the key. If no holder of this lock has written the key, the
/// token must exceed the floor at which the register was created.
pub(crate) fn admit_fence(current: Option<&Envelope>, fence: &Fence, context: &DecisionContext) -> Result<(), Refusal> {
    let seen = current.and_then(|envelope| envelope.fences.get(&fence.guard));
    let floor = current.map_or(context.floor, |envelope| envelope.floor);
    let guards = current.map_or(0, |envelope| envelope.fences.len());
    match seen {
        Some(&highest) if fence.token < highest => Err(Refusal::Fenced(highest)),
        Some(_) => Ok(()),
        None if fence.token.0 <= floor => Err(Refusal::BelowFloor(floor)),
        None if guards >= context.bounds.fences => Err(Refusal::FencesFull),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a put whose retry window ends `seconds` after `now`.
    fn put(nonce: u128, now: u64, seconds: u64) -> Change {
        let id = RequestId { nonce, print: 0, until: WallMicros(now + seconds * 1_000_000) };
        let value = Value { bytes: bytes::Bytes::new(), content_type: None, expires: None, written: WallMicros(now) };
        Change { id, expect: Expect::Anything, fence: None, act: Act::Put(value) }
    }

    fn is_applied(register: &mut Option<Arc<Envelope>>, change: &Change, now: u64) -> bool {
        let bounds = Bounds { ring: 16, ..Bounds::default() };
        let context = DecisionContext { ballot: Ballot::NONE, floor: 0, now: WallMicros(now), bounds, mutation: None };
        match decide(register, change, &context).0 {
            Verdict::Applied { .. } => true,
            Verdict::Refused(Refusal::RingFull) => false,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn q11_requests_with_a_long_window_block_only_each_other() {
        let (mut register, start) = (None, 1_000_000_000);
        for nonce in 0..16 {
            assert!(is_applied(&mut register, &put(nonce, start + nonce as u64, 600), start + nonce as u64));
        }
        let now = start + 5_000_000;
        let named = put(100, now, 600);
        assert!(!is_applied(&mut register, &named, now));
        let bounds = Bounds { ring: 16, ..Bounds::default() };
        let room_at = register.as_ref().expect("written").has_room_at(named.id.until, WallMicros(now), &bounds);
        assert_eq!(room_at, Some(WallMicros(start + 600_000_000 + bounds.skew_micros)), "when the first entry expires");
        for nonce in 200..216 {
            assert!(is_applied(&mut register, &put(nonce, now, 10), now), "a write with a short window still succeeds");
        }
        assert!(!is_applied(&mut register, &put(300, now, 10), now), "short-window writes are bounded too");
        assert!(is_applied(&mut register, &put(301, now + 11_000_000, 10), now + 11_000_000));
        let later = start + 601_000_000;
        assert!(is_applied(&mut register, &put(302, later, 600), later));
    }
}
