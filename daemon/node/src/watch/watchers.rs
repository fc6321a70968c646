//! The watchers of a namespace, indexed by key prefix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use isochrone_command::{QueueOutcome, WatchEvent, WatchSender};
use isochrone_ident::Hlc;
use isochrone_replica::Cursor;

use super::backlog::ResumePoint;
use super::replay::{KeyEvents, ReplayState, passed_over};

/// The gap reason for a watcher that may have seen later writes at another daemon.
const DOUBT: &str = "an unreachable daemon delivered unreplicated writes, possibly of this key; reread the keys";

/// One watcher.
struct HubWatcher {
    number: u64,
    out: WatchSender,
    /// The cursor that it resumed from, while its backlog is undelivered. Until then, its cursors are based on this one.
    behind: Option<Arc<Cursor>>,
    /// Its resume point, kept until every replica has all the writes that it saw elsewhere.
    doubt: Option<ResumePoint>,
    /// Set for a resumed watch of a strong namespace.
    replay: Option<Box<ReplayState>>,
}

impl HubWatcher {
    /// Delivers a strong key's writes, or holds them while the watcher catches up. The result reports a queue overflow.
    fn deliver_writes(&mut self, events: &Arc<KeyEvents>) -> QueueOutcome {
        if let Some(replay) = self.replay.as_mut().filter(|_| self.behind.is_some()) {
            if replay.held.len() >= replay.held_max {
                replay.held.clear();
                passed_over(&self.out, events.last.cursor());
            }
            replay.held.push(Arc::clone(events));
            return QueueOutcome::Queued;
        }
        let mut worst = QueueOutcome::Queued;
        events.deliver(&self.out, self.replay.as_deref(), |event| match self.out.tell(event, true) {
            QueueOutcome::Queued => {}
            other => worst = other,
        });
        self.replay.iter_mut().for_each(|replay| replay.record(events, false));
        worst
    }
}

/// All watchers of a hub. Matching a change takes one lookup per distinct prefix length, regardless of the number of watchers.
#[derive(Default)]
pub(super) struct HubWatchers {
    by_prefix: BTreeMap<Bytes, Vec<HubWatcher>>,
    /// The number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    last: u64,
    count: usize,
    /// The number of watchers in all hubs.
    total: Arc<AtomicUsize>,
}

