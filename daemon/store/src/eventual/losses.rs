//! Whether the cache has lost entries that it has not evicted, as in a crash or with a damaged file (C10).

use std::sync::atomic::{AtomicU64, Ordering};

use crate::FactKey;

/// Present only between a shutdown that has lost nothing and the next start. Release 0.5.0 reads its value as a list of times.
pub(crate) const CLEAN_SHUTDOWN: FactKey = FactKey::fixed("losses");
pub(crate) const CLEAN_SHUTDOWN_VALUE: &[u8] = &[1, 0];

/// The losses are numbered from 1.
#[derive(Default)]
pub(crate) struct CacheLosses {
    latest: AtomicU64,
    recovered: AtomicU64,
}

impl CacheLosses {
    /// Call this before the loss is visible.
    pub(crate) fn record(&self) {
        self.latest.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn unrecovered(&self) -> Option<u64> {
        Some(self.latest.load(Ordering::Acquire)).filter(|latest| *latest > self.recovered.load(Ordering::Acquire))
    }

    pub(crate) fn mark_recovered(&self, loss: u64) {
        self.recovered.fetch_max(loss, Ordering::AcqRel);
    }
}
