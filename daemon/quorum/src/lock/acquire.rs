//! The client side of a lock: acquire, wait, renew and release.

use std::pin::pin;
use std::sync::Mutex;

use futures_util::future::{Either, join, select};
use isochrone_ident::{WallMicros, lock};

use super::expiry::{SessionMonitor, begin_request, end_change, evict};
use super::{Holder, Lock, LockAct, LockOptions, Party, SessionAct, SessionId};
use crate::registers::{fresh_request, read, wait_for_change, write_with_retry};
use crate::{
    Act, Change, Effect, Envelope, Expect, Failure, FailureReason, KeyName, Mutation, ProposalKind, Refusal, Registers, RequestId, Token,
    Verdict,
};

/// A request to acquire a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The lock's register.
    pub lock: KeyName,
    /// The requester. Its session is new, or is that of an earlier attempt of the same request.
    pub party: Party,
    /// How long it may wait in the queue, in microseconds. 0 means that it does not wait.
    pub wait_micros: u64,
    /// The end of the request's retry window.
    pub until: WallMicros,
    /// The request's fingerprint, if the client sent an idempotency key. In that case an earlier attempt may have got the lock and lost it
    /// again.
    pub name: Option<u64>,
}

/// A lease on a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token.
    pub token: Token,
    /// The time until which the holder may act, on the requester's monotonic clock (L2).
    pub valid_until_micros: u64,
}

/// Why a request did not get the lock. It will not get it later either.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotGranted {
    /// Another session held the lock until the wait timed out.
    #[error("the lock is held")]
    Held(Holder),
    /// The wait queue is full.
    #[error("the lock's line is full")]
    LineFull,
    /// The session of a request with an idempotency key has ended. Either it was not renewed within its TTL, or an earlier attempt was
    /// abandoned.
    #[error("the session has ended")]
    Ended,
    /// The client used the same idempotency key for a different request.
    #[error("another request had the same name")]
    Reused,
    /// No quorum responded in time. If the outcome is unknown, the lock may be held by a session that is never renewed, and it becomes free
    /// after the TTL.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// Acquires a lock, waiting in its queue if necessary.
///
/// Dropping the future leaves behind a session that is never renewed.
///
/// # Errors
/// [`NotGranted`]. The request has then left the queue.
pub async fn acquire(registers: &impl Registers, options: &LockOptions, request: &LockRequest) -> Result<Grant, NotGranted> {
    let result = acquire_on_time(registers, options, request).await;
    if matches!(result, Err(NotGranted::Held(_))) {
        abandon(registers, options, request).await;
    }
    result
}

/// Like [`acquire`], but returns [`NotGranted::Held`] as soon as the wait times out, without cleaning up.
///
/// # Errors
/// [`NotGranted`]. After [`NotGranted::Held`] the caller must [`abandon`] the request, once it has responded to its client.
pub async fn acquire_on_time(registers: &impl Registers, options: &LockOptions, request: &LockRequest) -> Result<Grant, NotGranted> {
    let this = AcquiringLock { registers, options, request, take: lock_write_id(request) };
    let sent = registers.elapsed_micros();
    let result = match join(this.begin(), this.take()).await {
        (Ok(()), Ok(Some(token))) => Ok(this.grant(token, sent)),
        (Ok(()), Ok(None)) => this.wait(sent).await,
        (Err(stop), _) | (_, Err(stop)) => Err(stop),
    };
    match result {
        // The session belongs to the other request, so leave it alone.
        Err(NotGranted::Reused) => Err(NotGranted::Reused),
        Err(held @ NotGranted::Held(_)) => Err(held),
        Ok(_) if request.name.is_some() => this.verify().await,
        // The requests took longer than the TTL, so the lock may have passed on already.
        Ok(grant) if grant.valid_until_micros <= registers.elapsed_micros() => match this.verify().await {
            Ok(grant) => Ok(grant),
            Err(stop) => Err(this.give_up(stop).await),
        },
        Ok(grant) => Ok(grant),
        Err(stop) => Err(this.give_up(stop).await),
    }
}

/// Cleans up after a dropped [`acquire`]: leaves the queue or releases the lock (L6). Without this call the session expires after its TTL.
pub async fn abandon(registers: &impl Registers, options: &LockOptions, request: &LockRequest) {
    let this = AcquiringLock { registers, options, request, take: lock_write_id(request) };
    this.give_up(NotGranted::Ended).await;
}

