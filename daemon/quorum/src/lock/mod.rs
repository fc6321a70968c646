//! Locks with fencing tokens. The registers that a lock protects reject a former holder, regardless of its clock.
//!
//! ```text
//!   acquire ──> begin a session ── and concurrently take the lock or join its wait queue
//!   renew   ──> raise the session's revision, which shows waiters that it is alive
//!   release ──> leave the lock: the next waiter gets it in the same write ── and end the session
//!
//!   a waiter monitors the holder and the waiter ahead: not renewed for its TTL ──> end its session, then remove it from the lock
//! ```
//!
//! # Rules
//! - **L1** A [`Session`] is a separate register whose revision counts its renewals. Ending a session is permanent even if it has not begun
//!   yet, because its begin request is cancelled in advance. *Each session belongs to one holder or waiter of one lock*, so a lease renewal
//!   is a single uncontended write.
//! - **L2** A holder may act until it first sent its last successful renewal, plus the TTL, minus the clock drift
//!   ([`Grant::valid_until_micros`]).
//! - **L3** To expire a session, a daemon reads it, waits for the TTL plus the drift from when the read returned, and ends the session if
//!   it was not renewed. Clocks need not agree. Mutual exclusion assumes that their rates differ by at most 5 %, and nothing else does.
//! - **L4** A token is the revision at which its holder got the lock. It grows across crashes, deletes, garbage collection and moves.
//! - **L5** The register that is written checks the fencing token ([`crate::Fence`]). [`LockAct::Raise`] raises a token above a key's
//!   floor.
//! - **L6** Waiters are served in FIFO order from a bounded queue. A waiter that gives up leaves the queue and cancels its acquire request,
//!   which may still be in flight.

mod acquire;
mod expiry;
mod state;

use std::sync::LazyLock;

use bytes::Bytes;
use isochrone_ident::{Key, Namespace};

pub use acquire::{Grant, LockRequest, NotGranted, abandon, acquire, acquire_on_time, release, renew};
pub use expiry::evict_when_silent;
pub use state::{Holder, Lock, LockAct, Party, Session, SessionAct, SessionId};

use crate::{KeyName, Mutation};

static LOCKS: LazyLock<Namespace> = LazyLock::new(|| Namespace::new("isochrone-locks").expect("a valid namespace name"));
static SESSIONS: LazyLock<Namespace> = LazyLock::new(|| Namespace::new("isochrone-sessions").expect("a valid namespace name"));

/// Returns the internal namespace of locks.
#[must_use]
pub fn locks_namespace() -> &'static Namespace {
    &LOCKS
}

/// Returns the internal namespace of sessions.
#[must_use]
pub fn sessions_namespace() -> &'static Namespace {
    &SESSIONS
}

/// Returns the register key of the lock `name`.
#[must_use]
pub fn lock_register(name: Key) -> KeyName {
    KeyName { namespace: LOCKS.clone(), key: name }
}

impl SessionId {
    /// Returns the session's register key.
    #[must_use]
    pub fn register(self) -> KeyName {
        let key = Key::new(Bytes::copy_from_slice(&self.0.to_be_bytes())).expect("16 bytes are a key");
        KeyName { namespace: SESSIONS.clone(), key }
    }
}

/// Timing settings of locks.
#[derive(Debug, Clone, Copy)]
pub struct LockOptions {
    /// The maximum clock drift, in thousandths (L3).
    pub drift_per_mille: u64,
    /// The interval at which a waiter polls the lock, in microseconds. A change notification wakes it earlier.
    pub look_micros: u64,
    /// How long a cancelled request is remembered, in microseconds. It must cover the longest retry window.
    pub window_micros: u64,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { drift_per_mille: 50, look_micros: 1_000_000, window_micros: 600_000_000, mutation: None }
    }
}

impl LockOptions {
    /// Returns how long a holder may act after sending a renewal (L2).
    #[must_use]
    pub const fn held_micros(&self, ttl_micros: u64) -> u64 {
        ttl_micros / 1000 * (1000 - self.drift_per_mille)
    }

    /// Returns how long a session must go without renewal before it is ended (L3).
    const fn expiry_micros(&self, ttl_micros: u64) -> u64 {
        ttl_micros.div_ceil(1000) * (1000 + self.drift_per_mille)
    }

    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.mutation)
    }
}
