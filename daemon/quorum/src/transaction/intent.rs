//! A transaction's mark on a key: laid before the transaction is decided, settled after it (T1a, T2). Functions of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::change::{Change, Expect, Refusal, Setting, Verdict, admit_fence, admit_time, forget_answers, next_revision, unborn};
use crate::envelope::NUMBER_BYTES;
use crate::{Answered, Content, Effect, Envelope, Mutation, RequestId, Revision};

/// A transaction's identity, from which the name of its record follows. A new try has a new one (T1d).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId(pub u128);

/// How old a transaction is: when it first arrived, and a number drawn then, so that no two are of one age. It keeps it over all its tries. The older one
/// wins where two are in each other's way (T3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Age {
    /// When it arrived, by the clock of the daemon that took it.
    pub since: WallMicros,
    /// Drawn at random.
    pub tie: u64,
}

impl Age {
    /// Older than every transaction: its bearer never waits.
    pub const OLDEST: Self = Self { since: WallMicros(0), tie: 0 };
}

/// Who has laid an intent (T1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The transaction.
    pub transaction: TransactionId,
    /// Which coordinator's: a request that is repeated at another daemon has the same id and another nonce (T1c).
    pub nonce: u64,
    /// For wound-wait.
    pub age: Age,
    /// Nothing is laid or begun for it past this (T1a).
    pub until: WallMicros,
}

/// What a key is marked with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// One transaction will write it.
    Write {
        /// Which.
        by: Attempt,
        /// What it will hold.
        content: Content,
        /// The revision that this will be.
        becomes: Revision,
    },
    /// Transactions have read it, and rest on its staying as it is until they are decided.
    Read(Vec<Attempt>),
}

/// Lays an intent. Accepted only while the key is at the revision that the transaction has read, and nobody else's intent is in the way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lay {
    /// Whose intent.
    pub by: Attempt,
    /// The revision that was read; 0 where there was no register.
    pub seen: Revision,
    /// What the key will hold; `None`: it was read alone.
    pub write: Option<Content>,
}

/// Takes an intent from a key, if exactly this one is there (T2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settle {
    /// Whose intent.
    pub by: Attempt,
    /// Whether what it says is carried out, as its transaction has committed.
    pub forward: bool,
}

const ATTEMPT_BYTES: usize = 16 + 4 * NUMBER_BYTES;

impl Attempt {
    /// The request by which it marks a key.
    #[must_use]
    pub fn request(&self) -> RequestId {
        RequestId { nonce: self.transaction.0.rotate_left(64) ^ u128::from(self.nonce), print: 0, until: self.until }
    }

    /// Whether it is the same transaction's same try.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        (self.transaction, self.nonce) == (other.transaction, other.nonce)
    }
}

impl Intent {
    /// Whose marks they are.
    #[must_use]
    pub fn attempts(&self) -> &[Attempt] {
        match self {
            Self::Write { by, .. } => std::slice::from_ref(by),
            Self::Read(readers) => readers,
        }
    }

    /// About how many bytes it takes, on the wire and on disk.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write { content, .. } => ATTEMPT_BYTES + NUMBER_BYTES + content.bytes(),
            Self::Read(readers) => readers.len() * ATTEMPT_BYTES,
        }
    }

    /// The revision that the key will have when it is settled forward; 0 where it has been read alone.
    #[must_use]
    pub const fn becomes(&self) -> Revision {
        if let Self::Write { becomes, .. } = self { *becomes } else { Revision(0) }
    }
}

/// T2b: a write that meets an intent may not go on before that is settled. But where its precondition fails whatever becomes of the transaction, it has failed.
pub(crate) fn stand_in_the_way(intent: &Intent, found: Option<Revision>, expect: &Expect, setting: &Setting) -> Result<(), Refusal> {
    let may_hold = match intent {
        Intent::Write { content, becomes, .. } => {
            let will_be = (*content != Content::Tombstone).then_some(*becomes);
            expect.holds(found) || expect.holds(will_be)
        }
        Intent::Read(_) => expect.holds(found) && setting.mutation != Some(Mutation::IgnoreReaders),
    };
    if may_hold { Err(Refusal::Blocked(intent.attempts().to_vec())) } else { Ok(()) }
}

/// Carries out a [`Lay`]. It leaves no mark in the ring of answered requests: laid twice, it is there once, and once the transaction is decided and settled, the
/// revision or the window refuses a late one, or the next visitor finds it void (T2c).
pub(crate) fn lay(register: &mut Option<Arc<Envelope>>, change: &Change, mark: &Lay, setting: &Setting) -> (Verdict, bool) {
    let current = register.as_deref();
    if let Some(revision) = current.and_then(|envelope| laid(envelope, mark)) {
        return (Verdict::Applied { revision, effect: Effect::Laid }, false);
    }
    if let Err(refusal) = admit(current, change, mark, setting) {
        return (Verdict::Refused(refusal), false);
    }
    let becomes = next_revision(current, setting);
    let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(unborn(setting.floor))));
    let revision = match &mark.write {
        Some(content) => {
            envelope.fences.extend(change.fence.clone().map(|fence| (fence.guard, fence.token)));
            envelope.intent = Some(Intent::Write { by: mark.by, content: content.clone(), becomes });
            becomes
        }
        None => {
            match &mut envelope.intent {
                Some(Intent::Read(readers)) => readers.push(mark.by),
                intent => *intent = Some(Intent::Read(vec![mark.by])),
            }
            envelope.revision
        }
    };
    (Verdict::Applied { revision, effect: Effect::Laid }, true)
}

