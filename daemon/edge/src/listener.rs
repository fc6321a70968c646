//! Listeners: the client's, one thread and one current-thread runtime a core, and the operator's.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use isochrone_ident::WallMicros;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::accept::{ConnectionServer, Drained, Listener, Phase};
use crate::api::Api;
use crate::body::ResponseBody;
use crate::connection::{self, AlternativeService, ConnectionShared, RequestHandler, bare};
use crate::limits::EdgeLimits;
use crate::meter::ConnectionMeter;
use crate::problem::Kind;
use crate::protocol::Protocol;
use crate::sockets::{ListenError, Sockets};
use crate::tls::{Tls, greet};
use crate::unread::Lent;

/// Where and how to listen.
#[derive(Debug, Clone)]
pub struct ListenerOptions {
    /// The address; port 0 takes a free one.
    pub address: SocketAddr,
    /// Threads of a [`ClientListener`], one runtime each; 0: one a core.
    pub threads: usize,
    /// TLS, or plain HTTP/1.1 and h2c where `None`.
    pub tls: Option<Arc<Tls>>,
    /// The bounds.
    pub limits: EdgeLimits,
}

/// What serves the connections of either listener.
struct HttpServer<H> {
    shared: Arc<ConnectionShared<H>>,
    tls: Option<Arc<Tls>>,
}

impl<H: RequestHandler> HttpServer<H> {
    fn new(name: &'static str, options: &ListenerOptions, handler: H) -> Self {
        let shared = ConnectionShared {
            handler,
            limits: options.limits.clone(),
            meter: ConnectionMeter::of(name),
            alternative: AlternativeService::default(),
        };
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
        let problem = || Kind::NotReady.because("this daemon has as many connections as it takes; nothing was applied");
        self.tls.is_none().then(|| bare(&problem(), self.shared.handler.now()))
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, _peer: SocketAddr, phase: watch::Receiver<Phase>) {
        // Each way has a future of its own size.
        match &self.tls {
            Some(tls) => Box::pin(self.serve_tls(tls, stream, phase)).await,
            None => Box::pin(connection::serve(stream, Protocol::Unknown, Arc::clone(&self.shared), phase)).await,
        }
    }
}

/// The client listener: HTTP/1.1 and h2c, or with TLS HTTP/1.1 and HTTP/2, on one thread and one current-thread runtime a core.
pub struct ClientListener {
    listener: Listener,
    alternative: AlternativeService,
}

impl ClientListener {
    /// Starts to listen.
    ///
    /// # Errors
    /// [`ListenError`] when the address cannot be had; nothing is left open.
    pub fn start(options: &ListenerOptions, api: Api) -> Result<Self, ListenError> {
        let sockets = Sockets::bind(options.address, options.threads)?;
        let server = HttpServer::new("client", options, api);
        let alternative = Arc::clone(&server.shared.alternative);
        Ok(Self { listener: Listener::start("edge", sockets, server)?, alternative })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// From now on every answer tells that HTTP/3 is spoken on this UDP port of the same host (`Alt-Svc`, kept by clients for a day); `None`: no
    /// answer does.
    pub fn advertise_http3(&self, port: Option<u16>) {
        let value = port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok());
        self.alternative.store(value.map(Arc::new));
    }

    /// Accepts nothing new, answers every request that was accepted, and ends. What is not done `within` that time is cut.
    pub async fn drain(self, within: Duration) -> Drained {
        self.listener.drain(within).await
    }
}

/// A listener on the caller's own runtime, for the operator.
pub struct AdminListener(Listener);

impl AdminListener {
    /// Starts to listen. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`ListenError`] when the address cannot be had; nothing is left open.
    pub fn start(options: &ListenerOptions, admin: crate::admin::Admin) -> Result<Self, ListenError> {
        let sockets = Sockets::bind_alone(options.address)?;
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

    fn glance(&self, request: &mut Request<Incoming>) -> Option<Response<ResponseBody>> {
        Self::glance(self, request)
    }

    fn now(&self) -> WallMicros {
        Self::now(self)
    }

    fn answer(&self, request: Request<Lent>) -> BoxFuture<'static, Response<ResponseBody>> {
        Self::answer(self, request)
    }

    fn patience(&self, request: &Request<Incoming>) -> Duration {
        Self::patience(self, request.method(), request.uri().path())
    }
}
