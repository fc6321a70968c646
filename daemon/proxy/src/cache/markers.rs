//! Markers of uncacheable responses.

use std::time::Duration;

use isochrone_freshness::NotStored;
use isochrone_ident::WallMicros;

use super::page_notes::PageNotes;

/// Records that a key is uncacheable, so that no request waits on its cache lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// Why.
    pub reason: NotStored,
    /// Until when.
    pub until: WallMicros,
}

/// All markers. They have a table of their own, so that private responses evict nothing.
pub(super) struct MarkerTable(PageNotes);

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
        Self(PageNotes::new(bytes_max))
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.0.bytes_max()
    }

    pub(super) fn set(&self, page: u128, reason: NotStored, now: WallMicros, ttl: Duration) {
        let until = WallMicros(now.0.saturating_add(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX)));
        let place = REASONS.iter().position(|other| *other == reason).expect("every reason is in the list");
        self.0.set(page, place as u8, until);
    }

    pub(super) fn get(&self, page: u128, now: WallMicros) -> Option<Marker> {
        let (place, until) = self.0.get(page, now)?;
        Some(Marker { reason: *REASONS.get(usize::from(place))?, until })
    }

    pub(super) fn clear(&self, page: u128) {
        self.0.clear(page);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_tells_its_reason_until_it_ends() {
        let (markers, now) = (MarkerTable::new(1 << 12), WallMicros(5_000_000));
        for (page, reason) in (1_u128 << 100..).zip(REASONS) {
            markers.set(page, reason, now, Duration::from_secs(2));
            assert_eq!(markers.get(page, now), Some(Marker { reason, until: WallMicros(7_000_000) }));
            assert_eq!(markers.get(page, WallMicros(7_000_000)), None);
        }
    }
}
