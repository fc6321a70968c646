//! Bounds the time that a batch waits for replicas that do not answer. Lines of other namespaces go on.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

use crate::meter::refused;
use crate::problem::{ApiProblem, Kind};

/// What one batch has waited in vain. Cloning shares it.
#[derive(Clone)]
pub(super) struct BatchPatience {
    /// By namespace: how long, and until when. Lines that wait side by side count once.
    lost: Arc<Mutex<BTreeMap<String, (Duration, Instant)>>>,
    lost_max: Duration,
}

impl BatchPatience {
    pub(super) fn new(lost_max: Duration) -> Self {
        Self { lost: Arc::default(), lost_max }
    }

    /// Takes note of a line that began then, and has now ended with 503 or 504.
    pub(super) fn lose(&self, ns: &str, began: Instant) {
        let mut lost = lock(&self.lost);
        let (time, until) = lost.entry(ns.to_owned()).or_insert((Duration::ZERO, began));
        (*time, *until) = (*time + began.max(*until).elapsed(), Instant::now());
    }

    /// 503 when no further line is begun in that namespace.
    pub(super) fn check(&self, ns: &str) -> Result<(), ApiProblem> {
        if lock(&self.lost).get(ns).is_none_or(|(time, _)| *time < self.lost_max) {
            return Ok(());
        }
        refused("request_time");
        Err(Kind::Deadline
            .because("earlier lines for this namespace have waited `http.request_timeout` in vain; this one was not carried out"))
    }
}
