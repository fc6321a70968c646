//! The sending end of replication. One task per peer reads the operation log from that peer's last acknowledged position (E5).

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use isochrone_gossip::{ChannelSender, PeerBytes, Traffic};
use isochrone_ident::{Epoch, NodeId, lock};
use isochrone_replica::{Frontier, Pass, ReportedWatermarks, Sequence};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::batch_builder::{BatchBuilder, GatheredBatch};
use super::compression::BatchCompression;
use super::idle_streams::IDLE_CLOSE;
use crate::cluster::peers::wait_for_peer;
use crate::eventual::cache::evictions;
use crate::eventual::cache::uses::TAGS_PER_MESSAGE;
use crate::eventual::log::OperationLog;
use crate::options::Mutation;
use crate::wire::cache::KeyTags;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;
use crate::wire::{self, ReplicationItem, ReplicationMessage, ReplicationResponse};

/// The number of checkpoints kept to compute a stream's watermark.
const CHECKPOINTS: usize = 64;
/// The minimum interval between the extra heartbeats sent after new writes. Sessions that move between daemons wait for that watermark
/// (E9).
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The minimum interval between batches while others are in flight. Writes in that interval share a batch.
const BATCH_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The maximum number of batches in flight to one peer. That is half a second's worth, however small they are.
const OUTSTANDING_MAX: usize = 512;

/// A full peer is told to catch up once it has skipped nothing for this long.
const CATCH_UP_AFTER_SKIP: Duration = Duration::from_secs(2);

/// Why a stream ended.
enum StreamCloseReason {
    /// The peer is not a member any more.
    Gone,
    /// The stream must restart, to send operations that it skipped.
    NewPass,
    /// The peer has needed nothing for a while.
    Idle,
    /// The stream failed, or the peer rejected a batch.
    Broken(StreamFailure),
}

/// Why a peer does not get all writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StreamFailure {
    #[error("the peer refused a batch: {0}")]
    Refused(String),
    #[error("{0}")]
    Other(String),
}

impl From<ExchangeError> for StreamFailure {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::BatchRefused(reason) => Self::Refused(reason),
            other => Self::Other(other.to_string()),
        }
    }
}

/// One stream to one peer.
struct ReplicationStream<'a> {
    context: &'a OperationLog,
    peer: NodeId,
    pass: Pass,
    epoch: Epoch,
    sent: Sequence,
    sent_at: Instant,
    outstanding: OutstandingBatches,
    outstanding_bytes: usize,
    frontier: Frontier,
    /// The log position and time of the last heartbeat.
    last_heartbeat: (Sequence, Instant),
    batches: BatchBuilder<'a>,
    compression: BatchCompression,
    /// When the peer last skipped writes, unless it has been told to catch up since.
    skipped_at: Option<Instant>,
    /// The placement phase for which the peer has been sent all uses (C9).
    uses_sent_in: &'a mut Option<Epoch>,
    out: ChannelSender,
}

/// Replicates to `peer` for as long as it is a member.
pub(crate) async fn replicate(context: Arc<OperationLog>, peer: NodeId) {
    let mut rng = StdRng::seed_from_u64(context.local.environment.seed ^ (peer.0 as u64) ^ 0xfeed);
    let mut backoff = context.local.options.resend_pauses();
    let mut uses_sent_in = None;
    loop {
        if !context.local.mesh.tuning().keeps_idle_streams {
            context.idle.until_needed(peer).await;
        }
        context.recovery.until_log_is_restored().await;
        let started = Instant::now();
        match run_stream(&context, peer, &mut uses_sent_in).await {
            StreamCloseReason::Gone => return,
            StreamCloseReason::NewPass | StreamCloseReason::Idle => backoff.reset(),
            StreamCloseReason::Broken(reason) => {
                uses_sent_in = None;
                let pause = backoff.after_stream(started.elapsed());
                log_failure(&context, peer, reason);
                wait_for_peer(&context.local, peer, pause.mul_f64(rng.random_range(0.5..1.0))).await;
            }
        }
    }
}

