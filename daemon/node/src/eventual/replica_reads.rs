//! Reads of one key at another daemon: the hedged requests (M8), and the replica's side of them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_gossip::{Call, PeerBytes, ServiceId, Traffic};
use isochrone_ident::{Key, Kind, Namespace, NodeId};
use isochrone_replica::internal::is_large_collection;
use isochrone_replica::{Opening, Record};
use isochrone_store::internal::{Access, Lookup, StoredKey};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::copies::COPIED_COLLECTION_BYTES_MAX;
use super::find::{CATCH_UP_WAIT, KeyLookup};
use crate::cluster::clock::millis;
use crate::cluster::format::REMOTE_CACHING;
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, HedgeResponse, ReadRequest, ReadResponse};

/// The largest state in the response to a hedge. It fits into the first flight of packets, so it cannot be the reason for a delay.
const HEDGE_BYTES_MAX: usize = 8 << 10;
/// A larger state gets this many hedge delays to arrive, while the congestion window grows, and then the time that it takes at this rate.
const LARGE_STATE_HEDGES: u32 = 5;
const LARGE_STATE_BYTES_PER_SECOND: f64 = 2e6;

impl ReadPath {
    /// Queries the key's other replicas. If `copies` is set, keeps their responses as read copies.
    pub(super) async fn query_replicas(
        &self,
        view: &ClusterView,
        wanted: &KeyLookup<'_>,
        copies: bool,
    ) -> Result<ReadResponse, ExchangeError> {
        let replicas = view.replicas(wanted.ns, wanted.slot).read;
        let deadline = wanted.deadline.min(Instant::now() + self.local.options.read_deadline);
        let deadline = if wanted.session.is_empty() { deadline } else { deadline.min(Instant::now() + self.local.options.session_wait) };
        if copies && let Some(wait) = self.timeout_with_copy(wanted, &replicas) {
            let result = self.hedged_read(&replicas, wanted, copies, deadline.min(Instant::now() + wait)).await;
            // If the copy was invalidated meanwhile, the replicas get the rest of the time.
            let has_copy =
                self.timeout_with_copy(wanted, &replicas).is_some() || self.local.options.has_planted_bug(Mutation::RelyOnLostCopy);
            if result.is_ok() || has_copy || Instant::now() >= deadline {
                return result;
            }
        }
        self.hedged_read(&replicas, wanted, copies, deadline).await
    }

    /// Queries the nearest replica, and hedges to the next one if it is slow or fails. Returns the first acceptable response.
    async fn hedged_read(
        &self,
        replicas: &[NodeId],
        wanted: &KeyLookup<'_>,
        copies: bool,
        deadline: Instant,
    ) -> Result<ReadResponse, ExchangeError> {
        let mut untried = VecDeque::from_iter(self.local.mesh.rank(replicas).into_iter().filter(|&node| node != self.local.id()));
        let Some(&nearest) = untried.front() else { return Err(ExchangeError::NoResponse(Vec::new())) };
        let mut waiting = FuturesUnordered::new();
        let mut failures = Vec::new();
        let mut hedge_at = Instant::now();
        let mut may_omit_state = self.local.has_format(REMOTE_CACHING);
        loop {
            if (waiting.is_empty() || Instant::now() >= hedge_at)
                && let Some(node) = untried.pop_front()
            {
                let is_hedge = may_omit_state && !waiting.is_empty();
                waiting.push(async move { (node, self.query_and_cache(node, wanted, copies, is_hedge, deadline).await) });
                hedge_at = Instant::now() + self.local.mesh.hedge_after(node);
            }
            let until = if untried.is_empty() { deadline } else { hedge_at.min(deadline) };
            match timeout_at(until, waiting.next()).await {
                Ok(Some((_, Ok(HedgeResponse::Whole(response))))) if wanted.is_fresh_enough(response.age_ms) => return Ok(response),
                Ok(Some((_, Ok(HedgeResponse::Whole(response))))) => {
                    failures.push(format!("the replica in {} is too far behind", response.region));
                    hedge_at = Instant::now();
                }
                Ok(Some((node, Ok(HedgeResponse::Large(bytes))))) => {
                    untried.push_front(node);
                    may_omit_state = false;
                    hedge_at = Instant::now() + self.transfer_time(nearest, bytes);
                }
                Ok(Some((_, Ok(HedgeResponse::Collection)))) => return Err(ExchangeError::LargeCollection),
                Ok(Some((_, Err(failure)))) => {
                    failures.push(failure.to_string());
                    hedge_at = Instant::now();
                }
                Ok(None) => return Err(ExchangeError::NoResponse(failures)),
                Err(_) if Instant::now() >= deadline => return Err(ExchangeError::Deadline),
                Err(_) => {}
            }
        }
    }

