//! Decides whether a namespace's writes may bypass the committer.
//!
//! A key is in the cache or in the tables, never in both. The tables can have keys of an evictable namespace that was durable once, or that
//! an earlier release wrote. Only the committer can move those. So a direct write must know that the tables do not have its key, and that
//! no commit in progress adds it.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use isochrone_ident::Namespace;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NamespaceState {
    /// Whether the cache has ever had one of its keys.
    pub(crate) has_entries: bool,
    /// Whether its latest commit wrote to the tables. If so, direct writes are rejected.
    pub(crate) is_closed: bool,
    /// Whether the tables may have some of its keys. `None` if that has not been checked.
    pub(crate) has_rows: Option<bool>,
}

/// Never lock this while holding the layers' lock.
#[derive(Default)]
pub(crate) struct CacheNamespaces(RwLock<BTreeMap<Namespace, NamespaceState>>);

impl CacheNamespaces {
    /// No namespace is closed while the guard exists.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<Namespace, NamespaceState>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, ns: &Namespace) -> NamespaceState {
        self.read().get(ns).copied().unwrap_or_default()
    }

    fn update(&self, ns: &Namespace, change: impl FnOnce(&mut NamespaceState)) {
        change(self.0.write().unwrap_or_else(PoisonError::into_inner).entry(ns.clone()).or_default());
    }

    /// Call this before a commit reads a key that it may write to the tables.
    pub(crate) fn close(&self, ns: &Namespace) {
        if !self.get(ns).is_closed {
            self.update(ns, |state| *state = NamespaceState { is_closed: true, has_rows: Some(true), ..*state });
        }
    }

    /// Call this before an entry is inserted by a commit.
    pub(super) fn record_entry(&self, ns: &Namespace) {
        if !self.get(ns).has_entries {
            self.update(ns, |state| state.has_entries = true);
        }
    }

    /// Call this once a commit that wrote to the cache is visible.
    pub(super) fn reopen(&self, ns: &Namespace) {
        if self.get(ns).is_closed {
            self.update(ns, |state| *state = NamespaceState { is_closed: false, has_rows: None, ..*state });
        }
    }

    /// Records what a direct write found in the tables, unless the namespace was closed meanwhile.
    pub(crate) fn record_check(&self, ns: &Namespace, has_rows: bool) {
        self.update(ns, |state| *state = NamespaceState { has_entries: true, has_rows: state.has_rows.or(Some(has_rows)), ..*state });
    }

    /// Has the next direct write check the tables again. Call this after a migration has emptied them.
    pub(crate) fn forget_rows(&self) {
        for state in self.0.write().unwrap_or_else(PoisonError::into_inner).values_mut().filter(|state| !state.is_closed) {
            state.has_rows = None;
        }
    }
}
