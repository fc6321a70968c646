//! Looks up a key's state: in the local store if this node is a replica, otherwise in a read copy (E10), otherwise at the nearest replica
//! that responds (M8).
//!
//! Besides meeting the consistency level, the result must include every write that the session has seen (E9), and must be within the
//! namespace's `max_staleness` (E10). A lagging node waits briefly, and then also queries replicas that may be ahead. The first result
//! wins.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::{Level, Refusal, Source};
use isochrone_config::{NamespaceSpec, Retention};
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Region, Slot};
use isochrone_replica::{Record, Session};
use tokio::time::Instant;

use super::copies::CopiedKey;
use crate::cluster::sessions::not_caught_up;
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, CopyRequest, ReadRequest, ReadResponse};

/// How long a lagging replica waits to catch up before it queries other replicas, or responds to a peer with what it has.
const CATCH_UP_WAIT: Duration = Duration::from_millis(50);

/// A key to look up, its slot, and the requirements on the result.
pub(crate) struct KeyLookup<'a> {
    pub(crate) spec: &'a NamespaceSpec,
    pub(crate) slot: Slot,
    pub(crate) ns: &'a Namespace,
    pub(crate) kind: Kind,
    pub(crate) key: &'a Key,
    pub(crate) session: &'a Session,
    pub(crate) deadline: Instant,
}

/// The result of a lookup, and its origin.
#[derive(Debug, Clone)]
pub(crate) struct FoundState {
    /// The state, or `None` if the key is absent.
    pub(crate) record: Option<Record>,
    /// An upper bound on its staleness in milliseconds, if known.
    pub(crate) age_ms: Option<u64>,
    /// The region of the replica that responded.
    pub(crate) region: Region,
    /// Where it came from.
    pub(crate) source: Source,
    /// The consistency level that was provided.
    pub(crate) level: Level,
}

impl KeyLookup<'_> {
    /// Encodes the read request for a replica. `copy` asks for a ticket to keep the response as a read copy.
    pub(crate) fn request(&self, copy: Option<CopyRequest>) -> Bytes {
        let (ns, kind, key, session) = (self.ns.clone(), self.kind, self.key.clone(), self.session.clone());
        wire::encode(&ReadRequest { ns, kind, key, session, copy })
    }

    pub(crate) fn name(&self) -> CopiedKey<'_> {
        CopiedKey { ns: self.ns, kind: self.kind, key: self.key.as_bytes() }
    }

    /// The namespace's `max_staleness`, in milliseconds.
    fn age_ms_max(&self) -> Option<u64> {
        self.spec.max_staleness.map(isochrone_config::Span::as_millis)
    }

    /// Whether a result of this age is acceptable.
    pub(crate) fn is_fresh_enough(&self, age_ms: Option<u64>) -> bool {
        self.age_ms_max().is_none_or(|max| age_ms.is_some_and(|age| age <= max))
    }
}

impl ReadPath {
    /// Finds a key's state at level `local`.
    pub(crate) async fn find(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        if view.reads_here(wanted.spec, wanted.slot) {
            if self.local.home.phase().is_starting() {
                return Box::pin(self.find_after_start(wanted)).await;
            }
            return self.find_here(view, wanted).await;
        }
        if let Some(copied) = self.fresh_copy(wanted.spec, wanted.ns, wanted.kind, wanted.key.as_bytes(), wanted.session) {
            return Ok(self.found_here(copied.record, copied.age_ms));
        }
        self.want_copies(view, wanted.ns, wanted.slot);
        loop {
            let own = self.undelivered_record(wanted)?;
            match self.query_replicas(view, wanted, true).await {
                // It was delivered during the request, so the replica may have either not received it yet or already dropped its tombstone.
                Ok(response) if response.record.is_none() && own.as_ref().is_some_and(|own| self.is_leftover(wanted, own)) => {}

                Ok(response) => return Ok(self.merge_with_own_write(own, response)),
                Err(detail) => return self.without_replica(wanted, detail.to_string()),
            }
        }
    }

