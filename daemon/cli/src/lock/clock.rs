//! The clock for leases. It is monotonic, and keeps running while the machine is suspended (rule L2).

use std::ops::Add;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The longest delay before a suspend is noticed. Timers stop during a suspend, so a long sleep is split into steps of this length.
const SLEEP_STEP: Duration = Duration::from_millis(100);

/// The time since boot, including suspends (`CLOCK_BOOTTIME`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BootTime(Duration);

impl BootTime {
    pub(super) fn now() -> Self {
        let now = clock_gettime(ClockId::Boottime);
        Self(Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32))
    }

    /// The time until this instant. Zero if it has passed.
    pub(super) fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }

    /// The time since this instant. Zero if it is in the future.
    pub(super) fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }

    /// Sleeps until this instant.
    pub(super) async fn sleep_until(self) {
        while !self.remaining().is_zero() {
            tokio::time::sleep(self.remaining().min(SLEEP_STEP)).await;
        }
    }
}

impl Add<Duration> for BootTime {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}
