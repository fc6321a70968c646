//! The responding side of a comparison. It returns digests and rows of the store's current contents.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_gossip::PeerBytes;
use isochrone_ident::{Hlc, NodeId, Slot};
use isochrone_replica::{GROUPS, Marks, Roots, SPANS, SlotDigest, Sums};
use isochrone_store::internal::{CacheCut, PAGE_KEY_BYTES_MAX, ReplicatedCache};

use super::count_bytes;
use super::messages::{CompareQuery, CompareRequest, CompareResponse, ITEMS_MAX, ItemPage, PARTS_MAX, ROOTS_MAX};
use super::scope::RepairScope;
use crate::eventual::repair::AntiEntropy;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The error text while the digests are not ready.
pub(super) const DIGESTS_NOT_READY: &str = "the records are still being counted";
/// The maximum number of rows scanned for one response about undelivered writes.
const SCANNED_ROWS_MAX: usize = 16 * ITEMS_MAX;

impl AntiEntropy {
    /// Serves a peer's comparison request.
    pub(crate) async fn serve_compare(self: &Arc<Self>, from: NodeId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        self.respond(from, wire::read(body)?, None, true, body.len()).await
    }

    pub(crate) async fn respond(
        self: &Arc<Self>,
        from: NodeId,
        request: CompareRequest,
        cut: Option<CacheCut>,
        with_durable: bool,
        request_bytes: usize,
    ) -> Result<Bytes, ExchangeError> {
        let mut scope = RepairScope::new(self.local.view.load_full(), from, self.local.id(), request.only.clone(), cut);
        scope.with_durable = with_durable;
        if scope.phase() != request.phase {
            return Err(ExchangeError::OtherPlacement { here: scope.phase(), asked: request.phase });
        }
        let shown = match request.ask {
            CompareQuery::Spans => CompareResponse::Marks(Marks(self.spans(&scope).await?.to_vec())),
            CompareQuery::Roots(slots) => {
                CompareResponse::Sums(Sums(self.roots(&scope, slots.into_iter().take(ROOTS_MAX).collect()).await?))
            }
            CompareQuery::Groups(slots) => CompareResponse::Marks(Marks(self.groups(&scope, slots)?)),
            CompareQuery::Buckets(groups) => CompareResponse::Sums(Sums(self.buckets(&scope, groups)?)),
            CompareQuery::Items { wanted, after } => CompareResponse::Items(self.item_pages(&scope, wanted, after)?),
            CompareQuery::Undelivered { after } => self.undelivered(&scope, after)?,
            CompareQuery::Look(slots) => CompareResponse::Looked(self.repair_on_request(from, request.only, slots).await?),
        };
        let response = wire::encode(&shown);
        count_bytes(response.len(), request_bytes);
        Ok(response)
    }

    /// The marks of all spans of slots.
    pub(super) async fn spans(&self, scope: &RepairScope) -> Result<[u64; SPANS], ExchangeError> {
        let roots = self.roots(scope, Slot::all().collect()).await?;
        Ok(Roots::of(|slot| roots[usize::from(slot)]).spans())
    }

    pub(super) async fn roots(&self, scope: &RepairScope, slots: Vec<Slot>) -> Result<Vec<u128>, ExchangeError> {
        let scope = scope.clone();
        let store = self.store.clone();
        self.local.run_blocking(move || slots.into_iter().map(|slot| Ok(scope.digest(&store, slot)?.root())).collect()).await
    }

    fn groups(&self, scope: &RepairScope, slots: Vec<Slot>) -> Result<Vec<u64>, ExchangeError> {
        let mut marks = Vec::new();
        for slot in slots.into_iter().take(PARTS_MAX) {
            marks.extend(scope.digest(&self.store, slot)?.groups());
        }
        Ok(marks)
    }

    fn buckets(&self, scope: &RepairScope, groups: Vec<(Slot, u8)>) -> Result<Vec<u128>, ExchangeError> {
        let mut sums = Vec::with_capacity(groups.len().min(PARTS_MAX) * GROUPS);
        let mut last: Option<(Slot, SlotDigest)> = None;
        for (slot, group) in groups.into_iter().take(PARTS_MAX) {
            let digest = match last.take() {
                Some((of, digest)) if of == slot => digest,
                _ => scope.digest(&self.store, slot)?,
            };
            sums.extend(digest.buckets(usize::from(group)));
            last = Some((slot, digest));
        }
        Ok(sums)
    }

