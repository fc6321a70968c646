//! The replica's end of the invalidation streams. Each commit is announced to every daemon that holds read copies of the slot (E10).
//!
//! The committer only finds the subscribers, and queues a position, a key hash and a version for each. It never waits for one. A subscriber
//! whose queue fills up is dropped and notified, and opens a new stream.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex};

use isochrone_gossip::{Channel, ChannelSender, PeerBytes, PeerIdentity};
use isochrone_ident::{Hlc, Kind, NodeId, Slot, Version, lock};
use isochrone_placement::SlotSet;
use isochrone_replica::{CopyHeartbeat, CopyTicket, KeyHash, Opening, Position, Source};
use isochrone_store::Changed;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::cache::CopiedKey;
use crate::cluster::format::REMOTE_CACHING;
use crate::cluster::local::stopped;
use crate::eventual::read::ReadPath;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;
use crate::wire::{self, CopyStreamRequest, CopyStreamResponse, PartialWatermarks};

/// The maximum number of invalidations in one frame. Each takes about 40 bytes.
const FRAME_MAX: usize = 256;

/// A message queued for a subscriber.
enum QueuedMessage {
    Changed(Position, KeyHash, Version),
    Heartbeat(CopyHeartbeat),
    /// A rarer message. It is boxed to keep the queues small.
    Other(Box<CopyStreamResponse>),
}

/// A daemon that holds copies.
struct CopySubscriber {
    opening: Opening,
    source: Source,
    slots: SlotSet,
    queue: mpsc::Sender<QueuedMessage>,
    /// The view's `served_fingerprint` when the stream began. If it changes, the watermark refers to different slots.
    served_fingerprint: u64,
}

/// Why a subscription was rejected.
enum SubscribeError {
    /// The subscriber limit is reached.
    TooMany,
    /// That daemon already has a newer stream.
    Superseded,
}

/// The daemons that hold read copies of this daemon's keys.
#[derive(Default)]
pub(crate) struct CopyAnnouncer {
    /// The number of subscribers. While it is zero, a commit only pays for reading it.
    count: AtomicUsize,
    subscribers: Mutex<BTreeMap<NodeId, CopySubscriber>>,
}

impl CopyAnnouncer {
    /// Announces a commit that has become visible. The committer calls this before it acknowledges the commit.
    ///
    /// `served_under` returns the view's `served_fingerprint`, if this daemon may issue a ticket for the changed key.
    pub(crate) fn announce(&self, changed: &[Changed], served_under: impl Fn(&Changed) -> Option<u64>) {
        // Pairs with the fence in `subscribe`: either this sees the subscriber, or the subscriber's later reads see the commit.
        fence(Ordering::SeqCst);
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut subscribers = lock(&self.subscribers);
        for change in changed {
            let name = CopiedKey { ns: &change.ns, kind: change.kind, key: change.key.as_bytes() };
            let mut hash = None;
            subscribers.retain(|_, subscriber| {
                !subscriber.slots.contains(change.slot) || subscriber.enqueue(*hash.get_or_insert_with(|| name.hash()), change.version)
            });
            if let Some((writer, hash)) = subscribers.get(&change.version.node).zip(hash)
                && change.kind == Kind::Value
                && !change.removed
                && writer.slots.contains(change.slot)
                && served_under(change) == Some(writer.served_fingerprint)
            {
                writer.offer(CopyStreamResponse::Stored(hash, change.version, writer.source.ticket(change.version.hlc)));
            }
        }
        self.count.store(subscribers.len(), Ordering::Relaxed);
    }

