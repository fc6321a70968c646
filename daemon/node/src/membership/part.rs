//! A member leaves for good, and takes nothing with it.
//!
//! ```text
//!   an operator removes a member that is there
//!     ----> an epoch without it            what it holds moves to the others; it stays a member meanwhile, so that they can ask it
//!     ----> PART                           it takes no more writes, and the others have what it took
//!     ----> the council removes it         its peers refuse it, which tells it to end (`join::heed_removal`)
//!
//!   one that is away: refused where nobody else has what it holds, unless it is given up as lost
//! ```
//!
//! Every step may be repeated by whoever is asked next.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_config::Keeping;
use isochrone_council::{ClusterState, Command, Council, ProposeError, Refusal};
use isochrone_edge::{DepartureProgress, OperatorRefusal};
use isochrone_gossip::{Call, Mesh, PeerBytes, Traffic};
use isochrone_ident::{NodeId, Slot, lock};
use isochrone_replica::Delivery;
use isochrone_store::{Store, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::membership::ClusterMembership;
use crate::wire;
use crate::wire::error::ExchangeError;

/// An operator's request waits so many times as long for data to move as the council may take to decide; then it is to be repeated.
const PATIENCE_TIMES: u32 = 4;
/// Between two looks at how far a move is, or how much of the log others have.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Asks a member to take no more writes, and to say when others have those that it took.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PartRequest {
    /// So long it waits for them. It takes writes again after twice that: then it was not removed.
    pub(crate) within_ms: u64,
}

/// How far the others have what it took.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PartAnswer {
    /// Its writes that some member has not acknowledged.
    pub(crate) left: u64,
}

impl ClusterMembership {
    /// Removes a member so that nothing is lost by it.
    pub(crate) async fn remove(self: &Arc<Self>, node: NodeId) -> Result<(), OperatorRefusal> {
        let (council, deadline) = (&self.local.council, self.local.options.propose_deadline);
        if !self.see_off(node).await? {
            return council.propose(Command::Remove(node), deadline).await.map(drop).map_err(operator_refusal);
        }
        council.remove_unplaced(node, deadline).await.map(drop).map_err(|error| match error {
            ProposeError::Refused(Refusal::StillMoving) => {
                OperatorRefusal::StillMoving(format!("node {node} was given data again when the members changed; ask again"))
            }
            other => operator_refusal(other),
        })
    }

    /// Prepares a removal. Tells whether the member is there and has handed everything over.
    async fn see_off(self: &Arc<Self>, node: NodeId) -> Result<bool, OperatorRefusal> {
        if self.local.options.breaks(crate::options::Mutation::RemoveAtOnce) {
            return Ok(false);
        }
        let until = Instant::now() + self.local.options.propose_deadline * PATIENCE_TIMES;
        while node == self.local.id() || self.local.mesh.is_connected(node) {
            let state = self.local.council.state();
            if state.members.len() < 2 || !state.members.contains_key(&node) {
                return Ok(false);
            }
            let progress = match move_out(&self.local.council, &self.local.mesh, node, self.local.options.propose_deadline).await? {
                Some(progress) => progress,
                None => {
                    self.take_leave(node).await?;
                    // A member that has joined meanwhile has it placed again.
                    if self.local.council.state().moved_away().contains(&node) {
                        return Ok(true);
                    }
                    DepartureProgress::Moving { slots: 0 }
                }
            };
            if Instant::now() >= until {
                return Err(OperatorRefusal::StillMoving(format!("node {node} {progress}; ask again")));
            }
            sleep(LOOK_EVERY).await;
        }
        self.check_is_not_alone(node).map(|()| false)
    }

    /// Has a member take no more writes, and waits for the last ones.
    async fn take_leave(self: &Arc<Self>, node: NodeId) -> Result<(), OperatorRefusal> {
        let request = PartRequest { within_ms: u64::try_from(self.local.options.propose_deadline.as_millis()).unwrap_or(u64::MAX) };
        let left = if node == self.local.id() {
            self.part(&request).await.left
        } else {
            let (body, deadline) = (wire::encode(&request), self.local.options.propose_deadline * 2);
            let call = Call { service: wire::PART, class: Traffic::Foreground, deadline, body, retries: false };
            match self.local.mesh.ask(node, call).await.map_err(ExchangeError::from).and_then(|bytes| wire::read::<PartAnswer>(&bytes)) {
                Ok(answer) => answer.left,
                // The first release has no such service, and writes on to the end.
                Err(ExchangeError::Call(isochrone_gossip::CallError::Refused(reason))) if reason.contains(wire::NO_SERVICE) => 0,
                Err(reason) => {
                    return Err(OperatorRefusal::StillMoving(format!(
                        "node {node} could not be asked for its last writes ({reason}); ask again"
                    )));
                }
            }
        };
        if left == 0 {
            return Ok(());
        }
        Err(OperatorRefusal::StillMoving(format!(
            "{left} of the last writes that node {node} took have not reached every other member; ask again"
        )))
    }

    /// Answers whoever is about to remove this daemon.
    pub(crate) async fn answer_part(self: &Arc<Self>, body: &PeerBytes) -> Result<bytes::Bytes, ExchangeError> {
        let request: PartRequest = wire::read(body)?;
        Ok(wire::encode(&self.part(&request).await))
    }

    async fn part(self: &Arc<Self>, request: &PartRequest) -> PartAnswer {
        let (began, within) = (Instant::now(), Duration::from_millis(request.within_ms));
        self.local.parting.fetch_add(1, Ordering::AcqRel);
        let context = Arc::clone(self);
        self.local.spawn(async move {
            sleep(within * 2).await;
            context.local.parting.fetch_sub(1, Ordering::AcqRel);
        });
        loop {
            let left = undelivered(&self.store, &self.operations.delivery).await;
            if left == 0 || began.elapsed() >= within {
                return PartAnswer { left };
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// A member that is away takes with it what nobody else has: only an operator can say that it is lost.
    pub(super) fn check_is_not_alone(&self, node: NodeId) -> Result<(), OperatorRefusal> {
        let view = self.local.view.load();
        let is_left = |n: &NodeId| *n != node && view.members.contains_key(n);
        for ns in view.spec.namespaces().filter(|ns| ns.mode == isochrone_config::Mode::Eventual && ns.keeping == Keeping::Durable) {
            let count = usize::from(ns.replicas);
            let is_alone = |slot: &Slot| {
                view.is_full(node, &ns.name, *slot) && !view.placement.eventual.read_set(*slot).take(count).any(|n| is_left(&n))
            };
            let alone = Slot::all().filter(is_alone).count();
            if alone > 0 {
                return Err(OperatorRefusal::Conflict(format!(
                    "node {node} is away, and nobody else has what namespace `{}` keeps in {alone} of {} slots: start it again, and its data moves before it \
                     is removed; or give it up with `--lost`, and lose that",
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

/// One step towards a cluster that needs neither a member's data nor its vote. Tells what is waited for; `None` when it is so.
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
    if slots_moving(&state) == 0 {
        match council.move_away(node, deadline).await {
            // Another epoch has begun, or ended: the next look says what is left to do.
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(error) => return Err(operator_refusal(error)),
        }
    }
    Ok(Some(DepartureProgress::Moving { slots: slots_moving(&council.state()) }))
}

/// Writes of this daemon that some member has not acknowledged. One that is out of reach counts too: it may be a key's only replica.
pub(super) async fn undelivered(store: &Store, delivery: &Mutex<Delivery>) -> u64 {
    // What was let in before is in the log once this has gone the same way.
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
