//! Q7, Q11: what a write makes of a register. A pure function of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::transaction::{Lay, Settle, bar, lay, settle, stand_in_the_way};
use crate::{
    Answered, Attempt, Ballot, Content, Effect, Envelope, Guard, Holder, LockAct, Mutation, RequestId, Revision, Saga, SessionAct, Token,
    TransactionRecord, Value,
};

/// What a write demands of the register before it applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Nothing.
    Anything,
    /// No value (`If-None-Match: *`).
    Absent,
    /// Some value (`If-Match: *`).
    Present,
    /// A value of exactly this revision (`If-Match`): compare-and-set.
    Revision(Revision),
    /// A value of one of these revisions (`If-Match` with a list).
    AnyOf(Vec<Revision>),
    /// No value, or one of another revision than these (`If-None-Match` with a list).
    NoneOf(Vec<Revision>),
    /// A value of another revision than these (`If-Match: *` beside `If-None-Match` with a list).
    Another(Vec<Revision>),
}

/// What to do with the register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// Store this value.
    Put(Value),
    /// Remove the value.
    Delete,
    /// Make a tombstone of a value whose expiry has passed, so that it can be forgotten (E8, Q16). Asked by daemons, not by clients: of what is still
    /// alive it is answered that nothing is there to be done.
    Expire,
    /// Take, leave or raise a lock (L4 to L6).
    Lock(LockAct),
    /// Begin, renew or end a session (L1).
    Session(SessionAct),
    /// Store how a transaction stands (T1).
    Record(TransactionRecord),
    /// Mark the key for a transaction (T1a). The revision stays.
    Lay(Box<Lay>),
    /// Carry out a transaction's mark, or take it back (T2).
    Settle(Settle),
    /// See to it that a transaction's mark is never laid here, unless it is there (T4).
    Bar(Attempt),
    /// Store how a saga stands (T5).
    Saga(Arc<Saga>),
}

/// The token that a lock's holder shows with a write (L5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Which lock.
    pub guard: Guard,
    /// Refused when below the highest that the key has seen for that lock.
    pub token: Token,
}

/// A write, as a client asks for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The same in every try.
    pub id: RequestId,
    /// Its precondition.
    pub expect: Expect,
    /// Its fence, if it shows one.
    pub fence: Option<Fence>,
    /// What it does.
    pub act: Act,
}

/// Why a write was not applied; the register is as it was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The precondition does not hold.
    #[error("the precondition does not hold")]
    Precondition {
        /// The revision of the value that is there, if one is.
        found: Option<Revision>,
    },
    /// A later holder of the lock has been here.
    #[error("the token is older than {0:?}")]
    Fenced(Token),
    /// No fence is recorded for that guard, and the token is not above the floor: the holder raises its token above it and tries again (L5).
    #[error("the token is not above the floor {0}")]
    BelowFloor(u64),
    /// The ring of answered requests is full: try later (Q11).
    #[error("too many requests for this key within the retry window")]
    RingFull,
    /// Fences of too many guards are on this key.
    #[error("too many guards on this key")]
    FencesFull,
    /// Another request was answered under this nonce (Q11): this one was not, and never will be.
    #[error("another request had the same id")]
    Reused,
    /// The request may no longer be tried (Q11).
    #[error("the request is past its retry window")]
    TooOld,
    /// The request claims a retry window beyond the longest.
    #[error("the request's retry window ends too far in the future")]
    TooLong,
    /// Transactions have marked the key. Whoever wants to write it finds out how they stand, and settles their marks (T2b, T3).
    #[error("transactions are under way on this key")]
    Blocked(Vec<Attempt>),
    /// Somebody else holds the lock (L4).
    #[error("the lock is held")]
    Held(Holder),
    /// As many wait for the lock as may (L6).
    #[error("the lock's line is full")]
    LineFull,
}

/// How a write ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Applied, by this try or an earlier one.
    Applied {
        /// The revision that it made.
        revision: Revision,
        /// What it did.
        effect: Effect,
    },
    /// A delete of what was not there, or an expiry of what is not over.
    NothingThere,
    /// Not applied.
    Refused(Refusal),
}

/// Bounds of a register, and of clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Answered requests that a register keeps; up to twice as many where some are kept for longer than others.
    pub ring: usize,
    /// Guards whose fences a register keeps.
    pub fences: usize,
    /// The longest retry window, in microseconds.
    pub window_micros: u64,
    /// What two clocks may differ by, in microseconds.
    pub skew_micros: u64,
    /// Sessions that may wait for one lock.
    pub line: usize,
    /// Transactions that may have read a key and not ended yet.
    pub readers: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { ring: 1024, fences: 16, window_micros: 600_000_000, skew_micros: 500_000, line: 64, readers: 64 }
    }
}

/// What surrounds a decision.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The ballot that will carry what comes of it.
    pub ballot: Ballot,
    /// The highest floor that a quorum showed.
    pub floor: u64,
    /// The time.
    pub now: WallMicros,
    /// Bounds of the register.
    pub bounds: Bounds,
    /// A rule that is broken on purpose. `None` in every real daemon.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

