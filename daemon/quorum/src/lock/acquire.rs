//! What a lock's holder does: take it, wait for it, keep it, give it back.

use std::pin::pin;
use std::sync::Mutex;

use futures_util::future::{Either, join, select};
use isochrone_ident::{WallMicros, lock};

use super::vigil::{SessionVigil, begin_request, end_change, evict};
use super::{Holder, Lock, LockAct, LockOptions, Party, SessionAct, SessionId};
use crate::registers::{fresh_request, hinted, insist, read};
use crate::{
    Act, Because, Change, Effect, Envelope, Expect, Failure, KeyName, Mutation, Refusal, Registers, RequestId, Token, Verdict, Want,
};

/// Who wants which lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The lock's register.
    pub lock: KeyName,
    /// Who wants it. The session is new, or that of an earlier try of the same request.
    pub party: Party,
    /// How long it may wait in line, in microseconds; 0: not at all.
    pub wait_micros: u64,
    /// Until when the request may be repeated.
    pub until: WallMicros,
    /// A digest of what is asked, where its client has named the request: then an earlier try may have been granted the lock, and have lost it.
    pub name: Option<u64>,
}

/// A lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token.
    pub token: Token,
    /// Until when its holder may act, by the clock that never jumps of whoever asked (L2).
    pub valid_until_micros: u64,
}

/// A lock is not held, and will not be by this request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotGranted {
    /// Somebody else holds it, and did so until the time to wait was over.
    #[error("the lock is held")]
    Held(Holder),
    /// As many wait for it as may.
    #[error("the lock's line is full")]
    LineFull,
    /// The session of a request with a name has ended: it was not heard for longer than its time to live, or an earlier try of the request was given up.
    #[error("the session has ended")]
    Ended,
    /// Its client has named another request so.
    #[error("another request had the same name")]
    Reused,
    /// No quorum answered in time. Where the outcome is unknown the lock may be held by a session that nobody renews: it is free again after its time to live.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// Takes a lock, or waits for it in its line.
///
/// Dropped half way, it leaves a session behind that nobody renews.
///
/// # Errors
/// [`NotGranted`]; the line is left then.
pub async fn acquire(registers: &impl Registers, options: &LockOptions, request: &LockRequest) -> Result<Grant, NotGranted> {
    let result = acquire_on_time(registers, options, request).await;
    if matches!(result, Err(NotGranted::Held(_))) {
        abandon(registers, options, request).await;
    }
    result
}

/// As [`acquire`], but says that the lock is held as soon as the time to wait is over.
///
/// # Errors
/// [`NotGranted`]. After [`NotGranted::Held`] the caller has to [`abandon`] the request, once its client is answered.
pub async fn acquire_on_time(registers: &impl Registers, options: &LockOptions, request: &LockRequest) -> Result<Grant, NotGranted> {
    let this = AcquiringLock { registers, options, request, take: take_request(request) };
    let sent = registers.elapsed_micros();
    let result = match join(this.begin(), this.take()).await {
        (Ok(()), Ok(Some(token))) => Ok(this.grant(token, sent)),
        (Ok(()), Ok(None)) => this.wait(sent).await,
        (Err(stop), _) | (_, Err(stop)) => Err(stop),
    };
    match result {
        // The session is another request's.
        Err(NotGranted::Reused) => Err(NotGranted::Reused),
        Err(held @ NotGranted::Held(_)) => Err(held),
        Ok(_) if request.name.is_some() => this.verify().await,
        Ok(grant) => Ok(grant),
        Err(stop) => Err(this.give_up(stop).await),
    }
}

/// Gives up what [`acquire`] was dropped over: its place in the line, or the lock (L6). Without it the session ends by itself, once its time to live is over.
pub async fn abandon(registers: &impl Registers, options: &LockOptions, request: &LockRequest) {
    let this = AcquiringLock { registers, options, request, take: take_request(request) };
    this.give_up(NotGranted::Ended).await;
}

/// The request that takes the lock: another one than the session's, of the same request of a client.
fn take_request(request: &LockRequest) -> RequestId {
    RequestId { nonce: request.party.session.0 ^ 1, print: request.name.unwrap_or(0), until: request.until }
}

fn swap(seen: &Mutex<Option<Holder>>, holder: Option<Holder>) -> Option<Holder> {
    std::mem::replace(&mut *lock(seen), holder)
}

struct AcquiringLock<'a, R> {
    registers: &'a R,
    options: &'a LockOptions,
    request: &'a LockRequest,
    take: RequestId,
}

