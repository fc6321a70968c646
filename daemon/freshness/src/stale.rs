//! Selects the stale response to serve when the origin fails.

use std::time::Duration;

use isochrone_ident::WallMicros;

use crate::choose::{Candidate, select_variant};
use crate::directives::RequestDirectives;
use crate::options::FreshnessOptions;
use crate::sharing::may_serve_stale;
use crate::stored::RequestView;

/// How the origin failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OriginErrorKind {
    /// It responded with 5xx.
    ServerError,
    /// It was unreachable, or the connection closed before its response arrived.
    Unreachable,
}

/// A stored response that may be served instead of the origin's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandIn {
    /// The candidate's index.
    pub index: usize,
    /// Its `Age`.
    pub age: Duration,
}

/// The stored response to serve when the origin fails, under the response's or request's `stale-if-error` (RFC 5861 section 4), and for
/// [`OriginErrorKind::Unreachable`] also under RFC 9111 section 4.2.4. A fresh response that was revalidated only at the client's request
/// qualifies too, because request directives are preferences. With `None` the failure is forwarded, as 502 or 504 if there is no response.
#[must_use]
pub fn stand_in(
    request: &RequestView<'_>,
    candidates: &[Candidate<'_>],
    accident: OriginErrorKind,
    now: WallMicros,
    options: &FreshnessOptions,
) -> Option<StandIn> {
    let index = select_variant(request, candidates, options).ok()?;
    let stored = candidates[index].stored;
    let age = stored.age(now);
    let request_window = RequestDirectives::honoured(request.fields, options).stale_if_error.filter(|_| !stored.never_stale);
    let after_error = stored.stale_if_error.max(request_window.unwrap_or_default());
    let window = match accident {
        OriginErrorKind::ServerError => after_error,
        OriginErrorKind::Unreachable => after_error.max(stored.stale_on_disconnect),
    };
    let is_served = stored.is_fresh(now) || age.saturating_sub(stored.lifetime) < window && may_serve_stale(&candidates[index], options);
    is_served.then_some(StandIn { index, age })
}
