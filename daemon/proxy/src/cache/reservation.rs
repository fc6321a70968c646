//! Memory for bodies that are not stored yet.

use std::sync::Arc;

use super::memory::CacheMemory;

/// Memory for a body that is still coming, or waits for its readers. It counts against the budget, and what is stored makes room. Dropping it gives it back: do so before the body is stored.
pub struct Reservation {
    memory: Arc<CacheMemory>,
    bytes: u64,
}

impl Reservation {
    pub(super) fn new(memory: Arc<CacheMemory>, bytes: u64) -> Option<Self> {
        // Not made where there is none: dropping it would give back what it never had.
        if memory.reserve(0, bytes) { Some(Self { memory, bytes }) } else { None }
    }

    /// Holds so many bytes from now on, more or fewer than before. `false` where more cannot be had: then it holds what it held. Room is made bit by bit, so let it grow with the body.
    #[must_use]
    pub fn resize(&mut self, bytes: u64) -> bool {
        let has_it = self.memory.reserve(self.bytes, bytes);
        if has_it {
            self.bytes = bytes;
        }
        has_it
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reservation").field(&self.bytes).finish()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.reserve(self.bytes, 0);
    }
}
