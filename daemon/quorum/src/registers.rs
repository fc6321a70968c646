//! The registers of a cluster, as those use them who need several of them: locks and transactions are procedures over this.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::select;
use isochrone_ident::WallMicros;

use crate::{Change, Content, Envelope, Failure, KeyName, Left, Outcome, RequestId, Revision, SessionId, Verdict, Want, Wish};

/// What a procedure may ask of the world. It holds no clock, network or randomness of its own: all of that is behind these, so that a checker runs it in virtual time, from
/// a seed. A procedure is a future: dropped at any point it is a daemon that dies there, and whoever meets what it left goes on with it.
pub trait Registers: Sync {
    /// Carries out what is wished of a key, at a quorum. It ends within some seconds.
    ///
    /// # Errors
    /// [`Failure::NothingHappened`] promises that nothing was applied and never will be; [`Failure::OutcomeUnknown`] promises nothing.
    fn operate(&self, key: &KeyName, wish: Wish) -> impl Future<Output = Result<Outcome, Failure>> + Send;

    /// The wall time.
    fn now(&self) -> WallMicros;

    /// Microseconds since some moment, by a clock that never jumps.
    fn elapsed_micros(&self) -> u64;

    /// Waits so long.
    fn pause(&self, micros: u64) -> impl Future<Output = ()> + Send;

    /// Ends when the key may have changed since this was called, awaited or not: ask before you look. It may end for no reason, and may never end.
    fn changed(&self, key: &KeyName) -> impl Future<Output = ()> + Send;

    /// A random number that was never drawn before.
    fn draw(&self) -> u128;

    /// A session was renewed from here: the revision that this made, and when that was known, by the clock that never jumps.
    fn note_renewal(&self, session: SessionId, revision: Revision, known_micros: u64) {
        let _ = (session, revision, known_micros);
    }

    /// The last renewal of a session that was noted here, if any is remembered.
    fn last_renewal(&self, session: SessionId) -> Option<(Revision, u64)> {
        let _ = session;
        None
    }

    /// When this daemon's own replica first held a session as it is shown here, by the clock that never jumps; `None` if it does not know. Its holder sent that renewal earlier (L2).
    fn accepted_micros(&self, key: &KeyName, held: &Envelope) -> Option<u64> {
        let _ = (key, held);
        None
    }

    /// A snapshot has shown this state of a key: it may be recalled (T6).
    fn note_state(&self, key: &KeyName, revision: Revision, content: &Content) {
        let _ = (key, revision, content);
    }

    /// A transaction that arrived here at `began` has committed this state of a key: it may be recalled (T6).
    fn note_commit(&self, key: &KeyName, revision: Revision, content: &Content, began: WallMicros) {
        let _ = began;
        self.note_state(key, revision, content);
    }

    /// Any state of the key that was noted here before. An old one costs time, never an answer.
    fn recall(&self, key: &KeyName) -> Option<(Revision, Content)> {
        let _ = key;
        None
    }

    /// Somebody else was in a transaction's way at this key.
    fn note_contest(&self, key: &KeyName) {
        let _ = key;
    }

    /// A random number that was never drawn before, such that the key that `name` makes of it is quick to write from here (Q18).
    fn draw_near(&self, name: impl Fn(u128) -> KeyName + Send) -> u128 {
        let _ = name;
        self.draw()
    }
}

/// How long a request of a procedure's own may be repeated, in microseconds.
const WINDOW_MICROS: u64 = 10_000_000;
/// The pause before something is asked again that has failed.
const PAUSE_MICROS: u64 = 20_000;

/// Waits for a hint that was asked for before the last look, but no longer than this.
pub(crate) async fn hinted(registers: &impl Registers, changed: impl Future<Output = ()>, micros_max: u64) {
    select(pin!(changed), pin!(registers.pause(micros_max))).await;
}

/// A request of a procedure's own.
pub(crate) fn fresh_request(registers: &impl Registers) -> RequestId {
    RequestId { nonce: registers.draw(), print: 0, until: WallMicros(registers.now().0 + WINDOW_MICROS) }
}

/// Reads a key.
///
/// # Errors
/// No quorum answered in time.
pub(crate) async fn read(registers: &impl Registers, key: &KeyName, want: Want) -> Result<Option<Arc<Envelope>>, Failure> {
    match registers.operate(key, Wish::from(want)).await? {
        Outcome::Read(envelope) => Ok(envelope),
        Outcome::Written(_) => Err(Failure::OutcomeUnknown),
    }
}

/// Asks for a change, under the same request id again and again, until it is told how that ended, or until `until_micros` by the clock that never jumps. It is asked once
/// in any case.
///
/// # Errors
/// How the tries failed, all together: that nothing happened is said only if it was so of each.
pub(crate) async fn insist(registers: &impl Registers, key: &KeyName, change: Change, until_micros: u64) -> Result<Verdict, Failure> {
    let mut wish = Wish::from(Want::Change(change));
    loop {
        let failure = match registers.operate(key, wish.clone()).await {
            Ok(Outcome::Written(verdict)) => return Ok(verdict),
            Ok(Outcome::Read(_)) => Failure::OutcomeUnknown,
            Err(failure) => failure,
        };
        if failure == Failure::OutcomeUnknown {
            (wish.left, wish.is_repeat) = (Left::SOMEWHERE, true);
        }
        if registers.elapsed_micros() >= until_micros {
            return Err(if wish.left == Left::NOTHING { failure } else { Failure::OutcomeUnknown });
        }
        registers.pause(PAUSE_MICROS).await;
    }
}