    /// The number of subscribers.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn subscribe(&self, peer: NodeId, subscriber: CopySubscriber, subscribers_max: usize) -> Result<(), SubscribeError> {
        let mut subscribers = lock(&self.subscribers);
        match subscribers.get(&peer) {
            Some(there) if there.opening >= subscriber.opening => return Err(SubscribeError::Superseded),
            None if subscribers.len() >= subscribers_max => return Err(SubscribeError::TooMany),
            _ => {}
        }
        subscribers.insert(peer, subscriber);
        self.count.store(subscribers.len(), Ordering::Relaxed);
        fence(Ordering::SeqCst);
        Ok(())
    }

    /// Ends a stream, unless a newer one has replaced it.
    fn unsubscribe(&self, peer: NodeId, opening: Opening) {
        let mut subscribers = lock(&self.subscribers);
        if subscribers.get(&peer).is_some_and(|subscriber| subscriber.opening == opening) {
            subscribers.remove(&peer);
        }
        self.count.store(subscribers.len(), Ordering::Relaxed);
    }

    /// Issues the ticket for a state that is read after this call, and subscribes `peer` to the slot. Returns `None` unless the peer has an
    /// active stream with this `opening`.
    ///
    /// `watermark` must be read before this call, and `served_fingerprint` must be the current view's fingerprint.
    pub(crate) fn ticket(&self, peer: NodeId, opening: Opening, slot: Slot, watermark: Hlc, served_fingerprint: u64) -> Option<CopyTicket> {
        let mut subscribers = lock(&self.subscribers);
        let subscriber =
            subscribers.get_mut(&peer).filter(|there| there.opening == opening && there.served_fingerprint == served_fingerprint)?;
        subscriber.slots.insert(slot);
        Some(subscriber.source.ticket(watermark))
    }

    pub(super) fn position(&self, peer: NodeId) -> Option<(Opening, Position)> {
        lock(&self.subscribers).get(&peer).map(|subscriber| (subscriber.opening, subscriber.source.heartbeat(Hlc::ZERO).position))
    }

    fn add(&self, peer: NodeId, opening: Opening, slots: &[Slot]) {
        if let Some(subscriber) = lock(&self.subscribers).get_mut(&peer).filter(|there| there.opening == opening) {
            for &slot in slots {
                subscriber.slots.insert(slot);
            }
        }
    }

    /// Queues a heartbeat after all announced changes. Returns `false` if the stream has ended.
    fn queue_heartbeat(&self, peer: NodeId, opening: Opening, watermark: Hlc, partial: Option<PartialWatermarks>) -> bool {
        let subscribers = lock(&self.subscribers);
        let Some(subscriber) = subscribers.get(&peer).filter(|there| there.opening == opening) else { return false };
        let heartbeat = subscriber.source.heartbeat(watermark);
        if subscriber.queue.try_send(QueuedMessage::Heartbeat(heartbeat)).is_err() {
            return false;
        }
        if let Some(partial) = partial {
            subscriber.offer(CopyStreamResponse::Partial(PartialWatermarks { position: heartbeat.position, ..partial }));
        }
        true
    }
}

impl CopySubscriber {
    /// Queues a message that only saves the subscriber a round trip. It leaves half of the queue to those that it must get.
    fn offer(&self, message: CopyStreamResponse) {
        if self.queue.capacity() > self.queue.max_capacity() / 2 {
            let _ = self.queue.try_send(QueuedMessage::Other(Box::new(message)));
        }
    }

    /// Queues an invalidation. Returns `false` if the queue is full, which ends the stream.
    fn enqueue(&mut self, key: KeyHash, version: Version) -> bool {
        let position = self.source.invalidate();
        let is_queued = self.queue.try_send(QueuedMessage::Changed(position, key, version)).is_ok();
        if !is_queued {
            metrics::counter!("isochrone_copies_overflows_total").increment(1);
        }
        is_queued
    }
}

impl ReadPath {
    /// Serves a subscriber's stream until it ends or must be restarted.
    pub(crate) async fn announce_to(self: Arc<Self>, peer: PeerIdentity, channel: Channel) {
        let (out, requests) = channel.split();
        let mut requests = FrameQueue::of(requests);
        let first = tokio::time::timeout(self.local.options.read_deadline, requests.next()).await;
        let Ok(Some(Ok(bytes))) = first else { return };
        let (opening, slots) = match wire::read(&bytes) {
            Ok(CopyStreamRequest::Open { opening, slots }) => (opening, slots),
            Ok(CopyStreamRequest::Add { .. }) | Err(_) => {
                tracing::warn!(peer = %peer.node, region = %peer.region, "invalid first message on an invalidation stream");
                return;
            }
        };
        let (queue, items) = mpsc::channel(self.local.options.copies.queue);
        let served_fingerprint = self.local.view.load().served_fingerprint();
        let subscriber = CopySubscriber { opening, source: Source::new(opening), slots, queue, served_fingerprint };
        let mut stream = AnnouncingStream { context: &self, peer: peer.node, opening, served_fingerprint, out };
        match self.copies.announcer.subscribe(peer.node, subscriber, self.local.options.copies.subscribers_max) {
            Ok(()) => {}
            Err(SubscribeError::Superseded) => return,
            Err(SubscribeError::TooMany) => {
                let reason = format!("it already has {} subscribers (`copies.subscribers_max`)", self.local.options.copies.subscribers_max);
                return stream.end(&CopyStreamResponse::Refused(reason)).await;
            }
        }
        stream.run(requests, items).await;
        self.copies.announcer.unsubscribe(peer.node, opening);
    }
}

