//! The cache's counters for the status page and the metrics, and the reasons why entries are missing.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use isochrone_freshness::ForwardReason;
use isochrone_ident::WallMicros;

use super::PackedEntry;
use super::key_table::KeyTable;

/// The upper bounds of the buckets of [`Evictions::ages`]. The last bucket has none.
pub const EVICTION_AGES: [Duration; 7] = [
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
    Duration::from_secs(6 * 3600),
    Duration::from_secs(24 * 3600),
    Duration::from_secs(7 * 24 * 3600),
];

/// How long a miss reason is remembered.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);
/// A miss reason shares its byte with the period of the last request, which wraps around.
const REASON_BITS: u8 = 3;
const PERIODS: u8 = 1 << (8 - REASON_BITS);
/// This many periods pass while as many bytes are offered to the cache as it holds.
pub(super) const PERIODS_PER_BUDGET: u8 = 4;

/// Counters of the responses that left the cache, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Evictions {
    /// Evicted to make room.
    pub for_room: u64,
    /// Expired beyond any use.
    pub expired: u64,
    /// Purged, or invalidated by an unsafe request.
    pub purged: u64,
    /// Their entry had too many variants.
    pub variants: u64,
    /// The evicted responses by the time since they were last stored or validated: see [`EVICTION_AGES`]. If that is short, more memory would help.
    pub ages: [u64; EVICTION_AGES.len() + 1],
}

/// Why an entry is not in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissReason {
    /// It was requested but not admitted, or it was invalidated by an unsafe request.
    Requested = 1,
    Purged = 2,
    Evicted = 3,
    /// It was on disk and could not be read back.
    Lost = 4,
}

/// The counters, and why entries left.
pub(super) struct CacheStats {
    /// The latest time that a caller passed in.
    now: AtomicU64,
    for_room: AtomicU64,
    expired: AtomicU64,
    purged: AtomicU64,
    variants: AtomicU64,
    ages: [AtomicU64; EVICTION_AGES.len() + 1],
    miss_reasons: KeyTable,
    period: AtomicU8,
}

impl CacheStats {
    /// `miss_reasons_bytes` is the size of the table of miss reasons.
    pub(super) fn new(miss_reasons_bytes: u64) -> Self {
        Self {
            now: AtomicU64::default(),
            for_room: AtomicU64::default(),
            expired: AtomicU64::default(),
            purged: AtomicU64::default(),
            variants: AtomicU64::default(),
            ages: Default::default(),
            miss_reasons: KeyTable::new(miss_reasons_bytes),
            period: AtomicU8::default(),
        }
    }

    /// Advances the time, which the eviction listener has no other way to learn.
    pub(super) fn observe_time(&self, now: WallMicros) {
        self.now.fetch_max(now.0, Ordering::Relaxed);
    }

    fn now(&self) -> WallMicros {
        WallMicros(self.now.load(Ordering::Relaxed))
    }

    /// Counts the eviction of an entry or a slice.
    pub(super) fn evict(&self, hash: u128, entry: Option<&PackedEntry>) {
        let now = self.now();
        let objects = entry.map_or(&[][..], PackedEntry::variants);
        for object in objects {
            let age = Duration::from_micros(now.0.saturating_sub(object.received().0));
            let class = EVICTION_AGES.iter().position(|bound| age < *bound).unwrap_or(EVICTION_AGES.len());
            self.ages[class].fetch_add(1, Ordering::Relaxed);
        }
        self.for_room.fetch_add(objects.len() as u64, Ordering::Relaxed);
        // It has not been requested for a whole turnover.
        self.remember_at(hash, MissReason::Evicted, self.period().wrapping_sub(PERIODS_PER_BUDGET + 1));
    }

    /// Counts responses that expired beyond any use.
    pub(super) fn expire(&self, count: usize) {
        self.expired.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Counts purged responses.
    pub(super) fn purge(&self, count: usize) {
        self.purged.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Counts variants beyond the limit.
    pub(super) fn drop_variants(&self, count: usize) {
        self.variants.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Records why an entry is not in memory.
    pub(super) fn remember(&self, hash: u128, reason: MissReason) {
        self.remember_at(hash, reason, self.period());
    }

    fn remember_at(&self, hash: u128, reason: MissReason, period: u8) {
        let until = WallMicros(self.now().0.saturating_add(REMEMBERED.as_micros() as u64));
        self.miss_reasons.set(hash, period << REASON_BITS | reason as u8, until);
    }

    fn period(&self) -> u8 {
        self.period.load(Ordering::Relaxed)
    }

    pub(super) fn advance_period(&self) {
        self.period.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether an entry was requested so recently that it would still be in memory, had it been admitted.
    pub(super) fn is_recent(&self, hash: u128) -> bool {
        let Some((value, _)) = self.miss_reasons.get(hash, self.now()) else { return false };
        self.period().wrapping_sub(value >> REASON_BITS) % PERIODS <= PERIODS_PER_BUDGET
    }

    /// Why an entry is missing.
    pub(super) fn miss_reason(&self, hash: u128) -> ForwardReason {
        match self.miss_reasons.get(hash, self.now()).map(|(value, _)| value % (1 << REASON_BITS)) {
            Some(reason) if reason == MissReason::Purged as u8 => ForwardReason::Purged,
            Some(reason) if reason == MissReason::Evicted as u8 => ForwardReason::Evicted,
            Some(reason) if reason == MissReason::Lost as u8 => ForwardReason::Restarted,
            _ => ForwardReason::UriMiss,
        }
    }

    pub(super) fn miss_reasons_bytes(&self) -> u64 {
        self.miss_reasons.bytes_max()
    }

    pub(super) fn evictions(&self) -> Evictions {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Evictions {
            for_room: read(&self.for_room),
            expired: read(&self.expired),
            purged: read(&self.purged),
            variants: read(&self.variants),
            ages: std::array::from_fn(|class| read(&self.ages[class])),
        }
    }
}
