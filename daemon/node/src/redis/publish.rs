//! Sends published messages to the subscribers of all daemons, at most once and in the order of publication at each daemon.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_gossip::{Channel, Traffic};
use isochrone_ident::{Namespace, NodeId, lock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::RedisPath;
use super::messages::PublishedMessage;
use crate::cluster::local::{LocalNode, stopped};
use crate::wire;

/// The limits of the queue for one peer. Further messages are dropped.
const QUEUE_MESSAGES: usize = 65_536;
const QUEUE_BYTES: usize = 32 << 20;
/// A stream without messages is closed after this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream on which a message cannot be sent for this long is closed, and its queue is dropped.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

type QueuedMessage = (Bytes, OwnedSemaphorePermit);

struct PeerQueue {
    messages: mpsc::Sender<QueuedMessage>,
    bytes: Arc<Semaphore>,
}

/// The queues of the peers to which something was published recently.
#[derive(Default)]
pub(super) struct PeerQueues(Mutex<BTreeMap<NodeId, PeerQueue>>);

impl RedisPath {
    pub(super) fn publish(&self, ns: &Namespace, channel: Bytes, payload: Bytes) {
        self.state.channels.deliver(ns, &channel, &payload);
        let peers = self.local.others();
        if peers.is_empty() {
            return;
        }
        let message = wire::encode(&PublishedMessage { ns: ns.clone(), channel, payload });
        let mut queues = lock(&self.state.peer_queues.0);
        queues.retain(|_, queue| !queue.messages.is_closed());
        for peer in peers {
            let queued = (self.local.mesh.is_connected(peer) && message.len() <= self.local.options.frame_bytes).then(|| {
                let queue = queues.entry(peer).or_insert_with(|| start_stream(&self.local, peer));
                let permit = Arc::clone(&queue.bytes).try_acquire_many_owned(u32::try_from(message.len()).ok()?).ok()?;
                queue.messages.try_send((message.clone(), permit)).ok()
            });
            if queued.flatten().is_none() {
                metrics::counter!("isochrone_redis_messages_dropped_total").increment(1);
            }
        }
    }

    /// Serves a peer's stream of published messages.
    pub(crate) async fn receive_published(self: Arc<Self>, channel: Channel) {
        let ((_out, mut frames), mut stopping) = (channel.split(), self.local.stopping());
        let receive = async {
            while let Ok(Some(frame)) = frames.message().await
                && let Ok(PublishedMessage { ns, channel, payload }) = wire::read(&frame)
            {
                self.state.channels.deliver(&ns, &channel, &payload);
            }
        };
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => {}
            () = receive => {}
        }
    }
}

fn start_stream(local: &Arc<LocalNode>, peer: NodeId) -> PeerQueue {
    let (messages, mut queue) = mpsc::channel::<QueuedMessage>(QUEUE_MESSAGES);
    let mesh = local.mesh.clone();
    // A connection that the stream opens must live on the mesh's runtime.
    let _runtime = local.runtime.enter();
    local.spawn(async move {
        let open =
            || async { timeout(SEND_TIMEOUT, mesh.open(peer, wire::REDIS, Traffic::Foreground)).await.ok()?.ok().map(Channel::split) };
        let (mut stream, mut incarnation) = (None, None);
        loop {
            let Ok(next) = timeout(IDLE_TIMEOUT, queue.recv()).await else {
                queue.close();
                continue;
            };
            let Some((message, _permit)) = next else { return };
            // The stream to a peer that has restarted would swallow this message.
            if std::mem::replace(&mut incarnation, mesh.reachable_incarnation(peer)) != incarnation {
                stream = None;
            }
            // A failed send has delivered nothing, so the message gets one more try on a new stream.
            for _ in 0..2 {
                let Some((mut out, responses)) = (if stream.is_some() { stream.take() } else { open().await }) else { return };
                match timeout(SEND_TIMEOUT, out.send(message.clone())).await {
                    Ok(Ok(())) => stream = Some((out, responses)),
                    Ok(Err(_)) => continue,
                    Err(_) => return,
                }
                break;
            }
        }
    });
    PeerQueue { messages, bytes: Arc::new(Semaphore::new(QUEUE_BYTES)) }
}
