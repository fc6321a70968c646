//! The lock API (L1 to L6).
//!
//! A lease is a session id plus a checksum that binds it to its lock. The daemon that granted a lease monitors its session, and frees the
//! lock soon after the holder stops renewing. If that daemon has died too, the next contender or the expiry sweep frees it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_command::{Level, LockAcquire, LockHeld, LockName, LockRead, LockRelease, LockRenew, LockState, LockView, Receipt, Refusal};
use isochrone_ident::{Key, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{
    Act, Change, Envelope, Expect, Failure, FailureReason, Grant, Holder, KeyName, LockAct, LockRequest, NotGranted, Party, Proposal,
    ProposalKind, Registers, Revision, SessionId, Token, View as _, abandon, acquire_on_time, evict_when_silent, id_in_namespace,
    lock_register, release, renew,
};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::micros;
use crate::cluster::clock::millis;
use crate::strong::path::StrongPath;

/// The maximum number of sessions that this daemon monitors. Further ones are left to the contenders for their locks.
const WATCHED_MAX: usize = 16_384;
/// For how many renewals a foreign session is monitored after it blocked a client.
const WATCHED_RENEWALS: u32 = 1;
/// The renewal count for a session of this daemon's own client, which is monitored until it ends.
const UNLIMITED_RENEWALS: u32 = u32::MAX;
/// The retry window of a request without an idempotency key.
const ANONYMOUS_WINDOW: Duration = Duration::from_secs(10);

/// The sessions that this daemon monitors for expiry.
#[derive(Debug, Default)]
pub(crate) struct WatchedSessions(Mutex<BTreeMap<SessionId, SessionWatch>>);

#[derive(Debug)]
struct SessionWatch {
    task: AbortHandle,
    /// The last renewal made through this daemon.
    renewal: Option<(Revision, u64)>,
}

impl WatchedSessions {
    pub(super) fn record(&self, session: SessionId, revision: Revision, known_micros: u64) {
        if let Some(watching) = lock(&self.0).get_mut(&session) {
            watching.renewal = Some((revision, known_micros));
        }
    }

    pub(super) fn renewal(&self, session: SessionId) -> Option<(Revision, u64)> {
        lock(&self.0).get(&session)?.renewal
    }
}

/// Encodes a lease.
fn lease_of(name: &LockName, session: SessionId) -> Arc<str> {
    format!("{:032x}{:08x}", session.0, lease_checksum(name, session)).into()
}

/// The checksum that binds a session to its lock.
fn lease_checksum(name: &LockName, session: SessionId) -> u32 {
    xxh3_64(&[&session.0.to_be_bytes(), name.as_str().as_bytes()].concat()) as u32
}

/// Decodes a lease. Returns `None` if it is malformed or belongs to another lock.
fn session_of(name: &LockName, lease: &str) -> Option<SessionId> {
    let session = SessionId(u128::from_str_radix(lease.get(..32)?, 16).ok()?);
    (*lease_of(name, session) == *lease).then_some(session)
}

fn register_of(name: &str) -> Result<KeyName, Refusal> {
    let key = Key::new(name.as_bytes().to_vec());
    key.map(lock_register).map_err(|error| Refusal::Internal { detail: Cow::Owned(error.to_string()) })
}

/// Removes a client from the lock's wait queue when dropped, such as when the client disconnects.
struct LockWaiter {
    context: Arc<StrongPath>,
    request: Option<LockRequest>,
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let context = Arc::clone(&self.context);
        self.context.local.spawn(async move { abandon(&*context, &context.lock_options(), &request).await });
    }
}

impl StrongPath {
    /// Acquires a lock, waiting in its queue if necessary.
    pub(crate) async fn acquire_lock(self: &Arc<Self>, command: LockAcquire) -> Result<LockHeld, Refusal> {
        self.check_strong_write()?;
        let began = Instant::now();
        let request = self.lock_request(&command).await?;
        let mut waiting = LockWaiter { context: Arc::clone(self), request: Some(request.clone()) };
        let options = self.lock_options();
        let ended = tokio::time::timeout_at(command.deadline, acquire_on_time(&**self, &options, &request)).await;
        let Ok(ended) = ended else { return Err(Refusal::DeadlineBefore) };
        // A client that found the lock held stays in the guard, so it leaves the queue after the response.
        waiting.request.take_if(|_| !matches!(ended, Err(NotGranted::Held(_))));
        metrics::histogram!("isochrone_locks_wait_seconds").record(began.elapsed().as_secs_f64());
        match ended {
            Ok(grant) => {
                metrics::counter!("isochrone_locks_total", "op" => "acquire", "how" => "granted").increment(1);
                self.watch_session(&request.lock, &request.party, UNLIMITED_RENEWALS);
                Ok(self.held(&command.name, &request.party, grant))
            }
            Err(stop) => {
                metrics::counter!("isochrone_locks_total", "op" => "acquire", "how" => "refused").increment(1);
                Err(self.not_granted(&command.name, &request.lock, stop))
            }
        }
    }

