//! M12. Detects a daemon whose disk was rolled back, for example to a VM snapshot.
//!
//! Such a daemon has lost votes, promises and dots that its peers rely on. Each run of a daemon counts ticks, and a tick is on disk before
//! any peer hears of it. At a handshake both ends send their recent runs and the last tick that they heard from the other. If the other's
//! disk does not account for that tick, it was rolled back: the connection is refused, the council retires the store, and the daemon starts
//! over (E7).
//!
//! A clone of a running daemon's disk sends the same handshake. So the store is retired only if the daemon that was heard last has stopped
//! responding. Otherwise the clone alone is refused, for as long as it runs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_council::Command;
use isochrone_gossip::{Call, PeerBytes};
use isochrone_ident::{Incarnation, NodeId, StoreId, lock};
use isochrone_store::{Durability, FactKey, Store, WriteError, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::identity::{self, IdentityError, StoredIdentity};
use crate::membership::ClusterMembership;
use crate::options::{Environment, Mutation, NodeOptions};
use crate::wire::{self, error::ExchangeError};

const OWN_RUNS: FactKey = FactKey::fixed("runs");
const PEER_RUNS: FactKey = FactKey::fixed("peer-runs");
/// A rollback goes undetected if the daemon then restarts this many times without reaching a peer.
const RUNS_MAX: usize = 64;
/// The time between ticks while the daemon accepts writes, and otherwise. A shorter rollback may go unnoticed.
const BUSY_TICK: Duration = Duration::from_millis(500);
const IDLE_TICK: Duration = Duration::from_secs(2);
/// How many members each tick is reported to. In a larger cluster they take turns.
const REPORT_FANOUT: usize = 16;
/// Long, because a call that times out counts against the health of its link.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const RETIRE_PAUSE: Duration = Duration::from_secs(5);
/// How long the daemon that was heard last has to respond. That outlasts its restart.
const ORIGINAL_WAIT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What a clone says in its log and in `/readyz`.
pub(crate) const CLONE_ADVICE: &str = "this daemon runs on a copy of the disk of a member that is running too, so it serves nothing. \
    Stop it. To make this machine a member of its own, empty its data and settings directories, and run `isochrone join`";

/// One run of a daemon, from its start to some tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    incarnation: Incarnation,
    /// Distinguishes two runs with the same incarnation.
    nonce: u64,
    ticks: u64,
}

/// A run, and the store that it ran on. Also the request of [`wire::PROGRESS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    store: StoreId,
    run: Run,
}

/// What a daemon sends in the handshake.
#[derive(Debug, Serialize, Deserialize)]
struct HandshakeNote {
    /// Its runs, oldest first.
    runs: Vec<Run>,
    /// What it last heard from the receiver.
    heard: Option<Progress>,
}

/// Whether a disk that records these runs has lost the run or the ticks that a peer has `heard` of.
fn is_rolled_back(runs: &[Run], heard: Run) -> bool {
    match runs.iter().find(|run| run.incarnation == heard.incarnation) {
        Some(run) => run.nonce != heard.nonce || run.ticks < heard.ticks,
        // Runs before the first one have been dropped from the list.
        None => runs.first().is_some_and(|first| first.incarnation < heard.incarnation),
    }
}

/// This daemon's runs, and what it has heard of its peers'.
pub(crate) struct RollbackDetector {
    store: Store,
    store_id: StoreId,
    is_off: bool,
    /// As on disk. The last one is the current run.
    runs: Mutex<Vec<Run>>,
    /// With the time of arrival, unless that was before this start.
    heard: Mutex<BTreeMap<NodeId, (Progress, Option<Instant>)>>,
    /// The refused runs of peers whose stores may have to be retired.
    rolled_back: watch::Sender<BTreeMap<NodeId, Progress>>,
    /// The nonce of the latest run of each member's clone. A clone that restarts still lists that run.
    clones: Mutex<BTreeMap<NodeId, u64>>,
    /// Shared with [`crate::cluster::local::LocalNode::is_out_of_cluster`].
    pub(crate) is_out_of_cluster: Arc<AtomicBool>,
    is_self_rolled_back: AtomicBool,
}

