//! An upstream's health, from the outcome of requests (passive) and from health checks (active).
//!
//! ```text
//!            max_fails within fail_time              fail_time over              a request succeeds
//!   steady ───────────────────────────────> out ───────────────────> on trial ─────────────────────> steady, with a growing share
//!                                            ^───────one failure──────────┘
//! ```
//!
//! An upstream starts as healthy. A few failures among many successes do not take it out.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

/// The share of its traffic that an upstream gets at the start of `slow_start`.
const FIRST_SHARE: f64 = 0.1;
/// Failures take an upstream out only if at least one in this many requests fails.
const REQUESTS_PER_FAILURE: usize = 10;

/// The settings that health depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HealthLimits {
    /// 0 turns passive checks off.
    pub(super) max_fails: u32,
    pub(super) fail_time: Duration,
    pub(super) slow_start: Duration,
    /// Consecutive failed health checks that mark it down.
    pub(super) down: u32,
    /// Consecutive successful health checks that mark it up.
    pub(super) up: u32,
}

/// The state machine. The caller passes the time.
#[derive(Debug, Default, Clone)]
struct HealthRecord {
    failures: VecDeque<Instant>,
    /// Successes since the first of `failures`.
    successes: usize,
    out_until: Option<Instant>,
    is_on_trial: bool,
    /// Health checks have marked it down.
    is_down: bool,
    /// Consecutive check results that contradict `is_down`.
    contrary_checks: u32,
    returned: Option<Instant>,
    reason: Option<String>,
}

impl HealthRecord {
    fn fail(&mut self, reason: &str, limits: &HealthLimits, now: Instant) {
        if limits.max_fails == 0 || self.out_until.is_some_and(|until| now < until) {
            return;
        }
        self.out_until = None;
        self.drop_old_failures(limits, now);
        self.failures.push_back(now);
        let is_often = self.successes < self.failures.len() * REQUESTS_PER_FAILURE;
        if self.is_on_trial || (is_often && self.failures.len() >= limits.max_fails as usize) {
            self.failures.clear();
            self.successes = 0;
            self.is_on_trial = true;
            self.out_until = Some(now + limits.fail_time);
            self.reason = Some(reason.to_owned());
        }
    }

    /// Drops failures that are older than `fail_time`.
    fn drop_old_failures(&mut self, limits: &HealthLimits, now: Instant) {
        while self.failures.front().is_some_and(|failure| now - *failure > limits.fail_time) {
            self.failures.pop_front();
        }
        if self.failures.is_empty() {
            self.successes = 0;
        }
    }

    fn succeed(&mut self, limits: &HealthLimits, now: Instant) {
        self.drop_old_failures(limits, now);
        if !self.failures.is_empty() {
            self.successes += 1;
        }
        if self.is_on_trial && self.out_until.is_none_or(|until| now >= until) {
            self.is_on_trial = false;
            self.out_until = None;
            self.returned = Some(now);
        }
    }

    fn check(&mut self, result: Result<(), String>, limits: &HealthLimits, now: Instant) {
        if result.is_ok() != self.is_down {
            self.contrary_checks = 0;
            return;
        }
        self.contrary_checks += 1;
        let needed = if self.is_down { limits.up } else { limits.down };
        if self.contrary_checks < needed {
            return;
        }
        self.contrary_checks = 0;
        match result {
            Ok(()) => *self = Self { returned: Some(now), ..Self::default() },
            Err(reason) => (self.is_down, self.reason) = (true, Some(reason)),
        }
    }

    /// Its share of its normal traffic, from 0 to 1.
    fn share(&mut self, limits: &HealthLimits, now: Instant) -> f64 {
        if self.is_down || self.out_until.is_some_and(|until| now < until) {
            return 0.0;
        }
        if self.is_on_trial {
            return FIRST_SHARE;
        }
        let Some(returned) = self.returned else { return 1.0 };
        let since = now - returned;
        if since >= limits.slow_start {
            self.returned = None;
            self.reason = None;
            return 1.0;
        }
        FIRST_SHARE + (1.0 - FIRST_SHARE) * since.as_secs_f64() / limits.slow_start.as_secs_f64()
    }

    fn is_steady(&self) -> bool {
        self.failures.is_empty() && !self.is_on_trial && !self.is_down && self.returned.is_none()
    }
}

/// An upstream's health. While it is steady, no call takes a lock.
#[derive(Debug)]
pub(super) struct ServerHealth {
    limits: HealthLimits,
    record: Mutex<HealthRecord>,
    is_steady: AtomicBool,
}

impl ServerHealth {
    pub(super) fn new(limits: HealthLimits) -> Self {
        Self { limits, record: Mutex::default(), is_steady: AtomicBool::new(true) }
    }