    async fn lock_request(&self, command: &LockAcquire) -> Result<LockRequest, Refusal> {
        let (session, window) = match &command.idempotency_key {
            Some(key) => (super::request_names::of_lock(&command.name, key), self.local.options.idempotency_ttl),
            None => (SessionId(self.draw_near(|id| SessionId(id).register())), ANONYMOUS_WINDOW),
        };
        let lock = register_of(command.name.as_str())?;
        let session = self.session_near(session, &lock, command).await?;
        Ok(LockRequest {
            lock,
            party: Party { session, owner: Arc::clone(&command.owner), ttl_micros: micros(command.ttl) },
            wait_micros: micros(command.wait),
            until: self.local.now().plus_millis(millis(window)),
            name: command.idempotency_key.as_ref().map(|_| command.fingerprint as u64),
        })
    }

    /// Moves a new session to the table of its lock (Q21). A retry keeps the session that it got before the lock had that table.
    async fn session_near(&self, session: SessionId, register: &KeyName, command: &LockAcquire) -> Result<SessionId, Refusal> {
        let Some(ns) = self.strong.own_table(register) else { return Ok(session) };
        if command.idempotency_key.is_some() {
            let held = self.read_register(register, command.deadline).await?;
            if held.as_deref().and_then(Envelope::lock).is_some_and(|lock| lock.place(session).is_some()) {
                return Ok(session);
            }
        }
        Ok(SessionId(id_in_namespace(session.0, &ns)))
    }

    /// Renews a lease.
    pub(crate) async fn renew_lock(self: &Arc<Self>, command: LockRenew) -> Result<LockHeld, Refusal> {
        self.check_strong_write()?;
        let lost = || Refusal::LeaseLost { name: command.name.clone().into() };
        let session = session_of(&command.name, &command.lease).ok_or_else(lost)?;
        let register = register_of(command.name.as_str())?;
        let lease = (session, micros(command.ttl));
        let renewed = renew(&**self, &self.lock_options(), &register, lease, command.above).await;
        metrics::counter!("isochrone_locks_total", "op" => "renew", "how" => if matches!(renewed, Ok(Some(_))) { "granted" } else { "refused" })
            .increment(1);
        let (holder, grant) = renewed.map_err(refusal_of_lock)?.ok_or_else(lost)?;
        self.watch_session(&register, &holder.party, UNLIMITED_RENEWALS);
        Ok(self.held(&command.name, &holder.party, grant))
    }

    /// Releases a lock. The next waiter gets it immediately.
    pub(crate) async fn release_lock(&self, command: LockRelease) -> Result<Receipt, Refusal> {
        self.check_strong_write()?;
        let lost = || Refusal::LeaseLost { name: command.name.clone().into() };
        let session = session_of(&command.name, &command.lease).ok_or_else(lost)?;
        let released = release(self, &self.lock_options(), &register_of(command.name.as_str())?, session).await;
        if released == Ok(true)
            && let Some(watching) = lock(&self.strong.watched.0).remove(&session)
        {
            watching.task.abort();
        }
        metrics::counter!("isochrone_locks_total", "op" => "release", "how" => if released == Ok(true) { "granted" } else { "refused" })
            .increment(1);
        if released.map_err(refusal_of_lock)? { Ok(self.lock_receipt()) } else { Err(lost()) }
    }

