//! The memory budget that all Redis clients of a daemon share (R8). It borrows from the process's account.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::MemoryAccount;

use crate::Refusal;

/// What a batch or a reply may use without a charge, so that small commands run even when the budget is used up.
pub const UNCHARGED_BYTES: usize = 64 << 10;
/// How often a task that waits for memory tries again.
pub const MEMORY_POLL: Duration = Duration::from_millis(10);

/// The sum of all [charges](MemoryCharge), and its limit.
#[derive(Debug)]
pub struct MemoryBudget {
    used_bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    shortages: AtomicU64,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self { used_bytes: AtomicUsize::new(0), bytes_max: AtomicUsize::new(Self::DEFAULT_BYTES), shortages: AtomicU64::new(0) }
    }
}

impl MemoryBudget {
    /// The default of `redis.memory_bytes`.
    pub const DEFAULT_BYTES: usize = 256 << 20;

    /// Changes the limit.
    pub fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// The limit.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// The longest request, given that of the protocol. One request may exceed the limit, but not what the process can lend.
    #[must_use]
    pub fn request_bytes_max(of_protocol: usize) -> usize {
        of_protocol.min(usize::try_from(MemoryAccount::of_process().buffer_bytes_max()).unwrap_or(usize::MAX))
    }

    /// It can exceed the limit by what had to be accepted.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether a charge of this size would succeed now.
    pub fn has_room(&self, bytes: usize) -> bool {
        let used_bytes = self.used_bytes();
        let fits =
            used_bytes.saturating_add(bytes) <= self.bytes_max() && MemoryAccount::of_process().can_lend(bytes as u64, used_bytes as u64);
        if !fits {
            self.shortages.fetch_add(1, Ordering::Relaxed);
        }
        fits
    }

    /// How often memory was denied.
    pub fn shortages(&self) -> u64 {
        self.shortages.load(Ordering::Relaxed)
    }

    /// The error for a command that has waited for memory until its deadline.
    #[must_use]
    pub fn exhausted() -> Refusal {
        Refusal::Overloaded {
            queue: "clients use all of `redis.memory_bytes`, or of the daemon's memory".into(),
            retry_after: Duration::from_secs(1),
        }
    }
}

/// A share of the budget. Dropping it returns the share.
#[derive(Debug)]
pub struct MemoryCharge {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryCharge {
    /// A charge of nothing.
    #[must_use]
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self { budget: Arc::clone(budget), bytes: 0 }
    }

    /// Charges `bytes`, even beyond the limit, until the last clone of the returned payload is dropped.
    #[must_use]
    pub fn attach(budget: &Arc<MemoryBudget>, bytes: usize, payload: Bytes) -> Bytes {
        let mut charge = Self::new(budget);
        charge.set(bytes);
        Bytes::from_owner(ChargedPayload { payload, _charge: charge })
    }

    /// Its size.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes it even beyond the limit, for memory that is already in use.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.budget.used_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
            MemoryAccount::of_process().record(self.bytes as u64, bytes as u64);
            self.bytes = bytes;
        }
    }

    /// Grows it to at least `bytes`, if the budget allows.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        } else if !self.budget.has_room(bytes - self.bytes) {
            return false;
        }
        self.set(bytes);
        true
    }
}

struct ChargedPayload {
    payload: Bytes,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for ChargedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
