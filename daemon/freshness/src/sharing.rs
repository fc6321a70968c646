//! Which clients may get a stored response (I1). That a response is stored does not mean that it is shared.
//!
//! Many applications personalise a page without marking it private, and derive its validators from the database record alone. In the `safe`
//! profile a client with cookies or credentials therefore shares a response only if the origin or the route gave it an explicit lifetime.

use http::{HeaderMap, header};

use crate::choose::Candidate;
use crate::control::{ExplicitLifetime, origin_control};
use crate::directives::ResponseDirectives;
use crate::lifetime::{FreshnessLifetime, anonymous_lifetime};
use crate::options::FreshnessOptions;
use crate::stored::{ResponseView, Stored};

/// What allows serving a stored response to a client without contacting the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Nothing: the origin has to confirm it for each client. A configured stale window is no lifetime.
    Never,
    /// It has no lifetime, but the origin itself sent `stale-while-revalidate` or `stale-if-error`.
    OriginStaleWindow,
    /// Only a lifetime that was estimated from `Last-Modified`.
    Heuristic,
    /// A lifetime that the origin or the route's settings gave or allowed.
    Explicit,
}

impl Sharing {
    /// It is derived from the headers, so it also holds for entries that were soft-purged, or stored by another release.
    #[must_use]
    pub fn of(headers: &HeaderMap, stored: &Stored, options: &FreshnessOptions) -> Self {
        if stored.must_validate {
            return Self::Never;
        }
        with_response(headers, stored, |response| {
            let control = origin_control(response, options);
            let directives = &control.directives;
            let has_window = [directives.stale_while_revalidate, directives.stale_if_error].iter().flatten().any(|time| !time.is_zero());
            let is_allowed = has_window || directives.is_public || options.sets_lifetime(stored.status);
            match anonymous_lifetime(response, &control, options).filter(|lifetime| !lifetime.duration().is_zero()) {
                Some(FreshnessLifetime::Heuristic(_)) if !is_allowed => Self::Heuristic,
                Some(_) => Self::Explicit,
                None if has_window => Self::OriginStaleWindow,
                None => Self::Never,
            }
        })
    }

    /// Whether the response is known to be shared. Request collapsing, slices and compressed copies need that.
    #[must_use]
    pub const fn is_shared(self) -> bool {
        matches!(self, Self::Heuristic | Self::Explicit)
    }

    /// Whether the origin or the settings say that it is the same for all users.
    #[must_use]
    pub const fn is_declared(self) -> bool {
        matches!(self, Self::OriginStaleWindow | Self::Explicit)
    }
}

/// Whether a response may be personal, by its headers and by whether its request may have named a user.
#[must_use]
pub fn is_for_one_client(headers: &HeaderMap, is_identified: bool) -> bool {
    let directives = ResponseDirectives::of(headers, header::CACHE_CONTROL);
    let has_lifetime = directives.s_maxage.or(directives.max_age).is_some_and(|time| !time.is_zero()) && !directives.is_no_cache;
    let is_public = has_lifetime && (directives.is_public || directives.s_maxage.is_some());
    directives.is_private
        || directives.is_no_store
        || directives.is_malformed
        || headers.contains_key(header::SET_COOKIE)
        || is_identified && !is_public
}

/// Whether an entry may be served stale at all.
pub(crate) fn may_serve_stale(entry: &Candidate<'_>, options: &FreshnessOptions) -> bool {
    Sharing::of(entry.fields, entry.stored, options) != Sharing::Never
}

/// Calls `read` with a stored response as the origin sent it.
fn with_response<T>(headers: &HeaderMap, stored: &Stored, read: impl FnOnce(&ResponseView<'_>) -> T) -> T {
    let response = ResponseView { status: stored.status, fields: headers, requested: stored.received, received: stored.received };
    if stored.surrogate_fields.is_empty() {
        return read(&response);
    }
    let mut all = headers.clone();
    all.extend(stored.surrogate_fields.clone());
    read(&ResponseView { fields: &all, ..response })
}

/// Whether the profile treats the response to a request with these headers as possibly personalised.
#[must_use]
pub fn is_personal(request: &HeaderMap, options: &FreshnessOptions) -> bool {
    options.is_safe() && (request.contains_key(header::COOKIE) || request.contains_key(header::AUTHORIZATION))
}

/// Whether the origin gave a stored response a lifetime above zero.
#[must_use]
pub fn has_origin_lifetime(headers: &HeaderMap, stored: &Stored) -> bool {
    let lifetime = with_response(headers, stored, |response| origin_control(response, &FreshnessOptions::default()).lifetime);
    matches!(lifetime, Some(ExplicitLifetime::SinceGenerated(time) | ExplicitLifetime::SinceReceived(time)) if !time.is_zero())
}

/// Whether a request with these headers may use or revalidate a stored response that matches it.
#[must_use]
pub fn may_share(request: &HeaderMap, entry: &Candidate<'_>, options: &FreshnessOptions) -> bool {
    let has_lifetime = || options.sets_lifetime(entry.stored.status) || has_origin_lifetime(entry.fields, entry.stored);
    !is_personal(request, options) || has_lifetime() && Sharing::of(entry.fields, entry.stored, options).is_shared()
}
