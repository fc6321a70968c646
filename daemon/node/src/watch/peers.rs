//! A hub's change streams, one from each followed peer. A broken stream is reopened at the position that it had reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isochrone_gossip::Traffic;
use isochrone_ident::{Namespace, NodeId};
use isochrone_replica::{ChangeRecord, Coverage, Since};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::serve::{WatchMessage, WatchRequest};
use crate::cluster::peers::wait_for_peer;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::frames::FrameQueue;

/// A stream counts as broken after this many heartbeat intervals without a message.
const TIMEOUT_HEARTBEATS: u32 = 20;
/// The capacity of the hub's queue of frames from all peers. A full queue applies backpressure to the streams.
const QUEUE: usize = 64;

/// An event on a peer's stream.
pub(super) enum PeerEvent {
    /// The stream has started or restarted. `is_whole` is false if changes were skipped.
    Begun { is_whole: bool },
    /// Keys have changed at the peer.
    Changed(Vec<ChangeRecord>),
    /// The peer has sent all changes within this coverage.
    Covered(Coverage),
    /// The stream has broken.
    Broken,
}

/// The state of one peer's stream.
struct HubPeer {
    task: JoinHandle<()>,
    is_up: bool,
    /// Since when none of its changes were missed. `None` until the stream first starts.
    whole_since: Option<Instant>,
    broke_at: Option<Instant>,
    coverage: Coverage,
}

impl Drop for HubPeer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// All streams of a hub.
pub(super) struct HubPeers {
    peers: BTreeMap<NodeId, HubPeer>,
    sender: mpsc::Sender<(NodeId, PeerEvent)>,
    heard: mpsc::Receiver<(NodeId, PeerEvent)>,
}

impl HubPeers {
    pub(super) fn new() -> Self {
        let (sender, heard) = mpsc::channel(QUEUE);
        Self { peers: BTreeMap::new(), sender, heard }
    }

    /// Follows exactly the peers in `wanted`.
    pub(super) fn follow(&mut self, context: &Arc<WatchService>, ns: &Namespace, wanted: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| wanted.contains(node));
        for &node in wanted {
            self.peers.entry(node).or_insert_with(|| {
                let task = tokio::spawn(follow(Arc::clone(context), ns.clone(), node, self.sender.clone()));
                HubPeer { task, is_up: false, whole_since: None, broke_at: None, coverage: Coverage::default() }
            });
        }
    }

    /// The next event and its peer. Never resolves if there are no peers.
    pub(super) async fn next(&mut self) -> (NodeId, PeerEvent) {
        match self.heard.recv().await {
            Some(heard) => heard,
            None => std::future::pending().await,
        }
    }

    /// Updates the state of a peer's stream. If changes were missed, returns since when.
    pub(super) fn record(&mut self, node: NodeId, heard: &PeerEvent) -> Option<Instant> {
        let peer = self.peers.get_mut(&node)?;
        let now = Instant::now();
        match heard {
            PeerEvent::Begun { is_whole } => {
                let missed_from = if *is_whole { None } else { peer.whole_since.map(|_| peer.broke_at.unwrap_or(now)) };
                if !is_whole || peer.whole_since.is_none() {
                    peer.whole_since = Some(now);
                }
                (peer.is_up, peer.broke_at) = (true, None);
                missed_from
            }
            PeerEvent::Covered(coverage) => {
                peer.coverage = coverage.clone();
                None
            }
            PeerEvent::Broken => {
                (peer.is_up, peer.broke_at) = (false, peer.broke_at.or(Some(now)));
                None
            }
            PeerEvent::Changed(_) => None,
        }
    }

    /// Whether none of the peer's changes were missed since `then`.
    pub(super) fn is_whole_since(&self, node: NodeId, then: Instant) -> bool {
        self.peers.get(&node).and_then(|peer| peer.whole_since).is_some_and(|since| since <= then)
    }

    /// The peers whose streams are not up.
    pub(super) fn down(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| !peer.is_up).map(|(node, _)| *node)
    }

    /// Whether the peer's stream is up.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_up)
    }

    /// The coverage that `own` and all live streams have in common.
    pub(super) fn covered(&self, own: Coverage) -> Coverage {
        self.peers.values().filter(|peer| peer.is_up).fold(own, |all, peer| all.meet(&peer.coverage))
    }
}

/// Keeps a stream from a peer open until the hub drops it.
async fn follow(context: Arc<WatchService>, ns: Namespace, peer: NodeId, sender: mpsc::Sender<(NodeId, PeerEvent)>) {
    let mut backoff = context.local.options.resend_pauses();
    let mut since = None;
    loop {
        let began = Instant::now();
        let reason = read_stream(&context, &ns, peer, &sender, &mut since).await;
        tracing::debug!(%ns, %peer, %reason, "a peer's change stream broke; reconnecting");
        if sender.send((peer, PeerEvent::Broken)).await.is_err() {
            return;
        }
        let pause = backoff.after_stream(began.elapsed());
        wait_for_peer(&context.local, peer, pause).await;
    }
}

/// Reads the stream until it breaks, and returns the reason.
async fn read_stream(
    context: &WatchService,
    ns: &Namespace,
    peer: NodeId,
    sender: &mpsc::Sender<(NodeId, PeerEvent)>,
    since: &mut Option<Since>,
) -> String {
    let (mut out, frames) = match context.local.mesh.open(peer, wire::WATCH, Traffic::Foreground).await {
        Ok(channel) => channel.split(),
        Err(error) => return error.to_string(),
    };
    let mut frames = FrameQueue::of(frames);
    if let Err(error) = out.send(wire::encode(&WatchRequest { ns: ns.clone(), since: since.clone() })).await {
        return error.to_string();
    }
    let idle_timeout = context.local.options.heartbeat * TIMEOUT_HEARTBEATS;
    loop {
        let bytes = match timeout(idle_timeout, frames.next()).await {
            Ok(Some(Ok(bytes))) => bytes,
            Ok(Some(Err(reason))) => return reason.to_string(),
            Ok(None) => return "the peer closed the stream".to_owned(),
            Err(_) => return "the stream timed out".to_owned(),
        };
        let heard = match wire::read(&bytes) {
            Ok(WatchMessage::Begun { is_whole }) => PeerEvent::Begun { is_whole },
            Ok(WatchMessage::Changed(changes)) => PeerEvent::Changed(changes),
            Ok(WatchMessage::Heard(reached)) => {
                let coverage = reached.coverage.clone();
                *since = Some(reached);
                PeerEvent::Covered(coverage)
            }
            Err(reason) => return reason.to_string(),
        };
        if sender.send((peer, heard)).await.is_err() {
            return "the hub has ended".to_owned();
        }
    }
}
