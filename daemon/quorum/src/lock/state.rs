//! The state transitions of locks and sessions, as pure functions of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::{Key, WallMicros};
use serde::{Deserialize, Serialize};

use crate::change::{DecisionContext, NextRegister, next_revision};
use crate::envelope::NUMBER_BYTES;
use crate::{Content, Effect, Envelope, Mutation, Refusal, RequestId, Revision, Token, Verdict};

/// A session's id. It is random and never reused (L1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u128);

/// A live session. Each renewal raises the revision of its register (L1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The TTL in microseconds, measured on the clocks of the daemons that monitor the session (L2, L3).
    pub ttl_micros: u64,
    /// The name of the lock that the session holds or waits for.
    pub lock: Key,
    /// The time of the last renewal, by the clock of the daemon that made it. It is used for display and to find unmonitored sessions,
    /// never to expire a session.
    pub renewed: WallMicros,
}

/// A holder or waiter of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    /// Its session. A session belongs to one party of one lock.
    pub session: SessionId,
    /// The owner name that the client sent.
    pub owner: Arc<str>,
    /// The session's initial TTL, in microseconds. It is the timeout for a session whose register was never created.
    pub ttl_micros: u64,
}

/// A lock's holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The party that holds the lock.
    pub party: Party,
    /// Its fencing token. This is the revision at which it got the lock, so tokens grow in every case in which revisions do (L4).
    pub token: Token,
    /// When it got the lock, by the clock of the daemon that granted it. For display only.
    pub since: WallMicros,
}

/// A held lock. A free lock has no waiters, and is stored as a tombstone (L4, L6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The holder.
    pub holder: Holder,
    /// The wait queue, in FIFO order (L6).
    pub line: Vec<Party>,
}

/// An operation on a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAct {
    /// Take the lock, or join its wait queue.
    Acquire {
        /// The requester.
        party: Party,
        /// Whether to join the queue if the lock is held.
        waits: bool,
    },
    /// Remove a session from the lock or its queue. Used for a release, for a waiter that gives up, and to evict an ended session.
    Leave {
        /// The session to remove.
        session: SessionId,
        /// Sessions that are known to have ended. They are dropped from the queue too (L6).
        ended: Vec<SessionId>,
        /// The session's acquire request, which may still be in flight. It is cancelled so that it is never applied (L6).
        forgo: Option<RequestId>,
    },
    /// Raise the holder's token above a floor (L5).
    Raise {
        /// The holder's session.
        session: SessionId,
        /// The token becomes greater than this.
        above: u64,
    },
}

/// An operation on a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAct {
    /// Begin the session. The request's nonce is the session's id.
    Begin {
        /// Its time to live, in microseconds.
        ttl_micros: u64,
        /// The lock that it is for.
        lock: Key,
    },
    /// Renew the session. An ended session stays ended (L1).
    Renew {
        /// Its time to live from now on, in microseconds.
        ttl_micros: u64,
        /// The lock that it is for.
        lock: Key,
    },
    /// End the session permanently, even if it has not begun yet.
    End {
        /// The session's begin request, which may still be in flight and is cancelled.
        begin: RequestId,
    },
}

impl Party {
    fn bytes(&self) -> usize {
        16 + self.owner.len() + NUMBER_BYTES
    }
}

impl Lock {
    /// Returns a session's position: 0 for the holder, and 1 and up for the waiters.
    #[must_use]
    pub fn place(&self, session: SessionId) -> Option<usize> {
        let parties = std::iter::once(&self.holder.party).chain(&self.line);
        parties.into_iter().position(|party| party.session == session)
    }

    pub(crate) fn bytes(&self) -> usize {
        2 * NUMBER_BYTES + self.holder.party.bytes() + self.line.iter().map(Party::bytes).sum::<usize>()
    }
}

impl Envelope {
    /// Returns the lock, if it is held.
    #[must_use]
    pub const fn lock(&self) -> Option<&Lock> {
        if let Content::Lock(lock) = &self.content { Some(lock) } else { None }
    }

    /// Returns the session, if it is live.
    #[must_use]
    pub const fn session(&self) -> Option<&Session> {
        if let Content::Session(session) = &self.content { Some(session) } else { None }
    }
}

impl LockAct {
    pub(crate) fn apply(&self, current: Option<&Envelope>, context: &DecisionContext) -> Result<NextRegister, Verdict> {
        let (held, revision) = (current.and_then(Envelope::lock), next_revision(current, context));
        match self {
            Self::Acquire { party, waits } => acquire(held, party, *waits, revision, context),
            Self::Leave { session, ended, forgo } => match held.filter(|held| held.place(*session).is_some()) {
                Some(held) => Ok(NextRegister {
                    cancelled_request: unless_handled(current, *forgo, context),
                    ..leave(held, *session, ended, revision, context)
                }),
                None => cancel_request(current, *forgo, Effect::Left, context),
            },
            Self::Raise { session, above } => match held.filter(|held| held.place(*session) == Some(0)) {
                Some(held) => Ok(raise(held, *above, revision)),
                None => Err(Verdict::NothingThere),
            },
        }
    }
}

