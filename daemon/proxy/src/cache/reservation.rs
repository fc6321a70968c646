//! Memory that is set aside outside the index.

use std::sync::Arc;

use super::memory::CacheMemory;

/// Memory for something that is not stored. It counts against the budget until it is dropped, and stored responses are evicted for it.
pub struct Reservation {
    memory: Arc<CacheMemory>,
    bytes: u64,
}

impl Reservation {
    pub(super) fn new(memory: Arc<CacheMemory>, bytes: u64) -> Option<Self> {
        // Built only on success: dropping a refused one would release bytes that it never had.
        if memory.reserve(0, bytes) { Some(Self { memory, bytes }) } else { None }
    }

    /// Grows or shrinks it to `bytes`. Returns `false` and keeps its size if that much is not available. Eviction is gradual, so grow it in steps.
    #[must_use]
    pub fn resize(&mut self, bytes: u64) -> bool {
        let is_granted = self.memory.reserve(self.bytes, bytes);
        if is_granted {
            self.bytes = bytes;
        }
        is_granted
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
