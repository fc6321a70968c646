//! Pauses between the tries of something that keeps failing.

use std::time::Duration;

/// Pauses that double from a shortest to a longest one. Who wants jitter applies it to what this gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    shortest: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    /// Begins at `shortest`.
    #[must_use]
    pub const fn new(shortest: Duration, longest: Duration) -> Self {
        Self { shortest, longest, failures: 0 }
    }

    /// The pause after a failure that so many others came before.
    #[must_use]
    pub fn after(&self, failures: u32) -> Duration {
        self.shortest.saturating_mul(2_u32.saturating_pow(failures)).min(self.longest.max(self.shortest))
    }

    /// Counts a failure, and gives the pause after it.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.after(self.failures);
        self.failures = self.failures.saturating_add(1);
        pause
    }

    /// The same for a stream that broke. One that lasted longer than the longest pause counts as a success.
    pub fn after_stream(&mut self, lasted: Duration) -> Duration {
        if lasted > self.longest {
            self.reset();
        }
        self.next_pause()
    }

    /// A try has succeeded.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_begin_anew_after_a_success() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(10), ms(50));
        assert_eq!([(); 4].map(|()| backoff.next_pause()), [10, 20, 40, 50].map(ms));
        assert_eq!([50, 51, 0].map(|lasted| backoff.after_stream(ms(lasted))), [50, 10, 20].map(ms));
        assert_eq!(backoff.after(u32::MAX), ms(50));
    }
}
