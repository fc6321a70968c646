//! What the committer has not heard yet of values in memory.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, lock};
use tokio::sync::Notify;

use crate::eventual::committer::Told;
use crate::eventual::memory::Name;
use crate::eventual::words::FactKey;

/// A value was put into memory.
pub(crate) struct News {
    pub(crate) slot: Slot,
    pub(crate) ns: Namespace,
    pub(crate) key: Key,
    /// Who is told once a commit has taken note of it.
    pub(crate) ended: Told,
}

impl News {
    pub(crate) fn name(&self) -> Name<'_> {
        Name::new(&self.ns, Kind::Value, self.key.as_bytes())
    }
}

/// News that a commit takes note of.
pub(crate) struct Noted {
    pub(crate) news: News,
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
pub(crate) type Facts = Vec<(FactKey, Option<Bytes>)>;

#[derive(Default)]
struct Waiting {
    news: VecDeque<News>,
    facts: Facts,
}

/// News in the order in which they came.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    heard: Notify,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        lock(&self.waiting)
    }

    pub(super) fn len(&self) -> usize {
        self.lock().news.len()
    }

    /// Wakes whoever waits only for the first: the others are taken along.
    pub(super) fn push(&self, news: impl IntoIterator<Item = News>, facts: Facts) {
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
    pub(super) fn push_back(&self, news: impl DoubleEndedIterator<Item = News>, facts: Facts) {
        let mut waiting = self.lock();
        news.rev().for_each(|news| waiting.news.push_front(news));
        waiting.facts.splice(..0, facts);
        drop(waiting);
        self.heard.notify_one();
    }

    /// The oldest news, at most so many, and all facts.
    pub(super) fn take(&self, count_max: usize) -> (Vec<News>, Facts) {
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
