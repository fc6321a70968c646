//! Namespaces with `replicate = "keys"`, whose values travel only to the regions that use them (C8).
//!
//! ```text
//!   a write ──> a replica in this region, or a known holder of the key ──> the value
//!          └──> any other replica ──> a stub, with the key and the version ──> it had an older value: fetches the new one
//!                                                                          └─> it had none: the stub goes once it is settled
//! ```
//!
//! A read between the stub and the fetch is a miss, and the application fills the key again. If that fill were announced too, two regions
//! would keep invalidating each other. So a peer that has written or fetched a key that this daemon holds is a known *holder* for a while.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_gossip::Traffic;
use isochrone_ident::{Key, Namespace, NodeId, Slot, lock};
use isochrone_replica::Entry;
use isochrone_replica::internal::stub_through;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::merge::StateExchange;
use super::pull::RecordName;
use crate::cluster::format::SMALL_WRITES;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;

/// A generation of holders ends at either limit. A holder is remembered until the end of the next one.
const GENERATION_AGE_MAX: Duration = Duration::from_secs(60);
const GENERATION_HOLDERS_MAX: usize = 1 << 15;
/// The number of batches whose keys are being fetched. The keys of further batches stay misses.
const FETCHES_MAX: usize = 512;

/// Hashes of a key and a peer. A collision only sends a value needlessly.
struct Holders {
    current: BTreeSet<u64>,
    previous: BTreeSet<u64>,
    started: Instant,
}

impl Holders {
    fn expire(&mut self) {
        let age = self.started.elapsed();
        if age >= 2 * GENERATION_AGE_MAX {
            self.current.clear();
        }
        if age >= GENERATION_AGE_MAX || self.current.len() >= GENERATION_HOLDERS_MAX {
            self.previous = std::mem::take(&mut self.current);
            self.started = Instant::now();
        }
    }
}

fn holder_hash(peer: NodeId, ns: &Namespace, key: &Key) -> u64 {
    let seed = xxh3_64_with_seed(ns.as_str().as_bytes(), xxh3_64(&peer.0.to_le_bytes()));
    xxh3_64_with_seed(key.as_bytes(), seed)
}

/// Whether the namespace's values are announced to other regions.
pub(super) fn is_announced(local: &LocalNode, view: &ClusterView, ns: &Namespace) -> bool {
    view.spec.replication(ns).sends_only_keys && local.has_format(SMALL_WRITES)
}

/// The known holders, and the fetches in flight.
pub(crate) struct Announcements {
    holders: Mutex<Holders>,
    fetches: Arc<Semaphore>,
}

impl Announcements {
    pub(crate) fn new() -> Self {
        let holders = Holders { current: BTreeSet::new(), previous: BTreeSet::new(), started: Instant::now() };
        Self { holders: Mutex::new(holders), fetches: Arc::new(Semaphore::new(FETCHES_MAX)) }
    }

    pub(super) fn record_holder(&self, peer: NodeId, ns: &Namespace, key: &Key) {
        let mut holders = lock(&self.holders);
        holders.expire();
        holders.current.insert(holder_hash(peer, ns, key));
    }

    fn is_holder(&self, peer: NodeId, ns: &Namespace, key: &Key) -> bool {
        let hash = holder_hash(peer, ns, key);
        let mut holders = lock(&self.holders);
        holders.expire();
        holders.current.contains(&hash) || holders.previous.contains(&hash)
    }

    /// Whether `peer` gets a stub in place of the key's value. A region without a replica reads from the others, so they need its values.
    pub(super) fn withholds_value(&self, local: &LocalNode, peer: NodeId, slot: Slot, (ns, _, key): &RecordName) -> bool {
        let view = local.view.load();
        if !is_announced(local, &view, ns) || view.neighbours.contains(&peer) {
            return false;
        }
        let has_replica = view.neighbours.iter().chain([&local.id()]).any(|node| view.is_full(*node, ns, slot));
        has_replica && (local.options.has_planted_bug(Mutation::AnnounceToHolders) || !self.is_holder(peer, ns, key))
    }
}

impl StateExchange {
    /// Fetches the values that `peer` has announced, without holding up its replication stream.
    pub(super) fn fetch_announced(self: &Arc<Self>, peer: NodeId, names: Vec<RecordName>) {
        let Ok(permit) = Arc::clone(&self.announcements.fetches).try_acquire_owned() else { return };
        let states = Arc::clone(self);
        self.local.spawn(async move {
            if let Err(reason) = states.fill_stubs(peer, &names).await {
                tracing::debug!(%peer, %reason, "cannot fetch announced values; their keys are misses");
            }
            drop(permit);
        });
    }

    async fn fill_stubs(&self, peer: NodeId, mut names: &[RecordName]) -> Result<(), ExchangeError> {
        while !names.is_empty() {
            let mut page = self.pull_page(peer, names, Traffic::Foreground).await?;
            names = &names[page.looked_at..];
            // If the stub is gone, the key may have been deleted since, and its tombstone dropped (E7).
            page.entries.retain(|Entry { ns, kind, key, .. }| {
                self.cached(ClusterView::slot(ns, key.as_bytes()), ns, *kind, key).as_ref().and_then(stub_through).is_some()
            });
            metrics::counter!("isochrone_node_feed_fetched_values_total").increment(page.entries.len() as u64);
            self.observe_times(&page.entries)?;
            self.merge(page.entries, false).await?;
        }
        Ok(())
    }
}
