//! Merges the two sources of keyspace events (R14).
//!
//! Commands name their events exactly, but those travel as messages, which a partition or a crash can lose. The store shows every
//! change, including expiries and HTTP writes, but not its command. So a stored write waits briefly, and is reported unless an event covers it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use isochrone_command::internal::StoredChange;
use isochrone_ident::Key;
use isochrone_redis::internal::is_removal_event;
use tokio::time::Instant;

use crate::key_feed::hash_of;

/// How long a stored write waits for its command's event.
const EVENT_WAIT: Duration = Duration::from_secs(2);
/// Beyond this, the oldest stop waiting.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// At least this many recent keys are remembered, and at most twice as many.
const REMEMBERED_KEYS: usize = 1 << 16;

#[derive(Clone, Copy, Default)]
struct KeyHistory {
    covered_through: u64,
    /// Whether the last event said that the key is gone.
    is_removed: bool,
    waiting: u32,
}

struct WaitingChange {
    until: Instant,
    key: Key,
    time: u64,
    change: StoredChange,
}

/// Decides which events of one namespace are sent.
#[derive(Default)]
pub(crate) struct EventMerger {
    /// By the hash of the key.
    newer: BTreeMap<u64, KeyHistory>,
    older: BTreeMap<u64, KeyHistory>,
    waiting: VecDeque<WaitingChange>,
    waiting_bytes: usize,
}

impl EventMerger {
    fn history(&mut self, key: &Key) -> &mut KeyHistory {
        if self.newer.len() >= REMEMBERED_KEYS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.entry(hash_of(key)).or_insert_with_key(|hash| self.older.remove(hash).unwrap_or_default())
    }

    pub(crate) fn cover(&mut self, key: &Key, through: u64) {
        let history = self.history(key);
        history.covered_through = history.covered_through.max(through);
    }

    /// Whether a command's event is sent. The store may have reported an expiry first.
    pub(crate) fn admit(&mut self, key: &Key, name: &[u8]) -> bool {
        let was_removed = std::mem::replace(&mut self.history(key).is_removed, is_removal_event(name));
        !(was_removed && name == b"expired")
    }

    /// Returns the event for a change of the store, if it need not wait. The changes of one key keep their order.
    pub(crate) fn store(&mut self, key: &Key, time: u64, change: StoredChange, now: Instant) -> Option<&'static str> {
        let history = self.history(key);
        let must_wait = match change {
            StoredChange::Written | StoredChange::Deleted => time > history.covered_through,
            StoredChange::Expired | StoredChange::Evicted => history.waiting > 0,
        };
        if !must_wait {
            return history.event_for(time, change);
        }
        history.waiting += 1;
        self.waiting_bytes += size_of::<WaitingChange>() + key.as_bytes().len();
        self.waiting.push_back(WaitingChange { until: now + EVENT_WAIT, key: key.clone(), time, change });
        None
    }

    /// Takes the event of the next change that has waited in vain.
    pub(crate) fn next_due(&mut self, now: Instant) -> Option<(Key, &'static str)> {
        loop {
            let is_full = self.waiting_bytes > WAITING_BYTES_MAX;
            let follows_write = |first: &WaitingChange| matches!(first.change, StoredChange::Expired | StoredChange::Evicted);
            let WaitingChange { key, time, change, .. } =
                self.waiting.pop_front_if(|first| is_full || first.until <= now || follows_write(first))?;
            self.waiting_bytes -= size_of::<WaitingChange>() + key.as_bytes().len();
            let history = self.history(&key);
            history.waiting = history.waiting.saturating_sub(1);
            if let Some(name) = history.event_for(time, change) {
                return Some((key, name));
            }
        }
    }
}

impl KeyHistory {
    fn event_for(&mut self, time: u64, change: StoredChange) -> Option<&'static str> {
        let name = match change {
            StoredChange::Written | StoredChange::Deleted if time <= self.covered_through => return None,
            StoredChange::Written => "set",
            _ if self.is_removed => return None,
            StoredChange::Deleted => "del",
            StoredChange::Expired => "expired",
            StoredChange::Evicted => "evicted",
        };
        self.is_removed = change != StoredChange::Written;
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r14_a_stored_write_is_reported_only_if_no_event_covers_it_in_time() {
        let [early, late, lost] = ["early", "late", "lost"].map(|name| Key::new(name.to_owned()).expect("a key"));
        let mut merger = EventMerger::default();
        let now = Instant::now();
        merger.cover(&early, 5);
        merger.cover(&lost, 4);
        for key in [&early, &late, &lost] {
            assert_eq!(merger.store(key, 5, StoredChange::Written, now), None);
        }
        merger.cover(&late, 5);
        assert_eq!(merger.store(&early, 5, StoredChange::Expired, now), Some("expired"));
        assert!(!merger.admit(&early, b"expired"));
        assert_eq!(merger.store(&lost, 5, StoredChange::Evicted, now), None);
        assert_eq!(merger.next_due(now), None);
        let due = Vec::from_iter(std::iter::from_fn(|| merger.next_due(now + EVENT_WAIT)));
        assert_eq!(due, [(lost.clone(), "set"), (lost, "evicted")]);
    }
}
