//! The totals of all origins. Every finished request is counted here and passed to the access log.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use foldhash::fast::FixedState;
use isochrone_ident::lock;
use serde::{Deserialize, Serialize};

use super::hour::{HourPoints, HourlyTraffic};
use super::log::AccessLog;
use super::tally::{CACHE_RESULTS, OriginTotals};
use crate::pipeline::{CacheResult, Observer, Outcome};
use crate::route::{Origin, RequestId};

/// The origin name under which requests that match no origin are counted.
pub const NO_ORIGIN: &str = "none";

type TotalsByOrigin = BTreeMap<Arc<str>, Arc<OriginTotals>>;

/// Records every request.
pub struct Ledger {
    tallies: ArcSwap<TotalsByOrigin>,
    hours: Mutex<BTreeMap<Arc<str>, HourlyTraffic>>,
    log: Option<AccessLog>,
}

/// The requests and bytes of one cache result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResultStats {
    /// Requests.
    pub requests: u64,
    /// Response body bytes.
    pub bytes: u64,
}

/// An origin's request statistics.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct OriginStats {
    /// Totals since the daemon started, by cache result.
    pub answers: BTreeMap<String, ResultStats>,
    /// 5xx responses since the daemon started.
    pub errors: u64,
    /// Responses whose body the origin truncated.
    pub broken: u64,
    /// Hits as a share of cacheable requests. `None` before the first such request.
    pub hit_ratio: Option<f64>,
    /// The last hour.
    pub hour: HourPoints,
}

impl Ledger {
    /// Creates a ledger with an optional access log.
    #[must_use]
    pub fn new(log: Option<AccessLog>) -> Self {
        Self { tallies: ArcSwap::default(), hours: Mutex::default(), log }
    }

    /// Sets the active origins. New ones start at zero, and the statistics of removed ones are dropped.
    pub fn set_origins(&self, names: &[Arc<str>]) {
        let names: HashSet<&Arc<str>, FixedState> = names.iter().collect();
        let known = self.tallies.load();
        let known = || known.keys().filter(|name| name.as_ref() != NO_ORIGIN);
        if known().count() == names.len() && known().all(|name| names.contains(name)) {
            return;
        }
        self.tallies.rcu(|tallies| {
            let kept = tallies.iter().filter(|(name, _)| names.contains(name) || name.as_ref() == NO_ORIGIN);
            let mut new: TotalsByOrigin = kept.map(|(name, tally)| (Arc::clone(name), Arc::clone(tally))).collect();
            for &name in &names {
                new.entry(Arc::clone(name)).or_insert_with(|| Arc::new(OriginTotals::new(name)));
            }
            new
        });
        lock(&self.hours).retain(|name, _| names.contains(name));
    }

    /// Adds a point to every origin's last hour. Call it every [`super::POINT_EVERY`]. `upstreams_up` returns an origin's healthy upstreams.
    pub fn add_point(&self, upstreams_up: impl Fn(&str) -> usize) {
        let mut hours = lock(&self.hours);
        for (name, tally) in self.tallies.load().iter().filter(|(name, _)| name.as_ref() != NO_ORIGIN) {
            hours.entry(Arc::clone(name)).or_default().add_point(tally.totals(), upstreams_up(name));
        }
    }

    /// An origin's statistics.
    #[must_use]
    pub fn stats(&self, origin: &str) -> OriginStats {
        let Some(totals) = self.tallies.load().get(origin).map(|tally| tally.totals()) else { return OriginStats::default() };
        let results = CACHE_RESULTS.iter().enumerate().filter(|(at, _)| totals.requests[*at] > 0);
        let answers = results
            .map(|(at, result)| (result.as_str().to_owned(), ResultStats { requests: totals.requests[at], bytes: totals.bytes[at] }));
        let hours = lock(&self.hours);
        #[expect(clippy::cast_precision_loss, reason = "a ratio")]
        let hit_ratio = (totals.cacheable() > 0).then(|| totals.hits() as f64 / totals.cacheable() as f64);
        OriginStats {
            answers: answers.collect(),
            errors: totals.errors,
            broken: totals.broken,
            hit_ratio,
            hour: hours.get(origin).map(|hour| hour.points().clone()).unwrap_or_default(),
        }
    }