    /// The health of the same upstream under new settings. A verdict is dropped only if the new settings could never reverse it or give it.
    pub(super) fn carry_over(&self, limits: HealthLimits, has_checks: bool) -> Self {
        let mut record = self.record().clone();
        if !has_checks {
            (record.is_down, record.contrary_checks) = (false, 0);
        }
        if limits.max_fails == 0 {
            (record.failures, record.out_until, record.is_on_trial) = (VecDeque::new(), None, false);
        }
        Self { limits, is_steady: AtomicBool::new(record.is_steady()), record: Mutex::new(record) }
    }

    fn record(&self) -> MutexGuard<'_, HealthRecord> {
        lock(&self.record)
    }

    /// Records a request that failed because of the upstream.
    pub(super) fn fail(&self, reason: &str) {
        self.change(|record, limits, now| record.fail(reason, limits, now));
    }

    /// Records a successful request.
    pub(super) fn succeed(&self) {
        if !self.is_steady.load(Ordering::Relaxed) {
            self.change(|record, limits, now| record.succeed(limits, now));
        }
    }

    /// Records the result of a health check.
    pub(super) fn check(&self, result: Result<(), String>) {
        self.change(|record, limits, now| record.check(result, limits, now));
    }

    /// Its share of its normal traffic, from 0 to 1.
    pub(super) fn share(&self) -> f64 {
        if self.is_steady.load(Ordering::Relaxed) { 1.0 } else { self.change(|record, limits, now| record.share(limits, now)) }
    }

    /// Whether health checks have marked it down.
    pub(super) fn is_down(&self) -> bool {
        self.record().is_down
    }

    /// Why it gets no requests.
    pub(super) fn reason(&self) -> Option<String> {
        self.record().reason.clone()
    }

    fn change<T>(&self, change: impl FnOnce(&mut HealthRecord, &HealthLimits, Instant) -> T) -> T {
        let mut record = self.record();
        let result = change(&mut record, &self.limits, Instant::now());
        self.is_steady.store(record.is_steady(), Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: HealthLimits =
        HealthLimits { max_fails: 3, fail_time: Duration::from_secs(10), slow_start: Duration::from_secs(10), down: 2, up: 2 };

    async fn pass(seconds: u64) {
        tokio::time::advance(Duration::from_secs(seconds)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn three_failures_within_ten_seconds_take_an_upstream_out_for_ten() {
        let health = ServerHealth::new(LIMITS);
        health.fail("refused");
        health.fail("refused");
        pass(11).await;
        health.fail("refused");
        assert_eq!(health.share(), 1.0, "the first two have expired");
        health.fail("refused");
        health.fail("refused");
        assert_eq!((health.share(), health.reason().as_deref()), (0.0, Some("refused")));
        pass(10).await;
        assert_eq!(health.share(), FIRST_SHARE);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_request_after_its_return_decides() {
        let health = ServerHealth::new(LIMITS);
        (0..3).for_each(|_| health.fail("refused"));
        pass(10).await;
        health.fail("refused");
        assert_eq!(health.share(), 0.0);
        pass(10).await;
        health.succeed();
        assert_eq!(health.share(), FIRST_SHARE);
        pass(5).await;
        assert!((0.5..0.6).contains(&health.share()), "half way up the slow start");
        pass(5).await;
        assert_eq!((health.share(), health.reason()), (1.0, None));
        health.fail("refused");
        assert_eq!(health.share(), 1.0, "it is as good as any other again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_success_of_an_old_request_does_not_restore_an_upstream() {
        let health = ServerHealth::new(LIMITS);
        (0..3).for_each(|_| health.fail("refused"));
        health.succeed();
        assert_eq!(health.share(), 0.0);
    }

    #[tokio::test(start_paused = true)]
    async fn health_checks_need_two_results_in_a_row_for_either_verdict() {
        let health = ServerHealth::new(LIMITS);
        let bad = || Err("500".to_owned());
        health.check(bad());
        health.check(Ok(()));
        health.check(bad());
        assert_eq!(health.share(), 1.0);
        health.check(bad());
        assert_eq!((health.share(), health.reason().as_deref()), (0.0, Some("500")));
        health.check(Ok(()));
        assert_eq!(health.share(), 0.0);
        health.check(Ok(()));
        assert_eq!(health.share(), FIRST_SHARE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_failures_among_many_successes_do_not_take_an_upstream_out() {
        let health = ServerHealth::new(LIMITS);
        for _ in 0..20 {
            health.fail("reset");
            (0..50).for_each(|_| health.succeed());
            assert_eq!(health.share(), 1.0);
        }
        pass(11).await;
        health.succeed();
        assert!(health.is_steady.load(Ordering::Relaxed), "expired failures cost no lock");
    }

    #[tokio::test(start_paused = true)]
    async fn without_max_fails_requests_do_not_affect_health() {
        let health = ServerHealth::new(HealthLimits { max_fails: 0, ..LIMITS });
        (0..50).for_each(|_| health.fail("refused"));
        assert_eq!(health.share(), 1.0);
    }
}
