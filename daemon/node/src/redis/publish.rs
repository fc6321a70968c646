//! Sends messages and keyspace events to the subscribers of all daemons, at most once and in the order of publication at each daemon.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use isochrone_command::RedisDatabase;
use isochrone_gossip::{Channel, ServiceId, Traffic};
use isochrone_ident::{Key, Namespace, NodeId, lock};
use isochrone_redis::Reply;
use isochrone_redis::internal::{CommandResult, Notice};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, timeout};

use super::RedisPath;
use super::messages::{EarlierWrites, MessageFrame, PublishedMessage};
use crate::cluster::format::REDIS_NOTICES;
use crate::cluster::local::stopped;
use crate::options::Mutation;
use crate::wire;

/// The limits of the queue for one peer. Further messages are dropped.
const QUEUE_MESSAGES: usize = 65_536;
const QUEUE_BYTES: usize = 32 << 20;
/// A stream without messages is closed after this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream on which a message cannot be sent for this long is closed, and its queue is dropped.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the messages that have arrived wait for their writes. Those behind them can wait twice as long.
const WRITES_WAIT: Duration = Duration::from_secs(3);
/// The size of one peer's waiting messages at which its stream pauses.
const WAITING_BYTES: usize = 4 << 20;

struct QueuedMessage {
    number: u64,
    frame: Bytes,
    _permit: OwnedSemaphorePermit,
}

struct PeerQueue {
    service: ServiceId,
    messages: mpsc::Sender<QueuedMessage>,
    bytes: Arc<Semaphore>,
}

impl PeerQueue {
    fn is_half_empty(&self) -> bool {
        self.messages.capacity() > QUEUE_MESSAGES / 2 && self.bytes.available_permits() > QUEUE_BYTES / 2
    }
}

/// The queues of the peers to which something was published recently.
#[derive(Default)]
pub(super) struct PeerQueues(Mutex<BTreeMap<NodeId, PeerQueue>>);

impl RedisPath {
    /// Publishes the messages of commands, and returns their replies.
    pub(crate) fn publish_all(self: &Arc<Self>, database: &RedisDatabase, mut results: Vec<CommandResult>) -> Vec<Reply> {
        for notice in results.iter_mut().flat_map(|result| result.notices.drain(..)) {
            if let Notice::Message { channel, payload } = notice {
                self.publish(database.channel_namespace(), channel, payload);
            }
        }
        results.into_iter().map(|result| result.reply).collect()
    }

    pub(crate) fn publish(self: &Arc<Self>, ns: &Namespace, channel: Bytes, payload: Bytes) {
        self.state.channels.deliver(ns, &channel, &payload);
        let peers = self.local.others();
        if peers.is_empty() {
            return;
        }
        let message = PublishedMessage { ns: ns.clone(), channel, payload };
        let service = if self.local.has_format(REDIS_NOTICES) { wire::MESSAGES } else { wire::REDIS };
        let message = if service == wire::MESSAGES { wire::encode(&MessageFrame::Message(message)) } else { wire::encode(&message) };
        self.enqueue(peers, service, &message);
    }

    pub(crate) fn publish_event(self: &Arc<Self>, ns: &Namespace, key: &[u8], name: Option<Bytes>, revision: Option<u64>) {
        if !self.has_event_listeners() {
            return;
        }
        let Ok(key) = Key::long(key) else { return };
        // The clock has observed that of the key's home.
        let through = revision.unwrap_or_else(|| self.local.stamps.last().0);
        let frame = MessageFrame::Event { ns: ns.clone(), key, name, through };
        self.cover_writes(&frame);
        self.deliver(&frame);
        let mut peers = self.event_listeners(ns);
        // The store makes up for a dropped event, but not for a dropped message.
        peers.retain(|peer| lock(&self.state.peer_queues.0).get(peer).is_none_or(PeerQueue::is_half_empty));
        if !peers.is_empty() && self.local.has_format(REDIS_NOTICES) {
            self.enqueue(peers, wire::MESSAGES, &wire::encode(&frame));
        }
    }

    /// Call it as soon as a frame arrives, so that the store does not report the same write while the frame waits.
    fn cover_writes(&self, frame: &MessageFrame) {
        if let MessageFrame::Event { ns, key, through, .. } = frame {
            self.watching.watches.listeners.notify(ns, |listener| listener.covered(key, *through));
        }
    }

    fn deliver(&self, frame: &MessageFrame) {
        match frame {
            MessageFrame::Message(message) => self.state.channels.deliver(&message.ns, &message.channel, &message.payload),
            MessageFrame::Event { ns, key, name: Some(name), .. } => {
                self.watching.watches.listeners.notify(ns, |listener| listener.event(key, name))
            }
            MessageFrame::Event { name: None, .. } | MessageFrame::After(_) => {}
        }
    }

