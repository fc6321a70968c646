//! The origin fails: what may stand in for its answer, and for how long nobody tries again.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use foldhash::fast::FixedState;
use http::StatusCode;
use isochrone_freshness::Accident;
use isochrone_ident::lock;
use tokio::time::Instant;

use crate::upstream::UpstreamError;

/// How the origin failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OriginFailure {
    /// It answered, but with an error of its own.
    Status(StatusCode),
    /// It did not answer.
    NoAnswer(UpstreamError),
}

impl OriginFailure {
    /// What the visitor gets where nothing stands in.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Status(status) => *status,
            Self::NoAnswer(UpstreamError::Late) => StatusCode::GATEWAY_TIMEOUT,
            Self::NoAnswer(UpstreamError::Full(_)) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoAnswer(_) => StatusCode::BAD_GATEWAY,
        }
    }

    /// The same for visitors: it names nothing of the inside.
    pub(crate) const fn explanation(&self) -> &'static str {
        match self {
            Self::Status(_) => "The site answered with an error.",
            Self::NoAnswer(UpstreamError::Late) => "The site did not answer in time.",
            Self::NoAnswer(UpstreamError::Full(_)) => "The site has as many requests as it takes.",
            Self::NoAnswer(UpstreamError::Garbage(_)) => "The site's answer cannot be used.",
            Self::NoAnswer(_) => "The site cannot be reached.",
        }
    }

    /// The same as a detail of `Cache-Status`.
    pub(crate) const fn detail(&self) -> &'static str {
        match self {
            Self::Status(_) => "origin-error",
            Self::NoAnswer(UpstreamError::Unreachable(_)) => "origin-unreachable",
            Self::NoAnswer(UpstreamError::Broken(_)) => "origin-broke-off",
            Self::NoAnswer(UpstreamError::Late) => "origin-late",
            Self::NoAnswer(UpstreamError::Garbage(_)) => "origin-garbage",
            Self::NoAnswer(UpstreamError::Full(_)) => "origin-full",
        }
    }

    /// What it is for the freshness room.
    pub(crate) const fn accident(&self) -> Accident {
        match self {
            Self::Status(_) | Self::NoAnswer(UpstreamError::Full(_)) => Accident::ServerError,
            Self::NoAnswer(_) => Accident::Unreachable,
        }
    }
}

/// Whether that status of the origin counts as its failure (RFC 5861 section 4).
pub(crate) fn is_failure(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
    )
}

const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const PAGES_MAX: usize = 65_536;

/// The pages whose refresh failed, and until when they are left alone.
#[derive(Debug, Default)]
pub(crate) struct RefreshPauses(Mutex<HashMap<u128, RefreshPause, FixedState>>);

#[derive(Debug, Clone)]
struct RefreshPause {
    until: Instant,
    length: Duration,
    failure: OriginFailure,
}

impl RefreshPauses {
    /// The failure for which the page is left alone.
    pub(crate) fn failure(&self, page: u128) -> Option<OriginFailure> {
        let now = Instant::now();
        self.pages().get(&page).filter(|pause| now < pause.until).map(|pause| pause.failure.clone())
    }

    /// Leaves a page alone: for 5 s, and twice as long after each failure that follows, up to 60 s.
    pub(crate) fn failed(&self, page: u128, failure: OriginFailure) {
        let now = Instant::now();
        let mut pages = self.pages();
        if pages.len() >= PAGES_MAX {
            pages.retain(|_, pause| now < pause.until);
        }
        if pages.len() >= PAGES_MAX {
            return;
        }
        let length = match pages.get(&page) {
            Some(pause) if now < pause.until => pause.length,
            Some(pause) if now < pause.until + LONGEST_PAUSE => (pause.length * 2).min(LONGEST_PAUSE),
            _ => FIRST_PAUSE,
        };
        pages.insert(page, RefreshPause { until: now + length, length, failure });
    }

    /// The origin has answered.
    pub(crate) fn succeeded(&self, page: u128) {
        self.pages().remove(&page);
    }

    fn pages(&self) -> MutexGuard<'_, HashMap<u128, RefreshPause, FixedState>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_a_minute_and_end_with_the_first_success() {
        let pauses = RefreshPauses::default();
        for seconds in [5, 10, 20, 40, 60, 60] {
            pauses.failed(1, OriginFailure::NoAnswer(UpstreamError::Late));
            tokio::time::advance(Duration::from_secs(seconds) - Duration::from_millis(1)).await;
            assert!(pauses.failure(1).is_some(), "{seconds}");
            assert!(pauses.failure(2).is_none());
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(pauses.failure(1).is_none(), "{seconds}");
        }
        pauses.succeeded(1);
        pauses.failed(1, OriginFailure::Status(StatusCode::BAD_GATEWAY));
        tokio::time::advance(Duration::from_secs(5)).await;
        assert!(pauses.failure(1).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn many_failures_at_once_are_one() {
        let pauses = RefreshPauses::default();
        for _ in 0..100 {
            pauses.failed(1, OriginFailure::NoAnswer(UpstreamError::Late));
        }
        tokio::time::advance(Duration::from_secs(5)).await;
        assert!(pauses.failure(1).is_none());
    }
}
