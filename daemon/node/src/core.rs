//! What all parts of a node share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use isochrone_council::{Council, Member};
use isochrone_gossip::Mesh;
use isochrone_ident::{ClusterName, Epoch, Hlc, Key, Kind, Namespace, NodeId, Slot, Version, WallMicros, lock};
use isochrone_replica::{Delivery, Horizon, Pass, Sequence};
use isochrone_store::Store;
use tokio::sync::watch;

use super::options::{Environment, NodeOptions};
use super::strong::Strong;
use super::watch::Watches;
use crate::cluster::traffic::Traffic;
use crate::cluster::view::View;
use crate::eventual::actors::Actors;
use crate::eventual::copies::Copies;
use crate::eventual::feeds::Feeds;
use crate::eventual::fill::Filled;
use crate::eventual::repair::Repair;
use crate::eventual::stamp::Stamps;

/// The shared state of one running node. Everything in it is either immutable, exchanged whole, or behind a lock that is held for
/// a few instructions and never across an await.
pub(crate) struct Core {
    pub(crate) formats: Arc<crate::upgrade::FormatGate>,
    pub(crate) cluster: ClusterName,
    pub(crate) me: Member,
    pub(crate) options: NodeOptions,
    pub(crate) environment: Environment,
    pub(crate) store: Store,
    pub(crate) mesh: Mesh,
    pub(crate) council: Council,
    pub(crate) view: ArcSwap<View>,
    pub(crate) view_changed: watch::Sender<u64>,
    pub(crate) clock: Arc<crate::cluster::clock::SteadyClock>,
    pub(crate) stamps: Stamps,
    pub(crate) repeats: crate::eventual::repeats::RepeatedWrites,
    pub(crate) actors: Actors,
    pub(crate) delivery: Mutex<Delivery>,
    pub(crate) horizon: Mutex<Horizon>,
    pub(crate) heard_from_all: AtomicU64,
    pub(crate) stable_through: AtomicU64,
    /// What this node itself has promised to be stable; what others take for stable is at most that.
    pub(crate) promised: AtomicU64,
    pub(crate) copies: Copies,
    /// Changes whenever a member has been heard.
    pub(crate) heard: watch::Sender<()>,
    /// Changes whenever a peer has acknowledged more of the log.
    pub(crate) acknowledged: watch::Sender<()>,
    /// The token of a session that depends on nothing.
    pub(crate) empty_token: Arc<str>,
    pub(crate) head: watch::Sender<Sequence>,
    pub(crate) traffic: Traffic,
    pub(crate) survey: crate::operator::survey::SurveyDesk,
    pub(crate) feeds: Feeds,
    pub(crate) filled: Mutex<Filled>,
    pub(crate) repair: Repair,
    pub(crate) strong: Arc<Strong>,
    pub(crate) watches: Watches,
    pub(crate) backups: crate::backup::BackupState,
    pub(crate) refusals_of_peers: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) stop: watch::Sender<bool>,
    /// Reasons for which this daemon may have to go: removals that it was told of and that have not come to nothing yet, another cluster of the same name.
    pub(crate) parting: AtomicU64,
    pub(crate) departure: Arc<crate::membership::departure::OwnDeparture>,
    /// Whether the council has removed this daemon, or a peer says so.
    pub(crate) is_removed: AtomicBool,
}

/// A record to forget, should it still have that version.
pub(crate) type Doomed = (Slot, Namespace, Kind, Key, Version);

/// Waits until the node is told to stop.
pub(crate) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error says that the node is gone, which is a stop as well.
    let _ = stopping.wait_for(|stop| *stop).await;
}

impl Core {
    /// The wall time.
    pub(crate) fn now(&self) -> WallMicros {
        (self.environment.wall)()
    }

    /// How old a read of this node's own store may be, in milliseconds. On the path of every read: no lock.
    pub(crate) fn age_ms(&self) -> Option<u64> {
        self.age_ms_at(self.now())
    }

    /// The same at that time, which was read a moment ago.
    pub(crate) fn age_ms_at(&self, now: WallMicros) -> Option<u64> {
        let oldest = self.shown_through();
        (oldest > Hlc::ZERO).then(|| now.0.saturating_sub(oldest.wall().0).div_ceil(1000))
    }

    /// Up to when this node's own store shows every write that any member took, of keys that it is a replica of.
    pub(crate) fn shown_through(&self) -> Hlc {
        Hlc(self.heard_from_all.load(Ordering::Acquire))
    }

    /// Changes what is known of the members' watermarks.
    pub(crate) fn with_horizon(&self, change: impl FnOnce(&mut Horizon)) {
        let mut horizon = lock(&self.horizon);
        change(&mut horizon);
        self.heard_from_all.store(horizon.heard_from_all().0, Ordering::Release);
        self.stable_through.store(horizon.stable_through().0, Ordering::Release);
        self.promised.fetch_max(horizon.heard(self.id()).stable_through.0, Ordering::AcqRel);
        drop(horizon);
        self.heard.send_replace(());
    }

    /// No write at or before this time can still arrive at any replica. On the path of every read: no lock.
    pub(crate) fn stable(&self) -> Hlc {
        Hlc(self.stable_through.load(Ordering::Acquire))
    }

    /// A peer has acknowledged more of the log.
    pub(crate) fn acknowledge(&self, peer: NodeId, pass: Pass, sequence: Sequence, epoch: Epoch) {
        lock(&self.delivery).acknowledge(peer, pass, sequence, epoch);
        self.acknowledged.send_replace(());
    }

    /// This node's id.
    pub(crate) fn id(&self) -> NodeId {
        self.me.node
    }

    /// The log has grown to `sequence`.
    pub(crate) fn logged(&self, sequence: Sequence) {
        self.head.send_if_modified(|head| {
            let grows = sequence > *head;
            *head = (*head).max(sequence);
            grows
        });
    }

    /// Whether this node is a member by the council's word.
    pub(crate) fn is_member(&self) -> bool {
        self.view.load().members.contains_key(&self.me.node)
    }

    /// Whether this node waits to be filled with a slot.
    pub(crate) fn is_filling(&self, slot: Slot) -> bool {
        self.view.load().joiners(slot).contains(&self.me.node)
    }

    /// The members other than this node.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        self.view.load().members.keys().copied().filter(|&n| n != self.me.node).collect()
    }

    /// A receiver that changes when the node is told to stop.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Spawns a task that ends when the node is told to stop.
    pub(crate) fn spawn<F>(self: &Arc<Self>, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut stopping = self.stopping();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped(&mut stopping) => {}
                () = task => {}
            }
        });
    }
}
