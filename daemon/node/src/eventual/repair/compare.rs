//! The requesting side of a comparison. It descends the hash tree where digests differ, and decides which rows to pull.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{Hlc, Kind, Namespace, NodeId, Slot, Version, WallMicros, lock};
use isochrone_replica::{
    ComparisonBasis, Differing, GROUPS, Item, Marks, SPAN_SLOTS, Sums, Verdict, bucket_in, differing, differing_items, is_object_version,
};
use isochrone_store::internal::{CacheCut, ReplicatedCache};
use isochrone_store::parse_item_name;

use super::count_bytes;
use super::messages::{CompareQuery, CompareRequest, CompareResponse, ItemPage, ROOTS_MAX};
use super::pull::KeyToPull;
use super::scope::RepairScope;
use crate::eventual::cache::messages::CacheRequest;
use crate::eventual::pull::RecordName;
use crate::eventual::repair::AntiEntropy;
use crate::wire::error::ExchangeError;
use crate::{Mutation, wire};

/// The number of slots descended into at a time. Their groups or buckets fill one response.
const SLOTS_PER_STEP: usize = 64;
/// A step takes four round trips, and most slots of a busy cache differ.
const CONCURRENT_STEPS: usize = 8;
/// The timeout for a peer's response. A peer that is asked to run its own comparison has as much work as this node had.
pub(crate) const CALL_DEADLINE: Duration = Duration::from_secs(20);

/// A comparison with one peer.
pub(crate) struct PeerComparison {
    pub(super) peer: NodeId,
    pub(super) scope: RepairScope,
    only: Option<Namespace>,
    forced: bool,
}

/// The counters of a comparison. They only increase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RepairTally {
    pub(crate) keys_compared: u64,
    pub(crate) keys_differing: u64,
    pub(crate) keys_pulled: u64,
    pub(crate) bytes_sent: u64,
    pub(crate) bytes_received: u64,
    /// Keys for which the peer lacks this node's state.
    pub(crate) theirs: u64,
}

impl RepairTally {
    pub(crate) fn add(&mut self, more: &Self) {
        self.keys_compared += more.keys_compared;
        self.keys_differing += more.keys_differing;
        self.keys_pulled += more.keys_pulled;
        self.bytes_sent += more.bytes_sent;
        self.bytes_received += more.bytes_received;
        self.theirs += more.theirs;
    }
}

/// The time up to which each member's writes have arrived here.
pub(super) struct ArrivedThrough(BTreeMap<NodeId, Hlc>);

impl ArrivedThrough {
    /// Whether a write should have arrived: its daemon has reported sending everything up to it, or is not a member and will never send it.
    pub(super) fn has(&self, version: Version) -> bool {
        self.0.get(&version.node).is_none_or(|sent_through| version.hlc <= *sent_through)
    }
}

/// Whether the peer's row may add to this node's although it is the earlier one. An object does not replace all earlier writes (R1).
pub(super) fn may_lack_earlier_write(differing: &Differing<'_>) -> bool {
    differing.theirs.is_some() && differing.mine.is_some_and(|mine| is_object_version(mine.version))
}

impl AntiEntropy {
    /// Prepares a comparison of what this node needs with what `peer` holds, under the current placement. If `forced` is set, writes that
    /// may still be in flight are also pulled.
    pub(crate) fn comparison_with(&self, peer: NodeId, only: Option<Namespace>, forced: bool) -> PeerComparison {
        let cut = self.cache_cut(forced);
        PeerComparison {
            peer,
            scope: RepairScope::new(self.local.view.load_full(), self.local.id(), peer, only.clone(), cut),
            only,
            forced,
        }
    }

    /// `None` leaves out the evictable namespaces.
    fn cache_cut(&self, forced: bool) -> Option<CacheCut> {
        if self.local.options.has_planted_bug(Mutation::CompareOnlyDurable) {
            return None;
        }
        if !self.local.replicates_evictions() {
            return None;
        }
        Some(CacheCut { now: self.local.now(), dead_after: forced.then(|| self.watermarks.stable()) })
    }

