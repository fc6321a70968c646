//! Looks up a key's state: in the local store if this node is a replica, otherwise in a read copy (E10), otherwise at the nearest replica
//! that responds (M8).
//!
//! Besides meeting the consistency level, the result must include every write that the session has seen (E9), and must be within the
//! namespace's `max_staleness` (E10). A lagging node waits briefly, and then also queries replicas that may be ahead. The first result
//! wins.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{Level, Refusal, Source};
use isochrone_config::{NamespaceSpec, Retention};
use isochrone_ident::{Hlc, Key, Kind, Namespace, Region, Slot};
use isochrone_replica::internal::{Selection, require_whole};
use isochrone_replica::{Record, Session};
use isochrone_store::ReadError;
use isochrone_store::internal::{Access, ReplicaStore, StoredKey};
use tokio::time::Instant;

use super::copies::{COPIED_COLLECTION_BYTES_MAX, CopiedKey, CopyNeeds, FetchResult};
use crate::cluster::sessions::not_caught_up;
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, CopyRequest, ReadRequest, ReadResponse};

/// How long a lagging replica waits to catch up before it queries other replicas, or responds to a peer with what it has.
pub(super) const CATCH_UP_WAIT: Duration = Duration::from_millis(50);

/// A key to look up, its slot, and the requirements on the result.
pub(crate) struct KeyLookup<'a> {
    pub(crate) spec: &'a NamespaceSpec,
    pub(crate) slot: Slot,
    pub(crate) ns: &'a Namespace,
    pub(crate) kind: Kind,
    pub(crate) key: &'a Key,
    pub(crate) session: &'a Session,
    /// Whether the session is a client's token. Any daemon may have pruned that, even to nothing (E9).
    pub(crate) has_token: bool,
    /// Whether a large collection at another daemon fails the lookup with [`Refusal::ValueTooLarge`], instead of being fetched (R16).
    pub(crate) refuses_large: bool,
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

    fn stored_key(&self) -> StoredKey<'_> {
        StoredKey { slot: self.slot, ns: self.ns, kind: self.kind, key: self.key.as_bytes() }
    }

    pub(crate) const fn needs(&self) -> CopyNeeds<'_> {
        CopyNeeds { spec: self.spec, session: self.session, has_token: self.has_token }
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
        if let Some(copied) = self.fresh_copy(&wanted.name(), wanted.needs()) {
            return Ok(self.found_here(copied.record, copied.age_ms));
        }
        self.want_copies(view, wanted.ns, wanted.slot);
        match self.fetch_shared(view, wanted).await? {
            Ok(response) => {
                if response.region != self.local.me.region {
                    self.local.lookups.count_remote_read(wanted.ns);
                }
                Ok(self.merge_with_own_write(None, response))
            }
            Err(detail) => self.without_replica(wanted, detail),
        }
    }

    /// Fetches the state of a key that this node does not replicate, and merges its own undelivered write.
    pub(super) async fn fetch(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FetchResult, Refusal> {
        loop {
            if wanted.refuses_large && self.copies.large.contains(&wanted.name()) {
                return Err(Refusal::ValueTooLarge { bytes_max: COPIED_COLLECTION_BYTES_MAX as u64 });
            }
            let own = self.undelivered_record(wanted)?;
            match self.query_replicas(view, wanted, true).await {
                // It was delivered during the request, so the replica may have either not received it yet or already dropped its tombstone.
                Ok(response) if response.record.is_none() && own.as_ref().is_some_and(|own| self.is_leftover(wanted, own)) => {}
                Ok(response) => return Ok(Ok(ReadResponse { record: join(own, response.record), ..response })),
                Err(ExchangeError::LargeCollection) => self.copies.large.insert(&wanted.name()),
                Err(detail) => return Ok(Err(detail.to_string())),
            }
        }
    }

    /// Whether a failed read counts as a miss: the key may be evicted at any time, and none of its replicas is reachable. The client then
    /// goes to its database. A change must not build on such a miss.
    pub(crate) fn counts_as_miss(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot, refusal: &Refusal) -> bool {
        matches!(refusal, Refusal::NoReplica { .. } | Refusal::SessionNotCaughtUp { .. })
            && spec.keeping == Retention::Evictable
            && !view.spec.cache_settings(&spec.name).evicts_only_expiring
            && !view.replicas(&spec.name, slot).read.into_iter().any(|replica| self.local.is_reachable(replica))
    }

    /// Waits for a restarted daemon to catch up (C3). It may learn meanwhile that the slot has moved away.
    async fn find_after_start(&self, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        self.local.home.delay_read(wanted.deadline).await;
        let view = self.local.view.load_full();
        if view.reads_here(wanted.spec, wanted.slot) { self.find_here(&view, wanted).await } else { self.find_caught_up(wanted).await }
    }

    /// The local record of a key that this node does not replicate, if the replicas may not have it yet.
    pub(crate) fn undelivered_record(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        // A former replica may still have a large collection.
        let undelivered = |record: &Record| {
            if self.is_leftover(wanted, record) {
                return None;
            }
            require_whole(record);
            Some(record.clone())
        };
        let found = self.store.with_record(wanted.stored_key(), Access::Use, Selection::default(), undelivered);
        Ok(found.map_err(|error| unreadable(wanted, &error))?.flatten())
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
        let is_fresh = wanted.is_fresh_enough(self.age_ms(wanted));
        if lack.is_none() && is_fresh {
            return Ok(self.found_here(self.own_record(wanted)?, self.age_ms(wanted)));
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
                Err(detail) if !is_fresh => Err(self.too_stale(wanted, self.age_ms(wanted), &detail.to_string())),
                Err(detail) => match here.await {
                    Ok(()) => self.find_caught_up(wanted).await,
                    Err(lack) => Err(self.sessions.behind(&lack, &detail.to_string())),
                },
            },
        }
    }

    /// Brings a key into memory: from the disk, and from other replicas what this one lacks of it (C8, C10).
    pub(crate) async fn complete(&self, spec: &NamespaceSpec, kind: Kind, key: &Key, is_for_other_region: bool) {
        self.store.load(&spec.name, kind, &[(ClusterView::slot(&spec.name, key.as_bytes()), key)], Access::Use, 0).await;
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
            return Ok(self.found_here(self.own_record(wanted)?, self.age_ms(wanted)));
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

    fn age_ms(&self, wanted: &KeyLookup<'_>) -> Option<u64> {
        self.watermarks.age_ms(&self.local.view.load(), wanted.ns)
    }

    pub(super) fn found_here(&self, record: Option<Record>, age_ms: Option<u64>) -> FoundState {
        FoundState { record, age_ms, region: self.local.me.region.clone(), source: Source::Hit, level: Level::Local }
    }

    /// The key's record in the local store. It is complete only if this node is a replica.
    pub(crate) fn own_record(&self, wanted: &KeyLookup<'_>) -> Result<Option<Record>, Refusal> {
        self.store.read(wanted.stored_key(), Access::Use).map_err(|error| unreadable(wanted, &error))
    }

    /// What this daemon knows of a value without contacting another: its own record, and a read copy of any age.
    pub(crate) fn known_record(&self, ns: &Namespace, key: &Key) -> Option<Record> {
        let own = self.store.peek(ClusterView::slot(ns, key.as_bytes()), ns, Kind::Value, key.as_bytes()).ok().flatten();
        join(own, self.copied_record(&CopiedKey { ns, kind: Kind::Value, key: key.as_bytes() }))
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
}

fn unreadable(wanted: &KeyLookup<'_>, error: &ReadError) -> Refusal {
    tracing::error!(%error, ns = %wanted.ns, key = %wanted.key, "cannot read a record");
    Refusal::Internal { detail: Cow::Owned(error.to_string()) }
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
