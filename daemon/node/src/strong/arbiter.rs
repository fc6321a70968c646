//! Routes transactions on contended keys to one daemon, the arbiter, where they are [queued](super::turns) (T6).
//!
//! There is no election. Each daemon picks the arbiter from the gossiped round-trip times. If two daemons pick differently, only latency
//! suffers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{Namespace, NodeId, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Committed, FailureReason, KeyName, PendingCleanup, TransactionAnswer, TransactionFailure, TransactionRequest};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::latest::LatestByKey;
use super::micros;
use crate::options::Mutation;
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;
use crate::wire::refusal::PeerRefusal;

/// How long a key counts as contended after the last sign of contention.
const CONTENTION_TTL: Duration = Duration::from_secs(5);
/// The tolerance for choosing an arbiter. Daemons whose cost is within a sixteenth of the best, plus this, count as equally good.
const EQUAL_MICROS: u64 = 5_000;

/// Tracks which keys are contended.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys {
    contended_at: Mutex<LatestByKey<Instant>>,
    /// For each key, the daemon that submitted the last transaction here, and when.
    last_requesters: Mutex<LatestByKey<(NodeId, Instant)>>,
}

impl ContendedKeys {
    pub(super) fn mark_contended(&self, key: &KeyName) {
        lock(&self.contended_at).put(key, Instant::now());
    }

    pub(super) fn has(&self, key: &KeyName) -> bool {
        lock(&self.contended_at).get(key).is_some_and(|at| at.elapsed() < CONTENTION_TTL)
    }

    /// Records that another daemon's operations on `key` lose to this one's. If those are transactions, they go to the arbiter next.
    pub(super) fn record_rival(&self, key: &KeyName) {
        if lock(&self.last_requesters).get(key).is_some_and(|(_, at)| at.elapsed() < CONTENTION_TTL) {
            self.mark_contended(key);
        }
    }

    /// Records that a transaction on `key` is coordinated here for the daemon `requester`. The key stays contended while different daemons
    /// alternate.
    pub(super) fn record_requester(&self, key: &KeyName, requester: NodeId) {
        let mut last_requesters = lock(&self.last_requesters);
        if last_requesters.get(key).is_some_and(|(last, at)| *last != requester && at.elapsed() < CONTENTION_TTL) {
            self.mark_contended(key);
        }
        last_requesters.put(key, (requester, Instant::now()));
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ArbiterResponse {
    /// The result for the client, and whether it is the replayed result of an earlier request.
    result: Result<(Arc<TransactionAnswer>, bool), TransactionFailure>,
    is_contested: bool,
}

impl StrongPath {
    /// Runs a transaction: at the arbiter if one of its keys is contended, and locally otherwise.
    #[expect(clippy::result_large_err, reason = "`TransactionFailure` is released")]
    pub(super) async fn dispatch(
        self: &Arc<Self>,
        request: TransactionRequest,
        deadline: Instant,
    ) -> Result<Committed, TransactionFailure> {
        let keys = request.keys();
        let arbiter =
            self.home_namespace(&keys).and_then(|ns| self.arbiter(ns)).filter(|_| !self.local.options.has_planted_bug(Mutation::NoArbiter));
        let Some(arbiter) = arbiter.filter(|&arbiter| arbiter != self.local.id()) else {
            return self.coordinate(self.local.id(), request, deadline, false).await;
        };
        if !keys.iter().any(|key| self.strong.contended_keys.has(key)) {
            match self.coordinate(self.local.id(), request.clone(), deadline, true).await {
                Err(TransactionFailure::NothingHappened(FailureReason::Busy)) if Instant::now() + self.strong.step() < deadline => {}
                ended => return ended,
            }
        }
        let may_have_run = match self.call_arbiter(arbiter, &request, deadline).await {
            Ok(ArbiterResponse { result, is_contested }) => {
                keys.iter().filter(|_| is_contested).for_each(|key| self.strong.contended_keys.mark_contended(key));
                return result.map(|(answer, is_repeat)| Committed { answer, is_repeat, rest: PendingCleanup::default() });
            }
            Err(may_have_run) => may_have_run && request.may_write(),
        };
        if may_have_run && request.name.is_none() {
            return Err(TransactionFailure::OutcomeUnknown);
        }
        let ended = self.coordinate(self.local.id(), request, deadline, false).await;
        ended.map_err(|failure| if may_have_run { TransactionFailure::OutcomeUnknown } else { failure })
    }

    /// The namespace whose replicas have a transaction's arbiter and record: one that stays in its regions (P10), or else the first.
    pub(super) fn home_namespace<'a>(&self, keys: &'a [KeyName]) -> Option<&'a Namespace> {
        let view = self.local.view.load();
        let key = keys.iter().find(|key| view.stays_in_regions(&key.namespace)).or(keys.first())?;
        Some(&key.namespace)
    }

