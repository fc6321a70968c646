//! Whether a response is stored (RFC 9111 section 3), and how a revalidation updates it (section 4.3.4).

use std::time::Duration;

use http::{HeaderMap, Method, StatusCode, header};

use crate::choose::Candidate;
use crate::control::{OriginControl, origin_control};
use crate::directives::{RequestDirectives, ResponseDirectives};
use crate::fields::{remove, remove_surrogate_fields, surrogate_fields, update_fields};
use crate::lifetime::{FreshnessLifetime, initial_age, lifetime};
use crate::options::{FreshnessOptions, SetCookie};
use crate::part::ContentRange;
use crate::reason::NotStored;
use crate::sharing::{Sharing, is_personal};
use crate::stored::{RequestView, ResponseView, Stored};
use crate::uri::resolve;
use crate::vary::vary_names;

/// Decides whether a response may be stored, and computes its freshness.
///
/// # Errors
/// [`NotStored`]: why not.
pub fn storing(request: &RequestView<'_>, response: &ResponseView<'_>, options: &FreshnessOptions) -> Result<Stored, NotStored> {
    let control = origin_control(response, options);
    check_method(request, response, &control)?;
    check_status(response)?;
    check_directives(response.status, &control.directives, options)?;
    check_request(request, response, &control.directives, options)?;
    let vary = vary_names(response.fields).ok_or(NotStored::VaryStar)?;
    let lifetime = lifetime(request, response, &control, options).ok_or(NotStored::Status)?;
    let stored = Stored { vary, part: ContentRange::of(response), ..assess(response, &control.directives, lifetime, options) };
    // I1: a validator alone is not permission to share.
    let is_explicit = matches!(lifetime, FreshnessLifetime::Configured(_) | FreshnessLifetime::Explicit(_)) && !stored.must_validate;
    let may_share = is_explicit && !stored.lifetime.is_zero() || !is_personal(request.fields, options);
    if may_share && is_ever_reused(&stored, response.fields) { Ok(stored) } else { Err(NotStored::NoFreshness) }
}

/// Whether a 304, or a response to HEAD, may update the shared entry with [`refresh`]. The updated response must pass the same checks as a
/// new one (I1).
///
/// # Errors
/// [`NotStored`]: the result is for the requesting client alone.
pub fn check_refresh(
    request: &RequestView<'_>,
    entry: &Candidate<'_>,
    validated: &ResponseView<'_>,
    options: &FreshnessOptions,
) -> Result<(), NotStored> {
    let mut fields = entry.fields.clone();
    fields.extend(entry.stored.surrogate_fields.clone());
    update_fields(&mut fields, validated, options);
    fields.extend(validated.fields.get(header::SET_COOKIE).map(|cookie| (header::SET_COOKIE, cookie.clone())));
    storing(request, &ResponseView { status: entry.stored.status, fields: &fields, ..*validated }, options).map(drop)
}

/// Updates a stored response's freshness and headers after a 304 (RFC 9111 section 4.3.4) or a HEAD response (section 4.3.5). `fields` are
/// the stored headers: those that the origin sent are replaced, and the rest stay. The client whose request validated it also gets
/// [`crate::asker_fields`]. `Vary` may have changed, or the response may have belonged to another variant, so its selecting headers become
/// those of this request.
pub fn refresh(
    request: &RequestView<'_>,
    fields: &mut HeaderMap,
    validated: &ResponseView<'_>,
    stored: &Stored,
    options: &FreshnessOptions,
) -> Stored {
    fields.extend(stored.surrogate_fields.clone());
    update_fields(fields, validated, options);
    // A validated response takes the age of the validating response, which may have come from another cache.
    fields.extend(validated.fields.get(header::AGE).map(|age| (header::AGE, age.clone())));
    let response = ResponseView { status: stored.status, fields, ..*validated };
    let control = origin_control(&response, options);
    let vary = vary_names(fields);
    let lifetime = lifetime(request, &response, &control, options);
    let may_be_kept = vary.is_some() && lifetime.is_some() && check_directives(stored.status, &control.directives, options).is_ok();
    let assessed = assess(&response, &control.directives, lifetime.unwrap_or(FreshnessLifetime::NoHeuristic), options);
    remove_surrogate_fields(fields);
    remove(fields, &control.directives.private_headers);
    fields.remove(header::AGE);
    let refreshed = Stored { vary: vary.unwrap_or_default(), part: stored.part.clone(), ..assessed };
    if may_be_kept { refreshed } else { for_this_request_only(refreshed) }
}

/// Applies the route's stale windows to a response that only `s-maxage` keeps from being served stale. `fields` are its headers.
///
/// This departs from RFC 9111 section 5.2.2.10, for applications that were written for Varnish.
pub fn allow_stale_despite_s_maxage(stored: &mut Stored, fields: &HeaderMap, options: &FreshnessOptions) {
    let mut fields = fields.clone();
    fields.extend(stored.surrogate_fields.clone());
    let response = ResponseView { status: stored.status, fields: &fields, requested: stored.received, received: stored.received };
    let directives = origin_control(&response, options).directives;
    let is_shared = Sharing::of(&fields, stored, options).is_shared();
    if directives.s_maxage.is_none() || !is_shared || directives.must_revalidate || directives.proxy_revalidate {
        return;
    }
    stored.never_stale = false;
    stored.stale_while_revalidate = directives.stale_while_revalidate.unwrap_or(options.stale_while_revalidate);
    stored.stale_if_error = directives.stale_if_error.unwrap_or(options.stale_if_error);
    stored.stale_on_disconnect = options.stale_on_disconnect;
}

