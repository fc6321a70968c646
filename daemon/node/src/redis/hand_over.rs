//! Moves a region's commands between a home and the replicas that stand in for it, so that no client sees an older state (C3).
//!
//! ```text
//!   stop    pause ──> the other replicas catch up ──> Leave: the peers finish their batches and other writes (Q20), and go elsewhere
//!   start   catch up ──> pause ──> Return: the neighbours finish their batches elsewhere ──> catch up again ──> serve
//! ```
//!
//! Every wait is bounded, and skips the members that are unreachable.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_ident::{Hlc, NodeId, Slot, lock};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::messages::{HandOverStep, RedisRequest};
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::home_state::{HomePhase, poll_until};
use crate::options::Mutation;
use crate::wire;

/// How long a restarted daemon waits for its connections. Members that it cannot reach by then count as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long, a daemon that is still behind serves what it has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of each step during which commands wait.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const RECALL_INTERVAL: Duration = Duration::from_millis(250);

/// A batch holds one from before it chooses its homes until it has finished there.
pub(super) type RouteTicket = Arc<RouteGeneration>;

/// The batches that were routed between two switches. It holds the next generation, so waiting for one waits for all earlier ones too.
#[derive(Default)]
pub(super) struct RouteGeneration(OnceLock<RouteTicket>);

/// The replicas that this daemon does not use as homes until they return.
#[derive(Default)]
pub(super) struct AwayHomes {
    nodes: Mutex<BTreeSet<NodeId>>,
    ticket: ArcSwap<RouteGeneration>,
    added: Notify,
    /// A neighbour waits for this daemon to return.
    recalled: Notify,
}

impl AwayHomes {
    pub(super) fn ticket(&self) -> RouteTicket {
        self.ticket.load_full()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        lock(&self.nodes).contains(&node)
    }

    pub(super) fn insert(&self, node: NodeId) {
        if lock(&self.nodes).insert(node) {
            self.added.notify_one();
        }
    }

    /// Records that a home has responded as away, unless it may have returned since `ticket` was taken.
    pub(super) fn report(&self, node: NodeId, ticket: &RouteTicket) {
        let mut nodes = lock(&self.nodes);
        if Arc::ptr_eq(ticket, &self.ticket.load()) && nodes.insert(node) {
            self.added.notify_one();
        }
    }

    /// Changes whether a node is away, and waits for the batches that were routed before.
    async fn switch(&self, node: NodeId, is_away: bool, deadline: Instant) {
        let earlier = {
            let mut nodes = lock(&self.nodes);
            if is_away {
                nodes.insert(node);
                self.added.notify_one();
            } else {
                nodes.remove(&node);
            }
            self.next_generation()
        };
        poll_until(deadline, || Arc::strong_count(&earlier) == 1).await;
    }

    pub(super) async fn finish_earlier_batches(&self, deadline: Instant) {
        let earlier = self.next_generation();
        poll_until(deadline, || Arc::strong_count(&earlier) == 1).await;
    }

    /// Returns the generation that it ends.
    fn next_generation(&self) -> RouteTicket {
        let next = RouteTicket::default();
        let earlier = self.ticket.swap(Arc::clone(&next));
        earlier.0.get_or_init(|| next);
        earlier
    }
}

impl RedisPath {
    pub(super) fn hands_over(&self) -> bool {
        !self.local.options.has_planted_bug(Mutation::NoHandOver)
    }

    fn has_peers(&self) -> bool {
        self.local.is_member() && !self.local.is_out_of_cluster() && self.local.view.load().members.len() > 1
    }

    /// Call this at startup, before any request is served.
    pub(crate) fn begin_return(&self) {
        if self.hands_over() && self.has_peers() {
            self.local.home.enter(HomePhase::Connecting);
        }
    }

    /// Takes over after a restart, and whenever a neighbour has had to use other replicas. Runs forever.
    pub(crate) async fn take_over_when_needed(self: Arc<Self>) {
        if self.local.home.phase() == HomePhase::Connecting {
            let mesh = &self.local.mesh;
            let is_connected =
                || self.local.others().into_iter().all(|peer| mesh.has_open_connection(peer) && self.local.is_reachable(peer));
            poll_until(Instant::now() + CONNECT_TIMEOUT, is_connected).await;
            self.local.home.enter(HomePhase::CatchingUp);
            self.take_over(HomePhase::TakingOver).await;
        }
        loop {
            self.state.away.recalled.notified().await;
            self.take_over(HomePhase::Paused).await;
        }
    }

