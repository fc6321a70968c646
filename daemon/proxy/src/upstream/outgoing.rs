//! A request as upstreams get it: what each try is made from.

use std::sync::Arc;

use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, Version, header};
use hyper::body::Body;
use isochrone_edge::serving::put_field;
use tokio::time::Instant;

use super::connections::{ConnectionIdentity, ConnectionNeed};
use super::interim::UpstreamInterims;
use super::request_body::{KeptBody, SentBody};
use super::retry::is_idempotent;
use super::url::{UpstreamProtocol, UpstreamUrl};
use super::{LentRequest, Sending, UpstreamError};
use crate::body::RequestBody;

/// A request on its way out.
pub(super) struct OutgoingRequest<'a> {
    pub(super) method: Method,
    path: PathAndQuery,
    fields: OutgoingFields<'a>,
    pub(super) body: KeptBody,
    pub(super) sending: Sending,
    pub(super) interim: Arc<UpstreamInterims>,
    /// The protocol that it wants to change to.
    pub(super) upgrade: Option<HeaderValue>,
    expects_continue: bool,
}

enum OutgoingFields<'a> {
    Own(HeaderMap),
    Lent(LentRequest<'a>),
    /// A try has them, and none was kept.
    Taken,
}

impl OutgoingFields<'_> {
    /// All but `Accept-Encoding` are as they are sent.
    const fn held(&self) -> Option<&HeaderMap> {
        match self {
            Self::Own(fields) => Some(fields),
            Self::Lent(request) => Some(&request.head.headers),
            Self::Taken => None,
        }
    }
}

impl<'a> OutgoingRequest<'a> {
    pub(super) fn lent(request: LentRequest<'a>, sending: Sending) -> Self {
        Self {
            upgrade: None,
            expects_continue: false,
            method: request.head.method.clone(),
            path: path_of(request.head),
            fields: OutgoingFields::Lent(request),
            body: KeptBody::NONE,
            sending,
            interim: Arc::default(),
        }
    }

