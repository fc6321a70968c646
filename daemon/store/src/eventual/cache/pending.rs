//! The queue of direct writes that no commit has registered yet.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version, lock};
use tokio::sync::Notify;

use crate::eventual::job::CommitListener;
use crate::eventual::memory::BorrowedName;
use crate::eventual::write_set::FactKey;

/// A direct write or an eviction that awaits registration.
pub(crate) struct PendingWrite {
    pub(crate) slot: Slot,
    pub(crate) ns: Namespace,
    pub(crate) kind: Kind,
    pub(crate) key: Key,
    /// Notified once a commit has registered the write.
    pub(crate) ended: CommitListener,
    /// Reported to the [`Registrar`](crate::Registrar) at the same time.
    pub(crate) issued: Option<Hlc>,
}

impl PendingWrite {
    pub(crate) fn name(&self) -> BorrowedName<'_> {
        BorrowedName::new(&self.ns, self.kind, self.key.as_bytes())
    }
}

/// A pending write that a commit has taken from the queue.
pub(crate) struct ClaimedWrite {
    pub(crate) pending: PendingWrite,
    /// The value to register. `None` if an earlier commit registered it, or it has left the cache.
    pub(crate) value: Option<ClaimedValue>,
}

/// The state of a dirty value when a commit claimed it.
#[derive(Debug)]
pub(crate) struct ClaimedValue {
    pub(crate) version: Version,
    /// Whether it must be appended to the operation log.
    pub(crate) is_unlogged: bool,
    /// The encoded edits that its log entry keeps (C10).
    pub(crate) edits: Option<Vec<u8>>,
}

/// Facts that are set with a commit.
pub(crate) type PendingFacts = Vec<(FactKey, Option<Bytes>)>;

#[derive(Default)]
struct PendingItems {
    pending: VecDeque<PendingWrite>,
    facts: PendingFacts,
}

/// Pending writes in arrival order.
#[derive(Default)]
pub(crate) struct PendingQueue {
    waiting: Mutex<PendingItems>,
    wakeup: Notify,
}

impl PendingQueue {
    fn lock(&self) -> MutexGuard<'_, PendingItems> {
        lock(&self.waiting)
    }

    pub(super) fn len(&self) -> usize {
        self.lock().pending.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Queues writes. Only the first wakes the committer, which then takes the others too.
    pub(crate) fn push(&self, pending: impl IntoIterator<Item = PendingWrite>, facts: PendingFacts) {
        let mut waiting = self.lock();
        let is_first = waiting.pending.is_empty();
        waiting.pending.extend(pending);
        waiting.facts.extend(facts);
        drop(waiting);
        if is_first {
            self.wakeup.notify_one();
        }
    }

    /// Returns the writes of a failed commit to the front of the queue.
    pub(super) fn push_back(&self, pending: impl DoubleEndedIterator<Item = PendingWrite>, facts: PendingFacts) {
        let mut waiting = self.lock();
        pending.rev().for_each(|pending| waiting.pending.push_front(pending));
        waiting.facts.splice(..0, facts);
        drop(waiting);
        self.wakeup.notify_one();
    }

    /// Takes the oldest `count_max` writes, and all facts.
    pub(super) fn take(&self, count_max: usize) -> (Vec<PendingWrite>, PendingFacts) {
        let mut waiting = self.lock();
        let count = waiting.pending.len();
        let pending = if count > count_max {
            self.wakeup.notify_one();
            waiting.pending.drain(..count_max).collect()
        } else {
            // Writers do not wait for a copy, and the memory of a burst is released.
            std::mem::replace(&mut waiting.pending, VecDeque::with_capacity(count + count / 2)).into()
        };
        (pending, std::mem::take(&mut waiting.facts))
    }

    /// Waits until there are pending writes.
    pub(crate) async fn wait_for_pending(&self) {
        self.wakeup.notified().await;
    }
}
