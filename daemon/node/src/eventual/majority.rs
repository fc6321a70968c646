//! Level `quorum` in eventual namespaces. A write is acknowledged once it is durable on a majority of the key's replicas, and a read
//! queries a majority, so the two always overlap. A read repairs stale replicas before it returns, so a later quorum read cannot see an
//! older state.
//!
//! While a slot moves, a write needs a majority of the old replicas *and* of the new ones. A read needs a majority of the replicas with
//! complete data.

use std::borrow::Cow;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::{Level, Refusal, Source};
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{Namespace, NodeId, Slot, lock};
use isochrone_replica::{Entry, Record, Sequence};
use tokio::time::Instant;

use super::find::{FoundState, KeyLookup, join};
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, ReadRepairRequest, ReadResponse};

/// Whether the nodes that satisfy `has` are a majority of each set.
fn is_majority(sets: &[Vec<NodeId>], has: impl Fn(NodeId) -> bool) -> bool {
    sets.iter().all(|set| 2 * set.iter().filter(|&&n| has(n)).count() > set.len())
}

impl ReadPath {
    /// Fails if this node is not connected to a majority of the replicas. Called before the write is applied.
    pub(crate) fn check_majority(&self, view: &ClusterView, ns: &Namespace, slot: Slot) -> Result<(), Refusal> {
        let sets = view.write_sets(ns, slot);
        if is_majority(&sets, |node| node == self.local.id() || self.local.mesh.is_connected(node)) {
            return Ok(());
        }
        metrics::counter!("isochrone_node_refused_total", "reason" => "no_quorum").increment(1);
        let away: Vec<String> =
            sets.iter().flatten().filter(|&&n| n != self.local.id() && !self.local.mesh.is_connected(n)).map(NodeId::to_string).collect();
        Err(Refusal::NoQuorum { detail: Cow::Owned(format!("no connection to {}", away.join(", "))) })
    }

    /// Waits until a majority of the replicas have this node's writes up to `through`. The local store counts if it is a replica.
    ///
    /// # Errors
    /// [`Refusal::OutcomeUnknown`] on a timeout. The write is durable here, and will still reach every replica.
    pub(crate) async fn await_majority(&self, ns: &Namespace, slot: Slot, through: Sequence, deadline: Instant) -> Result<(), Refusal> {
        let mut acknowledged = self.operations.acknowledged.subscribe();
        loop {
            acknowledged.borrow_and_update();
            let sets = self.local.view.load().write_sets(ns, slot);
            let has = |node| node == self.local.id() || self.has_acknowledged(node, through);
            if is_majority(&sets, has) {
                return Ok(());
            }
            if !matches!(tokio::time::timeout_at(deadline, acknowledged.changed()).await, Ok(Ok(()))) {
                metrics::counter!("isochrone_node_quorum_timeouts_total", "of" => "write").increment(1);
                let detail = "it is durable here, but a majority of the replicas did not acknowledge it in time";
                return Err(Refusal::OutcomeUnknown { detail: detail.into() });
            }
        }
    }

    fn has_acknowledged(&self, peer: NodeId, through: Sequence) -> bool {
        lock(&self.operations.delivery).has(peer, through)
    }

    /// Finds a key's state at level `quorum`. It includes the writes that this daemon has accepted, even if it is no replica (E5).
    pub(crate) async fn find_at_majority(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        let replicas = view.replicas(wanted.ns, wanted.slot).read;
        let deadline = wanted.deadline.min(Instant::now() + self.local.options.read_deadline);
        let (responses, newest) = loop {
            let own = self.record_in_transit(wanted)?;
            let responses = self.query_majority(&replicas, wanted, deadline).await?;
            let theirs = responses.iter().fold(None, |newest, (_, response)| join(newest, response.record.clone()));
            // If it was delivered meanwhile, the replicas may have either not received it yet or already dropped its tombstone (E7).
            if theirs.is_some() || own.as_ref().is_none_or(|own| self.is_in_transit(own)) {
                break (responses, join(own, theirs));
            }
        };
        if let Some(newest) = &newest {
            self.read_repair(&replicas, wanted, &responses, newest, deadline).await?;
        }
        let age_ms = responses.iter().filter_map(|(_, response)| response.age_ms).min();
        Ok(FoundState {
            record: newest,
            age_ms,
            region: self.local.me.region.clone(),
            source: Source::ForwardedRequest,
            level: Level::Quorum,
        })
    }

    /// This daemon's record, if the replicas may not have it yet.
    fn record_in_transit(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        if self.local.options.has_planted_bug(Mutation::QuorumIgnoresOwnWrite) {
            return Ok(None);
        }
        Ok(self.own_record(wanted)?.filter(|record| self.is_in_transit(record)))
    }

