//! Counts this node's client requests, and samples their keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_ident::Namespace;

use super::followed_traffic::FollowedTraffic;
use super::key_sample::{KeySample, KeySampler, SampledRequest};

/// Clones share the same counts.
#[derive(Clone)]
pub(crate) struct RegionTraffic(Arc<TrafficCounts>);

struct TrafficCounts {
    own_total: AtomicU64,
    sampler: KeySampler,
    followed: FollowedTraffic,
}

impl RegionTraffic {
    pub(crate) fn new() -> Self {
        Self(Arc::new(TrafficCounts { own_total: AtomicU64::new(0), sampler: KeySampler::new(), followed: FollowedTraffic::default() }))
    }

    /// Counts one client request to this node.
    pub(crate) fn count(&self) {
        self.0.sampler.offer(self.0.own_total.fetch_add(1, Ordering::Relaxed), || None);
    }

    /// Counts one client request for a key.
    #[inline]
    pub(crate) fn count_key(&self, ns: &Namespace, key: &[u8], is_write: bool) {
        self.0.followed.count(ns);
        self.count_key_of_other_region(ns, key, is_write);
    }

    /// The same for a request that a daemon in another region has forwarded. It counts as that region's traffic.
    #[inline]
    pub(crate) fn count_key_of_other_region(&self, ns: &Namespace, key: &[u8], is_write: bool) {
        let request = move || Some(SampledRequest { ns: ns.clone(), key: key.into(), is_write });
        self.0.sampler.offer(self.0.own_total.fetch_add(1, Ordering::Relaxed), request);
    }

    pub(crate) fn followed(&self) -> &FollowedTraffic {
        &self.0.followed
    }

    /// A sample of this node's requests since the last call.
    pub(crate) fn take_sample(&self) -> KeySample {
        self.0.sampler.take(self.own_total())
    }

    /// The number of client requests to this node since it started.
    pub(crate) fn own_total(&self) -> u64 {
        self.0.own_total.load(Ordering::Relaxed)
    }
}
