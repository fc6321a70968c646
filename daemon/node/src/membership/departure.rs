//! Graceful departure of a daemon from its cluster (rule M11): `isochrone leave`.
//!
//! ```text
//!   Staying ──begin──> Leaving: data moves away, writes stop, the log is delivered  ──> Removing ──council──> the process ends
//!      ^                  │ cancel
//!      └──────────── Returning: data moves back
//! ```
//!
//! The intent is stored on disk, so a departure resumes after a restart. `Removing` cannot be cancelled and accepts no writes, because the
//! council may still apply the proposal.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::admin::{DepartureOrder, DepartureProgress, OperatorRefusal};
use isochrone_council::Council;
use isochrone_gossip::{Call, Mesh, Refused};
use isochrone_ident::{NodeId, lock};
use isochrone_replica::Delivery;
use isochrone_store::{Durability, FactKey, Store, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::removal::{POLL_INTERVAL, move_out, slots_moving, undelivered};
use crate::cluster::identity::{self, IdentityError};
use crate::options::{Mutation, NodeOptions};
use crate::redis::RedisPath;
use crate::wire::{self, departure::DepartureRequest, departure::DepartureResponse};

const INTENT: FactKey = FactKey::fixed("departure");

/// The state of this daemon's departure. It is stored, so add new variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum DepartureIntent {
    Staying,
    Leaving,
    Removing,
    Returning,
}

/// Drives this daemon's departure from its cluster.
pub(crate) struct OwnDeparture {
    me: NodeId,
    store: Store,
    mesh: Mesh,
    council: Council,
    /// The timeout for one council proposal or one call.
    deadline: Duration,
    skips_delivery: bool,
    intent: watch::Sender<DepartureIntent>,
    /// Held while the intent changes.
    deciding: tokio::sync::Mutex<()>,
    progress: Mutex<DepartureProgress>,
    /// Whether the departure is counted in `leaving`, the node's number of reasons to reject writes.
    blocks_writes: AtomicBool,
    /// Notified when a client has seen that the daemon has left.
    left_reported: Notify,
}

impl OwnDeparture {
    /// Loads the stored intent.
    pub(crate) fn load(store: &Store, mesh: &Mesh, council: &Council, options: &NodeOptions) -> Result<Arc<Self>, IdentityError> {
        let intent = identity::read(store, &INTENT, "departure")?.unwrap_or(DepartureIntent::Staying);
        Ok(Arc::new(Self {
            me: mesh.me().identity.node,
            store: store.clone(),
            mesh: mesh.clone(),
            council: council.clone(),
            deadline: options.propose_deadline,
            skips_delivery: options.has_planted_bug(Mutation::RemoveAtOnce),
            intent: watch::Sender::new(intent),
            deciding: tokio::sync::Mutex::default(),
            progress: Mutex::new(DepartureProgress::Moving { slots: 0 }),
            blocks_writes: AtomicBool::new(intent == DepartureIntent::Removing),
            left_reported: Notify::new(),
        }))
    }

    /// Whether this daemon has handed over everything, so that its removal is no error.
    pub(crate) fn expects_removal(&self) -> bool {
        *self.intent.borrow() == DepartureIntent::Removing
    }

    /// Sends a departure command to a member, which may be this daemon.
    pub(crate) async fn send_command(self: Arc<Self>, node: NodeId, order: DepartureOrder) -> Result<DepartureProgress, OperatorRefusal> {
        if node == self.me {
            // Runs as a separate task, so that disk and memory stay consistent even if the caller is cancelled.
            return tokio::spawn(self.execute(order)).await.map_err(|error| OperatorRefusal::Internal(error.to_string()))?;
        }
        let state = self.council.state();
        if !state.members.contains_key(&node) {
            let unknown = || OperatorRefusal::NotFound(format!("node {node} is not a member"));
            return state.removed.contains_key(&node).then_some(DepartureProgress::Left).ok_or_else(unknown);
        }
        match self.mesh.ask(node, Call::new(wire::DEPARTURE, wire::encode(&DepartureRequest::from(order)), self.deadline)).await {
            Ok(bytes) => wire::read::<DepartureResponse>(&bytes).map_err(|error| OperatorRefusal::Internal(error.to_string()))?.into(),
            Err(error) => Err(OperatorRefusal::OutcomeUnknown(format!("node {node} did not respond ({error})"))),
        }
    }

    /// Serves [`wire::DEPARTURE`]: a command that another member has forwarded.
    pub(crate) async fn serve(self: &Arc<Self>, body: &isochrone_gossip::PeerBytes) -> Result<Bytes, Refused> {
        let request: DepartureRequest = wire::read(body).map_err(|error| Refused(error.to_string()))?;
        Ok(wire::encode(&DepartureResponse::from(Arc::clone(self).send_command(self.me, request.into()).await)))
    }

