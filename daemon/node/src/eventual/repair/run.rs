//! An operator-requested repair. This node compares itself with every other replica immediately, and asks those that lack data to do the
//! same.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::admin::{OperatorRefusal, RepairFailure, RepairProgress, RepairRequest};
use isochrone_config::Retention;
use isochrone_gossip::CallError;
use isochrone_ident::{Namespace, NodeId, Slot};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::compare::{PeerComparison, RepairTally};
use super::messages::{CompareQuery, CompareResponse};
use crate::eventual::repair::AntiEntropy;
use crate::wire::error::ExchangeError;

/// The number of slots between checks of whether the operator is still waiting.
const SLOTS_PER_STEP: usize = 64;
/// A peer refuses to compare while it has another placement, or is still computing its digests. Both pass within seconds.
const RETRIES_MAX: usize = 6;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A repair in progress.
struct RepairRun {
    context: Arc<AntiEntropy>,
    only: Option<Namespace>,
    updates: watch::Sender<RepairProgress>,
    /// For each slot, the number of peers that it must still be compared with.
    left: BTreeMap<Slot, usize>,
    _alone: OwnedSemaphorePermit,
}

impl AntiEntropy {
    /// Begins a repair.
    pub(crate) fn begin_repair(self: &Arc<Self>, request: RepairRequest) -> Result<watch::Receiver<RepairProgress>, OperatorRefusal> {
        let view = self.local.view.load();
        if let Some(ns) = &request.namespace {
            let spec = view.namespace(ns).ok_or_else(|| OperatorRefusal::NotFound(format!("there is no namespace `{ns}`")))?;
            if spec.keeping == Retention::Evictable && !self.local.replicates_evictions() {
                return Err(OperatorRefusal::Conflict(format!("namespace {ns} is evictable: run `isochrone upgrade finish` first")));
            }
        }
        if !self.store.digests_ready() {
            return Err(OperatorRefusal::Conflict(format!("{}; try again in a few seconds", super::responder::DIGESTS_NOT_READY)));
        }
        let running = Arc::clone(&self.repair.running).try_acquire_owned();
        let alone = running.map_err(|_| OperatorRefusal::Conflict("a repair is already running on this daemon".to_owned()))?;
        let (updates, progress) = watch::channel(RepairProgress::default());
        let run = RepairRun { context: Arc::clone(self), only: request.namespace, updates, left: BTreeMap::new(), _alone: alone };
        self.local.spawn(run.run());
        Ok(progress)
    }
}

impl RepairRun {
    async fn run(mut self) {
        let peers: Vec<(NodeId, Vec<Slot>)> = self.context.local.others().into_iter().map(|peer| (peer, self.shared_with(peer))).collect();
        for slot in Slot::all() {
            if self.context.holds(self.only.as_ref(), slot) {
                self.left.insert(slot, peers.iter().filter(|(_, slots)| slots.binary_search(&slot).is_ok()).count());
            }
        }
        self.publish(|progress| progress.bytes_sent = 0);
        for (peer, slots) in peers {
            if slots.is_empty() {
                continue;
            }
            let region = self.context.region_of(peer);
            let (node, place) = (peer.to_string(), region.clone());
            self.publish(|progress| (progress.peer, progress.region) = (Some(node), Some(place)));
            let mut done = 0;
            let mut result = self.compare_with(peer, &slots, &mut done).await;
            for _ in 0..RETRIES_MAX {
                if !matches!(result, Err(ExchangeError::Call(CallError::Refused(_)))) {
                    break;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                result = self.compare_with(peer, &slots, &mut done).await;
            }

            if let Err(reason) = result {
                self.finished(&slots[done..]);
                let failure =
                    RepairFailure { peer: peer.to_string(), region, slots: (slots.len() - done) as u64, reason: reason.to_string() };
                self.publish(|progress| progress.failures.push(failure));
            }
            if self.updates.is_closed() {
                return;
            }
        }
        self.publish(|progress| (progress.peer, progress.region, progress.done) = (None, None, true));
    }

    fn shared_with(&self, peer: NodeId) -> Vec<Slot> {
        let comparison = self.context.comparison_with(peer, self.only.clone(), true);
        Slot::all().filter(|&slot| comparison.scope.is_shared(slot)).collect()
    }

    /// Compares slots with one peer, in order. `done` counts the finished slots.
    async fn compare_with(&mut self, peer: NodeId, slots: &[Slot], done: &mut usize) -> Result<(), ExchangeError> {
        let comparison = self.context.comparison_with(peer, self.only.clone(), true);
        let mut tally = RepairTally::default();
        let apart = self.context.differing_slots(&comparison, &mut tally).await?;
        self.count(&tally);
        for step in slots[*done..].chunks(SLOTS_PER_STEP) {
            let apart: Vec<Slot> = step.iter().copied().filter(|slot| apart.binary_search(slot).is_ok()).collect();
            if !apart.is_empty() {
                let tally = self.context.repair_slots(&comparison, &apart).await?;
                self.count(&tally);
                if tally.theirs > 0 {
                    self.request_reverse_repair(&comparison, apart).await;
                }
            }
            *done += step.len();
            self.finished(step);
            if self.updates.is_closed() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Asks a peer that lacks data to run its own comparison. If that fails, its next scheduled round finds the difference.
    async fn request_reverse_repair(&self, comparison: &PeerComparison, slots: Vec<Slot>) {
        let mut tally = RepairTally::default();
        match self.context.send_compare_query(comparison, CompareQuery::Look(slots), &mut tally).await {
            Ok(CompareResponse::Looked(keys)) => self.publish(|progress| progress.keys_pushed += keys),
            Ok(_) => {}
            Err(reason) => tracing::debug!(peer = %comparison.peer, %reason, "a peer that lacks data did not run its own comparison"),
        }
        self.count(&tally);
    }

    fn count(&self, tally: &RepairTally) {
        self.publish(|progress| {
            progress.keys_compared += tally.keys_compared;
            progress.keys_differing += tally.keys_differing;
            progress.keys_pulled += tally.keys_pulled;
            progress.bytes_sent += tally.bytes_sent;
            progress.bytes_received += tally.bytes_received;
        });
    }

    fn finished(&mut self, slots: &[Slot]) {
        for slot in slots {
            if let Some(left) = self.left.get_mut(slot) {
                *left = left.saturating_sub(1);
            }
        }
        self.publish(|_| {});
    }

    fn publish(&self, change: impl FnOnce(&mut RepairProgress)) {
        self.updates.send_modify(|progress| {
            change(progress);
            progress.slots = self.left.len() as u64;
            progress.slots_done = self.left.values().filter(|left| **left == 0).count() as u64;
        });
    }
}
