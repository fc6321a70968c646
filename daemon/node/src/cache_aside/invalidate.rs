//! Accepts an invalidation from a client or a peer, and reports which regions have it (F5).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{InvalidateCommand, InvalidationReceipt, RegionConfirmation};
use isochrone_command::{Refusal, SessionToken};
use isochrone_council::Member;
use isochrone_gossip::PeerBytes;
use isochrone_ident::Region;
use isochrone_replica::internal::{Invalidation, InvalidationTarget, TagHash};
use isochrone_store::WriteError;
use tokio::time::{Instant, timeout_at};

use super::Invalidator;
use super::messages::InvalidationRequest;
use crate::cluster::format::CACHE_ASIDE;
use crate::eventual::write::refusal_of;
use crate::wire;
use crate::wire::error::ExchangeError;

/// How long a client waits for the other daemons of its region, if it has not asked for longer.
const REGION_WAIT: Duration = Duration::from_secs(1);

impl Invalidator {
    /// Invalidates values in all regions. Its cost does not depend on their number.
    pub(crate) async fn invalidate(&self, command: InvalidateCommand) -> Result<InvalidationReceipt, Refusal> {
        let InvalidateCommand { ns, tags, prefix, wait, session } = command;
        let began = Instant::now();
        let view = self.local.view.load_full();
        if view.namespace(&ns).is_none() {
            return Err(Refusal::NoSuchNamespace(ns));
        } else if !view.is_evictable(&ns) {
            let asked = "an invalidation by tag or prefix".into();
            return Err(Refusal::WrongMode { ns, asked, allowed_by: "kind = \"evictable\"".into() });
        } else if !self.local.has_format(CACHE_ASIDE) {
            return Err(Refusal::NotReady { detail: "invalidations need a finished upgrade; run `isochrone upgrade finish`".into() });
        }
        self.writes.check_writable(&view, &ns, self.local.now())?;
        self.writes.follow_session(&self.writes.sessions.session_of(session.as_ref().map(SessionToken::as_str))?)?;

        let of_tags = tags.iter().map(|tag| InvalidationTarget::Tag(TagHash::of(tag)));
        let targets = of_tags.chain(prefix.as_deref().map(InvalidationTarget::prefix));
        let version = self.local.stamps.issue(self.local.now());
        let hold = self.watermarks.holds.hold(version.hlc.previous());
        self.local.stamps.settle(version);
        let invalidations = Vec::from_iter(targets.map(|target| Invalidation { ns: ns.clone(), target, time: version.hlc }));
        metrics::counter!("isochrone_invalidations_total").increment(invalidations.len() as u64);
        let sequence = self.merge(invalidations);
        self.spread.record_own(sequence, Some(hold));
        self.persist().await.map_err(|error| Refusal::OutcomeUnknown { detail: refusal_of(&error).to_string().into() })?;
        Ok(self.receipt(view.members.values(), sequence, began, wait).await)
    }

    /// Applies invalidations here. Returns the table's sequence number.
    pub(super) fn merge(&self, invalidations: Vec<Invalidation>) -> u64 {
        let (new, sequence) = self.local.flushes.invalidations.merge(invalidations);
        for ns in BTreeSet::from_iter(new.iter().map(|invalidation| &invalidation.ns)) {
            self.watching.watches.listeners.notify(ns, |listener| listener.missed());
        }
        self.spread.record_update(sequence);
        sequence
    }

    pub(super) async fn persist(&self) -> Result<(), WriteError> {
        self.local.flushes.invalidations.persist(&self.store, || self.local.stamps.last()).await
    }

    /// Waits for the reachable daemons of this region, and up to `wait` for all.
    async fn receipt<'a>(
        &self,
        members: impl Iterator<Item = &'a Member>,
        sequence: u64,
        began: Instant,
        wait: Duration,
    ) -> InvalidationReceipt {
        let mut missing = Vec::from_iter(members);
        let mut regions: BTreeMap<&Region, RegionConfirmation> = BTreeMap::new();
        for member in &missing {
            let empty = || RegionConfirmation { region: member.region.to_string(), applied: false, ms: 0.0, daemons: 0, confirmed: 0 };
            regions.entry(&member.region).or_insert_with(empty).daemons += 1;
        }
        let mut confirmed = self.spread.confirmed.subscribe();
        let mut is_over = false;
        loop {
            let ms = began.elapsed().as_micros() as f64 / 1e3;
            let confirmed_now = confirmed.borrow_and_update().clone();
            missing.retain(|member| {
                let has_it = member.node == self.local.id() || confirmed_now.get(&member.store).is_some_and(|through| *through >= sequence);
                if let Some(region) = regions.get_mut(&member.region) {
                    region.ms = ms;
                    region.confirmed += usize::from(has_it);
                    region.applied = region.confirmed == region.daemons;
                }
                !has_it
            });
            let lacks_neighbour =
                missing.iter().any(|member| member.region == self.local.me.region && self.local.is_reachable(member.node));
            let until = began + if lacks_neighbour { wait.max(REGION_WAIT) } else { wait };
            if missing.is_empty() || is_over || until <= Instant::now() {
                return InvalidationReceipt { settled: missing.is_empty(), regions: regions.into_values().collect() };
            }
            is_over = !matches!(timeout_at(until, confirmed.changed()).await, Ok(Ok(())));
        }
    }

    /// Serves [`wire::INVALIDATIONS`].
    pub(crate) async fn serve(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        match wire::read(body)? {
            InvalidationRequest::Merge(invalidations) => {
                self.writes.states.observe_latest(invalidations.iter().map(|invalidation| invalidation.time).max())?;
                self.merge(invalidations);
                self.persist().await?;
                Ok(wire::encode(&()))
            }
            InvalidationRequest::Swept(namespaces) => Ok(wire::encode(&self.sweep_report(&namespaces))),
        }
    }
}