/// Logs a failure, unless its reason is the same as last time.
fn log_failure(context: &OperationLog, peer: NodeId, reason: StreamFailure) {
    let mut refusals = lock(&context.refusals_of_peers);
    if refusals.get(&peer) != Some(&reason) {
        tracing::info!(%peer, %reason, "cannot replicate to this peer; keeping its writes in the log");
        refusals.insert(peer, reason);
    }
}

async fn run_stream(context: &OperationLog, peer: NodeId, uses_sent_in: &mut Option<Epoch>) -> StreamCloseReason {
    let Some((pass, mut from)) = lock(&context.delivery).resume(peer) else { return StreamCloseReason::Gone };
    if context.local.options.has_planted_bug(Mutation::SkipUnacknowledged) {
        from = *context.head.borrow();
    }
    let channel = match context.local.mesh.open(peer, wire::REPLICATE, Traffic::Foreground).await {
        Ok(channel) => channel,
        Err(e) => return StreamCloseReason::Broken(ExchangeError::from(e).into()),
    };
    let (out, responses) = channel.split();
    let epoch = context.local.view.load().phase_number();
    let stream = ReplicationStream {
        context,
        peer,
        pass,
        epoch,
        sent: from,
        sent_at: Instant::now(),
        outstanding: OutstandingBatches::new(),
        outstanding_bytes: 0,
        frontier: Frontier::new(CHECKPOINTS),
        last_heartbeat: (from, Instant::now()),
        batches: BatchBuilder::new(context, peer),
        compression: BatchCompression::default(),
        skipped_at: None,
        uses_sent_in,
        out,
    };
    stream.run(FrameQueue::of(responses)).await
}

