//! A new replica may have records from when it was last a replica, or that it accepted for others. They lack later deletes, whose
//! tombstones may be gone (E7). So it checks them against each page that it [fetches](super::slot_fetcher).

use std::collections::BTreeMap;

use isochrone_ident::{Hlc, Kind, Slot, Version};
use isochrone_replica::internal::{Selection, edited_part, string_of, without_outdated_parts};
use isochrone_replica::{Entry, Record};
use isochrone_store::internal::{Access, BoundedPage, ReplicaStore};

use super::collection_streams::stored_key;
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
    /// Visits this node's records in the range of a page that begins after `after`, except for the `streamed` ones.
    fn visit_local_records(
        &self,
        after: &SlotCursor,
        page: &SlotPage,
        streamed: &[RecordName],
        mut visit: impl FnMut(&Entry),
    ) -> Result<(), ExchangeError> {
        if self.store.slot_totals(page.slot).keys == 0 {
            return Ok(());
        }
        let is_wanted = |name: &RecordName| page.next.as_ref().is_none_or(|last| name <= last) && !streamed.contains(name);
        let page_bytes = self.local.options.page_bytes;
        let whole_bytes_max = self.states.whole_collection_bytes_max();
        let mut place = after.clone();
        loop {
            let BoundedPage { page: own, omitted } = self.store.scan_bounded(page.slot, place.as_ref(), page_bytes, whole_bytes_max)?;
            own.entries.iter().filter(|entry| is_wanted(&(entry.ns.clone(), entry.kind, entry.key.clone()))).for_each(&mut visit);
            for (ns, kind, key) in omitted.into_iter().filter(is_wanted) {
                if let Some(record) = self.store.peek(page.slot, &ns, kind, key.as_bytes())? {
                    visit(&Entry { ns, kind, key, record });
                }
            }
            match own.next {
                Some(next) if page.next.as_ref().is_none_or(|last| next < *last) => place = Some(next),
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
        streamed: &[RecordName],
        stable: Hlc,
        found: &mut Leftovers,
    ) -> Result<(), ExchangeError> {
        let fetched = BTreeMap::from_iter(page.entries.iter().map(|entry| ((&entry.ns, entry.kind, &entry.key), &entry.record)));
        let now = self.local.now();
        let skew_ms = self.local.options.clock.ahead_ms_max;
        let view = self.local.view.load();
        self.visit_local_records(after, page, streamed, |Entry { ns, kind, key, record }| {
            if !namespaces.contains(ns) {
                return;
            }
            if self.is_undelivered_below(record.version, stable) {
                return;
            }
            let source = fetched.get(&(ns, *kind, key)).copied();
            let is_joining = !view.is_full(self.local.id(), ns, page.slot);
            let is_replaced = is_joining && view.is_evictable(ns) && string_of(record).is_none();
            let is_unspent = || *kind != Kind::Value && record.as_typed().is_some_and(|typed| !typed.is_spent(now, skew_ms, stable));
            if record.version.hlc <= stable && (is_replaced || (source.is_none() && !is_unspent())) {
                found.to_drop.push((page.slot, ns.clone(), *kind, key.clone(), record.version));
            }
            if is_joining && *kind == Kind::Value && self.shows_removals(source) {
                found.values.push((page.slot, (ns.clone(), *kind, key.clone()), source.cloned()));
            }
        })
    }

    /// A new member with a slow clock may have written below the stable time.
    fn is_undelivered_below(&self, version: Version, stable: Hlc) -> bool {
        version.node == self.local.id() && version.hlc > self.watermarks.delivered_through() && version.hlc <= stable
    }

    /// Whether what the source lacks of a value was removed. It drops the contents of an expired key, although a region may have extended
    /// it (C7).
    fn shows_removals(&self, source: Option<&Record>) -> bool {
        let deadline = source.and_then(Record::as_object).and_then(|object| object.effective().deadline());
        deadline.is_none_or(|at| at >= self.local.now()) && !self.local.options.has_planted_bug(Mutation::KeepOutdatedParts)
    }

    /// Reduces this node's record of a streamed collection to what is not stable yet. The stream brings back the rest, if that still exists.
    pub(super) async fn keep_recent_parts(&self, name: &RecordName, first_part: &Record, stable: Hlc) -> Result<(), ExchangeError> {
        if !self.shows_removals(Some(first_part)) {
            return Ok(());
        }
        let (ns, kind, key) = name;
        for _ in 0..ATTEMPTS_MAX {
            let mut selection = Selection::default();
            selection.changed_from = Some(stable.next());
            let recent_part = |record: &Record| Record { version: record.version, ..edited_part(record.clone(), stable.next()) };
            let recent = self.store.with_record(stored_key(name), Access::Peek, selection, recent_part)?;
            let Some(recent) = recent.filter(|recent| !self.is_undelivered_below(recent.version, stable)) else { return Ok(()) };
            let Ok(merged) = recent.clone().merge(first_part.clone()) else { return Ok(()) };
            let record = without_outdated_parts(&merged, Some(first_part), stable).unwrap_or(merged);
            let replacement = self.states.placed(Entry { ns: ns.clone(), kind: *kind, key: key.clone(), record });
            if self.store.replace(vec![(replacement, recent)]).await? > 0 {
                return Ok(());
            }
        }
        Err(ExchangeError::Unavailable("a key with outdated parts keeps changing"))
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