impl<R: Registers> AcquiringLock<'_, R> {
    async fn ask(&self, key: &KeyName, id: RequestId, act: Act) -> Result<Verdict, Failure> {
        insist(self.registers, key, Change { id, expect: Expect::Anything, fence: None, act }, 0).await
    }

    const fn session(&self) -> SessionId {
        self.request.party.session
    }

    async fn begin(&self) -> Result<(), NotGranted> {
        let act = Act::Session(SessionAct::Begin { ttl_micros: self.request.party.ttl_micros, lock: self.request.lock.key.clone() });
        let id = begin_request(self.session(), self.request.until);
        match self.ask(&self.session().register(), id, act).await? {
            Verdict::Applied { effect: Effect::Renewed, .. } => Ok(()),
            _ => Err(NotGranted::Ended),
        }
    }

    /// The token, or that it waits in line.
    async fn take(&self) -> Result<Option<Token>, NotGranted> {
        let party = self.request.party.clone();
        let act = Act::Lock(LockAct::Acquire { party, waits: self.request.wait_micros > 0 });
        match self.ask(&self.request.lock, self.take, act).await? {
            Verdict::Applied { revision, effect: Effect::Granted } => Ok(Some(Token(revision.0))),
            Verdict::Applied { effect: Effect::Queued, .. } => Ok(None),
            Verdict::Refused(Refusal::Held(holder)) => Err(NotGranted::Held(holder)),
            Verdict::Refused(Refusal::LineFull) => Err(NotGranted::LineFull),
            Verdict::Refused(Refusal::Reused) => Err(NotGranted::Reused),
            Verdict::Refused(Refusal::RingFull) => Err(NotGranted::Failed(Failure::NothingHappened(Because::Busy))),
            _ => Err(NotGranted::Ended),
        }
    }

    /// What the register has answered may be what an earlier try was told.
    async fn verify(&self) -> Result<Grant, NotGranted> {
        let lease = (self.session(), self.request.party.ttl_micros);
        let renewed = renew(self.registers, self.options, &self.request.lock, lease, None).await?;
        renewed.map(|(_, grant)| grant).ok_or(NotGranted::Ended)
    }

    fn grant(&self, token: Token, sent_micros: u64) -> Grant {
        let from = if self.options.breaks(Mutation::ValidSinceReply) { self.registers.elapsed_micros() } else { sent_micros };
        Grant { token, valid_until_micros: from.saturating_add(self.options.held_micros(self.request.party.ttl_micros)) }
    }

    /// Waits in line. Where another holder has been seen, it ends on time, whatever it is asking then.
    async fn wait(&self, sent: u64) -> Result<Grant, NotGranted> {
        let other = Mutex::new(None);
        let left = sent.saturating_add(self.request.wait_micros).saturating_sub(self.registers.elapsed_micros());
        match select(pin!(self.stand_in_line(sent, &other)), pin!(self.registers.pause(left))).await {
            Either::Left((ended, _)) => ended,
            Either::Right(((), in_line)) => match swap(&other, None) {
                Some(holder) => Err(NotGranted::Held(holder)),
                None => in_line.await,
            },
        }
    }

    /// L6. It keeps its session, watches the holder and whoever is before it, and looks at the lock when that may have changed.
    async fn stand_in_line(&self, mut renewed: u64, other: &Mutex<Option<Holder>>) -> Result<Grant, NotGranted> {
        let (until, ttl_micros) = (renewed.saturating_add(self.request.wait_micros), self.request.party.ttl_micros);
        let mut vigil = SessionVigil::default();
        loop {
            let changed = self.registers.changed(&self.request.lock);
            let (kept, held) = join(self.keep(renewed, ttl_micros / 3), read(self.registers, &self.request.lock, Want::Read)).await;
            renewed = kept?;
            swap(other, None);
            let Ok(held) = held else {
                self.rest(changed, &vigil, renewed, until).await?;
                continue;
            };
            let is_in_it = |lock: &&Lock| lock.place(self.session()).is_some();
            let lock = held.as_deref().and_then(Envelope::lock).filter(is_in_it).ok_or(NotGranted::Ended)?;
            if lock.holder.party.session == self.session() {
                // Who has waited for long has its time to live before it, not behind.
                return Ok(self.grant(lock.holder.token, self.keep(renewed, ttl_micros / 10).await?));
            }
            if self.registers.elapsed_micros() >= until {
                return Err(NotGranted::Held(lock.holder.clone()));
            }
            swap(other, Some(lock.holder.clone()));
            if !self.watch(&mut vigil, lock).await {
                self.rest(changed, &vigil, renewed, until).await?;
            }
        }
    }

    /// Renews the session, if it was renewed longer ago than `after_micros`. When that was first sent that has succeeded (L2).
    async fn keep(&self, renewed: u64, after_micros: u64) -> Result<u64, NotGranted> {
        let (now, ttl_micros) = (self.registers.elapsed_micros(), self.request.party.ttl_micros);
        if now < renewed.saturating_add(after_micros) {
            return Ok(renewed);
        }
        let act = Act::Session(SessionAct::Renew { ttl_micros, lock: self.request.lock.key.clone() });
        match self.ask(&self.session().register(), fresh_request(self.registers), act).await {
            Ok(Verdict::Applied { .. }) => Ok(now),
            Ok(_) => Err(NotGranted::Ended),
            Err(_) => Ok(renewed),
        }
    }

    /// Looks after the holder and whoever is next before this one: with each watching the one before it, nobody who is dead keeps the line waiting for long. Whether one of them
    /// is gone.
    async fn watch(&self, vigil: &mut SessionVigil, lock: &Lock) -> bool {
        let before = lock.place(self.session()).and_then(|place| lock.line.get(place.checked_sub(2)?));
        let mut ended = Vec::new();
        for party in std::iter::once(&lock.holder.party).chain(before) {
            if vigil.has_ended(self.registers, self.options, party).await == Ok(true) {
                ended.push(party.session);
            }
        }
        !ended.is_empty() && evict(self.registers, &self.request.lock, &ended).await.is_ok()
    }

    async fn rest(&self, changed: impl Future<Output = ()>, vigil: &SessionVigil, renewed: u64, until: u64) -> Result<(), NotGranted> {
        let now = self.registers.elapsed_micros();
        if now >= until.saturating_add(self.options.look_micros) {
            return Err(NotGranted::Failed(Failure::NothingHappened(Because::NoQuorum)));
        }
        let renew = renewed.saturating_add(self.request.party.ttl_micros / 3);
        let next = vigil.next_micros(self.options).unwrap_or(u64::MAX).min(renew).min(until.max(now + 1));
        let micros = next.saturating_sub(now).clamp(1, self.options.look_micros);
        hinted(self.registers, changed, micros).await;
        Ok(())
    }

    /// Leaves nothing behind, whatever of the request may still come (L6). Where that is certain, nothing has happened.
    async fn give_up(&self, stop: NotGranted) -> NotGranted {
        let forgo = Some(self.take);
        let act = Act::Lock(LockAct::Leave { session: self.session(), ended: Vec::new(), forgo });
        let end = end_change(self.registers, self.options, self.session(), Expect::Anything);
        let register = self.session().register();
        let left = self.ask(&self.request.lock, fresh_request(self.registers), act);
        match (join(left, insist(self.registers, &register, end, 0)).await.0, stop) {
            (_, NotGranted::Failed(Failure::NothingHappened(because))) => NotGranted::Failed(Failure::NothingHappened(because)),
            (Ok(_), NotGranted::Failed(Failure::OutcomeUnknown)) => NotGranted::Failed(Failure::NothingHappened(Because::NoQuorum)),
            // Who waits ends like this when no quorum has heard it for longer than its time to live: its client never had the lock. An earlier try of a request with a name may have.
            (_, NotGranted::Ended) if self.request.name.is_none() => NotGranted::Failed(Failure::NothingHappened(Because::NoQuorum)),
            (_, stop) => stop,
        }
    }
}

