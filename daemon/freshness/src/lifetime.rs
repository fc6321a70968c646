//! The age and freshness lifetime of a response (RFC 9111 section 4.2).

use std::time::Duration;

use http::{StatusCode, header};

use crate::control::{ExplicitLifetime, OriginControl, generated};
use crate::date::{HttpDate, field_date};
use crate::delta::{DELTA_SECONDS_MAX, delta_seconds};
use crate::list::field_members;
use crate::options::FreshnessOptions;
use crate::stored::{RequestView, ResponseView};

/// An `Age` of at least this counts as older than any lifetime (RFC 9111 section 1.2.2).
const OVERFLOW_AGE: Duration = Duration::from_secs(1 << 31);

/// A response's freshness lifetime, counted from its generation, and where it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FreshnessLifetime {
    /// Set by the route.
    Configured(Duration),
    /// Set explicitly by the origin.
    Explicit(Duration),
    /// A heuristic lifetime.
    Heuristic(Duration),
    /// No explicit lifetime, and no heuristic, because the response may depend on the request's cookies.
    NoHeuristic,
}

impl FreshnessLifetime {
    pub(crate) fn duration(self) -> Duration {
        match self {
            Self::Configured(duration) | Self::Explicit(duration) | Self::Heuristic(duration) => duration,
            Self::NoHeuristic => Duration::ZERO,
        }
    }
}

/// A response's age when it was received (RFC 9111 section 4.2.3).
pub(crate) fn initial_age(response: &ResponseView<'_>) -> Duration {
    let apparent_age = Duration::from_secs(HttpDate::at(response.received).seconds_since(generated(response)));
    let delay = Duration::from_micros(response.received.0.saturating_sub(response.requested.0));
    // The first of several members applies, and a non-numeric value is ignored (RFC 9111 section 5.1).
    let age = field_members(response.fields, header::AGE).next().and_then(delta_seconds).unwrap_or_default();
    let age = if age < OVERFLOW_AGE { age } else { Duration::from_secs(DELTA_SECONDS_MAX) };
    apparent_age.max(age + delay)
}

/// A response's freshness lifetime. `None` if its status requires an explicit lifetime and it has none.
pub(crate) fn lifetime(
    request: &RequestView<'_>,
    response: &ResponseView<'_>,
    control: &OriginControl,
    options: &FreshnessOptions,
) -> Option<FreshnessLifetime> {
    match anonymous_lifetime(response, control, options)? {
        FreshnessLifetime::Heuristic(_) if options.is_safe() && request.fields.contains_key(header::COOKIE) => {
            Some(FreshnessLifetime::NoHeuristic)
        }
        lifetime => Some(lifetime),
    }
}

/// The same for a request without cookies.
pub(crate) fn anonymous_lifetime(
    response: &ResponseView<'_>,
    control: &OriginControl,
    options: &FreshnessOptions,
) -> Option<FreshnessLifetime> {
    let initial_age = initial_age(response);
    let allows_heuristic = control.directives.is_public || is_heuristically_cacheable(response.status);
    let is_explicit = control.lifetime.is_some();
    if let Some(ttl) = configured_lifetime(response.status, allows_heuristic || is_explicit, options) {
        return Some(FreshnessLifetime::Configured(if ttl.is_zero() { ttl } else { initial_age.saturating_add(ttl) }));
    }
    match control.lifetime {
        Some(ExplicitLifetime::SinceGenerated(duration)) => Some(FreshnessLifetime::Explicit(duration)),
        Some(ExplicitLifetime::SinceReceived(duration)) => Some(FreshnessLifetime::Explicit(initial_age.saturating_add(duration))),
        None if !allows_heuristic => None,
        None => Some(FreshnessLifetime::Heuristic(heuristic_lifetime(response, initial_age, options))),
    }
}

/// The lifetime from the route's settings, for a specific status or for all non-error statuses.
fn configured_lifetime(status: StatusCode, is_storable: bool, options: &FreshnessOptions) -> Option<Duration> {
    let by_status = options.ttl_status.iter().find(|(code, _)| *code == status.as_u16()).map(|(_, ttl)| *ttl);
    by_status.or(options.ttl.filter(|_| is_storable && status.as_u16() < 400))
}

/// The heuristic lifetime: a tenth of the time since `Last-Modified`, or else the route's default, which does not apply to errors.
fn heuristic_lifetime(response: &ResponseView<'_>, initial_age: Duration, options: &FreshnessOptions) -> Duration {
    match field_date(response.fields, &header::LAST_MODIFIED, HttpDate::at(response.received)) {
        Some(modified) => (Duration::from_secs(generated(response).seconds_since(modified)) / 10).min(options.heuristic_max),
        None if response.status.as_u16() < 400 && !options.default_ttl.is_zero() => initial_age.saturating_add(options.default_ttl),
        None => Duration::ZERO,
    }
}

/// RFC 9110 section 15.1.
fn is_heuristically_cacheable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 203 | 204 | 206 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501)
}