    async fn take_over(&self, pause: HomePhase) {
        if !self.catch_up(self.connected_peers(), Instant::now() + CATCH_UP_TIMEOUT).await {
            tracing::warn!("has not received all missed writes in time; serving possibly outdated keys until it has");
        }
        self.local.home.enter(pause);
        if self.local.home.phase() != pause {
            return;
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        let view = self.local.view.load_full();
        let neighbours = self.connected_peers().into_iter().filter(|peer| self.is_in_region(&view, *peer)).collect();
        let stand_ins: Vec<Vec<NodeId>> = self.call_all(neighbours, HandOverStep::Return, deadline).await;
        self.state.away.switch(self.local.id(), false, deadline).await;
        let mut writers = self.connected_peers();
        writers.extend(stand_ins.into_iter().flatten().filter(|node| *node != self.local.id() && self.local.is_reachable(*node)));
        self.catch_up(writers, Instant::now() + STEP_TIMEOUT).await;
        // It cannot accept writes before it has compared its clock.
        poll_until(deadline, || self.local.check_clock().is_ok() || self.connected_peers().is_empty()).await;
        self.local.home.enter(HomePhase::Serving);
    }

    /// Call this before the daemon stops accepting writes.
    pub(crate) async fn hand_over(&self) {
        if !self.hands_over() || !self.has_peers() {
            return;
        }
        if !self.local.home.phase().is_away() {
            self.reads.states.hand_over_bytes().await;
            self.local.home.enter(HomePhase::HandingOver);
            // A batch checks the phase once it holds its locks.
            let deadline = Instant::now() + STEP_TIMEOUT;
            for slot in Slot::all() {
                drop(self.state.locks.lock(slot, deadline).await);
            }
            self.call_all::<bool>(self.connected_peers(), HandOverStep::CatchUp, Instant::now() + STEP_TIMEOUT).await;
        }
        self.local.home.enter(HomePhase::HandedOver);
        // No command waits for this step, so the operations in flight get all their time.
        self.call_all::<()>(self.connected_peers(), HandOverStep::Leave, Instant::now() + BATCH_TIMEOUT).await;
    }

    /// Waits for the batches that chose this daemon before its slots moved away. Call this before a leaving daemon rejects writes, or a
    /// transaction that holds locks here would be applied only at its other homes.
    pub(crate) async fn finish_batches_before_leaving(&self) {
        if !self.hands_over() {
            return;
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        poll_until(deadline, || self.local.council.state().moved_away().contains(&self.local.id())).await;
        let switch = HandOverStep::Switch(self.local.council.state().applied);
        let own = self.serve_hand_over(self.local.id(), switch, deadline);
        tokio::join!(biased; own, self.call_all::<()>(self.connected_peers(), switch, deadline));
    }

    /// Asks the homes that are away but reachable to return. Runs forever.
    pub(crate) async fn recall_homes(self: Arc<Self>) {
        let away = &self.state.away;
        loop {
            if lock(&away.nodes).is_empty() {
                away.added.notified().await;
            }
            sleep(RECALL_INTERVAL).await;
            lock(&away.nodes).retain(|node| self.local.view.load().members.contains_key(node));
            let nodes = lock(&away.nodes).clone();
            let path = &*self;
            let recall = |node| async move {
                if path.local.is_reachable(node)
                    && path.call_step(node, HandOverStep::Recall, Instant::now() + STEP_TIMEOUT).await == Some(true)
                {
                    lock(&away.nodes).remove(&node);
                }
            };
            join_all(Vec::from_iter(nodes.into_iter().map(recall))).await;
        }
    }

    /// A member with writes for this daemon has a connection to it.
    pub(super) fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.local
            .others()
            .into_iter()
            .filter(|peer| self.local.mesh.has_open_connection(*peer) && self.local.is_reachable(*peer))
            .collect()
    }

    /// Waits for the writes that the peers have made so far. Returns `false` at the deadline.
    pub(super) async fn catch_up(&self, peers: BTreeSet<NodeId>, deadline: Instant) -> bool {
        let from_peer = |peer| async move {
            let clock: Option<Hlc> = self.call_step(peer, HandOverStep::Clock, deadline.min(Instant::now() + STEP_TIMEOUT)).await;
            // The writes of a peer whose clock is ahead are rejected.
            let Some(clock) = clock.filter(|clock| self.local.stamps.observe(*clock, self.local.now()).is_ok()) else { return true };
            let has_arrived = || {
                self.watermarks.request_heartbeats(peer);
                lock(&self.watermarks.horizon).heard(peer).sent_through >= clock || !self.local.is_reachable(peer)
            };
            poll_until(deadline, has_arrived).await
        };
        join_all(Vec::from_iter(peers.into_iter().map(from_peer))).await.into_iter().all(|has_arrived| has_arrived)
    }

    pub(super) async fn call_all<T: DeserializeOwned>(&self, peers: BTreeSet<NodeId>, step: HandOverStep, deadline: Instant) -> Vec<T> {
        let calls = Vec::from_iter(peers.into_iter().map(|peer| self.call_step(peer, step, deadline)));
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn call_step<T: DeserializeOwned>(&self, peer: NodeId, step: HandOverStep, deadline: Instant) -> Option<T> {
        self.call_while_reachable(peer, &RedisRequest::HandOver(step), deadline).await
    }

    pub(super) async fn serve_hand_over(&self, from: NodeId, step: HandOverStep, deadline: Instant) -> Bytes {
        match step {
            HandOverStep::Clock => wire::encode(&self.local.stamps.last()),
            HandOverStep::CatchUp => wire::encode(&self.catch_up(self.connected_peers(), deadline).await),
            HandOverStep::Leave => {
                tokio::join!(biased; self.state.away.switch(from, true, deadline), self.local.forward_targets.drain(from, deadline));
                wire::encode(&())
            }
            HandOverStep::Return => {
                self.state.away.switch(from, false, deadline).await;
                let mut forwarded = lock(&self.state.forwarded).clone();
                forwarded.prune(self.watermarks.stable());
                wire::encode(&Vec::from_iter(forwarded.nodes()))
            }
            HandOverStep::Switch(applied) => {
                poll_until(deadline, || self.local.view.load().applied >= applied).await;
                wire::encode(&self.state.away.finish_earlier_batches(deadline).await)
            }
            HandOverStep::Recall => {
                let is_neighbour = self.is_in_region(&self.local.view.load(), from);
                if is_neighbour && self.local.home.is_serving() {
                    self.state.away.recalled.notify_waiters();
                }
                wire::encode(&(!is_neighbour && self.local.home.is_serving()))
            }
        }
    }
}
