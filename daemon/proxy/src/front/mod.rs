//! The visitors' side: from a connection to [`Answerer::answer`] and back.
//!
//! ```text
//!   TCP ──> PROXY header ──> TLS ──┬─ HTTP/1.1 ──> hits: Answerer::glance, out of the buffer and into it
//!           (from balancers)  SNI  │                ├─ other requests that are all there: relay
//!                                  │                │                │
//!                                  │                └─ rest: hyper ──┤
//!                                  └─ HTTP/2 ────> h2, by stream ────┴──> Answerer::answer
//! ```
//!
//! - What comes in: connections, accepted, shared out among threads and drained by the same parts as those of the API ([`isochrone_edge::serving`]).
//! - What is decided: whether a request has one meaning, is within the bounds, and is for a host of the connection's certificate. Nothing else: there is no limit to the length of a body
//!   or to the time that one takes, only to silence.
//! - What goes out: answers, each part as soon as it is there; interim answers before them; and connections that change their protocol, as an [`UpgradeEnd`](crate::UpgradeEnd).
//!
//! A restart refuses nobody if the listening sockets outlive the process ([`ProxyListenerOptions::inherited`]). Two processes that listen side by side by SO_REUSEPORT would not do: what the
//! kernel has queued for the socket of the one that ends is reset.

mod answerer;
mod certificates;
mod connection;
#[doc(hidden)]
pub mod fuzz;
mod gate;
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

use answerer::AnyAnswerer;
use arc_swap::ArcSwapOption;
use http::HeaderValue;
use http1::BodyFiles;
use ipnet::IpNet;
use isochrone_edge::serving::{Listener, Sockets};
use isochrone_edge::{ConnectionMeter, Drained, ListenError, WallClock};

pub use answerer::{Answerer, GlanceBody, SimpleRequest};
pub use certificates::{CertificateSource, Certificates};
pub use gate::Gate;
pub use limits::FrontLimits;

/// Where and how to listen for visitors.
pub struct ProxyListenerOptions {
    /// The address; port 0 takes a free one.
    pub address: SocketAddr,
    /// Threads, one runtime each; 0: one a core.
    pub threads: usize,
    /// Sockets that listen on that address already and that somebody else keeps open as well, such as the service manager. None: the address is bound.
    pub inherited: Vec<TcpListener>,
    /// TLS, or plain HTTP/1.1 and h2c where `None`.
    pub tls: Option<Arc<Certificates>>,
    /// Peers whose connections begin with a header of the PROXY protocol. From all others it is no request.
    pub proxy_protocol: Vec<IpNet>,
    /// The bounds.
    pub limits: FrontLimits,
    /// The wall clock, for `Date`.
    pub wall: WallClock,
}

/// Serves the connections of visitors.
struct FrontServer {
    answerer: Box<dyn AnyAnswerer>,
    tls: Option<Arc<Certificates>>,
    proxy_protocol: Vec<IpNet>,
    limits: FrontLimits,
    files: Option<Arc<BodyFiles>>,
    wall: WallClock,
    meter: ConnectionMeter,
    alt_svc: SiteAltSvc,
}

/// Where else the same is served, as every answer tells it (`Alt-Svc`, RFC 7838); `None`: nowhere.
type SiteAltSvc = Arc<ArcSwapOption<HeaderValue>>;

/// A listener for visitors: HTTP/1.1 and h2c, or with TLS HTTP/1.1 and HTTP/2. Dropping it cuts everything.
pub struct ProxyListener {
    listener: Listener,
    alt_svc: SiteAltSvc,
}

impl ProxyListener {
    /// Starts to listen.
    ///
    /// # Errors
    /// [`ListenError`] when the address cannot be had; nothing is left open.
    pub fn start<A: Answerer>(options: ProxyListenerOptions, answerer: A) -> Result<Self, ListenError> {
        Self::start_any(options, Box::new(answerer))
    }

    fn start_any(options: ProxyListenerOptions, answerer: Box<dyn AnyAnswerer>) -> Result<Self, ListenError> {
        let ProxyListenerOptions { address, threads, inherited, tls, proxy_protocol, limits, wall } = options;
        let sockets = if inherited.is_empty() { Sockets::bind(address, threads)? } else { Sockets::inherit(&inherited, threads)? };
        let alt_svc = SiteAltSvc::default();
        let meter = ConnectionMeter::of("proxy");
        let files = limits.files.clone().map(|options| BodyFiles::new("proxy", options));
        let front = FrontServer { answerer, tls, proxy_protocol, limits, files, wall, meter, alt_svc: Arc::clone(&alt_svc) };
        Ok(Self { listener: Listener::start("proxy", sockets, front)?, alt_svc })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// From now on every answer tells that HTTP/3 is spoken on this UDP port of the same host (`Alt-Svc`, kept by visitors for a day); `None`: no answer does.
    pub fn advertise_http3(&self, port: Option<u16>) {
        let value = port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok());
        self.alt_svc.store(value.map(Arc::new));
    }

    /// Accepts nothing new, answers every request that was accepted, and ends. What is not done `within` that time is cut, connections that speak another protocol among them.
    pub async fn drain(self, within: Duration) -> Drained {
        self.listener.drain(within).await
    }
}

/// Binds an address for so many threads (0: one a core), for [`ProxyListenerOptions::inherited`]: whoever keeps these sockets open besides can hand them to the next process.
///
/// # Errors
/// [`ListenError`] when the address cannot be had; nothing is left open.
pub fn listening_sockets(address: SocketAddr, threads: usize) -> Result<Vec<TcpListener>, ListenError> {
    Sockets::bind(address, threads).map(|sockets| sockets.into_each().collect())
}
