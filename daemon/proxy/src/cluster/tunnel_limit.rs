//! The limit on open tunnels, which one site cannot use up (I5).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;

/// A site gets another tunnel only while it has fewer than are free. So one site gets half of them, and two busy sites leave a quarter.
pub(crate) struct TunnelLimit(Mutex<OpenTunnels>);

struct OpenTunnels {
    free: usize,
    by_site: BTreeMap<String, usize>,
}

/// Counts as an open tunnel until it is dropped.
pub(crate) struct TunnelPermit {
    limit: Arc<TunnelLimit>,
    site: String,
}

impl TunnelLimit {
    pub(super) fn new(per_site_max: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(OpenTunnels { free: per_site_max.saturating_mul(2), by_site: BTreeMap::new() })))
    }

    pub(crate) fn try_acquire(self: &Arc<Self>, site: &str) -> Option<TunnelPermit> {
        let mut open = lock(&self.0);
        let own = open.by_site.get(site).copied().unwrap_or(0);
        if own >= open.free {
            return None;
        }
        open.free -= 1;
        open.by_site.insert(site.to_owned(), own + 1);
        Some(TunnelPermit { limit: Arc::clone(self), site: site.to_owned() })
    }
}

impl Drop for TunnelPermit {
    fn drop(&mut self) {
        let mut open = lock(&self.limit.0);
        open.free += 1;
        if let Some((site, own @ 2..)) = open.by_site.remove_entry(&self.site) {
            open.by_site.insert(site, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i5_each_site_leaves_tunnels_for_the_next() {
        let limit = TunnelLimit::new(256);
        let take_all = |site| std::iter::from_fn(|| limit.try_acquire(site)).collect::<Vec<_>>();
        let permits = ["a", "b", "c"].map(take_all);
        assert_eq!(permits.each_ref().map(Vec::len), [256, 128, 64]);
        drop(permits);
        assert_eq!(take_all("c").len(), 256);
        assert!(lock(&limit.0).by_site.is_empty());
    }
}
