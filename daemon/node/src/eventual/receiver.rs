//! The receiving end of replication. Each peer has one active stream, and a batch is made durable before it is acknowledged (E5).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use isochrone_gossip::{Channel, ChannelSender, PeerBytes, PeerIdentity};
use isochrone_ident::{Epoch, Hlc, NodeId, lock};
use isochrone_replica::{ReportedWatermarks, Sequence};
use isochrone_store::internal::ReplicatedCache;
use tokio::sync::{OwnedMutexGuard, watch};

use super::batch_commit::{BatchError, Stored};
use super::change_order::{BatchTurn, ChangeOrder};
use super::compression::decompress;
use crate::cluster::local::LocalNode;
use crate::cluster::local::stopped;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::cache::evictions;
use crate::eventual::merge::StateExchange;
use crate::eventual::repair::AntiEntropy;
use crate::eventual::write::WritePath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;
use crate::wire::{self, AnsweredRequest, ReplicationItem, ReplicationMessage, ReplicationResponse};

/// How long a stream waits for the store to register the writes that it has accepted.
const BACKLOG_PAUSE: Duration = Duration::from_millis(2);

/// Merges peers' operation logs into the store, and records their heartbeats.
pub(crate) struct ReplicationReceiver {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) streams: IncomingStreams,
}

#[derive(Default)]
struct PeerStreams {
    stream_lock: Arc<tokio::sync::Mutex<()>>,
    newest: u64,
}

/// Serves at most one stream per peer at a time.
///
/// A new stream ends the old one, and waits for its in-flight work to finish. Otherwise a state from the old stream could be merged after
/// the peer has learned from the new one that everything is delivered, and after the tombstone that superseded the state has been dropped
/// (E7).
pub(crate) struct IncomingStreams {
    peers: Mutex<BTreeMap<NodeId, PeerStreams>>,
    changed: watch::Sender<u64>,
}

struct StreamGuard {
    number: u64,
    _exclusive: OwnedMutexGuard<()>,
}

impl IncomingStreams {
    /// No streams yet.
    pub(crate) fn new() -> Self {
        Self { peers: Mutex::default(), changed: watch::Sender::new(0) }
    }

    async fn enter(&self, peer: NodeId) -> StreamGuard {
        let (number, stream_lock) = {
            let mut peers = lock(&self.peers);
            let streams = peers.entry(peer).or_default();
            streams.newest += 1;
            (streams.newest, Arc::clone(&streams.stream_lock))
        };
        self.changed.send_modify(|n| *n += 1);
        StreamGuard { number, _exclusive: stream_lock.lock_owned().await }
    }

    fn is_superseded(&self, peer: NodeId, guard: &StreamGuard) -> bool {
        lock(&self.peers).get(&peer).is_some_and(|streams| streams.newest > guard.number)
    }
}

