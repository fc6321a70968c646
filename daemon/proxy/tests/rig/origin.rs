//! Connects the proxy to a scripted origin in memory, and builds exact responses from header lines.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_proxy::upstream::{Io, MemoryNet, Net, Resolved};
use isochrone_test_origin::{Origin, OriginRequest, Reply};

/// A response with these headers, one per line, and this body.
pub(crate) fn respond(status: u16, headers: &str, body: impl AsRef<[u8]>) -> Reply {
    let body = body.as_ref();
    head(status, &format!("content-length: {}\n{headers}", body.len())).then(body)
}

/// A response's status line and headers. The caller appends the body.
pub(crate) fn head(status: u16, headers: &str) -> Reply {
    let lines: String = headers.lines().filter(|line| !line.trim().is_empty()).map(|line| format!("{}\r\n", line.trim())).collect();
    Reply::exact(format!("HTTP/1.1 {status} Scripted\r\n{lines}\r\n"))
}

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 80);

/// An origin that listens in memory, for any number of proxies.
#[derive(Clone)]
pub(crate) struct MemoryOrigin {
    pub(crate) server: Origin,
    net: MemoryNet,
}

impl MemoryOrigin {
    /// The script is boxed so that the accept task is compiled once, and not for each test.
    pub(crate) fn start(script: Box<dyn Fn(&OriginRequest) -> Reply + Send + Sync>) -> Self {
        let net = MemoryNet::default();
        Self { server: Origin::listen(net.listen(ADDRESS), script), net }
    }
}

/// One proxy's network, on which every name and address leads to the origin. It refuses connections while the origin is down.
pub(super) struct OriginNet {
    pub(super) origin: MemoryOrigin,
    pub(super) has_route: AtomicBool,
    /// Connections succeed, and are closed at once.
    pub(super) is_filtered: AtomicBool,
}

impl Net for OriginNet {
    fn resolve(&self, _name: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        let found = Resolved { addresses: vec![ADDRESS.ip()], ttl: Duration::from_secs(60) };
        Box::pin(std::future::ready(Ok(found)))
    }

    fn connect(&self, _to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        if !self.has_route.load(Ordering::Relaxed) {
            return Box::pin(std::future::ready(Err(io::ErrorKind::NetworkUnreachable.into())));
        }
        if self.is_filtered.load(Ordering::Relaxed) {
            return Box::pin(std::future::ready(Ok(Box::new(tokio::io::empty()) as Box<dyn Io>)));
        }
        if self.origin.server.is_down() {
            return Box::pin(std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())));
        }
        self.origin.net.connect(ADDRESS)
    }
}
