//! A request on its way to an upstream. Every attempt is built from it.

use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{Extensions, HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, Version, header};
use tokio::time::Instant;

use super::connections::{ConnectionIdentity, ConnectionNeed};
use super::error::ExchangeError;
use super::http2::SHARED_UPLOAD_BYTES;
use super::pinned::ConnectionOwner;
use super::request_body::{ReplayBody, SentBody};
use super::retry::is_idempotent;
use super::url::{UpstreamProtocol, UpstreamUrl};
use super::{BorrowedRequest, Sending};
use crate::body::RequestBody;
use crate::http1::{Framing, HeadWriter, has_token, parse_length};

pub(super) struct OutgoingRequest<'a> {
    head: OutgoingHead<'a>,
    pub(super) body: ReplayBody,
    pub(super) sending: Sending,
    /// The protocol that the request wants to switch to.
    pub(super) upgrade: Option<HeaderValue>,
    pub(super) owner: ConnectionOwner,
}

enum OutgoingHead<'a> {
    Owned(Parts),
    Borrowed(BorrowedRequest<'a>),
}

impl<'a> OutgoingRequest<'a> {
    pub(super) fn borrowed(request: BorrowedRequest<'a>, sending: Sending) -> Self {
        let owner = ConnectionOwner::of(request.head, sending.client);
        Self { head: OutgoingHead::Borrowed(request), body: ReplayBody::NONE, sending, upgrade: None, owner }
    }

