//! Whether this daemon has its region's latest state of the keys that it replicates (C3).

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How often a request that waits for a hand-over tries again.
pub(crate) const HAND_OVER_POLL: Duration = Duration::from_millis(10);
/// After this long, an HTTP read gets the local state with its age.
const READ_WAIT_MAX: Duration = Duration::from_secs(3);

/// Returns whether the condition held by the deadline.
pub(crate) async fn poll_until(deadline: Instant, mut condition: impl FnMut() -> bool) -> bool {
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(HAND_OVER_POLL).await;
    }
    true
}

/// The phases in the order of a run. Only `Paused` and `Serving` alternate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HomePhase {
    /// It has restarted, and does not know yet which members it can reach. Its own clients wait.
    Connecting,
    /// It receives what it has missed. Other replicas stand in for it.
    CatchingUp,
    /// It takes over from those replicas. Commands on its keys wait.
    TakingOver,
    /// The same, after a neighbour could not reach it.
    Paused,
    Serving,
    /// It is about to stop, and waits for the other replicas to catch up. Commands on its keys wait.
    HandingOver,
    HandedOver,
}

impl HomePhase {
    const ALL: [Self; 7] =
        [Self::Connecting, Self::CatchingUp, Self::TakingOver, Self::Paused, Self::Serving, Self::HandingOver, Self::HandedOver];

    /// Whether other replicas stand in for the daemon.
    pub(crate) const fn is_away(self) -> bool {
        matches!(self, Self::Connecting | Self::CatchingUp | Self::HandedOver)
    }

    pub(crate) fn is_starting(self) -> bool {
        self <= Self::TakingOver
    }
}

/// The current phase. Every read checks it, so it takes no lock.
pub(crate) struct HomeState(AtomicU8);

impl HomeState {
    pub(crate) const fn new() -> Self {
        Self(AtomicU8::new(HomePhase::Serving as u8))
    }

    pub(crate) fn phase(&self) -> HomePhase {
        HomePhase::ALL[usize::from(self.0.load(Ordering::Acquire))]
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.0.load(Ordering::Acquire) == HomePhase::Serving as u8
    }

    /// Enters a phase. Once the hand-over has begun, no earlier phase returns.
    pub(crate) fn enter(&self, phase: HomePhase) {
        let next = |current: u8| (current < HomePhase::HandingOver as u8 || phase as u8 > current).then_some(phase as u8);
        let _ = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, next);
    }

    /// Delays a read while the daemon is starting. A peer's hedged read meanwhile goes to another replica.
    pub(crate) async fn delay_read(&self, deadline: Instant) {
        if !self.phase().is_starting() {
            return;
        }
        let until = Instant::now() + READ_WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2);
        while self.phase().is_starting() && Instant::now() < until {
            sleep(HAND_OVER_POLL).await;
        }
    }
}
