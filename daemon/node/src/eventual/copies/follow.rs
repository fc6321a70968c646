//! The holder's end of the streams: one from each daemon that may write what copies are wanted of, opened again whenever it breaks (E10).

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_gossip::{ChannelSender, PeerBytes, Traffic};
use isochrone_ident::{Hlc, NodeId, Slot, Version, lock};
use isochrone_placement::SlotSet;
use isochrone_replica::{CopyHeartbeat, KeyHash, Opening, Position, Streams};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::CopyMeters;
use super::held::{AnnouncedWrite, CopyFill, HeldCopies, OwnTicket, StreamLife};
use super::told::RecentAnnouncements;
use crate::cluster::peers::wait_for_peer;
use crate::eventual::read::ReadPath;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;
use crate::wire::{self, CopyAsk, CopyNews, CopyWish};

/// A stream that said nothing for so many heartbeats has broken.
const SILENCE: u32 = 20;
/// A replica that refuses is asked again after so many of the longest pauses.
const REFUSED_PAUSES: u32 = 30;
/// Openings that one start of a daemon has room for: it counts them from its incarnation on, so that they rise over all its starts.
const OPENINGS_BITS: u32 = 40;

/// What is wanted of one daemon, and the stream that brings it.
#[derive(Default)]
struct FollowedPeer {
    /// The slots that copies are wanted of. Grows for as long as the daemon is a member.
    wanted: SlotSet,
    /// Whether it is a replica of some of them, so that copies may rest on its word.
    vouches: bool,
    life: Option<Arc<StreamLife>>,
    is_followed: bool,
}

/// All streams of this daemon.
pub(crate) struct CopyHolder {
    streams: Streams,
    told: RecentAnnouncements,
    peers: BTreeMap<NodeId, FollowedPeer>,
    last: Opening,
}

impl CopyHolder {
    /// No streams yet; of each, so many invalidations are remembered.
    pub(crate) fn new(remembered_max: usize, incarnation: u64) -> Self {
        let (streams, told) = (Streams::new(remembered_max), RecentAnnouncements::new(remembered_max));
        Self { streams, told, peers: BTreeMap::new(), last: Opening(incarnation << OPENINGS_BITS) }
    }

    /// Copies of that slot's keys are wanted, which these daemons may write, and the first of them hold; says whether that is news to some stream.
    pub(crate) fn want(&mut self, replicas: &[NodeId], others: impl Iterator<Item = NodeId>, slot: Slot) -> bool {
        let mut is_new = false;
        for (node, vouches) in replicas.iter().map(|&replica| (replica, true)).chain(others.map(|other| (other, false))) {
            let peer = self.peers.entry(node).or_default();
            peer.vouches |= vouches;
            is_new |= peer.wanted.insert(slot);
        }
        is_new
    }

    /// What is said as a key is read at that replica, so that a copy may be kept; `None` while no stream from there lives.
    pub(crate) fn wish(&self, replica: NodeId, key: KeyHash) -> Option<CopyWish> {
        let life = self.peers.get(&replica)?.life.as_ref().filter(|life| life.is_live())?;
        Some(CopyWish { opening: life.opening, announced: self.told.latest(key) })
    }

    /// Keeps what a replica said, if its ticket is good: in one step with the arrival of invalidations.
    pub(crate) fn keep(&self, held: &HeldCopies, own: OwnTicket, fill: CopyFill<'_>, is_checked: bool) -> bool {
        let hash = fill.name.hash();
        let life = self.peers.get(&fill.from).and_then(|peer| peer.life.clone()).filter(|life| life.opening == fill.ticket.opening);
        let may_keep = || self.streams.may_keep(fill.from, &fill.ticket, hash) && !self.told.is_missing_in(hash, fill.record.as_ref());
        let Some(life) = life.filter(|_| !is_checked || may_keep()) else { return false };
        held.keep(hash, own, fill.into_copy(life));
        true
    }

    /// Up to when all copies reflect everything that any daemon took, if there are any.
    pub(crate) fn shown_by_all(&self) -> Option<Hlc> {
        self.streams.shown_by_all(|replica| self.peers.get(&replica).is_some_and(|peer| peer.vouches))
    }

    /// How many replicas have a stream that lives.
    pub(crate) fn live_count(&self) -> usize {
        self.streams.live().count()
    }

    /// The replicas that are followed, each with what its stream has shown last.
    pub(crate) fn shown(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.peers.iter().filter_map(|(&replica, peer)| Some((replica, peer.life.as_ref()?.shown())))
    }

    /// The replicas that nobody follows yet, who are followed from now on.
    fn take_unfollowed(&mut self) -> Vec<NodeId> {
        let unfollowed = self.peers.iter_mut().filter(|(_, peer)| !peer.is_followed);
        unfollowed
            .map(|(&replica, peer)| {
                peer.is_followed = true;
                replica
            })
            .collect()
    }

    /// A stream begins: its life, and the slots to ask for.
    fn open(&mut self, replica: NodeId) -> (Arc<StreamLife>, SlotSet) {
        self.last = Opening(self.last.0 + 1);
        let peer = self.peers.entry(replica).or_default();
        let life = Arc::new(StreamLife::new(self.last));
        peer.life = Some(Arc::clone(&life));
        self.streams.open(replica, self.last);
        (life, peer.wanted.clone())
    }

    fn ended(&mut self, replica: NodeId, life: &StreamLife) {
        life.end();
        self.streams.broken(replica, life.opening);
    }

