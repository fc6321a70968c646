//! Locks that keep others from changing a slot's keys between a read and a write.

use std::sync::Arc;

use isochrone_command::Refusal;
use isochrone_ident::{SLOTS, Slot};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

pub(crate) type SlotGuard = OwnedMutexGuard<()>;

/// A lock for each slot. Take several only in ascending order, or without waiting. Clones share the locks.
#[derive(Clone)]
pub(crate) struct SlotLocks(Arc<[Arc<Mutex<()>>]>);

impl Default for SlotLocks {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Arc::default()).collect())
    }
}

impl SlotLocks {
    /// For a holder that does not wait. Its guard is cheaper than a [`SlotGuard`].
    pub(crate) fn of(&self, slot: Slot) -> &Arc<Mutex<()>> {
        &self.0[slot.index()]
    }

    pub(crate) fn try_lock(&self, slot: Slot) -> Option<SlotGuard> {
        Arc::clone(self.of(slot)).try_lock_owned().ok()
    }

    pub(crate) async fn lock(&self, slot: Slot, deadline: Instant) -> Result<SlotGuard, Refusal> {
        if let Some(guard) = self.try_lock(slot) {
            return Ok(guard);
        }
        tokio::time::timeout_at(deadline, Arc::clone(self.of(slot)).lock_owned()).await.map_err(|_| Refusal::DeadlineBefore)
    }
}