impl ReplicationStream<'_> {
    async fn run(mut self, mut responses: FrameQueue) -> StreamCloseReason {
        let mut head = self.context.head.subscribe();
        let mut view = self.context.local.view_changed.subscribe();
        let mut beat = interval(self.context.local.options.heartbeat);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The uses come first, or the peer would evict keys in use to make space for the backlog.
        if let Err(reason) = self.send_uses().await.and(self.notify_lapse().await) {
            return StreamCloseReason::Broken(reason.into());
        }
        loop {
            // A new replica would evict a hot key that arrives before its uses (C9).
            if self.uses_sent_in.is_some_and(|epoch| epoch != self.epoch)
                && let Err(reason) = self.send_uses().await
            {
                return StreamCloseReason::Broken(reason.into());
            }
            let gathers_until = self.sent_at + BATCH_INTERVAL_MIN;
            let gathers = !self.outstanding.is_empty() && Instant::now() < gathers_until;
            if !gathers {
                let until = *head.borrow_and_update();
                if let Err(reason) = self.send_up_to(until).await {
                    return StreamCloseReason::Broken(reason.into());
                }
            }
            let heartbeat_at = self.last_heartbeat.1 + HEARTBEAT_INTERVAL_MIN;
            tokio::select! {
                biased;
                frame = responses.next() => match frame {
                    Some(Ok(bytes)) => if let Err(reason) = self.on_response(&bytes) {
                        return StreamCloseReason::Broken(reason.into());
                    },
                    None => return StreamCloseReason::Broken(StreamFailure::Other("the peer closed the stream".to_owned())),
                    Some(Err(reason)) => return StreamCloseReason::Broken(reason.into()),
                },
                _ = view.changed() => if let Some(ended) = self.check_view() { return ended },
                _ = beat.tick() => {
                    if let Some(ended) = self.check_view() { return ended }
                    if self.is_idle() { return StreamCloseReason::Idle }
                    beat.reset_after(self.context.local.stream_heartbeat());
                    if let Err(reason) = self.heartbeat().await { return StreamCloseReason::Broken(reason.into()) }
                }
                () = tokio::time::sleep_until(heartbeat_at), if self.sent > self.last_heartbeat.0 => {
                    if let Err(reason) = self.heartbeat().await { return StreamCloseReason::Broken(reason.into()) }
                }
                () = tokio::time::sleep_until(gathers_until), if gathers => {}
                _ = head.changed(), if !gathers && self.has_window_space() => {}
            }
        }
    }

    /// Whether the stream can be closed until the peer needs it again (M16).
    fn is_idle(&self) -> bool {
        !self.context.local.mesh.tuning().keeps_idle_streams
            && self.outstanding.is_empty()
            && self.sent_at.elapsed() >= IDLE_CLOSE
            && !self.context.idle.is_requested(self.peer)
            && lock(&self.context.delivery).lapsed(self.peer).is_none()
    }

    /// Checks whether a placement change or a lapse requires the stream to end or restart.
    fn check_view(&mut self) -> Option<StreamCloseReason> {
        self.epoch = self.context.local.view.load().phase_number();
        match lock(&self.context.delivery).resume(self.peer) {
            None => Some(StreamCloseReason::Gone),
            Some((pass, _)) if pass != self.pass => Some(StreamCloseReason::NewPass),
            Some(_) => None,
        }
    }

    /// Whether another batch may be sent. The window is measured in bytes, so that small batches can follow each other closely even on a
    /// high-latency link.
    fn has_window_space(&self) -> bool {
        let bytes_max = self.context.local.options.window.saturating_mul(self.context.local.options.batch_bytes);
        self.outstanding.len() < OUTSTANDING_MAX && self.outstanding_bytes < bytes_max
    }

    /// Sends the operations up to `head` that the peer needs, as far as the window allows.
    async fn send_up_to(&mut self, head: Sequence) -> Result<(), ExchangeError> {
        let began_at = self.sent;
        while self.sent < head && self.has_window_space() {
            if self.sent > began_at {
                // Sending rarely waits, so a backlog would keep the connections and the other streams from running (C7).
                tokio::task::yield_now().await;
            }
            let GatheredBatch { through, items, answers } = self.batches.next(self.sent)?;
            if !self.context.recovery.is_log_restored() {
                return Err(ExchangeError::Unavailable("the cache has lost entries, and is restoring them"));
            } else if through == self.sent {
                break;
            }
            self.sent = through;
            if items.is_empty() {
                self.acknowledge_skipped();
                continue;
            }
            metrics::counter!("isochrone_node_feed_sent_entries_total").increment(items.len() as u64);
            let may_compress = self.may_compress(&items);
            let items = evictions::pack(items, self.context.local.id());
            let mut batch = wire::encode(&ReplicationMessage::Batch { through, items, answers });
            self.outstanding.push_back((through, batch.len()));
            self.outstanding_bytes += batch.len();
            self.sent_at = Instant::now();
            if may_compress {
                batch = self.compression.apply(batch, self.context.local.options.frame_bytes);
            }
            for frame in crate::cluster::pieces::replication_frames(batch, self.context.local.options.frame_bytes) {
                self.out.send(frame).await?;
            }
        }
        Ok(())
    }

    /// Traffic within a region is too cheap to be worth the CPU time.
    fn may_compress(&self, items: &[ReplicationItem]) -> bool {
        let view = self.context.local.view.load();
        !view.neighbours.contains(&self.peer) && !items.iter().any(|item| view.spec.replication(&item.ns).is_uncompressed)
    }

    /// Counts operations that the peer does not need as acknowledged, once all earlier ones are.
    fn acknowledge_skipped(&self) {
        if self.outstanding.is_empty() {
            self.context.acknowledge(self.peer, self.pass, self.sent, Epoch::default());
        }
    }

    fn on_response(&mut self, bytes: &PeerBytes) -> Result<(), ExchangeError> {
        match wire::read(bytes)? {
            ReplicationResponse::Refused { reason, .. } => Err(ExchangeError::BatchRefused(reason)),
            ReplicationResponse::CaughtUp { through } => {
                if lock(&self.context.delivery).caught_up(self.peer, through) {
                    lock(&self.context.refusals_of_peers).remove(&self.peer);
                    tracing::info!(peer = %self.peer, "a lapsed peer has caught up");
                }
                Ok(())
            }
            ReplicationResponse::Acknowledged { through, epoch } => {
                if self.skipped_at.is_none() {
                    lock(&self.context.refusals_of_peers).remove(&self.peer);
                }
                self.on_acknowledged(through, epoch)
            }
            ReplicationResponse::Skipped { through, epoch } => {
                lock(&self.context.delivery).skip(self.peer, through.min(self.sent));
                if self.skipped_at.replace(Instant::now()).is_none() {
                    tracing::warn!(peer = %self.peer, "a peer's store is full; anti-entropy will deliver the durable writes that it skips");
                    let reason = "its store is full, so it accepts only deletes and evictable writes".to_owned();
                    lock(&self.context.refusals_of_peers).insert(self.peer, StreamFailure::Refused(reason));
                }
                self.on_acknowledged(through, epoch)
            }
        }
    }

    fn on_acknowledged(&mut self, through: Sequence, epoch: Epoch) -> Result<(), ExchangeError> {
        let Some((_, bytes)) = self.outstanding.pop_front().filter(|(sent, _)| *sent == through) else {
            return Err(ExchangeError::Protocol("the peer acknowledged a batch that was not sent"));
        };
        self.outstanding_bytes -= bytes;
        let covered = if self.outstanding.is_empty() { self.sent } else { through };
        self.context.acknowledge(self.peer, self.pass, covered, epoch);
        Ok(())
    }

    /// Notifies the peer if it has lapsed (E5). If it lapses further, its stream restarts.
    async fn notify_lapse(&mut self) -> Result<(), ExchangeError> {
        let Some(lapse) = lock(&self.context.delivery).lapsed(self.peer) else { return Ok(()) };
        self.out.send(wire::encode(&ReplicationMessage::Lapsed { through: lapse.through })).await.map_err(ExchangeError::from)
    }

    async fn send_uses(&mut self) -> Result<(), ExchangeError> {
        if !self.context.local.replicates_evictions() {
            return Ok(());
        }
        let mut reports = match self.uses_sent_in.replace(self.epoch) {
            Some(earlier) if earlier == self.epoch => BTreeMap::new(),
            earlier => self.context.all_uses(self.peer, earlier.is_some()),
        };
        reports.extend(self.context.take_uses(self.peer));
        for (report, tags) in reports {
            for tags in tags.chunks(TAGS_PER_MESSAGE) {
                self.out.send(wire::encode(&ReplicationMessage::Uses(report, KeyTags::of(tags.to_vec())))).await?;
            }
        }
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), ExchangeError> {
        self.send_uses().await?;
        if self.skipped_at.take_if(|at| at.elapsed() >= CATCH_UP_AFTER_SKIP).is_some() {
            self.notify_lapse().await?;
        }
        self.last_heartbeat = (self.sent, Instant::now());
        // Read the floor first, so that a write that settles in between is at or before the head.
        let floor = self.context.local.stamp_floor();
        self.frontier.checkpoint(floor, *self.context.head.borrow());
        // A lapsed peer lacks the operations that were trimmed unsent, regardless of what it has received since.
        let lapse = lock(&self.context.delivery).lapsed(self.peer);
        let sent_through = self.frontier.passed(lapse.map_or(self.sent, |lapse| lapse.from.min(self.sent)));
        let stable_through = lock(&self.context.watermarks.horizon).heard(self.context.local.id()).stable_through;
        // The promise may belong to a later epoch than the one in the heartbeat, and the peer would trust it too early (see `hear`).
        if self.context.local.view.load().phase_number() != self.epoch {
            return Ok(());
        }
        let heartbeat = ReplicationMessage::Heartbeat {
            heard: ReportedWatermarks { sent_through, stable_through },
            epoch: self.epoch,
            requests: self.context.local.traffic.own_total(),
        };
        self.out.send(wire::encode(&heartbeat)).await.map_err(ExchangeError::from)
    }
}

/// The unacknowledged batches, oldest first: each one's last position and size in bytes.
pub(crate) type OutstandingBatches = VecDeque<(Sequence, usize)>;
