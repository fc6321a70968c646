//! CORS (Fetch Standard, section 3.3): the origins whose web pages may use the API, and the headers that tell browsers so.
//!
//! Other pages cannot read responses, and can send only simple requests. A listed origin may also use credentials that the browser adds,
//! such as a gateway's cookies. `*` does not allow those.

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ALLOW, ORIGIN,
    VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::body::ResponseBody;

/// The request headers that pages may set, in addition to those that a preflight lists.
const ALLOWED_HEADERS: &str = "authorization, cache-control, content-encoding, content-type, idempotency-key, if-match, if-none-match, if-range, \
    isochrone-consistency, isochrone-fence, isochrone-fill, isochrone-session, last-event-id, range, surrogate-key";

/// The response headers that pages may read, in addition to the safelisted ones.
const EXPOSED: HeaderValue = HeaderValue::from_static(
    "accept-ranges, age, allow, cache-status, content-encoding, content-range, date, etag, idempotent-replayed, isochrone-age-ms, \
     isochrone-consistency, isochrone-fence, isochrone-fill, isochrone-path, isochrone-region, isochrone-session, isochrone-stale, link, \
     location, retry-after, www-authenticate",
);

/// How long a browser may cache a preflight, in seconds. This is Chromium's maximum.
const PREFLIGHT_MAX_AGE: HeaderValue = HeaderValue::from_static("7200");

/// Whether `origin` is listed explicitly.
pub(crate) fn is_listed(origins: &[String], origin: &HeaderValue) -> bool {
    origins.iter().any(|own| own.as_bytes() == origin.as_bytes())
}

fn allows_all(origins: &[String]) -> bool {
    origins.iter().any(|own| own == "*")
}

/// The CORS headers for a response to a request from `origin`.
pub(crate) fn response_headers(origins: &[String], origin: Option<&HeaderValue>) -> Vec<(HeaderName, HeaderValue)> {
    let exposed = (ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    let varies = (VARY, HeaderValue::from_static("origin"));
    match origin {
        _ if origins.is_empty() => Vec::new(),
        _ if allows_all(origins) => vec![(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*")), exposed],
        Some(origin) if is_listed(origins, origin) => {
            let credentials = (ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
            vec![varies, (ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()), credentials, exposed]
        }
        _ => vec![varies],
    }
}

/// The response to OPTIONS for a path with the methods in `allow`. A preflight from an allowed origin also gets the CORS permissions.
pub(crate) fn options(origins: &[String], request_headers: &HeaderMap, allow: &str) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let methods = HeaderValue::from_str(allow).unwrap_or(HeaderValue::from_static(""));
    let is_preflight = request_headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let is_allowed = allows_all(origins) || request_headers.get(ORIGIN).is_some_and(|origin| is_listed(origins, origin));
    let headers = response.headers_mut();
    if is_preflight && is_allowed {
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods.clone());
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed_headers(request_headers));
        headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE);
    }
    headers.insert(ALLOW, methods);
    response
}

/// The value of `Access-Control-Allow-Headers`. Libraries add headers that the API ignores, such as those for tracing, so every requested
/// header is allowed.
fn allowed_headers(request_headers: &HeaderMap) -> HeaderValue {
    let own: Vec<&str> = ALLOWED_HEADERS.split(", ").collect();
    let fields = request_headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS).iter().filter_map(|field| field.to_str().ok());
    let names = fields.flat_map(|field| field.split(',')).map(str::trim).filter(|name| !name.is_empty());
    let more = names.filter(|name| !own.iter().any(|own| own.eq_ignore_ascii_case(name)));
    let all: Vec<&str> = own.iter().copied().chain(more).collect();
    HeaderValue::try_from(all.join(", ")).unwrap_or(HeaderValue::from_static(ALLOWED_HEADERS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::ROUTES;

    #[test]
    fn every_header_of_a_route_is_allowed() {
        let allowed_headers: Vec<&str> = ALLOWED_HEADERS.split(", ").collect();
        for field in ROUTES.iter().flat_map(|route| route.operations).flat_map(|operation| operation.headers) {
            assert!(allowed_headers.iter().any(|own| own.eq_ignore_ascii_case(field)), "{field}");
        }
    }
}