    /// How long to wait for a large state that `node` may be sending.
    fn transfer_time(&self, node: NodeId, bytes: u64) -> Duration {
        if !self.local.is_reachable(node) {
            return Duration::ZERO;
        }
        let sending = Duration::try_from_secs_f64(bytes as f64 / LARGE_STATE_BYTES_PER_SECOND).unwrap_or(Duration::MAX);
        // Another replica must still have time to send it.
        sending.saturating_add(self.local.mesh.hedge_after(node) * LARGE_STATE_HEDGES).min(self.local.options.read_deadline / 2)
    }

    /// Queries one replica. If `copies` is set, keeps its response as a read copy.
    async fn query_and_cache(
        &self,
        node: NodeId,
        wanted: &KeyLookup<'_>,
        copies: bool,
        is_hedge: bool,
        deadline: Instant,
    ) -> Result<HedgeResponse, ExchangeError> {
        let request = wanted.request(if copies { self.copy_request(node, &wanted.name()) } else { None });
        let response = if is_hedge || wanted.refuses_large {
            let service = if is_hedge { wire::READ_HEDGE } else { wire::READ_UNLESS_LARGE };
            let sent = Instant::now();
            match self.call_replica(node, service, request, deadline).await? {
                HedgeResponse::Whole(response) => aged(response, sent),
                HedgeResponse::Collection if !wanted.refuses_large => return Err(ExchangeError::Protocol("the state was left out")),
                omitted => return Ok(omitted),
            }
        } else {
            self.read_from_replica(node, request, deadline).await?
        };
        self.store_copy(wanted, node, &response, None);
        Ok(HedgeResponse::Whole(response))
    }

    /// Sends a read request to one replica.
    pub(crate) async fn read_from_replica(&self, node: NodeId, body: Bytes, deadline: Instant) -> Result<ReadResponse, ExchangeError> {
        let sent = Instant::now();
        Ok(aged(self.call_replica(node, wire::READ, body, deadline).await?, sent))
    }

    async fn call_replica<T: DeserializeOwned>(
        &self,
        node: NodeId,
        service: ServiceId,
        body: Bytes,
        deadline: Instant,
    ) -> Result<T, ExchangeError> {
        let budget = deadline.saturating_duration_since(Instant::now());
        let call = Call { service, class: Traffic::Foreground, deadline: budget, body, retries: false };
        wire::read(&self.local.call_for_states(node, call).await.map_err(|error| error.at(node))?)
    }

    /// Serves [`wire::READ`].
    pub(crate) async fn serve_read(&self, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        let request = wire::read(body)?;
        self.prepare_read(from, &request, deadline).await?;
        Ok(wire::encode(&self.read_for_peer(from, &request)?))
    }

    /// Serves [`wire::READ_UNLESS_LARGE`].
    pub(crate) async fn serve_unless_large(&self, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        let request = wire::read(body)?;
        self.prepare_read(from, &request, deadline).await?;
        if self.collection_bytes(&request)? > COPIED_COLLECTION_BYTES_MAX {
            return Ok(wire::encode(&HedgeResponse::Collection));
        }
        Ok(wire::encode(&HedgeResponse::Whole(self.read_for_peer(from, &request)?)))
    }

