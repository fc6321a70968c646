//! Direct writes: values of evictable namespaces that go to the cache without waiting for the committer.

use std::ops::Bound::{Included, Unbounded};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version};
use isochrone_replica::{Record, Sequence};

use super::cache::{DirectWrite, NamespaceState, PendingWrite, is_cacheable};
use super::cached_read::{PREFETCH_KEYS, PrefetchList};
use super::job::CommitListener;
use super::memory::BorrowedName;
use super::tables::RowTable;
use crate::codec::{name_row, namespace_of_name, record_row};
use crate::{Durability, FactKey, OnEnded, Placed, Store, Write, WriteSet};

/// A local write of a value in an evictable namespace.
#[derive(Debug, Clone, Copy)]
pub struct CachedWrite<'a> {
    /// The key's slot.
    pub slot: Slot,
    /// The key's namespace.
    pub ns: &'a Namespace,
    /// The key.
    pub key: &'a Key,
    /// The record to merge.
    pub record: &'a Record,
    /// The version of the record from which it was derived. If the key still has that version, no merge is needed.
    pub includes: Option<Version>,
    /// Identifies the write to the [`Registrar`].
    pub issued: Hlc,
}

/// Takes part in each commit that registers direct writes. It runs on the committer's thread, so it must not block.
pub trait Registrar: Send + Sync {
    /// Whether the values must be appended to the operation log. They are readable by the time of this call.
    fn needs_log(&self) -> bool;

    /// The facts to set in that commit.
    fn facts(&self) -> Vec<(FactKey, Option<Bytes>)>;

    /// Called once these [`CachedWrite`]s are registered. `last` is the highest position in the operation log that any of them got.
    fn registered(&self, last: Option<Sequence>, issued: &mut dyn Iterator<Item = Hlc>);
}

impl Store {
    /// Sets the registrar. Only the first call has an effect.
    pub fn set_registrar(&self, registrar: Box<dyn Registrar>) {
        let _ = self.shared.registrar.set(registrar);
    }

    /// Puts a set of values in the cache and returns at once. They are readable immediately.
    ///
    /// This is for data that may be lost (E11): [`crate::Durability::Relaxed`] sets of whole values in evictable namespaces, without
    /// responses to store. The values are on disk within two seconds of their last change. A crash before that loses them.
    ///
    /// Some milliseconds later, a commit appends them to the operation log if the set asks for that, notifies the observer, and calls the
    /// callback from `ended`, as in [`Store::commit_then`].
    ///
    /// # Errors
    /// Returns the set, unapplied, if it does not qualify or the cache is full. The caller should commit it normally.
    pub fn commit_in_memory(&self, set: WriteSet, ended: impl FnOnce() -> OnEnded) -> Result<(), WriteSet> {
        let cache = &self.shared.cache;
        let is_value = |placed: &Placed| {
            placed.evictable && placed.kind == Kind::Value && matches!(&placed.write, Write::Merge(record) if is_cacheable(record))
        };
        let may_be_lost = set.durability == Durability::Relaxed && set.answers.is_empty() && set.learned.is_empty();
        let records = set
            .entries
            .iter()
            .filter_map(|placed| if let Write::Merge(record) = &placed.write { Some((&placed.key, record)) } else { None });
        if !may_be_lost || set.entries.is_empty() || !set.entries.iter().all(is_value) || !cache.has_capacity_for(records) {
            return Err(set);
        }
        let put_all = || {
            for (index, Placed { slot, ns, kind, key, write, .. }) in set.entries.iter().enumerate() {
                if index.is_multiple_of(PREFETCH_KEYS) && index + 1 < set.entries.len() {
                    let tag = |next: &Placed| (next.slot, BorrowedName::new(&next.ns, next.kind, next.key.as_bytes()).tag());
                    cache.prefetch_for_change(&PrefetchList::from_iter(set.entries[index..].iter().take(PREFETCH_KEYS).map(tag)));
                }
                if let Write::Merge(record) = write {
                    let name = BorrowedName::new(ns, *kind, key.as_bytes());
                    self.put_directly(DirectWrite { slot: *slot, name, record, includes: None, is_unlogged: set.log });
                }
            }
        };
        if !self.write_directly(|| set.entries.iter().map(|placed| (placed.slot, &placed.ns, &placed.key)), put_all) {
            return Err(set);
        }
        let mut pending = Vec::with_capacity(set.entries.len());
        for Placed { slot, ns, kind, key, .. } in set.entries {
            pending.push(PendingWrite { slot, ns, kind, key, ended: CommitListener::none(), issued: None });
        }
        if let Some(last) = pending.last_mut() {
            last.ended = CommitListener::of(ended());
        }
        cache.pending.push(pending, set.facts);
        Ok(())
    }

