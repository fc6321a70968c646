//! Per-key FIFO queues for the transactions that this daemon coordinates (T6). Waiting here costs no messages, while a conflict on the key
//! costs many round trips.
//!
//! The queues are only an optimisation. A transaction that runs out of order is still correct.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use isochrone_quorum::KeyName;
use tokio::sync::watch;

/// A transaction's entry in a key's queue. Its channel reports whether the transaction is decided, and closes when it releases its keys.
#[derive(Debug, Clone)]
pub(super) struct QueueEntry {
    writes: bool,
    /// All keys of the transaction.
    keys: Arc<[KeyName]>,
    is_decided: watch::Receiver<bool>,
}

impl QueueEntry {
    /// Whether the transaction has a key that is not among `keys`, which are sorted.
    pub(super) fn has_other_keys(&self, keys: &[KeyName]) -> bool {
        self.keys.iter().any(|key| keys.binary_search(key).is_err())
    }

    /// Waits until the transaction is decided, or with `until_released` until it has released its keys.
    pub(super) async fn passed(mut self, until_released: bool) {
        // An error means that it has released them.
        let _ = self.is_decided.wait_for(|is_decided| *is_decided && !until_released).await;
    }
}

/// The queues of all keys.
#[derive(Debug, Default)]
pub(super) struct TransactionQueues(Mutex<BTreeMap<KeyName, VecDeque<QueueEntry>>>);

/// Holds a transaction's place in the queues of all its keys until it is dropped.
#[derive(Debug)]
pub(super) struct QueueGuard {
    turns: Arc<TransactionQueues>,
    keys: Arc<[KeyName]>,
    is_decided: watch::Sender<bool>,
}

impl TransactionQueues {
    /// Joins the queues of all keys atomically, which prevents deadlock, and returns the entries to wait for. Returns `None` if a queue
    /// already has `line_max` entries.
    pub(super) fn join(self: &Arc<Self>, keys: Vec<KeyName>, writes: bool, line_max: usize) -> Option<(QueueGuard, Vec<QueueEntry>)> {
        let mut lines = lock(&self.0);
        if keys.iter().any(|key| lines.get(key).is_some_and(|line| line.len() >= line_max)) {
            return None;
        }
        let (is_decided, ahead) = (watch::Sender::new(false), conflicts(&lines, &keys, writes));
        let keys = Arc::<[KeyName]>::from(keys);
        for key in keys.iter() {
            lines.entry(key.clone()).or_default().push_back(QueueEntry {
                writes,
                keys: Arc::clone(&keys),
                is_decided: is_decided.subscribe(),
            });
        }
        Some((QueueGuard { turns: Arc::clone(self), keys, is_decided }, ahead))
    }

    /// The entries that a transaction would wait for if it joined now.
    pub(super) fn ahead(&self, keys: &[KeyName], writes: bool) -> Vec<QueueEntry> {
        conflicts(&lock(&self.0), keys, writes)
    }

    /// Whether a transaction in the key's queue is decided, and so is about to resolve its intents.
    pub(super) fn is_decided(&self, key: &KeyName) -> bool {
        lock(&self.0).get(key).is_some_and(|line| line.iter().any(|entry| entry.writes && *entry.is_decided.borrow()))
    }
}

fn conflicts(lines: &BTreeMap<KeyName, VecDeque<QueueEntry>>, keys: &[KeyName], writes: bool) -> Vec<QueueEntry> {
    keys.iter().filter_map(|key| lines.get(key)).flatten().filter(|other| writes || other.writes).cloned().collect()
}

impl QueueGuard {
    /// Marks the transaction as decided. Readers may proceed, but writers wait until the guard is dropped.
    pub(super) fn decide(&self) {
        self.is_decided.send_replace(true);
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        let (mut lines, own) = (lock(&self.turns.0), self.is_decided.subscribe());
        for key in self.keys.iter() {
            let Some(line) = lines.get_mut(key) else { continue };
            line.retain(|ticket| !ticket.is_decided.same_channel(&own));
            if line.is_empty() {
                lines.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Key, Namespace};

    use super::*;

    #[test]
    fn t6_readers_wait_for_writers_and_writers_for_all_and_queues_are_bounded() {
        let turns = Arc::new(TransactionQueues::default());
        let key = |name: char| KeyName { namespace: Namespace::new("n").expect("a name"), key: Key::new(name.to_string()).expect("a key") };
        let join = |names: &str, writes| turns.join(names.chars().map(key).collect(), writes, 4);
        let joined =
            [("ab", true), ("b", false), ("b", false), ("bc", true), ("d", true)].map(|(names, writes)| join(names, writes).expect("room"));
        assert_eq!(joined.each_ref().map(|(_, ahead)| ahead.len()), [0, 1, 1, 3, 0]);
        assert!(join("be", false).is_none());
        drop(joined);
        assert!(lock(&turns.0).is_empty());
    }
}