    /// Reports who holds a lock.
    pub(crate) async fn read_lock(self: &Arc<Self>, command: LockRead) -> Result<LockState, Refusal> {
        let register = register_of(command.name.as_str())?;
        let Some(held) = self.read_register(&register, command.deadline).await? else { return Ok(LockState::Free(self.lock_receipt())) };
        let Some(lock) = held.lock() else { return Ok(LockState::Free(self.lock_receipt())) };
        let Holder { party, token, .. } = &lock.holder;
        let session = self.read_register(&party.session.register(), command.deadline).await?;
        let ends = session.as_deref().and_then(Envelope::session).map_or(0, |session| session.renewed.0.saturating_add(session.ttl_micros));
        self.watch_session(&register, party, WATCHED_RENEWALS);
        Ok(LockState::Held(LockView {
            owner: Arc::clone(&party.owner),
            token: token.0,
            expires_in: Duration::from_micros(ends.saturating_sub(self.local.now().0)),
            waiting: lock.line.len(),
            receipt: self.lock_receipt(),
        }))
    }

    /// The token of a lock's holder and the lock's revision, or `None` if the lock is free.
    pub(super) async fn holder_of(&self, lock: &str, deadline: Instant) -> Result<Option<(Token, Revision)>, Refusal> {
        let held = self.read_register(&register_of(lock)?, deadline).await?;
        Ok(held.and_then(|held| Some((held.lock()?.holder.token, held.revision))))
    }

    /// Tries to give a lock a revision of at least `revision`, without changing its holder or queue (L5).
    pub(super) async fn rewrite_lock(&self, name: &str, revision: u64, deadline: Instant) -> Result<(), Refusal> {
        // A revision is at least the counter of its ballot.
        lock(&self.strong.proposer).exceed_counter(revision);
        // It cancels a request that was never made, which every release can apply.
        let unused = self.strong.internal_request_id();
        let act = Act::Lock(LockAct::Leave { session: SessionId(unused.nonce), ended: Vec::new(), forgo: Some(unused) });
        let change = Change { id: self.strong.internal_request_id(), expect: Expect::Anything, fence: None, act };
        let register = register_of(name)?;
        let slot = slot_of(&register.namespace, register.key.as_bytes());
        let proposal = Proposal { handed_over: true, ..Proposal::from(ProposalKind::Change(change)) };
        self.strong.propose(slot, register, proposal, deadline.min(Instant::now() + self.strong.deadline())).await;
        Ok(())
    }

    async fn read_register(&self, key: &KeyName, deadline: Instant) -> Result<Option<Arc<Envelope>>, Refusal> {
        let deadline = deadline.min(Instant::now() + self.strong.deadline());
        match Self::operate(self, key.clone(), Proposal::from(ProposalKind::Read), deadline).await.result {
            Ok(isochrone_quorum::Outcome::Read(envelope)) => Ok(envelope),
            Ok(_) | Err(_) => Err(refusal_of_lock(Failure::NothingHappened(FailureReason::NoQuorum))),
        }
    }

    /// Monitors a session, so that its lock is freed soon after renewals stop (L3).
    pub(super) fn watch_session(self: &Arc<Self>, register: &KeyName, party: &Party, renewals: u32) {
        let mut watched = lock(&self.strong.watched.0);
        if watched.get(&party.session).is_some_and(|watching| !watching.task.is_finished()) {
            return;
        }
        watched.retain(|_, watching| !watching.task.is_finished());
        if watched.len() >= WATCHED_MAX {
            return;
        }
        let (context, register, session, party) = (Arc::clone(self), register.clone(), party.session, party.clone());
        let mut stopping = self.local.stopping();
        let watching = tokio::spawn(async move {
            let options = context.lock_options();
            let gone = tokio::select! {
                biased;
                () = crate::cluster::local::stopped(&mut stopping) => false,
                gone = evict_when_silent(&*context, &options, &register, &party, renewals) => gone,
                () = context.keep_warm(&register), if renewals == UNLIMITED_RENEWALS => false,
            };
            if gone {
                metrics::counter!("isochrone_locks_expired_total").increment(1);
            }
        });
        watched.insert(session, SessionWatch { task: watching.abort_handle(), renewal: None });
    }