/// The work that a frame requires.
enum FrameWork {
    /// Work that must complete in frame order.
    Ordered(BoxFuture<'static, FrameDone>),
    /// Run anti-entropy with the sender, which has trimmed its log up to this position.
    CatchUp(Sequence),
    /// Wait for the next frame.
    Nothing,
}

/// The result of a frame. Results are handled in stream order.
enum FrameDone {
    Respond(ReplicationResponse),
    Watermarks(ReportedWatermarks, Epoch),
}

impl ReplicationReceiver {
    /// Serves a peer's replication stream until it ends or a newer one replaces it.
    pub(crate) async fn receive_replication(self: Arc<Self>, peer: PeerIdentity, channel: Channel) {
        let guard = self.streams.enter(peer.node).await;
        let (mut out, frames) = channel.split();
        let mut frames = FrameQueue::of(frames);
        let mut waiting: FuturesOrdered<BoxFuture<'static, FrameDone>> = FuturesOrdered::new();
        let mut pieces = Vec::new();
        let mut order = ChangeOrder::default();
        let mut catching_up = FuturesUnordered::new();
        // The heartbeats that were in flight when a batch was skipped do not hold.
        let mut has_skipped = false;
        let (mut changed, mut stopping) = (self.streams.changed.subscribe(), self.local.stopping());
        while !self.streams.is_superseded(peer.node, &guard) {
            let is_backlogged = self.states.store.is_backlogged();
            tokio::select! {
                biased;
                () = stopped(&mut stopping) => break,
                Some(done) = waiting.next(), if !waiting.is_empty() => {
                    has_skipped |= matches!(done, FrameDone::Respond(ReplicationResponse::Skipped { .. }));
                    if has_skipped && matches!(done, FrameDone::Watermarks(..)) {
                        continue;
                    }
                    if !self.finish_frame(&peer, done, &mut out).await {
                        break;
                    }
                }
                Some(response) = catching_up.next(), if !catching_up.is_empty() => {
                    if out.send(wire::encode(&response)).await.is_err() { break }
                }
                () = tokio::time::sleep(BACKLOG_PAUSE), if is_backlogged => {}
                frame = frames.next(), if !is_backlogged && waiting.len() < self.local.options.window => match frame {
                    Some(Ok(bytes)) => match self.frame(&peer, &bytes, &mut pieces, &mut order) {
                        Ok(FrameWork::Nothing) => {}
                        Ok(FrameWork::Ordered(work)) => {
                            waiting.push_back(work);
                            // Storing a cache's batch never waits, so a backlog would keep the connections from running (C7).
                            if frames.is_backlogged() {
                                tokio::task::yield_now().await;
                            }
                        }
                        // Runs concurrently with incoming writes, because it may take minutes.
                        Ok(FrameWork::CatchUp(through)) => {
                            has_skipped = false;
                            catching_up.clear();
                            catching_up.push(Arc::clone(&self.anti_entropy).catch_up_after_lapse(peer.node, through));
                        }
                        Err(reason) => {
                            tracing::warn!(peer = %peer.node, region = %peer.region, %reason, "closing a replication stream");
                            break;
                        }
                    },
                    None | Some(Err(_)) => break,
                },
                _ = changed.changed() => {}
            }
        }
        drop(catching_up);
        while waiting.next().await.is_some() {}
    }

    fn frame(
        self: &Arc<Self>,
        peer: &PeerIdentity,
        bytes: &PeerBytes,
        pieces: &mut Vec<u8>,
        order: &mut ChangeOrder,
    ) -> Result<FrameWork, ExchangeError> {
        let mut message = wire::read(bytes)?;
        if let ReplicationMessage::Piece { bytes: piece, is_last } = &message {
            crate::cluster::pieces::gather(pieces, piece, self.local.options.frame_bytes)?;
            if *is_last {
                message = wire::read(&bytes.with(std::mem::take(pieces).into()))?;
            }
        }
        if let ReplicationMessage::Compressed { length, bytes: compressed } = &message {
            message = wire::read(&bytes.with(decompress(compressed, *length, self.local.options.frame_bytes)?))?;
        }
        if matches!(message, ReplicationMessage::Batch { .. } | ReplicationMessage::Heartbeat { .. }) {
            self.states.operations.recovery.host.heard_from(peer.node);
        }
        match message {
            ReplicationMessage::Piece { .. } => Ok(FrameWork::Nothing),
            ReplicationMessage::Compressed { .. } => Err(ExchangeError::Protocol("a batch is compressed twice")),
            ReplicationMessage::Heartbeat { heard, epoch, .. } => {
                Ok(FrameWork::Ordered(Box::pin(std::future::ready(FrameDone::Watermarks(heard, epoch)))))
            }
            ReplicationMessage::Lapsed { through } => Ok(FrameWork::CatchUp(through)),
            ReplicationMessage::Uses(report, tags) => {
                self.states.store.record_uses(report, &tags.into_tags());
                Ok(FrameWork::Nothing)
            }
            ReplicationMessage::Batch { through, items, answers } => {
                let mut items = evictions::unpack(items, peer.node)?;
                let is_planted = self.local.options.has_planted_bug(Mutation::UnorderedChanges);
                let turn = if is_planted { BatchTurn::default() } else { order.enter(&mut items) };
                let context = Arc::clone(self);
                let peer = peer.clone();
                Ok(FrameWork::Ordered(Box::pin(async move {
                    FrameDone::Respond(context.apply_batch(&peer, through, items, answers, turn).await)
                })))
            }
        }
    }

