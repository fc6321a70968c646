//! What becomes of a lock and of a session when they are asked for something: functions of the register, the request and the time.

use std::sync::Arc;

use isochrone_ident::{Key, WallMicros};
use serde::{Deserialize, Serialize};

use crate::change::{NextRegister, Setting, next_revision};
use crate::envelope::NUMBER_BYTES;
use crate::{Content, Effect, Envelope, Mutation, Refusal, RequestId, Revision, Token, Verdict};

/// A session's identity: random, and never used again (L1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u128);

/// A session that lives. How often it was renewed is its register's revision, which grows each time (L1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// How long it lives without being renewed, in microseconds, by the clocks of those who watch it (L2, L3).
    pub ttl_micros: u64,
    /// The name of the lock that its party holds or waits for.
    pub lock: Key,
    /// When it was renewed last, by the clock of the daemon that did so. For people, and for whoever looks for sessions that nobody watches: none is ended by it.
    pub renewed: WallMicros,
}

/// Who holds a lock, or waits for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    /// Its session. Each is of one party of one lock.
    pub session: SessionId,
    /// What the client calls itself.
    pub owner: Arc<str>,
    /// The time to live that its session began with, in microseconds: how long is waited for one that never began.
    pub ttl_micros: u64,
}

/// A lock's holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Who.
    pub party: Party,
    /// Its fencing token: the revision that made it the holder, so that tokens grow over everything that revisions do (L4).
    pub token: Token,
    /// When it became the holder, by the clock of the daemon that decided it. For people.
    pub since: WallMicros,
}

/// A lock that is held. One that is free has an empty line, and is a tombstone (L4, L6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Who holds it.
    pub holder: Holder,
    /// Who waits, first come first served (L6).
    pub line: Vec<Party>,
}

/// What is asked of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAct {
    /// To hold it, or to wait in its line.
    Acquire {
        /// Who asks.
        party: Party,
        /// Whether it waits where somebody else holds the lock.
        waits: bool,
    },
    /// To hold it no longer, or to wait no longer: a release, a waiter that gives up, or a session that was seen to have ended.
    Leave {
        /// Whose session.
        session: SessionId,
        /// Sessions that are known to have ended: they are dropped from the line (L6).
        ended: Vec<SessionId>,
        /// The request by which it acquired, which may still come: it is never to be applied (L6).
        forgo: Option<RequestId>,
    },
    /// To raise the holder's token above a floor (L5).
    Raise {
        /// The holder's session.
        session: SessionId,
        /// The token becomes greater than this.
        above: u64,
    },
}

/// What is asked of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAct {
    /// To begin. The request's nonce is the session's id.
    Begin {
        /// Its time to live, in microseconds.
        ttl_micros: u64,
        /// The lock that it is for.
        lock: Key,
    },
    /// To live for another while. One that has ended stays so (L1).
    Renew {
        /// Its time to live from now on, in microseconds.
        ttl_micros: u64,
        /// The lock that it is for.
        lock: Key,
    },
    /// To end, for good, begun or not.
    End {
        /// The request by which it begins, which may still come.
        begin: RequestId,
    },
}

impl Party {
    fn bytes(&self) -> usize {
        16 + self.owner.len() + NUMBER_BYTES
    }
}

impl Lock {
    /// The place of a session: 0 for the holder, then the line.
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
    /// The lock, while somebody holds it.
    #[must_use]
    pub const fn lock(&self) -> Option<&Lock> {
        if let Content::Lock(lock) = &self.content { Some(lock) } else { None }
    }

    /// The session, while it lives.
    #[must_use]
    pub const fn session(&self) -> Option<&Session> {
        if let Content::Session(session) = &self.content { Some(session) } else { None }
    }
}

impl LockAct {
    pub(crate) fn apply(&self, current: Option<&Envelope>, setting: &Setting) -> Result<NextRegister, Verdict> {
        let (held, revision) = (current.and_then(Envelope::lock), next_revision(current, setting));
        match self {
            Self::Acquire { party, waits } => acquire(held, party, *waits, revision, setting),
            Self::Leave { session, ended, forgo } => match held.filter(|held| held.place(*session).is_some()) {
                Some(held) => {
                    Ok(NextRegister { forgone: unanswered(current, *forgo, setting), ..leave(held, *session, ended, revision, setting) })
                }
                None => forgo_request(current, *forgo, Effect::Left, setting),
            },
            Self::Raise { session, above } => match held.filter(|held| held.place(*session) == Some(0)) {
                Some(held) => Ok(raise(held, *above, revision)),
                None => Err(Verdict::NothingThere),
            },
        }
    }
}

