//! The client listener, with a thread and a runtime per core, and the admin listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use isochrone_http::limits::EdgeLimits;
use isochrone_http::protocol::Protocol;
use isochrone_ident::WallMicros;
use isochrone_listener::accept::{ConnectionServer, Drained, Listener, Phase};
use isochrone_listener::meter::ConnectionMeter;
use isochrone_listener::sockets::{ListenError, Sockets};
use isochrone_listener::tls::{Tls, greet};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::api::Api;
use crate::body::ResponseBody;
use crate::connection::{self, AltSvc, ConnectionShared, RequestHandler, closing_response};
use crate::problem::Kind;
use crate::upload::RequestBody;

/// Where and how to listen.
#[derive(Debug, Clone)]
pub struct ListenerOptions {
    /// The address. Port 0 picks a free port.
    pub address: SocketAddr,
    /// The threads of a [`ClientListener`], each with its own runtime. 0 means one per core.
    pub threads: usize,
    /// The TLS configuration, or `None` for cleartext HTTP/1.1 and h2c.
    pub tls: Option<Arc<Tls>>,
    /// The limits.
    pub limits: EdgeLimits,
}

/// Serves the connections of either listener.
struct HttpServer<H> {
    shared: Arc<ConnectionShared<H>>,
    tls: Option<Arc<Tls>>,
}

impl<H: RequestHandler> HttpServer<H> {
    fn new(name: &'static str, options: &ListenerOptions, handler: H) -> Self {
        let shared =
            ConnectionShared { handler, limits: options.limits.clone(), meter: ConnectionMeter::of(name), alt_svc: AltSvc::default() };
        Self { shared: Arc::new(shared), tls: options.tls.clone() }
    }

    async fn serve_tls(&self, tls: &Tls, stream: TcpStream, phase: watch::Receiver<Phase>) {
        let Some(stream) = greet(tls.acceptor().accept(stream), self.shared.limits.tls_handshake, &self.shared.meter).await else { return };
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
        let protocol = if is_http2 { Protocol::Http2 } else { Protocol::Http1 };
        Box::pin(connection::serve(stream, protocol, Arc::clone(&self.shared), phase)).await;
    }
}

impl<H: RequestHandler> ConnectionServer for HttpServer<H> {
    fn meter(&self) -> &ConnectionMeter {
        &self.shared.meter
    }

    fn connections_max(&self) -> usize {
        self.shared.limits.connections
    }

    fn turned_away(&self) -> Option<Bytes> {
        let problem = || Kind::NotReady.because("this daemon has reached its connection limit; nothing was applied");
        self.tls.is_none().then(|| closing_response(&problem(), self.shared.handler.now()))
    }

    /// A listing may wait for the disk.
    fn may_block(&self) -> bool {
        true
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, _peer: SocketAddr, phase: watch::Receiver<Phase>) {
        // Box each branch, so that a connection allocates only the future that it uses.
        match &self.tls {
            Some(tls) => Box::pin(self.serve_tls(tls, stream, phase)).await,
            None => Box::pin(connection::serve(stream, Protocol::Unknown, Arc::clone(&self.shared), phase)).await,
        }
    }
}

/// The client listener: HTTP/1.1 and h2c, or HTTP/1.1 and HTTP/2 with TLS. Each core has a thread and a runtime.
pub struct ClientListener {
    listener: Listener,
    alt_svc: AltSvc,
}

impl ClientListener {
    /// Starts to listen.
    ///
    /// # Errors
    /// [`ListenError`] if the address cannot be bound. Nothing is left open.
    pub fn start(options: &ListenerOptions, api: Api) -> Result<Self, ListenError> {
        Self::start_on(Sockets::bind(options.address, options.threads)?, options, api)
    }

    /// Starts to listen on sockets that are bound already.
    ///
    /// # Errors
    /// [`ListenError`] if they cannot be used.
    pub fn start_on(sockets: Sockets, options: &ListenerOptions, api: Api) -> Result<Self, ListenError> {
        let server = HttpServer::new("client", options, api);
        let alt_svc = Arc::clone(&server.shared.alt_svc);
        Ok(Self { listener: Listener::start("edge", sockets, server)?, alt_svc })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Advertises HTTP/3 on this UDP port of the same host in every later response (`Alt-Svc`, which clients cache for a day). `None` stops
    /// advertising it.
    pub fn advertise_http3(&self, port: Option<u16>) {
        let value = port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok());
        self.alt_svc.store(value.map(Arc::new));
    }

    /// Stops accepting, completes every accepted request, and shuts down. Connections that are still open after `within` are closed.
    pub async fn drain(self, within: Duration) -> Drained {
        self.listener.drain(within).await
    }
}

/// The admin listener. It runs on the caller's runtime.
pub struct AdminListener(Listener);

impl AdminListener {
    /// Starts to listen. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`ListenError`] if the address cannot be bound. Nothing is left open.
    pub fn start(options: &ListenerOptions, admin: crate::admin::Admin) -> Result<Self, ListenError> {
        Self::start_on(Sockets::bind_alone(options.address)?, options, admin)
    }

    /// Starts to listen on sockets that are bound already. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`ListenError`] if they cannot be used.
    pub fn start_on(sockets: Sockets, options: &ListenerOptions, admin: crate::admin::Admin) -> Result<Self, ListenError> {
        Listener::start_here(sockets, HttpServer::new("admin", options, admin)).map(Self)
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// As [`ClientListener::drain`].
    pub async fn drain(self, within: Duration) -> Drained {
        self.0.drain(within).await
    }
}

impl RequestHandler for Api {
    fn api(&self) -> Option<&Self> {
        Some(self)
    }

    fn now(&self) -> WallMicros {
        Self::now(self)
    }

    fn respond<B: RequestBody>(&self, request: Request<B>) -> BoxFuture<'static, Response<ResponseBody>> {
        Self::respond(self, request)
    }
}
