//! Lock commands and their results (rules L1 to L6).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::Key;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::command::{IdempotencyKey, Receipt};

/// A lock's name: 1 to [`Key::BYTES_MAX`] bytes of UTF-8. The same rule applies in its path and in `Isochrone-Fence`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LockName(Arc<str>);

/// The error for a string that is not a valid [`LockName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a lock's name must be 1 to {} bytes of UTF-8", Key::BYTES_MAX)]
pub struct InvalidLockName;

impl LockName {
    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidLockName`] when it is empty or too long.
    pub fn new(text: &str) -> Result<Self, InvalidLockName> {
        if (1..=Key::BYTES_MAX).contains(&text.len()) { Ok(Self(text.into())) } else { Err(InvalidLockName) }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for LockName {
    type Error = InvalidLockName;

    fn try_from(text: String) -> Result<Self, InvalidLockName> {
        Self::new(&text)
    }
}

impl From<LockName> for String {
    fn from(name: LockName) -> Self {
        name.0.as_ref().to_owned()
    }
}

impl From<LockName> for Arc<str> {
    fn from(name: LockName) -> Self {
        name.0
    }
}

/// Acquires a lock, or queues for it. Dropping the command's future leaves the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockAcquire {
    /// The lock.
    pub name: LockName,
    /// An informational label for the holder, of at most [`Self::OWNER_BYTES_MAX`] bytes.
    pub owner: Arc<str>,
    /// How long the lock is held without a renewal. It is within the daemon's limits.
    pub ttl: Duration,
    /// How long to queue. With zero, a held lock fails immediately with [`crate::Refusal::LockHeld`].
    pub wait: Duration,
    /// The client's identifier for this acquisition. A retry in any region returns the same lease.
    pub idempotency_key: Option<IdempotencyKey>,
    /// As [`crate::WriteCommand::fingerprint`].
    pub fingerprint: u128,
    /// When the request times out: after `wait` plus the usual request timeout.
    pub deadline: Instant,
}

impl LockAcquire {
    /// The longest owner, in bytes.
    pub const OWNER_BYTES_MAX: usize = 256;
}

/// Renews the lease of a lock that is held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRenew {
    /// The lock.
    pub name: LockName,
    /// The lease from [`LockHeld::lease`]. If it is not the holder's, the result is [`crate::Refusal::LeaseLost`].
    pub lease: Arc<str>,
    /// How long the lock is held from now without a further renewal. It is within the daemon's limits.
    pub ttl: Duration,
    /// Also obtains a new fencing token greater than this one (rule L5). With `None`, the token is unchanged.
    pub above: Option<u64>,
    /// When the request times out.
    pub deadline: Instant,
}

/// Releases a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRelease {
    /// The lock.
    pub name: LockName,
    /// The lease, as for [`LockRenew::lease`].
    pub lease: Arc<str>,
    /// When the request times out.
    pub deadline: Instant,
}

/// Reads a lock's holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRead {
    /// The lock.
    pub name: LockName,
    /// When the request times out.
    pub deadline: Instant,
}

/// The result of a successful [`LockAcquire`] or [`LockRenew`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHeld {
    /// The label given at acquisition.
    pub owner: Arc<str>,
    /// The fencing token. It only increases for a given lock (rule L4).
    pub token: u64,
    /// An opaque string of visible ASCII. Any client that knows it can renew and release the lock.
    pub lease: Arc<str>,
    /// The time until the lease expires unless it is renewed, from this response. The holder counts from when it *sent* the request (rule
    /// L2).
    pub expires_in: Duration,
    /// The response's guarantees.
    pub receipt: Receipt,
}

/// A held lock as other clients see it, without the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockView {
    /// The label that the holder gave itself.
    pub owner: Arc<str>,
    /// Its fencing token.
    pub token: u64,
    /// The longest time until the lease expires, unless it is renewed.
    pub expires_in: Duration,
    /// The number of waiters.
    pub waiting: usize,
    /// The response's guarantees.
    pub receipt: Receipt,
}

/// The result of a [`LockRead`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockState {
    /// The lock is held.
    Held(LockView),
    /// The lock is not held, and has no waiters.
    Free(Receipt),
}
