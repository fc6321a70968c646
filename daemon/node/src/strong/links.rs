//! Quorum channels to other daemons.
//!
//! Proposers, movers and collectors send requests on channels that this daemon opened. Responses return on the same channel, so no response
//! survives a restart of either process.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_gossip::{Channel, ChannelReceiver, ChannelSender, PeerBytes, PeerIdentity, Traffic};
use isochrone_ident::Backoff;
use isochrone_ident::{NodeId, lock};
use isochrone_quorum::{Answer, Configuration, Output, Request, nearest_quorum_micros};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::forwarding::{ForwardedProposal, ForwardedResult, ForwardingChannel, PendingForwards};
use super::outbox::{LinkOutbox, split_message};
use super::{QuorumEngine, QuorumWork, ReplyTo};
use crate::cluster::peers::wait_for_peer;
use crate::options::Mutation;
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// Larger messages, and those of slot moves, use the bulk connection so that they do not delay other traffic (M7).
pub(crate) const BULK_BYTES: usize = 64 << 10;
/// The initial delay before a broken channel is reopened. It grows to replication's maximum back-off, and ends early if the peer
/// reconnects.
const PAUSE: Duration = Duration::from_millis(20);

/// A message on a channel: a protocol message ([`Request`] or [`Answer`]), or a forwarded proposal or its result.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LinkMessage<R, W> {
    /// A protocol request or response.
    Round(R),
    /// A forwarded proposal or its result.
    Wish(W),
}

/// A channel that this daemon opened.
#[derive(Debug)]
pub(crate) struct QuorumLink {
    pub(crate) outbox: LinkOutbox,
    pub(crate) pending_forwards: PendingForwards,
}

/// The channels to one peer: foreground and bulk.
pub(crate) type QuorumLinks = (Option<Arc<QuorumLink>>, Option<Arc<QuorumLink>>);

/// Decodes the messages of a frame.
///
/// # Errors
/// The frame is truncated, or a message cannot be decoded.
pub(crate) fn messages<T: DeserializeOwned>(frame: &PeerBytes) -> Result<Vec<T>, ExchangeError> {
    let (mut decoded, mut rest) = (Vec::new(), &frame[..]);
    while !rest.is_empty() {
        let (message, later) = split_message(rest).ok_or(ExchangeError::Protocol("truncated frame"))?;
        decoded.push(wire::read_in(frame.version, message)?);
        rest = later;
    }
    Ok(decoded)
}

/// Sends queued messages until the channel breaks or the outbox is closed.
async fn pump(outbox: &LinkOutbox, mut out: ChannelSender) {
    while let Some(frame) = outbox.take().await {
        if out.send(frame).await.is_err() {
            return;
        }
    }
}

/// Keeps a channel to `peer` open while it is a member.
pub(crate) async fn maintain_link(context: Arc<StrongPath>, peer: NodeId, class: Traffic) {
    let mut backoff = Backoff::new(PAUSE, context.local.options.backoff.1);
    while context.local.view.load().members.contains_key(&peer) {
        if let Ok(channel) = context.local.mesh.open(peer, wire::QUORUM, class).await {
            backoff.reset();
            run_channel(&context, peer, class, channel).await;
        }
        wait_for_peer(&context.local, peer, backoff.next_pause()).await;
    }
    context.strong.unlink(peer, class);
}

