//! The subscriber's end of the invalidation streams. It keeps one stream from each daemon that may write the copied keys, and reopens it
//! whenever it breaks (E10).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_gossip::{ChannelSender, PeerBytes, Traffic};
use isochrone_ident::{Hlc, NodeId, Slot, Version, lock};
use isochrone_placement::SlotSet;
use isochrone_replica::{CopyHeartbeat, Horizon, KeyHash, Opening, Position, Record, ReportedWatermarks, Streams};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::CopyMeters;
use super::cache::{AnnouncedWrite, CopyCache, NewCopy, OwnTicket, PartialHeartbeat, StreamState};
use super::recent::RecentAnnouncements;
use crate::cluster::peers::wait_for_peer;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;
use crate::wire::{self, CopyRequest, CopyStreamRequest, CopyStreamResponse, PartialWatermarks};

/// A stream is considered broken after this many heartbeat intervals without a message.
const TIMEOUT_HEARTBEATS: u32 = 20;
/// Subscriptions count as idle after this long without a read of a key that this daemon is no replica of (M16).
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// After a replica rejects a stream, the retry delay is this multiple of the maximum backoff.
const REFUSED_BACKOFF_FACTOR: u32 = 30;
/// The low bits of an `Opening`, which count the streams of one run. The incarnation is in the high bits, so openings increase across
/// restarts.
const STREAM_COUNT_BITS: u32 = 40;

/// The subscription to one daemon, and its current stream.
#[derive(Default)]
struct FollowedPeer {
    /// The subscribed slots. The set only grows while the daemon is a member.
    wanted: SlotSet,
    /// Whether the daemon is a replica of any of them, so that copies may depend on its heartbeats.
    is_replica: bool,
    stream_state: Option<Arc<StreamState>>,
    is_followed: bool,
}

/// All invalidation streams that this daemon subscribes to.
pub(crate) struct CopyHolder {
    streams: Streams,
    announced: RecentAnnouncements,
    peers: BTreeMap<NodeId, FollowedPeer>,
    last: Opening,
}

impl CopyHolder {
    /// Starts without streams. Remembers up to `remembered_max` invalidations per stream.
    pub(crate) fn new(remembered_max: usize, incarnation: u64) -> Self {
        let (streams, announced) = (Streams::new(remembered_max), RecentAnnouncements::new(remembered_max));
        Self { streams, announced, peers: BTreeMap::new(), last: Opening(incarnation << STREAM_COUNT_BITS) }
    }

    /// Subscribes to `slot` at its `replicas` and at the `others`, which may also write its keys. Returns whether any subscription is new.
    pub(crate) fn subscribe(&mut self, replicas: &[NodeId], others: impl Iterator<Item = NodeId>, slot: Slot) -> bool {
        let mut is_new = false;
        for (node, is_replica) in replicas.iter().map(|&replica| (replica, true)).chain(others.map(|other| (other, false))) {
            let peer = self.peers.entry(node).or_default();
            peer.is_replica |= is_replica;
            is_new |= peer.wanted.insert(slot);
        }
        is_new
    }

    /// The copy request to attach to a read at `replica`. `None` if there is no active stream from it.
    pub(crate) fn copy_request(&self, replica: NodeId, key: KeyHash) -> Option<CopyRequest> {
        let stream_state = self.peers.get(&replica)?.stream_state.as_ref().filter(|stream_state| stream_state.is_live())?;
        Some(CopyRequest { opening: stream_state.opening, announced: self.announced.latest(key) })
    }

