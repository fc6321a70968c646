//! Tracks the last delivered version of each key, so that a write is not delivered twice.

use std::collections::BTreeMap;

use isochrone_command::ChangeKind;
use isochrone_ident::{Key, Version};

use super::key_state::ObservedState;

/// The last event delivered for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastDelivered {
    version: Version,
    is_expired: bool,
}

/// Remembers at least the last `keys_max / 2` keys, and at most twice as many. An evicted key's event may be delivered again, which is
/// allowed.
pub(super) struct DeliveredVersions {
    newer: BTreeMap<Key, LastDelivered>,
    older: BTreeMap<Key, LastDelivered>,
    half: usize,
}

impl DeliveredVersions {
    pub(super) fn new(keys_max: usize) -> Self {
        Self { newer: BTreeMap::new(), older: BTreeMap::new(), half: (keys_max / 2).max(1) }
    }

    fn last(&self, key: &Key) -> Option<LastDelivered> {
        self.newer.get(key).or_else(|| self.older.get(key)).copied()
    }

    /// Whether `version` or a later one was delivered.
    pub(super) fn has(&self, key: &Key, version: Version) -> bool {
        self.last(key).is_some_and(|last| last.version >= version)
    }

    /// The last delivered version of the key, if it is later than `version`.
    pub(super) fn later(&self, key: &Key, version: Version) -> Option<Version> {
        self.last(key).map(|last| last.version).filter(|&last| last > version)
    }

    /// The last delivered version of the key.
    pub(super) fn version(&self, key: &Key) -> Option<Version> {
        self.last(key).map(|last| last.version)
    }

    /// Whether the state should be delivered. It should not if it or a later one was delivered, or if it repeats a delivered expiry.
    pub(super) fn is_new(&self, key: &Key, shown: &ObservedState) -> bool {
        let is_expired = shown.happened == ChangeKind::Expire;
        self.last(key).is_none_or(|last| match shown.version.cmp(&last.version) {
            std::cmp::Ordering::Less => false,
            std::cmp::Ordering::Equal => is_expired && !last.is_expired,
            std::cmp::Ordering::Greater => !(is_expired && last.is_expired),
        })
    }

    /// Records a state as delivered, and returns whether it was new.
    pub(super) fn record(&mut self, key: &Key, shown: &ObservedState) -> bool {
        let (is_new, is_expired) = (self.is_new(key, shown), shown.happened == ChangeKind::Expire);
        if self.last(key).is_none_or(|last| last.version <= shown.version) {
            self.newer.insert(key.clone(), LastDelivered { version: shown.version, is_expired });
        }
        if self.newer.len() >= self.half {
            self.older = std::mem::take(&mut self.newer);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_command::revision_version;

    use super::*;

    fn key(name: &str) -> Key {
        Key::new(name.to_owned()).expect("a key")
    }

    fn shown(revision: u64, happened: ChangeKind) -> ObservedState {
        ObservedState {
            version: revision_version(revision),
            happened,
            logged: revision_version(revision),
            expires: None,
            is_doubtful: false,
            is_eviction: false,
            is_announced: false,
            earlier: Vec::new(),
        }
    }

    #[test]
    fn each_write_and_each_expiry_is_delivered_once() {
        let mut delivered = DeliveredVersions::new(100);
        let put = || ChangeKind::Put(Bytes::from_static(b"v"));
        let steps = [
            (shown(1, put()), true),
            (shown(1, put()), false),
            (shown(1, ChangeKind::Expire), true),
            (shown(1, ChangeKind::Expire), false),
            (shown(2, ChangeKind::Expire), false),
            (shown(3, put()), true),
            (shown(2, ChangeKind::Delete), false),
            (shown(4, ChangeKind::Delete), true),
        ];
        for (n, (shown, is_new)) in steps.into_iter().enumerate() {
            assert_eq!(delivered.record(&key("a"), &shown), is_new, "step {n}");
        }
        assert!(
            delivered.has(&key("a"), revision_version(4))
                && !delivered.has(&key("a"), revision_version(5))
                && !delivered.has(&key("b"), revision_version(0))
        );
    }

    #[test]
    fn the_map_is_bounded_and_keeps_the_latest_key() {
        let mut delivered = DeliveredVersions::new(10);
        for n in 0..1_000 {
            delivered.record(&key(&n.to_string()), &shown(1, ChangeKind::Delete));
            assert!(delivered.newer.len() + delivered.older.len() <= 10);
            assert!(delivered.has(&key(&n.to_string()), revision_version(1)));
        }
    }
}