    fn enqueue(self: &Arc<Self>, peers: impl IntoIterator<Item = NodeId>, service: ServiceId, message: &Bytes) {
        let mut queues = lock(&self.state.peer_queues.0);
        let number = self.state.message_order.published.fetch_add(1, Ordering::AcqRel);
        queues.retain(|_, queue| !queue.messages.is_closed() && queue.service == service);
        for peer in peers {
            let queued = (self.local.mesh.is_connected(peer) && message.len() <= self.local.options.frame_bytes).then(|| {
                let queue = queues.entry(peer).or_insert_with(|| self.start_stream(peer, service));
                let permit = Arc::clone(&queue.bytes).try_acquire_many_owned(u32::try_from(message.len()).ok()?).ok()?;
                queue.messages.try_send(QueuedMessage { number, frame: message.clone(), _permit: permit }).ok()
            });
            if queued.flatten().is_none() {
                metrics::counter!("isochrone_redis_messages_dropped_total").increment(1);
            }
        }
    }

    /// Serves a peer's stream of published messages.
    pub(crate) async fn receive_published(self: Arc<Self>, service: ServiceId, channel: Channel) {
        let (_out, mut frames) = channel.split();
        let mut stopping = self.local.stopping();
        let capacity = &Semaphore::new(WAITING_BYTES);
        let (arrived, waiting) = mpsc::channel(QUEUE_MESSAGES);
        let path = &*self;
        let receive = async move {
            while let Ok(Some(bytes)) = frames.message().await {
                let frame = if service == wire::MESSAGES { wire::read(&bytes) } else { wire::read(&bytes).map(MessageFrame::Message) };
                let frame = frame.ok()?;
                path.cover_writes(&frame);
                let permit = capacity.acquire_many((size_of::<MessageFrame>() + bytes.len()).min(WAITING_BYTES) as u32).await;
                arrived.send((frame, permit.ok()?)).await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => {}
            _ = join(receive, self.deliver_after_writes(waiting)) => {}
        }
    }

    /// All messages that have arrived share one wait (R13).
    async fn deliver_after_writes(&self, mut waiting: mpsc::Receiver<(MessageFrame, SemaphorePermit<'_>)>) {
        let channels = &self.state.channels;
        let mut unconfirmed = None;
        let mut frames = Vec::new();
        while waiting.recv_many(&mut frames, QUEUE_MESSAGES).await > 0 {
            let mut messages = Vec::new();
            for (frame, permit) in std::mem::take(&mut frames) {
                match frame {
                    MessageFrame::After(writes) => unconfirmed = Some(writes),
                    MessageFrame::Message(message) if channels.receiver_count(&message.ns, &message.channel) == 0 => {}
                    message => messages.push((message, permit)),
                }
            }
            if let Some(writes) = &unconfirmed
                && !messages.is_empty()
                && !self.local.options.has_planted_bug(Mutation::MessageBeforeWrites)
            {
                if self.await_readable_in_region(writes, Instant::now() + WRITES_WAIT).await {
                    unconfirmed = None;
                } else {
                    metrics::counter!("isochrone_redis_messages_unordered_total").increment(messages.len() as u64);
                }
            }
            for (message, _) in messages {
                self.deliver(&message);
            }
        }
    }

    fn start_stream(self: &Arc<Self>, peer: NodeId, service: ServiceId) -> PeerQueue {
        let (messages, queue) = mpsc::channel(QUEUE_MESSAGES);
        // A connection that the stream opens must live on the mesh's runtime.
        let _runtime = self.local.runtime.enter();
        self.local.spawn(Arc::clone(self).send_messages(peer, service, queue));
        PeerQueue { service, messages, bytes: Arc::new(Semaphore::new(QUEUE_BYTES)) }
    }

    async fn send_messages(self: Arc<Self>, peer: NodeId, service: ServiceId, mut queue: mpsc::Receiver<QueuedMessage>) {
        let mesh = &self.local.mesh;
        let names_writes = service == wire::MESSAGES && !self.is_in_region(&self.local.view.load(), peer);
        let open = || async {
            let channel = timeout(SEND_TIMEOUT, mesh.open(peer, service, Traffic::Foreground)).await.ok()?.ok()?;
            Some((channel.split(), EarlierWrites::default()))
        };
        let mut stream = None;
        let mut incarnation = None;
        let mut writes = EarlierWrites::default();
        // The number of the first message for which `writes` may lack something.
        let mut covered = 0;
        loop {
            let Ok(next) = timeout(IDLE_TIMEOUT, queue.recv()).await else {
                queue.close();
                continue;
            };
            let Some(message) = next else { return };
            if names_writes && message.number >= covered {
                (covered, writes) = self.writes_before(message.number).await;
            }
            // The stream to a peer that has restarted would swallow this message.
            if std::mem::replace(&mut incarnation, mesh.reachable_incarnation(peer)) != incarnation {
                stream = None;
            }
            // A failed send has delivered nothing, so the message gets one more try on a new stream.
            for _ in 0..2 {
                if stream.is_none() {
                    stream = open().await;
                }
                let Some(((out, _), named)) = &mut stream else { return };
                let send = async {
                    if *named != writes {
                        out.send(wire::encode(&MessageFrame::After(writes.clone()))).await?;
                        named.clone_from(&writes);
                    }
                    out.send(message.frame.clone()).await
                };
                match timeout(SEND_TIMEOUT, send).await {
                    Ok(Ok(())) => break,
                    Ok(Err(_)) => stream = None,
                    Err(_) => return,
                }
            }
        }
    }
}