/// What a write makes of the register.
pub(crate) struct NextRegister {
    pub(crate) content: Content,
    pub(crate) effect: Effect,
    /// At least this revision, whatever the ballot.
    pub(crate) above: u64,
    /// A request that may still come, and is never to be applied.
    pub(crate) forgone: Option<RequestId>,
}

impl NextRegister {
    pub(crate) const fn new(content: Content, effect: Effect) -> Self {
        Self { content, effect, above: 0, forgone: None }
    }
}

/// Applies a change to the register, in place where nobody else holds it: how the write ends once that is chosen (or, unchanged, confirmed: Q7), and
/// whether the register has changed.
pub fn decide(register: &mut Option<Arc<Envelope>>, change: &Change, setting: &Setting) -> (Verdict, bool) {
    match &change.act {
        Act::Lay(mark) => lay(register, change, mark, setting),
        Act::Settle(mark) => settle(register, change.id, mark, setting),
        Act::Bar(by) => bar(register, by, setting),
        _ => match judge(register.as_deref(), change, setting) {
            Ok(next) => (write(register, change, next, setting), true),
            Err(verdict) => (verdict, false),
        },
    }
}

fn write(register: &mut Option<Arc<Envelope>>, change: &Change, next: NextRegister, setting: &Setting) -> Verdict {
    let revision = next_revision(register.as_deref(), setting).max(Revision(next.above));
    let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(unborn(setting.floor))));
    forget_answers(&mut envelope.ring, setting);
    envelope.revision = revision;
    envelope.content = next.content;
    envelope.fences.extend(change.fence.clone().map(|fence| (fence.guard, fence.token)));
    envelope.ring.push(Answered { id: change.id, revision, effect: next.effect });
    envelope.ring.extend(next.forgone.map(|id| Answered { id, revision, effect: Effect::Forgone }));
    Verdict::Applied { revision, effect: next.effect }
}

/// Q7: what the next write of the register makes of its revision.
pub(crate) fn next_revision(current: Option<&Envelope>, setting: &Setting) -> Revision {
    let revision = current.map_or(0, |envelope| envelope.revision.0);
    Revision(revision.saturating_add(1).max(setting.ballot.counter))
}

/// What the change will make of the register, or how it ends without doing anything.
fn judge(current: Option<&Envelope>, change: &Change, setting: &Setting) -> Result<NextRegister, Verdict> {
    let repeat = current.and_then(|envelope| envelope.answered(change.id)).filter(|_| setting.mutation != Some(Mutation::ForgetRequests));
    if let Some(answered) = repeat {
        return Err(repeated(answered, change.id, setting));
    }
    admit(current, change, setting).map_err(Verdict::Refused)?;
    let next = next(current, &change.act, setting)?;
    if current.is_some_and(|envelope| envelope.has_room_at(change.id.until, setting.now, &setting.bounds).is_some()) {
        return Err(Verdict::Refused(Refusal::RingFull));
    }
    Ok(next)
}

fn next(current: Option<&Envelope>, act: &Act, setting: &Setting) -> Result<NextRegister, Verdict> {
    let skew_micros = setting.bounds.skew_micros;
    let was_live = current.is_some_and(|envelope| envelope.is_present(setting.now, skew_micros));
    match act {
        Act::Put(value) => {
            let effect = if was_live { Effect::Replaced } else { Effect::Created };
            Ok(NextRegister::new(Content::Live(value.clone()), effect))
        }
        Act::Delete if was_live => Ok(NextRegister::new(Content::Tombstone, Effect::Deleted)),
        Act::Expire if current.is_some_and(|envelope| envelope.is_expired(setting.now, skew_micros) && envelope.intent.is_none()) => {
            Ok(NextRegister::new(Content::Tombstone, Effect::Expired))
        }
        Act::Lock(act) => act.apply(current, setting),
        Act::Session(act) => act.apply(current, setting),
        Act::Record(record) => Ok(NextRegister::new(Content::Transaction(record.clone()), Effect::Recorded)),
        Act::Saga(saga) => Ok(NextRegister::new(Content::Saga(Arc::clone(saga)), Effect::Recorded)),
        Act::Delete | Act::Expire | Act::Lay(_) | Act::Settle(_) | Act::Bar(_) => Err(Verdict::NothingThere),
    }
}

/// A request whose nonce is in the ring: answered as before, if it is the same. Another one that is past its window may have been answered once, and
/// forgotten since.
fn repeated(answered: &Answered, id: RequestId, setting: &Setting) -> Verdict {
    if answered.id.print == id.print || setting.mutation == Some(Mutation::TrustNonces) {
        Verdict::Applied { revision: answered.revision, effect: answered.effect }
    } else if setting.now > id.until {
        Verdict::Refused(Refusal::TooOld)
    } else {
        Verdict::Refused(Refusal::Reused)
    }
}

