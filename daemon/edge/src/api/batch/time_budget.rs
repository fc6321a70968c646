//! Limits the time that a batch waits for unresponsive replicas. Lines for other namespaces continue.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_listener::meter::refused;
use tokio::time::Instant;

use crate::problem::{ApiProblem, Kind};

/// The time that one batch has spent on lines that failed with 503 or 504. Clones share their state.
#[derive(Clone)]
pub(super) struct TimeBudget {
    /// By namespace: the total time lost, and the instant up to which it is counted. Concurrent waits count once.
    lost: Arc<Mutex<BTreeMap<String, (Duration, Instant)>>>,
    lost_max: Duration,
}

impl TimeBudget {
    pub(super) fn new(lost_max: Duration) -> Self {
        Self { lost: Arc::default(), lost_max }
    }

    /// Records a line that started at `began` and has just failed with 503 or 504.
    pub(super) fn record_failure(&self, ns: &str, began: Instant) {
        let mut lost = lock(&self.lost);
        let (time, until) = lost.entry(ns.to_owned()).or_insert((Duration::ZERO, began));
        (*time, *until) = (*time + began.max(*until).elapsed(), Instant::now());
    }

    /// Returns a 503 if the namespace has used up its time, so that no further line starts in it.
    pub(super) fn check(&self, ns: &str) -> Result<(), ApiProblem> {
        if lock(&self.lost).get(ns).is_none_or(|(time, _)| *time < self.lost_max) {
            return Ok(());
        }
        refused("request_time");
        Err(Kind::Deadline
            .because("earlier lines for this namespace failed after waiting a total of `http.request_timeout`; this line was not executed"))
    }
}
