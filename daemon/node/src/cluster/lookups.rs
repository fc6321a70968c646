//! Counts the hits and misses of each namespace, and the requests that waited for another region.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use isochrone_ident::Namespace;
use serde::{Deserialize, Serialize};

#[derive(Default)]
struct LookupCounts {
    hits: AtomicU64,
    misses: AtomicU64,
    remote_reads: AtomicU64,
    remote_writes: AtomicU64,
}

/// How often a daemon's clients have waited for another region in one eventual namespace, since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RemoteWaits {
    /// The namespace.
    pub namespace: String,
    /// Its reads, and the writes that were forwarded to another region.
    pub requests: u64,
    /// Those of them that waited for another region.
    pub waited: u64,
}

/// A namespace is added by its first read.
#[derive(Default)]
pub(crate) struct NamespaceLookups(ArcSwap<BTreeMap<Namespace, Arc<LookupCounts>>>);

impl NamespaceLookups {
    /// Counts a read. The namespace must exist, so that clients cannot make the map grow.
    pub(crate) fn count(&self, ns: &Namespace, is_hit: bool) {
        self.add(ns, |counts| if is_hit { &counts.hits } else { &counts.misses });
    }

    /// Counts that a read has waited for another region. It is counted as a hit or a miss as well.
    pub(crate) fn count_remote_read(&self, ns: &Namespace) {
        self.add(ns, |counts| &counts.remote_reads);
    }

    /// Counts a write that was forwarded to another region.
    pub(crate) fn count_remote_write(&self, ns: &Namespace) {
        self.add(ns, |counts| &counts.remote_writes);
    }

    #[inline]
    fn add(&self, ns: &Namespace, count_in: impl Fn(&LookupCounts) -> &AtomicU64) {
        loop {
            if let Some(counts) = self.0.load().get(ns) {
                count_in(counts).fetch_add(1, Ordering::Relaxed);
                return;
            }
            self.0.rcu(|known| {
                let mut known = BTreeMap::clone(known);
                known.entry(ns.clone()).or_default();
                known
            });
        }
    }

    /// The namespaces for which requests have waited for another region.
    pub(crate) fn remote_waits(&self) -> Vec<RemoteWaits> {
        let waits = |(ns, counts): (&Namespace, &Arc<LookupCounts>)| {
            let [hits, misses, reads, writes] =
                [&counts.hits, &counts.misses, &counts.remote_reads, &counts.remote_writes].map(|count| count.load(Ordering::Relaxed));
            RemoteWaits { namespace: ns.to_string(), requests: (hits + misses).max(reads) + writes, waited: reads + writes }
        };
        self.0.load().iter().map(waits).filter(|waits| waits.waited > 0).collect()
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