impl Expect {
    /// Whether it can never hold again once the key has reached that revision (Q7: revisions only grow).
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

/// The register of a key that was never written, as a ballot can carry it.
pub(crate) fn unborn(floor: u64) -> Envelope {
    Envelope {
        revision: Revision::default(),
        content: Content::Tombstone,
        fences: std::collections::BTreeMap::new(),
        floor,
        ring: Vec::new(),
        intent: None,
    }
}

/// Drops answers that no retry can ask for any more (Q11).
pub(crate) fn forget_answers(ring: &mut Vec<Answered>, setting: &Setting) {
    match setting.mutation {
        Some(Mutation::ShortRetention) => ring.clear(),
        _ => ring.retain(|answered| !answered.is_over(setting.now, setting.bounds.skew_micros)),
    }
}

fn admit(current: Option<&Envelope>, change: &Change, setting: &Setting) -> Result<(), Refusal> {
    let skew_micros = setting.bounds.skew_micros;
    admit_time(change.id, setting)?;
    let present = current.filter(|envelope| envelope.is_present(setting.now, skew_micros));
    let found = present.map(|envelope| envelope.revision);
    let holds = change.expect.holds(found);
    if let Some(intent) = current.and_then(|envelope| envelope.intent.as_ref()).filter(|_| !matches!(change.act, Act::Expire)) {
        stand_in_the_way(intent, found, &change.expect, setting)?;
    }
    if !holds {
        return Err(Refusal::Precondition { found });
    }
    change.fence.as_ref().map_or(Ok(()), |fence| admit_fence(current, fence, setting))
}

/// Q11: a request may be tried within its window alone.
pub(crate) fn admit_time(id: RequestId, setting: &Setting) -> Result<(), Refusal> {
    let bounds = setting.bounds;
    if setting.now > id.until && setting.mutation != Some(Mutation::TakeOldRequests) {
        return Err(Refusal::TooOld);
    }
    if id.until.0 > setting.now.0.saturating_add(bounds.window_micros).saturating_add(bounds.skew_micros) {
        return Err(Refusal::TooLong);
    }
    Ok(())
}

/// L5: a token passes when no later holder has been here; where none has been at all, when it is above the floor of the key's making.
pub(crate) fn admit_fence(current: Option<&Envelope>, fence: &Fence, setting: &Setting) -> Result<(), Refusal> {
    let seen = current.and_then(|envelope| envelope.fences.get(&fence.guard));
    let floor = current.map_or(setting.floor, |envelope| envelope.floor);
    let guards = current.map_or(0, |envelope| envelope.fences.len());
    match seen {
        Some(&highest) if fence.token < highest => Err(Refusal::Fenced(highest)),
        Some(_) => Ok(()),
        None if fence.token.0 <= floor => Err(Refusal::BelowFloor(floor)),
        None if guards >= setting.bounds.fences => Err(Refusal::FencesFull),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A put that may be repeated for so many seconds from then on.
    fn put(nonce: u128, now: u64, seconds: u64) -> Change {
        let id = RequestId { nonce, print: 0, until: WallMicros(now + seconds * 1_000_000) };
        let value = Value { bytes: bytes::Bytes::new(), content_type: None, expires: None, written: WallMicros(now) };
        Change { id, expect: Expect::Anything, fence: None, act: Act::Put(value) }
    }

    fn is_taken(register: &mut Option<Arc<Envelope>>, change: &Change, now: u64) -> bool {
        let bounds = Bounds { ring: 16, ..Bounds::default() };
        let setting = Setting { ballot: Ballot::NONE, floor: 0, now: WallMicros(now), bounds, mutation: None };
        match decide(register, change, &setting).0 {
            Verdict::Applied { .. } => true,
            Verdict::Refused(Refusal::RingFull) => false,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn q11_requests_with_a_long_window_keep_each_other_waiting_and_nobody_else() {
        let (mut register, start) = (None, 1_000_000_000);
        for nonce in 0..16 {
            assert!(is_taken(&mut register, &put(nonce, start + nonce as u64, 600), start + nonce as u64));
        }
        let now = start + 5_000_000;
        let named = put(100, now, 600);
        assert!(!is_taken(&mut register, &named, now));
        let bounds = Bounds { ring: 16, ..Bounds::default() };
        let room_at = register.as_ref().expect("written").has_room_at(named.id.until, WallMicros(now), &bounds);
        assert_eq!(room_at, Some(WallMicros(start + 600_000_000 + bounds.skew_micros)), "when the first is forgotten");
        for nonce in 200..216 {
            assert!(is_taken(&mut register, &put(nonce, now, 10), now), "a write without a name goes on");
        }
        assert!(!is_taken(&mut register, &put(300, now, 10), now), "they are bounded as well");
        assert!(is_taken(&mut register, &put(301, now + 11_000_000, 10), now + 11_000_000));
        let later = start + 601_000_000;
        assert!(is_taken(&mut register, &put(302, later, 600), later));
    }
}