    /// The number of an origin's 5xx responses.
    #[must_use]
    pub fn errors(&self, origin: &str) -> u64 {
        self.tallies.load().get(origin).map_or(0, |tally| tally.totals().errors)
    }

    /// Adds hits that were counted in bulk, without an [`Outcome`] each.
    pub fn add_hits(&self, origin: &str, requests: u64, bytes: u64) {
        self.tally(origin).add_counts(CacheResult::Hit, requests, bytes);
    }

    /// Whether the access log needs an [`Outcome`] for each hit.
    #[must_use]
    pub fn logs_hits(&self) -> bool {
        self.log.as_ref().is_some_and(AccessLog::logs_hits)
    }

    fn tally(&self, origin: &str) -> Arc<OriginTotals> {
        if let Some(tally) = self.tallies.load().get(origin) {
            return Arc::clone(tally);
        }
        let new = Arc::new(OriginTotals::new(origin));
        self.tallies.rcu(|tallies| {
            let mut tallies = TotalsByOrigin::clone(tallies);
            tallies.entry(origin.into()).or_insert_with(|| Arc::clone(&new));
            tallies
        });
        self.tallies.load().get(origin).map_or(new, Arc::clone)
    }
}

impl Observer for Ledger {
    fn answered(&self, outcome: Outcome) {
        self.answered_with_id(outcome, None);
    }

    fn answered_with_id(&self, outcome: Outcome, id: Option<RequestId>) {
        let origin = outcome.origin.as_ref().map_or(NO_ORIGIN, |origin| &origin.name);
        match self.tallies.load().get(origin) {
            Some(tally) => tally.add(&outcome),
            None => self.tally(origin).add(&outcome),
        }
        if let Some(log) = &self.log {
            log.log_with_id(&outcome, id);
        }
    }

    fn wants_each_hit(&self) -> bool {
        self.logs_hits()
    }

    fn fast_path_hits(&self, origin: &Origin, hits: u64, bytes: u64) {
        self.add_hits(&origin.name, hits, bytes);
    }

    fn glanced(&self, origin: &Origin, hits: u64, bytes: u64) {
        self.fast_path_hits(origin, hits, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::outcome;
    use super::*;

    #[test]
    fn the_hit_ratio_excludes_bypassed_requests() {
        let ledger = Ledger::new(None);
        ledger.set_origins(&["shop".into(), "blog".into()]);
        for answered_by in
            [CacheResult::Hit, CacheResult::Hit, CacheResult::Stale, CacheResult::Miss, CacheResult::Bypass, CacheResult::Daemon]
        {
            ledger.answered(Outcome { answered_by, ..outcome() });
        }
        ledger.add_hits("shop", 4, 4096);
        ledger.add_point(|name| name.len());
        let stats = ledger.stats("shop");
        assert_eq!(stats.hit_ratio, Some(7.0 / 8.0));
        assert_eq!(stats.answers["hit"], ResultStats { requests: 6, bytes: 2 * 512 + 4096 });
        assert_eq!(stats.hour.upstreams_up, [4]);
        assert_eq!(ledger.stats("blog").hit_ratio, None);
        assert_eq!(ledger.stats("blog").hour.requests, [0]);
    }

    #[test]
    fn a_removed_origin_has_no_statistics() {
        let ledger = Ledger::new(None);
        ledger.set_origins(&["shop".into()]);
        ledger.answered(outcome());
        ledger.set_origins(&["blog".into()]);
        assert_eq!(ledger.stats("shop"), OriginStats::default());
    }
}