/// Marks a stored response that is no longer storable, so that every request goes to the origin.
fn for_this_request_only(stored: Stored) -> Stored {
    Stored {
        must_validate: true,
        never_stale: true,
        stale_while_revalidate: Duration::ZERO,
        stale_if_error: Duration::ZERO,
        stale_on_disconnect: Duration::ZERO,
        ..stored
    }
}

/// Responses to GET are stored, and responses to POST whose `Content-Location` is the target (RFC 9110 section 9.3.3).
fn check_method(request: &RequestView<'_>, response: &ResponseView<'_>, control: &OriginControl) -> Result<(), NotStored> {
    let is_of_target = || {
        let location = response.fields.get(header::CONTENT_LOCATION).and_then(|value| resolve(request.target, value.as_bytes()));
        location.is_some_and(|location| Some(location) == resolve(request.target, b""))
    };
    let is_stored = match *request.method {
        Method::GET => true,
        Method::POST => response.status == StatusCode::OK && control.lifetime.is_some() && is_of_target(),
        _ => false,
    };
    if is_stored { Ok(()) } else { Err(NotStored::Method) }
}

/// Any final status may be stored, except those that depend on something `Vary` does not cover: the request's preconditions, range,
/// credentials, connection or rate.
fn check_status(response: &ResponseView<'_>) -> Result<(), NotStored> {
    let is_stored = match response.status.as_u16() {
        ..200 | 304 | 401 | 407 | 408 | 412 | 416 | 417 | 421 | 425 | 426 | 428 | 429 | 431 | 511 => false,
        206 => ContentRange::of(response).is_some(),
        _ => true,
    };
    if is_stored { Ok(()) } else { Err(NotStored::Status) }
}

/// `must-understand` overrides `no-store` for known status codes, and forbids storing the others (RFC 9111 section 5.2.2.3).
fn check_directives(status: StatusCode, directives: &ResponseDirectives, options: &FreshnessOptions) -> Result<(), NotStored> {
    let is_understood = status.canonical_reason().is_some();
    match directives {
        _ if directives.is_private => Err(NotStored::Private),
        _ if directives.must_understand && !is_understood => Err(NotStored::Status),
        _ if directives.is_no_store && !directives.must_understand => Err(NotStored::NoStore),
        _ if directives.is_malformed && options.is_safe() => Err(NotStored::NoStore),
        _ => Ok(()),
    }
}

/// Checks for properties of the request that forbid storing.
fn check_request(
    request: &RequestView<'_>,
    response: &ResponseView<'_>,
    directives: &ResponseDirectives,
    options: &FreshnessOptions,
) -> Result<(), NotStored> {
    if RequestDirectives::honoured(request.fields, options).is_no_store {
        return Err(NotStored::NoStore);
    }
    if options.set_cookie == SetCookie::Pass && response.fields.contains_key(header::SET_COOKIE) {
        return Err(NotStored::SetCookie);
    }
    // RFC 9111 section 3.5.
    let may_be_shared = directives.is_public || directives.must_revalidate || directives.s_maxage.is_some();
    if request.fields.contains_key(header::AUTHORIZATION) && !may_be_shared {
        return Err(NotStored::Authorization);
    }
    Ok(())
}

/// Computes the freshness of a storable response.
fn assess(response: &ResponseView<'_>, directives: &ResponseDirectives, lifetime: FreshnessLifetime, options: &FreshnessOptions) -> Stored {
    let must_validate = directives.is_no_cache && !matches!(lifetime, FreshnessLifetime::Configured(_));
    let is_strict =
        must_validate || directives.must_revalidate || directives.proxy_revalidate || lifetime == FreshnessLifetime::NoHeuristic;
    let never_stale = is_strict || directives.s_maxage.is_some();
    // An explicit stale window applies even with `s-maxage`, because an extension may override what a directive implies (RFC 9111 section
    // 4).
    let window = |explicit: Option<Duration>, by_default: Duration| match explicit {
        _ if is_strict => Duration::ZERO,
        Some(explicit) => explicit,
        // I1: a configured window extends a lifetime, and does not replace one.
        None if never_stale || lifetime.duration().is_zero() => Duration::ZERO,
        None => by_default,
    };
    Stored {
        status: response.status,
        received: response.received,
        initial_age: initial_age(response),
        lifetime: lifetime.duration(),
        must_validate,
        never_stale,
        stale_while_revalidate: window(directives.stale_while_revalidate, options.stale_while_revalidate),
        stale_if_error: window(directives.stale_if_error, options.stale_if_error),
        stale_on_disconnect: window(None, options.stale_on_disconnect),
        vary: Vec::new(),
        is_immutable: directives.is_immutable,
        part: None,
        surrogate_fields: surrogate_fields(response.fields),
    }
}

/// Whether a stored response could ever be served: fresh, in a stale window, or after revalidation.
fn is_ever_reused(stored: &Stored, fields: &HeaderMap) -> bool {
    let has_window = !stored.stale_while_revalidate.is_zero() || !stored.stale_if_error.is_zero();
    has_validator(fields) || !stored.must_validate && (stored.lifetime > stored.initial_age || has_window)
}

/// Whether a response with these headers can be revalidated.
pub(crate) fn has_validator(fields: &HeaderMap) -> bool {
    fields.contains_key(header::ETAG) || fields.contains_key(header::LAST_MODIFIED)
}
