//! Removes a member permanently without losing data.
//!
//! ```text
//!   an operator removes a reachable member
//!     ----> an epoch without it            its data moves to the others; it stays a member meanwhile, so they can fetch from it
//!     ----> PART                           it stops accepting writes, and delivers those that it has accepted
//!     ----> the council removes it         its peers reject it, which makes it exit (`join::watch_removal`)
//!
//!   an unreachable member: the removal is refused if it has the only replica of some data, unless it is declared lost
//! ```
//!
//! Every step is idempotent, so any daemon can resume an interrupted removal.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_command::admin::{DepartureProgress, OperatorRefusal};
use isochrone_config::Retention;
use isochrone_council::{ClusterState, Command, Council, ProposeError, Refusal};
use isochrone_gossip::{Call, Mesh, PeerBytes, Traffic};
use isochrone_ident::{NodeId, Slot, lock};
use isochrone_replica::Delivery;
use isochrone_store::{Store, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::membership::ClusterMembership;
use crate::wire;
use crate::wire::error::ExchangeError;

/// How long a removal waits for data to move, as a multiple of `council.propose_deadline`. After that the operator must retry.
const MOVE_WAIT_FACTOR: u32 = 4;
/// The interval for polling the progress of a move or of log delivery.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks a member to stop accepting writes, and to respond once the other members have all of its writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DrainRequest {
    /// How long the member waits for the delivery. If it has not been removed after twice this time, it accepts writes again.
    pub(crate) within_ms: u64,
}

/// The response to a [`DrainRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DrainResponse {
    /// The number of the member's writes that some other member has not acknowledged.
    pub(crate) left: u64,
}

impl ClusterMembership {
    /// Removes a member without losing data.
    pub(crate) async fn remove(self: &Arc<Self>, node: NodeId) -> Result<(), OperatorRefusal> {
        let (council, deadline) = (&self.local.council, self.local.options.propose_deadline);
        if !self.prepare_removal(node).await? {
            return council.propose(Command::Remove(node), deadline).await.map(drop).map_err(operator_refusal);
        }
        council.remove_unplaced(node, deadline).await.map(drop).map_err(|error| match error {
            ProposeError::Refused(Refusal::StillMoving) => {
                OperatorRefusal::StillMoving(format!("node {node} was assigned slots again because the membership changed; try again"))
            }
            other => operator_refusal(other),
        })
    }

