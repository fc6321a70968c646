//! Counts the keys of a cache from the replicas' indices, without listing them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_gossip::{Call, PeerBytes};
use isochrone_ident::{Namespace, NodeId, Slot};
use isochrone_replica::Session;
use isochrone_store::internal::ReplicaStore;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::read::ReadPath;
use crate::cluster::view::ClusterView;
use crate::wire;
use crate::wire::error::ExchangeError;

/// Other tasks get a turn after this many slots.
const SLOTS_AT_ONCE: usize = 256;

/// Which keys are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CountedKeys {
    All,
    /// Those with a TTL.
    Expiring,
}

/// A call of [`wire::COUNT`] or [`wire::COUNT_EXPIRING`]. The response is the number of values, or `None` if the receiver cannot count them this way.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CountRequest {
    ns: Namespace,
    slots: Vec<Slot>,
    /// The writes that the count must include.
    session: Session,
}

impl ReadPath {
    /// Counts the values of an evictable namespace that have not expired. Returns `None` if the caller must list them instead.
    pub(crate) async fn count(
        &self,
        view: &ClusterView,
        ns: &Namespace,
        counted: CountedKeys,
        session: Session,
        timeout: Duration,
    ) -> Option<u64> {
        let requests = self.assign_slots(view, ns).into_iter().map(|(node, slots)| {
            let request = CountRequest { ns: ns.clone(), slots, session: session.clone() };
            async move { self.count_at(node, &request, counted, timeout).await.ok().flatten() }
        });
        join_all(requests).await.into_iter().sum()
    }

    async fn count_at(
        &self,
        node: NodeId,
        request: &CountRequest,
        counted: CountedKeys,
        timeout: Duration,
    ) -> Result<Option<u64>, ExchangeError> {
        if node == self.local.id() {
            return self.count_here(request, counted, Instant::now() + timeout).await;
        }
        let service = if counted == CountedKeys::All { wire::COUNT } else { wire::COUNT_EXPIRING };
        wire::read(&self.local.mesh.ask(node, Call::new(service, wire::encode(request), timeout)).await?)
    }

    /// Serves a peer's request.
    pub(crate) async fn serve_count(&self, body: &PeerBytes, counted: CountedKeys, deadline: Instant) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.count_here(&wire::read(body)?, counted, deadline).await?))
    }

    async fn count_here(&self, request: &CountRequest, counted: CountedKeys, deadline: Instant) -> Result<Option<u64>, ExchangeError> {
        let CountRequest { ns, slots, session } = request;
        let is_swept = self.local.flushes.invalidations.is_swept(ns, self.local.view.load().phase_number());
        if !self.store.has_only_cached_keys(ns) || !is_swept {
            return Ok(None);
        }
        self.sessions.catch_up(session, deadline).await.map_err(ExchangeError::Behind)?;
        let now = self.local.now();
        let flush = self.local.flushes.of(ns);
        let mut count = 0;
        for slots in slots.chunks(SLOTS_AT_ONCE) {
            let view = self.local.view.load_full();
            // Of a slot that has moved away, the store holds only leftovers (E7).
            if !slots.iter().all(|slot| view.receives_writes(self.local.id(), ns, *slot)) {
                return Err(ExchangeError::NotReplica);
            }
            let only_expiring = counted == CountedKeys::Expiring;
            count += slots.iter().map(|slot| self.store.count_cached_values(*slot, ns, now, flush, only_expiring)).sum::<u64>();
            tokio::task::yield_now().await;
        }
        Ok(Some(count))
    }
}
