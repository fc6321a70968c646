//! The roles of the caches (U9): which ones vote, and which ones relay for their region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::NodeId;

use super::{CacheMember, ClusterOptions};

/// All that the `mesh` setting changes for purges.
#[derive(Debug)]
pub(super) struct RoleLimits {
    /// The most grantors.
    pub(super) grantors: usize,
    /// The most relays in a region.
    relays: usize,
    /// Purges that arrive within this time after a push are batched into the next one.
    pub(super) push_pause: Duration,
    /// The most heartbeats to one peer in the duration of a lease.
    renewals: u32,
}

impl RoleLimits {
    const FULL: Self = Self { grantors: usize::MAX, relays: usize::MAX, push_pause: Duration::from_millis(3), renewals: u32::MAX };

    const SPARSE: Self = Self {
        // An even number, so two majorities overlap even if one of them is from before a grantor was replaced.
        grantors: 12,
        // A push goes through both, so that it does not wait for a lost packet or a dead relay.
        relays: 2,
        // Each push is many calls for the relays.
        push_pause: Duration::from_millis(20),
        // A lease that is passed on has to last for two intervals and a round trip.
        renewals: 4,
    };

    /// The limits for a result of [`CachePeers::sparse_version`](super::CachePeers::sparse_version).
    pub(super) const fn of(sparse_version: Option<u64>) -> &'static Self {
        if sparse_version.is_some() { &Self::SPARSE } else { &Self::FULL }
    }

    /// The interval between heartbeats to a peer that responds.
    pub(super) fn heartbeat(&self, options: &ClusterOptions) -> Duration {
        options.heartbeat.max(options.lease / self.renewals)
    }
}

/// The roles as one cache sees them.
#[derive(Debug)]
pub(super) struct CacheTopology {
    pub(super) limits: &'static RoleLimits,
    /// The same on every daemon with the same members.
    pub(super) grantors: BTreeSet<NodeId>,
    /// The reachable caches with the lowest ids in each region. Daemons may disagree about them, which costs only time.
    pub(super) relays: BTreeMap<Arc<str>, Vec<NodeId>>,
    /// The regions with a reachable cache that is no relay.
    relayed_regions: BTreeSet<Arc<str>>,
    is_relay: bool,
    heartbeats: BTreeSet<NodeId>,
}

/// The grantors among the caches: the lowest id of each region, then the second lowest, and so on.
///
/// A daemon may list members that turn out to have no cache. They take seats and never grant, and all other grantors on its list are grantors
/// for everyone. Its majority is therefore a true one.
pub(super) fn grantors<'a>(caches: impl Iterator<Item = (NodeId, &'a Arc<str>)>, count_max: usize) -> BTreeSet<NodeId> {
    let mut regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    caches.for_each(|(node, region)| regions.entry(region).or_default().push(node));
    regions.values_mut().for_each(|nodes| nodes.sort_unstable());
    let ranks = regions.values().map(Vec::len).max().unwrap_or(0);
    (0..ranks).flat_map(|rank| regions.values().filter_map(move |nodes| nodes.get(rank).copied())).take(count_max).collect()
}

impl CacheTopology {
    /// The roles, from the other caches and whether each seems reachable.
    pub(super) fn of<'a>(limits: &'static RoleLimits, me: &'a CacheMember, others: impl Iterator<Item = (&'a CacheMember, bool)>) -> Self {
        let mut caches: Vec<_> = others.chain([(me, true)]).collect();
        caches.sort_by_key(|(cache, _)| cache.node);
        let grantors = grantors(caches.iter().map(|(cache, _)| (cache.node, &cache.region)), limits.grantors);
        let mut relayed_regions = BTreeSet::new();
        let mut relays: BTreeMap<Arc<str>, Vec<NodeId>> = BTreeMap::new();
        for (cache, _) in caches.iter().filter(|(_, is_reachable)| *is_reachable) {
            let of_region = relays.entry(cache.region.clone()).or_default();
            if of_region.len() < limits.relays {
                of_region.push(cache.node);
            } else {
                relayed_regions.insert(cache.region.clone());
            }
        }
        let own_relays = relays.get(&me.region).map_or(&[][..], Vec::as_slice);
        let is_relay = own_relays.contains(&me.node);
        let heartbeats = if is_relay { grantors.clone() } else { own_relays.iter().copied().collect() };
        Self { limits, grantors, relays, relayed_regions, is_relay, heartbeats }
    }

    /// Whether this cache calls the caches of `region` itself, because they are all relays and so is it.
    pub(super) fn is_direct(&self, region: &str) -> bool {
        self.is_relay && !self.relayed_regions.contains(region)
    }

    /// Whether this cache sends heartbeats to `node`: a relay to the grantors, and any other cache to its region's relays.
    pub(super) fn gets_heartbeats(&self, node: NodeId) -> bool {
        self.heartbeats.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grantors_of(caches: &BTreeMap<u8, u8>) -> BTreeSet<NodeId> {
        let regions: Vec<Arc<str>> = caches.values().map(|region| region.to_string().into()).collect();
        grantors(caches.keys().map(|node| NodeId((*node).into())).zip(&regions), RoleLimits::SPARSE.grantors)
    }

    proptest! {
        #[test]
        fn u10_majorities_of_the_grantors_before_and_after_one_member_joins_overlap(
            caches in proptest::collection::btree_map(1..=255u8, 0..20u8, 1..60), region in 0..20u8,
        ) {
            let mut grown = caches.clone();
            grown.insert(0, region);
            let (before, after) = (grantors_of(&caches), grantors_of(&grown));
            prop_assert!(before.len() / 2 + 1 + after.len() / 2 + 1 > before.union(&after).count());
        }

        #[test]
        fn u10_a_member_without_a_cache_makes_no_other_a_grantor(caches in proptest::collection::btree_map(any::<u8>(), 0..6u8, 1..60)) {
            let real: BTreeMap<u8, u8> = caches.iter().filter(|(node, _)| *node % 3 != 0).map(|(node, region)| (*node, *region)).collect();
            prop_assert!(grantors_of(&caches).iter().all(|grantor| grantor.0 % 3 == 0 || grantors_of(&real).contains(grantor)));
        }
    }
}
