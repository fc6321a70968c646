//! Quorum channels to other daemons.
//!
//! Proposers, movers and collectors send requests on channels that this daemon opened. Responses return on the same channel, so no response
//! survives a restart of either process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isochrone_gossip::{Channel, ChannelReceiver, ChannelSender, PeerBytes, PeerIdentity, Traffic};
use isochrone_ident::Backoff;
use isochrone_ident::{NodeId, lock};
use isochrone_quorum::{Answer, Configuration, Output, Request, nearest_quorum_micros};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::forwarding::{ForwardedProposal, ForwardedResult, ForwardingChannel, PendingForwards};
use super::outbox::{LinkOutbox, split_message};
use super::read_leases::{HolderMessage, IssuerMessage};
use super::read_records::BallotResponse;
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
/// A channel counts as idle once it has not been used for between one and two of these (M16).
const IDLE_CHECK: Duration = Duration::from_secs(15);

/// A message on a channel: a protocol message ([`Request`] or [`Answer`]), a forwarded proposal or its result, or a lease message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LinkMessage<R, W, B = (), L = ()> {
    /// A protocol request or response.
    Round(R),
    /// A forwarded proposal or its result.
    Wish(W),
    /// A read that wants no large record, or the ballot that it gets instead (Q22). Since cluster format 8.
    Ballot(B),
    /// A message about a read lease (Q23). Only daemons that know the setting `read_leases` send it.
    Lease(L),
}

/// A channel that this daemon opened.
#[derive(Debug)]
pub(crate) struct QuorumLink {
    pub(crate) outbox: LinkOutbox,
    pub(crate) pending_forwards: PendingForwards,
    /// Whether it was used since the last check.
    is_used: AtomicBool,
}

impl QuorumLink {
    pub(super) fn new(outbox: LinkOutbox) -> Arc<Self> {
        Arc::new(Self { outbox, pending_forwards: PendingForwards::default(), is_used: AtomicBool::new(true) })
    }
}

/// The place of one channel to a peer.
#[derive(Debug, Default)]
pub(crate) struct LinkSlot {
    /// For a channel that is opened on demand, it is set by the first message, which waits in its outbox until the channel is open.
    link: Option<Arc<QuorumLink>>,
    is_needed: Arc<Notify>,
}

/// The channels to one peer: foreground and bulk.
pub(crate) type QuorumLinks = [LinkSlot; 2];

fn slot_of(links: &mut QuorumLinks, class: Traffic) -> &mut LinkSlot {
    &mut links[usize::from(class == Traffic::Bulk)]
}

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

/// Keeps a channel to `peer` open while it is a member, or opens one on demand (M16).
pub(crate) async fn maintain_link(context: Arc<StrongPath>, peer: NodeId, class: Traffic) {
    let (mut backoff, mut has_broken) = (Backoff::new(PAUSE, context.local.options.backoff.1), false);
    while context.local.view.load().members.contains_key(&peer) {
        // What a broken channel has lost is sent again at once (Q19).
        let is_on_demand = !context.local.mesh.tuning().keeps_idle_streams && !std::mem::take(&mut has_broken);
        if is_on_demand && !is_needed(&context, peer, class).await {
            continue;
        }
        if let Ok(channel) = context.local.mesh.open(peer, wire::QUORUM, class).await {
            backoff.reset();
            let link = context.strong.link(peer, class);
            if !is_on_demand {
                context.strong.resend_to(peer, class);
            }
            tokio::select! {
                biased;
                () = run_channel(&context, peer, &link, channel) => has_broken = true,
                () = context.strong.unlink_when_idle(peer, class, &link) => continue,
            }
        }
        context.strong.unlink(peer, class);
        wait_for_peer(&context.local, peer, backoff.next_pause()).await;
    }
    context.strong.unlink(peer, class);
}

/// Waits for a message to `peer`. Returns `false` if the view changes first.
async fn is_needed(context: &StrongPath, peer: NodeId, class: Traffic) -> bool {
    let mut view = context.local.view_changed.subscribe();
    let notify = {
        let mut links = lock(&context.strong.links);
        let slot = slot_of(links.entry(peer).or_default(), class);
        if slot.link.is_some() || context.local.mesh.tuning().keeps_idle_streams {
            return true;
        }
        Arc::clone(&slot.is_needed)
    };
    tokio::select! {
        biased;
        () = notify.notified() => true,
        _ = view.changed() => false,
    }
}

