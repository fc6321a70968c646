//! Who answers the requests of a listener, and whose certificate it has: the API, or the caching proxy.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use rustls::ServerConfig;
use tokio::sync::mpsc;

use super::request::Upload;
use crate::{Api, Tls};

/// Why an answer's body broke off: then it is not sent as if it were whole.
pub type AnswerError = Box<dyn std::error::Error + Send + Sync>;

/// The body of an answer.
pub type AnswerBody = UnsyncBoxBody<Bytes, AnswerError>;

/// Who sent a request.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The other end of the connection.
    pub address: SocketAddr,
    /// The host that the connection's TLS was asked for.
    pub server_name: Option<Arc<str>>,
    /// The way for interim answers.
    pub interim: InterimAnswers,
}

/// Takes answers that are sent before the final one (1xx).
#[derive(Debug, Clone)]
pub struct InterimAnswers(pub(super) mpsc::Sender<Response<()>>);

impl InterimAnswers {
    /// Sends one, unless the client has gone.
    pub fn send(&self, status: StatusCode, fields: HeaderMap) -> BoxFuture<'_, ()> {
        let mut interim = Response::new(());
        (*interim.status_mut(), *interim.headers_mut()) = (status, fields);
        Box::pin(async move {
            // The client may have gone.
            let _ = self.0.send(interim).await;
        })
    }
}

/// Answers requests of HTTP/3.
pub trait Http3Answerer: Send + Sync + 'static {
    /// Answers one. Dropping the future says that the client gave it up.
    fn answer(&self, request: Request<Upload>, peer: Peer) -> BoxFuture<'_, Response<AnswerBody>>;

    /// A receive window for each request, if uploads may stay unread for long. The connection's window is then large enough for all its
    /// requests, so a paused upload does not block the others. With `None` they share a smaller window.
    fn upload_window_bytes(&self) -> Option<u32> {
        None
    }
}

impl Http3Answerer for Api {
    fn answer(&self, request: Request<Upload>, _peer: Peer) -> BoxFuture<'_, Response<AnswerBody>> {
        Box::pin(async move { self.handle(request).await.map(|body| body.map_err(|never| match never {}).boxed_unsync()) })
    }
}

/// Certificates that may be loaded again at any time.
pub trait TlsInForce: Send + Sync + 'static {
    /// The configuration of now; another pointer than last time says that it has changed.
    fn in_force(&self) -> Arc<ServerConfig>;
}

impl TlsInForce for Tls {
    fn in_force(&self) -> Arc<ServerConfig> {
        self.config()
    }
}