/// Returns the id of the write to the lock's register. It derives from the same client request as the session's id, but differs from it.
fn lock_write_id(request: &LockRequest) -> RequestId {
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
    async fn write(&self, key: &KeyName, id: RequestId, act: Act) -> Result<Verdict, Failure> {
        write_with_retry(self.registers, key, Change { id, expect: Expect::Anything, fence: None, act }, 0).await
    }

    const fn session(&self) -> SessionId {
        self.request.party.session
    }

    async fn begin(&self) -> Result<(), NotGranted> {
        let act = Act::Session(SessionAct::Begin { ttl_micros: self.request.party.ttl_micros, lock: self.request.lock.key.clone() });
        let id = begin_request(self.session(), self.request.until);
        match self.write(&self.session().register(), id, act).await? {
            Verdict::Applied { effect: Effect::Renewed, .. } => Ok(()),
            _ => Err(NotGranted::Ended),
        }
    }

    /// Returns the token, or `None` if the request was queued.
    async fn take(&self) -> Result<Option<Token>, NotGranted> {
        let party = self.request.party.clone();
        let act = Act::Lock(LockAct::Acquire { party, waits: self.request.wait_micros > 0 });
        match self.write(&self.request.lock, self.take, act).await? {
            Verdict::Applied { revision, effect: Effect::Granted } => Ok(Some(Token(revision.0))),
            Verdict::Applied { effect: Effect::Queued, .. } => Ok(None),
            Verdict::Refused(Refusal::Held(holder)) => Err(NotGranted::Held(holder)),
            Verdict::Refused(Refusal::LineFull) => Err(NotGranted::LineFull),
            Verdict::Refused(Refusal::Reused) => Err(NotGranted::Reused),
            Verdict::Refused(Refusal::RingFull) => Err(NotGranted::Failed(Failure::NothingHappened(FailureReason::Busy))),
            _ => Err(NotGranted::Ended),
        }
    }

    /// Confirms the lease by renewing it. It may have lapsed, or be the remembered result of an earlier attempt.
    async fn verify(&self) -> Result<Grant, NotGranted> {
        let lease = (self.session(), self.request.party.ttl_micros);
        let renewed = renew(self.registers, self.options, &self.request.lock, lease, None).await?;
        renewed.map(|(_, grant)| grant).ok_or(NotGranted::Ended)
    }

    fn grant(&self, token: Token, sent_micros: u64) -> Grant {
        let from = if self.options.has_planted_bug(Mutation::ValidSinceReply) { self.registers.elapsed_micros() } else { sent_micros };
        Grant { token, valid_until_micros: from.saturating_add(self.options.held_micros(self.request.party.ttl_micros)) }
    }

    /// Waits in the queue. If the last read saw another holder, it returns at the deadline even with a request in flight.
    async fn wait(&self, sent: u64) -> Result<Grant, NotGranted> {
        let other = Mutex::new(None);
        let left = sent.saturating_add(self.request.wait_micros).saturating_sub(self.registers.elapsed_micros());
        match select(pin!(self.wait_in_queue(sent, &other)), pin!(self.registers.pause(left))).await {
            Either::Left((ended, _)) => ended,
            Either::Right(((), queued)) => match swap(&other, None) {
                Some(holder) => Err(NotGranted::Held(holder)),
                None => queued.await,
            },
        }
    }

    /// The waiter's loop (L6). Renews its own session, monitors the holder and the waiter ahead, and reads the lock whenever it may have
    /// changed.
    async fn wait_in_queue(&self, mut renewed: u64, other: &Mutex<Option<Holder>>) -> Result<Grant, NotGranted> {
        let (until, ttl_micros) = (renewed.saturating_add(self.request.wait_micros), self.request.party.ttl_micros);
        let mut monitor = SessionMonitor::default();
        loop {
            let changed = self.registers.changed(&self.request.lock);
            let (kept, held) =
                join(self.renew_if_due(renewed, ttl_micros / 3), read(self.registers, &self.request.lock, ProposalKind::Read)).await;
            renewed = kept?;
            swap(other, None);
            let Ok(held) = held else {
                self.sleep_until_next_check(changed, &monitor, renewed, until).await?;
                continue;
            };
            let is_in_it = |lock: &&Lock| lock.place(self.session()).is_some();
            let lock = held.as_deref().and_then(Envelope::lock).filter(is_in_it).ok_or(NotGranted::Ended)?;
            if lock.holder.party.session == self.session() {
                // Renew after a long wait, so that the new holder has most of its TTL left.
                return Ok(self.grant(lock.holder.token, self.renew_if_due(renewed, ttl_micros / 10).await?));
            }
            if self.registers.elapsed_micros() >= until {
                return Err(NotGranted::Held(lock.holder.clone()));
            }
            swap(other, Some(lock.holder.clone()));
            if !self.evict_expired(&mut monitor, lock).await {
                self.sleep_until_next_check(changed, &monitor, renewed, until).await?;
            }
        }
    }

    /// Renews the session if its last renewal is older than `after_micros`. Returns when the last successful renewal was first sent (L2).
    async fn renew_if_due(&self, renewed: u64, after_micros: u64) -> Result<u64, NotGranted> {
        let (now, ttl_micros) = (self.registers.elapsed_micros(), self.request.party.ttl_micros);
        if now < renewed.saturating_add(after_micros) {
            return Ok(renewed);
        }
        let act = Act::Session(SessionAct::Renew { ttl_micros, lock: self.request.lock.key.clone() });
        match self.write(&self.session().register(), fresh_request(self.registers), act).await {
            Ok(Verdict::Applied { .. }) => Ok(now),
            Ok(_) => Err(NotGranted::Ended),
            Err(_) => Ok(renewed),
        }
    }

    /// Evicts the holder and the waiter directly ahead if their sessions have expired, and returns whether it evicted any. Every waiter
    /// monitors its predecessor, so a dead one does not block the queue for long.
    async fn evict_expired(&self, monitor: &mut SessionMonitor, lock: &Lock) -> bool {
        let before = lock.place(self.session()).and_then(|place| lock.line.get(place.checked_sub(2)?));
        let mut ended = Vec::new();
        for party in std::iter::once(&lock.holder.party).chain(before) {
            if monitor.has_ended(self.registers, self.options, party).await == Ok(true) {
                ended.push(party.session);
            }
        }
        !ended.is_empty() && evict(self.registers, &self.request.lock, &ended).await.is_ok()
    }

    async fn sleep_until_next_check(
        &self,
        changed: impl Future<Output = ()>,
        monitor: &SessionMonitor,
        renewed: u64,
        until: u64,
    ) -> Result<(), NotGranted> {
        let now = self.registers.elapsed_micros();
        if now >= until.saturating_add(self.options.look_micros) {
            return Err(NotGranted::Failed(Failure::NothingHappened(FailureReason::NoQuorum)));
        }
        let renew = renewed.saturating_add(self.request.party.ttl_micros / 3);
        let next = monitor.next_micros(self.options).unwrap_or(u64::MAX).min(renew).min(until.max(now + 1));
        let micros = next.saturating_sub(now).clamp(1, self.options.look_micros);
        wait_for_change(self.registers, changed, micros).await;
        Ok(())
    }

    /// Leaves the lock, ends the session and cancels any request still in flight (L6). If that succeeds, an unknown outcome becomes
    /// "nothing happened".
    async fn give_up(&self, stop: NotGranted) -> NotGranted {
        let forgo = Some(self.take);
        let act = Act::Lock(LockAct::Leave { session: self.session(), ended: Vec::new(), forgo });
        let end = end_change(self.registers, self.options, self.session(), Expect::Anything);
        let register = self.session().register();
        let left = self.write(&self.request.lock, fresh_request(self.registers), act);
        match (join(left, write_with_retry(self.registers, &register, end, 0)).await.0, stop) {
            (_, NotGranted::Failed(Failure::NothingHappened(because))) => NotGranted::Failed(Failure::NothingHappened(because)),
            (Ok(_), NotGranted::Failed(Failure::OutcomeUnknown)) => NotGranted::Failed(Failure::NothingHappened(FailureReason::NoQuorum)),
            // A waiter's session ends like this if it reached no quorum for longer than its TTL. Its client never had the lock. With an
            // idempotency key, an earlier attempt may have had it.
            (_, NotGranted::Ended) if self.request.name.is_none() => NotGranted::Failed(Failure::NothingHappened(FailureReason::NoQuorum)),
            (_, stop) => stop,
        }
    }
}