    pub(super) fn new(request: Request<RequestBody>, sending: Sending) -> Self {
        let (mut head, body) = request.into_parts();
        let mut upgrade = head.headers.get(header::UPGRADE).cloned();
        // Each hop chooses its own HTTP version.
        if upgrade.take_if(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"h2c")).is_some() {
            head.headers.remove(header::UPGRADE);
        }
        let owner = ConnectionOwner::of(&head, sending.client);
        Self { head: OutgoingHead::Owned(head), body: ReplayBody::new(body), sending, upgrade, owner }
    }

    const fn head(&self) -> &Parts {
        match &self.head {
            OutgoingHead::Owned(head) => head,
            OutgoingHead::Borrowed(request) => request.head,
        }
    }

    pub(super) const fn method(&self) -> &Method {
        &self.head().method
    }

    pub(super) const fn extensions(&self) -> &Extensions {
        &self.head().extensions
    }

    /// Whether sending it twice has the same effect as sending it once.
    pub(super) fn is_idempotent(&self) -> bool {
        is_idempotent(self.method()) && self.upgrade.is_none()
    }

    /// Whether the whole request can still be sent.
    pub(super) fn can_retry(&self) -> bool {
        self.body.can_retry()
    }

    /// What it needs of a connection to this upstream.
    pub(super) fn need(&self, url: &UpstreamUrl, sends_proxy_header: bool, opened_after: Option<Instant>, now: Instant) -> ConnectionNeed {
        let server_name = || Some(self.host()?.host().trim_start_matches('[').trim_end_matches(']').into());
        let identity = ConnectionIdentity {
            server_name: if url.protocol == UpstreamProtocol::Tls { server_name() } else { None },
            client: sends_proxy_header.then_some(self.sending.client),
        };
        ConnectionNeed {
            identity,
            is_idempotent: self.is_idempotent(),
            is_upgrade: self.upgrade.is_some(),
            owner: self.owner.clone(),
            opened_after,
            since: now,
            upload_bytes: self.upload_bytes(),
            has_large_window: false,
        }
    }

    /// How much of an HTTP/2 upstream's connection window the body could block if the application does not read it.
    fn upload_bytes(&self) -> u32 {
        let is_grpc = || self.head().headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        match self.body_framing() {
            Framing::Length(length) => u32::try_from(length).unwrap_or(u32::MAX).min(SHARED_UPLOAD_BYTES),
            // gRPC calls never announce a length and are meant to be multiplexed. They count as small, which keeps them apart from large uploads.
            _ if is_grpc() => 1,
            _ => SHARED_UPLOAD_BYTES,
        }
    }

    fn body_framing(&self) -> Framing {
        let declared = || parse_length(self.head().headers.get(header::CONTENT_LENGTH)?.as_bytes());
        self.body.length().or_else(declared).map_or(Framing::Chunked, Framing::Length)
    }

    pub(super) fn host_header(&self) -> Option<&HeaderValue> {
        self.head().headers.get(header::HOST)
    }

    fn host(&self) -> Option<Authority> {
        Authority::try_from(self.host_header()?.as_bytes()).ok()
    }

    /// Passes an interim response to the client. A 100 releases the body instead; the listener sends its own 100 when the body is read.
    pub(super) async fn forward_interim(&self, status: StatusCode, headers: HeaderMap) {
        if status == StatusCode::CONTINUE {
            self.body.proceed();
        } else if status != StatusCode::SWITCHING_PROTOCOLS {
            self.sending.interim.send(status, headers).await;
        }
    }

    /// The body for a new attempt.
    pub(super) fn send_body(&self) -> SentBody {
        let expects_continue = || self.head().headers.get_all(header::EXPECT).iter().any(|line| has_token(line.as_bytes(), "100-continue"));
        self.body.send(!self.body.is_empty() && expects_continue())
    }

    /// The request line and headers for HTTP/1.1, and the framing that they announce.
    pub(super) fn http1_head(&self, url: &UpstreamUrl) -> (Vec<u8>, Framing) {
        let (head, target) = (self.head(), self.target());
        let mut out = Vec::with_capacity(64 + target.len() + head.headers.len() * 64);
        let prefix = match (target, url.prefix.as_str()) {
            ("*", _) => "",
            (_, "") if target.starts_with('?') => "/",
            (_, prefix) => prefix,
        };
        let mut writer = HeadWriter::request(&mut out, &head.method, prefix, target, &head.extensions);
        let borrowed = if let OutgoingHead::Borrowed(request) = self.head { Some(request) } else { None };
        let mut has_host = false;
        writer.headers(&head.headers, |name| {
            has_host |= name == "host";
            !(borrowed.is_some() && name == "accept-encoding" || self.upgrade.is_some() && name == "connection")
        });
        if let Some(value) = borrowed.and_then(|request| request.accept_encoding) {
            writer.header("accept-encoding", value.as_bytes());
        }
        if !has_host {
            writer.header("host", url.authority.as_str().as_bytes());
        }
        if self.upgrade.is_some() {
            writer.header("connection", b"upgrade");
        }
        let framing = self.body_framing();
        // HTTP/2 and 3 need no length for an empty POST, but many HTTP/1.1 servers respond with 411 without one.
        let needs_length = head.version > Version::HTTP_11 && matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        let is_announced = framing != Framing::Length(0) || needs_length || head.headers.contains_key(header::CONTENT_LENGTH);
        writer.finish(is_announced.then_some(framing));
        (out, framing)
    }

    /// The request headers for HTTP/2. A raw target is sent percent-encoded, because `h2` takes only a [`Uri`].
    pub(super) fn http2_head(&self, url: &UpstreamUrl) -> Result<Request<()>, ExchangeError> {
        let authority = self.host().unwrap_or_else(|| url.authority.clone());
        let uri = Uri::builder().scheme(url.scheme()).authority(authority);
        let uri = match self.head().uri.path_and_query() {
            Some(target) if url.prefix.is_empty() || target == "*" => uri.path_and_query(target.clone()),
            _ => uri.path_and_query(format!("{}{}", url.prefix, self.target())),
        };
        let mut request = Request::new(());
        *request.method_mut() = self.method().clone();
        *request.uri_mut() =
            uri.build().map_err(|error| ExchangeError::Client(format!("the request target is not valid in HTTP/2: {error}")))?;
        *request.version_mut() = Version::HTTP_2;
        let headers = request.headers_mut();
        headers.clone_from(&self.head().headers);
        if let OutgoingHead::Borrowed(BorrowedRequest { accept_encoding, .. }) = self.head {
            headers.remove(header::ACCEPT_ENCODING);
            headers.extend(accept_encoding.map(|value| (header::ACCEPT_ENCODING, value.clone())));
        }
        for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
            headers.remove(name);
        }
        // gRPC servers refuse requests without it, and trailers are always passed on.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        Ok(request)
    }

    /// The path and query.
    pub(super) fn target(&self) -> &str {
        self.head().uri.path_and_query().map_or("/", PathAndQuery::as_str)
    }

    /// The value of a cookie.
    pub(super) fn cookie(&self, name: &str) -> Option<&[u8]> {
        let lines = self.head().headers.get_all(header::COOKIE).iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies.find_map(|cookie| cookie.trim_ascii_start().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }
}
