//! Decides which records are written again when they are used, so that evicting the oldest segment evicts what is least recently used.

use std::sync::atomic::{AtomicU64, Ordering};

use super::index::RecordPlace;
use super::page_log::LogPosition;

/// A round ends when new content amounts to this fraction of the log. Renewals do not count, so a cache that is only read writes nothing.
const ROUNDS_PER_TURNOVER: u64 = 8;

/// A record is renewed at most once in each round. Its body is copied only when it is in the older half of the log.
#[derive(Debug, Default)]
pub(super) struct RenewalRounds {
    new_bytes: AtomicU64,
    /// Where the log ended when this round began: the segment in the upper half, and the offset in the lower.
    start: AtomicU64,
}

impl RenewalRounds {
    pub(super) fn count_new(&self, bytes: u64) {
        self.new_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Begins the next round if it is due.
    pub(super) fn advance(&self, log_bytes: u64, end: LogPosition) {
        if self.new_bytes.load(Ordering::Relaxed) > log_bytes / ROUNDS_PER_TURNOVER {
            self.new_bytes.store(0, Ordering::Relaxed);
            self.start.store(u64::from(end.segment) << 32 | end.offset, Ordering::Relaxed);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.start.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_due(&self, place: RecordPlace) -> bool {
        u64::from(place.segment) << 32 | u64::from(place.offset) < self.start.load(Ordering::Relaxed)
    }
}
