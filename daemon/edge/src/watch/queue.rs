//! What waits for one watcher, between the backend, which never waits, and the client's connection.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use isochrone_ident::lock;
use serde_json::json;
use tokio::sync::Notify;

use super::event::{WatchEvent, id_line};

/// Why a watcher who reads too slowly gets a gap.
const TOO_SLOW: &str = "more has changed than this daemon keeps for one who reads so slowly; read the keys anew";

/// What may wait for one watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchBounds {
    /// Events, at least 1.
    pub events: usize,
    /// Their bytes; one event is always let in.
    pub bytes: usize,
}

/// What a watcher is told.
#[derive(Debug, Clone)]
pub enum WatchNews {
    /// A key has changed.
    Event {
        /// What happened.
        event: Arc<WatchEvent>,
        /// Whether a client may go on with its cursor. Not while earlier changes are still to come.
        is_resumable: bool,
    },
    /// Changes are missing here: the client reads the keys anew.
    Gap {
        /// Why, for a person.
        reason: Arc<str>,
        /// With what it goes on.
        cursor: Arc<str>,
    },
    /// Nothing has changed, and this is where to go on; `None`: from where the client came.
    Beat(Option<Arc<str>>),
    /// The watch ends; why, for a person. The client goes on at another daemon, or here after a while.
    End(Arc<str>),
}

/// What came of telling a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Told {
    /// It waits to be sent.
    Queued,
    /// There was no room: all that waited is dropped, and a gap is told instead.
    Overflowed,
    /// Nobody listens any more.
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
    news: VecDeque<WatchNews>,
    bytes: usize,
    is_gone: bool,
}

/// The backend's end.
#[derive(Debug, Clone)]
pub struct WatchSender(Arc<WatchShared>);

/// The client's end. Dropping it ends the watch.
#[derive(Debug)]
pub struct WatchReceiver(Arc<WatchShared>);

/// The queue of one watcher.
#[must_use]
pub fn watch_queue(bounds: WatchBounds) -> (WatchSender, WatchReceiver) {
    let shared = Arc::new(WatchShared { queue: Mutex::default(), reader: AtomicWaker::new(), room: Notify::new(), bounds });
    (WatchSender(Arc::clone(&shared)), WatchReceiver(shared))
}

impl WatchShared {
    fn lock(&self) -> MutexGuard<'_, EventQueue> {
        // Nothing between two statements leaves the queue half changed.
        lock(&self.queue)
    }

    fn is_roomy(&self, queue: &EventQueue) -> bool {
        queue.news.len() <= self.bounds.events / 2 && queue.bytes <= self.bounds.bytes / 2
    }
}

impl WatchNews {
    fn bytes(&self) -> usize {
        if let Self::Event { event, .. } = self { event.bytes() } else { 0 }
    }

    /// The lines of the event stream.
    fn frame(&self, has_values: bool) -> Bytes {
        match self {
            Self::Event { event, is_resumable } => event.frame(has_values, *is_resumable),
            Self::Gap { reason, cursor } => {
                Bytes::from(format!("{}event: gap\ndata: {}\n\n", id_line(cursor), json!({ "reason": **reason })))
            }
            // A line that begins with a colon is a comment; an id without data is remembered and raises no event.
            Self::Beat(cursor) => Bytes::from(format!(": beat\n{}\n", cursor.as_deref().map_or_else(String::new, id_line))),
            Self::End(reason) => Bytes::from(format!(": {}\n\n", reason.replace(['\r', '\n'], " "))),
        }
    }
}

impl WatchSender {
    /// Tells of a change. Never waits.
    pub fn tell(&self, event: &Arc<WatchEvent>, is_resumable: bool) -> Told {
        let mut queue = self.0.lock();
        let is_full = queue.news.len() >= self.0.bounds.events || (queue.bytes > 0 && queue.bytes + event.bytes() > self.0.bounds.bytes);
        if is_full && !queue.is_gone {
            drop(queue);
            self.gap(TOO_SLOW.into(), Arc::clone(event.cursor()));
            return Told::Overflowed;
        }
        self.push(&mut queue, WatchNews::Event { event: Arc::clone(event), is_resumable })
    }

    /// Tells of a change that the watcher missed before it came, however much waits already: after [`WatchSender::room`], and few at a time. Its cursor is one with
    /// which what is still to come is told again.
    pub fn owe(&self, event: &Arc<WatchEvent>) -> Told {
        self.push(&mut self.0.lock(), WatchNews::Event { event: Arc::clone(event), is_resumable: true })
    }

    /// Tells that changes are missing, in the place of all that waits.
    pub fn gap(&self, reason: Arc<str>, cursor: Arc<str>) -> Told {
        let mut queue = self.0.lock();
        queue.news.clear();
        queue.bytes = 0;
        self.push(&mut queue, WatchNews::Gap { reason, cursor })
    }

    /// Tells that the watch lives, and where to go on, so that an idle watcher's cursor does not grow old. `None` while earlier changes are still to come.
    pub fn beat(&self, cursor: Option<Arc<str>>) -> Told {
        let mut queue = self.0.lock();
        if matches!(queue.news.back(), Some(WatchNews::Beat(_))) {
            queue.news.pop_back();
        }
        self.push(&mut queue, WatchNews::Beat(cursor))
    }

