//! This node as a member of its cluster. Every other part depends on it.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_config::ClusterSpec;
use isochrone_config::Problems;
use isochrone_council::ClusterFile;
use isochrone_council::Council;
use isochrone_council::Member;
use isochrone_gossip::{LinkState, Mesh};
use isochrone_ident::ClusterName;
use isochrone_ident::NodeId;
use isochrone_ident::Slot;
use isochrone_ident::WallMicros;
use isochrone_ident::lock;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;

use crate::cluster::clock::SteadyClock;
use crate::cluster::home_state::HomeState;
use crate::cluster::stamp::WriteStamps;
use crate::cluster::traffic::RegionTraffic;
use crate::cluster::view::{ClusterView, parse_file};
use crate::options::Environment;
use crate::options::NodeOptions;

pub(crate) const REACHABILITY_POLL: Duration = Duration::from_millis(100);

/// A cluster file that was submitted to this node, parsed.
#[derive(Clone)]
pub(crate) struct PreparedFile {
    submitted: Arc<str>,
    /// The text as the council stores it.
    pub(crate) stored: Arc<str>,
    pub(crate) spec: Arc<ClusterSpec>,
}

/// This node's identity, cluster view, clock and peer connections. It holds no keys.
pub(crate) struct LocalNode {
    pub(crate) cluster: ClusterName,
    pub(crate) me: Member,
    pub(crate) options: NodeOptions,
    pub(crate) environment: Environment,
    /// The runtime that the node was started on. It runs the mesh and the council.
    pub(crate) runtime: Handle,
    pub(crate) mesh: Mesh,
    pub(crate) council: Council,
    pub(crate) view: ArcSwap<ClusterView>,
    pub(crate) view_changed: watch::Sender<u64>,
    /// The last submitted file. A dry run, the real `apply` and the activation all need the same file.
    pub(crate) prepared_file: Mutex<Option<PreparedFile>>,
    pub(crate) clock: Arc<SteadyClock>,
    pub(crate) stamps: WriteStamps,
    pub(crate) flushes: super::flushes::NamespaceFlushes,
    pub(crate) traffic: RegionTraffic,
    pub(crate) stop: watch::Sender<bool>,
    /// The number of reasons why this daemon may have to leave: pending removals that it was notified of, and another cluster with the same
    /// name.
    pub(crate) leaving: AtomicU64,
    /// Whether the council has removed this daemon, or a peer says so.
    pub(crate) is_removed: AtomicBool,
    /// Set permanently once this daemon knows that it is out of its cluster: it has left, was removed or retired, or its disk was rolled
    /// back.
    pub(crate) is_out_of_cluster: Arc<AtomicBool>,
    /// The cluster format that may be written.
    pub(crate) format: Arc<AtomicU32>,
    pub(crate) lookups: super::lookups::NamespaceLookups,
    pub(crate) home: HomeState,
    pub(crate) relays: super::relay::RelayState,
    pub(crate) forward_targets: Arc<super::forward_targets::ForwardTargets>,
}

impl LocalNode {
    /// The wall time.
    pub(crate) fn now(&self) -> WallMicros {
        (self.environment.wall)()
    }

    /// This node's id.
    pub(crate) fn id(&self) -> NodeId {
        self.me.node
    }

    /// False until a joining daemon has asked the other members for the cluster format.
    pub(crate) fn knows_format(&self) -> bool {
        self.has_format(super::format::FORMAT_MIN)
    }

    pub(crate) fn has_format(&self, format: u32) -> bool {
        self.format.load(Ordering::Acquire) >= format
    }

    /// Whether every member replicates its evictions (C2).
    pub(crate) fn replicates_evictions(&self) -> bool {
        self.has_format(super::format::EVICTIONS)
    }

    /// Whether a daemon is this one, or is connected and has sent something recently.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.id()
            || (self.mesh.is_connected(node) && self.mesh.peers().get(node).is_some_and(|peer| peer.link.state != LinkState::Silent))
    }

    /// Returns once a daemon is not [reachable](Self::is_reachable).
    pub(crate) async fn until_unreachable(&self, node: NodeId) {
        while self.is_reachable(node) {
            tokio::time::sleep(REACHABILITY_POLL).await;
        }
    }

    /// Whether the council lists this node as a member.
    pub(crate) fn is_member(&self) -> bool {
        self.view.load().members.contains_key(&self.me.node)
    }

    /// Whether this node is joining the replica set of a moving slot.
    pub(crate) fn is_joining_slot(&self, slot: Slot) -> bool {
        self.view.load().joiners(slot).contains(&self.me.node)
    }

    /// The members other than this node.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        self.view.load().members.keys().copied().filter(|&n| n != self.me.node).collect()
    }

    /// The interval between the heartbeats of an idle replication or invalidation stream.
    pub(crate) fn stream_heartbeat(&self) -> Duration {
        self.options.heartbeat.max(self.mesh.tuning().stream_heartbeat_min)
    }

    /// A receiver that changes when the node is told to stop.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Runs CPU-heavy work where it delays neither requests, nor health checks, nor the council's heartbeats. A node on a
    /// single-threaded runtime runs it inline, which keeps the simulator deterministic.
    pub(crate) async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        if self.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return work();
        }
        match self.runtime.spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and the caller is about to be dropped.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// The parsed form of a cluster file. The current view's file is not parsed again.
    pub(crate) async fn spec_of(&self, file: &ClusterFile) -> Arc<ClusterSpec> {
        let view = self.view.load_full();
        if view.file.text == file.text {
            return Arc::clone(&view.spec);
        }
        let prepared = lock(&self.prepared_file).clone();
        if let Some(prepared) = prepared.filter(|prepared| prepared.stored == file.text) {
            return prepared.spec;
        }
        let file = file.clone();
        self.run_blocking(move || parse_file(&file, &view.spec)).await
    }

    /// Parses a submitted cluster file, unless it is the same as the last one. Blocks.
    pub(crate) fn prepare_file(&self, submitted: Arc<str>, current: &ClusterSpec) -> Result<PreparedFile, Problems> {
        let last = lock(&self.prepared_file).clone();
        if let Some(last) = last.as_ref().filter(|last| last.submitted == submitted) {
            return Ok(last.clone());
        }
        let (spec, stored) = current.prepare_next(&submitted, "cluster file")?;
        let prepared = PreparedFile { submitted, stored: stored.into(), spec: Arc::new(spec) };
        *lock(&self.prepared_file) = Some(prepared.clone());
        Ok(prepared)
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

impl LocalNode {
    /// Whether this daemon rejects writes because it is about to be removed, or may have to yield to another cluster.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Acquire) > 0 || self.is_out_of_cluster()
    }

    /// Whether this daemon knows that it is out of its cluster. It serves nothing then, because it no longer receives writes (M13).
    pub(crate) fn is_out_of_cluster(&self) -> bool {
        self.is_out_of_cluster.load(Ordering::Acquire)
    }

    /// Records that this daemon is out of its cluster.
    pub(crate) fn set_out_of_cluster(&self) {
        self.is_out_of_cluster.store(true, Ordering::Release);
    }
}

/// The reason given for rejecting a write while [`LocalNode::is_leaving`] holds.
pub(crate) const LEAVING_REASON: &str = "it is being removed from its cluster, or another cluster has the same name (see its log)";

/// Waits until the node is told to stop.
pub(crate) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the node was dropped, which also counts as a stop.
    let _ = stopping.wait_for(|stop| *stop).await;
}