/// Lets a session live for another while. `above`: the token is to be greater than this (L5). The holder as it is now; `None`: the session has ended, or holds the lock no longer.
///
/// # Errors
/// It is not known whether it was renewed: what was valid before still is, for as long as it was.
pub async fn renew(
    registers: &impl Registers,
    options: &LockOptions,
    lock: &KeyName,
    (session, ttl_micros): (SessionId, u64),
    above: Option<u64>,
) -> Result<Option<(Holder, Grant)>, Failure> {
    let sent = registers.elapsed_micros();
    let act = Act::Session(SessionAct::Renew { ttl_micros, lock: lock.key.clone() });
    let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
    let register = session.register();
    let raised = async {
        if let Some(above) = above {
            let act = Act::Lock(LockAct::Raise { session, above });
            let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
            insist(registers, lock, change, 0).await?;
        }
        read(registers, lock, Want::Read).await
    };
    let (renewed, held) = join(insist(registers, &register, change, 0), raised).await;
    let holder = held?.as_deref().and_then(Envelope::lock).map(|lock| lock.holder.clone());
    let is_renewed = match renewed? {
        Verdict::Applied { revision, .. } => {
            registers.note_renewal(session, revision, registers.elapsed_micros());
            true
        }
        _ => false,
    };
    let holder = holder.filter(|holder| is_renewed && holder.party.session == session);
    let from = if options.breaks(Mutation::ValidSinceReply) { registers.elapsed_micros() } else { sent };
    let valid_until_micros = from.saturating_add(options.held_micros(ttl_micros));
    Ok(holder.map(|holder| {
        let token = holder.token;
        (holder, Grant { token, valid_until_micros })
    }))
}

/// Gives a lock back: whoever is next holds it at once. The holder has stopped acting before it asks for this (L2). False: it was not the session's.
///
/// # Errors
/// It is not known whether it was given back. It is free in any case once the time to live is over.
pub async fn release(registers: &impl Registers, options: &LockOptions, lock: &KeyName, session: SessionId) -> Result<bool, Failure> {
    let act = Act::Lock(LockAct::Leave { session, ended: Vec::new(), forgo: None });
    let leave = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
    let (register, end) = (session.register(), end_change(registers, options, session, Expect::Anything));
    let (left, _) = join(insist(registers, lock, leave, 0), insist(registers, &register, end, 0)).await;
    Ok(matches!(left?, Verdict::Applied { .. }))
}
