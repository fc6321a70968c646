//! The age and freshness lifetime of a response (RFC 9111 section 4.2).

use std::time::Duration;

use http::{StatusCode, header};

use crate::control::{OriginControl, SaidLifetime, generated};
use crate::date::{HttpDate, field_date};
use crate::delta::{DELTA_SECONDS_MAX, delta_seconds};
use crate::list::field_members;
use crate::options::FreshnessOptions;
use crate::stored::{Answered, Asked};

/// An `Age` of at least this counts as older than any lifetime (RFC 9111 section 1.2.2).
const OVERFLOWN_AGE: Duration = Duration::from_secs(1 << 31);

/// A response's freshness lifetime, counted from its generation, and where it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FreshnessLifetime {
    /// Set by the route.
    Ruled(Duration),
    /// Set explicitly by the origin.
    Said(Duration),
    /// A heuristic lifetime.
    Guessed(Duration),
    /// No explicit lifetime, and no heuristic, because the response may depend on the request's cookies.
    Unguessed,
}

impl FreshnessLifetime {
    pub(crate) fn duration(self) -> Duration {
        match self {
            Self::Ruled(duration) | Self::Said(duration) | Self::Guessed(duration) => duration,
            Self::Unguessed => Duration::ZERO,
        }
    }
}

/// A response's age when it was received (RFC 9111 section 4.2.3).
pub(crate) fn initial_age(answered: &Answered<'_>) -> Duration {
    let apparent_age = Duration::from_secs(HttpDate::at(answered.received).seconds_since(generated(answered)));
    let delay = Duration::from_micros(answered.received.0.saturating_sub(answered.requested.0));
    // The first of several members applies, and a non-numeric value is ignored (RFC 9111 section 5.1).
    let age = field_members(answered.fields, header::AGE).next().and_then(delta_seconds).unwrap_or_default();
    let age = if age < OVERFLOWN_AGE { age } else { Duration::from_secs(DELTA_SECONDS_MAX) };
    apparent_age.max(age + delay)
}

/// A response's freshness lifetime. `None` if its status requires an explicit lifetime and it has none.
pub(crate) fn lifetime(
    asked: &Asked<'_>,
    answered: &Answered<'_>,
    control: &OriginControl,
    options: &FreshnessOptions,
) -> Option<FreshnessLifetime> {
    let initial_age = initial_age(answered);
    let may_be_guessed = control.directives.is_public || is_heuristically_cacheable(answered.status);
    let is_said = control.lifetime.is_some();
    if let Some(ttl) = ruled(answered.status, may_be_guessed || is_said, options) {
        return Some(FreshnessLifetime::Ruled(initial_age.saturating_add(ttl)));
    }
    match control.lifetime {
        Some(SaidLifetime::SinceGenerated(duration)) => Some(FreshnessLifetime::Said(duration)),
        Some(SaidLifetime::SinceReceived(duration)) => Some(FreshnessLifetime::Said(initial_age.saturating_add(duration))),
        None if !may_be_guessed => None,
        None if options.cookies_bar_heuristics && asked.fields.contains_key(header::COOKIE) => Some(FreshnessLifetime::Unguessed),
        None => Some(FreshnessLifetime::Guessed(guessed(answered, initial_age, options))),
    }
}

/// The lifetime from the route's settings, for a specific status or for all non-error statuses.
fn ruled(status: StatusCode, is_storable: bool, options: &FreshnessOptions) -> Option<Duration> {
    let by_status = options.ttl_status.iter().find(|(code, _)| *code == status.as_u16()).map(|(_, ttl)| *ttl);
    by_status.or(options.ttl.filter(|_| is_storable && status.as_u16() < 400))
}

/// The heuristic lifetime: a tenth of the time since `Last-Modified`, or else the route's default, which does not apply to errors.
fn guessed(answered: &Answered<'_>, initial_age: Duration, options: &FreshnessOptions) -> Duration {
    match field_date(answered.fields, &header::LAST_MODIFIED, HttpDate::at(answered.received)) {
        Some(modified) => (Duration::from_secs(generated(answered).seconds_since(modified)) / 10).min(options.heuristic_max),
        None if answered.status.as_u16() < 400 && !options.default_ttl.is_zero() => initial_age.saturating_add(options.default_ttl),
        None => Duration::ZERO,
    }
}

/// RFC 9110 section 15.1.
fn is_heuristically_cacheable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 203 | 204 | 206 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501)
}
