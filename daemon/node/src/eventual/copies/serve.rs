//! Reading from copies, and keeping what replicas answer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_config::NamespaceSpec;
use isochrone_edge::Refusal;
use isochrone_ident::{Hlc, Kind, Namespace, NodeId, Slot, Version, lock};
use isochrone_replica::{Record, Session, copy_age_ms, may_serve};
use tokio::time::{Instant, timeout_at};

use super::CopyMeters;
use super::held::{CopiedKey, CopyFill, ReadCopy};
use crate::cluster::sessions::not_caught_up;
use crate::cluster::view::ClusterView;
use crate::eventual::find::WantedKey;
use crate::eventual::find::join;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::{CopyWish, ReadAnswer, ReadRequest};

/// With a copy to serve instead, a replica is waited for this many times the 95th percentile of its recent answers, and no less than that.
const HEDGES: u32 = 3;
const PATIENCE_MIN: Duration = Duration::from_millis(100);

/// A state that may be served, and how old it may be.
pub(crate) struct CopiedState {
    pub(crate) record: Option<Record>,
    pub(crate) age_ms: Option<u64>,
}

/// What a copy is worth to a session at this moment.
enum CopyWorth {
    /// It may be served; its age.
    Good(Option<u64>),
    /// It is older than the namespace allows.
    TooOld(Option<u64>),
    /// It may lack what the session has seen.
    Behind,
    /// It is no copy any more.
    Outdated,
}

impl ReadPath {
    /// A copy of the key that may be served without asking anybody. On the path of every read: no lock.
    pub(crate) fn fresh_copy(
        &self,
        spec: &NamespaceSpec,
        ns: &Namespace,
        kind: Kind,
        key: &[u8],
        session: &Session,
    ) -> Option<CopiedState> {
        let copy = self.copies.held.copy_of(&CopiedKey { ns, kind, key })?;
        let is_live = copy.is_live() || self.local.options.breaks(Mutation::TrustBrokenStream);
        match is_live.then(|| self.worth(spec, &copy, session))? {
            CopyWorth::Good(age_ms) => {
                CopyMeters::add(&self.copies.meters.hits);
                Some(CopiedState { record: copy.record.clone(), age_ms })
            }
            CopyWorth::TooOld(_) | CopyWorth::Behind | CopyWorth::Outdated => None,
        }
    }

    /// No replica could be reached: the copy with its growing age, as far as the namespace and the session allow.
    ///
    /// # Errors
    /// [`Refusal::TooStale`], [`Refusal::SessionNotCaughtUp`]: there is a copy that may not be served.
    pub(crate) fn copy_in_need(&self, wanted: &WantedKey<'_>, detail: &str) -> Result<Option<CopiedState>, Refusal> {
        let Some(copy) = self.copies.held.copy_of(&wanted.name()) else { return Ok(None) };
        match self.worth(wanted.spec, &copy, wanted.session) {
            CopyWorth::Good(age_ms) => {
                CopyMeters::add(&self.copies.meters.hits);
                CopyMeters::add(&self.copies.meters.stale_hits);
                Ok(Some(CopiedState { record: copy.record.clone(), age_ms }))
            }
            CopyWorth::TooOld(age_ms) => Err(self.too_stale(wanted, age_ms, detail)),
            CopyWorth::Behind => Err(not_caught_up("the copy here may lack writes that the session has seen", detail)),
            CopyWorth::Outdated => Ok(None),
        }
    }

    /// Until when a replica is waited for, while there is a copy that could be served instead.
    pub(crate) fn patience_with_copy(&self, wanted: &WantedKey<'_>, replicas: &[NodeId]) -> Option<Duration> {
        let copy = self.copies.held.copy_of(&wanted.name())?;
        let is_good = matches!(self.worth(wanted.spec, &copy, wanted.session), CopyWorth::Good(_));
        let nearest = self.local.mesh.rank(replicas).first().copied()?;
        is_good.then(|| (self.local.mesh.hedge_after(nearest) * HEDGES).max(PATIENCE_MIN))
    }

    fn worth(&self, spec: &NamespaceSpec, copy: &Arc<ReadCopy>, session: &Session) -> CopyWorth {
        let Some(shown) = copy.shown() else { return CopyWorth::Outdated };
        let shown = if self.local.options.breaks(Mutation::TrustBrokenStream) { Hlc::at(self.local.now()) } else { shown };
        let promised = Hlc(self.watermarks.promised.load(Ordering::Acquire));
        if shown < promised || !session.is_shown_by(shown, self.local.id()) {
            return CopyWorth::Behind;
        }
        let age_ms = copy_age_ms(shown, self.local.now());
        let max_ms = spec.max_staleness.map(isochrone_config::Span::as_millis);
        if may_serve(age_ms, max_ms) { CopyWorth::Good(age_ms) } else { CopyWorth::TooOld(age_ms) }
    }

    /// A replica is about to be asked: its stream, and those of all others who may write the key, are to tell of the slot.
    pub(crate) fn want_copies(&self, view: &ClusterView, ns: &Namespace, slot: Slot) {
        CopyMeters::add(&self.copies.meters.misses);
        if self.copies.is_on {
            let others = view.members.keys().copied().filter(|&node| node != self.local.id());
            let replicas: Vec<NodeId> = view.replicas(ns, slot).read.into_iter().filter(|&node| node != self.local.id()).collect();
            let is_new = lock(&self.copies.holder).want(&replicas, others, slot);
            if is_new {
                self.copies.wanted.send_replace(());
            }
        }
    }

    /// What a read at that replica says for a copy to be kept of the answer.
    pub(crate) fn copy_wish(&self, replica: NodeId, name: &CopiedKey<'_>) -> Option<CopyWish> {
        if self.copies.is_on { lock(&self.copies.holder).wish(replica, name.hash()) } else { None }
    }

    /// Waits until this node has a write that was announced to whoever asks for its key. Another daemon took it, and what it told the asker may
    /// have come here by way of the asker sooner than the write itself. It need not come at all: that daemon may have died.
    pub(crate) async fn await_announced(&self, slot: Slot, asked: &ReadRequest, version: Version, until: Instant) {
        loop {
            let committed = self.copies.committed.notified();
            let held = self.store.get(slot, &asked.ns, asked.kind, asked.key.as_bytes());
            let is_here = held.is_ok_and(|held| held.is_some_and(|record| record.version >= version));
            if is_here || timeout_at(until, committed).await.is_err() {
                return;
            }
        }
    }

    /// Keeps a replica's answer, joined with what this node took itself, where it came with a ticket that is good still.
    pub(crate) fn keep_copy(&self, wanted: &WantedKey<'_>, from: NodeId, answer: &ReadAnswer) {
        let Some(ticket) = answer.ticket else { return };
        let own_ticket = self.copies.held.own_ticket(wanted.name().hash());
        let Ok(own) = self.undelivered_record(wanted) else { return };
        let fill = CopyFill { name: wanted.name(), key: wanted.key, record: join(own, answer.record.clone()), from, ticket };
        let is_checked = !self.local.options.breaks(Mutation::KeepOvertakenCopy);
        lock(&self.copies.holder).keep(&self.copies.held, own_ticket, fill, is_checked);
    }
}