    pub(super) fn new(request: Request<RequestBody>, sending: Sending, now: Instant) -> Self {
        let (mut head, body) = request.into_parts();
        // HTTP/2 is chosen for each connection by itself, and so is nothing to pass on.
        if head.headers.get(header::UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"h2c")) {
            head.headers.remove(header::UPGRADE);
        }
        let path = path_of(&head);
        let body = KeptBody::new(body, now);
        Self {
            upgrade: head.headers.get(header::UPGRADE).cloned(),
            expects_continue: !body.is_empty() && head.headers.contains_key(header::EXPECT),
            method: head.method,
            path,
            fields: OutgoingFields::Own(head.headers),
            body,
            sending,
            interim: Arc::default(),
        }
    }

    /// Whether sending it twice does the same as once.
    pub(super) fn is_idempotent(&self) -> bool {
        is_idempotent(&self.method) && self.upgrade.is_none()
    }

    /// Whether nothing is sent behind its head, and nothing but an answer comes back.
    pub(super) fn has_answer_alone(&self) -> bool {
        self.body.is_empty() && self.upgrade.is_none()
    }

    /// Whether there is still a whole request to send.
    pub(super) fn can_repeat(&self) -> bool {
        self.fields.held().is_some() && self.body.can_repeat()
    }

    /// What it asks of a connection to that upstream.
    pub(super) fn need(&self, url: &UpstreamUrl, tells_client: bool, opened_after: Option<Instant>, now: Instant) -> ConnectionNeed {
        let server_name = || Some(self.host()?.host().trim_start_matches('[').trim_end_matches(']').into());
        let identity = ConnectionIdentity {
            server_name: if url.speech == UpstreamProtocol::Tls { server_name() } else { None },
            client: tells_client.then_some(self.sending.client),
        };
        ConnectionNeed { identity, is_idempotent: self.is_idempotent(), needs_http1: self.upgrade.is_some(), opened_after, since: now }
    }

    fn host(&self) -> Option<Authority> {
        let host = self.fields.held()?.get(header::HOST)?;
        Authority::try_from(host.as_bytes()).ok()
    }

    /// Passes an interim answer on. `100` is for the body that waits for it.
    pub(super) async fn pass(&self, status: StatusCode, fields: HeaderMap) {
        if status == StatusCode::CONTINUE {
            self.body.proceed();
        } else {
            self.sending.interim.send(status, fields).await;
        }
    }

    /// The fields of the next try. `keeps` leaves a copy for the one after it.
    fn take_fields(&mut self, keeps: bool) -> HeaderMap {
        if let OutgoingFields::Lent(LentRequest { head, accept_encoding }) = self.fields {
            let mut fields = head.headers.clone();
            fields.remove(header::ACCEPT_ENCODING);
            fields.extend(accept_encoding.map(|value| (header::ACCEPT_ENCODING, value.clone())));
            return fields;
        }
        let kept = self.fields.held().filter(|_| keeps).cloned().map_or(OutgoingFields::Taken, OutgoingFields::Own);
        if let OutgoingFields::Own(fields) = std::mem::replace(&mut self.fields, kept) { fields } else { HeaderMap::new() }
    }

    /// A head that was not sent after all.
    pub(super) fn restore(&mut self, head: Parts) {
        self.fields = OutgoingFields::Own(head.headers);
    }

    /// The bytes of HTTP/1.1 for one without a body.
    pub(super) fn written(&self, url: &UpstreamUrl) -> Vec<u8> {
        let target = self.path.as_str();
        let prefix = if target == "*" { "" } else { &url.prefix[..] };
        let mut head = Vec::with_capacity(64 + target.len() + self.fields.held().map_or(0, HeaderMap::len) * 48);
        for part in [self.method.as_str(), " ", prefix, target, " HTTP/1.1\r\n"] {
            head.extend_from_slice(part.as_bytes());
        }
        let (mut has_host, lent) = (false, if let OutgoingFields::Lent(request) = self.fields { Some(request) } else { None });
        for (name, value) in self.fields.held().into_iter().flatten() {
            match name.as_str() {
                "transfer-encoding" => {}
                "accept-encoding" if lent.is_some() => {}
                name => {
                    has_host |= name == "host";
                    put_field(&mut head, name, value.as_bytes());
                }
            }
        }
        if let Some(value) = lent.and_then(|request| request.accept_encoding) {
            put_field(&mut head, "accept-encoding", value.as_bytes());
        }
        if !has_host {
            put_field(&mut head, "host", url.authority.as_str().as_bytes());
        }
        head.extend_from_slice(b"\r\n");
        head
    }

    /// The request for HTTP/1.1.
    pub(super) fn http1(&mut self, url: &UpstreamUrl, keeps: bool) -> Result<Request<SentBody>, UpstreamError> {
        let mut request = Request::new(self.body.send(self.expects_continue));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from(self.path(url)?);
        *request.headers_mut() = self.take_fields(keeps);
        let has_length = request.headers().contains_key(header::CONTENT_LENGTH);
        let fields = request.headers_mut();
        if self.upgrade.is_some() {
            fields.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        }
        if !fields.contains_key(header::HOST) {
            fields.insert(header::HOST, authority_field(url));
        }
        // Without a length hyper sends no body with these methods, unless it is told the coding.
        let is_unknown = request.body().size_hint().exact().is_none() && !has_length;
        if is_unknown && matches!(self.method, Method::GET | Method::HEAD) {
            request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        Ok(request)
    }

    /// The request for HTTP/2.
    pub(super) fn http2(&mut self, url: &UpstreamUrl, keeps: bool) -> Result<Request<SentBody>, UpstreamError> {
        let authority = self.host().unwrap_or_else(|| url.authority.clone());
        let uri = Uri::builder().scheme(url.scheme()).authority(authority).path_and_query(self.path(url)?).build();
        let mut request = Request::new(self.body.send(self.expects_continue));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = uri.map_err(|error| UpstreamError::Unreachable(error.to_string()))?;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.take_fields(keeps);
        let fields = request.headers_mut();
        for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
            fields.remove(name);
        }
        // gRPC servers refuse requests without it, and trailers are passed on in any case.
        fields.insert(header::TE, HeaderValue::from_static("trailers"));
        Ok(request)
    }

    /// The target's path behind the upstream's own.
    fn path(&self, url: &UpstreamUrl) -> Result<PathAndQuery, UpstreamError> {
        if url.prefix.is_empty() || self.path.as_str() == "*" {
            return Ok(self.path.clone());
        }
        let path = format!("{}{}", url.prefix, self.path);
        PathAndQuery::try_from(path).map_err(|error| UpstreamError::Unreachable(format!("the path with {}: {error}", url.prefix)))
    }

    /// What the same upstream is found by, for balancing.
    pub(super) fn target(&self) -> &[u8] {
        self.path.as_str().as_bytes()
    }

    /// The value of a cookie.
    pub(super) fn cookie(&self, name: &str) -> Option<&[u8]> {
        let lines = self.fields.held()?.get_all(header::COOKIE).iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies.find_map(|cookie| cookie.trim_ascii_start().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }
}

fn path_of(head: &Parts) -> PathAndQuery {
    head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"))
}

fn authority_field(url: &UpstreamUrl) -> HeaderValue {
    HeaderValue::from_str(url.authority.as_str()).expect("an authority has no odd characters")
}
