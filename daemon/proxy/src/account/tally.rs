//! Running totals of one origin.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Histogram, counter, histogram};

use crate::exchange::{AnsweredBy, BodyEnd, Outcome};

/// All words for where an answer came from, in the order of the tallies.
pub(super) const WORDS: [AnsweredBy; 7] = [
    AnsweredBy::Hit,
    AnsweredBy::Updating,
    AnsweredBy::Stale,
    AnsweredBy::Revalidated,
    AnsweredBy::Miss,
    AnsweredBy::Bypass,
    AnsweredBy::Daemon,
];

fn place(word: AnsweredBy) -> usize {
    WORDS.iter().position(|known| *known == word).unwrap_or(0)
}

/// Totals of answers that came from one place. The same numbers are metrics, which cannot be read back.
struct WordTally {
    requests: AtomicU64,
    bytes: AtomicU64,
    requests_metric: Counter,
    bytes_metric: Counter,
    head_seconds: Histogram,
}

/// The totals of an origin since the daemon's start. They only grow.
pub(super) struct OriginTally {
    words: [WordTally; 7],
    errors: AtomicU64,
    broken: AtomicU64,
    broken_metric: Counter,
}

/// Totals at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct TrafficTotals {
    /// Requests by word.
    pub(super) requests: [u64; 7],
    /// Bytes of bodies by word.
    pub(super) bytes: [u64; 7],
    /// Answers with 5xx.
    pub(super) errors: u64,
    /// Bodies that the origin broke off.
    pub(super) broken: u64,
}

impl OriginTally {
    /// For the origin of that name.
    pub(super) fn new(origin: &str) -> Self {
        let words = WORDS.map(|word| {
            let labels = [("origin", origin.to_owned()), ("cache", word.as_str().to_owned())];
            WordTally {
                requests: AtomicU64::new(0),
                bytes: AtomicU64::new(0),
                requests_metric: counter!("isochrone_proxy_requests_total", &labels),
                bytes_metric: counter!("isochrone_proxy_sent_bytes_total", &labels),
                head_seconds: histogram!("isochrone_proxy_head_seconds", &labels),
            }
        });
        let broken_metric = counter!("isochrone_proxy_broken_answers_total", "origin" => origin.to_owned());
        Self { words, errors: AtomicU64::new(0), broken: AtomicU64::new(0), broken_metric }
    }

    /// Adds a request that is over.
    pub(super) fn add(&self, outcome: &Outcome) {
        let word = &self.words[place(outcome.answered_by)];
        word.head_seconds.record(outcome.head_took.as_secs_f64());
        self.add_plain(outcome.answered_by, 1, outcome.bytes);
        if outcome.status.is_server_error() {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
        if outcome.end == BodyEnd::Broken {
            self.broken.fetch_add(1, Ordering::Relaxed);
            self.broken_metric.increment(1);
        }
    }

    /// Adds requests of which nothing else is known.
    pub(super) fn add_plain(&self, from: AnsweredBy, requests: u64, bytes: u64) {
        let word = &self.words[place(from)];
        word.requests.fetch_add(requests, Ordering::Relaxed);
        word.bytes.fetch_add(bytes, Ordering::Relaxed);
        word.requests_metric.increment(requests);
        word.bytes_metric.increment(bytes);
    }

    /// The totals now. Requests that end meanwhile may be in one of them and not yet in another.
    pub(super) fn totals(&self) -> TrafficTotals {
        let read = |total: &AtomicU64| total.load(Ordering::Relaxed);
        TrafficTotals {
            requests: std::array::from_fn(|i| read(&self.words[i].requests)),
            bytes: std::array::from_fn(|i| read(&self.words[i].bytes)),
            errors: read(&self.errors),
            broken: read(&self.broken),
        }
    }
}

impl TrafficTotals {
    /// Requests whose answer came from the cache.
    pub(super) fn hits(&self) -> u64 {
        self.requests[..4].iter().sum()
    }

    /// Requests that the cache could have answered: all but those that went past it, and what the daemon said itself.
    pub(super) fn askable(&self) -> u64 {
        self.requests[..5].iter().sum()
    }

    /// All requests.
    pub(super) fn all(&self) -> u64 {
        self.requests.iter().sum()
    }

    /// The bytes of all bodies.
    pub(super) fn all_bytes(&self) -> u64 {
        self.bytes.iter().sum()
    }
}