    /// Waits for a restarted daemon to catch up (C3). It may learn meanwhile that the slot has moved away.
    async fn find_after_start(&self, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        self.local.home.delay_read(wanted.deadline).await;
        let view = self.local.view.load_full();
        if view.reads_here(wanted.spec, wanted.slot) { self.find_here(&view, wanted).await } else { self.find_caught_up(wanted).await }
    }

    /// The local record of a key that this node does not replicate, if the replicas may not have it yet.
    pub(crate) fn undelivered_record(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        Ok(self.own_record(wanted)?.filter(|record| !self.is_leftover(wanted, record)))
    }

    /// Whether a record on a non-replica is only waiting to be swept. It must not be served, because it may have been deleted since, and
    /// the replicas may have dropped the tombstone (E7). Other kinds are exempt if they are durable: replicas drop those only when they have
    /// expired.
    pub(super) fn is_leftover(&self, wanted: &KeyLookup<'_>, record: &Record) -> bool {
        (record.kind() == Kind::Value || wanted.spec.keeping == Retention::Evictable)
            && record.version.hlc <= self.watermarks.delivered_through()
            && !self.local.options.has_planted_bug(Mutation::ServeLeftovers)
    }

    /// This node's part of a response from another replica. The slot may have moved away during the request.
    fn record_to_merge(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        if self.local.view.load().reads_here(wanted.spec, wanted.slot) { self.own_record(wanted) } else { self.undelivered_record(wanted) }
    }

    /// No replica responded. A read copy is served with its age (E10). Otherwise a write that this node accepted and has not delivered yet is
    /// served with an unknown age, if the namespace allows that and the session has seen no writes of other nodes.
    fn without_replica(&self, wanted: &KeyLookup<'_>, detail: String) -> Result<FoundState, Refusal> {
        // Read again, because it may have changed during the request. Read before the copy, which then covers whatever is left out here.
        let own = self.undelivered_record(wanted)?;
        let copied = self.fallback_copy(wanted, &detail)?;
        if let Some(copied) = copied {
            return Ok(self.found_here(join(own, copied.record), copied.age_ms));
        }
        if !wanted.session.is_shown_by(Hlc::ZERO, self.local.id()) {
            return Err(not_caught_up("this node is not a replica of the key, and the session has seen other nodes' writes", &detail));
        }
        if own.is_some() && wanted.is_fresh_enough(None) {
            return Ok(self.found_here(own, None));
        }
        Err(Refusal::NoReplica { detail: Cow::Owned(detail) })
    }

    /// Reads the local store once it has every write that the session has seen. Uses another replica if that responds sooner, or if the
    /// local store is too stale.
    async fn find_here(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        self.complete(wanted.spec, wanted.kind, wanted.key, false).await;
        let lack = self.sessions.lacks(wanted.session);
        let is_fresh = wanted.is_fresh_enough(self.watermarks.age_ms());
        if lack.is_none() && is_fresh {
            return Ok(self.found_here(self.own_record(wanted)?, self.watermarks.age_ms()));
        }
        let elsewhere = async {
            if is_fresh {
                tokio::time::sleep(CATCH_UP_WAIT).await;
            }
            self.query_replicas(view, wanted, false).await
        };
        let here = async {
            match self.sessions.catch_up(wanted.session, wanted.deadline).await {
                Ok(()) if is_fresh => Ok(()),
                Ok(()) => std::future::pending().await,
                Err(lack) => Err(lack),
            }
        };
        tokio::pin!(elsewhere, here);
        tokio::select! {
            biased;
            caught_up = &mut here => match caught_up {
                Ok(()) => self.find_caught_up(wanted).await,
                Err(lack) => Err(self.sessions.behind(&lack, "no other replica responded in time")),
            },
            response = &mut elsewhere => match response {
                Ok(response) => Ok(self.merge_with_own_write(self.record_to_merge(wanted)?, response)),
                Err(detail) if !is_fresh => Err(self.too_stale(wanted, self.watermarks.age_ms(), &detail.to_string())),
                Err(detail) => match here.await {
                    Ok(()) => self.find_caught_up(wanted).await,
                    Err(lack) => Err(self.sessions.behind(&lack, &detail.to_string())),
                },
            },
        }
    }

