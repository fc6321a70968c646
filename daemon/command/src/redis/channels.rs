//! The publish and subscribe channels of one daemon. Each namespace has its own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use isochrone_ident::{Namespace, lock};
use isochrone_redis::glob_matches;

/// What a queued message costs besides its channel and payload.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// What a subscription names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// One channel.
    Channel,
    /// The channels that match a glob pattern.
    Pattern,
}

/// A message for one subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChannelMessage {
    /// The pattern of the subscription, if it has one.
    pub pattern: Option<Bytes>,
    /// The channel on which it was published.
    pub channel: Bytes,
    /// The message.
    pub payload: Bytes,
}

impl ChannelMessage {
    fn bytes(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + self.channel.len() + self.payload.len()
    }
}

/// The messages that one connection has yet to send.
#[derive(Debug)]
pub struct Mailbox {
    connection: u64,
    bytes_max: usize,
    queue: Mutex<MessageQueue>,
    waker: AtomicWaker,
}

#[derive(Debug, Default)]
struct MessageQueue {
    messages: VecDeque<ChannelMessage>,
    bytes: usize,
    has_overflowed: bool,
}

impl Mailbox {
    /// An empty mailbox. `connection` must be unique among the daemon's connections.
    #[must_use]
    pub fn new(connection: u64, bytes_max: usize) -> Self {
        Self { connection, bytes_max, queue: Mutex::default(), waker: AtomicWaker::new() }
    }

    fn push(&self, message: ChannelMessage) {
        let mut queue = lock(&self.queue);
        queue.bytes += message.bytes();
        if queue.has_overflowed || queue.bytes > self.bytes_max {
            *queue = MessageQueue { has_overflowed: true, ..MessageQueue::default() };
        } else {
            queue.messages.push_back(message);
        }
        drop(queue);
        self.waker.wake();
    }

    /// Takes the oldest message.
    pub fn pop(&self) -> Option<ChannelMessage> {
        let mut queue = lock(&self.queue);
        queue.messages.pop_front().inspect(|message| queue.bytes -= message.bytes())
    }

    /// Whether the limit was exceeded. Messages were then dropped, and the connection must be closed.
    pub fn has_overflowed(&self) -> bool {
        lock(&self.queue).has_overflowed
    }

    /// Ready once the mailbox has overflowed or, with `wants_message`, has a message.
    pub fn poll_ready(&self, context: &mut Context<'_>, wants_message: bool) -> Poll<()> {
        self.waker.register(context.waker());
        let queue = lock(&self.queue);
        if queue.has_overflowed || (wants_message && !queue.messages.is_empty()) { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Mailboxes by name and connection.
type Subscriptions = BTreeMap<Bytes, BTreeMap<u64, Arc<Mailbox>>>;
/// Those of a namespace, indexed by [`SubscriptionKind`].
type SubscriptionsByKind = [Subscriptions; 2];

/// All subscriptions of one daemon.
#[derive(Debug, Default)]
pub struct Channels(RwLock<BTreeMap<Namespace, SubscriptionsByKind>>);

impl Channels {
    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<Namespace, SubscriptionsByKind>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a subscription, unless the mailbox has it already.
    pub fn subscribe(&self, ns: &Namespace, kind: SubscriptionKind, name: Bytes, mailbox: &Arc<Mailbox>) {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(ns.clone()).or_default()[kind as usize].entry(name).or_default().insert(mailbox.connection, Arc::clone(mailbox));
    }

    /// Removes a subscription.
    pub fn unsubscribe(&self, ns: &Namespace, kind: SubscriptionKind, name: &[u8], mailbox: &Mailbox) {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(subscriptions) = all.get_mut(ns).map(|by_kind| &mut by_kind[kind as usize])
            && let Some(mailboxes) = subscriptions.get_mut(name)
        {
            mailboxes.remove(&mailbox.connection);
            if mailboxes.is_empty() {
                subscriptions.remove(name);
            }
        }
    }

    fn for_each_receiver(&self, ns: &Namespace, channel: &[u8], mut visit: impl FnMut(Option<&Bytes>, &Mailbox)) {
        let all = self.read();
        let Some([channels, patterns]) = all.get(ns) else { return };
        channels.get(channel).into_iter().flat_map(BTreeMap::values).for_each(|mailbox| visit(None, mailbox));
        for (pattern, mailboxes) in patterns.iter().filter(|(pattern, _)| glob_matches(pattern, channel)) {
            mailboxes.values().for_each(|mailbox| visit(Some(pattern), mailbox));
        }
    }

    /// Queues a message for each subscription that matches its channel.
    pub fn deliver(&self, ns: &Namespace, channel: &Bytes, payload: &Bytes) {
        self.for_each_receiver(ns, channel, |pattern, mailbox| {
            mailbox.push(ChannelMessage { pattern: pattern.cloned(), channel: channel.clone(), payload: payload.clone() });
        });
    }

    /// The number of subscriptions that match `channel`.
    pub fn receiver_count(&self, ns: &Namespace, channel: &[u8]) -> usize {
        let mut count = 0;
        self.for_each_receiver(ns, channel, |_, _| count += 1);
        count
    }

    /// The number of subscriptions to `channel` by name.
    pub fn subscriber_count(&self, ns: &Namespace, channel: &[u8]) -> usize {
        self.read().get(ns).and_then(|[channels, _]| channels.get(channel)).map_or(0, BTreeMap::len)
    }

    /// The channels or patterns that have a subscriber.
    pub fn names(&self, ns: &Namespace, kind: SubscriptionKind) -> Vec<Bytes> {
        self.read().get(ns).map(|by_kind| by_kind[kind as usize].keys().cloned().collect()).unwrap_or_default()
    }
}
