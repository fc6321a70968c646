//! Catches up after a lapse (E5), which means that a peer trimmed its log before this node had received all of it.
//!
//! The peer's store still has the writes that it accepted. For slots that the peer replicates, this node pulls whatever it lacks. For other
//! slots, the peer keeps its own writes, or those that supersede them, until every replica has them (see the sweep in `upkeep`). That
//! includes lapsed replicas, so this node can pull those rows too.

use std::sync::Arc;

use isochrone_ident::{NodeId, Slot};
use isochrone_replica::{Differing, Item, Sequence, Verdict};
use isochrone_store::internal::{Access, StoredKey};
use isochrone_store::parse_item_name;

use super::compare::{PeerComparison, RepairTally, UNEXPECTED_RESPONSE, may_lack_earlier_write};
use super::messages::{CompareQuery, CompareResponse};
use super::pull::{KeyToPull, PullSource};
use crate::cluster::view::ClusterView;
use crate::eventual::repair::AntiEntropy;
use crate::wire::ReplicationResponse;
use crate::wire::error::ExchangeError;

impl AntiEntropy {
    /// Compares with `peer`, and retries until that succeeds. Cancel-safe.
    pub(crate) async fn catch_up_after_lapse(self: Arc<Self>, peer: NodeId, through: Sequence) -> ReplicationResponse {
        let mut backoff = self.local.options.resend_pauses();
        tracing::info!(%peer, "a peer trimmed log entries that this node had not received; catching up by anti-entropy");
        let mut is_cache_current = false;
        loop {
            match self.try_catch_up(peer, &mut is_cache_current).await {
                Ok(tally) => {
                    tracing::info!(%peer, keys = tally.keys_pulled, "caught up");
                    return ReplicationResponse::CaughtUp { through };
                }
                Err(reason) => tracing::debug!(%peer, %reason, "not caught up yet; retrying"),
            }
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    async fn try_catch_up(&self, peer: NodeId, is_cache_current: &mut bool) -> Result<RepairTally, ExchangeError> {
        // The cache comes first, because the rest fails for as long as the durable budget is full.
        if !*is_cache_current {
            if self.catch_up_cache(peer).await? {
                // Only the replicas know what became of the writes that it had accepted for them.
                self.operations.recovery.compare_with_all();
            }
            *is_cache_current = true;
        }
        let mut comparison = self.comparison_with(peer, None, true);
        comparison.scope.cut = None;
        self.pull_all(comparison).await
    }

    /// Gets every evictable write that `peer` has for this daemon. Returns whether the peer has forgotten some (C11).
    pub(crate) async fn catch_up_cache(&self, peer: NodeId) -> Result<bool, ExchangeError> {
        if !self.local.replicates_evictions() {
            self.states.drop_evictable_keys().await?;
            return Ok(false);
        }
        let mut comparison = self.comparison_with(peer, None, true);
        comparison.scope.with_durable = false;
        self.pull_all(comparison).await?;
        let has_forgotten = self.states.evict_forgotten(peer).await?;
        self.store.sync().await?;
        Ok(has_forgotten)
    }

    async fn pull_all(&self, comparison: PeerComparison) -> Result<RepairTally, ExchangeError> {
        let mut tally = RepairTally::default();
        let slots: Vec<Slot> = self.differing_slots(&comparison, &mut tally).await?;
        tally.add(&self.repair_slots(&comparison, &slots).await?);
        self.pull_undelivered(&comparison, &mut tally).await?;
        Ok(tally)
    }

    /// Pulls the writes that the peer accepted for slots that it does not replicate.
    async fn pull_undelivered(&self, comparison: &PeerComparison, tally: &mut RepairTally) -> Result<(), ExchangeError> {
        let mut after = None;
        loop {
            let query = CompareQuery::Undelivered { after };
            let CompareResponse::Undelivered(items, next) = self.send_compare_query(comparison, query, tally).await? else {
                return Err(ExchangeError::Protocol(UNEXPECTED_RESPONSE));
            };
            let wanted: Vec<KeyToPull> = items.iter().filter_map(|item| self.undelivered_key(comparison, item)).collect();
            self.pull_from(comparison, PullSource::Writer, &wanted, tally).await?;
            match next {
                Some(next) => after = Some(next),
                None => return Ok(()),
            }
        }
    }

    /// Returns the key of a peer's undelivered row if this node may need to pull it.
    fn undelivered_key(&self, comparison: &PeerComparison, theirs: &Item) -> Option<KeyToPull> {
        let (ns, kind, key) = parse_item_name(&theirs.name).ok()?;
        let slot = ClusterView::slot(&ns, key.as_bytes());
        let mine = self.store.version_of(StoredKey { slot, ns: &ns, kind, key: key.as_bytes() }, Access::Peek).ok()?;
        // Only their fingerprints could tell whether two states with the same version are equal, so such a row is pulled.
        let mine = mine.map(|version| Item { version, gone_at: None, ..theirs.clone() });
        let differing = Differing { mine: mine.as_ref(), theirs: Some(theirs) };
        let verdict = self.comparison_basis(true).0.judge(&differing, kind, |_| true);
        let is_wanted = verdict == Verdict::Pull || (matches!(verdict, Verdict::Theirs { .. }) && may_lack_earlier_write(&differing));
        (is_wanted && comparison.scope.is_needed_but_incomplete(slot, &ns)).then_some(KeyToPull { slot, name: (ns, kind, key) })
    }
}