    /// Fetches what this replica lacks of a key (C8, C10).
    pub(crate) async fn complete(&self, spec: &NamespaceSpec, kind: Kind, key: &Key, is_for_other_region: bool) {
        if self.states.may_be_incomplete(spec) {
            let with_bytes = self.states.fetches_bytes(&spec.name, is_for_other_region);
            Box::pin(self.states.complete(&spec.name, kind, vec![key.clone()], with_bytes)).await;
        }
    }

    /// Reads the key after waiting for the session. If the slot moved away during the wait, the watermarks advanced without its writes, so
    /// a replica must be queried.
    async fn find_caught_up(&self, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        let view = self.local.view.load_full();
        if view.reads_here(wanted.spec, wanted.slot) {
            return Ok(self.found_here(self.own_record(wanted)?, self.watermarks.age_ms()));
        }
        match Box::pin(self.query_replicas(&view, wanted, false)).await {
            Ok(response) => Ok(self.merge_with_own_write(self.record_to_merge(wanted)?, response)),
            Err(detail) => Err(not_caught_up("the key has moved away from this node", &detail.to_string())),
        }
    }

    pub(crate) fn too_stale(&self, wanted: &KeyLookup<'_>, age_ms: Option<u64>, detail: &str) -> Refusal {
        metrics::counter!("isochrone_node_refused_total", "reason" => "too_stale").increment(1);
        tracing::debug!(detail, "no replica is fresh enough");
        Refusal::TooStale { age_ms: age_ms.unwrap_or(u64::MAX), max_ms: wanted.age_ms_max().unwrap_or(u64::MAX) }
    }

    fn found_here(&self, record: Option<Record>, age_ms: Option<u64>) -> FoundState {
        FoundState { record, age_ms, region: self.local.me.region.clone(), source: Source::Hit, level: Level::Local }
    }

    /// The key's record in the local store. It is complete only if this node is a replica.
    pub(crate) fn own_record(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        self.store.get(wanted.slot, wanted.ns, wanted.kind, wanted.key.as_bytes()).map_err(|error| {
            tracing::error!(%error, ns = %wanted.ns, key = %wanted.key, "cannot read a record");
            Refusal::Internal { detail: Cow::Owned(error.to_string()) }
        })
    }

    /// Merges a replica's response with this node's own undelivered write.
    fn merge_with_own_write(&self, own: Option<Record>, response: ReadResponse) -> FoundState {
        FoundState {
            record: join(own, response.record),
            age_ms: response.age_ms,
            region: response.region,
            source: Source::ForwardedMiss,
            level: Level::Local,
        }
    }

