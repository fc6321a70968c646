//! Selects the stored response to serve, if any.

use std::time::Duration;

use http::{HeaderMap, Method};
use isochrone_ident::WallMicros;

use crate::conditions::is_for_origin;
use crate::deliver::{Delivery, deliver};
use crate::directives::RequestDirectives;
use crate::options::FreshnessOptions;
use crate::reason::ForwardReason;
use crate::sharing::{may_serve_stale, may_share};
use crate::stored::{RequestView, Stored};
use crate::storing::has_validator;
use crate::vary::is_match;

/// One stored response for the request's target.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// The headers of the request that fetched it, at least those that its `Vary` names.
    pub asked_fields: &'a HeaderMap,
    /// Its response headers.
    pub fields: &'a HeaderMap,
    /// Its freshness.
    pub stored: &'a Stored,
}

/// What to do with a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// Serve this candidate.
    Reuse {
        /// The candidate's index.
        index: usize,
        /// Its `Age`.
        age: Duration,
        /// It is stale and must be revalidated in the background (RFC 5861 section 3).
        refresh: bool,
    },
    /// Revalidate this candidate with the origin, using [`crate::validation_fields`].
    Validate {
        /// The candidate's index.
        index: usize,
        /// Why it cannot be served as it is.
        reason: ForwardReason,
    },
    /// Fetch from the origin.
    Fetch(ForwardReason),
    /// The request has `only-if-cached` and nothing can be served: 504.
    OnlyIfCached,
}

/// Chooses among the responses stored for the request's target.
#[must_use]
pub fn choose(request: &RequestView<'_>, candidates: &[Candidate<'_>], now: WallMicros, options: &FreshnessOptions) -> Choice {
    let directives = RequestDirectives::honoured(request.fields, options);
    let choice = match select_variant(request, candidates, options) {
        Err(reason) => Choice::Fetch(reason),
        Ok(index) => match reuse(&candidates[index], &directives, now, options) {
            Ok(refresh) => Choice::Reuse { index, age: candidates[index].stored.age(now), refresh },
            Err(reason) if has_validator(candidates[index].fields) => Choice::Validate { index, reason },
            Err(reason) => Choice::Fetch(reason),
        },
    };
    let is_served = matches!(choice, Choice::Reuse { .. } | Choice::Fetch(ForwardReason::Method));
    if directives.is_only_if_cached && !is_served { Choice::OnlyIfCached } else { choice }
}

/// The index of the stored response that a request may use or revalidate, fresh or not.
///
/// # Errors
/// Why there is none.
pub fn select_variant(request: &RequestView<'_>, candidates: &[Candidate<'_>], options: &FreshnessOptions) -> Result<usize, ForwardReason> {
    let index = select(request, candidates)?;
    if may_share(request.fields, &candidates[index], options) { Ok(index) } else { Err(ForwardReason::Request) }
}

/// The candidate that satisfies the request's `Vary` headers, range and conditions, fresh or not. Otherwise the reason why none does.
pub(crate) fn select(request: &RequestView<'_>, candidates: &[Candidate<'_>]) -> Result<usize, ForwardReason> {
    if !matches!(*request.method, Method::GET | Method::HEAD) {
        return Err(ForwardReason::Method);
    }
    let mut selected: Result<usize, ForwardReason> = Err(ForwardReason::UriMiss);
    for (index, candidate) in candidates.iter().enumerate() {
        let obstacle = if !is_match(request.fields, candidate) {
            Some(ForwardReason::VaryMiss)
        } else if !contains_requested_range(request, candidate) {
            Some(ForwardReason::Partial)
        } else if is_for_origin(request.fields, candidate.fields) {
            Some(ForwardReason::Request)
        } else {
            None
        };
        selected = match (selected, obstacle) {
            (Ok(best), None) if !is_preferred(candidate.stored, candidates[best].stored) => Ok(best),
            (_, None) => Ok(index),
            (Err(ForwardReason::UriMiss | ForwardReason::VaryMiss), Some(reason)) => Err(reason),
            (selected, Some(_)) => selected,
        };
    }
    selected
}

/// Prefers a response with `Vary` to one without, and then the most recent (RFC 9111 section 4.1).
fn is_preferred(one: &Stored, other: &Stored) -> bool {
    let rank = |stored: &Stored| (!stored.vary.is_empty(), Duration::from_micros(stored.received.0).saturating_sub(stored.initial_age));
    rank(one) > rank(other)
}

/// Whether the stored body contains all the requested bytes.
fn contains_requested_range(request: &RequestView<'_>, candidate: &Candidate<'_>) -> bool {
    candidate.stored.part.is_none() || deliver(request, candidate.stored.status, candidate.fields, None) != Delivery::Absent
}

/// `Ok` if a stored response can be served without revalidation, with whether it needs a background refresh. Otherwise the reason why not.
fn reuse(
    entry: &Candidate<'_>,
    directives: &RequestDirectives,
    now: WallMicros,
    options: &FreshnessOptions,
) -> Result<bool, ForwardReason> {
    let stored = entry.stored;
    let age = stored.age(now);
    let is_fresh = stored.is_fresh(now);
    if stored.must_validate {
        return Err(ForwardReason::Stale);
    }
    // Browsers reload with `max-age=0`, which is ignored for an immutable response (RFC 8246 section 2).
    let is_too_old = directives.max_age.is_some_and(|max_age| age > max_age) && !(stored.is_immutable && is_fresh);
    let is_too_short = directives.min_fresh.is_some_and(|min_fresh| stored.lifetime.saturating_sub(age) < min_fresh);
    if directives.is_no_cache || is_too_old || is_too_short {
        return Err(ForwardReason::Request);
    }
    let staleness = age.saturating_sub(stored.lifetime);
    let is_stale_allowed = !stored.never_stale && directives.max_stale.is_some_and(|max_stale| staleness <= max_stale);
    // A request with `max-age` accepts no stale response unless it also has `max-stale` (RFC 9111 section 5.2.1.1).
    let is_in_window = directives.max_age.is_none() && staleness < stored.stale_while_revalidate;
    match () {
        () if is_fresh => Ok(false),
        () if !may_serve_stale(entry, options) => Err(ForwardReason::Stale),
        () if is_stale_allowed => Ok(false),
        () if is_in_window => Ok(true),
        () => Err(ForwardReason::Stale),
    }
}
