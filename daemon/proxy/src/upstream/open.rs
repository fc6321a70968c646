//! Opens a connection to an upstream: DNS, TCP or a Unix socket, the PROXY header, TLS, and the negotiated HTTP version.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::capacity::ConnectionPermit;
use super::connections::{ConnectionFacts, ConnectionNeed, UpstreamConnection, own_lane};
use super::dial::{dial, order};
use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::names::{UpstreamEndpoint, UpstreamNames};
use super::tls::UpstreamTlsFiles;
use super::url::{UpstreamProtocol, UpstreamUrl};
use super::wire::UpstreamWire;
use super::{Io, Net, Tunnels, proxy_protocol, unix_socket};

/// How long to wait for new addresses when the old ones are unreachable.
const RENEWAL_MAX: Duration = Duration::from_secs(1);

/// An upstream that other daemons connect to.
pub(super) struct TunnelRoute {
    pub(super) tunnels: Arc<dyn Tunnels>,
    pub(super) site: String,
    pub(super) url: String,
}

/// Everything needed to open connections to one upstream.
pub(super) struct ConnectionOpener {
    pub(super) net: Arc<dyn Net>,
    pub(super) url: UpstreamUrl,
    pub(super) names: Arc<UpstreamNames>,
    pub(super) tunnel: Option<TunnelRoute>,
    /// `None` for an upstream without TLS.
    pub(super) tls: Option<Arc<UpstreamTlsFiles>>,
    pub(super) send_proxy: u8,
    /// Seeds the order of addresses, and is incremented by each connection.
    pub(super) seed: AtomicU64,
    /// The address family that last succeeded is tried first.
    pub(super) starts_with_v4: AtomicBool,
}

impl ConnectionOpener {
    /// Opens a connection for this need.
    ///
    /// # Errors
    /// Why it failed. No part of the request was sent.
    pub(super) async fn open(
        &self,
        need: &ConnectionNeed,
        slot: ConnectionPermit,
        connect_timeout: Duration,
    ) -> Result<(UpstreamConnection, ConnectionFacts), String> {
        let epoch = self.names.epoch();
        let (address, mut io) = self.reach(connect_timeout).await?;
        if self.send_proxy > 0 {
            let header = proxy_protocol::header(self.send_proxy, need.identity.client, address);
            io.write_all(&header).await.map_err(|error| format!("cannot send the PROXY header: {error}"))?;
        }
        let (io, is_http2) = match &self.tls {
            None => (io, self.url.protocol == UpstreamProtocol::PlainHttp2),
            Some(tls) => {
                let name = need.identity.server_name.as_deref().unwrap_or(&self.url.host);
                let (stream, is_http2) = tls.load()?.connect(io, name, need.needs_own_connection()).await?;
                (Box::new(stream) as Box<dyn Io>, is_http2)
            }
        };
        let wire = UpstreamWire::new(io, slot);
        let connection = if is_http2 && need.is_upgrade {
            let state = Arc::clone(&wire.state);
            UpstreamConnection::ExtendedConnect(Some(wire), state)
        } else if is_http2 {
            UpstreamConnection::Http2(Arc::new(Http2Connection::handshake(wire, need.has_large_window).await?))
        } else {
            UpstreamConnection::Http1(Http1Connection::new(wire))
        };
        Ok((
            connection,
            ConnectionFacts { address, identity: need.identity.clone(), epoch, lane: own_lane(), upload_bytes: need.upload_bytes },
        ))
    }

    /// Connects to one of the upstream's addresses. If all fail, it resolves the name again.
    pub(super) async fn reach(&self, connect_timeout: Duration) -> Result<(SocketAddr, Box<dyn Io>), String> {
        if let Some(route) = &self.tunnel {
            return route.tunnels.open(&route.site, &route.url).await;
        }
        if let Some(path) = &self.url.socket {
            // The PROXY header needs a destination in the client's address family.
            let address = (Ipv4Addr::LOCALHOST, self.url.port).into();
            return Ok((address, unix_socket::connect(&*self.net, path, connect_timeout).await?));
        }
        let endpoints = self.names.endpoints().await?;
        let error = match self.dial(&endpoints).await {
            Ok(reached) => return Ok(reached),
            Err(error) => error,
        };
        match timeout(RENEWAL_MAX, self.names.renewed(&endpoints)).await {
            Ok(Some(endpoints)) => self.dial(&endpoints).await.map_err(|error| error.to_string()),
            _ => Err(error.to_string()),
        }
    }

    async fn dial(&self, endpoints: &[UpstreamEndpoint]) -> io::Result<(SocketAddr, Box<dyn Io>)> {
        let mut rng = SmallRng::seed_from_u64(self.seed.fetch_add(1, Ordering::Relaxed));
        let addresses = order(endpoints, self.starts_with_v4.load(Ordering::Relaxed), &mut rng);
        let (address, io) = dial(&*self.net, &addresses).await?;
        self.starts_with_v4.store(address.is_ipv4(), Ordering::Relaxed);
        Ok((address, io))
    }
}
