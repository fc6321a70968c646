//! A bounded index of the values that expire next.

use std::collections::BTreeMap;

use isochrone_ident::{Key, Version, WallMicros};

const KEY_OVERHEAD_BYTES: usize = 192;

/// The latest deadline of each key. When it is full, the most distant ones are dropped.
pub(super) struct PendingExpiries {
    due: BTreeMap<(WallMicros, Key), Version>,
    deadlines: BTreeMap<Key, WallMicros>,
    bytes: usize,
    pub(super) bytes_max: usize,
    /// The earliest deadline that was dropped.
    pub(super) dropped_from: Option<WallMicros>,
}

impl PendingExpiries {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { due: BTreeMap::new(), deadlines: BTreeMap::new(), bytes: 0, bytes_max, dropped_from: None }
    }

    /// Replaces what is known of a key.
    pub(super) fn set(&mut self, key: &Key, expiry: Option<(Version, WallMicros)>) {
        self.remove(key);
        let Some((version, at)) = expiry else { return };
        self.due.insert((at, key.clone()), version);
        self.deadlines.insert(key.clone(), at);
        self.bytes += KEY_OVERHEAD_BYTES + key.as_bytes().len();
        while self.bytes > self.bytes_max
            && let Some(((at, key), _)) = self.due.pop_last()
        {
            self.remove(&key);
            self.record_dropped(at);
        }
    }

    pub(super) fn record_dropped(&mut self, at: WallMicros) {
        self.dropped_from = Some(self.dropped_from.map_or(at, |earlier| earlier.min(at)));
    }

    fn remove(&mut self, key: &Key) {
        if let Some(at) = self.deadlines.remove(key) {
            self.due.remove(&(at, key.clone()));
            self.bytes -= KEY_OVERHEAD_BYTES + key.as_bytes().len();
        }
    }

    /// Takes a key whose deadline has passed on every clock.
    pub(super) fn next(&mut self, now: WallMicros, skew_ms: u64) -> Option<(Key, Version)> {
        let first = self.due.first_entry().filter(|first| now >= first.key().0.plus_millis(skew_ms).plus_millis(1))?;
        let ((_, key), version) = first.remove_entry();
        self.remove(&key);
        Some((key, version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_expiries_are_kept_and_come_in_order_after_the_clock_skew() {
        let key = |name: &str| Key::new(name.to_owned()).expect("a key");
        let mut expiries = PendingExpiries::new(2 * KEY_OVERHEAD_BYTES + 20);
        for (ms, name) in [(100, "late"), (300, "late"), (400, "too many"), (200, "early")] {
            expiries.set(&key(name), Some((Version::default(), WallMicros(ms * 1000))));
        }
        assert_eq!(expiries.dropped_from, Some(WallMicros(400_000)));
        let mut next = |ms: u64| expiries.next(WallMicros(ms * 1000), 50).map(|(key, _)| key);
        assert_eq!([next(250), next(251), next(251)], [None, Some(key("early")), None]);
        assert_eq!([next(9_000), next(9_000)], [Some(key("late")), None]);
    }
}
