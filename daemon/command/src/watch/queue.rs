//! One watcher's queue between the backend, which never blocks, and the client's connection.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use isochrone_ident::lock;
use tokio::sync::Notify;

use super::event::WatchEvent;

/// The reason in the `gap` for a slow watcher.
const TOO_SLOW: &str = "this watcher reads too slowly, and its buffer overflowed; read the keys again";

/// The limits of one watcher's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchBounds {
    /// The number of events, at least 1.
    pub events: usize,
    /// Their total size in bytes. One event is always admitted.
    pub bytes: usize,
}

/// A message to a watcher.
#[derive(Debug, Clone)]
pub enum WatchNotification {
    /// A key has changed.
    Event {
        /// The change.
        event: Arc<WatchEvent>,
        /// Whether a client may resume from its cursor. It may not while earlier changes are still to be sent.
        is_resumable: bool,
    },
    /// Changes were missed here, so the client must read the keys again.
    Gap {
        /// A human-readable reason.
        reason: Arc<str>,
        /// The cursor to resume from.
        cursor: Arc<str>,
    },
    /// A heartbeat with the cursor to resume from. With `None`, the client keeps its previous cursor.
    Beat(Option<Arc<str>>),
    /// The watch ends, for this human-readable reason. The client resumes on another daemon, or on this one later.
    End(Arc<str>),
}

/// The result of queueing a message for a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueOutcome {
    /// The message is queued.
    Queued,
    /// The queue was full. Its contents were dropped and replaced with a gap.
    Overflowed,
    /// The watch has ended.
    Gone,
}

#[derive(Debug)]
struct WatchShared {
    queue: Mutex<EventQueue>,
    reader: AtomicWaker,
    room: Notify,
    bounds: WatchBounds,
}

#[derive(Debug, Default)]
struct EventQueue {
    news: VecDeque<WatchNotification>,
    bytes: usize,
    is_gone: bool,
}

/// The backend's end.
#[derive(Debug, Clone)]
pub struct WatchSender(Arc<WatchShared>);

/// The client's end. Dropping it ends the watch.
#[derive(Debug)]
pub struct WatchReceiver(Arc<WatchShared>);

/// Creates the queue for one watcher.
#[must_use]
pub fn watch_queue(bounds: WatchBounds) -> (WatchSender, WatchReceiver) {
    let shared = Arc::new(WatchShared { queue: Mutex::default(), reader: AtomicWaker::new(), room: Notify::new(), bounds });
    (WatchSender(Arc::clone(&shared)), WatchReceiver(shared))
}

impl WatchShared {
    fn lock(&self) -> MutexGuard<'_, EventQueue> {
        // No critical section leaves the queue inconsistent, so poisoning can be ignored.
        lock(&self.queue)
    }

    fn has_space(&self, queue: &EventQueue) -> bool {
        queue.news.len() <= self.bounds.events / 2 && queue.bytes <= self.bounds.bytes / 2
    }
}

impl WatchNotification {
    fn bytes(&self) -> usize {
        if let Self::Event { event, .. } = self { event.bytes() } else { 0 }
    }
}

impl WatchSender {
    /// Queues a change. It never blocks.
    pub fn tell(&self, event: &Arc<WatchEvent>, is_resumable: bool) -> QueueOutcome {
        let mut queue = self.0.lock();
        let is_full = queue.news.len() >= self.0.bounds.events || (queue.bytes > 0 && queue.bytes + event.bytes() > self.0.bounds.bytes);
        if is_full && !queue.is_gone {
            drop(queue);
            self.gap(TOO_SLOW.into(), Arc::clone(event.cursor()));
            return QueueOutcome::Overflowed;
        }
        self.push(&mut queue, WatchNotification::Event { event: Arc::clone(event), is_resumable })
    }

    /// Queues a catch-up event from before the watch started, ignoring the queue's limits. Call it after [`WatchSender::room`], for a few
    /// events at a time. The event's cursor must replay the catch-up events that are still to come.
    pub fn owe(&self, event: &Arc<WatchEvent>) -> QueueOutcome {
        self.push(&mut self.0.lock(), WatchNotification::Event { event: Arc::clone(event), is_resumable: true })
    }

    /// Replaces everything in the queue with a gap.
    pub fn gap(&self, reason: Arc<str>, cursor: Arc<str>) -> QueueOutcome {
        let mut queue = self.0.lock();
        queue.news.clear();
        queue.bytes = 0;
        self.push(&mut queue, WatchNotification::Gap { reason, cursor })
    }

    /// Queues a heartbeat with a fresh cursor, so that an idle watcher's cursor does not grow stale. Pass `None` while earlier changes are
    /// still to be sent.
    pub fn beat(&self, cursor: Option<Arc<str>>) -> QueueOutcome {
        let mut queue = self.0.lock();
        if matches!(queue.news.back(), Some(WatchNotification::Beat(_))) {
            queue.news.pop_back();
        }
        self.push(&mut queue, WatchNotification::Beat(cursor))
    }