    /// Queries the key's other replicas. If `copies` is set, keeps their responses as read copies.
    async fn query_replicas(&self, view: &ClusterView, wanted: &KeyLookup<'_>, copies: bool) -> Result<ReadResponse, ExchangeError> {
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

    /// Queries the nearest replica, and hedges to the next one if it is slow or fails. Returns the first acceptable response (M8).
    async fn hedged_read(
        &self,
        replicas: &[NodeId],
        wanted: &KeyLookup<'_>,
        copies: bool,
        deadline: Instant,
    ) -> Result<ReadResponse, ExchangeError> {
        let ranked: Vec<NodeId> = self.local.mesh.rank(replicas).into_iter().filter(|&n| n != self.local.id()).collect();
        let mut waiting = FuturesUnordered::new();
        let mut failures = Vec::new();
        let mut next = ranked.iter();
        loop {
            let wait = match next.next() {
                Some(&node) => {
                    waiting.push(self.query_and_cache(node, wanted, copies, deadline));
                    self.local.mesh.hedge_after(node)
                }
                None => deadline.saturating_duration_since(Instant::now()),
            };
            match self.first_response(&mut waiting, wait, &mut failures).await {
                Some(response) if wanted.is_fresh_enough(response.age_ms) => return Ok(response),
                Some(response) => failures.push(format!("the replica in {} is too far behind", response.region)),
                None if waiting.is_empty() && next.len() == 0 => return Err(ExchangeError::NoResponse(failures)),
                None if Instant::now() >= deadline => return Err(ExchangeError::Deadline),
                None => {}
            }
        }
    }

    /// Waits for the next response. Returns `None` on a timeout or a failed request.
    async fn first_response<F>(&self, waiting: &mut FuturesUnordered<F>, wait: Duration, failures: &mut Vec<String>) -> Option<ReadResponse>
    where
        F: Future<Output = Result<ReadResponse, ExchangeError>>,
    {
        match tokio::time::timeout(wait, waiting.next()).await {
            Ok(Some(Ok(response))) => Some(response),
            Ok(Some(Err(failure))) => {
                failures.push(failure.to_string());
                None
            }
            Ok(None) | Err(_) => None,
        }
    }

    /// Queries one replica. If `copies` is set, keeps its response as a read copy.
    async fn query_and_cache(
        &self,
        node: NodeId,
        wanted: &KeyLookup<'_>,
        copies: bool,
        deadline: Instant,
    ) -> Result<ReadResponse, ExchangeError> {
        let copy_request = if copies { self.copy_request(node, &wanted.name()) } else { None };
        let response = self.read_from_replica(node, wanted.request(copy_request), deadline).await?;
        self.store_copy(wanted, node, &response);
        Ok(response)
    }

    /// Sends a read request to one replica.
    pub(crate) async fn read_from_replica(&self, node: NodeId, body: Bytes, deadline: Instant) -> Result<ReadResponse, ExchangeError> {
        let asked = Instant::now();
        let budget = deadline.saturating_duration_since(asked);
        let call = Call { service: wire::READ, class: Traffic::Foreground, deadline: budget, body, retries: false };
        let bytes = self.local.call_for_states(node, call).await.map_err(|e| e.at(node))?;
        let mut response: ReadResponse = wire::read(&bytes)?;
        let spent_ms = u64::try_from(asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        response.age_ms = response.age_ms.map(|age| age.saturating_add(spent_ms));
        Ok(response)
    }

    /// Serves a peer's read once this node has every write that the session has seen.
    pub(crate) async fn serve_read(&self, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        let request: ReadRequest = wire::read(body)?;
        self.local.home.delay_read(deadline).await;
        self.sessions.catch_up(&request.session, deadline).await.map_err(ExchangeError::Behind)?;
        let slot = ClusterView::slot(&request.ns, request.key.as_bytes());
        if let Some(version) = request.copy.and_then(|copy_request| copy_request.announced) {
            self.await_announced(slot, &request, version, deadline.min(Instant::now() + CATCH_UP_WAIT)).await;
        }
        let view = self.local.view.load_full();
        if let Some(spec) = view.namespace(&request.ns).filter(|spec| view.reads_here(spec, slot)) {
            self.complete(spec, request.kind, &request.key, from != self.local.id() && !view.neighbours.contains(&from)).await;
        }
        // The order matters (E10): read the watermark, then the view, then the ticket, then the state.
        let (watermark, view) = (self.watermarks.current_through(), self.local.view.load_full());
        if !view.replicas(&request.ns, slot).read.contains(&self.local.id()) {
            return Err(ExchangeError::NotReplica);
        }
        let ticket = request
            .copy
            .and_then(|copy_request| self.copies.ticket(from, copy_request.opening, slot, watermark, view.served_fingerprint()));
        let record = self.store.get(slot, &request.ns, request.kind, request.key.as_bytes())?;
        // If the served slots have changed, the record may be about to be swept from the store.
        let ticket = ticket.filter(|_| self.local.view.load().served_fingerprint() == view.served_fingerprint());
        Ok(wire::encode(&ReadResponse { record, age_ms: self.watermarks.age_ms(), region: self.local.me.region.clone(), ticket }))
    }
}

/// Merges two states. If they conflict, which no correct daemon can cause, `own` wins.
pub(crate) fn join(own: Option<Record>, theirs: Option<Record>) -> Option<Record> {
    match (own, theirs) {
        (Some(own), Some(theirs)) => Some(own.clone().merge(theirs).unwrap_or_else(|conflict| {
            tracing::error!(%conflict, "two states of a key conflict");
            own
        })),
        (own, theirs) => own.or(theirs),
    }
}
