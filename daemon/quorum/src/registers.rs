//! The interface through which locks, transactions and sagas use the cluster's registers.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::select;
use isochrone_ident::WallMicros;

use crate::{
    AcceptSent, Change, Content, Envelope, Failure, KeyName, Outcome, Proposal, ProposalKind, RequestId, Revision, SessionId,
    TransactionRequest, Verdict,
};

/// The environment of a procedure (a lock, transaction or saga operation). All clocks, networking and randomness are behind this trait, so
/// a test can run a procedure in virtual time from a seed.
///
/// A procedure is a future. Dropping it at any point is equivalent to a daemon crash, and the next procedure that finds its leftover state
/// recovers it.
pub trait Registers: Sync {
    /// Runs an operation on a key at a quorum. Completes within a few seconds.
    ///
    /// # Errors
    /// [`Failure::NothingHappened`] guarantees that nothing was applied and nothing will be. [`Failure::OutcomeUnknown`] guarantees
    /// nothing.
    fn operate(&self, key: &KeyName, proposal: Proposal) -> impl Future<Output = Result<Outcome, Failure>> + Send;

    /// Returns the wall-clock time.
    fn now(&self) -> WallMicros;

    /// Returns the monotonic clock, in microseconds since an arbitrary start.
    fn elapsed_micros(&self) -> u64;

    /// Sleeps for `micros`.
    fn pause(&self, micros: u64) -> impl Future<Output = ()> + Send;

    /// Returns a future that completes when the key may have changed since this call, even if it is awaited later. Call it before reading
    /// the key. It is only a hint: it may complete spuriously, or never.
    fn changed(&self, key: &KeyName) -> impl Future<Output = ()> + Send;

    /// Returns a unique random number.
    fn draw(&self) -> u128;

    /// Records that this daemon renewed a session: the resulting revision, and the monotonic time at which the result arrived.
    fn note_renewal(&self, session: SessionId, revision: Revision, known_micros: u64) {
        let _ = (session, revision, known_micros);
    }

    /// Returns the last renewal passed to [`Registers::note_renewal`], if it is still remembered.
    fn last_renewal(&self, session: SessionId) -> Option<(Revision, u64)> {
        let _ = session;
        None
    }

    /// Returns the monotonic time at which this daemon's own replica first held the session state `held`, or `None` if unknown. The holder
    /// sent that renewal before this time (L2).
    fn accepted_micros(&self, key: &KeyName, held: &Envelope) -> Option<u64> {
        let _ = (key, held);
        None
    }

    /// Offers a key's state, as read by a snapshot, to the cache behind [`Registers::recall`] (T6).
    fn note_state(&self, key: &KeyName, revision: Revision, content: &Content) {
        let _ = (key, revision, content);
    }

    /// Offers a key's state to the cache behind [`Registers::recall`] (T6). A transaction that arrived here at `began` committed it.
    fn note_commit(&self, key: &KeyName, revision: Revision, content: &Content, began: WallMicros) {
        let _ = began;
        self.note_state(key, revision, content);
    }

    /// Returns any cached state of the key. A stale state costs time but never affects correctness.
    fn recall(&self, key: &KeyName) -> Option<(Revision, Content)> {
        let _ = key;
        None
    }

    /// Records that a transaction met contention on this key.
    fn note_contest(&self, key: &KeyName) {
        let _ = key;
    }

    /// Returns a unique random number for which the key `name(number)` is fast to write from this daemon (Q18).
    fn draw_near(&self, name: impl Fn(u128) -> KeyName + Send) -> u128 {
        let _ = name;
        self.draw()
    }

    /// Returns the id under which to store a transaction's record, which may move it to the table of its keys (Q21). For a request with an
    /// idempotency key, the result must be the same at every daemon and at all times.
    fn record_id(&self, id: u128, request: &TransactionRequest) -> u128 {
        let _ = request;
        id
    }
}

/// The retry window of a procedure's internal requests, in microseconds.
const WINDOW_MICROS: u64 = 10_000_000;
/// The delay before a failed request is retried.
const PAUSE_MICROS: u64 = 20_000;

/// Waits for a change notification that was registered before the last read, for at most `micros_max`.
pub(crate) async fn wait_for_change(registers: &impl Registers, changed: impl Future<Output = ()>, micros_max: u64) {
    select(pin!(changed), pin!(registers.pause(micros_max))).await;
}

/// Returns a new id for a procedure's internal request.
pub(crate) fn fresh_request(registers: &impl Registers) -> RequestId {
    RequestId { nonce: registers.draw(), print: 0, until: WallMicros(registers.now().0 + WINDOW_MICROS) }
}

/// Reads a key.
///
/// # Errors
/// No quorum responded in time.
pub(crate) async fn read(registers: &impl Registers, key: &KeyName, kind: ProposalKind) -> Result<Option<Arc<Envelope>>, Failure> {
    match registers.operate(key, Proposal::from(kind)).await? {
        Outcome::Read(envelope) => Ok(envelope),
        Outcome::Written(_) => Err(Failure::OutcomeUnknown),
    }
}

/// Submits a change, and retries it with the same request id until it has a verdict or the monotonic clock reaches `until_micros`. Makes at
/// least one attempt.
///
/// # Errors
/// The combined failure of all attempts. It is [`Failure::NothingHappened`] only if every attempt failed that way.
pub(crate) async fn write_with_retry(
    registers: &impl Registers,
    key: &KeyName,
    change: Change,
    until_micros: u64,
) -> Result<Verdict, Failure> {
    let mut proposal = Proposal::from(ProposalKind::Change(change));
    loop {
        let failure = match registers.operate(key, proposal.clone()).await {
            Ok(Outcome::Written(verdict)) => return Ok(verdict),
            Ok(Outcome::Read(_)) => Failure::OutcomeUnknown,
            Err(failure) => failure,
        };
        if failure == Failure::OutcomeUnknown {
            (proposal.left, proposal.is_repeat) = (AcceptSent::SOMEWHERE, true);
        }
        if registers.elapsed_micros() >= until_micros {
            return Err(if proposal.left == AcceptSent::NOTHING { failure } else { Failure::OutcomeUnknown });
        }
        registers.pause(PAUSE_MICROS).await;
    }
}