/// Sends requests and receives responses until the channel breaks.
async fn run_channel(context: &StrongPath, peer: NodeId, class: Traffic, channel: Channel) {
    let (out, mut answers) = channel.split();
    let link = context.strong.link(peer, class);
    context.strong.resend_to(peer, class);
    let hear = async {
        while let Ok(Some(frame)) = answers.message().await {
            let Ok(responses) = messages::<LinkMessage<Answer, ForwardedResult>>(&frame) else {
                tracing::warn!(%peer, "cannot decode a quorum response; closing the channel");
                return;
            };
            link.pending_forwards.record_response();
            context.strong.run(responses.into_iter().filter_map(|responses| match responses {
                // Ignore responses that claim to come from another node.
                LinkMessage::Round(response) => (response.from.node == peer).then_some(QuorumWork::Response(response)),
                LinkMessage::Wish(back) => {
                    link.pending_forwards.end(back);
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
    /// Serves a peer's proposers, movers and collectors until the channel breaks.
    pub(crate) async fn serve_quorum(self: Arc<Self>, from: PeerIdentity, channel: Channel) {
        let (out, incoming) = channel.split();
        let outbox = Arc::new(LinkOutbox::new(self.local.options.strong.channel_queue, self.local.options.strong.channel_queue_bytes));
        tokio::select! {
            biased;
            () = pump(&outbox, out) => {}
            () = self.receive_requests(&from, incoming, &outbox) => {}
        }
        outbox.close();
        self.strong.cancel_forwarded(&outbox);
    }

    async fn receive_requests(&self, from: &PeerIdentity, mut incoming: ChannelReceiver, outbox: &Arc<LinkOutbox>) {
        let channel = Arc::new(ForwardingChannel { from: from.node, outbox: Arc::clone(outbox) });
        while let Ok(Some(frame)) = incoming.message().await {
            let requests = match messages::<LinkMessage<Request, ForwardedProposal>>(&frame) {
                Ok(requests) => requests,
                Err(reason) => {
                    tracing::warn!(peer = %from.node, %reason, "cannot decode a quorum request; closing the channel");
                    return;
                }
            };
            self.strong.run(requests.into_iter().filter_map(|requests| match requests {
                LinkMessage::Round(request) => Some(QuorumWork::Request { to: ReplyTo::Peer(Arc::clone(outbox)), request }),
                LinkMessage::Wish(forwarded) => {
                    self.start_forwarded(&channel, forwarded);
                    None
                }
            }));
        }
    }
}

impl QuorumEngine {
    /// Registers a new channel to a peer. Messages queued for an earlier one are lost.
    fn link(&self, peer: NodeId, class: Traffic) -> Arc<QuorumLink> {
        let outbox = LinkOutbox::new(self.options.channel_queue, self.options.channel_queue_bytes);
        let link = Arc::new(QuorumLink { outbox, pending_forwards: PendingForwards::default() });
        let mut links = lock(&self.links);
        let (small, bulk) = links.entry(peer).or_default();
        let place = if class == Traffic::Bulk { bulk } else { small };
        *place = Some(Arc::clone(&link));
        link
    }

    /// Repeats on a new channel what the proposer sent on the previous one, or could not send (Q19). While another replica is down, each
    /// such request would otherwise cost its operation a step timeout.
    fn resend_to(&self, peer: NodeId, class: Traffic) {
        if self.mutation == Some(Mutation::NoResend) {
            return;
        }
        let outputs = lock(&self.proposer).resend_to(peer);
        let Some(link) = self.link_for(peer, class == Traffic::Bulk) else { return };
        for output in outputs {
            let Output::Send { request, .. } = output else { continue };
            let message = wire::encode(&LinkMessage::<_, ()>::Round(&request));
            if (message.len() > BULK_BYTES) == (class == Traffic::Bulk) {
                self.meters.sent(link.outbox.push(&message));
            }
        }
    }

    fn unlink(&self, peer: NodeId, class: Traffic) {
        let mut links = lock(&self.links);
        let Some((small, bulk)) = links.get_mut(&peer) else { return };
        let gone = if class == Traffic::Bulk { bulk.take() } else { small.take() };
        drop(links);
        if let Some(link) = gone {
            link.outbox.close();
            link.pending_forwards.close();
        }
    }

    /// Whether a quorum of every slot has been reachable since startup. It also becomes true after one operation deadline, so that a
    /// partitioned daemon does not wait forever.
    pub(crate) fn has_reached_quorums(&self) -> bool {
        let is_linked = |node| node == self.me.node || self.link_for(node, false).is_some();
        let is_in_reach = |set: &Arc<Configuration>| {
            nearest_quorum_micros(set, |member| self.round_trip_micros(member.node).filter(|_| is_linked(member.node))).is_some()
        };
        let has_met = self.began.elapsed() > self.options.deadline || {
            let sets = self.distinct_configurations();
            !sets.is_empty() && sets.iter().all(is_in_reach)
        };
        self.has_reached_quorums.fetch_or(has_met, Ordering::Relaxed) || has_met
    }

    /// The open channel to `peer` for this traffic class, if any.
    pub(crate) fn link_for(&self, peer: NodeId, is_bulk: bool) -> Option<Arc<QuorumLink>> {
        let links = lock(&self.links);
        let (small, bulk) = links.get(&peer)?;
        if is_bulk { bulk.clone() } else { small.clone() }
    }

    /// Sends a request to a peer. If it cannot be queued, it is dropped, and the sender's timer retries it.
    pub(crate) fn send(&self, to: NodeId, request: &Request, is_bulk: bool) {
        self.meters.sent(wire::with_encoded(&LinkMessage::<_, ()>::Round(request), |message| {
            self.link_for(to, is_bulk || message.len() > BULK_BYTES).is_some_and(|link| link.outbox.push(message))
        }));
    }

    /// Sends an acceptor's response to a peer.
    pub(crate) fn reply(&self, outbox: &LinkOutbox, response: &Answer) {
        self.meters.sent(wire::with_encoded(&LinkMessage::<_, ()>::Round(response), |message| outbox.push(message)));
    }

    /// Sends a peer the result of a proposal that it forwarded.
    pub(crate) fn send_forwarded_result(&self, outbox: &LinkOutbox, back: ForwardedResult) {
        self.meters.sent(wire::with_encoded(&LinkMessage::<(), _>::Wish(back), |message| outbox.push(message)));
    }
}
