//! Markers of uncacheable responses.

use std::time::Duration;

use isochrone_freshness::NotStored;
use isochrone_ident::WallMicros;

use super::key_table::KeyTable;

/// Records that a key is uncacheable, so that no request waits on its cache lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// Why the response was not stored.
    pub reason: NotStored,
    /// When the marker expires.
    pub until: WallMicros,
}

/// All markers. They have a table of their own, so that private responses evict nothing.
pub(super) struct MarkerTable(KeyTable);

/// Every reason. A marker stores its position in this list.
const REASONS: [NotStored; 15] = [
    NotStored::SetCookie,
    NotStored::Authorization,
    NotStored::Private,
    NotStored::NoStore,
    NotStored::VaryStar,
    NotStored::NoFreshness,
    NotStored::Status,
    NotStored::Method,
    NotStored::TooLarge,
    NotStored::Truncated,
    NotStored::Aborted,
    NotStored::Rule,
    NotStored::MinUses,
    NotStored::Purged,
    NotStored::Memory,
];

impl MarkerTable {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self(KeyTable::new(bytes_max))
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.0.bytes_max()
    }

    pub(super) fn set(&self, hash: u128, reason: NotStored, now: WallMicros, ttl: Duration) {
        let until = WallMicros(now.0.saturating_add(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX)));
        let index = REASONS.iter().position(|other| *other == reason).expect("every reason is in the list");
        self.0.set(hash, index as u8, until);
    }

    pub(super) fn get(&self, hash: u128, now: WallMicros) -> Option<Marker> {
        let (index, until) = self.0.get(hash, now)?;
        Some(Marker { reason: *REASONS.get(usize::from(index))?, until })
    }

    pub(super) fn clear(&self, hash: u128) {
        self.0.clear(hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_returns_its_reason_until_it_expires() {
        let (markers, now) = (MarkerTable::new(1 << 12), WallMicros(5_000_000));
        for (hash, reason) in (1_u128 << 100..).zip(REASONS) {
            markers.set(hash, reason, now, Duration::from_secs(2));
            assert_eq!(markers.get(hash, now), Some(Marker { reason, until: WallMicros(7_000_000) }));
            assert_eq!(markers.get(hash, WallMicros(7_000_000)), None);
        }
    }
}
