//! Responses that need neither cache nor origin: their reasons and formats.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Method, Response, StatusCode};
use serde_json::json;

use super::DirectResponse;
use super::head::Headers;
use super::target::PathError;
use crate::body::{ResponseBody, empty, whole};

/// Purge methods. This daemon handles them, and they never reach an origin.
pub(super) const PURGES: [&str; 7] = ["PURGE", "BAN", "URIBAN", "PURGEKEYS", "PURGETAGS", "REFRESH", "SOFTPURGE"];
/// The `Allow` value for a refused method.
pub(super) const ALLOWED: HeaderValue = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");
/// The `Retry-After` value, in seconds.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("10");

/// Whether a method is handled before the rules: purges, CONNECT, and TRACE, which would show a client the headers that proxies add for the
/// origin.
pub(super) fn is_handled_locally(method: &Method) -> bool {
    *method == Method::CONNECT || *method == Method::TRACE || PURGES.contains(&method.as_str())
}

/// Why routing refuses a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RouteRefusal {
    #[error("the Host header is missing, repeated or invalid")]
    Host,
    #[error("the Host header does not match the request's authority")]
    HostConflict,
    #[error("no site is served under this host name")]
    UnknownHost,
    #[error("{0}")]
    Path(#[from] PathError),
    #[error("the path is ambiguous: it mixes encoded slashes, doubled slashes or backslashes, which servers read differently")]
    HiddenSlash,
    #[error("the path is ambiguous: some servers read it as one that needs other credentials")]
    OtherAccess,
    #[error("the request is ambiguous: it repeats a parameter or cookie whose value decides which credentials it needs")]
    RepeatedValue,
    #[error("the path would have a dot segment after it is rewritten")]
    RewrittenDots,
    #[error("the request's target is neither a path nor a URL")]
    Target,
    #[error("the request's target is too long")]
    TooLong,
    #[error("proxy loop detected: the origin forwards requests back to this proxy")]
    Loop,
    #[error("this site has no such path")]
    OutsidePrefix,
    #[error("this method is not allowed")]
    Method,
    #[error("this client may not purge")]
    Purge,
    #[error("the site is down for maintenance; please try again later")]
    Maintenance,
}