impl RollbackDetector {
    /// Records a new run. Call it before the mesh starts.
    pub(crate) async fn start(
        store: &Store,
        stored: &StoredIdentity,
        environment: &Environment,
        options: &NodeOptions,
    ) -> Result<Arc<Self>, IdentityError> {
        let mut runs: Vec<Run> = identity::read(store, &OWN_RUNS, "runs")?.unwrap_or_default();
        runs.push(Run { incarnation: stored.incarnation, nonce: environment.seed ^ (environment.wall)().0, ticks: 0 });
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));
        let heard: BTreeMap<NodeId, Progress> = identity::read(store, &PEER_RUNS, "peers' runs")?.unwrap_or_default();
        let detector = Self {
            store: store.clone(),
            store_id: stored.store,
            is_off: options.has_planted_bug(Mutation::AdmitRollback),
            runs: Mutex::default(),
            heard: Mutex::new(heard.into_iter().map(|(node, progress)| (node, (progress, None))).collect()),
            rolled_back: watch::Sender::default(),
            clones: Mutex::default(),
            is_out_of_cluster: Arc::default(),
            is_self_rolled_back: AtomicBool::new(false),
        };
        detector.save(runs).await?;
        Ok(Arc::new(detector))
    }

    async fn save(&self, runs: Vec<Run>) -> Result<(), WriteError> {
        let heard: BTreeMap<NodeId, Progress> = lock(&self.heard).iter().map(|(node, (progress, _))| (*node, *progress)).collect();
        let facts = vec![(OWN_RUNS, Some(wire::encode(&runs))), (PEER_RUNS, Some(wire::encode(&heard)))];
        self.store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
        *lock(&self.runs) = runs;
        Ok(())
    }

    /// Counts a tick. `None` if it could not be written.
    async fn tick(&self) -> Option<Progress> {
        let mut runs = lock(&self.runs).clone();
        let run = runs.last_mut()?;
        run.ticks += 1;
        let progress = Progress { store: self.store_id, run: *run };
        self.save(runs).await.ok().map(|()| progress)
    }

    /// Builds the handshake payload for a peer.
    pub(crate) fn note_for(&self, peer: NodeId) -> Bytes {
        let heard = lock(&self.heard).get(&peer).map(|(progress, _)| *progress);
        wire::encode(&HandshakeNote { runs: lock(&self.runs).clone(), heard })
    }

    /// Checks both ends of a handshake that started at `began`.
    pub(crate) fn check(&self, peer: NodeId, store: StoreId, note: &[u8], began: Instant) -> Result<(), String> {
        if let Some(note) = wire::decode::<HandshakeNote>(note).ok().filter(|_| !self.is_off) {
            self.check_peer(peer, store, &note.runs, began)?;
            let is_lost = note.heard.is_some_and(|heard| heard.store == self.store_id && is_rolled_back(&lock(&self.runs), heard.run));
            if is_lost && !self.is_self_rolled_back.swap(true, Ordering::AcqRel) {
                self.is_out_of_cluster.store(true, Ordering::Release);
                tracing::error!(%peer, "this daemon's disk was rolled back, for example to a snapshot; it serves nothing until the cluster has retired its store");
            }
        }
        if self.is_self_rolled_back.load(Ordering::Acquire) { Err("this daemon's disk was rolled back".to_owned()) } else { Ok(()) }
    }

    pub(crate) fn is_clone(&self, peer: NodeId, note: &[u8]) -> bool {
        wire::decode::<HandshakeNote>(note).is_ok_and(|note| self.are_runs_of_clone(peer, &note.runs))
    }

    fn are_runs_of_clone(&self, peer: NodeId, runs: &[Run]) -> bool {
        let mut clones = lock(&self.clones);
        let known = clones.get_mut(&peer).filter(|nonce| runs.iter().any(|run| run.nonce == **nonce));
        let Some((nonce, latest)) = known.zip(runs.last()) else { return false };
        *nonce = latest.nonce;
        true
    }

    fn check_peer(&self, peer: NodeId, store: StoreId, runs: &[Run], began: Instant) -> Result<(), String> {
        let Some(&run) = runs.last() else { return Ok(()) };
        if self.are_runs_of_clone(peer, runs) {
            return Err(format!("it is a clone of node {peer}"));
        }
        // What arrived during the handshake may be newer than the note, and proves nothing.
        let heard = lock(&self.heard).get(&peer).copied().filter(|(heard, at)| heard.store == store && at.is_none_or(|at| at < began));
        if heard.is_some_and(|(heard, _)| is_rolled_back(runs, heard.run)) {
            self.rolled_back.send_if_modified(|all| all.insert(peer, Progress { store, run }).is_none());
            return Err(format!("the disk of node {peer} was rolled back, for example to a snapshot, or this is a clone of it"));
        }
        self.record(peer, Progress { store, run });
        Ok(())
    }

    fn record(&self, peer: NodeId, progress: Progress) {
        let order = |progress: &Progress| (progress.run.incarnation, progress.run.ticks);
        let mut heard = lock(&self.heard);
        if heard.get(&peer).is_none_or(|(known, _)| known.store != progress.store || order(known) < order(&progress)) {
            heard.insert(peer, (progress, Some(Instant::now())));
        }
    }

    /// Serves [`wire::PROGRESS`].
    pub(crate) fn serve(&self, from: NodeId, request: &PeerBytes) -> Result<Bytes, ExchangeError> {
        self.record(from, wire::read(request)?);
        Ok(Bytes::new())
    }
}

