//! Counts the requests to the namespaces whose tables follow their traffic (P8).

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_ident::{Namespace, lock};
use isochrone_placement::{Demand, Policy};
use tokio::time::Instant;

/// A rate is the mean over this time. Traffic that goes round the world once a day then looks steady, and moves nothing.
const WINDOW: Duration = Duration::from_secs(24 * 3600);
/// The window advances in steps of this.
const WINDOW_STEP: Duration = Duration::from_secs(900);

struct RequestHistory {
    total: AtomicU64,
    /// Earlier totals, the oldest first. Never empty.
    samples: Mutex<VecDeque<(Instant, u64)>>,
}

/// This daemon's counts, and on the council's leader those of the cluster.
#[derive(Default)]
pub(crate) struct FollowedTraffic {
    /// Whether `histories` has an entry. Every request reads it.
    is_used: AtomicBool,
    /// The default Redis databases share the history of `cache`.
    histories: ArcSwap<BTreeMap<Namespace, Arc<RequestHistory>>>,
    pub(crate) demands: Mutex<BTreeMap<Namespace, Demand>>,
}

impl FollowedTraffic {
    /// Counts one request of this daemon's clients.
    #[inline]
    pub(crate) fn count(&self, ns: &Namespace) {
        if self.is_used.load(Ordering::Relaxed)
            && let Some(history) = self.histories.load().get(ns)
        {
            history.total.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Starts and stops counting as the policies say.
    pub(crate) fn adopt<'a>(&self, policies: impl IntoIterator<Item = (&'a Namespace, &'a Policy)>) {
        let known = self.histories.load();
        let new = || Arc::new(RequestHistory { total: AtomicU64::new(0), samples: Mutex::new(VecDeque::from([(Instant::now(), 0)])) });
        let mut histories = BTreeMap::new();
        for (ns, policy) in policies {
            let Some(followed) = &policy.follows else { continue };
            let history = Arc::clone(histories.entry(followed.clone()).or_insert_with(|| known.get(followed).cloned().unwrap_or_else(new)));
            histories.insert(ns.clone(), history);
        }
        self.is_used.store(!histories.is_empty(), Ordering::Relaxed);
        self.histories.store(Arc::new(histories));
    }

    /// The requests in the last day, and the seconds for which they were counted. Call it regularly.
    pub(crate) fn requests(&self, ns: &Namespace) -> (u64, u64) {
        let histories = self.histories.load();
        let Some(history) = histories.get(ns) else { return (0, 0) };
        let total = history.total.load(Ordering::Relaxed);
        let mut samples = lock(&history.samples);
        if samples.back().is_some_and(|(at, _)| at.elapsed() >= WINDOW_STEP) {
            samples.push_back((Instant::now(), total));
        }
        while samples.get(1).is_some_and(|(at, _)| at.elapsed() >= WINDOW) {
            samples.pop_front();
        }
        samples.front().map_or((0, 0), |(at, before)| (total - before, at.elapsed().as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn p8_a_daily_peak_looks_the_same_at_any_hour_of_the_next_days() {
        let ns = Namespace::new("data").expect("a name");
        let mut policy = Policy::default();
        policy.follows = Some(ns.clone());
        let traffic = FollowedTraffic::default();
        traffic.adopt([(&ns, &policy)]);
        for step in 0..3 * 96 {
            if step % 96 < 32 {
                traffic.count(&ns);
            }
            tokio::time::advance(WINDOW_STEP).await;
            let (requests, seconds) = traffic.requests(&ns);
            assert!(step < 96 || (requests, seconds) == (32, WINDOW.as_secs()), "step {step}: {requests} in {seconds} s");
        }
    }
}