    /// Like [`Store::commit_in_memory`] for one logged value. Returns `false` if the caller must commit it normally.
    #[must_use]
    pub fn put_in_memory(&self, CachedWrite { slot, ns, key, record, includes, issued }: CachedWrite<'_>) -> bool {
        let cache = &self.shared.cache;
        if !is_cacheable(record) || !cache.has_capacity_for([(key, record)]) {
            return false;
        }
        let name = BorrowedName::new(ns, Kind::Value, key.as_bytes());
        let put = || self.put_directly(DirectWrite { slot, name, record, includes, is_unlogged: true });
        if !self.write_directly(|| [(slot, ns, key)], put) {
            return false;
        }
        let pending =
            PendingWrite { slot, ns: ns.clone(), kind: Kind::Value, key: key.clone(), ended: CommitListener::none(), issued: Some(issued) };
        cache.pending.push([pending], Vec::new());
        true
    }

    fn put_directly(&self, write: DirectWrite<'_>) {
        if !self.shared.cache.put(write, None) {
            self.shared.cache.put(write, Some(&self.shared.layers()));
        }
    }

    /// Calls `write` if none of the keys is in the tables or can get there meanwhile, and the committer need not check for space.
    /// Returns whether it did.
    fn write_directly<'k, Keys>(&self, keys: impl Fn() -> Keys, write: impl FnOnce()) -> bool
    where
        Keys: IntoIterator<Item = (Slot, &'k Namespace, &'k Key)>,
    {
        if !self.shared.may_cache.load(Ordering::Acquire) {
            return false;
        }
        let namespaces = &self.shared.cache.namespaces;
        'check: loop {
            let states = namespaces.read();
            for (slot, ns, key) in keys() {
                if self.shared.cache.is_full_for(ns) {
                    return false;
                }
                match states.get(ns).copied().unwrap_or_default() {
                    NamespaceState { is_closed: true, .. } => return false,
                    NamespaceState { has_rows: Some(true), .. } if self.may_have_row(slot, ns, key) => return false,
                    NamespaceState { has_rows: Some(_), .. } => {}
                    NamespaceState { has_rows: None, .. } => {
                        drop(states);
                        namespaces.record_check(ns, self.may_have_rows(ns));
                        continue 'check;
                    }
                }
            }
            write();
            return true;
        }
    }

    fn may_have_row(&self, slot: Slot, ns: &Namespace, key: &Key) -> bool {
        let mut row = Vec::new();
        record_row(slot, ns, Kind::Value, key.as_bytes(), &mut row);
        !matches!(self.shared.layers().get(RowTable::Records, &row), Ok(None))
    }

    /// Whether the tables may have a key of the namespace.
    pub(crate) fn may_have_rows(&self, ns: &Namespace) -> bool {
        let mut first = Vec::new();
        name_row(ns, Kind::Value, b"", &mut first);
        let layers = self.shared.layers();
        match layers.range(RowTable::Names, (Included(&first), Unbounded)).and_then(|mut rows| rows.next().transpose()) {
            Ok(None) => false,
            Ok(Some((name, _))) => namespace_of_name(name.value()).map_or(true, |(found, ..)| found == *ns),
            Err(_) => true,
        }
    }
}
