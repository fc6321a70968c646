//! The publish and subscribe channels of one daemon. Each namespace has its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use isochrone_ident::{Namespace, lock};
use isochrone_redis::glob_matches;
use tokio::sync::watch;

use super::memory::{MemoryBudget, MemoryCharge, UNCHARGED_BYTES};

/// What a queued message costs besides its channel and payload.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// A peer that is further behind gets all counts again.
const CHANGES_MAX: usize = 1024;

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

    /// While the memory budget is used up, a subscriber may not fall behind.
    fn push(&self, message: ChannelMessage, is_memory_short: bool) {
        let mut queue = lock(&self.queue);
        let is_behind = queue.bytes > UNCHARGED_BYTES;
        queue.bytes += message.bytes();
        if queue.has_overflowed || queue.bytes > self.bytes_max || (is_memory_short && is_behind) {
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

    /// The size of the oldest message, or 0.
    #[doc(hidden)]
    pub fn next_bytes(&self) -> usize {
        lock(&self.queue).messages.front().map_or(0, ChannelMessage::bytes)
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

type SubscriptionName = (Namespace, SubscriptionKind, Bytes);

/// All subscriptions of one daemon.
#[derive(Debug, Default)]
pub struct Channels {
    subscriptions: RwLock<BTreeMap<Namespace, SubscriptionsByKind>>,
    changes: Mutex<ChangedNames>,
    memory: Arc<MemoryBudget>,
}

/// It is changed under the subscriptions' write lock.
#[derive(Debug, Default)]
struct ChangedNames {
    latest: VecDeque<SubscriptionName>,
    /// The number of changes so far.
    version: watch::Sender<u64>,
}

/// What another daemon needs to count this one's subscribers.
#[derive(Debug)]
pub struct SubscriptionChanges {
    /// The version that these lead to.
    pub version: u64,
    /// Whether `counts` has every name.
    pub is_snapshot: bool,
    /// Whether no subscription is left.
    pub is_empty: bool,
    /// The subscribers of each name.
    pub counts: Vec<(Namespace, SubscriptionKind, Bytes, u32)>,
}

impl Channels {
    /// Queued messages count against `memory`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_budget(memory: Arc<MemoryBudget>) -> Self {
        Self { memory, ..Self::default() }
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<Namespace, SubscriptionsByKind>> {
        self.subscriptions.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a subscription, unless the mailbox has it already.
    pub fn subscribe(&self, ns: &Namespace, kind: SubscriptionKind, name: Bytes, mailbox: &Arc<Mailbox>) {
        let mut all = self.subscriptions.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(ns.clone()).or_default()[kind as usize].entry(name.clone()).or_default().insert(mailbox.connection, Arc::clone(mailbox));
        self.record_change((ns.clone(), kind, name));
    }

    /// Removes a subscription.
    pub fn unsubscribe(&self, ns: &Namespace, kind: SubscriptionKind, name: &[u8], mailbox: &Mailbox) {
        let mut all = self.subscriptions.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(subscriptions) = all.get_mut(ns).map(|by_kind| &mut by_kind[kind as usize])
            && let Some(mailboxes) = subscriptions.get_mut(name)
        {
            mailboxes.remove(&mailbox.connection);
            if mailboxes.is_empty() {
                subscriptions.remove(name);
            }
            self.record_change((ns.clone(), kind, Bytes::copy_from_slice(name)));
        }
    }

    fn record_change(&self, name: SubscriptionName) {
        let mut changes = lock(&self.changes);
        if changes.latest.len() == CHANGES_MAX {
            changes.latest.pop_front();
        }
        changes.latest.push_back(name);
        changes.version.send_modify(|version| *version += 1);
    }

    /// Follows the number of changes.
    #[doc(hidden)]
    pub fn version(&self) -> watch::Receiver<u64> {
        lock(&self.changes).version.subscribe()
    }

    /// Whether there is no subscription.
    #[doc(hidden)]
    pub fn is_empty(&self) -> bool {
        self.read().values().flatten().all(BTreeMap::is_empty)
    }

    /// The counts that have changed since a version, or all of them.
    #[doc(hidden)]
    pub fn changes_since(&self, known: Option<u64>) -> SubscriptionChanges {
        let all = self.read();
        let changes = lock(&self.changes);
        let version = *changes.version.borrow();
        let missed = known.and_then(|known| usize::try_from(version - known).ok()).filter(|missed| *missed <= changes.latest.len());
        let mut names = BTreeSet::new();
        match missed {
            Some(missed) => names.extend(changes.latest.iter().rev().take(missed).cloned()),
            None => {
                for (ns, [channels, patterns]) in all.iter() {
                    names.extend(channels.keys().map(|name| (ns.clone(), SubscriptionKind::Channel, name.clone())));
                    names.extend(patterns.keys().map(|name| (ns.clone(), SubscriptionKind::Pattern, name.clone())));
                }
            }
        }
        let with_count = |(ns, kind, name): SubscriptionName| {
            let count = all.get(&ns).and_then(|by_kind| by_kind[kind as usize].get(&name)).map_or(0, BTreeMap::len);
            (ns, kind, name, u32::try_from(count).unwrap_or(u32::MAX))
        };
        let is_empty = all.values().flatten().all(BTreeMap::is_empty);
        SubscriptionChanges { version, is_snapshot: missed.is_none(), is_empty, counts: names.into_iter().map(with_count).collect() }
    }

    fn for_each_receiver(&self, ns: &Namespace, channel: &[u8], mut visit: impl FnMut(Option<&Bytes>, &Arc<Mailbox>)) {
        let all = self.read();
        let Some([channels, patterns]) = all.get(ns) else { return };
        channels.get(channel).into_iter().flat_map(BTreeMap::values).for_each(|mailbox| visit(None, mailbox));
        for (pattern, mailboxes) in patterns.iter().filter(|(pattern, _)| glob_matches(pattern, channel)) {
            mailboxes.values().for_each(|mailbox| visit(Some(pattern), mailbox));
        }
    }

    /// Queues a message for each subscription that matches its channel.
    pub fn deliver(&self, ns: &Namespace, channel: &Bytes, payload: &Bytes) {
        let mut receivers = Vec::new();
        self.for_each_receiver(ns, channel, |pattern, mailbox| receivers.push((pattern.cloned(), Arc::clone(mailbox))));
        if receivers.is_empty() {
            return;
        }
        let bytes = channel.len() + payload.len() + receivers.len() * MESSAGE_OVERHEAD_BYTES;
        let is_memory_short = !self.memory.has_room(bytes);
        let payload = MemoryCharge::attach(&self.memory, bytes, payload.clone());
        for (pattern, mailbox) in receivers {
            mailbox.push(ChannelMessage { pattern, channel: channel.clone(), payload: payload.clone() }, is_memory_short);
        }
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
