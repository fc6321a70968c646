//! Which stale answer stands in when the origin fails.

use std::time::Duration;

use isochrone_ident::WallMicros;

use crate::choose::{Candidate, select_variant};
use crate::directives::RequestDirectives;
use crate::options::FreshnessOptions;
use crate::stored::Asked;

/// How the origin failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accident {
    /// It answered with 5xx.
    ServerError,
    /// It could not be reached, or the connection ended before its answer had come.
    Unreachable,
}

/// A stored answer that may be given in place of the origin's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandIn {
    /// Which candidate.
    pub index: usize,
    /// Its `Age`.
    pub age: Duration,
}

/// The stored answer that is given in place of an origin that failed: `stale-if-error` of the answer or the request (RFC 5861 section 4), and for
/// [`Accident::Unreachable`] also RFC 9111 section 4.2.4. One that is still fresh, and was only asked about because the request wished it, stands in as well:
/// such wishes are preferences. `None`: the failure is passed on, as 502 or 504 where there is no answer.
#[must_use]
pub fn stand_in(
    asked: &Asked<'_>,
    candidates: &[Candidate<'_>],
    accident: Accident,
    now: WallMicros,
    options: &FreshnessOptions,
) -> Option<StandIn> {
    let index = select_variant(asked, candidates, options).ok()?;
    let stored = candidates[index].stored;
    let age = stored.age(now);
    let asked_window = RequestDirectives::heard(asked.fields, options).stale_if_error.filter(|_| !stored.never_stale);
    let after_error = stored.stale_if_error.max(asked_window.unwrap_or_default());
    let window = match accident {
        Accident::ServerError => after_error,
        Accident::Unreachable => after_error.max(stored.stale_on_disconnect),
    };
    let is_given = !stored.must_validate && (age < stored.lifetime || age - stored.lifetime < window);
    is_given.then_some(StandIn { index, age })
}
