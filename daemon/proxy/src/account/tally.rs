//! Running totals of one origin.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use metrics::{Counter, Histogram, Label, counter, histogram};

use crate::pipeline::{BodyEnd, CacheResult, Outcome};

/// All cache results, in the order of the totals.
pub(super) const CACHE_RESULTS: [CacheResult; 7] = [
    CacheResult::Hit,
    CacheResult::Updating,
    CacheResult::Stale,
    CacheResult::Revalidated,
    CacheResult::Miss,
    CacheResult::Bypass,
    CacheResult::Daemon,
];

fn index_of(result: CacheResult) -> usize {
    CACHE_RESULTS.iter().position(|known| *known == result).unwrap_or(0)
}

/// The totals of one cache result. They duplicate the metrics, which cannot be read back.
#[derive(Default)]
struct ResultTotals {
    requests: AtomicU64,
    bytes: AtomicU64,
    head_seconds: OnceLock<Histogram>,
}

/// The counters of an origin. Those by cache result are in the order of [`CACHE_RESULTS`].
struct OriginCounters {
    requests: [Counter; 7],
    bytes: [Counter; 7],
    errors: Counter,
    broken: Counter,
}

/// The totals of an origin since the daemon started. Its metrics are registered on first use, so an idle site costs little.
pub(super) struct OriginTotals {
    origin: Arc<str>,
    results: [ResultTotals; 7],
    errors: AtomicU64,
    broken: AtomicU64,
    counters: OnceLock<OriginCounters>,
}

/// Totals at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct TrafficTotals {
    /// Requests by cache result.
    pub(super) requests: [u64; 7],
    /// Body bytes by cache result.
    pub(super) bytes: [u64; 7],
    /// 5xx responses.
    pub(super) errors: u64,
    /// Bodies that the origin truncated.
    pub(super) broken: u64,
}

impl OriginTotals {
    pub(super) fn new(origin: &str) -> Self {
        let zero = AtomicU64::default;
        Self { origin: origin.into(), results: Default::default(), errors: zero(), broken: zero(), counters: OnceLock::new() }
    }

    fn labels(&self, result: CacheResult) -> Vec<Label> {
        vec![Label::new("origin", Arc::clone(&self.origin)), Label::new("cache", result.as_str())]
    }

    fn counters(&self) -> &OriginCounters {
        self.counters.get_or_init(|| OriginCounters {
            requests: CACHE_RESULTS.map(|result| counter!("isochrone_proxy_requests_total", self.labels(result))),
            bytes: CACHE_RESULTS.map(|result| counter!("isochrone_proxy_sent_bytes_total", self.labels(result))),
            errors: counter!("isochrone_proxy_errors_total", "origin" => Arc::clone(&self.origin)),
            broken: counter!("isochrone_proxy_broken_answers_total", "origin" => Arc::clone(&self.origin)),
        })
    }

    /// Counts a finished request.
    pub(super) fn add(&self, outcome: &Outcome) {
        let register = || histogram!("isochrone_proxy_head_seconds", self.labels(outcome.answered_by));
        self.results[index_of(outcome.answered_by)].head_seconds.get_or_init(register).record(outcome.head_took.as_secs_f64());
        self.add_counts(outcome.answered_by, 1, outcome.bytes);
        if outcome.status.is_server_error() {
            self.errors.fetch_add(1, Ordering::Relaxed);
            self.counters().errors.increment(1);
        }
        if outcome.end == BodyEnd::Broken {
            self.broken.fetch_add(1, Ordering::Relaxed);
            self.counters().broken.increment(1);
        }
    }

    /// Counts requests and bytes only.
    pub(super) fn add_counts(&self, from: CacheResult, requests: u64, bytes: u64) {
        let (index, counters) = (index_of(from), self.counters());
        let result = &self.results[index];
        result.requests.fetch_add(requests, Ordering::Relaxed);
        result.bytes.fetch_add(bytes, Ordering::Relaxed);
        counters.requests[index].increment(requests);
        counters.bytes[index].increment(bytes);
    }

    /// The current totals. The read is not atomic: a concurrent request may be in one total and not yet in another.
    pub(super) fn totals(&self) -> TrafficTotals {
        let read = |total: &AtomicU64| total.load(Ordering::Relaxed);
        TrafficTotals {
            requests: std::array::from_fn(|i| read(&self.results[i].requests)),
            bytes: std::array::from_fn(|i| read(&self.results[i].bytes)),
            errors: read(&self.errors),
            broken: read(&self.broken),
        }
    }
}

impl TrafficTotals {
    /// Requests served from the cache.
    pub(super) fn hits(&self) -> u64 {
        self.requests[..4].iter().sum()
    }

    /// Cacheable requests: all except bypassed ones and the daemon's own responses.
    pub(super) fn cacheable(&self) -> u64 {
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