    /// Ends the watch, once what waits was sent.
    pub fn end(&self, reason: Arc<str>) {
        self.push(&mut self.0.lock(), WatchNews::End(reason));
    }

    /// Waits until half of what may wait is free, or nobody listens any more.
    pub async fn room(&self) {
        loop {
            {
                let queue = self.0.lock();
                if queue.is_gone || self.0.is_roomy(&queue) {
                    return;
                }
            }
            self.0.room.notified().await;
        }
    }

    /// Whether nobody listens any more.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.0.lock().is_gone
    }

    fn push(&self, queue: &mut EventQueue, news: WatchNews) -> Told {
        if queue.is_gone {
            return Told::Gone;
        }
        queue.bytes += news.bytes();
        queue.news.push_back(news);
        self.0.reader.wake();
        Told::Queued
    }
}

impl WatchReceiver {
    /// What comes next. `None` after the end.
    pub async fn next(&mut self) -> Option<WatchNews> {
        std::future::poll_fn(|cx| self.poll_news(cx)).await
    }

    fn poll_news(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchNews>> {
        self.0.reader.register(cx.waker());
        let mut queue = self.0.lock();
        let Some(news) = queue.news.pop_front() else {
            return if queue.is_gone { Poll::Ready(None) } else { Poll::Pending };
        };
        queue.bytes -= news.bytes();
        if matches!(news, WatchNews::End(_)) {
            *queue = EventQueue { is_gone: true, ..EventQueue::default() };
        }
        if queue.is_gone || self.0.is_roomy(&queue) {
            self.0.room.notify_one();
        }
        drop(queue);
        Poll::Ready(Some(news))
    }

    /// The same as the lines of an event stream, with or without the values. `may_read` is asked before each event and beat, and ends it.
    pub(crate) fn into_frames(self, has_values: bool, may_read: impl Fn() -> bool) -> impl Stream<Item = Bytes> {
        let mut receiver = Some(self);
        futures_util::stream::poll_fn(move |cx| {
            let Some(open) = &mut receiver else { return Poll::Ready(None) };
            let mut news = std::task::ready!(open.poll_news(cx));
            if !may_read() {
                (receiver, news) = (None, Some(WatchNews::End("the token may no longer read this namespace".into())));
            }
            Poll::Ready(news.map(|news| news.frame(has_values)))
        })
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
    use std::time::Duration;

    use isochrone_ident::{Key, Version};
    use tokio::time::timeout;

    use super::super::Happened;
    use super::*;

    fn event(bytes: usize, cursor: &str) -> Arc<WatchEvent> {
        let value = Happened::Put(Bytes::from(vec![b'x'; bytes]));
        Arc::new(WatchEvent::new(Key::new("k".to_owned()).expect("a key"), Version::default(), value, cursor.into()))
    }

    fn queue(events: usize) -> (WatchSender, WatchReceiver) {
        watch_queue(WatchBounds { events, bytes: 10_000 })
    }

    async fn line(receiver: &mut WatchReceiver) -> String {
        let news = timeout(Duration::from_secs(1), receiver.next()).await.expect("in time").expect("not the end");
        String::from_utf8(news.frame(false).to_vec()).expect("text")
    }

    #[tokio::test(start_paused = true)]
    async fn one_who_reads_too_slowly_gets_a_gap_and_goes_on_behind_it() {
        let (sender, mut receiver) = queue(2);
        let told: Vec<Told> = ["1", "2", "3", "4"].iter().map(|cursor| sender.tell(&event(1, cursor), true)).collect();
        assert_eq!(told, [Told::Queued, Told::Queued, Told::Overflowed, Told::Queued]);
        assert!(line(&mut receiver).await.starts_with("id: 3\nevent: gap\ndata: {\"reason\""));
        assert!(line(&mut receiver).await.starts_with("id: 4\nevent: put"));
    }

    #[tokio::test(start_paused = true)]
    async fn one_event_may_be_larger_than_the_bound_and_a_second_may_not() {
        let (sender, _receiver) = queue(9);
        assert_eq!((sender.tell(&event(50_000, "1"), true), sender.tell(&event(1, "2"), true)), (Told::Queued, Told::Overflowed));
    }

    #[tokio::test(start_paused = true)]
    async fn beats_do_not_pile_up_and_an_end_is_the_last_word() {
        let (sender, mut receiver) = queue(9);
        for cursor in ["1", "2"] {
            sender.beat(Some(cursor.into()));
        }
        sender.end("it\nstops".into());
        assert_eq!(line(&mut receiver).await, ": beat\nid: 2\n\n");
        assert_eq!(line(&mut receiver).await, ": it stops\n\n");
        assert!(receiver.next().await.is_none());
        assert_eq!(sender.tell(&event(1, "3"), true), Told::Gone);
    }

    #[tokio::test(start_paused = true)]
    async fn who_owes_something_waits_for_room_and_no_longer_than_somebody_listens() {
        let (sender, mut receiver) = queue(4);
        assert!((0..4).all(|_| sender.owe(&event(1, "1")) == Told::Queued));
        assert!(timeout(Duration::from_secs(1), sender.room()).await.is_err());
        line(&mut receiver).await;
        line(&mut receiver).await;
        sender.room().await;
        assert!((0..4).all(|_| sender.owe(&event(1, "1")) == Told::Queued));
        drop(receiver);
        sender.room().await;
        assert!(sender.is_gone());
    }
}