    fn is_in_transit(&self, record: &Record) -> bool {
        record.version.hlc > self.watermarks.delivered_through()
    }

    /// Collects responses from a majority of the replicas.
    async fn query_majority(
        &self,
        replicas: &[NodeId],
        wanted: &KeyLookup<'_>,
        deadline: Instant,
    ) -> Result<Vec<(NodeId, ReadResponse)>, Refusal> {
        let request = wanted.request(None);
        let mut pending: FuturesUnordered<_> = replicas.iter().map(|&node| self.query_one(node, request.clone(), deadline)).collect();
        let (mut responses, mut failures) = (Vec::new(), Vec::new());
        while let Some((node, response)) = pending.next().await {
            match response {
                Ok(response) => responses.push((node, response)),
                Err(failure) => failures.push(failure.to_string()),
            }
            if 2 * responses.len() > replicas.len() {
                return Ok(responses);
            }
        }
        metrics::counter!("isochrone_node_quorum_timeouts_total", "of" => "read").increment(1);
        Err(Refusal::NoQuorum { detail: Cow::Owned(failures.join("; ")) })
    }

    async fn query_one(&self, node: NodeId, request: Bytes, deadline: Instant) -> (NodeId, Result<ReadResponse, ExchangeError>) {
        if node != self.local.id() {
            return (node, self.read_from_replica(node, request, deadline).await);
        }
        let own = self.serve_read(node, &PeerBytes::own(request), deadline).await;
        (node, own.and_then(|bytes| wire::read(&PeerBytes::own(bytes))).map_err(|e| e.at(node)))
    }

    /// Read repair: sends the newest state to the stale replicas, and waits until a majority has it.
    async fn read_repair(
        &self,
        replicas: &[NodeId],
        wanted: &KeyLookup<'_>,
        responses: &[(NodeId, ReadResponse)],
        newest: &Record,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let is_behind = |response: &ReadResponse| response.record.as_ref().is_none_or(|held| held.is_older_than(newest));
        let behind: Vec<NodeId> = responses.iter().filter(|(_, response)| is_behind(response)).map(|(node, _)| *node).collect();
        let mut have = responses.len() - behind.len();
        if behind.is_empty() {
            return Ok(());
        }
        metrics::counter!("isochrone_node_read_repairs_total").increment(behind.len() as u64);
        let entry = Entry { ns: wanted.ns.clone(), kind: wanted.kind, key: wanted.key.clone(), record: newest.clone() };
        let body = wire::encode(&ReadRepairRequest { entry });
        // A stopping replica first falls behind, and may be gone before it is repaired. So also repair the replicas that had not responded.
        let unheard = replicas.iter().copied().filter(|node| responses.iter().all(|(responder, _)| responder != node));
        let repair = |node| self.repair_replica(node, body.clone(), deadline);
        let (mut repairs, mut failures) = (behind.into_iter().chain(unheard).map(repair).collect::<FuturesUnordered<_>>(), Vec::new());
        while 2 * have <= replicas.len() {
            match repairs.next().await {
                Some(Ok(())) => have += 1,
                Some(Err(failure)) => failures.push(failure.to_string()),
                None => return Err(Refusal::NoQuorum { detail: Cow::Owned(failures.join("; ")) }),
            }
        }
        Ok(())
    }

    async fn repair_replica(&self, node: NodeId, body: Bytes, deadline: Instant) -> Result<(), ExchangeError> {
        if node == self.local.id() {
            return self.serve_read_repair(&PeerBytes::own(body)).await.map(drop);
        }
        let budget = deadline.saturating_duration_since(Instant::now());
        let call = Call { service: wire::READ_REPAIR, class: Traffic::Foreground, deadline: budget, body, retries: false };
        self.local.mesh.call(node, call).await.map(drop).map_err(|e| ExchangeError::from(e).at(node))
    }

    /// Applies a read repair.
    ///
    /// A state at or before the local stable time is ignored (E7). This node has received every write up to that time, so any that it lacks
    /// was superseded, perhaps by a delete whose tombstone it has dropped. The state may have been in flight for a long time. The check
    /// cannot race with dropping a tombstone, because this commit is queued before any later commit that drops one.
    pub(crate) async fn serve_read_repair(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let ReadRepairRequest { entry } = wire::read(body)?;
        let is_settled = entry.record.version.hlc <= self.watermarks.highest_stable();
        if is_settled && !self.local.options.has_planted_bug(Mutation::AcceptStaleRepair) {
            return Ok(Bytes::new());
        }
        let view = self.local.view.load_full();
        if !view.needs_writes(self.local.id(), &entry.ns, ClusterView::slot(&entry.ns, entry.key.as_bytes())) {
            return Err(ExchangeError::NotReplica);
        }
        self.states.merge(None, vec![entry]).await?;
        Ok(Bytes::new())
    }
}