    /// Stores a replica's response as a copy if its ticket is still valid. This is atomic with respect to incoming invalidations.
    pub(crate) fn insert(&self, cache: &CopyCache, own: OwnTicket, new_copy: NewCopy<'_>, is_checked: bool) -> bool {
        let hash = new_copy.name.hash();
        let stream_state = self
            .peers
            .get(&new_copy.from)
            .and_then(|peer| peer.stream_state.clone())
            .filter(|stream_state| stream_state.opening == new_copy.ticket.opening);
        let may_keep = || {
            self.streams.may_keep(new_copy.from, &new_copy.ticket, hash) && !self.announced.is_missing_in(hash, new_copy.record.as_ref())
        };
        let Some(stream_state) = stream_state.filter(|_| !is_checked || may_keep()) else { return false };
        cache.insert(hash, own, new_copy.into_copy(stream_state));
        true
    }

    /// Whether a later write of the key was announced recently.
    pub(super) fn has_heard_of_later(&self, key: KeyHash, record: &Record) -> bool {
        self.announced.is_missing_in(key, Some(record))
    }

    /// The time up to which all copies reflect every daemon's writes. `None` if there are no copies.
    pub(crate) fn min_watermark(&self) -> Option<Hlc> {
        self.streams.shown_by_all(|replica| self.peers.get(&replica).is_some_and(|peer| peer.is_replica))
    }

    pub(super) fn is_behind(&self, replica: NodeId, (opening, position): (Opening, Position)) -> bool {
        let stream = self.peers.get(&replica).and_then(|peer| peer.stream_state.as_ref());
        stream.is_some_and(|stream| stream.is_live() && stream.opening == opening && stream.heartbeat().position < position)
    }

    /// The number of active streams.
    pub(crate) fn live_count(&self) -> usize {
        self.streams.live().count()
    }

    /// The followed replicas, each with the last watermark of its stream.
    pub(crate) fn watermark(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.peers.iter().filter_map(|(&replica, peer)| Some((replica, peer.stream_state.as_ref()?.watermark())))
    }

    /// Returns the replicas that have no follower task yet, and marks them as followed.
    fn take_unfollowed(&mut self) -> Vec<NodeId> {
        let unfollowed = self.peers.iter_mut().filter(|(_, peer)| !peer.is_followed);
        unfollowed
            .map(|(&replica, peer)| {
                peer.is_followed = true;
                replica
            })
            .collect()
    }

    /// Registers a new stream. Returns its shared state and the slots to subscribe to.
    fn open(&mut self, replica: NodeId) -> (Arc<StreamState>, SlotSet) {
        self.last = Opening(self.last.0 + 1);
        let peer = self.peers.entry(replica).or_default();
        let stream_state = Arc::new(StreamState::new(self.last));
        peer.stream_state = Some(Arc::clone(&stream_state));
        self.streams.open(replica, self.last);
        (stream_state, peer.wanted.clone())
    }

    fn ended(&mut self, replica: NodeId, stream_state: &StreamState) {
        stream_state.end();
        self.streams.broken(replica, stream_state.opening);
    }

    /// Stops counting a replica that will send no heartbeats for a long time, so that its copies do not hold back the stable time.
    fn stop_counting(&mut self, replica: NodeId) {
        self.streams.forget(replica);
    }

    fn forget(&mut self, replica: NodeId) {
        self.peers.remove(&replica);
        self.streams.forget(replica);
    }

    /// The wanted slots that are not in `requested_slots` yet.
    fn unsubscribed_slots(&self, replica: NodeId, requested_slots: &SlotSet) -> Vec<Slot> {
        self.peers.get(&replica).map_or_else(Vec::new, |peer| peer.wanted.iter().filter(|&slot| !requested_slots.contains(slot)).collect())
    }
}

/// Why a stream ended.
enum FollowEnd {
    /// The replica is not a member any more, or the copies are not used.
    Gone,
    /// The replica has too many subscribers. Do not retry soon.
    Refused(String),
    /// The stream failed or lost invalidations.
    Broken(String),
}

