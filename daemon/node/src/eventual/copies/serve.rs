//! Serves reads from copies, and stores replicas' responses as copies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_config::NamespaceSpec;
use isochrone_ident::{Hlc, Kind, Namespace, NodeId, Slot, Version, lock};
use isochrone_replica::{Record, Session, copy_age_ms, may_serve};
use isochrone_store::internal::{Access, StoredKey};
use tokio::time::{Instant, timeout_at};

use super::CopyMeters;
use super::cache::{CopiedKey, NewCopy, ReadCopy};
use crate::cluster::sessions::not_caught_up;
use crate::cluster::view::ClusterView;
use crate::eventual::find::KeyLookup;
use crate::eventual::find::join;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::{CopyRequest, ReadRequest, ReadResponse};

/// If a copy is available as a fallback, a read at a replica times out after `HEDGES` times the 95th percentile of its recent latency, but
/// not before `REPLICA_TIMEOUT_MIN`.
const HEDGES: u32 = 3;
const REPLICA_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// A state that may be served, and an upper bound on its staleness.
pub(crate) struct CopiedState {
    pub(crate) record: Option<Record>,
    pub(crate) age_ms: Option<u64>,
    /// It reflects every write up to this time.
    pub(super) watermark: Hlc,
}

/// What a reader requires of a copy.
#[derive(Clone, Copy)]
pub(crate) struct CopyNeeds<'a> {
    pub(crate) spec: &'a NamespaceSpec,
    pub(crate) session: &'a Session,
    /// See [`KeyLookup::has_token`].
    pub(crate) has_token: bool,
}

impl CopyNeeds<'_> {
    pub(super) fn age_ms_max(&self) -> Option<u64> {
        self.spec.max_staleness.map(isochrone_config::Span::as_millis)
    }
}

/// Whether a copy may currently be served to a session.
enum CopyStatus {
    /// It may be served.
    Good(CopiedState),
    /// It is older than the namespace allows.
    TooOld(Option<u64>),
    /// It may lack what the session has seen.
    Behind,
    /// It has been invalidated.
    Outdated,
}

impl ReadPath {
    /// A copy of the key that may be served without contacting a replica. Lock-free, because it is on the path of every read.
    pub(crate) fn fresh_copy(&self, name: &CopiedKey<'_>, needs: CopyNeeds<'_>) -> Option<CopiedState> {
        let copy = self.copies.cache.copy_of(name)?;
        let is_live = copy.is_live() || self.local.options.has_planted_bug(Mutation::TrustBrokenStream);
        match is_live.then(|| self.copy_status(&copy, needs))? {
            CopyStatus::Good(copied) => {
                CopyMeters::add(&self.copies.meters.hits);
                Some(copied)
            }
            CopyStatus::TooOld(_) | CopyStatus::Behind | CopyStatus::Outdated => None,
        }
    }

    /// The record of a copy, even if that may not be served.
    pub(crate) fn copied_record(&self, name: &CopiedKey<'_>) -> Option<Record> {
        self.copies.cache.copy_of(name)?.record.clone()
    }

    /// The fallback when no replica is reachable: returns the copy with its growing age, if the namespace and the session allow it.
    ///
    /// # Errors
    /// [`Refusal::TooStale`] or [`Refusal::SessionNotCaughtUp`] if a copy exists but may not be served.
    pub(crate) fn fallback_copy(&self, wanted: &KeyLookup<'_>, detail: &str) -> Result<Option<CopiedState>, Refusal> {
        let Some(copy) = self.copies.cache.copy_of(&wanted.name()) else { return Ok(None) };
        match self.copy_status(&copy, wanted.needs()) {
            CopyStatus::Good(copied) => {
                CopyMeters::add(&self.copies.meters.hits);
                CopyMeters::add(&self.copies.meters.stale_hits);
                Ok(Some(copied))
            }
            CopyStatus::TooOld(age_ms) => Err(self.too_stale(wanted, age_ms, detail)),
            CopyStatus::Behind => Err(not_caught_up("the copy here may lack writes that the session has seen", detail)),
            CopyStatus::Outdated => Ok(None),
        }
    }

    /// The timeout for a read at a replica, if there is a copy to fall back on.
    pub(crate) fn timeout_with_copy(&self, wanted: &KeyLookup<'_>, replicas: &[NodeId]) -> Option<Duration> {
        let copy = self.copies.cache.copy_of(&wanted.name())?;
        let is_good = matches!(self.copy_status(&copy, wanted.needs()), CopyStatus::Good(_));
        let nearest = self.local.mesh.rank(replicas).first().copied()?;
        is_good.then(|| (self.local.mesh.hedge_after(nearest) * HEDGES).max(REPLICA_TIMEOUT_MIN))
    }

    /// The watermark that a copy needs, because writes up to it may have been pruned from the reader's session (E9). This daemon prunes by
    /// its stable time, and no other by more than this one has promised.
    pub(super) fn required_watermark(&self, has_token: bool) -> Hlc {
        if has_token { Hlc(self.watermarks.promised.load(Ordering::Acquire)) } else { self.watermarks.stable() }
    }