    /// Picks the daemon with the lowest mean transaction latency for clients in all regions. Namespaces are spread over equally good
    /// daemons by rendezvous hashing.
    fn arbiter(&self, ns: &Namespace) -> Option<NodeId> {
        let configuration = self.strong.configuration_in(ns, slot_of(ns, b""))?;
        let (view, matrix) = (self.local.view.load(), self.local.mesh.round_trips());
        let cost = |node: NodeId| {
            let region = &view.members.get(&node)?.region;
            let ways =
                view.members.values().filter(|member| member.region != *region).filter_map(|member| matrix.get(&member.region, region));
            Some((micros(ways.sum()) / view.members.len() as u64 + 2 * self.majority_micros_of(&configuration, node)?, node))
        };
        let candidates = configuration.members().map(|member| member.node).filter(|node| self.strong.can_forward_to(*node));
        let costs: Vec<(u64, NodeId)> = candidates.filter_map(cost).collect();
        let best = costs.iter().min()?.0;
        let good = costs.into_iter().filter(|(cost, _)| *cost <= best + best / 16 + EQUAL_MICROS).map(|(_, node)| node);
        good.max_by_key(|node| xxh3_64_with_seed(ns.as_str().as_bytes(), node.0 as u64))
    }

    /// Sends a transaction to the arbiter. Without a response, the error says whether the arbiter may have run it.
    async fn call_arbiter(&self, arbiter: NodeId, request: &TransactionRequest, until: Instant) -> Result<ArbiterResponse, bool> {
        let _ticket = self.strong.forward_targets.ticket(arbiter).ok_or(false)?;
        let (body, deadline) = (wire::encode(request), until.saturating_duration_since(Instant::now()));
        let call = Call { service: wire::ARBITER, class: Traffic::Foreground, deadline, body, retries: false };
        let mut changed = self.local.mesh.changed();
        let gone = async { while self.strong.round_trip_micros(arbiter).is_some() && changed.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            response = self.local.mesh.ask(arbiter, call) => match response {
                Ok(bytes) => wire::read(&bytes).map_err(|_| true),
                Err(error) => match PeerRefusal::of(&error) {
                    Some(refusal) => Err(refusal == PeerRefusal::ResponseTooLong),
                    None => Err(!error.is_unsent()),
                },
            },
            () = gone => Err(true),
        }
    }

    /// Coordinates a transaction for another daemon. An error guarantees that nothing was done.
    pub(crate) async fn serve_as_arbiter(
        self: &Arc<Self>,
        from: NodeId,
        body: &PeerBytes,
        deadline: Instant,
    ) -> Result<Bytes, ExchangeError> {
        self.check_strong_write().map_err(|refusal| ExchangeError::NotReady(Box::new(refusal)))?;
        let request: TransactionRequest = wire::read(body)?;
        let keys = request.keys();
        // Leave time for the response to travel back.
        let way_back = Duration::from_micros(2 * self.strong.round_trip_micros(from).unwrap_or(0) + EQUAL_MICROS);
        let ended = self.coordinate(from, request, deadline.checked_sub(way_back).unwrap_or(deadline), false).await;
        let is_contested = keys.iter().any(|key| self.strong.contended_keys.has(key));
        Ok(wire::encode(&ArbiterResponse { result: ended.map(|committed| (committed.answer, committed.is_repeat)), is_contested }))
    }
}
