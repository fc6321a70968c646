//! The responding side of a comparison. It returns digests and rows of the store's current contents.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_gossip::PeerBytes;
use isochrone_ident::{Hlc, NodeId, Slot, lock};
use isochrone_replica::{GROUPS, Marks, Roots, SlotDigest, Sums};
use isochrone_store::internal::PAGE_KEY_BYTES_MAX;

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
        let request: CompareRequest = wire::read(body)?;
        let scope = RepairScope::new(self.local.view.load_full(), from, self.local.id(), request.only.clone());
        if scope.phase() != request.phase {
            return Err(ExchangeError::OtherPlacement { here: scope.phase(), asked: request.phase });
        }
        let shown = match request.ask {
            CompareQuery::Spans => CompareResponse::Marks(Marks(self.roots(&scope)?.spans().to_vec())),
            CompareQuery::Roots(slots) => {
                CompareResponse::Sums(Sums(self.digests(&scope, slots, ROOTS_MAX, |digest| vec![digest.root()])?))
            }
            CompareQuery::Groups(slots) => {
                CompareResponse::Marks(Marks(self.digests(&scope, slots, PARTS_MAX, |digest| digest.groups().to_vec())?))
            }
            CompareQuery::Buckets(groups) => CompareResponse::Sums(Sums(self.buckets(&scope, groups)?)),
            CompareQuery::Items { wanted, after } => CompareResponse::Items(self.item_pages(&scope, wanted, after)?),
            CompareQuery::Undelivered { after } => self.undelivered(&scope, after)?,
            CompareQuery::Look(slots) => CompareResponse::Looked(self.repair_on_request(from, request.only, slots).await?),
        };
        let response = wire::encode(&shown);
        count_bytes(response.len(), body.len());
        Ok(response)
    }

    /// The roots of all slots.
    pub(super) fn roots(&self, scope: &RepairScope) -> Result<Roots, ExchangeError> {
        let roots = self.store.slot_roots(|slot, ns| scope.includes(slot, ns)).ok_or(ExchangeError::Unavailable(DIGESTS_NOT_READY))?;
        Ok(Roots::of(|slot| roots.get(usize::from(slot)).copied().unwrap_or(0)))
    }

    /// The digest of a slot's rows.
    pub(super) fn digest(&self, scope: &RepairScope, slot: Slot) -> Result<SlotDigest, ExchangeError> {
        self.store.slot_digest(slot, |ns| scope.includes(slot, ns)).ok_or(ExchangeError::Unavailable(DIGESTS_NOT_READY))
    }

    fn digests<T>(
        &self,
        scope: &RepairScope,
        slots: Vec<Slot>,
        max: usize,
        extract: fn(SlotDigest) -> Vec<T>,
    ) -> Result<Vec<T>, ExchangeError> {
        let mut values = Vec::new();
        for slot in slots.into_iter().take(max) {
            values.extend(extract(self.digest(scope, slot)?));
        }
        Ok(values)
    }

    fn buckets(&self, scope: &RepairScope, groups: Vec<(Slot, u8)>) -> Result<Vec<u128>, ExchangeError> {
        let mut sums = Vec::with_capacity(groups.len().min(PARTS_MAX) * GROUPS);
        let mut last: Option<(Slot, SlotDigest)> = None;
        for (slot, group) in groups.into_iter().take(PARTS_MAX) {
            let digest = match last.take() {
                Some((of, digest)) if of == slot => digest,
                _ => self.digest(scope, slot)?,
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
            let page = self.store.scan_buckets(slot, &buckets, |ns| scope.includes(slot, ns), after.as_deref(), left)?;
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
        let promised: Hlc = lock(&self.watermarks.horizon).heard(self.local.id()).stable_through;
        let promised = if self.local.options.has_planted_bug(Mutation::PullSettled) { Hlc::ZERO } else { promised };
        let all: Vec<u8> = (0..=u8::MAX).collect();
        let (mut items, mut looked_at) = (Vec::new(), 0);
        let mut key_bytes = 0;
        let first = after.as_ref().map(|(slot, _)| *slot);
        let mut name = after.map(|(_, name)| name);
        for slot in Slot::all().filter(|slot| first.is_none_or(|first| *slot >= first)) {
            let mut place = name.take();
            while self.store.slot_totals(slot).keys > 0 {
                let page =
                    self.store.scan_buckets(slot, &all, |ns| scope.is_needed_but_incomplete(slot, ns), place.as_deref(), ITEMS_MAX)?;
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