    /// Serves [`wire::READ_HEDGE`].
    pub(crate) async fn serve_hedge(&self, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        let request = wire::read(body)?;
        self.prepare_read(from, &request, deadline).await?;
        let bytes = self.collection_bytes(&request)?;
        if bytes > HEDGE_BYTES_MAX {
            return Ok(wire::encode(&HedgeResponse::Large(bytes as u64)));
        }
        let response = self.read_for_peer(from, &request)?;
        let bytes = response.record.as_ref().map_or(0, Record::bytes);
        Ok(wire::encode(&if bytes > HEDGE_BYTES_MAX { HedgeResponse::Large(bytes as u64) } else { HedgeResponse::Whole(response) }))
    }

    /// The size of a large collection, whose elements are not read for that. Zero for any other key.
    fn collection_bytes(&self, ReadRequest { ns, kind, key, .. }: &ReadRequest) -> Result<usize, ExchangeError> {
        let name = StoredKey { slot: ClusterView::slot(ns, key.as_bytes()), ns, kind: *kind, key: key.as_bytes() };
        Ok(match self.store.lookup(name, Access::Peek, true)? {
            Lookup::Indexed(collection) => collection.bytes(),
            Lookup::Hit(record) if is_large_collection(&record) => record.bytes(),
            _ => 0,
        })
    }

    /// Waits until this node has every write that the session has seen, and has the key in memory.
    async fn prepare_read(&self, from: NodeId, request: &ReadRequest, deadline: Instant) -> Result<(), ExchangeError> {
        self.local.home.delay_read(deadline).await;
        self.sessions.catch_up(&request.session, deadline).await.map_err(ExchangeError::Behind)?;
        let slot = ClusterView::slot(&request.ns, request.key.as_bytes());
        if let Some(version) = request.copy.and_then(|copy_request| copy_request.announced) {
            self.await_announced(slot, request, version, deadline.min(Instant::now() + CATCH_UP_WAIT)).await;
        }
        let view = self.local.view.load_full();
        if let Some(spec) = view.namespace(&request.ns).filter(|spec| view.reads_here(spec, slot)) {
            self.complete(spec, request.kind, &request.key, from != self.local.id() && !view.neighbours.contains(&from)).await;
        }
        Ok(())
    }

    fn read_for_peer(&self, from: NodeId, request: &ReadRequest) -> Result<ReadResponse, ExchangeError> {
        self.read_with_ticket(from, &request.ns, request.kind, &request.key, request.copy.map(|copy_request| copy_request.opening))
    }

    /// Reads a key's state for a peer. It gets a ticket if `opening` names its active invalidation stream.
    pub(crate) fn read_with_ticket(
        &self,
        peer: NodeId,
        ns: &Namespace,
        kind: Kind,
        key: &Key,
        opening: Option<Opening>,
    ) -> Result<ReadResponse, ExchangeError> {
        let slot = ClusterView::slot(ns, key.as_bytes());
        // The order matters (E10): read the watermark, then the view, then the ticket, then the state.
        let watermark = self.watermarks.current_through();
        let view = self.local.view.load_full();
        if !view.is_full(self.local.id(), ns, slot) {
            return Err(ExchangeError::NotReplica);
        }
        let mut ticket = opening.and_then(|opening| self.copies.ticket(peer, opening, slot, watermark, view.served_fingerprint()));
        let record = self.store.get(slot, ns, kind, key.as_bytes())?;
        // If the served slots have changed, the record may be about to be swept from the store.
        if self.local.view.load().served_fingerprint() != view.served_fingerprint() {
            ticket = None;
        }
        Ok(ReadResponse { record, age_ms: self.watermarks.age_ms(&view, ns), region: self.local.me.region.clone(), ticket })
    }
}

/// Adds the time since the request was `sent` to the response's age.
fn aged(response: ReadResponse, sent: Instant) -> ReadResponse {
    ReadResponse { age_ms: response.age_ms.map(|age| age.saturating_add(millis(sent.elapsed()))), ..response }
}