    /// Nothing will vouch for that replica's copies for long: they hold nothing back.
    fn unvouched(&mut self, replica: NodeId) {
        self.streams.forget(replica);
    }

    fn forget(&mut self, replica: NodeId) {
        self.peers.remove(&replica);
        self.streams.forget(replica);
    }

    /// What of the wanted slots was not asked for yet.
    fn unasked(&self, replica: NodeId, asked: &SlotSet) -> Vec<Slot> {
        self.peers.get(&replica).map_or_else(Vec::new, |peer| peer.wanted.iter().filter(|&slot| !asked.contains(slot)).collect())
    }
}

/// Why a stream came to its end.
enum FollowEnd {
    /// The replica is no member any more.
    Gone,
    /// The replica will not have it, as long as it has so many others: not to be tried again soon.
    Refused(String),
    /// It broke, or began to miss things.
    Broken(String),
}

/// Follows every replica that copies are wanted of, for ever.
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
                tracing::info!(%replica, %reason, "a replica tells this daemon of no changes: its keys are read without copies");
                lock(&context.copies.holder).unvouched(replica);
                context.local.options.backoff.1 * REFUSED_PAUSES
            }
            FollowEnd::Broken(reason) => {
                tracing::debug!(%replica, %reason, "copies of its keys grow older until it tells of changes again");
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
    let (out, news) = channel.split();
    let (life, asked) = lock(&context.copies.holder).open(replica);
    let mut stream = FollowedStream { context, replica, life, asked, out };
    let ended = stream.run(FrameQueue::of(news)).await;
    lock(&context.copies.holder).ended(replica, &stream.life);
    ended
}

/// One stream from one replica.
struct FollowedStream<'a> {
    context: &'a ReadPath,
    replica: NodeId,
    life: Arc<StreamLife>,
    asked: SlotSet,
    out: ChannelSender,
}

impl FollowedStream<'_> {
    async fn run(&mut self, mut news: FrameQueue) -> FollowEnd {
        let mut wanted = self.context.copies.wanted.subscribe();
        let mut view = self.context.local.view_changed.subscribe();
        if let Err(reason) = self.send(&CopyAsk::Open { opening: self.life.opening, slots: self.asked.clone() }).await {
            return FollowEnd::Broken(reason.to_string());
        }
        let silence = self.context.local.options.heartbeat * SILENCE;
        let mut heard = Instant::now();
        loop {
            tokio::select! {
                biased;
                frame = news.next() => match frame {
                    Some(Ok(bytes)) => {
                        heard = Instant::now();
                        if let Err(ended) = self.take(&bytes) { return ended }
                    }
                    None => return FollowEnd::Broken("the replica closed the stream".to_owned()),
                    Some(Err(reason)) => return FollowEnd::Broken(reason.to_string()),
                },
                () = tokio::time::sleep_until(heard + silence) => return FollowEnd::Broken("the replica fell silent".to_owned()),
                _ = view.changed() => if !self.context.local.view.load().members.contains_key(&self.replica) { return FollowEnd::Gone },
                _ = wanted.changed() => if let Err(reason) = self.ask_for_more().await { return FollowEnd::Broken(reason.to_string()) },
            }
        }
    }

    async fn ask_for_more(&mut self) -> Result<(), ExchangeError> {
        let slots = lock(&self.context.copies.holder).unasked(self.replica, &self.asked);
        if slots.is_empty() {
            return Ok(());
        }
        for &slot in &slots {
            self.asked.insert(slot);
        }
        self.send(&CopyAsk::Add { slots }).await
    }

    async fn send(&mut self, ask: &CopyAsk) -> Result<(), ExchangeError> {
        self.out.send(wire::encode(ask)).await.map_err(ExchangeError::from)
    }

    /// What the replica says, in its order.
    fn take(&self, bytes: &PeerBytes) -> Result<(), FollowEnd> {
        match wire::read(bytes).map_err(|error| FollowEnd::Broken(error.to_string()))? {
            CopyNews::Changed { first, keys } => self.changed(first, &keys),
            CopyNews::Heartbeat(heartbeat) => self.beat(heartbeat),
            CopyNews::Overflowed => {
                Err(FollowEnd::Broken("more changed than the replica keeps for one stream (`copies.queue`)".to_owned()))
            }
            CopyNews::Refused(reason) => Err(FollowEnd::Refused(reason)),
        }
    }

    fn changed(&self, first: Position, keys: &[(KeyHash, Version)]) -> Result<(), FollowEnd> {
        let copies = &self.context.copies;
        let mut holder = lock(&copies.holder);
        let mut position = first;
        for &(key, version) in keys {
            let news = AnnouncedWrite { from: self.replica, opening: self.life.opening, position, version };
            holder.streams.invalidated(self.replica, self.life.opening, key, position).map_err(|gap| FollowEnd::Broken(gap.to_string()))?;
            holder.told.note(key, version);
            if copies.held.drop_if(key, |copy| copy.is_outdated_by(&news)) {
                CopyMeters::add(&copies.meters.invalidated);
            }
            position = position.next();
        }
        Ok(())
    }

    fn beat(&self, heartbeat: CopyHeartbeat) -> Result<(), FollowEnd> {
        let mut holder = lock(&self.context.copies.holder);
        let heard =
            holder.streams.heartbeat(self.replica, self.life.opening, heartbeat).map_err(|gap| FollowEnd::Broken(gap.to_string()))?;
        self.life.beat(heard);
        Ok(())
    }
}