    pub(super) async fn send_compare_query(
        &self,
        comparison: &PeerComparison,
        query: CompareQuery,
        tally: &mut RepairTally,
    ) -> Result<CompareResponse, ExchangeError> {
        let request = CompareRequest { phase: comparison.scope.phase(), only: comparison.only.clone(), ask: query };
        let (service, body) = match comparison.scope.cut {
            Some(cut) => {
                (wire::EVICTABLE, wire::encode(&CacheRequest::Compare { request, cut, with_durable: comparison.scope.with_durable }))
            }
            None => (wire::COMPARE, wire::encode(&request)),
        };
        let sent = body.len();
        let call = Call { service, class: Traffic::Bulk, deadline: CALL_DEADLINE, body, retries: true };
        let bytes = self.local.mesh.ask(comparison.peer, call).await?;
        self.count_and_throttle(sent, bytes.len(), tally).await;
        wire::read(&bytes)
    }

    /// Counts the transferred bytes, and waits for the rate limit.
    pub(super) async fn count_and_throttle(&self, sent: usize, received: usize, tally: &mut RepairTally) {
        count_bytes(sent, received);
        tally.bytes_sent += sent as u64;
        tally.bytes_received += received as u64;
        self.repair.pace((sent + received) as u64, self.local.options.repair.bytes_per_second).await;
    }

    async fn request_marks(
        &self,
        comparison: &PeerComparison,
        query: CompareQuery,
        tally: &mut RepairTally,
    ) -> Result<Vec<u64>, ExchangeError> {
        match self.send_compare_query(comparison, query, tally).await? {
            CompareResponse::Marks(Marks(marks)) => Ok(marks),
            _ => Err(ExchangeError::Protocol(UNEXPECTED_RESPONSE)),
        }
    }

    async fn request_sums(
        &self,
        comparison: &PeerComparison,
        query: CompareQuery,
        tally: &mut RepairTally,
    ) -> Result<Vec<u128>, ExchangeError> {
        match self.send_compare_query(comparison, query, tally).await? {
            CompareResponse::Sums(Sums(sums)) => Ok(sums),
            _ => Err(ExchangeError::Protocol(UNEXPECTED_RESPONSE)),
        }
    }

    /// The slots in which anything differs.
    pub(super) async fn differing_slots(&self, comparison: &PeerComparison, tally: &mut RepairTally) -> Result<Vec<Slot>, ExchangeError> {
        let theirs = self.request_marks(comparison, CompareQuery::Spans, tally).await?;
        let mine = self.spans(&comparison.scope).await?;
        let spans: BTreeSet<usize> = differing(&mine, &theirs).into_iter().collect();
        if comparison.only.is_none() {
            self.repair.forget_divergence(comparison.peer, Slot::all());
        }
        Ok(Slot::all().filter(|slot| spans.contains(&(slot.index() / SPAN_SLOTS))).collect())
    }

    /// Compares slots, and pulls what is missing here.
    ///
    /// # Errors
    /// If a request or a commit fails. States that were already merged remain.
    pub(crate) async fn repair_slots(&self, comparison: &PeerComparison, slots: &[Slot]) -> Result<RepairTally, ExchangeError> {
        let mut tally = RepairTally::default();
        for slots in slots.chunks(ROOTS_MAX) {
            let theirs = self.request_sums(comparison, CompareQuery::Roots(slots.to_vec()), &mut tally).await?;
            let mine = self.roots(&comparison.scope, slots.to_vec()).await?;
            self.repair.forget_divergence(comparison.peer, slots.iter().copied());
            let apart: Vec<Slot> = differing(&mine, &theirs).into_iter().filter_map(|at| slots.get(at).copied()).collect();
            self.states.fetch_uses(comparison.peer, &apart).await?;
            let steps = Vec::from_iter(apart.chunks(SLOTS_PER_STEP).map(|step| self.repair_step(comparison, step).boxed()));
            let mut steps = futures_util::stream::iter(steps).buffer_unordered(CONCURRENT_STEPS);
            while let Some(step) = steps.next().await {
                tally.add(&step?);
            }
        }
        Ok(tally)
    }

