//! Lets a backup's scan give way to clients.
//!
//! A rate in bytes cannot do that, because the same bytes take a hundred times longer from the disk than from the page cache. The scan
//! measures its own steps instead, and pauses for a multiple of that time while clients send requests.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::traffic::RegionTraffic;

/// While there are clients, a scan pauses this many times as long as it works.
const PAUSE_FACTOR: u32 = 3;
/// Shorter pauses are added up, because timers have this resolution.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Clients count as active for this long after a request.
const ACTIVE_FOR: Duration = Duration::from_millis(100);

/// The pauses of one scan.
pub(super) struct ScanThrottle<'a> {
    traffic: &'a RegionTraffic,
    requests: u64,
    last_request: Option<Instant>,
    step_began: Instant,
    owed: Duration,
    /// No pause starts after this time, so that the scan still ends before its deadline.
    until: Instant,
}

impl<'a> ScanThrottle<'a> {
    pub(super) fn new(traffic: &'a RegionTraffic, longest: Duration) -> Self {
        let now = Instant::now();
        Self { traffic, requests: traffic.own_total(), last_request: None, step_began: now, owed: Duration::ZERO, until: now + longest }
    }

    /// Ends a step, and pauses or yields before the next.
    pub(super) async fn end_step(&mut self) {
        let (now, requests) = (Instant::now(), self.traffic.own_total());
        if std::mem::replace(&mut self.requests, requests) != requests {
            self.last_request = Some(now);
        }
        if self.last_request.is_some_and(|at| now < at + ACTIVE_FOR) {
            self.owed += (now - self.step_began) * PAUSE_FACTOR;
        }
        if self.owed >= PAUSE_MIN && now < self.until {
            sleep(self.owed.min(self.until - now)).await;
            self.owed = Duration::ZERO;
        } else {
            // Threads that serve clients may also be waiting for this CPU.
            std::thread::yield_now();
            tokio::task::yield_now().await;
        }
        self.step_began = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time that ten steps of 2 ms take.
    async fn ten_steps(has_clients: bool, longest: Duration) -> u128 {
        let traffic = RegionTraffic::new();
        let (mut throttle, began) = (ScanThrottle::new(&traffic, longest), Instant::now());
        for _ in 0..10 {
            sleep(Duration::from_millis(2)).await;
            has_clients.then(|| traffic.count());
            throttle.end_step().await;
        }
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_works_a_quarter_of_the_time_while_there_are_clients_but_keeps_its_deadline() {
        let [long, short] = [1000, 16].map(Duration::from_millis);
        assert_eq!([ten_steps(false, long).await, ten_steps(true, long).await, ten_steps(true, short).await], [20, 80, 32]);
    }
}
