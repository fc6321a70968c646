//! The time of the latest evictable write that each slot has lost (C1).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use isochrone_ident::{Hlc, SLOTS, Slot};

use crate::FactKey;

/// Present only between a clean shutdown and the next start.
pub(crate) const LOSSES: FactKey = FactKey::fixed("losses");

pub(crate) struct SlotLosses {
    through: Box<[AtomicU64]>,
    /// Whether they include those of earlier runs.
    is_restored: AtomicBool,
    /// Whether writes were lost whose slots and times are unknown.
    has_unknown: AtomicBool,
}

impl SlotLosses {
    pub(crate) fn new() -> Self {
        Self {
            through: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            is_restored: AtomicBool::new(false),
            has_unknown: AtomicBool::new(false),
        }
    }

    pub(crate) fn of(&self, slot: Slot) -> Hlc {
        Hlc(self.through[slot.index()].load(Ordering::Acquire))
    }

    /// Call this before the loss is visible.
    pub(crate) fn record(&self, slot: Slot, at: Hlc) {
        self.through[slot.index()].fetch_max(at.0, Ordering::AcqRel);
    }

    /// Makes the next [`Self::restore`] assume a crash, whether it is in this run or in the next.
    pub(crate) fn record_unknown(&self) {
        self.has_unknown.store(true, Ordering::Release);
    }

    /// Loads what [`Self::saved`] returned, or else assumes losses up to `fallback`. Returns whether it was valid.
    pub(crate) fn restore(&self, saved: Option<&[u8]>, fallback: Hlc) -> bool {
        let had_unknown = self.has_unknown.swap(false, Ordering::AcqRel);
        let saved = if had_unknown { None } else { saved };
        let times: Vec<Hlc> = saved.and_then(|bytes| postcard::from_bytes(bytes).ok()).unwrap_or_default();
        for slot in Slot::all() {
            self.record(slot, times.get(slot.index()).copied().unwrap_or(fallback));
        }
        self.is_restored.store(true, Ordering::Release);
        !times.is_empty()
    }

    /// The value of [`LOSSES`].
    pub(crate) fn saved(&self) -> Option<Bytes> {
        let times: Vec<Hlc> = Slot::all().map(|slot| self.of(slot)).collect();
        let is_complete = self.is_restored.load(Ordering::Acquire) && !self.has_unknown.load(Ordering::Acquire);
        is_complete.then(|| crate::codec::encode(&times).into())
    }
}
