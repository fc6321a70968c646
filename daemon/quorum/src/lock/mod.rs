//! Locks that fence: the registers that a lock guards refuse a holder that is no longer one, whatever its clock has told it.
//!
//! ```text
//!   acquire ──> begin a session ── and take the lock, or stand in its line; both at once
//!   renew   ──> the session's revision grows: who watches it sees that it lives
//!   release ──> leave the lock: whoever is next holds it in the same write ── and end the session
//!
//!   who waits watches the holder, and the one before it in line: silent for its time to live ──> its session is ended, then it leaves the lock
//! ```
//!
//! # The rules
//! - **L1** A [`Session`] is a register of its own; its revision counts its renewals. It ends for good, begun or not: the request by which it would begin is answered in advance.
//!   *Each is of one party of one lock*, so a lease is renewed by one write that meets nobody else's.
//! - **L2** A holder may act until the first sending of its last renewal that succeeded, plus its time to live less the drift ([`Grant::valid_until_micros`]).
//! - **L3** Who wants a session to have ended reads it, waits for its time to live and the drift from when that read returned, and ends it if it was not renewed.
//!   Clocks need not agree; that they run alike, within five parts in a hundred, is assumed by exclusivity, and by nothing else.
//! - **L4** A token is the revision by which its holder came to hold the lock: it grows over crashes, deletes, forgetting and moves.
//! - **L5** Fences are checked by the registers that are written ([`crate::Fence`]). [`LockAct::Raise`] lifts a token above a key's floor.
//! - **L6** First come, first served, in a bounded line. Whoever gives up leaves, and the request that may still come is answered in advance.

mod acquire;
mod steps;
mod vigil;

use std::sync::LazyLock;

use bytes::Bytes;
use isochrone_ident::{Key, Namespace};

pub use acquire::{Grant, LockRequest, NotGranted, abandon, acquire, acquire_on_time, release, renew};
pub use steps::{Holder, Lock, LockAct, Party, Session, SessionAct, SessionId};
pub use vigil::evict_when_silent;

use crate::{KeyName, Mutation};

static LOCKS: LazyLock<Namespace> = LazyLock::new(|| Namespace::new("isochrone-locks").expect("a name within the rule"));
static SESSIONS: LazyLock<Namespace> = LazyLock::new(|| Namespace::new("isochrone-sessions").expect("a name within the rule"));

/// Where locks are.
#[must_use]
pub fn locks_namespace() -> &'static Namespace {
    &LOCKS
}

/// Where sessions are.
#[must_use]
pub fn sessions_namespace() -> &'static Namespace {
    &SESSIONS
}

/// The register of the lock of that name.
#[must_use]
pub fn lock_register(name: Key) -> KeyName {
    KeyName { namespace: LOCKS.clone(), key: name }
}

impl SessionId {
    /// Its register.
    #[must_use]
    pub fn register(self) -> KeyName {
        let key = Key::new(Bytes::copy_from_slice(&self.0.to_be_bytes())).expect("16 bytes are a key");
        KeyName { namespace: SESSIONS.clone(), key }
    }
}

/// Times of locks.
#[derive(Debug, Clone, Copy)]
pub struct LockOptions {
    /// What a clock may gain or lose, in thousandths (L3).
    pub drift_per_mille: u64,
    /// Who waits in line looks at the lock at least this often, in microseconds; earlier when it hears of a change.
    pub look_micros: u64,
    /// How long a request that was given up is remembered, in microseconds: as long as any may be tried.
    pub window_micros: u64,
    /// A rule that is broken on purpose. `None` in every real daemon.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { drift_per_mille: 50, look_micros: 1_000_000, window_micros: 600_000_000, mutation: None }
    }
}

impl LockOptions {
    /// How long a holder may act upon a renewal (L2).
    #[must_use]
    pub const fn held_micros(&self, ttl_micros: u64) -> u64 {
        ttl_micros / 1000 * (1000 - self.drift_per_mille)
    }

    /// How long a session must be silent before it is ended (L3).
    const fn silent_micros(&self, ttl_micros: u64) -> u64 {
        ttl_micros.div_ceil(1000) * (1000 + self.drift_per_mille)
    }

    fn breaks(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}
