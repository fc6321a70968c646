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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_config::Keeping;
use isochrone_council::ProposeError;
use isochrone_edge::OperatorRefusal;
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{NodeId, Slot, lock};
use isochrone_store::WriteSet;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::core::Core;
use crate::operator::operator_refusal;
use crate::wire;

/// Why a daemon takes no writes that is about to go.
pub(crate) const WHY: &str = "it is being removed from its cluster, or another cluster has the same name (see its log)";

/// An operator's request waits so many times as long for data to move as the council may take to decide; then it is to be repeated.
const PATIENCE_TIMES: u32 = 4;
/// Between two looks at how far a move is, or how much of the log others have.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Asks a member to take no more writes, and to say when others have those that it took.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PartRequest {
    /// So long it waits for them. It takes writes again after twice that: then it was not removed.
    pub(crate) within_ms: u64,
}

/// How far the others have what it took.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PartAnswer {
    /// Its writes that some member which can be reached has not acknowledged.
    pub(crate) left: u64,
}

impl Core {
    /// Whether this daemon takes no writes since it is about to be removed, or may have to give way to another cluster.
    pub(crate) fn is_parting(&self) -> bool {
        self.parting.load(Ordering::Acquire) > 0
    }

    /// Prepares a member's removal, so that nothing is lost by it.
    pub(crate) async fn see_off(self: &Arc<Self>, node: NodeId) -> Result<(), OperatorRefusal> {
        if self.options.breaks(crate::options::Mutation::RemoveAtOnce) {
            return Ok(());
        }
        let until = Instant::now() + self.options.propose_deadline * PATIENCE_TIMES;
        while node == self.id() || self.mesh.is_connected(node) {
            let state = self.council.state();
            if state.members.len() < 2 || !state.members.contains_key(&node) {
                return Ok(());
            }
            if !state.is_placed(node) {
                return self.take_leave(node).await;
            }
            let placement = &state.placement;
            let moving = placement.eventual.moving_slots().count() + placement.strong.moving_slots().count();
            if moving == 0 {
                match self.council.move_away(node, self.options.propose_deadline).await {
                    // Another epoch has begun, or ended: the next look says what is left to do.
                    Ok(_) | Err(ProposeError::Refused(_)) => {}
                    Err(error) => return Err(operator_refusal(error)),
                }
            } else if Instant::now() >= until {
                return Err(OperatorRefusal::StillMoving(format!(
                    "what node {node} holds is moving to the others: {moving} slots are left; it is removed after that, so ask again"
                )));
            }
            sleep(LOOK_EVERY).await;
        }
        self.check_is_not_alone(node)
    }

    /// Has a member take no more writes, and waits for the last ones.
    async fn take_leave(self: &Arc<Self>, node: NodeId) -> Result<(), OperatorRefusal> {
        let request = PartRequest { within_ms: u64::try_from(self.options.propose_deadline.as_millis()).unwrap_or(u64::MAX) };
        let left = if node == self.id() {
            self.part(&request).await.left
        } else {
            let (body, deadline) = (wire::encode(&request), self.options.propose_deadline * 2);
            let call = Call { service: wire::PART, class: Traffic::Foreground, deadline, body, retries: false };
            match self.mesh.ask(node, call).await.map_err(|error| error.to_string()).and_then(|bytes| wire::read::<PartAnswer>(&bytes)) {
                Ok(answer) => answer.left,
                Err(reason) => {
                    tracing::info!(%node, reason, "the member that is removed could not be asked for its last writes");
                    0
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
    pub(crate) async fn answer_part(self: &Arc<Self>, body: &PeerBytes) -> Result<bytes::Bytes, String> {
        let request: PartRequest = wire::read(body)?;
        Ok(wire::encode(&self.part(&request).await))
    }

    async fn part(self: &Arc<Self>, request: &PartRequest) -> PartAnswer {
        let (began, within) = (Instant::now(), Duration::from_millis(request.within_ms));
        self.parting.fetch_add(1, Ordering::AcqRel);
        let core = Arc::clone(self);
        self.spawn(async move {
            sleep(within * 2).await;
            core.parting.fetch_sub(1, Ordering::AcqRel);
        });
        // What was let in before is in the log once this has gone the same way.
        if let Err(error) = self.store.commit(WriteSet::default()).await {
            tracing::warn!(%error, "the last writes may not be on disk yet");
        }
        loop {
            let left = self.unheard();
            if left == 0 || began.elapsed() >= within {
                return PartAnswer { left };
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Writes in the log that some member which can be reached has not acknowledged.
    fn unheard(&self) -> u64 {
        let head = self.store.stats().last_sequence;
        let delivery = lock(&self.delivery);
        let reached = delivery.peers().filter(|(peer, _)| self.mesh.is_connected(*peer));
        reached.map(|(_, sequence)| head.0.saturating_sub(sequence.0)).max().unwrap_or(0)
    }

    /// A member that is away takes with it what nobody else has: only an operator can say that it is lost.
    fn check_is_not_alone(&self, node: NodeId) -> Result<(), OperatorRefusal> {
        let view = self.view.load();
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