fn acquire(
    held: Option<&Lock>,
    party: &Party,
    waits: bool,
    revision: Revision,
    context: &DecisionContext,
) -> Result<NextRegister, Verdict> {
    let Some(held) = held else {
        let holder = Holder { party: party.clone(), token: Token(revision.0), since: context.now };
        return Ok(NextRegister::new(Content::Lock(Lock { holder, line: Vec::new() }), Effect::Granted));
    };
    if held.place(party.session).is_some() || !waits {
        return Err(Verdict::Refused(Refusal::Held(held.holder.clone())));
    }
    if held.line.len() >= context.bounds.line {
        return Err(Verdict::Refused(Refusal::LineFull));
    }
    let mut lock = held.clone();
    let last = if Mutation::LastComeFirstServed.is_planted(context.mutation) { 0 } else { lock.line.len() };
    lock.line.insert(last, party.clone());
    Ok(NextRegister::new(Content::Lock(lock), Effect::Queued))
}

/// Removes a session. If it was the holder, the next waiter gets the lock in the same change, with a new token (L4, L6).
fn leave(held: &Lock, session: SessionId, ended: &[SessionId], revision: Revision, context: &DecisionContext) -> NextRegister {
    let mut line = held.line.iter().filter(|party| party.session != session && !ended.contains(&party.session)).cloned();
    if held.holder.party.session != session {
        let lock = Lock { holder: held.holder.clone(), line: line.collect() };
        return NextRegister::new(Content::Lock(lock), Effect::Left);
    }
    let Some(party) = line.next() else { return NextRegister::new(Content::Tombstone, Effect::Left) };
    let token = if Mutation::KeepTokenAtHandOver.is_planted(context.mutation) { held.holder.token } else { Token(revision.0) };
    let holder = Holder { party, token, since: context.now };
    NextRegister::new(Content::Lock(Lock { holder, line: line.collect() }), Effect::Left)
}

/// Raises the token (L5). The revision is raised with it, so that later tokens exceed both.
fn raise(held: &Lock, above: u64, revision: Revision) -> NextRegister {
    let token = revision.0.max(above.saturating_add(1));
    let holder = Holder { token: Token(token), ..held.holder.clone() };
    let content = Content::Lock(Lock { holder, line: held.line.clone() });
    NextRegister { above: token, ..NextRegister::new(content, Effect::Raised) }
}

impl SessionAct {
    pub(crate) fn apply(&self, current: Option<&Envelope>, context: &DecisionContext) -> Result<NextRegister, Verdict> {
        let is_live = current.is_some_and(|envelope| envelope.session().is_some());
        let renewed = |ttl_micros: &u64, lock: &Key| {
            let session = Session { ttl_micros: *ttl_micros, lock: lock.clone(), renewed: context.now };
            Ok(NextRegister::new(Content::Session(session), Effect::Renewed))
        };
        match self {
            Self::Begin { ttl_micros, lock } if !is_live => renewed(ttl_micros, lock),
            Self::Renew { ttl_micros, lock } if is_live || Mutation::ReviveSession.is_planted(context.mutation) => {
                renewed(ttl_micros, lock)
            }
            Self::End { begin } if is_live => Ok(NextRegister {
                cancelled_request: unless_handled(current, Some(*begin), context),
                ..NextRegister::new(Content::Tombstone, Effect::Ended)
            }),
            Self::End { begin } => cancel_request(current, Some(*begin), Effect::Ended, context),
            Self::Begin { .. } | Self::Renew { .. } => Err(Verdict::NothingThere),
        }
    }
}

/// Returns the request unless it is in the ring, which means that it has already been handled.
fn unless_handled(current: Option<&Envelope>, request: Option<RequestId>, context: &DecisionContext) -> Option<RequestId> {
    if Mutation::LeaveWithoutForgoing.is_planted(context.mutation) {
        return None;
    }
    let is_new = |id: &RequestId| current.is_none_or(|envelope| envelope.answered(*id).is_none());
    request.filter(is_new)
}

/// Cancels a request that has not arrived yet, by adding it to the ring (L6). The content is unchanged.
fn cancel_request(
    current: Option<&Envelope>,
    request: Option<RequestId>,
    effect: Effect,
    context: &DecisionContext,
) -> Result<NextRegister, Verdict> {
    let request = unless_handled(current, request, context).ok_or(Verdict::NothingThere)?;
    let content = current.map_or(Content::Tombstone, |envelope| envelope.content.clone());
    Ok(NextRegister { cancelled_request: Some(request), ..NextRegister::new(content, effect) })
}
