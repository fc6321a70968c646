//! Channels to the other daemons: what proposers, movers and collectors ask goes out on channels that this daemon opened, and is answered on the same
//! ones, so that no answer outlives either of the two processes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use isochrone_gossip::{Channel, ChannelReceiver, ChannelSender, PeerBytes, PeerIdentity, Traffic};
use isochrone_ident::Backoff;
use isochrone_ident::{NodeId, lock};
use isochrone_quorum::{Answer, Configuration, Request, nearest_quorum_micros};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::handover::{HandedBack, HandedWishes, WishHandover};
use super::outbox::LinkOutbox;
use super::{QuorumEngine, QuorumWork, ReplyTo};
use crate::cluster::peers::wait_for_peer;
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// Messages above this, and those of moves, go on the bulk connection, where they delay nothing else (M7).
pub(crate) const BULK_BYTES: usize = 64 << 10;
/// As many messages go into a frame as make up this.
const FRAME_BYTES: usize = 64 << 10;
/// A channel that broke is opened again after this, or as soon as the peer is back; up to the longest pause of replication.
const PAUSE: Duration = Duration::from_millis(20);

/// What is said on a channel: of a round of the protocol (a [`Request`], an [`Answer`]), or of a wish that was handed over.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LinkMessage<R, W> {
    Round(R),
    Wish(W),
}

/// A channel that this daemon opened.
#[derive(Debug)]
pub(crate) struct QuorumLink {
    pub(crate) outbox: LinkOutbox,
    pub(crate) wishes: HandedWishes,
}

/// Those to one peer: for what is small, and for what is bulky.
pub(crate) type QuorumLinks = (Option<Arc<QuorumLink>>, Option<Arc<QuorumLink>>);

/// Puts a message behind those that are in the frame already: its length as four bytes, then itself.
fn append(frame: &mut BytesMut, message: &Bytes) {
    frame.extend_from_slice(&u32::try_from(message.len()).unwrap_or(u32::MAX).to_le_bytes());
    frame.extend_from_slice(message);
}

/// The messages of a frame, understood.
///
/// # Errors
/// What is wrong with it, in words.
pub(crate) fn messages<T: DeserializeOwned>(mut frame: PeerBytes) -> Result<Vec<T>, ExchangeError> {
    let mut understood = Vec::new();
    while !frame.is_empty() {
        let length = frame
            .get(..4)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_le_bytes)
            .ok_or(ExchangeError::Protocol("a frame that ends in a length"))?;
        let end = 4 + length as usize;
        let message = frame.get(4..end).ok_or(ExchangeError::Protocol("a frame that ends in a message"))?;
        understood.push(wire::read(&frame.with(frame.bytes.slice_ref(message)))?);
        bytes::Buf::advance(&mut frame.bytes, end);
    }
    Ok(understood)
}

/// Sends what waits until the channel breaks or the outbox is closed.
async fn pump(outbox: &LinkOutbox, mut out: ChannelSender) {
    while let Some(messages) = outbox.take(FRAME_BYTES).await {
        let mut frame = BytesMut::with_capacity(messages.iter().map(|message| message.len() + 4).sum());
        messages.iter().for_each(|message| append(&mut frame, message));
        if out.send(frame.freeze()).await.is_err() {
            return;
        }
    }
}

/// Keeps a channel to a peer for as long as it is a member.
pub(crate) async fn keep(context: Arc<StrongPath>, peer: NodeId, class: Traffic) {
    let mut backoff = Backoff::new(PAUSE, context.local.options.backoff.1);
    while context.local.view.load().members.contains_key(&peer) {
        if let Ok(channel) = context.local.mesh.open(peer, wire::QUORUM, class).await {
            backoff.reset();
            converse(&context, peer, class, channel).await;
        }
        wait_for_peer(&context.local, peer, backoff.next_pause()).await;
    }
    context.strong.unlink(peer, class);
}

/// Asks and hears answers until the channel breaks.
async fn converse(context: &StrongPath, peer: NodeId, class: Traffic, channel: Channel) {
    let (out, mut answers) = channel.split();
    let link = context.strong.link(peer, class);
    let hear = async {
        while let Ok(Some(frame)) = answers.message().await {
            let Ok(told) = messages::<LinkMessage<Answer, HandedBack>>(frame) else {
                tracing::warn!(%peer, "an answer on the quorum path cannot be understood; its channel is closed");
                return;
            };
            context.strong.run(told.into_iter().filter_map(|told| match told {
                // Whoever speaks for somebody else is not believed.
                LinkMessage::Round(answer) => (answer.from.node == peer).then_some(QuorumWork::Told(answer)),
                LinkMessage::Wish(back) => {
                    link.wishes.end(back);
                    None
                }
            }));
        }
    };
    tokio::select! {
        biased;
        () = pump(&link.outbox, out) => {}
        () = hear => {}
    }
    context.strong.unlink(peer, class);
}

