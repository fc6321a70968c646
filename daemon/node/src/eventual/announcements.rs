//! Namespaces with `replicate = "keys"`, whose values travel only to the regions that use them (C8).
//!
//! ```text
//!   a write ──> a replica in this region, or a known holder of the key ──> the value
//!          └──> any other replica ──> an announcement: the record without its bytes ──> it had older bytes: fetches the new ones
//! ```
//!
//! A read between the announcement and the fetch is a miss, and the application fills the key again. If that fill were announced too, two regions
//! would keep invalidating each other. So a peer that has written or fetched a key that this daemon holds is a known *holder* for a while.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{Hlc, Key, Namespace, NodeId, Slot, lock};
use isochrone_replica::Record;
use isochrone_replica::internal::{lacks_bytes, string_of, without_bytes};
use isochrone_store::Placed;
use isochrone_store::internal::ReplicatedCache;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::merge::StateExchange;
use super::pull::RecordName;
use crate::cluster::clock::millis;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// A generation of holders ends at either limit. A holder is remembered until the end of the next one.
const GENERATION_AGE_MAX: Duration = Duration::from_secs(60);
const GENERATION_HOLDERS_MAX: usize = 1 << 15;
/// The number of batches whose keys are being fetched. The keys of further batches stay misses.
const FETCHES_MAX: usize = 512;

/// The most keys that are remembered for the homes that this daemon stands in for.
const STOOD_IN_MAX: usize = 1 << 20;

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
pub(crate) fn is_announced(local: &LocalNode, view: &ClusterView, ns: &Namespace) -> bool {
    view.spec.replication(ns).sends_only_keys && local.replicates_evictions()
}

/// The known holders, and the fetches in flight.
pub(crate) struct Announcements {
    holders: Mutex<Holders>,
    /// Like holders, for the keys that a region has used here in place of its home. They stay until the writes up to this time are delivered.
    stood_in: Mutex<(BTreeSet<u64>, Hlc)>,
    is_stopping: AtomicBool,
    fetches: Arc<Semaphore>,
}

impl Announcements {
    pub(crate) fn new() -> Self {
        let holders = Holders { current: BTreeSet::new(), previous: BTreeSet::new(), started: Instant::now() };
        Self {
            holders: Mutex::new(holders),
            stood_in: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
        }
    }

    pub(super) fn record_holder(&self, peer: NodeId, ns: &Namespace, key: &Key) {
        let mut holders = lock(&self.holders);
        holders.expire();
        holders.current.insert(holder_hash(peer, ns, key));
    }

    /// Call this for the keys of a command from another region. Their home there gets their values when it returns.
    pub(crate) fn record_stand_in(&self, local: &LocalNode, from: NodeId, ns: &Namespace, keys: impl IntoIterator<Item = Key>) {
        let view = local.view.load();
        let region_of = |node| view.members.get(&node).map(|member| &member.region);
        let (hashes, until) = &mut *lock(&self.stood_in);
        for key in keys {
            for home in view.write_receivers(ns, ClusterView::slot(ns, key.as_bytes())) {
                if region_of(home) == region_of(from) && hashes.len() < STOOD_IN_MAX {
                    hashes.insert(holder_hash(home, ns, &key));
                    *until = Hlc::at(local.now().plus_millis(millis(GENERATION_AGE_MAX)));
                }
            }
        }
    }

    pub(crate) fn forget_delivered(&self, delivered_through: Hlc) {
        let (hashes, until) = &mut *lock(&self.stood_in);
        if *until <= delivered_through {
            hashes.clear();
        }
    }

    /// From now on, every replica gets the values.
    pub(super) fn stop_withholding(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    fn is_holder(&self, peer: NodeId, ns: &Namespace, key: &Key) -> bool {
        let hash = holder_hash(peer, ns, key);
        let mut holders = lock(&self.holders);
        holders.expire();
        holders.current.contains(&hash) || holders.previous.contains(&hash) || lock(&self.stood_in).0.contains(&hash)
    }

    /// The record as `peer` gets it.
    pub(super) fn for_peer(&self, local: &LocalNode, peer: NodeId, slot: Slot, name: &RecordName, record: Record) -> Record {
        if string_of(&record).is_some()
            && self.withholds_value(local, peer, slot, name)
            && let Some(announcement) = without_bytes(&record)
        {
            metrics::counter!("isochrone_node_feed_announced_values_total").increment(1);
            return announcement;
        }
        record
    }

    /// A region without a replica reads from the others, so they need its values.
    fn withholds_value(&self, local: &LocalNode, peer: NodeId, slot: Slot, (ns, _, key): &RecordName) -> bool {
        let view = local.view.load();
        if !is_announced(local, &view, ns) || view.neighbours.contains(&peer) || self.is_stopping.load(Ordering::Acquire) {
            return false;
        }
        let has_replica = view.neighbours.iter().chain([&local.id()]).any(|node| view.is_full(*node, ns, slot));
        has_replica && (local.options.has_planted_bug(Mutation::AnnounceToHolders) || !self.is_holder(peer, ns, key))
    }
}

impl StateExchange {
    /// Call this before a peer's record of a value is stored. Returns whether it lacks bytes that must then be fetched.
    pub(super) fn record_announcement(&self, view: &ClusterView, peer: NodeId, placed: &Placed, record: &Record) -> bool {
        let Placed { slot, ns, key, .. } = placed;
        if !is_announced(&self.local, view, ns) || view.neighbours.contains(&peer) {
            return lacks_bytes(record);
        }
        let has_older_bytes = self.store.has_bytes(*slot, ns, key.as_bytes()) == Some(true);
        if has_older_bytes {
            self.announcements.record_holder(peer, ns, key);
        }
        has_older_bytes && lacks_bytes(record)
    }

    /// Fetches the values that `peer` has announced, without holding up its replication stream.
    pub(super) fn fetch_announced(self: &Arc<Self>, peer: NodeId, names: Vec<RecordName>) {
        let Ok(permit) = Arc::clone(&self.announcements.fetches).try_acquire_owned() else { return };
        let states = Arc::clone(self);
        self.local.spawn(async move {
            states.fill_remote_strings(Some(peer), names).await;
            drop(permit);
        });
    }
}
