//! The totals of all origins, and who is told what.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use isochrone_ident::lock;
use serde::{Deserialize, Serialize};

use super::hour::{HourPoints, TrafficHour};
use super::log::AccessLog;
use super::tally::{OriginTally, WORDS};
use crate::exchange::{AnsweredBy, Observer, Outcome};
use crate::route::Origin;

/// The name under which requests are counted that no origin has.
const NO_ORIGIN: &str = "none";

type OriginTallies = BTreeMap<Arc<str>, Arc<OriginTally>>;

/// Takes note of every request.
pub struct Ledger {
    tallies: ArcSwap<OriginTallies>,
    hours: Mutex<BTreeMap<Arc<str>, TrafficHour>>,
    log: Option<AccessLog>,
}

/// Requests and bytes that came from one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WordFigures {
    /// Requests.
    pub requests: u64,
    /// Bytes of their answers' bodies.
    pub bytes: u64,
}

/// What is known of an origin's requests.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct OriginFigures {
    /// Since the daemon's start, by where the answer came from.
    pub answers: BTreeMap<String, WordFigures>,
    /// Answers with 5xx since then.
    pub errors: u64,
    /// Answers that the origin broke off.
    pub broken: u64,
    /// Of the requests that the cache could have answered, the share that it did; `None` before the first one.
    pub hit_ratio: Option<f64>,
    /// The last hour.
    pub hour: HourPoints,
}

impl Ledger {
    /// With an access log, or without.
    #[must_use]
    pub fn new(log: Option<AccessLog>) -> Self {
        Self { tallies: ArcSwap::default(), hours: Mutex::default(), log }
    }

    /// Origins that are in force from now on: they have figures before their first request, and those that are gone have none.
    pub fn set_origins(&self, names: &[Arc<str>]) {
        self.tallies.rcu(|tallies| {
            let kept = tallies.iter().filter(|(name, _)| names.contains(name) || name.as_ref() == NO_ORIGIN);
            let mut new: OriginTallies = kept.map(|(name, tally)| (Arc::clone(name), Arc::clone(tally))).collect();
            for name in names {
                new.entry(Arc::clone(name)).or_insert_with(|| Arc::new(OriginTally::new(name)));
            }
            new
        });
        lock(&self.hours).retain(|name, _| names.contains(name));
    }

    /// Ends a point of every origin's last hour; called every [`super::POINT_EVERY`]. `upstreams_up` tells how many of an origin are well.
    pub fn note(&self, upstreams_up: impl Fn(&str) -> usize) {
        let mut hours = lock(&self.hours);
        for (name, tally) in self.tallies.load().iter().filter(|(name, _)| name.as_ref() != NO_ORIGIN) {
            hours.entry(Arc::clone(name)).or_default().note(tally.totals(), upstreams_up(name));
        }
    }

    /// What is known of an origin.
    #[must_use]
    pub fn figures(&self, origin: &str) -> OriginFigures {
        let Some(totals) = self.tallies.load().get(origin).map(|tally| tally.totals()) else { return OriginFigures::default() };
        let words = WORDS.iter().enumerate().filter(|(at, _)| totals.requests[*at] > 0);
        let answers =
            words.map(|(at, word)| (word.as_str().to_owned(), WordFigures { requests: totals.requests[at], bytes: totals.bytes[at] }));
        let hours = lock(&self.hours);
        #[expect(clippy::cast_precision_loss, reason = "a ratio")]
        let hit_ratio = (totals.askable() > 0).then(|| totals.hits() as f64 / totals.askable() as f64);
        OriginFigures {
            answers: answers.collect(),
            errors: totals.errors,
            broken: totals.broken,
            hit_ratio,
            hour: hours.get(origin).map(|hour| hour.points().clone()).unwrap_or_default(),
        }
    }

    /// Adds hits of which nothing else is told, as the fast path counts them.
    pub fn add_hits(&self, origin: &str, requests: u64, bytes: u64) {
        self.tally(origin).add_plain(AnsweredBy::Hit, requests, bytes);
    }

    /// Whether each hit has to be told by itself, for the access log.
    #[must_use]
    pub fn tells_hits(&self) -> bool {
        self.log.as_ref().is_some_and(AccessLog::tells_hits)
    }

    fn tally(&self, origin: &str) -> Arc<OriginTally> {
        if let Some(tally) = self.tallies.load().get(origin) {
            return Arc::clone(tally);
        }
        let new = Arc::new(OriginTally::new(origin));
        self.tallies.rcu(|tallies| {
            let mut tallies = OriginTallies::clone(tallies);
            tallies.entry(origin.into()).or_insert_with(|| Arc::clone(&new));
            tallies
        });
        self.tallies.load().get(origin).map_or(new, Arc::clone)
    }
}

impl Observer for Ledger {
    fn answered(&self, outcome: Outcome) {
        let origin = outcome.origin.as_ref().map_or(NO_ORIGIN, |origin| &origin.name);
        match self.tallies.load().get(origin) {
            Some(tally) => tally.add(&outcome),
            None => self.tally(origin).add(&outcome),
        }
        if let Some(log) = &self.log {
            log.tell(&outcome);
        }
    }

    fn wants_each_hit(&self) -> bool {
        self.tells_hits()
    }

    fn glanced(&self, origin: &Origin, hits: u64, bytes: u64) {
        self.add_hits(&origin.name, hits, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::outcome;
    use super::*;

    #[test]
    fn the_hit_ratio_leaves_out_what_went_past_the_cache() {
        let ledger = Ledger::new(None);
        ledger.set_origins(&["shop".into(), "blog".into()]);
        for answered_by in [AnsweredBy::Hit, AnsweredBy::Hit, AnsweredBy::Stale, AnsweredBy::Miss, AnsweredBy::Bypass, AnsweredBy::Daemon] {
            ledger.answered(Outcome { answered_by, ..outcome() });
        }
        ledger.add_hits("shop", 4, 4096);
        ledger.note(|name| name.len());
        let figures = ledger.figures("shop");
        assert_eq!(figures.hit_ratio, Some(7.0 / 8.0));
        assert_eq!(figures.answers["hit"], WordFigures { requests: 6, bytes: 2 * 512 + 4096 });
        assert_eq!(figures.hour.upstreams_up, [4]);
        assert_eq!(ledger.figures("blog").hit_ratio, None);
        assert_eq!(ledger.figures("blog").hour.requests, [0]);
    }

    #[test]
    fn an_origin_that_is_gone_leaves_no_figures() {
        let ledger = Ledger::new(None);
        ledger.set_origins(&["shop".into()]);
        ledger.answered(outcome());
        ledger.set_origins(&["blog".into()]);
        assert_eq!(ledger.figures("shop"), OriginFigures::default());
    }
}
