//! What visitors are told whose requests get no further than the connection.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use isochrone_edge::refused;
use isochrone_edge::serving::{begin, put_field};
use isochrone_ident::WallMicros;

use crate::account::log_refused;
use crate::body::{ResponseBody, whole};

/// Why a request is refused before anybody looks at it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrontRefusal {
    /// It is not HTTP, or two readers could understand it differently.
    Malformed(&'static str),
    /// Its head is beyond the bounds.
    HeadTooLarge,
    /// Its first line is.
    TargetTooLong,
    /// Its head did not come in time.
    TooSlow,
    /// Its body did not come.
    Silent,
    /// A transfer coding other than `chunked`.
    UnknownCoding,
    /// CONNECT: this is no forward proxy.
    Tunnel,
    /// The answer was 101, and the request had not asked for that.
    NotAsked,
    /// The connection's certificate is not for that host.
    Misdirected,
    /// There are too many connections.
    Full,
}

impl FrontRefusal {
    pub(super) const FRAGMENT: Self = Self::Malformed("a request's target has no `#`; one that belongs to the path is written `%23`");

    const fn parts(self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::Malformed(why) => (StatusCode::BAD_REQUEST, "malformed", why),
            Self::HeadTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "header_bytes", "the request's header fields are too large or too many")
            }
            Self::TargetTooLong => (StatusCode::URI_TOO_LONG, "header_bytes", "the request's target is too long"),
            Self::TooSlow => (StatusCode::REQUEST_TIMEOUT, "header_slow", "the request's header came too slowly"),
            Self::Silent => (StatusCode::REQUEST_TIMEOUT, "body_slow", "the request did not end in time"),
            Self::UnknownCoding => (StatusCode::NOT_IMPLEMENTED, "malformed", "the only transfer coding that is known here is `chunked`"),
            Self::Tunnel => (StatusCode::NOT_IMPLEMENTED, "malformed", "no tunnels are made here"),
            Self::NotAsked => (StatusCode::BAD_GATEWAY, "malformed", "the origin changed to another protocol, which was not asked for"),
            Self::Misdirected => {
                (StatusCode::MISDIRECTED_REQUEST, "misdirected", "the certificate of this connection is not for the host of the request")
            }
            Self::Full => (StatusCode::SERVICE_UNAVAILABLE, "connections", "there are as many connections as are taken"),
        }
    }

    fn body(status: StatusCode, why: &str) -> String {
        let title = status.canonical_reason().unwrap_or("");
        format!("{{\"type\":\"about:blank\",\"title\":\"{title}\",\"status\":{},\"detail\":\"{why}\"}}\n", status.as_u16())
    }

    /// The bytes of an HTTP/1.1 answer that ends its connection.
    pub(super) fn bytes(self, now: WallMicros) -> Bytes {
        let (status, _, why) = self.parts();
        let (mut text, body) = (Vec::new(), Self::body(status, why));
        begin(&mut text, status, now, None);
        self.response().headers().iter().for_each(|(name, value)| put_field(&mut text, name.as_str(), value.as_bytes()));
        text.extend_from_slice(format!("content-length: {}\r\nconnection: close\r\n\r\n{body}", body.len()).as_bytes());
        text.into()
    }

    /// An answer after which the connection goes on.
    pub(super) fn response(self) -> Response<ResponseBody> {
        let (status, reason, why) = self.parts();
        let mut response = Response::new(whole(Self::body(status, why).into()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        let told = HeaderValue::try_from(format!("isochrone; detail={}", reason.replace('_', "-"))).expect("reasons are ASCII");
        response.headers_mut().insert("cache-status", told);
        response
    }

    /// Counts and logs it.
    pub(super) fn count(self, client: IpAddr) {
        refused(self.parts().1);
        self.log(client);
    }

    /// Logs one that is counted already.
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
        let text = String::from_utf8(FrontRefusal::TooSlow.bytes(WallMicros(1_000_000)).to_vec()).expect("text");
        for line in ["HTTP/1.1 408 Request Timeout", "date: Thu, 01 Jan 1970 00:00:01 GMT", "cache-status: isochrone; detail=header-slow"] {
            assert!(text.lines().any(|own| own == line), "{text}");
        }
    }
}
