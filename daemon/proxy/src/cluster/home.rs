//! Chooses the home daemon that a miss goes to before the origin, by rendezvous hashing over the responsive caches (U7).

use std::sync::Arc;
use std::time::Duration;

use super::{CacheCluster, CacheMember, PeerCache, SyncState};
use crate::rendezvous::score;

/// The most regions that are asked about an origin that this daemon cannot reach.
const REGIONS_MAX: usize = 6;

impl CacheCluster {
    /// The home daemon of a cache key: the highest-ranked daemon in this region. That daemon in turn uses
    /// the highest-ranked one in the cluster, if the round trip to it is below `reach`. `None` means that this daemon fetches from the
    /// origin.
    pub(crate) fn home(self: &Arc<Self>, key_hash: u128, reach: Duration) -> Option<CacheMember> {
        // Positive floats are ordered like their bits.
        let rank = |member: &&CacheMember| score(&(key_hash ^ member.node.0).to_le_bytes(), 0, 1.0).to_bits();
        let mut state = self.state();
        let higher = || {
            state
                .caches()
                .filter(|other| self.is_responsive(&state, other))
                .map(|other| &other.member)
                .filter(|other| rank(other) > rank(&&self.me))
        };
        let in_region = higher().filter(|other| other.region == self.me.region).max_by_key(rank);
        let home = in_region.or_else(|| higher().max_by_key(rank).filter(|home| self.is_within(home, reach))).cloned()?;
        self.check_has_cache(&mut state, home.node);
        Some(home)
    }

    /// Whether any key could have a home other than this daemon.
    pub(crate) fn has_homes(&self, reach: Duration) -> bool {
        let state = self.state();
        state.caches().any(|other| self.is_responsive(&state, other) && self.is_within(&other.member, reach))
    }

    /// Up to `count` responsive caches of each of the nearest regions, nearest first.
    pub(crate) fn nearest_of_each_region(&self, count: usize) -> Vec<CacheMember> {
        let state = self.state();
        let mut all: Vec<_> = state.caches().filter(|other| self.is_responsive(&state, other)).map(|other| &other.member).collect();
        all.sort_by_key(|member| member.round_trip.unwrap_or(Duration::MAX));
        let mut nearest: Vec<CacheMember> = Vec::new();
        for member in all {
            if nearest.len() < count * REGIONS_MAX && nearest.iter().filter(|chosen| chosen.region == member.region).count() < count {
                nearest.push(member.clone());
            }
        }
        nearest
    }

    fn is_within(&self, other: &CacheMember, reach: Duration) -> bool {
        other.region == self.me.region || other.round_trip.unwrap_or(self.options.lease) < reach
    }

    /// Whether the peer has missed at most a heartbeat or two. If it gets none, gossip decides.
    fn is_responsive(&self, state: &SyncState, other: &PeerCache) -> bool {
        if !state.topology.gets_heartbeats(other.member.node) {
            return other.is_reachable;
        }
        let max_age = 3 * state.topology.limits.heartbeat(&self.options) + 2 * other.member.round_trip.unwrap_or_default();
        other.is_reachable && other.synced_at.is_some_and(|at| at.elapsed() < max_age)
    }
}