    fn copy_status(&self, copy: &Arc<ReadCopy>, needs: CopyNeeds<'_>) -> CopyStatus {
        let Some(watermark) = copy.watermark() else { return CopyStatus::Outdated };
        let watermark = if self.local.options.has_planted_bug(Mutation::TrustBrokenStream) { Hlc::at(self.local.now()) } else { watermark };
        if watermark < self.required_watermark(needs.has_token) || !self.shows_session(copy, watermark, needs) {
            return CopyStatus::Behind;
        }
        let partial = if self.local.view.load().needs_write_lease(&needs.spec.name) { copy.partial_heartbeat() } else { None };
        let age_ms = copy_age_ms(partial.map_or(watermark, |partial| partial.leased.max(watermark)), self.local.now());
        if !may_serve(age_ms, needs.age_ms_max()) {
            return CopyStatus::TooOld(age_ms);
        }
        CopyStatus::Good(CopiedState { record: copy.record.clone(), age_ms, watermark })
    }

    /// Whether a copy reflects everything that the session has seen of other daemons.
    fn shows_session(&self, copy: &ReadCopy, watermark: Hlc, CopyNeeds { session, has_token, .. }: CopyNeeds<'_>) -> bool {
        // A token may also cover writes that the replica had not committed when it read its clock.
        let is_own_write = |clock| !has_token && session.latest() <= clock && session.is_shown_by(watermark, copy.from);
        session.is_shown_by(watermark, self.local.id())
            || copy.written_at.is_some_and(is_own_write)
            || copy.partial_heartbeat().is_some_and(|partial| session.lacks(&partial.horizon, self.local.id()).is_none())
    }

    /// Subscribes to a slot at one of its replicas.
    pub(crate) fn subscribe_at(&self, replica: NodeId, slot: Slot) {
        if self.copies.is_on && lock(&self.copies.holder).subscribe(&[replica], std::iter::empty(), slot) {
            self.copies.wanted.send_replace(());
        }
    }

    /// Counts a miss, and subscribes to the slot at every daemon that may write the key. Called before a replica is queried.
    pub(crate) fn want_copies(&self, view: &ClusterView, ns: &Namespace, slot: Slot) {
        CopyMeters::add(&self.copies.meters.misses);
        self.copies.cache.begin_use();
        if self.copies.is_on {
            // Their invalidations only arrive sooner than the replicas'. That is not worth opening a connection to each.
            let others = if self.local.mesh.tuning().all_are_gateways { self.local.others() } else { Vec::new() };
            let replicas: Vec<NodeId> = view.replicas(ns, slot).read.into_iter().filter(|&node| node != self.local.id()).collect();
            let is_new = lock(&self.copies.holder).subscribe(&replicas, others.into_iter(), slot);
            if is_new {
                self.copies.wanted.send_replace(());
            }
        }
    }

    /// The copy request to attach to a read at `replica`.
    pub(crate) fn copy_request(&self, replica: NodeId, name: &CopiedKey<'_>) -> Option<CopyRequest> {
        if self.copies.is_on { lock(&self.copies.holder).copy_request(replica, name.hash()) } else { None }
    }

    /// Waits until this node has a write that was announced to the requester, or until `until`. The announcement can reach this node
    /// through the requester before the write itself does. The write may never arrive, because the daemon that accepted it may have died.
    pub(crate) async fn await_announced(&self, slot: Slot, request: &ReadRequest, version: Version, until: Instant) {
        loop {
            let committed = self.copies.committed.notified();
            let stored =
                self.store.version_of(StoredKey { slot, ns: &request.ns, kind: request.kind, key: request.key.as_bytes() }, Access::Use);
            let is_here = stored.is_ok_and(|stored| stored >= Some(version));
            if is_here || timeout_at(until, committed).await.is_err() {
                return;
            }
        }
    }

    /// Stores a replica's response as a copy, merged with this node's undelivered write, if it has a ticket that is still valid.
    /// `written_at` is the replica's clock, if the response is that to a forwarded write.
    pub(crate) fn store_copy(&self, wanted: &KeyLookup<'_>, from: NodeId, response: &ReadResponse, written_at: Option<Hlc>) {
        let Some(ticket) = response.ticket else { return };
        let own_ticket = self.copies.cache.own_ticket(wanted.name().hash());
        let Ok(own) = self.undelivered_record(wanted) else { return };
        let record = join(own, response.record.clone());
        if wanted.kind == Kind::Counter {
            self.copies.recent.insert_counter(&wanted.name(), wanted.key, record.clone(), ticket.shown);
        }
        let version_of = |record: &Option<Record>| record.as_ref().map(|record| record.version);
        let has_local_state = version_of(&record) != version_of(&response.record);
        let new_copy = NewCopy { name: wanted.name(), key: wanted.key, record, from, ticket, written_at, has_local_state };
        let is_checked = !self.local.options.has_planted_bug(Mutation::KeepOvertakenCopy);
        lock(&self.copies.holder).insert(&self.copies.cache, own_ticket, new_copy, is_checked);
    }
}