impl RouteRefusal {
    /// The reason as one token, for `Cache-Status` and the log.
    pub(super) const fn token(self) -> &'static str {
        match self {
            Self::Host => "bad-host",
            Self::HostConflict => "host-conflict",
            Self::UnknownHost => "unknown-host",
            Self::Path(_)
            | Self::HiddenSlash
            | Self::OtherAccess
            | Self::RepeatedValue
            | Self::RewrittenDots
            | Self::Target
            | Self::TooLong => "bad-target",
            Self::OutsidePrefix => "outside-prefix",
            Self::Loop => "loop",
            Self::Method => "method",
            Self::Purge => "purge-refused",
            Self::Maintenance => "maintenance",
        }
    }

    pub(super) const fn status(self) -> StatusCode {
        match self {
            Self::Host
            | Self::HostConflict
            | Self::Path(_)
            | Self::HiddenSlash
            | Self::OtherAccess
            | Self::RepeatedValue
            | Self::RewrittenDots
            | Self::Target => StatusCode::BAD_REQUEST,
            Self::TooLong => StatusCode::URI_TOO_LONG,
            Self::UnknownHost => StatusCode::MISDIRECTED_REQUEST,
            Self::OutsidePrefix => StatusCode::NOT_FOUND,
            Self::Loop => StatusCode::LOOP_DETECTED,
            Self::Method | Self::Purge => StatusCode::METHOD_NOT_ALLOWED,
            Self::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The error format that a client prefers, according to `Accept`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ErrorFormat {
    /// An HTML page, for browsers.
    Page,
    /// A JSON problem (RFC 9457), for programs.
    Problem,
    /// The origin's own page if it has one, otherwise a problem.
    #[default]
    Either,
}

impl ErrorFormat {
    /// The first format that `Accept` names.
    pub(super) fn of(headers: Headers<'_>) -> Self {
        let named = headers.members("accept").find_map(|range| match range.split(';').next().unwrap_or_default().trim() {
            "text/html" | "application/xhtml+xml" => Some(Self::Page),
            kind if kind.ends_with("json") => Some(Self::Problem),
            _ => None,
        });
        named.unwrap_or_default()
    }
}

/// A 503 that concerns the daemon and no site.
pub(crate) fn unavailable(token: &'static str, detail: &str, client: IpAddr, headers: Headers<'_>) -> DirectResponse {
    let response = refuse(StatusCode::SERVICE_UNAVAILABLE, token, detail, ErrorFormat::of(headers), None);
    DirectResponse { response, reason: token, client, origin: None, rule: None }
}

/// Builds the response for `status` in `form`. `own` is the site's own page for it. Clients see `detail`.
pub(super) fn refuse(status: StatusCode, token: &str, detail: &str, form: ErrorFormat, own: Option<&Bytes>) -> Response<ResponseBody> {
    let (kind, body) = match (form, own) {
        (ErrorFormat::Page | ErrorFormat::Either, Some(page)) => ("text/html; charset=utf-8", page.clone()),
        (ErrorFormat::Page, None) => ("text/html; charset=utf-8", plain_page(status, detail).into()),
        (ErrorFormat::Problem, _) | (ErrorFormat::Either, None) => ("application/problem+json", problem(status, token, detail).into()),
    };
    let has_body =
        !status.is_informational() && !matches!(status, StatusCode::NO_CONTENT | StatusCode::RESET_CONTENT | StatusCode::NOT_MODIFIED);
    let mut response = Response::new(if has_body { whole(body) } else { empty() });
    *response.status_mut() = status;
    let headers = response.headers_mut();
    if has_body {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    }
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    match status {
        StatusCode::SERVICE_UNAVAILABLE => drop(headers.insert(RETRY_AFTER, RETRY_SECONDS)),
        StatusCode::METHOD_NOT_ALLOWED => drop(headers.insert(ALLOW, ALLOWED)),
        _ => {}
    }
    response
}

/// The response of `respond` with `respond_body`.
pub(super) fn fixed_response(status: StatusCode, body: &Bytes) -> Response<ResponseBody> {
    let mut response = refuse(status, "", "", ErrorFormat::Page, Some(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// A status's reason phrase as a token, such as `bad-gateway`.
pub(super) fn token_of(status: StatusCode) -> String {
    status.canonical_reason().unwrap_or("error").to_ascii_lowercase().replace(' ', "-")
}

fn is_retryable(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT | StatusCode::TOO_MANY_REQUESTS
    )
}

fn problem(status: StatusCode, token: &str, detail: &str) -> String {
    let problem = json!({
        "type": format!("urn:isochrone:problem:{token}"),
        "title": status.canonical_reason().unwrap_or("Error"),
        "status": status.as_u16(),
        "detail": detail,
        "retryable": is_retryable(status),
    });
    format!("{problem}\n")
}

fn plain_page(status: StatusCode, detail: &str) -> String {
    let title = status.canonical_reason().unwrap_or("Error");
    let detail = detail.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title>\n<body style=\"font-family: sans-serif; margin: 15vh auto; max-width: 40rem; padding: 0 1rem\">\n\
         <h1>{title}</h1>\n<p>{detail}</p>\n</body></html>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(accept: &'static str) -> ErrorFormat {
        ErrorFormat::of(Headers::Map(&http::HeaderMap::from_iter([(http::header::ACCEPT, HeaderValue::from_static(accept))])))
    }

    #[test]
    fn browsers_get_pages_and_programs_get_problems() {
        assert_eq!(form("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"), ErrorFormat::Page);
        assert_eq!(form("application/json, text/html;q=0.1"), ErrorFormat::Problem);
        assert_eq!(form("application/vnd.api+json"), ErrorFormat::Problem);
        assert_eq!(form("*/*"), ErrorFormat::Either);

        let kind = |form, own: Option<&Bytes>| refuse(StatusCode::BAD_GATEWAY, "x", "y", form, own).headers()[CONTENT_TYPE].clone();
        let page = Bytes::from_static(b"<p>");
        assert_eq!(kind(ErrorFormat::Either, Some(&page)), "text/html; charset=utf-8");
        assert_eq!(kind(ErrorFormat::Either, None), "application/problem+json");
        assert_eq!(kind(ErrorFormat::Problem, Some(&page)), "application/problem+json");
        assert_eq!(kind(ErrorFormat::Page, None), "text/html; charset=utf-8");
    }

    #[test]
    fn a_detail_is_text_in_every_form() {
        assert!(plain_page(StatusCode::BAD_GATEWAY, "<script>&").contains("<p>&lt;script&gt;&amp;</p>"));
        let problem: serde_json::Value = serde_json::from_str(&problem(StatusCode::BAD_GATEWAY, "bad-gateway", "\"\n<")).expect("JSON");
        assert_eq!((&problem["detail"], &problem["retryable"]), (&json!("\"\n<"), &json!(true)));
    }
}
