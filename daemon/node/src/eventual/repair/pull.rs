//! Pulls from a peer the keys that a comparison found to be missing or stale here.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use isochrone_gossip::Traffic;
use isochrone_ident::{Kind, Slot};
use isochrone_replica::Entry;
use isochrone_store::internal::{Access, StoredKey};

use super::compare::{PeerComparison, RepairTally};
use crate::cluster::view::ClusterView;
use crate::eventual::pull::{PulledPage, RecordName};
use crate::eventual::repair::AntiEntropy;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;

/// Keys per pull request.
const NAMES_PER_PULL: usize = 256;
/// The number of concurrent pull requests.
const CONCURRENT_PULLS: usize = 4;

/// A key to be pulled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyToPull {
    pub(super) slot: Slot,
    pub(super) name: RecordName,
}

/// The role of the peer that a key is pulled from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullSource {
    /// A replica with complete data for the slot.
    Replica,
    /// The daemon that accepted the write. It may also hold records that were deleted long ago, so those that are stable here are ignored
    /// (E7).
    Writer,
}

impl AntiEntropy {
    /// Pulls keys from a replica.
    pub(super) async fn pull_from_replica(
        &self,
        comparison: &PeerComparison,
        wanted: &[KeyToPull],
        tally: &mut RepairTally,
    ) -> Result<(), ExchangeError> {
        self.pull_from(comparison, PullSource::Replica, wanted, tally).await
    }

    /// Pulls keys in concurrent batches.
    pub(super) async fn pull_from(
        &self,
        comparison: &PeerComparison,
        source: PullSource,
        wanted: &[KeyToPull],
        tally: &mut RepairTally,
    ) -> Result<(), ExchangeError> {
        let pulls: Vec<BoxFuture<'_, _>> =
            wanted.chunks(NAMES_PER_PULL).map(|some| self.pull_batch(comparison, source, some).boxed()).collect();
        let mut outcomes = futures_util::stream::iter(pulls).buffer_unordered(CONCURRENT_PULLS);
        let mut outcome = Ok(());
        while let Some((pulled, failure)) = outcomes.next().await {
            tally.add(&pulled);
            outcome = outcome.and(failure);
        }
        outcome
    }

    /// Pulls one batch page by page. The tally includes what was merged before a failure.
    async fn pull_batch(
        &self,
        comparison: &PeerComparison,
        source: PullSource,
        wanted: &[KeyToPull],
    ) -> (RepairTally, Result<(), ExchangeError>) {
        let (mut tally, mut left) = (RepairTally::default(), wanted);
        while !left.is_empty() {
            match self.pull_one_page(comparison, source, left, &mut tally).await {
                Ok(looked_at) => left = &left[looked_at..],
                Err(failure) => return (tally, Err(failure)),
            }
        }
        (tally, Ok(()))
    }

    /// Pulls as many of the first keys as fit into a page. Returns how many were covered.
    async fn pull_one_page(
        &self,
        comparison: &PeerComparison,
        source: PullSource,
        wanted: &[KeyToPull],
        tally: &mut RepairTally,
    ) -> Result<usize, ExchangeError> {
        let names: Vec<RecordName> = wanted.iter().map(|key| key.name.clone()).collect();
        let page = {
            let _pulling = (!self.local.options.has_planted_bug(Mutation::ForgetWhilePulling))
                .then(|| self.repair.pulling(wanted.iter().map(|key| key.slot)));
            // Read the placement and the stable time only once the guard is held.
            if self.local.view.load().phase_number() != comparison.scope.phase() {
                return Err(ExchangeError::Unavailable("the placement has changed"));
            }
            let _hold = self.watermarks.hold_tombstones();
            let stable = self.watermarks.stable();
            let mut page: PulledPage = self.states.pull_page(comparison.peer, &names, Traffic::Bulk).await?;
            let requested: BTreeSet<&RecordName> = names.iter().collect();
            let is_dead = |entry: &Entry| {
                source == PullSource::Writer
                    && entry.record.version.hlc <= stable
                    && !self.local.options.has_planted_bug(Mutation::PullSettled)
            };
            page.entries.retain(|entry| requested.contains(&(entry.ns.clone(), entry.kind, entry.key.clone())) && !is_dead(entry));
            page.entries.retain(|entry| !self.was_swept_after_flush(entry));
            for entry in &mut page.entries {
                if let Some(remainder) = self.states.remainder_of(entry) {
                    entry.record = remainder;
                }
            }
            let changed = self.states.merge(Some(comparison.peer), std::mem::take(&mut page.entries)).await?;
            metrics::counter!("isochrone_repair_keys_pulled_total").increment(changed);
            tally.keys_pulled += changed;
            page
        };
        for key in wanted.iter().take(page.looked_at) {
            self.repair.record_repaired(comparison.peer, key.slot);
        }
        self.count_and_throttle(page.sent, page.received, tally).await;
        Ok(page.looked_at)
    }

    /// Whether this replica lacks a record only because a flush has left nothing of it (R5). Replicas that pulled such a record back from
    /// each other would never be rid of it. A comparison cannot tell if the record was edited after the flush, as by a late `EXPIRE`.
    fn was_swept_after_flush(&self, entry: &Entry) -> bool {
        let Some(flush) = self.local.flushes.of(&entry.ns).filter(|_| entry.kind == Kind::Value) else { return false };
        let left = entry.record.clone().after_flush(flush);
        let key = entry.key.as_bytes();
        let name = StoredKey { slot: ClusterView::slot(&entry.ns, key), ns: &entry.ns, kind: entry.kind, key };
        left.version.hlc <= self.watermarks.stable()
            && !left.is_visible(self.local.now(), self.local.options.clock.ahead_ms_max)
            && matches!(self.store.version_of(name, Access::Peek), Ok(None))
    }
}