    /// Ends the watch after the queued messages have been sent.
    pub fn end(&self, reason: Arc<str>) {
        self.push(&mut self.0.lock(), WatchNotification::End(reason));
    }

    /// Waits until the queue is at most half full, or the watch has ended.
    pub async fn room(&self) {
        loop {
            {
                let queue = self.0.lock();
                if queue.is_gone || self.0.has_space(&queue) {
                    return;
                }
            }
            self.0.room.notified().await;
        }
    }

    /// Whether the watch has ended.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.0.lock().is_gone
    }

    fn push(&self, queue: &mut EventQueue, news: WatchNotification) -> QueueOutcome {
        if queue.is_gone {
            return QueueOutcome::Gone;
        }
        queue.bytes += news.bytes();
        queue.news.push_back(news);
        self.0.reader.wake();
        QueueOutcome::Queued
    }
}

impl WatchReceiver {
    /// The next message, or `None` after the end.
    pub async fn next(&mut self) -> Option<WatchNotification> {
        std::future::poll_fn(|cx| self.poll_notification(cx)).await
    }

    fn poll_notification(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchNotification>> {
        self.0.reader.register(cx.waker());
        let mut queue = self.0.lock();
        let Some(news) = queue.news.pop_front() else {
            return if queue.is_gone { Poll::Ready(None) } else { Poll::Pending };
        };
        queue.bytes -= news.bytes();
        if matches!(news, WatchNotification::End(_)) {
            *queue = EventQueue { is_gone: true, ..EventQueue::default() };
        }
        if queue.is_gone || self.0.has_space(&queue) {
            self.0.room.notify_one();
        }
        drop(queue);
        Poll::Ready(Some(news))
    }
}

impl Drop for WatchReceiver {
    fn drop(&mut self) {
        *self.0.lock() = EventQueue { is_gone: true, ..EventQueue::default() };
        self.0.room.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use bytes::Bytes;
    use isochrone_ident::{Key, Version};
    use tokio::time::timeout;

    use super::super::ChangeKind;
    use super::*;

    fn event(bytes: usize, cursor: &str) -> Arc<WatchEvent> {
        let value = ChangeKind::Put(Bytes::from(vec![b'x'; bytes]));
        Arc::new(WatchEvent::new(Key::new("k".to_owned()).expect("a key"), Version::default(), value, cursor.into()))
    }

    fn queue(events: usize) -> (WatchSender, WatchReceiver) {
        watch_queue(WatchBounds { events, bytes: 10_000 })
    }

    async fn receive(receiver: &mut WatchReceiver) -> WatchNotification {
        timeout(Duration::from_secs(1), receiver.next()).await.expect("in time").expect("not the end")
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_watcher_gets_a_gap_and_then_later_events() {
        let (sender, mut receiver) = queue(2);
        let outcomes: Vec<QueueOutcome> = ["1", "2", "3", "4"].iter().map(|cursor| sender.tell(&event(1, cursor), true)).collect();
        assert_eq!(outcomes, [QueueOutcome::Queued, QueueOutcome::Queued, QueueOutcome::Overflowed, QueueOutcome::Queued]);
        assert_matches!(receive(&mut receiver).await, WatchNotification::Gap { cursor, .. } if &*cursor == "3");
        assert_matches!(receive(&mut receiver).await, WatchNotification::Event { event, is_resumable: true } if &**event.cursor() == "4");
    }

    #[tokio::test(start_paused = true)]
    async fn one_event_may_be_larger_than_the_bound_and_a_second_may_not() {
        let (sender, _receiver) = queue(9);
        assert_eq!(
            (sender.tell(&event(50_000, "1"), true), sender.tell(&event(1, "2"), true)),
            (QueueOutcome::Queued, QueueOutcome::Overflowed)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_are_coalesced_and_nothing_follows_the_end() {
        let (sender, mut receiver) = queue(9);
        for cursor in ["1", "2"] {
            sender.beat(Some(cursor.into()));
        }
        sender.end("it\nstops".into());
        assert_matches!(receive(&mut receiver).await, WatchNotification::Beat(Some(cursor)) if &*cursor == "2");
        assert_matches!(receive(&mut receiver).await, WatchNotification::End(reason) if &*reason == "it\nstops");
        assert!(receiver.next().await.is_none());
        assert_eq!(sender.tell(&event(1, "3"), true), QueueOutcome::Gone);
    }

    #[tokio::test(start_paused = true)]
    async fn catch_up_waits_for_space_until_the_receiver_is_dropped() {
        let (sender, mut receiver) = queue(4);
        assert!((0..4).all(|_| sender.owe(&event(1, "1")) == QueueOutcome::Queued));
        assert!(timeout(Duration::from_secs(1), sender.room()).await.is_err());
        receive(&mut receiver).await;
        receive(&mut receiver).await;
        sender.room().await;
        assert!((0..4).all(|_| sender.owe(&event(1, "1")) == QueueOutcome::Queued));
        drop(receiver);
        sender.room().await;
        assert!(sender.is_gone());
    }
}
