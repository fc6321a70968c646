//! The responses to requests that authentication refuses.

use std::fmt::Display;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use metrics::counter;

use crate::body::{self, ResponseBody};
use crate::pipeline::log::RequestLog;
use crate::pipeline::respond::refusal;
use crate::route::RoutedRequest;

/// Why a request is not admitted.
#[derive(Debug)]
pub(in crate::pipeline) struct AuthDenial(Box<DenialParts>);

#[derive(Debug)]
struct DenialParts {
    status: StatusCode,
    /// The `detail` in `Cache-Status`.
    detail: &'static str,
    /// For the client.
    explanation: String,
    /// For the daemon's log. `None` for a normal step of signing in.
    warning: Option<String>,
    headers: HeaderMap,
    /// The body of a forward service's response, which replaces the explanation.
    body: Option<Bytes>,
}

impl AuthDenial {
    pub(super) fn new(status: StatusCode, detail: &'static str, explanation: impl Display) -> Self {
        let (explanation, headers) = (explanation.to_string(), HeaderMap::new());
        Self(Box::new(DenialParts { status, detail, warning: Some(explanation.clone()), explanation, headers, body: None }))
    }

    pub(super) fn missing(explanation: &str, challenge: HeaderValue) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "no-credentials", explanation).with_header(WWW_AUTHENTICATE, challenge).without_warning()
    }

    pub(super) fn invalid(explanation: impl Display, challenge: HeaderValue) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "bad-credentials", explanation).with_header(WWW_AUTHENTICATE, challenge)
    }

    pub(super) fn forbidden(explanation: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, "access-denied", explanation)
    }

    pub(super) fn unusable_identity() -> Self {
        Self::forbidden("the identity has a value that cannot be sent in a header")
    }

    /// Only the log gets `cause`, which may name internal hosts.
    pub(in crate::pipeline) fn unavailable(cause: impl Display) -> Self {
        let mut denial = Self::new(StatusCode::SERVICE_UNAVAILABLE, "auth-unavailable", "the credentials cannot be checked at the moment");
        denial.0.warning = Some(cause.to_string());
        denial
    }

    /// A forward service's own response.
    pub(super) fn relayed(status: StatusCode, headers: HeaderMap, body: Bytes) -> Self {
        Self(Box::new(DenialParts {
            status,
            detail: "access-denied",
            explanation: String::new(),
            warning: None,
            headers,
            body: Some(body),
        }))
    }

    pub(super) fn with_header(mut self, name: http::HeaderName, value: HeaderValue) -> Self {
        self.0.headers.insert(name, value);
        self
    }

    pub(super) fn without_warning(mut self) -> Self {
        self.0.warning = None;
        self
    }

    pub(in crate::pipeline) fn respond(self, request: &RoutedRequest, log: RequestLog) -> Response<ResponseBody> {
        let DenialParts { status, detail, explanation, warning, headers, body } = *self.0;
        counter!("isochrone_proxy_access_refused_total", "origin" => request.origin.name.clone(), "reason" => detail).increment(1);
        let (mut response, cache_status) = refusal(request, status, detail, &explanation);
        if let Some(body) = body.filter(|body| !body.is_empty()) {
            *response.body_mut() = body::whole(body);
        }
        response.headers_mut().extend(headers);
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        match warning {
            Some(warning) => log.finish_failed(response, cache_status, &warning),
            None => log.finish(response, cache_status),
        }
    }
}
