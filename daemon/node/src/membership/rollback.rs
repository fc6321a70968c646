//! M12. Detects a daemon whose disk was rolled back, for example to a VM snapshot.
//!
//! Such a daemon has lost votes, promises and dots that its peers rely on. Each run of a daemon counts ticks, and a tick is on disk before
//! any peer hears of it. At a handshake both ends send their recent runs and the last tick that they heard from the other. If the other's
//! disk does not account for that tick, it was rolled back: the connection is refused, the council retires the store, and the daemon starts
//! over (E7).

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
use tokio::time::{Instant, sleep};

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
    /// Peers whose stores are to be retired.
    rolled_back: watch::Sender<BTreeMap<NodeId, StoreId>>,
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

    /// Checks both ends of a handshake that started at `began`. An earlier release sends no note, and is admitted.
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

    fn check_peer(&self, peer: NodeId, store: StoreId, runs: &[Run], began: Instant) -> Result<(), String> {
        // What arrived during the handshake may be newer than the note, and proves nothing.
        let heard = lock(&self.heard).get(&peer).copied().filter(|(heard, at)| heard.store == store && at.is_none_or(|at| at < began));
        if heard.is_some_and(|(heard, _)| is_rolled_back(runs, heard.run)) {
            self.rolled_back.send_if_modified(|all| all.insert(peer, store) != Some(store));
            return Err(format!("the disk of node {peer} was rolled back, for example to a snapshot"));
        }
        if let Some(&run) = runs.last() {
            self.record(peer, Progress { store, run });
        }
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

/// Has the council retire the stores of members that were rolled back. Never returns.
pub(crate) async fn retire_rolled_back(context: Arc<ClusterMembership>) {
    let mut found = context.rollbacks.rolled_back.subscribe();
    while let Ok(stores) = found.wait_for(|all| !all.is_empty()).await.map(|all| all.clone()) {
        for (node, store) in stores {
            match retire(&context, node, store).await {
                Ok(()) => context.rollbacks.rolled_back.send_modify(|all| all.retain(|_, other| *other != store)),
                Err(reason) => {
                    tracing::error!(%node, reason, "a member's disk was rolled back, and its store cannot be retired; it stays shut out");
                    sleep(RETIRE_PAUSE).await;
                }
            }
        }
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