/// Spawns a follower task for each daemon that this one subscribes to. Runs forever.
pub(crate) async fn follow_all(context: Arc<ReadPath>) {
    let mut wanted = context.copies.wanted.subscribe();
    loop {
        wanted.borrow_and_update();
        let unfollowed = lock(&context.copies.holder).take_unfollowed();
        for replica in unfollowed {
            context.local.spawn(follow(Arc::clone(&context), replica));
        }
        if wanted.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps a stream from a replica open for as long as it is a member.
async fn follow(context: Arc<ReadPath>, replica: NodeId) {
    let mut rng = StdRng::seed_from_u64(context.local.environment.seed ^ (replica.0 as u64) ^ 0xc0b1);
    let mut backoff = context.local.options.resend_pauses();
    loop {
        let began = Instant::now();
        let ended =
            if context.local.view.load().members.contains_key(&replica) { run_stream(&context, replica).await } else { FollowEnd::Gone };
        let pause = match ended {
            FollowEnd::Gone => return lock(&context.copies.holder).forget(replica),
            FollowEnd::Refused(reason) => {
                tracing::info!(%replica, %reason, "a replica rejected the invalidation stream; reading its keys without read copies");
                lock(&context.copies.holder).stop_counting(replica);
                context.local.options.backoff.1 * REFUSED_BACKOFF_FACTOR
            }
            FollowEnd::Broken(reason) => {
                tracing::debug!(%replica, %reason, "an invalidation stream broke; its read copies age until it reconnects");
                metrics::counter!("isochrone_copies_streams_broken_total").increment(1);
                backoff.after_stream(began.elapsed())
            }
        };
        wait_for_peer(&context.local, replica, pause.mul_f64(rng.random_range(0.5..1.0))).await;
    }
}

async fn run_stream(context: &ReadPath, replica: NodeId) -> FollowEnd {
    let channel = match context.local.mesh.open(replica, wire::COPIES, Traffic::Foreground).await {
        Ok(channel) => channel,
        Err(e) => return FollowEnd::Broken(e.to_string()),
    };
    let (out, messages) = channel.split();
    let (stream_state, requested_slots) = lock(&context.copies.holder).open(replica);
    let mut stream = FollowedStream { context, replica, stream_state, requested_slots, out };
    let ended = stream.run(FrameQueue::of(messages)).await;
    lock(&context.copies.holder).ended(replica, &stream.stream_state);
    ended
}

/// One stream from one replica.
struct FollowedStream<'a> {
    context: &'a ReadPath,
    replica: NodeId,
    stream_state: Arc<StreamState>,
    requested_slots: SlotSet,
    out: ChannelSender,
}

impl FollowedStream<'_> {
    async fn run(&mut self, mut messages: FrameQueue) -> FollowEnd {
        let mut wanted = self.context.copies.wanted.subscribe();
        let mut view = self.context.local.view_changed.subscribe();
        if let Err(reason) =
            self.send(&CopyStreamRequest::Open { opening: self.stream_state.opening, slots: self.requested_slots.clone() }).await
        {
            return FollowEnd::Broken(reason.to_string());
        }
        let idle_timeout = self.context.local.stream_heartbeat() * TIMEOUT_HEARTBEATS;
        let mut heard = Instant::now();
        let mut used = (self.context.copies.meters.lookups(), heard);
        loop {
            let lookups = self.context.copies.meters.lookups();
            if lookups != used.0 {
                used = (lookups, heard);
            } else if !self.context.local.mesh.tuning().keeps_idle_streams && heard >= used.1 + UNUSED_MAX {
                return FollowEnd::Gone;
            }
            tokio::select! {
                biased;
                frame = messages.next() => match frame {
                    Some(Ok(bytes)) => {
                        heard = Instant::now();
                        if let Err(ended) = self.take(&bytes) { return ended }
                    }
                    None => return FollowEnd::Broken("the replica closed the stream".to_owned()),
                    Some(Err(reason)) => return FollowEnd::Broken(reason.to_string()),
                },
                () = tokio::time::sleep_until(heard + idle_timeout) => return FollowEnd::Broken("timed out waiting for the replica's heartbeat".to_owned()),
                _ = view.changed() => if !self.context.local.view.load().members.contains_key(&self.replica) { return FollowEnd::Gone },
                _ = wanted.changed() => if let Err(reason) = self.request_more_slots().await {
                    return FollowEnd::Broken(reason.to_string());
                },
            }
        }
    }

    async fn request_more_slots(&mut self) -> Result<(), ExchangeError> {
        let slots = lock(&self.context.copies.holder).unsubscribed_slots(self.replica, &self.requested_slots);
        if slots.is_empty() {
            return Ok(());
        }
        for &slot in &slots {
            self.requested_slots.insert(slot);
        }
        self.send(&CopyStreamRequest::Add { slots }).await
    }

    async fn send(&mut self, request: &CopyStreamRequest) -> Result<(), ExchangeError> {
        self.out.send(wire::encode(request)).await.map_err(ExchangeError::from)
    }

    /// Handles the replica's next message.
    fn take(&self, bytes: &PeerBytes) -> Result<(), FollowEnd> {
        match wire::read(bytes).map_err(|error| FollowEnd::Broken(error.to_string()))? {
            CopyStreamResponse::Changed { first, keys } => self.changed(first, &keys),
            CopyStreamResponse::Heartbeat(heartbeat) => self.on_heartbeat(heartbeat),
            CopyStreamResponse::Partial(partial) => {
                self.on_partial(&partial);
                Ok(())
            }
            CopyStreamResponse::Stored(key, version, ticket) => {
                self.context.confirm_own_write(self.replica, key, version, ticket);
                Ok(())
            }
            CopyStreamResponse::Overflowed => {
                Err(FollowEnd::Broken("the replica's invalidation queue overflowed (`copies.queue`)".to_owned()))
            }
            CopyStreamResponse::Refused(reason) => Err(FollowEnd::Refused(reason)),
        }
    }

    fn changed(&self, first: Position, keys: &[(KeyHash, Version)]) -> Result<(), FollowEnd> {
        let copies = &self.context.copies;
        let mut holder = lock(&copies.holder);
        let mut position = first;
        for &(key, version) in keys {
            let write = AnnouncedWrite { from: self.replica, opening: self.stream_state.opening, position, version };
            holder
                .streams
                .invalidated(self.replica, self.stream_state.opening, key, position)
                .map_err(|gap| FollowEnd::Broken(gap.to_string()))?;
            holder.announced.record(key, version);
            copies.recent.drop_write(key, |own| own >= version);
            if !self.context.local.options.has_planted_bug(Mutation::JoinOutdatedFetch) {
                copies.fetches.invalidate(key);
            }
            if copies.cache.drop_if(key, |copy| copy.is_outdated_by(&write)) {
                CopyMeters::add(&copies.meters.invalidated);
            }
            position = position.next();
        }
        Ok(())
    }

    /// It follows a heartbeat, so no invalidation before it is missing.
    fn on_partial(&self, partial: &PartialWatermarks) {
        let view = self.context.local.view.load();
        if partial.view != view.fingerprint() {
            return;
        }
        let mut horizon = Horizon::default();
        horizon.set_members(view.members.keys().copied());
        horizon.set_departed(view.removed.iter().copied());
        for &member in view.members.keys() {
            let sent_through = partial.lagging.iter().find(|(node, _)| *node == member).map_or(partial.others, |(_, through)| *through);
            horizon.hear(member, ReportedWatermarks { sent_through, stable_through: Hlc::ZERO });
        }
        self.stream_state.on_partial(PartialHeartbeat { position: partial.position, horizon, leased: partial.leased });
    }

    fn on_heartbeat(&self, heartbeat: CopyHeartbeat) -> Result<(), FollowEnd> {
        let mut holder = lock(&self.context.copies.holder);
        let heard = holder
            .streams
            .heartbeat(self.replica, self.stream_state.opening, heartbeat)
            .map_err(|gap| FollowEnd::Broken(gap.to_string()))?;
        self.stream_state.on_heartbeat(heard);
        Ok(())
    }
}