impl StrongPath {
    /// Answers a peer's proposers, movers and collectors until its channel breaks.
    pub(crate) async fn serve_quorum(self: Arc<Self>, from: PeerIdentity, channel: Channel) {
        let (out, asks) = channel.split();
        let outbox = Arc::new(LinkOutbox::new(self.local.options.strong.channel_queue, self.local.options.strong.channel_queue_bytes));
        tokio::select! {
            biased;
            () = pump(&outbox, out) => {}
            () = self.hear_asks(&from, asks, &outbox) => {}
        }
        outbox.close();
    }

    async fn hear_asks(self: &Arc<Self>, from: &PeerIdentity, mut asks: ChannelReceiver, outbox: &Arc<LinkOutbox>) {
        // Those that are left when the channel breaks end with it.
        let mut wishes = JoinSet::new();
        while let Ok(Some(frame)) = asks.message().await {
            let asked = match messages::<LinkMessage<Request, WishHandover>>(frame) {
                Ok(asked) => asked,
                Err(reason) => {
                    tracing::warn!(peer = %from.node, %reason, "a request on the quorum path cannot be understood; its channel is closed");
                    return;
                }
            };
            while wishes.try_join_next().is_some() {}
            self.strong.run(asked.into_iter().filter_map(|asked| match asked {
                LinkMessage::Round(request) => Some(QuorumWork::Ask { to: ReplyTo::Peer(Arc::clone(outbox)), request }),
                LinkMessage::Wish(handover) => {
                    if wishes.len() < self.local.options.strong.channel_queue {
                        wishes.spawn(Arc::clone(self).take_over(from.node, handover, Arc::clone(outbox)));
                    } else {
                        self.strong.hand_back(outbox, HandedBack::refused(&handover));
                    }
                    None
                }
            }));
        }
    }
}

impl QuorumEngine {
    /// A peer's channel, made anew: what waited for an earlier one is gone with it.
    fn link(&self, peer: NodeId, class: Traffic) -> Arc<QuorumLink> {
        let outbox = LinkOutbox::new(self.options.channel_queue, self.options.channel_queue_bytes);
        let link = Arc::new(QuorumLink { outbox, wishes: HandedWishes::default() });
        let mut links = lock(&self.links);
        let (small, bulk) = links.entry(peer).or_default();
        let place = if class == Traffic::Bulk { bulk } else { small };
        *place = Some(Arc::clone(&link));
        link
    }

    fn unlink(&self, peer: NodeId, class: Traffic) {
        let mut links = lock(&self.links);
        let Some((small, bulk)) = links.get_mut(&peer) else { return };
        let gone = if class == Traffic::Bulk { bulk.take() } else { small.take() };
        drop(links);
        if let Some(link) = gone {
            link.outbox.close();
            link.wishes.close();
        }
    }

    /// Whether a quorum of every slot has been in reach since the start. A daemon that is cut off waits for that no longer than an operation would.
    pub(crate) fn has_met_quorums(&self) -> bool {
        let is_linked = |node| node == self.me.node || self.link_for(node, false).is_some();
        let is_in_reach = |set: &Arc<Configuration>| {
            nearest_quorum_micros(set, |member| self.micros_to(member.node).filter(|_| is_linked(member.node))).is_some()
        };
        let has_met = self.began.elapsed() > self.options.deadline || {
            let sets = self.distinct_configurations();
            !sets.is_empty() && sets.iter().all(is_in_reach)
        };
        self.has_met_quorums.fetch_or(has_met, Ordering::Relaxed) || has_met
    }

    /// The channel on which a message goes to a peer, if there is one now.
    pub(crate) fn link_for(&self, peer: NodeId, is_bulk: bool) -> Option<Arc<QuorumLink>> {
        let links = lock(&self.links);
        let (small, bulk) = links.get(&peer)?;
        if is_bulk { bulk.clone() } else { small.clone() }
    }

    /// Sends a request to a peer. One that cannot be sent now is dropped: its asker's timer asks again.
    pub(crate) fn send(&self, to: NodeId, request: &Request, is_bulk: bool) {
        let message = wire::encode(&LinkMessage::<_, ()>::Round(request));
        let link = self.link_for(to, is_bulk || message.len() > BULK_BYTES);
        self.meters.sent(link.is_some_and(|link| link.outbox.push(message)));
    }

    /// Answers a request of a peer.
    pub(crate) fn reply(&self, outbox: &LinkOutbox, answer: &Answer) {
        self.meters.sent(outbox.push(wire::encode(&LinkMessage::<_, ()>::Round(answer))));
    }

    /// Says how a wish ended that a peer has handed over.
    pub(crate) fn hand_back(&self, outbox: &LinkOutbox, back: HandedBack) {
        self.meters.sent(outbox.push(wire::encode(&LinkMessage::<(), _>::Wish(back))));
    }
}