    async fn execute(self: Arc<Self>, order: DepartureOrder) -> Result<DepartureProgress, OperatorRefusal> {
        use DepartureIntent::{Leaving, Removing, Returning, Staying};
        let refuse = |why: &str| Err(OperatorRefusal::Conflict(why.to_owned()));
        let members = &self.council.state().members;
        match order {
            DepartureOrder::Look => {}
            DepartureOrder::Begin if self.expects_removal() => {}
            DepartureOrder::Begin if !members.contains_key(&self.me) => return refuse("this daemon is not a member of a cluster"),
            DepartureOrder::Begin if members.len() == 1 => {
                return refuse("the last member cannot leave: no other member could take over its data");
            }
            DepartureOrder::Begin => self.transition(&[Staying, Returning], Leaving).await?,
            DepartureOrder::Cancel => self.transition(&[Staying, Leaving], Returning).await?,
        }
        let (intent, progress) = (*self.intent.borrow(), *lock(&self.progress));
        if progress == DepartureProgress::Left {
            self.left_reported.notify_one();
        }
        match intent {
            Staying | Returning => Ok(DepartureProgress::Staying),
            Removing if order == DepartureOrder::Cancel => refuse("it is too late: the council has been asked to remove this daemon"),
            Leaving | Removing => Ok(progress),
        }
    }

    /// Changes the intent to `to` if it is one of `from`. Writes it to disk first.
    async fn transition(&self, from: &[DepartureIntent], to: DepartureIntent) -> Result<(), OperatorRefusal> {
        let _deciding = self.deciding.lock().await;
        if from.contains(&self.intent.borrow()) {
            let set = WriteSet { facts: vec![(INTENT, Some(wire::encode(&to)))], durability: Durability::AtOnce, ..WriteSet::default() };
            self.store.commit(set).await.map_err(|error| OperatorRefusal::Internal(format!("cannot record the departure: {error}")))?;
            self.intent.send_replace(to);
            tracing::info!(intent = ?to, "departure");
        }
        Ok(())
    }

    /// Acts on the intent. Returns when the daemon has left.
    ///
    /// `leaving` counts the node's reasons to reject writes. It must start at 1 if [`Self::expects_removal`] is true.
    pub(crate) async fn run(&self, leaving: &AtomicU64, delivery: &Mutex<Delivery>, redis: &RedisPath) {
        let (mut intents, mut expelled) = (self.intent.subscribe(), self.mesh.expelled());
        // Peers may reject this daemon before the council's response arrives.
        let is_expelled = async {
            let _ = intents.wait_for(|intent| *intent == DepartureIntent::Removing).await;
            let _ = expelled.wait_for(Option::is_some).await;
        };
        tokio::select! {
            biased;
            () = is_expelled => {}
            () = self.follow_intent(leaving, delivery, redis) => {}
        }
        *lock(&self.progress) = DepartureProgress::Left;
        tracing::info!("this daemon has left its cluster; its data directory and certificate cannot be used again");
    }

    /// If the daemon has left, waits until a client that follows its progress has seen that, or for one deadline.
    pub(crate) async fn wait_until_reported(&self) {
        if *lock(&self.progress) == DepartureProgress::Left {
            let _ = timeout(self.deadline, self.left_reported.notified()).await;
        }
    }

    async fn follow_intent(&self, leaving: &AtomicU64, delivery: &Mutex<Delivery>, redis: &RedisPath) {
        let mut intents = self.intent.subscribe();
        while !(self.expects_removal() && self.council.state().is_removed(self.me)) {
            let Ok(intent) = intents.wait_for(|intent| *intent != DepartureIntent::Staying).await.map(|intent| *intent) else { return };
            let stepped = match intent {
                DepartureIntent::Returning => self.step_returning(leaving).await,
                _ => self.step_leaving(leaving, delivery, redis).await,
            };
            if let Err(error) = stepped {
                tracing::info!(%error, "a step of the departure failed; retrying");
                sleep(self.deadline / 4).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn step_leaving(&self, leaving: &AtomicU64, delivery: &Mutex<Delivery>, redis: &RedisPath) -> Result<(), OperatorRefusal> {
        let show = |progress| *lock(&self.progress) = progress;
        if self.council.state().members.keys().eq([&self.me]) {
            tracing::warn!("all other members have left, so this daemon stays");
            return self.transition(&[DepartureIntent::Leaving, DepartureIntent::Removing], DepartureIntent::Returning).await;
        }
        if let Some(progress) = move_out(&self.council, &self.mesh, self.me, self.deadline).await? {
            show(progress);
            return Ok(());
        }
        if self.expects_removal() {
            show(DepartureProgress::Removing);
            let removed = self.council.remove_unplaced(self.me, self.deadline).await;
            return removed.map(drop).map_err(crate::membership::removal::operator_refusal);
        }
        if !self.skips_delivery {
            if !self.blocks_writes.swap(true, Ordering::AcqRel) {
                redis.finish_batches_before_leaving().await;
                leaving.fetch_add(1, Ordering::AcqRel);
            }
            let writes = undelivered(&self.store, delivery).await;
            show(DepartureProgress::Delivering { writes });
            if writes > 0 {
                return Ok(());
            }
        }
        self.transition(&[DepartureIntent::Leaving], DepartureIntent::Removing).await
    }

    async fn step_returning(&self, leaving: &AtomicU64) -> Result<(), OperatorRefusal> {
        *lock(&self.progress) = DepartureProgress::Moving { slots: 0 };
        if self.blocks_writes.swap(false, Ordering::AcqRel) {
            leaving.fetch_sub(1, Ordering::AcqRel);
        }
        let state = self.council.state();
        if slots_moving(&state) > 0 {
            return Ok(());
        }
        if state.moved_away().contains(&self.me) {
            self.council.move_back(self.me, self.deadline).await.map_err(crate::membership::removal::operator_refusal)?;
        }
        self.transition(&[DepartureIntent::Returning], DepartureIntent::Staying).await
    }
}
