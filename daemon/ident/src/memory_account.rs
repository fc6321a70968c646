//! The process's one account for memory (H5).
//!
//! ```text
//!   limit:  | the process | keys | buffers, queues, loaded collections → ← cached values | headroom |
//! ```
//!
//! Buffers borrow from the account, up to an eighth of the limit. Keys have a budget of their own, so a burst never evicts them. The
//! server measures what the process really uses, and gives cached values what is left. Without a limit, as in a simulation, every
//! request is granted.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Buffers may take the limit divided by this. Their contents are copied two or three times on their way to the disk.
const BUFFER_SHARE: u64 = 8;
/// The largest value must always fit.
const BUFFER_BYTES_MIN: u64 = 24 << 20;

static OF_PROCESS: MemoryAccount = MemoryAccount::new();

/// What buffers have borrowed, and whether there is more.
#[derive(Debug)]
pub struct MemoryAccount {
    limit_bytes: AtomicU64,
    borrowed_bytes: AtomicU64,
    is_exhausted: AtomicBool,
    is_critical: AtomicBool,
}

impl MemoryAccount {
    const fn new() -> Self {
        Self {
            limit_bytes: AtomicU64::new(u64::MAX),
            borrowed_bytes: AtomicU64::new(0),
            is_exhausted: AtomicBool::new(false),
            is_critical: AtomicBool::new(false),
        }
    }

    /// There is one, because all daemons of a process share its memory.
    #[must_use]
    pub fn of_process() -> &'static Self {
        &OF_PROCESS
    }

    /// Sets the memory that the process may use.
    pub fn set_limit(&self, bytes: u64) {
        self.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The memory that the process may use.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    /// The most that buffers may borrow under this limit.
    #[must_use]
    pub fn buffer_bytes_for(limit_bytes: u64) -> u64 {
        (limit_bytes / BUFFER_SHARE).max(BUFFER_BYTES_MIN)
    }

    /// The most that buffers may borrow.
    pub fn buffer_bytes_max(&self) -> u64 {
        Self::buffer_bytes_for(self.limit_bytes())
    }

    /// What buffers have borrowed.
    pub fn borrowed_bytes(&self) -> u64 {
        self.borrowed_bytes.load(Ordering::Relaxed)
    }

    /// Sets whether the process is about to reach its limit.
    pub fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Ordering::Relaxed);
    }

    /// Whether the process is about to reach its limit.
    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    /// Sets whether the process has kept growing although it is exhausted.
    pub fn set_critical(&self, is_critical: bool) {
        self.is_critical.store(is_critical, Ordering::Relaxed);
    }

    /// Whether no new work that takes memory may begin.
    pub fn is_critical(&self) -> bool {
        self.is_critical.load(Ordering::Relaxed)
    }

    /// Whether a large buffer may grow by `bytes`, for a protocol whose clients hold `held_bytes`. Each protocol can always have a quarter,
    /// so that the other cannot starve it. Near the limit only a quarter is lent at all, so that requests still make progress.
    pub fn can_lend(&self, bytes: u64, held_bytes: u64) -> bool {
        if self.is_critical() {
            return false;
        }
        let bytes_max = if self.is_exhausted() { self.buffer_bytes_max() / 4 } else { self.buffer_bytes_max() };
        self.borrowed_bytes().saturating_add(bytes) <= bytes_max || held_bytes.saturating_add(bytes) <= bytes_max / 4
    }

    /// The same for a small one, which large ones must not block.
    pub fn can_lend_small(&self, bytes: u64) -> bool {
        self.borrowed_bytes().saturating_add(bytes) <= self.buffer_bytes_max().saturating_mul(2)
    }

    /// Records that a buffer has changed its size, whether or not that was granted.
    pub fn record(&self, old_bytes: u64, new_bytes: u64) {
        self.borrowed_bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_share_an_eighth_and_leave_space_for_small_ones() {
        let account = MemoryAccount::new();
        account.set_limit(512 << 20);
        account.record(0, 60 << 20);
        assert!(account.can_lend(4 << 20, 60 << 20) && !account.can_lend(5 << 20, 60 << 20) && account.can_lend_small(5 << 20));
        assert!(account.can_lend(16 << 20, 0) && !account.can_lend(17 << 20, 0));
        account.record(60 << 20, 10 << 20);
        account.set_exhausted(true);
        assert!(account.can_lend(6 << 20, 10 << 20) && !account.can_lend(7 << 20, 10 << 20));
        account.set_critical(true);
        assert!(!account.can_lend(1 << 20, 0) && account.can_lend_small(1 << 10));
    }
}