    /// Applies a heartbeat or sends a batch's response. Returns `false` to end the stream.
    async fn finish_frame(&self, peer: &PeerIdentity, done: FrameDone, out: &mut ChannelSender) -> bool {
        match done {
            FrameDone::Watermarks(heard, epoch) => {
                self.record_watermarks(peer.node, heard, epoch);
                true
            }
            FrameDone::Respond(response) => {
                let refused = matches!(response, ReplicationResponse::Refused { .. });
                out.send(wire::encode(&response)).await.is_ok() && !refused
            }
        }
    }

    /// Records a peer's watermarks, as far as they are valid in this node's epoch.
    ///
    /// `sent_through` counts only if the epochs are equal, because the peer chose what to send under its own epoch. If ours is later, the
    /// peer does not know everything that we need. If ours is earlier, as after a restart, we may serve slots that are not replicated to us
    /// any more, and may not know all writers.
    ///
    /// `stable_through` refers to the replicas of the peer's epoch. It does not count if ours is earlier, because we may consider a node a
    /// replica that is not one any more and did not receive the writes (E7).
    fn record_watermarks(&self, peer: NodeId, heard: ReportedWatermarks, epoch: Epoch) {
        let own = self.local.view.load().phase_number();
        let sent_through = if epoch == own { heard.sent_through } else { Hlc::ZERO };
        let stable_through = if epoch <= own { heard.stable_through } else { Hlc::ZERO };
        self.watermarks.with_horizon(|horizon| horizon.hear(peer, ReportedWatermarks { sent_through, stable_through }));
    }

    /// Commits a batch.
    async fn apply_batch(
        &self,
        peer: &PeerIdentity,
        through: Sequence,
        items: Vec<ReplicationItem>,
        answers: Vec<AnsweredRequest>,
        turn: BatchTurn,
    ) -> ReplicationResponse {
        let epoch = self.local.view.load().phase_number();
        match self.apply_in_turn(peer.node, items, answers, turn).await {
            Ok(Stored::All) => ReplicationResponse::Acknowledged { through, epoch },
            Ok(Stored::Part) => {
                metrics::counter!("isochrone_node_feed_refused_total", "reason" => "store").increment(1);
                ReplicationResponse::Skipped { through, epoch }
            }
            Err((kind, reason)) => {
                metrics::counter!("isochrone_node_feed_refused_total", "reason" => kind).increment(1);
                tracing::warn!(peer = %peer.node, region = %peer.region, %reason, "rejected a replication batch; the peer will retry it");
                ReplicationResponse::Refused { through, reason: reason.to_string() }
            }
        }
    }

    async fn apply_in_turn(
        &self,
        peer: NodeId,
        items: Vec<ReplicationItem>,
        answers: Vec<AnsweredRequest>,
        mut turn: BatchTurn,
    ) -> Result<Stored, BatchError> {
        let mut stored = self.apply_items(peer, items, answers).await?;
        let deferred = turn.deferred().await.map_err(|reason| ("gap", reason))?;
        if !deferred.is_empty() && matches!(self.apply_items(peer, deferred, Vec::new()).await?, Stored::Part) {
            stored = Stored::Part;
        }
        turn.finish();
        Ok(stored)
    }

    async fn apply_items(
        &self,
        peer: NodeId,
        mut items: Vec<ReplicationItem>,
        answers: Vec<AnsweredRequest>,
    ) -> Result<Stored, BatchError> {
        self.states.observe_latest(items.iter().map(ReplicationItem::latest).max()).map_err(|reason| ("clock", reason))?;
        if items.is_empty() && answers.is_empty() {
            return Ok(Stored::All);
        }
        if let Some(item) = items.iter().find(|item| !item.has_credible_causes()) {
            return Err(("causes", ExchangeError::LateCauses(item.key.clone())));
        }
        self.writes.undo_retries(&mut items, &answers).await.map_err(|reason| ("store", reason))?;
        self.states.commit_batch(peer, items, answers).await
    }
}
