//! Counts the hits and misses of each namespace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use isochrone_ident::Namespace;

#[derive(Default)]
struct LookupCounts {
    hits: AtomicU64,
    misses: AtomicU64,
}

/// A namespace is added by its first read.
#[derive(Default)]
pub(crate) struct NamespaceLookups(ArcSwap<BTreeMap<Namespace, Arc<LookupCounts>>>);

impl NamespaceLookups {
    /// Counts a read. The namespace must exist, so that clients cannot make the map grow.
    pub(crate) fn count(&self, ns: &Namespace, is_hit: bool) {
        if let Some(counts) = self.0.load().get(ns) {
            let count = if is_hit { &counts.hits } else { &counts.misses };
            count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.0.rcu(|known| {
            let mut known = BTreeMap::clone(known);
            known.entry(ns.clone()).or_default();
            known
        });
        self.count(ns, is_hit);
    }

    /// Returns each namespace's hits and misses.
    pub(crate) fn all(&self) -> Vec<(u64, u64)> {
        self.0.load().keys().map(|ns| self.of(ns)).collect()
    }

    /// Returns the hits and the misses.
    pub(crate) fn of(&self, ns: &Namespace) -> (u64, u64) {
        self.0.load().get(ns).map_or((0, 0), |counts| (counts.hits.load(Ordering::Relaxed), counts.misses.load(Ordering::Relaxed)))
    }
}
