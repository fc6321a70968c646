//! The retry budget (rule M8). Retries are limited to a share of all calls, so that a slow region does not cause a retry storm.

use std::sync::atomic::{AtomicU32, Ordering};

/// The cost of one retry, in tokens. It is 100 so that a percentage is a whole number of tokens.
const RETRY_COST: u32 = 100;

/// A token bucket. Every call deposits a fraction of a retry, and every retry withdraws a whole one.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    /// In hundredths of a retry.
    tokens: AtomicU32,
    tokens_max: u32,
    percent: u32,
}

impl RetryBudget {
    /// Creates a full bucket. It holds up to `burst` retries, and allows `percent` of the calls to be retried.
    pub(crate) fn new(percent: u32, burst: u32) -> Self {
        let tokens_max = burst.saturating_mul(RETRY_COST);
        Self { tokens: AtomicU32::new(tokens_max), tokens_max, percent }
    }

    /// Records a call.
    pub(crate) fn deposit(&self) {
        let add = |tokens: u32| Some(tokens.saturating_add(self.percent).min(self.tokens_max));
        let _ = self.tokens.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// Takes one retry from the budget. Returns false if none is left.
    pub(crate) fn withdraw(&self) -> bool {
        self.tokens.try_update(Ordering::Relaxed, Ordering::Relaxed, |tokens| tokens.checked_sub(RETRY_COST)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn m8_retries_are_at_most_a_tenth_of_the_calls_beyond_the_burst() {
        let budget = RetryBudget::new(10, 10);
        let mut retries = 0;
        for _ in 0..1000 {
            budget.deposit();
            retries += u32::from(budget.withdraw());
        }
        assert!((100..=110).contains(&retries), "{retries}");
    }

    #[test]
    fn an_idle_budget_accumulates_no_more_than_the_burst() {
        let budget = RetryBudget::new(10, 3);
        (0..1000).for_each(|_| budget.deposit());
        assert_eq!((0..10).filter(|_| budget.withdraw()).count(), 3);
    }
}