    fn item_pages(
        &self,
        scope: &RepairScope,
        wanted: Vec<(Slot, Vec<u8>)>,
        mut after: Option<Bytes>,
    ) -> Result<Vec<ItemPage>, ExchangeError> {
        let mut pages = Vec::new();
        let mut left = ITEMS_MAX;
        let mut key_bytes = 0;
        for (slot, buckets) in wanted.into_iter().take(PARTS_MAX) {
            let after = after.take();
            let page = self.store.scan_all_buckets(slot, &buckets, &|ns| scope.includes(slot, ns), after.as_deref(), left)?;
            left = left.saturating_sub(page.items.len());
            key_bytes += page.items.iter().map(|item| item.name.len()).sum::<usize>();
            let is_partial = page.next.is_some();
            pages.push(ItemPage { items: page.items, next: page.next });
            if is_partial || left == 0 || key_bytes > PAGE_KEY_BYTES_MAX {
                break;
            }
        }
        Ok(pages)
    }

    /// Lists the writes that this node accepted for the requester's slots and may not have delivered. They stay in the store until they are
    /// delivered, even if this node is not a replica. Writes at or below this node's promised stable time are omitted: they are delivered,
    /// and may have been deleted long ago.
    fn undelivered(&self, scope: &RepairScope, after: Option<(Slot, Bytes)>) -> Result<CompareResponse, ExchangeError> {
        let is_planted = [Mutation::PullSettled, Mutation::ForgetStableTime].into_iter().any(|bug| self.local.options.has_planted_bug(bug));
        let promised = if is_planted { Hlc::ZERO } else { self.watermarks.delivered_through() };
        let all: Vec<u8> = (0..=u8::MAX).collect();
        let (mut items, mut looked_at) = (Vec::new(), 0);
        let mut key_bytes = 0;
        let first = after.as_ref().map(|(slot, _)| *slot);
        let mut name = after.map(|(_, name)| name);
        for slot in Slot::all().filter(|slot| first.is_none_or(|first| *slot >= first)) {
            let mut place = name.take();
            while self.store.may_have_records(slot) {
                let page =
                    self.store.scan_all_buckets(slot, &all, &|ns| scope.is_needed_but_incomplete(slot, ns), place.as_deref(), ITEMS_MAX)?;
                looked_at += page.items.len();
                key_bytes += page.items.iter().map(|item| item.name.len()).sum::<usize>();
                items.extend(page.items.into_iter().filter(|item| item.version.hlc > promised));
                place = page.next;
                match &place {
                    Some(next) if items.len() >= ITEMS_MAX || looked_at >= SCANNED_ROWS_MAX || key_bytes > PAGE_KEY_BYTES_MAX => {
                        return Ok(CompareResponse::Undelivered(items, Some((slot, next.clone()))));
                    }
                    Some(_) => {}
                    None => break,
                }
            }
            if items.len() >= ITEMS_MAX || looked_at >= SCANNED_ROWS_MAX || key_bytes > PAGE_KEY_BYTES_MAX {
                return Ok(CompareResponse::Undelivered(items, next_slot(slot)));
            }
        }
        Ok(CompareResponse::Undelivered(items, None))
    }

    /// Compares `slots` with a peer that found this node to be missing data in them, and pulls that data.
    async fn repair_on_request(
        &self,
        peer: NodeId,
        only: Option<isochrone_ident::Namespace>,
        slots: Vec<Slot>,
    ) -> Result<u64, ExchangeError> {
        let Ok(_turn) = self.repair.reverse_repair_permit.try_acquire() else {
            return Err(ExchangeError::Unavailable("a comparison with another peer is in progress"));
        };
        let comparison = self.comparison_with(peer, only, true);
        Ok(self.repair_slots(&comparison, &slots).await?.keys_pulled)
    }
}

/// The position at which a listing continues after `slot`.
fn next_slot(slot: Slot) -> Option<(Slot, Bytes)> {
    let range = (Bound::Excluded(slot.index()), Bound::Unbounded);
    Slot::all().find(|next| std::ops::RangeBounds::contains(&range, &next.index())).map(|next| (next, Bytes::new()))
}