/// Counts ticks and reports them to the other members. Never returns.
pub(crate) async fn report_progress(context: Arc<ClusterMembership>) {
    let (local, detector, mut turn) = (&context.local, &context.rollbacks, 0);
    let mut head = context.operations.head.subscribe();
    loop {
        let began = Instant::now();
        head.borrow_and_update();
        let mut peers = local.others();
        lock(&detector.heard).retain(|node, _| peers.binary_search(node).is_ok() || local.mesh.has_open_connection(*node));
        peers.retain(|node| local.mesh.has_open_connection(*node));
        // A report would keep an idle connection open. It goes to those that may rely on this daemon's disk, and to its gateways.
        let table = local.mesh.peers();
        let council = local.council.status();
        let is_own_gateway = |node: NodeId| table.get(node).is_some_and(|peer| peer.gateway && local.mesh.is_neighbor(node));
        let is_fellow_voter = |node: NodeId| council.voters.contains(&node) && council.voters.contains(&local.id());
        peers.retain(|node| local.mesh.has_open_channel(*node) || is_own_gateway(*node) || is_fellow_voter(*node));
        // The mesh reuses a table only if no task holds it.
        drop(table);
        if !peers.is_empty()
            && let Some(progress) = detector.tick().await
        {
            turn = (turn + REPORT_FANOUT) % peers.len();
            peers.rotate_left(turn);
            for node in peers.into_iter().take(REPORT_FANOUT) {
                let (mesh, call) = (local.mesh.clone(), Call::new(wire::PROGRESS, wire::encode(&progress), REPORT_TIMEOUT));
                // The next report makes up for a lost one.
                local.spawn(async move { drop(mesh.call(node, call).await) });
            }
        }
        sleep(BUSY_TICK).await;
        let idle_tick = IDLE_TICK * local.mesh.tuning().slowdown;
        while began.elapsed() < idle_tick && head.has_changed().is_ok_and(|has_changed| !has_changed) {
            sleep(BUSY_TICK).await;
        }
    }
}

