//! The client side: from a TCP connection to [`RequestHandler::answer`] and back.
//!
//! ```text
//!   TCP ──> PROXY header ──> TLS ──┬─ HTTP/1.x ──┬─> RequestHandler::try_fast_path (hits)
//!           (load balancers)  SNI  │             └─> RequestHandler::answer
//!                                  └─ HTTP/2 ──────> RequestHandler::answer, one call per stream
//! ```
//!
//! Connections are accepted, spread over threads and drained by the same code as the API's ([`isochrone_listener::accept`]). This module only
//! checks that a request is unambiguous, within the limits, and for a host that the connection's certificate covers. A body has no limit on
//! its length or duration, only on its pauses. Responses are streamed, and an upgraded connection is handed over through
//! [`UpgradeEnd`](crate::UpgradeEnd).
//!
//! A restart refuses no connection if the listening sockets outlive the process ([`ProxyListenerOptions::inherited`]). `SO_REUSEPORT` cannot
//! give that: the kernel resets the connections queued for a socket that closes.

mod certificates;
mod connection;
#[doc(hidden)]
pub mod fuzz;
mod gate;
mod handler;
mod http1;
mod http2;
mod http3;
mod limits;
mod proxy_header;
mod refusal;
mod session;
#[cfg(test)]
mod tests;
mod tunnel;
mod upload;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use handler::DynHandler;
use http::HeaderValue;
use http1::BodyFiles;
use ipnet::IpNet;
use isochrone_ident::WallClock;
use isochrone_listener::accept::Drained;
use isochrone_listener::accept::Listener;
use isochrone_listener::meter::ConnectionMeter;
use isochrone_listener::sockets::ListenError;
use isochrone_listener::sockets::Sockets;

#[allow(deprecated)]
pub use crate::deprecated::GlanceBody;
pub use certificates::Certificates;
pub use gate::Gate;
/// The former name of [`RequestHandler`].
#[doc(hidden)]
pub use handler::RequestHandler as Answerer;
pub use handler::{FastPathBody, RequestHandler, SimpleRequest};
pub use isochrone_tls::CertificateSource;
pub use limits::FrontLimits;

/// Options of a client-facing listener.
pub struct ProxyListenerOptions {
    /// The address. Port 0 picks a free port.
    pub address: SocketAddr,
    /// Threads, each with its own runtime. 0 means one per core.
    pub threads: usize,
    /// Sockets that already listen on the address, such as those from systemd. If empty, the address is bound.
    pub inherited: Vec<TcpListener>,
    /// The certificates for TLS. `None` serves plain HTTP/1.1 and h2c.
    pub tls: Option<Arc<Certificates>>,
    /// Peers whose connections start with a PROXY protocol header. From other peers such a header is an invalid request.
    pub proxy_protocol: Vec<IpNet>,
    /// The limits.
    pub limits: FrontLimits,
    /// The wall clock, for `Date`.
    pub wall: WallClock,
}

/// Serves client connections.
struct FrontServer {
    handler: Box<dyn DynHandler>,
    tls: Option<Arc<Certificates>>,
    proxy_protocol: Vec<IpNet>,
    limits: FrontLimits,
    files: Option<Arc<BodyFiles>>,
    wall: WallClock,
    meter: ConnectionMeter,
    alt_svc: SiteAltSvc,
}

/// The `Alt-Svc` value (RFC 7838) that every response carries, if any.
type SiteAltSvc = Arc<ArcSwapOption<HeaderValue>>;

/// A client-facing listener: HTTP/1.1 and h2c, or HTTP/1.1 and HTTP/2 over TLS. Dropping it closes all connections.
pub struct ProxyListener {
    listener: Listener,
    alt_svc: SiteAltSvc,
}

impl ProxyListener {
    /// Starts listening.
    ///
    /// # Errors
    /// [`ListenError`] if the address cannot be bound. No socket stays open.
    pub fn start<A: RequestHandler>(options: ProxyListenerOptions, handler: A) -> Result<Self, ListenError> {
        let ProxyListenerOptions { address, threads, inherited, .. } = &options;
        let sockets = if inherited.is_empty() { Sockets::bind(*address, *threads)? } else { Sockets::inherit(inherited, *threads)? };
        Self::start_on(sockets, options, handler)
    }

    /// Starts listening on these sockets, whatever the options say about the address and threads.
    ///
    /// # Errors
    /// [`ListenError`] if a thread cannot be started.
    pub fn start_on<A: RequestHandler>(sockets: Sockets, options: ProxyListenerOptions, handler: A) -> Result<Self, ListenError> {
        Self::start_any(sockets, options, Box::new(handler))
    }

    fn start_any(sockets: Sockets, options: ProxyListenerOptions, handler: Box<dyn DynHandler>) -> Result<Self, ListenError> {
        let ProxyListenerOptions { tls, proxy_protocol, limits, wall, .. } = options;
        let alt_svc = SiteAltSvc::default();
        let meter = ConnectionMeter::of("proxy");
        let files = limits.files.clone().map(|options| BodyFiles::new("proxy", options));
        let front = FrontServer { handler, tls, proxy_protocol, limits, files, wall, meter, alt_svc: Arc::clone(&alt_svc) };
        Ok(Self { listener: Listener::start("proxy", sockets, front)?, alt_svc })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Advertises HTTP/3 on this UDP port in the `Alt-Svc` of every response, valid for a day. `None` stops advertising it.
    pub fn advertise_http3(&self, port: Option<u16>) {
        let value = port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok());
        self.alt_svc.store(value.map(Arc::new));
    }

    /// Stops accepting and finishes the accepted requests. Connections that are still open after `within`, such as WebSockets, are closed.
    pub async fn drain(self, within: Duration) -> Drained {
        self.listener.drain(within).await
    }

    /// Like [`Self::drain`], but its threads run until it is dropped. Their upstream connections may serve a proxy's other listeners.
    pub async fn drain_connections(&mut self, within: Duration) -> Drained {
        self.listener.drain_connections(within).await
    }
}

/// Binds an address for this many threads (0 means one per core), for [`ProxyListenerOptions::inherited`]. A caller that keeps the sockets
/// open can pass them to the next process.
///
/// # Errors
/// [`ListenError`] if the address cannot be bound. No socket stays open.
pub fn listening_sockets(address: SocketAddr, threads: usize) -> Result<Vec<TcpListener>, ListenError> {
    Sockets::bind(address, threads).map(|sockets| sockets.into_each().collect())
}