    /// Keeps a lock's register warm at this daemon while others join its queue (Q8). The holder can then release in one round trip, and the
    /// next waiter gets the lock sooner. Never returns.
    async fn keep_warm(&self, register: &KeyName) {
        let slot = slot_of(&register.namespace, register.key.as_bytes());
        loop {
            let changed = self.strong.changed(register);
            if !self.strong.is_still_warm(slot, register) {
                let deadline = Instant::now() + self.strong.deadline();
                // If this fails, the release takes one more round trip.
                let _ = Self::operate(self, register.clone(), Proposal::from(ProposalKind::ReadForUpdate), deadline).await;
            }
            changed.await;
            // Wait until the queue stops changing, or the prepare would conflict with the next client that joins.
            let (default, own) = self.strong.quorum_micros_by_table();
            let rest = Duration::from_micros(self.strong.own_table(register).and_then(|ns| own.get(&ns).copied()).unwrap_or(default));
            while tokio::time::timeout(rest, self.strong.changed(register)).await.is_ok() {}
        }
    }

    fn held(&self, name: &LockName, party: &Party, grant: Grant) -> LockHeld {
        LockHeld {
            owner: Arc::clone(&party.owner),
            token: grant.token.0,
            lease: lease_of(name, party.session),
            expires_in: Duration::from_micros(grant.valid_until_micros.saturating_sub(self.elapsed_micros())),
            receipt: self.lock_receipt(),
        }
    }

    fn lock_receipt(&self) -> Receipt {
        self.strong_receipt(Level::Strong, Some(0), isochrone_replica::Session::default(), None)
    }

    /// The remaining lifetime of a session according to the local replica, or `None` if it has no record of it.
    fn remaining_ttl(&self, party: &Party) -> Option<Duration> {
        let register = party.session.register();
        let state = self.strong.store.key(slot_of(&register.namespace, register.key.as_bytes()), &register)?;
        let session = state.accepted.as_ref()?.envelope.session()?;
        Some(Duration::from_micros(session.renewed.0.saturating_add(session.ttl_micros).saturating_sub(self.local.now().0)))
    }

    fn not_granted(self: &Arc<Self>, name: &LockName, register: &KeyName, stop: NotGranted) -> Refusal {
        match stop {
            NotGranted::Held(holder) => {
                self.watch_session(register, &holder.party, WATCHED_RENEWALS);
                let Holder { party, token: Token(token), .. } = holder;
                let retry_after = self.remaining_ttl(&party).unwrap_or(Duration::from_micros(party.ttl_micros));
                Refusal::LockHeld { name: name.clone().into(), owner: party.owner, token, retry_after }
            }
            NotGranted::LineFull => Refusal::LockQueueFull { max: self.strong.bounds.line as u64, retry_after: Duration::from_secs(1) },
            NotGranted::Ended => Refusal::LeaseLost { name: name.clone().into() },
            NotGranted::Reused => Refusal::IdempotencyKeyReused,
            NotGranted::Failed(failure) => refusal_of_lock(failure),
        }
    }

    /// Monitors a session whose daemon has died, and whose lock no client has requested since. Ending it can take a whole TTL (L3), which the
    /// expiry sweep must not wait for (Q16e).
    pub(super) fn watch_abandoned_session(self: &Arc<Self>, name: &KeyName, held: &Envelope) {
        let (Some(session), Ok(id)) = (held.session(), name.key.as_bytes().try_into().map(u128::from_be_bytes)) else { return };
        let party = Party { session: SessionId(id), owner: Arc::from(""), ttl_micros: session.ttl_micros };
        self.watch_session(&lock_register(session.lock.clone()), &party, 0);
    }
}

fn refusal_of_lock(failure: Failure) -> Refusal {
    match failure {
        Failure::NothingHappened(FailureReason::NoQuorum) => {
            Refusal::NoQuorum { detail: "too few replicas of the lock responded in time".into() }
        }
        Failure::NothingHappened(FailureReason::Busy) => {
            Refusal::Overloaded { queue: "requests for this lock".into(), retry_after: Duration::from_millis(100) }
        }
        Failure::OutcomeUnknown => Refusal::OutcomeUnknown {
            detail: "too few replicas of the lock responded in time; if the request was applied, the lock is freed when its TTL expires"
                .into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_valid_for_one_lock_only() {
        let name = |text| LockName::new(text).expect("a name");
        let lease = lease_of(&name("door"), SessionId(7));
        assert_eq!(session_of(&name("door"), &lease), Some(SessionId(7)));
        assert_eq!(session_of(&name("gate"), &lease), None);
        for damaged in ["", "7", &lease[1..], &format!("{lease}0"), &"é".repeat(20), &lease.to_uppercase().replace('0', "O")] {
            assert_eq!(session_of(&name("door"), damaged), None, "{damaged}");
        }
    }
}
