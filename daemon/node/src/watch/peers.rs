//! The daemons that a hub listens to: a stream from each, opened again where it broke, at the place that was reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isochrone_gossip::Traffic;
use isochrone_ident::{Namespace, NodeId};
use isochrone_replica::{Coverage, Noted, Since};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::serve::{WatchAsk, WatchTold};
use crate::cluster::peers::wait_for_peer;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::frames::FrameQueue;

/// A stream that said nothing for so many heartbeats has broken.
const SILENCE: u32 = 20;
/// Frames of all peers that wait for the hub; beyond it the streams hold the peers back.
const QUEUE: usize = 64;

/// What comes from a peer.
pub(super) enum PeerNews {
    /// Its stream has begun, or began to miss things.
    Begun { is_whole: bool },
    /// Keys have changed there.
    Changed(Vec<Noted>),
    /// Everything up to here was told.
    Covered(Coverage),
    /// The stream has broken.
    Broken,
}

/// One peer.
struct HubPeer {
    task: JoinHandle<()>,
    is_up: bool,
    /// Since when nothing of its changes was missed; `None` until it was heard first.
    whole_since: Option<Instant>,
    broke_at: Option<Instant>,
    coverage: Coverage,
}

impl Drop for HubPeer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// All of a hub's.
pub(super) struct HubPeers {
    peers: BTreeMap<NodeId, HubPeer>,
    tell: mpsc::Sender<(NodeId, PeerNews)>,
    heard: mpsc::Receiver<(NodeId, PeerNews)>,
}

impl HubPeers {
    pub(super) fn new() -> Self {
        let (tell, heard) = mpsc::channel(QUEUE);
        Self { peers: BTreeMap::new(), tell, heard }
    }

    /// Listens to these, and to nobody else.
    pub(super) fn follow(&mut self, context: &Arc<WatchService>, ns: &Namespace, wanted: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| wanted.contains(node));
        for &node in wanted {
            self.peers.entry(node).or_insert_with(|| {
                let task = tokio::spawn(follow(Arc::clone(context), ns.clone(), node, self.tell.clone()));
                HubPeer { task, is_up: false, whole_since: None, broke_at: None, coverage: Coverage::default() }
            });
        }
    }

    /// What comes next, from whom. Waits for ever when there is nobody.
    pub(super) async fn next(&mut self) -> (NodeId, PeerNews) {
        match self.heard.recv().await {
            Some(heard) => heard,
            None => std::future::pending().await,
        }
    }

    /// Notes what a peer's stream has come to. Gives the moment from which on some of its changes were missed, if they were.
    pub(super) fn note(&mut self, node: NodeId, heard: &PeerNews) -> Option<Instant> {
        let peer = self.peers.get_mut(&node)?;
        let now = Instant::now();
        match heard {
            PeerNews::Begun { is_whole } => {
                let missed_from = if *is_whole { None } else { peer.whole_since.map(|_| peer.broke_at.unwrap_or(now)) };
                if !is_whole || peer.whole_since.is_none() {
                    peer.whole_since = Some(now);
                }
                (peer.is_up, peer.broke_at) = (true, None);
                missed_from
            }
            PeerNews::Covered(coverage) => {
                peer.coverage = coverage.clone();
                None
            }
            PeerNews::Broken => {
                (peer.is_up, peer.broke_at) = (false, peer.broke_at.or(Some(now)));
                None
            }
            PeerNews::Changed(_) => None,
        }
    }

    /// Whether nothing that this peer told was missed since then.
    pub(super) fn is_whole_since(&self, node: NodeId, then: Instant) -> bool {
        self.peers.get(&node).and_then(|peer| peer.whole_since).is_some_and(|since| since <= then)
    }

    /// Whether the peer is heard.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_up)
    }

    /// What all who are heard have told, together with what is covered already.
    pub(super) fn covered(&self, own: Coverage) -> Coverage {
        self.peers.values().filter(|peer| peer.is_up).fold(own, |all, peer| all.meet(&peer.coverage))
    }
}

/// Keeps a stream from a peer open, for as long as the hub wants it.
async fn follow(context: Arc<WatchService>, ns: Namespace, peer: NodeId, tell: mpsc::Sender<(NodeId, PeerNews)>) {
    let mut backoff = context.local.options.resend_pauses();
    let mut since = None;
    loop {
        let began = Instant::now();
        let reason = converse(&context, &ns, peer, &tell, &mut since).await;
        tracing::debug!(%ns, %peer, %reason, "it tells of no changes until its stream is open again");
        if tell.send((peer, PeerNews::Broken)).await.is_err() {
            return;
        }
        let pause = backoff.after_stream(began.elapsed());
        wait_for_peer(&context.local, peer, pause).await;
    }
}

/// Listens until the stream breaks; says why it did.
async fn converse(
    context: &WatchService,
    ns: &Namespace,
    peer: NodeId,
    tell: &mpsc::Sender<(NodeId, PeerNews)>,
    since: &mut Option<Since>,
) -> String {
    let (mut out, told) = match context.local.mesh.open(peer, wire::WATCH, Traffic::Foreground).await {
        Ok(channel) => channel.split(),
        Err(error) => return error.to_string(),
    };
    let mut told = FrameQueue::of(told);
    if let Err(error) = out.send(wire::encode(&WatchAsk { ns: ns.clone(), since: since.clone() })).await {
        return error.to_string();
    }
    let silence = context.local.options.heartbeat * SILENCE;
    loop {
        let bytes = match timeout(silence, told.next()).await {
            Ok(Some(Ok(bytes))) => bytes,
            Ok(Some(Err(reason))) => return reason.to_string(),
            Ok(None) => return "the peer closed it".to_owned(),
            Err(_) => return "the peer fell silent".to_owned(),
        };
        let heard = match wire::read(&bytes) {
            Ok(WatchTold::Begun { is_whole }) => PeerNews::Begun { is_whole },
            Ok(WatchTold::Changed(changes)) => PeerNews::Changed(changes),
            Ok(WatchTold::Heard(reached)) => {
                let coverage = reached.coverage.clone();
                *since = Some(reached);
                PeerNews::Covered(coverage)
            }
            Err(reason) => return reason.to_string(),
        };
        if tell.send((peer, heard)).await.is_err() {
            return "the hub has ended".to_owned();
        }
    }
}