/// Has the council retire the stores of members that were rolled back, unless they turn out to have been cloned. Never returns.
pub(crate) async fn retire_rolled_back(context: Arc<ClusterMembership>) {
    let detector = &context.rollbacks;
    let mut found = detector.rolled_back.subscribe();
    while let Ok(refused) = found.wait_for(|all| !all.is_empty()).await.map(|all| all.clone()) {
        for (node, Progress { store, run }) in refused {
            if is_original_running(&context, node, store).await {
                // A clone of a suspended machine continues the original's run.
                let is_own_run = lock(&detector.heard).get(&node).is_none_or(|(heard, _)| heard.run.nonce != run.nonce);
                if is_own_run {
                    lock(&detector.clones).insert(node, run.nonce);
                }
                tracing::warn!(%node, "a second daemon runs on a copy of this member's disk, and is refused; find that machine and stop it");
            } else if let Err(reason) = retire(&context, node, store).await {
                tracing::error!(%node, reason, "a member's disk was rolled back, and its store cannot be retired; it stays shut out");
                sleep(RETIRE_PAUSE).await;
                continue;
            }
            detector.rolled_back.send_modify(|all| all.retain(|_, other| other.store != store));
        }
    }
}

/// Whether a daemon with that store responds. The refused one cannot, because it has no connection.
async fn is_original_running(context: &ClusterMembership, node: NodeId, store: StoreId) -> bool {
    let detector = &context.rollbacks;
    let is_member = || context.local.council.state().members.get(&node).is_some_and(|member| member.store == store);
    let deadline = Instant::now() + ORIGINAL_WAIT;
    while Instant::now() < deadline && is_member() {
        let Some(run) = lock(&detector.runs).last().copied() else { break };
        let next_probe = Instant::now() + PROBE_INTERVAL;
        let probe = Call::new(wire::PROGRESS, wire::encode(&Progress { store: detector.store_id, run }), 2 * PROBE_INTERVAL);
        if context.local.mesh.call(node, probe).await.is_ok() {
            return is_member();
        }
        sleep_until(next_probe).await;
    }
    false
}

/// Stops serving once a peer refuses this daemon as a clone. The process stays, because each restart would make it harder to recognize.
pub(crate) async fn watch_refusal_as_clone(context: Arc<ClusterMembership>) {
    let mut refused = context.local.mesh.refused_as_clone();
    if let Ok(Some(by)) = refused.wait_for(Option::is_some).await.map(|by| *by) {
        context.local.set_out_of_cluster();
        tracing::error!(%by, "{CLONE_ADVICE}");
    }
}

async fn retire(context: &ClusterMembership, node: NodeId, store: StoreId) -> Result<(), String> {
    let council = &context.local.council;
    if council.state().members.get(&node).is_none_or(|member| member.store != store) {
        return Ok(());
    }
    context
        .check_is_not_sole_replica(node)
        .map_err(|_| "it has the only replica of some keys; `isochrone members remove --lost` gives them up")?;
    council.propose(Command::Retire { node, store }, context.local.options.propose_deadline).await.map_err(|error| error.to_string())?;
    tracing::warn!(%node, "a member's disk was rolled back, for example to a snapshot; its store is retired, and it starts over with an empty one");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn run(incarnation: u64, nonce: u64, ticks: u64) -> Run {
        Run { incarnation: Incarnation(incarnation), nonce, ticks }
    }

    #[test]
    fn m12_a_disk_has_to_account_for_every_tick_that_a_peer_has_heard() {
        let runs = [run(3, 30, 100), run(5, 50, 7)];
        for heard in [run(2, 20, 900), run(3, 30, 0), run(3, 30, 100), run(5, 50, 7)] {
            assert!(!is_rolled_back(&runs, heard), "{heard:?}");
        }
        for heard in [run(3, 30, 101), run(4, 40, 0), run(5, 51, 0), run(5, 50, 8), run(6, 60, 0)] {
            assert!(is_rolled_back(&runs, heard), "{heard:?}");
        }
    }

    #[test]
    fn m3_the_bytes_of_a_note_are_pinned_and_fit_a_greeting() {
        let heard = Some(Progress { store: StoreId(9), run: run(4, 5, 6) });
        assert_eq!(wire::encode(&HandshakeNote { runs: vec![run(1, 2, 3)], heard })[..], [1, 1, 2, 3, 1, 9, 4, 5, 6]);
        assert!(wire::encode(&HandshakeNote { runs: vec![run(u64::MAX, u64::MAX, u64::MAX); RUNS_MAX], heard }).len() < 4000);
    }
}
