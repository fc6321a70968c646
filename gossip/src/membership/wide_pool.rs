//! What a rolling upgrade needs of membership: responses in the *wide pool* of release 0.4.0 and earlier.
//!
//! Those releases judge other regions by a second SWIM pool, and take a region for dead if no daemon there acknowledges their probes.
//! This end only responds. It has no timers and draws no conclusions, so the pool falls silent with the last old daemon.

use std::time::Duration;

use isochrone_ident::NodeId;
use rand::RngExt;

use super::SwimMembership;
use super::identity::PoolIdentity;
use super::local_health::LocalHealth;
use super::pool::SwimPool;
use super::timing::PoolScope;
use super::wire::{MalformedDatagram, pool_datagram};

impl SwimMembership {
    pub(super) fn wide_pool_datagram(&mut self, now: Duration, from: NodeId, data: &[u8]) -> Result<(), MalformedDatagram> {
        let region = self.own_region().clone();
        self.with_wide_pool(|pool| pool.datagram(now, from, &region, data, &mut LocalHealth::default()))
    }

    pub(super) fn suspected_in_wide_pool(&mut self, now: Duration, from: NodeId, identity: &PoolIdentity, swim: u16) {
        self.with_wide_pool(|pool| pool.suspected(now, from, identity, swim, &mut LocalHealth::default()));
    }

    fn with_wide_pool<T>(&mut self, input: impl FnOnce(&mut SwimPool) -> T) -> T {
        let bytes_max = self.options.datagram_bytes_max.saturating_sub(1);
        let pool = self.wide.get_or_insert_with(|| SwimPool::new(PoolScope::Wide, self.options.me.clone(), bytes_max, self.rng.random()));
        let output = input(pool);
        pool.discard_timers_and_events();
        while let Some((to, data)) = pool.poll_send() {
            self.sends.push_back((to, pool_datagram(PoolScope::Wide, &data)));
        }
        output
    }
}