fn acquire(held: Option<&Lock>, party: &Party, waits: bool, revision: Revision, setting: &Setting) -> Result<NextRegister, Verdict> {
    let Some(held) = held else {
        let holder = Holder { party: party.clone(), token: Token(revision.0), since: setting.now };
        return Ok(NextRegister::new(Content::Lock(Lock { holder, line: Vec::new() }), Effect::Granted));
    };
    if held.place(party.session).is_some() || !waits {
        return Err(Verdict::Refused(Refusal::Held(held.holder.clone())));
    }
    if held.line.len() >= setting.bounds.line {
        return Err(Verdict::Refused(Refusal::LineFull));
    }
    let mut lock = held.clone();
    let last = if setting.mutation == Some(Mutation::LastComeFirstServed) { 0 } else { lock.line.len() };
    lock.line.insert(last, party.clone());
    Ok(NextRegister::new(Content::Lock(lock), Effect::Queued))
}

/// L6: whoever is next holds the lock, in the same change, under a new token (L4).
fn leave(held: &Lock, session: SessionId, ended: &[SessionId], revision: Revision, setting: &Setting) -> NextRegister {
    let mut line = held.line.iter().filter(|party| party.session != session && !ended.contains(&party.session)).cloned();
    if held.holder.party.session != session {
        let lock = Lock { holder: held.holder.clone(), line: line.collect() };
        return NextRegister::new(Content::Lock(lock), Effect::Left);
    }
    let Some(party) = line.next() else { return NextRegister::new(Content::Tombstone, Effect::Left) };
    let token = if setting.mutation == Some(Mutation::KeepTokenAtHandOver) { held.holder.token } else { Token(revision.0) };
    let holder = Holder { party, token, since: setting.now };
    NextRegister::new(Content::Lock(Lock { holder, line: line.collect() }), Effect::Left)
}

/// L5: the revision grows with the token, so that later tokens are above both.
fn raise(held: &Lock, above: u64, revision: Revision) -> NextRegister {
    let token = revision.0.max(above.saturating_add(1));
    let holder = Holder { token: Token(token), ..held.holder.clone() };
    let content = Content::Lock(Lock { holder, line: held.line.clone() });
    NextRegister { above: token, ..NextRegister::new(content, Effect::Raised) }
}

impl SessionAct {
    pub(crate) fn apply(&self, current: Option<&Envelope>, setting: &Setting) -> Result<NextRegister, Verdict> {
        let lives = current.is_some_and(|envelope| envelope.session().is_some());
        let renewed = |ttl_micros: &u64, lock: &Key| {
            let session = Session { ttl_micros: *ttl_micros, lock: lock.clone(), renewed: setting.now };
            Ok(NextRegister::new(Content::Session(session), Effect::Renewed))
        };
        match self {
            Self::Begin { ttl_micros, lock } if !lives => renewed(ttl_micros, lock),
            Self::Renew { ttl_micros, lock } if lives || setting.mutation == Some(Mutation::ReviveSession) => renewed(ttl_micros, lock),
            Self::End { begin } if lives => Ok(NextRegister {
                forgone: unanswered(current, Some(*begin), setting),
                ..NextRegister::new(Content::Tombstone, Effect::Ended)
            }),
            Self::End { begin } => forgo_request(current, Some(*begin), Effect::Ended, setting),
            Self::Begin { .. } | Self::Renew { .. } => Err(Verdict::NothingThere),
        }
    }
}

/// The request, unless the register knows it: then it has come, and was answered.
fn unanswered(current: Option<&Envelope>, request: Option<RequestId>, setting: &Setting) -> Option<RequestId> {
    let is_new = |id: &RequestId| current.is_none_or(|envelope| envelope.answered(*id).is_none());
    request.filter(is_new).filter(|_| setting.mutation != Some(Mutation::LeaveWithoutForgoing))
}

/// L6: nothing is there to be left, but the request that asks for it may still come. It stays in the ring as answered.
fn forgo_request(
    current: Option<&Envelope>,
    request: Option<RequestId>,
    effect: Effect,
    setting: &Setting,
) -> Result<NextRegister, Verdict> {
    let request = unanswered(current, request, setting).ok_or(Verdict::NothingThere)?;
    let content = current.map_or(Content::Tombstone, |envelope| envelope.content.clone());
    Ok(NextRegister { forgone: Some(request), ..NextRegister::new(content, effect) })
}
