//! A new replica may have records from when it was last a replica, or that it accepted for others. They lack later deletes, whose
//! tombstones may be gone (E7). So it checks them against each page that it [fetches](super::slot_fetcher).

use std::collections::BTreeMap;

use isochrone_ident::{Hlc, Kind, Slot};
use isochrone_replica::internal::{string_of, without_outdated_parts};
use isochrone_replica::{Entry, Record};
use isochrone_store::internal::ReplicaStore;

use super::merge::RecordToDrop;
use super::pull::RecordName;
use super::slot_fetcher::{SlotCursor, SlotFetcher};
use crate::cluster::layout::TableNamespaces;
use crate::options::Mutation;
use crate::wire::SlotPage;
use crate::wire::error::ExchangeError;

/// A key that keeps changing can fail its replacement. After this many attempts, the page is fetched again.
const ATTEMPTS_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Leftovers {
    /// Drop these before the pages are merged.
    pub(super) to_drop: Vec<RecordToDrop>,
    /// The values, each with the source's record. A write that arrives before the page is merged with what was here.
    pub(super) values: Vec<(Slot, RecordName, Option<Record>)>,
}

impl SlotFetcher {
    /// Visits this node's records in the range of a page that begins after `after`.
    fn visit_local_records(&self, after: &SlotCursor, page: &SlotPage, mut visit: impl FnMut(&Entry)) -> Result<(), ExchangeError> {
        if self.store.slot_totals(page.slot).keys == 0 {
            return Ok(());
        }
        let in_range = |e: &Entry| page.next.as_ref().is_none_or(|(ns, kind, key)| (&e.ns, e.kind, &e.key) <= (ns, *kind, key));
        let mut place = after.clone();
        loop {
            let own = self.store.scan_slot(page.slot, place.as_ref(), self.local.options.page_bytes)?;
            own.entries.iter().filter(|e| in_range(e)).for_each(&mut visit);
            match own.next {
                Some(next) if own.entries.last().is_some_and(in_range) => place = Some(next),
                _ => return Ok(()),
            }
        }
    }

    /// Adds the records in a page's range to `found`. The source has every write up to `stable`.
    ///
    /// A durable typed state is dropped only once it is spent. It is joined instead of replaced, so it cannot resurrect anything, and this
    /// node may derive its next dot from it (E3). An evictable record gives way to the source's, because the key may have begun again (C2).
    pub(super) fn find_leftovers(
        &self,
        namespaces: &TableNamespaces,
        after: &SlotCursor,
        page: &SlotPage,
        stable: Hlc,
        found: &mut Leftovers,
    ) -> Result<(), ExchangeError> {
        let fetched = BTreeMap::from_iter(page.entries.iter().map(|entry| ((&entry.ns, entry.kind, &entry.key), &entry.record)));
        let now = self.local.now();
        let skew_ms = self.local.options.clock.ahead_ms_max;
        let view = self.local.view.load();
        self.visit_local_records(after, page, |Entry { ns, kind, key, record }| {
            if !namespaces.contains(ns) {
                return;
            }
            // A new member with a slow clock may have written below the stable time.
            if record.version.node == self.local.id()
                && record.version.hlc > self.watermarks.delivered_through()
                && record.version.hlc <= stable
            {
                return;
            }
            let source = fetched.get(&(ns, *kind, key)).copied();
            let is_joining = !view.is_full(self.local.id(), ns, page.slot);
            let is_replaced = is_joining && view.is_evictable(ns) && string_of(record).is_none();
            let is_unspent = || *kind != Kind::Value && record.as_typed().is_some_and(|typed| !typed.is_spent(now, skew_ms, stable));
            if record.version.hlc <= stable && (is_replaced || (source.is_none() && !is_unspent())) {
                found.to_drop.push((page.slot, ns.clone(), *kind, key.clone(), record.version));
            }
            // The source drops the contents of an expired key, although a region may have extended it (C7).
            let has_expired =
                source.and_then(Record::as_object).and_then(|object| object.effective().deadline()).is_some_and(|at| at < now);
            if is_joining && *kind == Kind::Value && !has_expired && !self.local.options.has_planted_bug(Mutation::KeepOutdatedParts) {
                found.values.push((page.slot, (ns.clone(), *kind, key.clone()), source.cloned()));
            }
        })
    }

    /// Call this once the pages are merged.
    pub(super) async fn drop_outdated_parts(&self, leftovers: &Leftovers, stable: Hlc) -> Result<(), ExchangeError> {
        let mut unchecked = Vec::from_iter(&leftovers.values);
        for _ in 0..ATTEMPTS_MAX {
            let mut replacements = Vec::new();
            for value @ (slot, (ns, kind, key), source) in std::mem::take(&mut unchecked) {
                // A cache may have lost stable writes (C10). It begins a key after their tombstones instead (C2).
                let complete_through = if self.local.view.load().is_evictable(ns) { Hlc::ZERO } else { stable };
                if let Some(held) = self.store.peek(*slot, ns, *kind, key.as_bytes())?
                    && let Some(record) = without_outdated_parts(&held, source.as_ref(), complete_through)
                {
                    replacements.push((self.states.placed(Entry { ns: ns.clone(), kind: *kind, key: key.clone(), record }), held));
                    unchecked.push(value);
                }
            }
            if replacements.is_empty() {
                return Ok(());
            }
            self.store.replace(replacements).await?;
        }
        Err(ExchangeError::Unavailable("a key with outdated parts keeps changing"))
    }
}
