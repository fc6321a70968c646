//! The roles of the caches in a sparse mesh (U9): which ones vote, and which ones relay for their region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isochrone_ident::NodeId;

use super::CacheMember;

/// The most voters. The number is even, so two majorities overlap even if one of them is from before a voter was replaced.
const VOTERS_MAX: usize = 12;
/// The relays of each region. A push goes through both, so that it does not wait for a lost packet or a dead relay.
const RELAYS: usize = 2;

/// The roles as one cache sees them.
#[derive(Debug)]
pub(super) struct CacheTopology {
    /// The same on every daemon with the same members.
    pub(super) voters: BTreeSet<NodeId>,
    /// The reachable caches with the lowest ids in each region. Daemons may disagree about them, which costs only time.
    pub(super) relays: BTreeMap<Arc<str>, Vec<NodeId>>,
    heartbeats: BTreeSet<NodeId>,
}

/// The voters among the caches: the lowest id of each region, then the second lowest, and so on.
///
/// A daemon may list members that turn out to have no cache. They take seats and never vote, and all other voters on its list are voters
/// for everyone. Its majority is therefore a true one.
pub(super) fn voters<'a>(caches: impl Iterator<Item = (NodeId, &'a Arc<str>)>) -> BTreeSet<NodeId> {
    let mut regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    caches.for_each(|(node, region)| regions.entry(region).or_default().push(node));
    regions.values_mut().for_each(|nodes| nodes.sort_unstable());
    (0..VOTERS_MAX).flat_map(|rank| regions.values().filter_map(move |nodes| nodes.get(rank).copied())).take(VOTERS_MAX).collect()
}

impl CacheTopology {
    /// The roles, from the other caches and whether each seems reachable.
    pub(super) fn of<'a>(me: &'a CacheMember, others: impl Iterator<Item = (&'a CacheMember, bool)>) -> Self {
        let mut caches: Vec<_> = others.chain([(me, true)]).collect();
        caches.sort_by_key(|(cache, _)| cache.node);
        let voters = voters(caches.iter().map(|(cache, _)| (cache.node, &cache.region)));
        let mut relays: BTreeMap<Arc<str>, Vec<NodeId>> = BTreeMap::new();
        for (cache, _) in caches.iter().filter(|(_, is_reachable)| *is_reachable) {
            let of_region = relays.entry(cache.region.clone()).or_default();
            of_region.extend((of_region.len() < RELAYS).then_some(cache.node));
        }
        let own_relays = relays.get(&me.region).map_or(&[][..], Vec::as_slice);
        let heartbeats = if own_relays.contains(&me.node) { voters.clone() } else { own_relays.iter().copied().collect() };
        Self { voters, relays, heartbeats }
    }

    /// Whether this cache sends heartbeats to `node`: a relay to the voters, and any other cache to its region's relays.
    pub(super) fn gets_heartbeats(&self, node: NodeId) -> bool {
        self.heartbeats.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn voters_of(caches: &BTreeMap<u8, u8>) -> BTreeSet<NodeId> {
        let regions: Vec<Arc<str>> = caches.values().map(|region| region.to_string().into()).collect();
        voters(caches.keys().map(|node| NodeId((*node).into())).zip(&regions))
    }

    proptest! {
        #[test]
        fn u10_majorities_of_the_voters_before_and_after_one_member_joins_overlap(
            caches in proptest::collection::btree_map(1..=255u8, 0..20u8, 1..60), region in 0..20u8,
        ) {
            let mut grown = caches.clone();
            grown.insert(0, region);
            let (before, after) = (voters_of(&caches), voters_of(&grown));
            prop_assert!(before.len() / 2 + 1 + after.len() / 2 + 1 > before.union(&after).count());
        }

        #[test]
        fn u10_a_member_without_a_cache_makes_no_other_a_voter(caches in proptest::collection::btree_map(any::<u8>(), 0..6u8, 1..60)) {
            let real: BTreeMap<u8, u8> = caches.iter().filter(|(node, _)| *node % 3 != 0).map(|(node, region)| (*node, *region)).collect();
            prop_assert!(voters_of(&caches).iter().all(|voter| voter.0 % 3 == 0 || voters_of(&real).contains(voter)));
        }
    }
}