impl HubWatchers {
    /// Creates an empty set. `total` counts the watchers of all hubs.
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { total, ..Self::default() }
    }

    /// Adds a watcher and returns its number.
    pub(super) fn add(&mut self, prefix: Bytes, out: WatchSender, from: Option<&ResumePoint>, replay: Option<ReplayState>) -> u64 {
        self.last += 1;
        self.set_count(self.count + 1);
        let length = prefix.len();
        let watchers = self.by_prefix.entry(prefix).or_default();
        if watchers.is_empty() {
            *self.lengths.entry(length).or_default() += 1;
        }
        let behind = from.map(|from| Arc::clone(&from.cursor));
        let doubt = from.cloned();
        watchers.push(HubWatcher { number: self.last, out, behind, doubt, replay: replay.map(Box::new) });
        self.last
    }

    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// Delivers an event to the watchers whose prefix matches. Returns how many of their queues overflowed.
    ///
    /// `again` builds the cursor for a watcher that is still catching up. Resuming from it redelivers the backlog, at a daemon that has
    /// this event. A watcher that may have seen a later version gets a gap instead of the event.
    pub(super) fn notify(&mut self, event: &Arc<WatchEvent>, is_doubtful: bool, again: impl Fn(&Cursor) -> Arc<str>) -> u64 {
        self.each_of(event.key().as_bytes(), |watcher| {
            if watcher.doubt.take_if(|from| from.may_know_later(event.key(), event.version(), is_doubtful)).is_some() {
                return watcher.out.gap(DOUBT.into(), Arc::clone(event.cursor()));
            }
            let outcome = watcher.out.tell(event, watcher.behind.is_none());
            if let Some(from) = &watcher.behind {
                watcher.out.beat(Some(again(from)));
            }
            outcome
        })
    }

    /// Like [`Self::tell`], for the writes of a strong key.
    pub(super) fn deliver_writes(&mut self, events: &Arc<KeyEvents>) -> u64 {
        self.each_of(events.last.key().as_bytes(), |watcher| watcher.deliver_writes(events))
    }

    /// Delivers a strong key's writes from one watcher's backlog.
    pub(super) fn deliver_backlog(&mut self, prefix: &[u8], number: u64, events: &KeyEvents) {
        let Some(HubWatcher { out, replay: Some(replay), .. }) = self.find(prefix, number) else { return };
        events.deliver(out, Some(replay), |event| {
            out.owe(event);
        });
        replay.record(events, true);
    }

    fn find(&mut self, prefix: &[u8], number: u64) -> Option<&mut HubWatcher> {
        self.by_prefix.get_mut(prefix)?.iter_mut().find(|watcher| watcher.number == number)
    }

    fn each_of(&mut self, key: &[u8], mut deliver: impl FnMut(&mut HubWatcher) -> QueueOutcome) -> u64 {
        let mut overflowed = 0;
        let mut is_gone = false;
        for &length in self.lengths.keys().take_while(|&&length| length <= key.len()) {
            for watcher in self.by_prefix.get_mut(&key[..length]).into_iter().flatten() {
                let outcome = deliver(watcher);
                overflowed += u64::from(outcome == QueueOutcome::Overflowed);
                is_gone |= outcome == QueueOutcome::Gone;
            }
        }
        if is_gone {
            self.forget_gone();
        }
        overflowed
    }

    /// Drops the resume points of watchers that saw nothing later than `stable` elsewhere. Every replica has all writes up to it.
    pub(super) fn settle(&mut self, stable: Hlc) {
        for watcher in self.by_prefix.values_mut().flatten() {
            watcher.doubt.take_if(|from| from.cursor.shown.latest() <= stable);
        }
    }

    /// Sends every watcher a gap event.
    pub(super) fn gap(&mut self, reason: &Arc<str>, cursor: &Arc<str>) {
        for watcher in self.by_prefix.values_mut().flatten() {
            watcher.out.gap(Arc::clone(reason), Arc::clone(cursor));
        }
    }

    /// Sends heartbeats. Each watcher gets one every `turns` ticks, staggered so that the sockets are not all written at once.
    pub(super) fn beat(&mut self, turn: u64, turns: u64, cursor: &Arc<str>) {
        let mut is_gone = false;
        for watcher in self.by_prefix.values().flatten().filter(|watcher| watcher.number % turns == turn % turns) {
            let cursor = watcher.behind.is_none().then(|| Arc::clone(cursor));
            is_gone |= watcher.out.beat(cursor) == QueueOutcome::Gone;
        }
        if is_gone {
            self.forget_gone();
        }
    }

    /// Marks a watcher's backlog as delivered, sends its held events, and gives it the hub's current cursor.
    pub(super) fn caught_up(&mut self, prefix: &[u8], number: u64, cursor: &Arc<str>) {
        if let Some(watcher) = self.find(prefix, number) {
            watcher.behind = None;
            for events in watcher.replay.as_mut().map(|replay| std::mem::take(&mut replay.held)).unwrap_or_default() {
                watcher.deliver_writes(&events);
            }
            watcher.out.beat(Some(Arc::clone(cursor)));
        }
    }

    /// Ends all watches.
    pub(super) fn end(&mut self, reason: &Arc<str>) {
        self.by_prefix.values().flatten().for_each(|watcher| watcher.out.end(Arc::clone(reason)));
        self.set_count(0);
        *self = Self { last: self.last, total: Arc::clone(&self.total), ..Self::default() };
    }

    fn forget_gone(&mut self) {
        self.by_prefix.retain(|prefix, watchers| {
            watchers.retain(|watcher| !watcher.out.is_gone());
            if watchers.is_empty()
                && let Some(prefixes) = self.lengths.get_mut(&prefix.len())
            {
                *prefixes -= 1;
            }
            !watchers.is_empty()
        });
        self.lengths.retain(|_, prefixes| *prefixes > 0);
        self.set_count(self.by_prefix.values().map(Vec::len).sum());
    }

    fn set_count(&mut self, count: usize) {
        if count > self.count {
            self.total.fetch_add(count - self.count, Ordering::Relaxed);
        } else {
            self.total.fetch_sub(self.count - count, Ordering::Relaxed);
        }
        self.count = count;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use isochrone_command::{ChangeKind, WatchBounds, WatchNotification, WatchReceiver, watch_queue};
    use isochrone_ident::{Incarnation, Key, NodeId, Version};
    use isochrone_replica::{ChangePosition, Coverage, Session, Since, UnreplicatedWrites};

    use super::*;

    fn watch(watchers: &mut HubWatchers, prefix: &'static str) -> (u64, WatchReceiver) {
        let (out, news) = watch_queue(WatchBounds { events: 8, bytes: 1 << 20 });
        let behind = (prefix == "behind").then(|| {
            let since = Since { life: (NodeId(1), Incarnation(1)), place: ChangePosition(1), coverage: Coverage::default() };
            ResumePoint {
                cursor: Arc::new(Cursor { since, shown: Session::default(), lone: UnreplicatedWrites::default() }),
                lack: None,
                has_others: false,
            }
        });
        (watchers.add(Bytes::from_static(prefix.as_bytes()), out, behind.as_ref(), None), news)
    }

    fn event(key: &str) -> Arc<WatchEvent> {
        Arc::new(WatchEvent::new(Key::new(key.to_owned()).expect("a key"), Version::default(), ChangeKind::Delete, "c".into()))
    }

    async fn keys(news: &mut WatchReceiver) -> Vec<(String, bool)> {
        let mut keys = Vec::new();
        loop {
            match news.next().await {
                Some(WatchNotification::Event { event, is_resumable }) => keys.push((event.key().to_string(), is_resumable)),
                Some(WatchNotification::Beat(_)) => {}
                _ => return keys,
            }
        }
    }

    #[tokio::test]
    async fn each_watcher_receives_the_keys_with_its_prefix() {
        let mut watchers = HubWatchers::default();
        let (_, mut all) = watch(&mut watchers, "");
        let (_, mut some) = watch(&mut watchers, "a/");
        let (number, mut behind) = watch(&mut watchers, "behind");
        for key in ["a", "a/1", "b", "behind-1"] {
            watchers.notify(&event(key), false, |_| "again".into());
        }
        watchers.caught_up(b"behind", number, &"c".into());
        watchers.end(&"over".into());
        assert_eq!(keys(&mut all).await.len(), 4);
        assert_eq!(keys(&mut some).await, [("a/1".to_owned(), true)]);
        assert_eq!(keys(&mut behind).await, [("behind-1".to_owned(), false)]);
        assert_eq!(watchers.len(), 0);
    }

    #[test]
    fn a_disconnected_watcher_is_removed_with_its_prefix() {
        let mut watchers = HubWatchers::default();
        let (_, gone) = watch(&mut watchers, "a");
        let (_, _stays) = watch(&mut watchers, "b");
        drop(gone);
        watchers.notify(&event("a"), false, |_| "again".into());
        assert_eq!((watchers.len(), watchers.by_prefix.len(), watchers.lengths.get(&1)), (1, 1, Some(&1)));
    }

    #[test]
    fn each_watcher_gets_one_heartbeat_per_cycle() {
        let mut watchers = HubWatchers::default();
        let mut news: Vec<_> = (0..10).map(|_| watch(&mut watchers, "").1).collect();
        let mut delivered = |turn| {
            watchers.beat(turn, 4, &"c".into());
            news.iter_mut().filter_map(|news| news.next().now_or_never()).count()
        };
        let counts: Vec<usize> = (0..4).map(&mut delivered).collect();
        assert!(counts.iter().all(|&count| count >= 2) && counts.iter().sum::<usize>() == 10, "{counts:?}");
    }
}