    /// Prepares a removal. Returns whether the member is reachable and has handed over all of its data.
    async fn prepare_removal(self: &Arc<Self>, node: NodeId) -> Result<bool, OperatorRefusal> {
        if self.local.options.has_planted_bug(crate::options::Mutation::RemoveAtOnce) {
            return Ok(false);
        }
        let until = Instant::now() + self.local.options.propose_deadline * MOVE_WAIT_FACTOR;
        while node == self.local.id() || self.local.mesh.is_connected(node) {
            let state = self.local.council.state();
            if state.members.len() < 2 || !state.members.contains_key(&node) {
                return Ok(false);
            }
            let Some(progress) = self.advance_removal(node).await? else { return Ok(true) };
            if Instant::now() >= until {
                return Err(OperatorRefusal::StillMoving(format!("node {node} {progress}; try again")));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.check_is_not_sole_replica(node).map(|()| false)
    }

    /// Takes one step towards the removal of a connected member. Returns what it is waiting for, or `None` when it can be removed.
    async fn advance_removal(self: &Arc<Self>, node: NodeId) -> Result<Option<String>, OperatorRefusal> {
        // Writers wait for a silent home until its connection ends, and use no key meanwhile. A move would displace their hot keys (C9).
        if !self.local.is_reachable(node) {
            return Ok(Some("does not respond".to_owned()));
        }
        if let Some(progress) = move_out(&self.local.council, &self.local.mesh, node, self.local.options.propose_deadline).await? {
            return Ok(Some(progress.to_string()));
        }
        match self.drain_writes(node).await {
            Ok(0) if self.local.council.state().moved_away().contains(&node) => Ok(None),
            // Another member has joined meanwhile, and the new placement assigns slots to this one again.
            Ok(0) => Ok(Some(DepartureProgress::Moving { slots: 0 }.to_string())),
            Ok(left) => Err(OperatorRefusal::StillMoving(format!(
                "{left} of the last writes that node {node} accepted have not reached every other member; try again"
            ))),
            // It may have died just now.
            Err(reason) => Ok(Some(format!("has not confirmed the delivery of its last writes ({reason})"))),
        }
    }

    /// Makes a member stop accepting writes, and waits for the delivery of its last ones. Returns how many are still undelivered.
    async fn drain_writes(self: &Arc<Self>, node: NodeId) -> Result<u64, ExchangeError> {
        let request = DrainRequest { within_ms: u64::try_from(self.local.options.propose_deadline.as_millis()).unwrap_or(u64::MAX) };
        if node == self.local.id() {
            return Ok(self.part(&request).await.left);
        }
        let deadline = self.local.options.propose_deadline * 2;
        let call = Call { service: wire::DRAIN, class: Traffic::Foreground, deadline, body: wire::encode(&request), retries: false };
        Ok(wire::read::<DrainResponse>(&self.local.mesh.ask(node, call).await?)?.left)
    }

    /// Serves [`wire::DRAIN`] for the daemon that is about to remove this one.
    pub(crate) async fn serve_drain(self: &Arc<Self>, body: &PeerBytes) -> Result<bytes::Bytes, ExchangeError> {
        let request: DrainRequest = wire::read(body)?;
        Ok(wire::encode(&self.part(&request).await))
    }

    async fn part(self: &Arc<Self>, request: &DrainRequest) -> DrainResponse {
        let (began, within) = (Instant::now(), Duration::from_millis(request.within_ms));
        self.redis.finish_batches_before_leaving().await;
        self.local.leaving.fetch_add(1, Ordering::AcqRel);
        let context = Arc::clone(self);
        self.local.spawn(async move {
            sleep(within * 2).await;
            context.local.leaving.fetch_sub(1, Ordering::AcqRel);
        });
        loop {
            let left = undelivered(&self.store, &self.operations.delivery).await;
            if left == 0 || began.elapsed() >= within {
                return DrainResponse { left };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the member has the only replica of durable eventual data. Only an operator can declare that data lost.
    pub(super) fn check_is_not_sole_replica(&self, node: NodeId) -> Result<(), OperatorRefusal> {
        let view = self.local.view.load();
        let is_left = |n: &NodeId| *n != node && view.members.contains_key(n);
        for ns in view.namespaces().filter(|ns| ns.mode == isochrone_config::Mode::Eventual && ns.keeping == Retention::Durable) {
            let is_alone = |slot: &Slot| view.is_full(node, &ns.name, *slot) && !view.layout_of(ns).readers(*slot).any(|n| is_left(&n));
            let alone = Slot::all().filter(is_alone).count();
            if alone > 0 {
                return Err(OperatorRefusal::Conflict(format!(
                    "node {node} is unreachable, and has the only replica of namespace `{}` in {alone} of {} slots: start it again so that \
                     its data can move before it is removed, or remove it with `--lost` and lose that data",
                    ns.name,
                    Slot::all().count()
                )));
            }
        }
        Ok(())
    }
}

pub(super) fn slots_moving(state: &ClusterState) -> u64 {
    (state.placement.eventual.moving_slots().count() + state.placement.strong.moving_slots().count()) as u64
}

/// Takes one step towards a cluster that needs neither the member's data nor its vote. Returns what it is waiting for, or `None` when the
/// member can be removed.
pub(super) async fn move_out(
    council: &Council,
    mesh: &Mesh,
    node: NodeId,
    deadline: Duration,
) -> Result<Option<DepartureProgress>, OperatorRefusal> {
    let state = council.state();
    if state.moved_away().contains(&node) {
        let voters = council.status().voters;
        let stays = |voter: &&NodeId| **voter != node && (**voter == mesh.me().identity.node || mesh.is_connected(**voter));
        let is_needed = voters.contains(&node) && voters.iter().filter(stays).count() * 2 <= voters.len();
        return Ok(is_needed.then_some(DepartureProgress::Removing));
    }
    let staying = council.next_tables(&state).without(&(&state.moved_away() | &[node].into())).candidates;
    if let Some((namespace, _)) = state.namespace_policies().find(|(_, policy)| !staying.is_empty() && !policy.has_candidate(&staying)) {
        let reason = format!("node {node} is the last daemon in the `regions` of namespace {namespace}: change that setting first");
        return Err(OperatorRefusal::Conflict(reason));
    }
    if slots_moving(&state) == 0 {
        match council.move_away(node, deadline).await {
            // A refusal means that another epoch has started or ended. The next poll shows what is left to do.
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(error) => return Err(operator_refusal(error)),
        }
    }
    Ok(Some(DepartureProgress::Moving { slots: slots_moving(&council.state()) }))
}

/// Counts this daemon's writes that some member has not acknowledged. Unreachable members count too: one may be a key's only replica.
pub(super) async fn undelivered(store: &Store, delivery: &Mutex<Delivery>) -> u64 {
    // An empty commit acts as a barrier: once it completes, all writes that were accepted earlier are in the log.
    if let Err(error) = store.commit(WriteSet::default()).await {
        tracing::debug!(%error, "the last writes may not be on disk yet");
    }
    let head = store.stats().last_sequence;
    lock(delivery).peers().map(|(_, sequence)| head.0.saturating_sub(sequence.0)).max().unwrap_or(0)
}

pub(crate) fn operator_refusal(error: ProposeError) -> OperatorRefusal {
    match error {
        ProposeError::Refused(reason) => OperatorRefusal::Conflict(reason.to_string()),
        ProposeError::NoLeader => OperatorRefusal::NoQuorum("it has no leader that this daemon can reach".to_owned()),
        other => OperatorRefusal::OutcomeUnknown(other.to_string()),
    }
}
