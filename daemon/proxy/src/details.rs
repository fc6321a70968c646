//! Carries the extensions of [`crate::message`] where only headers fit: in a cache entry, and to another daemon.
//!
//! An entry keeps them in [`Stored::surrogate_fields`], which clients never get. These names are never read from a client's or an origin's
//! headers.

use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use hyper::ext::ReasonPhrase;
use isochrone_freshness::Stored;

use crate::http1::{HeaderCase, RawTarget};
use crate::message::PreferredUpstream;

pub(crate) const CASE: HeaderName = HeaderName::from_static("isochrone-case");
pub(crate) const REASON: HeaderName = HeaderName::from_static("isochrone-reason");
const TARGET: HeaderName = HeaderName::from_static("isochrone-target");
const UPSTREAM: HeaderName = HeaderName::from_static("isochrone-upstream");

pub(crate) fn to_headers(extensions: &Extensions) -> HeaderMap {
    let value = |bytes: &[u8]| HeaderValue::from_bytes(bytes).ok();
    let details = [
        (CASE, extensions.get().and_then(HeaderCase::to_value)),
        (REASON, extensions.get::<ReasonPhrase>().and_then(|reason| value(reason.as_bytes()))),
        (TARGET, extensions.get::<RawTarget>().and_then(|target| value(&target.0))),
        (UPSTREAM, extensions.get::<PreferredUpstream>().and_then(|upstream| value(upstream.0.as_bytes()))),
    ];
    let mut headers = HeaderMap::new();
    details.into_iter().filter_map(|(name, value)| Some((name, value?))).for_each(|(name, value)| drop(headers.insert(name, value)));
    headers
}

pub(crate) fn from_headers(headers: &HeaderMap) -> Extensions {
    let mut extensions = Extensions::new();
    for (name, value) in headers {
        if name == CASE {
            extensions.insert(HeaderCase::from_value(value));
        } else if let Some(reason) = (name == REASON).then(|| ReasonPhrase::try_from(value.as_bytes()).ok()).flatten() {
            extensions.insert(reason);
        } else if name == TARGET && !value.as_bytes().iter().any(u8::is_ascii_whitespace) {
            extensions.insert(RawTarget(value.as_bytes().to_vec().into()));
        } else if let Some(url) = (name == UPSTREAM).then(|| value.to_str().ok()).flatten() {
            extensions.insert(PreferredUpstream(url.into()));
        }
    }
    extensions
}

/// The upstream that a large file came from.
pub(crate) fn upstream(stored: &Stored) -> Option<PreferredUpstream> {
    Some(PreferredUpstream(stored.surrogate_fields.get(UPSTREAM)?.to_str().ok()?.into()))
}

/// Takes the details out of an entry, and leaves the origin's own surrogate headers.
pub(crate) fn take(stored: &mut Stored) -> HeaderMap {
    [CASE, REASON, UPSTREAM].into_iter().filter_map(|name| stored.surrogate_fields.remove(&name).map(|value| (name, value))).collect()
}
