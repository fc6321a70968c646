//! What the committer has not heard yet of values in memory.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, lock};
use tokio::sync::Notify;

use crate::eventual::job::CommitListener;
use crate::eventual::memory::BorrowedName;
use crate::eventual::words::FactKey;

/// A value was put into memory.
pub(crate) struct ValueNews {
    pub(crate) slot: Slot,
    pub(crate) ns: Namespace,
    pub(crate) key: Key,
    /// Who is told once a commit has taken note of it.
    pub(crate) ended: CommitListener,
}

impl ValueNews {
    pub(crate) fn name(&self) -> BorrowedName<'_> {
        BorrowedName::new(&self.ns, Kind::Value, self.key.as_bytes())
    }
}

/// News that a commit takes note of.
pub(crate) struct NotedNews {
    pub(crate) news: ValueNews,
    /// What was to be noted; `None`: an earlier commit has done it, or the value is not here any more.
    pub(crate) value: Option<NotedValue>,
}

/// What a commit is to do for a value that only memory has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NotedValue {
    pub(crate) version: Version,
    /// It gets a place in the operation log.
    pub(crate) is_unlogged: bool,
    /// The tables need not be looked at.
    pub(crate) is_alone: bool,
}

/// Facts that are set with a commit.
pub(crate) type PendingFacts = Vec<(FactKey, Option<Bytes>)>;

#[derive(Default)]
struct WaitingNews {
    news: VecDeque<ValueNews>,
    facts: PendingFacts,
}

/// News in the order in which they came.
#[derive(Default)]
pub(super) struct NewsQueue {
    waiting: Mutex<WaitingNews>,
    heard: Notify,
}

impl NewsQueue {
    fn lock(&self) -> MutexGuard<'_, WaitingNews> {
        lock(&self.waiting)
    }

    pub(super) fn len(&self) -> usize {
        self.lock().news.len()
    }

    /// Wakes whoever waits only for the first: the others are taken along.
    pub(super) fn push(&self, news: impl IntoIterator<Item = ValueNews>, facts: PendingFacts) {
        let mut waiting = self.lock();
        let is_first = waiting.news.is_empty();
        waiting.news.extend(news);
        waiting.facts.extend(facts);
        drop(waiting);
        if is_first {
            self.heard.notify_one();
        }
    }

    /// Puts back what no commit could take note of.
    pub(super) fn push_back(&self, news: impl DoubleEndedIterator<Item = ValueNews>, facts: PendingFacts) {
        let mut waiting = self.lock();
        news.rev().for_each(|news| waiting.news.push_front(news));
        waiting.facts.splice(..0, facts);
        drop(waiting);
        self.heard.notify_one();
    }

    /// The oldest news, at most so many, and all facts.
    pub(super) fn take(&self, count_max: usize) -> (Vec<ValueNews>, PendingFacts) {
        let mut waiting = self.lock();
        let count = waiting.news.len().min(count_max);
        let news = waiting.news.drain(..count).collect();
        if !waiting.news.is_empty() {
            self.heard.notify_one();
        }
        (news, std::mem::take(&mut waiting.facts))
    }

    /// Returns when there are news that nobody has taken.
    pub(super) async fn heard(&self) {
        self.heard.notified().await;
    }
}