/// Sends requests and receives responses until the channel breaks.
async fn run_channel(context: &StrongPath, peer: NodeId, link: &QuorumLink, channel: Channel) {
    let (out, mut incoming) = channel.split();
    let hear = async {
        while let Ok(Some(frame)) = incoming.message().await {
            let Ok(responses) = messages::<LinkMessage<Answer, ForwardedResult, BallotResponse, IssuerMessage>>(&frame) else {
                tracing::warn!(%peer, "cannot decode a quorum response; closing the channel");
                return;
            };
            link.pending_forwards.record_response();
            context.strong.run(responses.into_iter().filter_map(|responses| match responses {
                // Ignore responses that claim to come from another node.
                LinkMessage::Round(response) => (response.from.node == peer).then_some(QuorumWork::Response(response)),
                LinkMessage::Ballot(response) if response.from.node == peer => context.strong.complete_ballot(response),
                LinkMessage::Ballot(_) => None,
                LinkMessage::Lease(message) => Some(message.into_work(peer)),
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
            let requests = match messages::<LinkMessage<Request, ForwardedProposal, Request, HolderMessage>>(&frame) {
                Ok(requests) => requests,
                Err(reason) => {
                    tracing::warn!(peer = %from.node, %reason, "cannot decode a quorum request; closing the channel");
                    return;
                }
            };
            self.strong.run(requests.into_iter().filter_map(|requests| match requests {
                LinkMessage::Round(request) => Some(QuorumWork::Request { to: ReplyTo::Peer(Arc::clone(outbox)), request }),
                LinkMessage::Ballot(request) => Some(QuorumWork::Request { to: ReplyTo::BallotReader(Arc::clone(outbox)), request }),
                LinkMessage::Lease(message) => Some(message.into_work(from.node, ReplyTo::Peer(Arc::clone(outbox)))),
                LinkMessage::Wish(forwarded) => {
                    self.start_forwarded(&channel, forwarded);
                    None
                }
            }));
        }
    }
}

impl QuorumEngine {
    fn new_link(&self) -> Arc<QuorumLink> {
        QuorumLink::new(LinkOutbox::new(self.options.channel_queue, self.options.channel_queue_bytes))
    }

    /// Registers a new channel to a peer. Messages queued for an earlier one are lost.
    fn link(&self, peer: NodeId, class: Traffic) -> Arc<QuorumLink> {
        Arc::clone(slot_of(lock(&self.links).entry(peer).or_default(), class).link.get_or_insert_with(|| self.new_link()))
    }

    /// Returns once the link has been removed for lack of use.
    async fn unlink_when_idle(&self, peer: NodeId, class: Traffic, link: &QuorumLink) {
        loop {
            tokio::time::sleep(IDLE_CHECK).await;
            // Under the lock, so that the next message gets a new link.
            let mut links = lock(&self.links);
            if !self.mesh.tuning().keeps_idle_streams && !link.is_used.swap(false, Ordering::Relaxed) && link.pending_forwards.is_empty() {
                slot_of(links.entry(peer).or_default(), class).link = None;
                return;
            }
        }
    }

    /// Repeats on a new channel what the proposer sent on the previous one, or could not send (Q19). While another replica is down, each
    /// such request would otherwise cost its operation a step timeout.
    fn resend_to(&self, peer: NodeId, class: Traffic) {
        if Mutation::NoResend.is_planted(self.mutation) {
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
        let gone = lock(&self.links).get_mut(&peer).and_then(|links| slot_of(links, class).link.take());
        if let Some(link) = gone {
            link.outbox.close();
            link.pending_forwards.close();
        }
    }

    /// Whether a quorum of every slot has been reachable since startup. It also becomes true after one operation deadline, so that a
    /// partitioned daemon does not wait forever.
    pub(crate) fn has_reached_quorums(&self) -> bool {
        let is_linked = |node| node == self.me.node || !self.mesh.tuning().keeps_idle_streams || self.link_for(node, false).is_some();
        let is_in_reach = |set: &Arc<Configuration>| {
            nearest_quorum_micros(set, |member| self.round_trip_micros(member.node).filter(|_| is_linked(member.node))).is_some()
        };
        let has_met = self.began.elapsed() > self.options.deadline || {
            let sets = self.distinct_configurations();
            !sets.is_empty() && sets.iter().all(is_in_reach)
        };
        self.has_reached_quorums.fetch_or(has_met, Ordering::Relaxed) || has_met
    }

    /// The open channel to `peer` for this traffic class, if any. One that was closed as idle is opened if the peer is reachable.
    pub(crate) fn link_for(&self, peer: NodeId, is_bulk: bool) -> Option<Arc<QuorumLink>> {
        let mut links = lock(&self.links);
        let slot = &mut links.get_mut(&peer)?[usize::from(is_bulk)];
        if slot.link.is_none() && !self.mesh.tuning().keeps_idle_streams && self.mesh.is_connected(peer) {
            slot.link = Some(self.new_link());
            slot.is_needed.notify_one();
        }
        slot.link.clone().inspect(|link| link.is_used.store(true, Ordering::Relaxed))
    }

    /// Sends a request to a peer. If it cannot be queued, it is dropped, and the sender's timer retries it.
    pub(crate) fn send(&self, to: NodeId, request: &Request, is_bulk: bool) {
        self.send_message(to, &LinkMessage::<_, ()>::Round(request), is_bulk);
    }

    pub(super) fn send_message(&self, to: NodeId, message: &impl Serialize, is_bulk: bool) {
        self.meters.sent(wire::with_encoded(message, |message| {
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