/// The revision that an earlier try of the same [`Lay`] was answered with, if its mark is there.
fn laid(envelope: &Envelope, mark: &Lay) -> Option<Revision> {
    match (envelope.intent.as_ref()?, &mark.write) {
        (Intent::Write { by, becomes, .. }, Some(_)) if by.is(&mark.by) => Some(*becomes),
        (Intent::Read(readers), None) if readers.iter().any(|by| by.is(&mark.by)) => Some(envelope.revision),
        _ => None,
    }
}

fn admit(current: Option<&Envelope>, change: &Change, mark: &Lay, setting: &Setting) -> Result<(), Refusal> {
    admit_time(change.id, setting)?;
    let revision = current.map_or(Revision(0), |envelope| envelope.revision);
    let is_barred = current.is_some_and(|envelope| envelope.answered(mark.by.request()).is_some());
    if is_barred || revision != mark.seen && setting.mutation != Some(Mutation::LayOverChanges) {
        return Err(Refusal::Precondition { found: Some(revision) });
    }
    match current.and_then(|envelope| envelope.intent.as_ref()) {
        // Only readers of the same key stand side by side, as many as are allowed.
        Some(Intent::Read(readers)) if mark.write.is_none() && readers.len() < setting.bounds.readers => {}
        Some(Intent::Read(_)) if setting.mutation == Some(Mutation::IgnoreReaders) => {}
        Some(intent) => return Err(Refusal::Blocked(intent.attempts().to_vec())),
        None => {}
    }
    change.fence.as_ref().filter(|_| mark.write.is_some()).map_or(Ok(()), |fence| admit_fence(current, fence, setting))
}

/// T4: unless the mark is there, it is answered in advance, so that it is never laid. Told as [`Effect::Forgone`] then, and as nothing where the mark is there.
pub(crate) fn bar(register: &mut Option<Arc<Envelope>>, by: &Attempt, setting: &Setting) -> (Verdict, bool) {
    let current = register.as_deref();
    if current.and_then(|envelope| envelope.intent.as_ref()).is_some_and(|intent| intent.attempts().iter().any(|there| there.is(by))) {
        return (Verdict::NothingThere, false);
    }
    let (id, effect) = (by.request(), Effect::Forgone);
    let revision = current.map_or(Revision(0), |envelope| envelope.revision);
    let is_known = current.is_some_and(|envelope| envelope.answered(id).is_some());
    if !is_known && setting.mutation != Some(Mutation::BarNothing) {
        let envelope = Arc::make_mut(register.get_or_insert_with(|| Arc::new(unborn(setting.floor))));
        envelope.ring.push(Answered { id, revision, effect });
        return (Verdict::Applied { revision, effect }, true);
    }
    (Verdict::Applied { revision, effect }, false)
}

/// How many writes of transactions a register lists in its ring at most. They are there for watches, which must know of every revision, and take little room from requests.
#[must_use]
pub const fn settled_max(ring: usize) -> usize {
    ring.div_ceil(8)
}

fn list_settled(envelope: &mut Envelope, id: RequestId, setting: &Setting) {
    forget_answers(&mut envelope.ring, setting);
    let is_settled = |answered: &Answered| answered.effect == Effect::Settled;
    if envelope.ring.iter().filter(|answered| is_settled(answered)).count() >= settled_max(setting.bounds.ring)
        && let Some(oldest) = envelope.ring.iter().position(is_settled)
    {
        envelope.ring.remove(oldest);
    }
    envelope.ring.push(Answered { id, revision: envelope.revision, effect: Effect::Settled });
}

/// Carries out a [`Settle`]. Laying and taking back leave the revision alone; carrying out raises it (T1).
pub(crate) fn settle(register: &mut Option<Arc<Envelope>>, id: RequestId, mark: &Settle, setting: &Setting) -> (Verdict, bool) {
    let is_there = |envelope: &Arc<Envelope>| {
        let mut attempts = envelope.intent.iter().flat_map(Intent::attempts);
        attempts.any(|by| by.is(&mark.by) || setting.mutation == Some(Mutation::SettleAnybody))
    };
    let Some(envelope) = register.as_mut().filter(|envelope| is_there(envelope)) else { return (Verdict::NothingThere, false) };
    let envelope = Arc::make_mut(envelope);
    envelope.intent = match envelope.intent.take() {
        Some(Intent::Write { content, becomes, .. }) => {
            if mark.forward {
                (envelope.content, envelope.revision) = (content, becomes);
                list_settled(envelope, id, setting);
            }
            None
        }
        Some(Intent::Read(mut readers)) => {
            readers.retain(|by| !by.is(&mark.by));
            (!readers.is_empty()).then_some(Intent::Read(readers))
        }
        None => None,
    };
    (Verdict::Applied { revision: envelope.revision, effect: Effect::Settled }, true)
}