/// A stream to one daemon.
struct AnnouncingStream<'a> {
    context: &'a ReadPath,
    peer: NodeId,
    opening: Opening,
    served_fingerprint: u64,
    out: ChannelSender,
}

impl AnnouncingStream<'_> {
    async fn run(&mut self, mut requests: FrameQueue, mut items: mpsc::Receiver<QueuedMessage>) {
        let (mut view, mut stopping) = (self.context.local.view_changed.subscribe(), self.context.local.stopping());
        let mut heartbeat_timer = interval(self.context.local.stream_heartbeat());
        heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::with_capacity(FRAME_MAX);
        loop {
            tokio::select! {
                biased;
                () = stopped(&mut stopping) => return,
                count = items.recv_many(&mut batch, FRAME_MAX) => {
                    if count == 0 { return self.end(&CopyStreamResponse::Overflowed).await }
                    if self.send_all(&mut batch).await.is_err() { return }
                }
                frame = requests.next() => if !self.take(frame) { return },
                _ = view.changed() => if self.context.local.view.load().served_fingerprint() != self.served_fingerprint { return },
                _ = heartbeat_timer.tick() => if !self.queue_heartbeat() { return },
            }
        }
    }

    /// Queues a heartbeat. The watermark is read before the view, so if the served slots changed before that read, the stream ends.
    fn queue_heartbeat(&self) -> bool {
        let watermark = self.context.watermarks.current_through();
        let partial = if self.context.local.has_format(REMOTE_CACHING) { self.context.watermarks.partial() } else { None };
        self.context.local.view.load().served_fingerprint() == self.served_fingerprint
            && self.context.copies.announcer.queue_heartbeat(self.peer, self.opening, watermark, partial)
    }

    /// Handles a request for more slots. Returns `false` to end the stream.
    fn take(&self, frame: Option<Result<PeerBytes, ExchangeError>>) -> bool {
        let Some(Ok(bytes)) = frame else { return false };
        let Ok(CopyStreamRequest::Add { slots }) = wire::read(&bytes) else { return false };
        self.context.copies.announcer.add(self.peer, self.opening, &slots);
        true
    }

    async fn send_all(&mut self, batch: &mut Vec<QueuedMessage>) -> Result<(), ExchangeError> {
        let mut messages: Vec<CopyStreamResponse> = Vec::new();
        for item in batch.drain(..) {
            match (item, messages.last_mut()) {
                (QueuedMessage::Changed(_, key, version), Some(CopyStreamResponse::Changed { keys, .. })) => keys.push((key, version)),
                (QueuedMessage::Changed(first, key, version), _) => {
                    messages.push(CopyStreamResponse::Changed { first, keys: vec![(key, version)] })
                }
                (QueuedMessage::Heartbeat(heartbeat), _) => messages.push(CopyStreamResponse::Heartbeat(heartbeat)),
                (QueuedMessage::Other(message), _) => messages.push(*message),
            }
        }
        for one in &messages {
            self.out.send(wire::encode(one)).await?;
        }
        Ok(())
    }

    async fn end(&mut self, last: &CopyStreamResponse) {
        // If this message is lost, the subscriber still sees the stream end.
        let _ = self.out.send(wire::encode(last)).await;
        self.out.finish();
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Key, Kind, Namespace};

    use super::*;

    const HOLDER: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const SERVES: u64 = 5;

    fn subscriber(opening: u64, queue: usize) -> (CopySubscriber, mpsc::Receiver<QueuedMessage>) {
        let (queue, items) = mpsc::channel(queue);
        let opening = Opening(opening);
        (CopySubscriber { opening, source: Source::new(opening), slots: SlotSet::default(), queue, served_fingerprint: SERVES }, items)
    }

    fn changed(slot: Slot) -> Changed {
        let (ns, key) = (Namespace::new("data").expect("a name"), Key::new("k".to_owned()).expect("a key"));
        Changed { slot, ns, kind: Kind::Value, key, version: Version::default(), live: true, removed: false }
    }

    fn position(announcer: &CopyAnnouncer, opening: u64, slot: Slot) -> Option<u64> {
        announcer.ticket(HOLDER, Opening(opening), slot, Hlc::ZERO, SERVES).map(|ticket| ticket.position.0)
    }

    #[test]
    fn e10_only_slots_with_a_ticket_are_announced() {
        let announcer = CopyAnnouncer::default();
        let (holder, mut items) = subscriber(1, 8);
        assert!(announcer.subscribe(HOLDER, holder, 1).is_ok());
        let (slot, other) = (Slot::of_hash(1), Slot::of_hash(2));
        announcer.announce(&[changed(slot)], |_| None);
        assert_eq!(position(&announcer, 1, slot), Some(0));
        announcer.announce(&[changed(slot), changed(other), changed(slot)], |_| None);
        assert_eq!(position(&announcer, 1, slot), Some(2));
        assert!(announcer.queue_heartbeat(HOLDER, Opening(1), Hlc(9), None));
        let kinds: Vec<_> = std::iter::from_fn(|| items.try_recv().ok()).map(|item| matches!(item, QueuedMessage::Heartbeat(_))).collect();
        assert_eq!(kinds, [false, false, true], "a heartbeat follows the changes that it covers");
    }

    #[test]
    fn e10_a_subscriber_that_lets_its_queue_fill_up_is_dropped_and_gets_no_more_tickets() {
        let announcer = CopyAnnouncer::default();
        let (holder, mut items) = subscriber(1, 2);
        assert!(announcer.subscribe(HOLDER, holder, 1).is_ok());
        let slot = Slot::of_hash(1);
        assert!(position(&announcer, 1, slot).is_some());
        announcer.announce(&[changed(slot), changed(slot), changed(slot)], |_| None);
        assert_eq!((announcer.len(), position(&announcer, 1, slot)), (0, None));
        assert_eq!(std::iter::from_fn(|| items.try_recv().ok()).count(), 2);
        assert!(items.is_closed() && !announcer.queue_heartbeat(HOLDER, Opening(1), Hlc(9), None));
    }

    #[test]
    fn e10_no_ticket_is_given_under_another_opening_or_once_the_node_serves_other_slots() {
        let announcer = CopyAnnouncer::default();
        let (holder, _items) = subscriber(2, 8);
        assert!(announcer.subscribe(HOLDER, holder, 1).is_ok());
        let slot = Slot::of_hash(1);
        assert_eq!(position(&announcer, 1, slot), None);
        assert!(announcer.ticket(HOLDER, Opening(2), slot, Hlc::ZERO, SERVES + 1).is_none());
        assert!(announcer.ticket(OTHER, Opening(2), slot, Hlc::ZERO, SERVES).is_none());
    }

    #[test]
    fn e10_streams_are_limited_and_a_newer_one_replaces_the_older() {
        let announcer = CopyAnnouncer::default();
        let add = |node, opening| announcer.subscribe(node, subscriber(opening, 8).0, 1);
        assert!(add(HOLDER, 2).is_ok());
        assert!(matches!(add(OTHER, 1), Err(SubscribeError::TooMany)));
        assert!(matches!(add(HOLDER, 2), Err(SubscribeError::Superseded)));
        assert!(add(HOLDER, 3).is_ok());
        announcer.unsubscribe(HOLDER, Opening(2));
        assert_eq!(announcer.len(), 1, "ending the older stream leaves the newer one open");
        announcer.unsubscribe(HOLDER, Opening(3));
        assert_eq!(announcer.len(), 0);
    }
}
