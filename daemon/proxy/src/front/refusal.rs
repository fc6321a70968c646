//! Responses to requests that the listener itself refuses.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use isochrone_http::http1::{begin, put_field};
use isochrone_ident::WallMicros;
use isochrone_listener::meter::refused;

use crate::account::log_refused;
use crate::body::{ResponseBody, whole};
use crate::http1::InvalidRequest;

/// Why a request is refused before it reaches the pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrontRefusal {
    /// It is malformed, ambiguous or too large.
    Invalid(InvalidRequest),
    /// Its headers did not arrive in time.
    HeaderTimeout,
    /// Neither its body nor its end arrived in time.
    BodyTimeout,
    /// The response was 101, but the request had not asked for an upgrade.
    UnrequestedUpgrade,
    /// The connection's certificate does not cover its host.
    Misdirected,
    /// The connection limit is reached.
    TooManyConnections,
}

impl From<InvalidRequest> for FrontRefusal {
    fn from(invalid: InvalidRequest) -> Self {
        Self::Invalid(invalid)
    }
}

impl FrontRefusal {
    /// The status, the reason for metrics and logs, and the explanation for the client.
    const fn parts(self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::Invalid(InvalidRequest::Malformed(why)) => (StatusCode::BAD_REQUEST, "malformed", why),
            Self::Invalid(InvalidRequest::Fragment) => {
                (StatusCode::BAD_REQUEST, "malformed", "a request target must not contain `#`; write `%23` if it belongs to the path")
            }
            Self::Invalid(InvalidRequest::HeadTooLarge) => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "header_bytes", "the request headers are too large or too many")
            }
            Self::Invalid(InvalidRequest::TargetTooLong) => (StatusCode::URI_TOO_LONG, "header_bytes", "the request target is too long"),
            Self::Invalid(InvalidRequest::UnknownCoding | InvalidRequest::NotChunked) => {
                (StatusCode::NOT_IMPLEMENTED, "malformed", "the only supported transfer coding is `chunked`")
            }
            Self::Invalid(InvalidRequest::Connect) => (StatusCode::NOT_IMPLEMENTED, "malformed", "CONNECT is not supported"),
            Self::HeaderTimeout => (StatusCode::REQUEST_TIMEOUT, "header_slow", "timed out reading the request headers"),
            Self::BodyTimeout => (StatusCode::REQUEST_TIMEOUT, "body_slow", "timed out reading the request body"),
            Self::UnrequestedUpgrade => (StatusCode::BAD_GATEWAY, "malformed", "the origin switched protocols without being asked to"),
            Self::Misdirected => {
                (StatusCode::MISDIRECTED_REQUEST, "misdirected", "the certificate of this connection does not cover the requested host")
            }
            Self::TooManyConnections => (StatusCode::SERVICE_UNAVAILABLE, "connections", "too many connections"),
        }
    }

    fn body(status: StatusCode, why: &str) -> String {
        let title = status.canonical_reason().unwrap_or("");
        format!("{{\"type\":\"about:blank\",\"title\":\"{title}\",\"status\":{},\"detail\":\"{why}\"}}\n", status.as_u16())
    }

    /// The response as HTTP/1.1 bytes, with `Connection: close`.
    pub(super) fn bytes(self, now: WallMicros) -> Bytes {
        let (status, _, why) = self.parts();
        let (mut text, body) = (Vec::new(), Self::body(status, why));
        begin(&mut text, status, now, None);
        self.response().headers().iter().for_each(|(name, value)| put_field(&mut text, name.as_str(), value.as_bytes()));
        text.extend_from_slice(format!("content-length: {}\r\nconnection: close\r\n\r\n{body}", body.len()).as_bytes());
        text.into()
    }

    /// The response for a connection that stays open.
    pub(super) fn response(self) -> Response<ResponseBody> {
        let (status, reason, why) = self.parts();
        let mut response = Response::new(whole(Self::body(status, why).into()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        let cache_status = HeaderValue::try_from(format!("isochrone; detail={}", reason.replace('_', "-"))).expect("reasons are ASCII");
        response.headers_mut().insert("cache-status", cache_status);
        response
    }

    /// Counts and logs it.
    pub(super) fn count(self, client: IpAddr) {
        refused(self.parts().1);
        self.log(client);
    }

    /// Logs a refusal that was already counted.
    pub(super) fn log(self, client: IpAddr) {
        let (_, reason, why) = self.parts();
        log_refused(client, reason, &why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_its_date_and_its_reason() {
        let text = String::from_utf8(FrontRefusal::HeaderTimeout.bytes(WallMicros(1_000_000)).to_vec()).expect("text");
        for line in ["HTTP/1.1 408 Request Timeout", "date: Thu, 01 Jan 1970 00:00:01 GMT", "cache-status: isochrone; detail=header-slow"] {
            assert!(text.lines().any(|own| own == line), "{text}");
        }
    }
}