    async fn repair_step(&self, comparison: &PeerComparison, slots: &[Slot]) -> Result<RepairTally, ExchangeError> {
        let mut tally = RepairTally::default();
        let buckets = self.differing_buckets(comparison, slots, &mut tally).await?;
        self.repair_buckets(comparison, buckets, &mut tally).await?;
        Ok(tally)
    }

    async fn differing_buckets(
        &self,
        comparison: &PeerComparison,
        slots: &[Slot],
        tally: &mut RepairTally,
    ) -> Result<Vec<(Slot, Vec<u8>)>, ExchangeError> {
        let theirs = self.request_marks(comparison, CompareQuery::Groups(slots.to_vec()), tally).await?;
        let (mut digests, mut groups) = (BTreeMap::new(), Vec::new());
        for (&slot, theirs) in slots.iter().zip(chunks_or_none(&theirs, slots.len())) {
            let digest = comparison.scope.digest(&self.store, slot)?;
            groups.extend(differing(&digest.groups(), theirs).into_iter().filter_map(|group| Some((slot, u8::try_from(group).ok()?))));
            digests.insert(slot, digest);
        }
        let mut buckets: BTreeMap<Slot, Vec<u8>> = BTreeMap::new();
        for groups in groups.chunks(super::messages::PARTS_MAX) {
            let theirs = self.request_sums(comparison, CompareQuery::Buckets(groups.to_vec()), tally).await?;
            for (&(slot, group), theirs) in groups.iter().zip(chunks_or_none(&theirs, groups.len())) {
                let group = usize::from(group);
                let mine = digests.get(&slot).map(|digest| digest.buckets(group)).unwrap_or_default();
                let places = differing(&mine, theirs).into_iter().filter(|place| *place < GROUPS);
                buckets.entry(slot).or_default().extend(places.map(|place| bucket_in(group, place)));
            }
        }
        Ok(buckets.into_iter().collect())
    }

    /// Compares the rows of `buckets` page by page, and pulls what is missing here.
    async fn repair_buckets(
        &self,
        comparison: &PeerComparison,
        buckets: Vec<(Slot, Vec<u8>)>,
        tally: &mut RepairTally,
    ) -> Result<(), ExchangeError> {
        let (mut left, mut after) = (buckets.as_slice(), None);
        while !left.is_empty() {
            // Must be read before either side scans its rows. See `ComparisonBasis`.
            let (basis, arrived) = self.comparison_basis(comparison.forced);
            let query = CompareQuery::Items { wanted: left.to_vec(), after: after.clone() };
            let CompareResponse::Items(pages) = self.send_compare_query(comparison, query, tally).await? else {
                return Err(ExchangeError::Protocol(UNEXPECTED_RESPONSE));
            };
            if pages.is_empty() || pages.len() > left.len() {
                return Err(ExchangeError::Protocol(UNEXPECTED_RESPONSE));
            }
            let mut wanted = Vec::new();
            for ((slot, buckets), page) in left.iter().zip(&pages) {
                let mine = self.own_items(comparison, (*slot, buckets), after.take(), page)?;
                let compared = mine.len().max(page.items.len()) as u64;
                metrics::counter!("isochrone_repair_keys_compared_total").increment(compared);
                tally.keys_compared += compared;
                wanted.extend(self.keys_to_pull(comparison, *slot, &differing_items(&mine, &page.items), (&basis, &arrived), tally));
            }
            let whole = pages.iter().take_while(|page| page.next.is_none()).count();
            after = pages.last().and_then(|page| page.next.clone());
            left = &left[whole..];
            self.pull_from_replica(comparison, &wanted, tally).await?;
        }
        Ok(())
    }

    /// The local rows in the range that the peer's page covers.
    fn own_items(
        &self,
        comparison: &PeerComparison,
        buckets: (Slot, &[u8]),
        after: Option<Bytes>,
        page: &ItemPage,
    ) -> Result<Vec<Item>, ExchangeError> {
        let (slot, buckets) = buckets;
        let is_covered = |item: &Item| page.next.as_ref().is_none_or(|last| item.name <= last);
        let (mut items, mut place) = (Vec::new(), after);
        loop {
            let own = self.store.scan_all_buckets(
                slot,
                buckets,
                &|ns| comparison.scope.includes(slot, ns),
                place.as_deref(),
                super::messages::ITEMS_MAX,
            )?;
            let is_beyond = own.items.last().is_some_and(|last| !is_covered(last));
            items.extend(own.items.into_iter().filter(is_covered));
            match own.next {
                Some(next) if !is_beyond => place = Some(next),
                _ => return Ok(items),
            }
        }
    }

