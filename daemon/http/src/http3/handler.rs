//! The request handler and certificate source of an HTTP/3 listener. The API and the caching proxy each provide them.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use isochrone_listener::tls::Tls;
use rustls::ServerConfig;
use tokio::sync::mpsc;

use super::request::Upload;

/// An error in a response body. The stream is then reset, so that the response does not appear complete.
pub type Http3BodyError = Box<dyn std::error::Error + Send + Sync>;

/// A response body.
pub type Http3Body = UnsyncBoxBody<Bytes, Http3BodyError>;

/// The client of a request.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// The server name (SNI) of the TLS handshake.
    pub server_name: Option<Arc<str>>,
    /// The sender for interim responses.
    pub interim: InterimSender,
}

/// Sends interim (1xx) responses before the final one.
#[derive(Debug, Clone)]
pub struct InterimSender(pub(super) mpsc::Sender<Response<()>>);

impl InterimSender {
    /// Sends an interim response, unless the client has disconnected.
    pub fn send(&self, status: StatusCode, fields: HeaderMap) -> BoxFuture<'_, ()> {
        let mut interim = Response::new(());
        (*interim.status_mut(), *interim.headers_mut()) = (status, fields);
        Box::pin(async move {
            // The client may have disconnected.
            let _ = self.0.send(interim).await;
        })
    }
}

/// Handles HTTP/3 requests.
pub trait Http3Handler: Send + Sync + 'static {
    /// Handles a request. The future is dropped if the client cancels the request.
    fn answer(&self, request: Request<Upload>, peer: Peer) -> BoxFuture<'_, Response<Http3Body>>;

    /// A receive window for each request, if uploads may stay unread for long. The connection's window is then large enough for all its
    /// requests, so a paused upload does not block the others. With `None` they share a smaller window.
    fn upload_window_bytes(&self) -> Option<u32> {
        None
    }
}

/// A source of certificates that may be reloaded at any time.
pub trait TlsProvider: Send + Sync + 'static {
    /// The current configuration. A different pointer than on the last call means that it has changed.
    fn in_force(&self) -> Arc<ServerConfig>;
}

impl TlsProvider for Tls {
    fn in_force(&self) -> Arc<ServerConfig> {
        self.config()
    }
}