/// Renews a lease. If `above` is set, also raises the token above it (L5). Returns the current holder and lease, or `None` if the session
/// has ended or does not hold the lock.
///
/// # Errors
/// The renewal may or may not have happened. The previous lease remains valid until its original deadline.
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
            write_with_retry(registers, lock, change, 0).await?;
        }
        read(registers, lock, ProposalKind::Read).await
    };
    let (renewed, held) = join(write_with_retry(registers, &register, change, 0), raised).await;
    let holder = held?.as_deref().and_then(Envelope::lock).map(|lock| lock.holder.clone());
    let is_renewed = match renewed? {
        Verdict::Applied { revision, .. } => {
            registers.note_renewal(session, revision, registers.elapsed_micros());
            true
        }
        _ => false,
    };
    let holder = holder.filter(|holder| is_renewed && holder.party.session == session);
    let from = if options.has_planted_bug(Mutation::ValidSinceReply) { registers.elapsed_micros() } else { sent };
    let valid_until_micros = from.saturating_add(options.held_micros(ttl_micros));
    Ok(holder.map(|holder| {
        let token = holder.token;
        (holder, Grant { token, valid_until_micros })
    }))
}

/// Releases a lock, which passes to the next waiter immediately. The holder must stop acting before this call (L2). Returns false if the
/// session neither held the lock nor waited for it.
///
/// # Errors
/// The release may or may not have happened. The lock becomes free after the TTL in any case.
pub async fn release(registers: &impl Registers, options: &LockOptions, lock: &KeyName, session: SessionId) -> Result<bool, Failure> {
    let act = Act::Lock(LockAct::Leave { session, ended: Vec::new(), forgo: None });
    let leave = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
    let (register, end) = (session.register(), end_change(registers, options, session, Expect::Anything));
    let (left, _) = join(write_with_retry(registers, lock, leave, 0), write_with_retry(registers, &register, end, 0)).await;
    Ok(matches!(left?, Verdict::Applied { .. }))
}