    /// Captures the time and the watermarks. Call this before the rows are scanned.
    pub(super) fn comparison_basis(&self, forced: bool) -> (ComparisonBasis, ArrivedThrough) {
        let horizon = lock(&self.watermarks.horizon);
        let arrived = horizon.members().map(|member| (member, horizon.heard(member).sent_through)).collect();
        let (now, skew_ms, stable) = (self.local.now(), self.local.options.clock.ahead_ms_max, horizon.stable_through());
        (ComparisonBasis { now, skew_ms, stable, forced }, ArrivedThrough(arrived))
    }

    /// Returns the keys to pull, and records the divergence.
    fn keys_to_pull(
        &self,
        comparison: &PeerComparison,
        slot: Slot,
        found: &[Differing<'_>],
        (basis, arrived): (&ComparisonBasis, &ArrivedThrough),
        tally: &mut RepairTally,
    ) -> Vec<KeyToPull> {
        let (mut wanted, mut differing) = (Vec::new(), 0);
        for one in found {
            let Some(name) = one.theirs.or(one.mine).and_then(|item| parse_item_name(&item.name).ok()) else { continue };
            let kind: Kind = name.1;
            // The replicas sweep a flushed row at different times, which is not a difference (R5).
            let flush = self.local.flushes.of(&name.0).filter(|_| kind == Kind::Value);
            if flush.is_some_and(|flush| one.mine.into_iter().chain(one.theirs).all(|item| item.version < flush)) {
                continue;
            }
            // Nor is it that one of them has dropped the contents of an expired value (C7).
            let has_expired = |item: &Item| item.gone_at.is_some_and(|at| at < basis.now);
            if let (Kind::Value, Some(mine), Some(theirs)) = (kind, one.mine, one.theirs)
                && mine.version == theirs.version
                && mine.gone_at != theirs.gone_at
                && has_expired(mine)
                && has_expired(theirs)
            {
                continue;
            }
            let verdict = basis.judge(one, kind, |version| arrived.has(version));
            tracing::trace!(peer = %comparison.peer, ?one, ?verdict, "a key differs");
            match verdict {
                Verdict::Pull => {
                    differing += u64::from(!self.is_forgotten_tombstone(&name, one));
                    wanted.push(KeyToPull { slot, name });
                }
                Verdict::Theirs { overdue } => {
                    tally.theirs += 1;
                    differing += u64::from(overdue);
                    if comparison.forced && may_lack_earlier_write(one) {
                        wanted.push(KeyToPull { slot, name });
                    }
                }
                Verdict::OnItsWay | Verdict::Settled => {}
            }
        }
        tally.keys_differing += differing;
        self.repair.record_divergence(comparison.peer, slot, differing);
        wanted
    }

    /// Whether the peer has a tombstone that this cache has dropped past its bound (C11). They agree that the key is gone.
    fn is_forgotten_tombstone(&self, name: &RecordName, difference: &Differing<'_>) -> bool {
        let (None, Some(theirs)) = (difference.mine, difference.theirs) else { return false };
        theirs.gone_at == Some(WallMicros(0))
            && self.local.view.load().is_evictable(&name.0)
            && self.operations.may_have_forgotten(name, theirs.version.hlc, true)
    }
}

/// The error text for a response that does not match its request.
pub(super) const UNEXPECTED_RESPONSE: &str = "the response does not match the request";

/// Splits a response into `count` chunks. Chunks that the peer omitted are empty.
fn chunks_or_none<T>(all: &[T], count: usize) -> impl Iterator<Item = &[T]> {
    all.chunks(GROUPS).chain(std::iter::repeat(&[][..])).take(count)
}
