//! The listening sockets: from systemd's socket activation (`sd_listen_fds(3)`), from the previous process, or bound here.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use isochrone_config::NodeSettings;
use isochrone_edge::ListenError;
use isochrone_edge::http3::internal::{SharedUdpSocket, bind_udp};
use isochrone_edge::serving::Sockets;
use isochrone_gossip::RealSockets;
use listenfd::ListenFd;

pub(super) const API_HTTP3_KEY: &str = "http.listen over UDP, for HTTP/3 (disable it with `http.http3 = false`)";
pub(crate) const SITE_HTTP3_KEY: &str = "proxy.listen over UDP, for HTTP/3 (disable it with `proxy.http3 = false`)";

/// A listening TCP socket.
pub(super) struct TcpSocket {
    pub(super) socket: TcpListener,
    /// Whether systemd holds it too.
    pub(super) is_activated: bool,
    /// No listener has taken it yet.
    is_spare: bool,
}

impl TcpSocket {
    pub(super) const fn new(socket: TcpListener, is_activated: bool) -> Self {
        Self { socket, is_activated, is_spare: true }
    }
}

/// Holds a copy of every listener's sockets, for the next process. A port stays open until this is dropped.
pub(crate) struct ListeningSockets {
    pub(super) tcp: Vec<TcpSocket>,
    /// For HTTP/3.
    pub(super) udp: Vec<SharedUdpSocket>,
    pub(super) peer: Option<SharedUdpSocket>,
    /// Whether another process serves the sockets once this one has stopped.
    is_shared: Arc<AtomicBool>,
}

/// The TCP listeners: the setting, the address, and the number of threads unless the socket is exclusive.
fn tcp_listeners(settings: &NodeSettings) -> Vec<(&'static str, SocketAddr, Option<usize>)> {
    let proxy = &settings.proxy;
    let all = [
        ("http.listen", Some(settings.http.listen), Some(settings.http.threads)),
        ("admin.listen", Some(settings.admin.listen), None),
        ("redis.listen", settings.redis.listen, Some(super::background_threads(settings.redis.threads))),
        ("proxy.listen", proxy.listen, Some(proxy.threads)),
        ("proxy.plain_listen", proxy.listen.and(proxy.plain_listen), Some(proxy.threads)),
        ("proxy.purge_listen", proxy.listen.and(proxy.purge_listen), Some(proxy.threads)),
    ];
    all.into_iter().filter_map(|(key, address, threads)| Some((key, address?, threads))).collect()
}

fn http3_listeners(settings: &NodeSettings) -> Vec<(&'static str, SocketAddr)> {
    let mut all = Vec::new();
    if settings.http.http3 && settings.http.tls.is_some() {
        all.push((API_HTTP3_KEY, settings.http.listen));
    }
    if settings.proxy.http3 && settings.has_proxy_tls() {
        all.extend(settings.proxy.listen.map(|address| (SITE_HTTP3_KEY, address)));
    }
    all
}

/// Whether a socket belongs to the listener with that address. One on all interfaces takes the sockets of both IP versions.
pub(super) fn is_for(configured: SocketAddr, bound: std::io::Result<SocketAddr>) -> bool {
    let is_any = |address: SocketAddr| address.ip().is_unspecified();
    bound.is_ok_and(|bound| bound == configured || (bound.port() == configured.port() && is_any(bound) && is_any(configured)))
}

impl ListeningSockets {
    /// They count as shared until [`Self::set_shared`] says otherwise.
    pub(super) fn new() -> Self {
        Self { tcp: Vec::new(), udp: Vec::new(), peer: None, is_shared: Arc::new(AtomicBool::new(true)) }
    }

    /// Adds the sockets that `LISTEN_FDS` announces, unless the previous process has passed them already.
    pub(super) fn add_activated(&mut self) {
        let mut passed = ListenFd::from_env();
        let known_tcp: Vec<_> = self.tcp.iter().filter_map(|held| held.socket.local_addr().ok()).collect();
        let known_udp: Vec<_> = self.udp.iter().filter_map(|held| held.socket().local_addr().ok()).collect();
        for index in 0..passed.len() {
            // A socket of another type is an error, and stays in `passed`.
            if let Ok(Some(socket)) = passed.take_tcp_listener(index)
                && socket.local_addr().is_ok_and(|address| !known_tcp.contains(&address))
            {
                self.tcp.push(TcpSocket::new(socket, true));
            }
            if let Ok(Some(socket)) = passed.take_udp_socket(index)
                && socket.local_addr().is_ok_and(|address| !known_udp.contains(&address))
            {
                self.udp.push(SharedUdpSocket::new(socket, Vec::new()));
            }
        }
    }

    /// Closes the sockets that no listener will take. Returns their ports, which the previous process may still hold.
    pub(super) fn close_unused(&mut self, settings: &NodeSettings) -> Vec<u16> {
        let mut closed = Vec::new();
        let tcp = tcp_listeners(settings);
        for unused in self.tcp.extract_if(.., |held| !tcp.iter().any(|(_, address, _)| is_for(*address, held.socket.local_addr()))) {
            let Ok(address) = unused.socket.local_addr() else { continue };
            closed.push(address);
            // Its clients would hang instead of being refused.
            if unused.is_activated {
                tracing::warn!(%address, "systemd passed a socket that matches no address in [proxy]; correct ListenStream in isochrone.socket");
            }
        }
        let udp = http3_listeners(settings);
        let unused = self.udp.extract_if(.., |held| !udp.iter().any(|(_, address)| is_for(*address, held.socket().local_addr())));
        closed.extend(unused.filter_map(|held| held.socket().local_addr().ok()));
        let unused = self.peer.take_if(|held| held.socket().local_addr().ok() != Some(settings.peer.listen));
        closed.extend(unused.and_then(|held| held.socket().local_addr().ok()));
        closed.iter().map(SocketAddr::port).collect()
    }

    /// Binds the addresses that have no socket yet, except those with one of the `held` ports. Returns whether there are such.
    pub(super) fn bind_missing(&mut self, settings: &NodeSettings, held: &[u16]) -> anyhow::Result<bool> {
        let mut needs_ports = false;
        let mut may_bind = |address: SocketAddr| {
            needs_ports |= held.contains(&address.port());
            address.port() != 0 && !held.contains(&address.port())
        };
        let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, address, threads) in tcp_listeners(settings) {
            if let Some((other, _)) = taken.iter().find(|(_, other)| address.port() != 0 && is_for(address, Ok(*other))) {
                anyhow::bail!("{key}: {address} is also the address of {other}");
            }
            taken.push((key, address));
            if !self.tcp.iter().any(|held| is_for(address, held.socket.local_addr())) && may_bind(address) {
                let bound = threads.map_or_else(|| Sockets::bind_alone(address), |threads| Sockets::bind(address, threads));
                self.tcp.extend(bound.context(key)?.into_each().map(|socket| TcpSocket::new(socket, false)));
            }
        }
        for (key, address) in http3_listeners(settings) {
            if !self.udp.iter().any(|held| is_for(address, held.socket().local_addr())) && may_bind(address) {
                match self.udp(address) {
                    Err(error) if self.is_beyond_socket_unit(address, &error) => {}
                    bound => drop(bound.context(key)?),
                }
            }
        }
        if self.peer.is_none() && may_bind(settings.peer.listen) {
            self.peer(settings.peer.listen)?;
        }
        Ok(needs_ports)
    }

    /// Whether a UDP port is privileged, and the socket unit has only its TCP port.
    pub(crate) fn is_beyond_socket_unit(&self, address: SocketAddr, error: &ListenError) -> bool {
        self.is_activated(address) && matches!(error, ListenError::Bind { reason, .. } if reason.kind() == ErrorKind::PermissionDenied)
    }

    /// Whether systemd holds a socket of this address.
    fn is_activated(&self, address: SocketAddr) -> bool {
        self.tcp.iter().any(|held| held.is_activated && is_for(address, held.socket.local_addr()))
    }

    /// The sockets for a listener with this many threads.
    pub(crate) fn tcp(&mut self, address: SocketAddr, threads: usize) -> Result<Sockets, ListenError> {
        self.tcp_or(address, threads, || Sockets::bind(address, threads))
    }

    /// The socket for a listener with one thread.
    pub(super) fn tcp_alone(&mut self, address: SocketAddr) -> Result<Sockets, ListenError> {
        self.tcp_or(address, 1, || Sockets::bind_alone(address))
    }

    fn tcp_or(
        &mut self,
        mut address: SocketAddr,
        threads: usize,
        bind: impl FnOnce() -> Result<Sockets, ListenError>,
    ) -> Result<Sockets, ListenError> {
        if !self.tcp.iter().any(|held| held.is_spare && is_for(address, held.socket.local_addr())) {
            let bound = bind()?;
            address = bound.address();
            self.tcp.extend(bound.into_each().map(|socket| TcpSocket::new(socket, false)));
        }
        let mut copies = Vec::new();
        for held in self.tcp.iter_mut().filter(|held| held.is_spare && is_for(address, held.socket.local_addr())) {
            held.is_spare = false;
            copies.push(held.socket.try_clone().map_err(|reason| ListenError::Bind { address, reason })?);
        }
        let sockets = Sockets::inherit(&copies, threads)?;
        Ok(if self.is_activated(address) { sockets } else { sockets.staying_open_if(Arc::clone(&self.is_shared)) })
    }

    /// The sockets for HTTP/3. There are two if systemd listens on both IP versions.
    pub(crate) fn udp(&mut self, address: SocketAddr) -> Result<Vec<SharedUdpSocket>, ListenError> {
        let held =
            |udp: &[SharedUdpSocket]| udp.iter().filter(|held| is_for(address, held.socket().local_addr())).cloned().collect::<Vec<_>>();
        if held(&self.udp).is_empty() {
            self.udp.push(SharedUdpSocket::new(bind_udp(address)?, Vec::new()));
        }
        Ok(held(&self.udp))
    }

    /// The socket for other daemons.
    pub(super) fn peer(&mut self, address: SocketAddr) -> anyhow::Result<SharedUdpSocket> {
        if let Some(peer) = &self.peer {
            return Ok(peer.clone());
        }
        let socket = RealSockets::default().bind_std(address).with_context(|| format!("peer.listen: can't listen on {address}"))?;
        Ok(self.peer.insert(SharedUdpSocket::new(socket, Vec::new())).clone())
    }

    /// Sets whether the listeners leave their queued connections to another process when they drain.
    pub(super) fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::Release);
    }

    /// Closes the copies that could be bound again. The sites' sockets for HTTP/3 stay open anyway, until their connections end.
    pub(super) fn release_ports(&mut self, api_address: SocketAddr) {
        self.tcp.retain(|held| held.is_activated);
        self.udp.retain(|held| !is_for(api_address, held.socket().local_addr()));
        self.peer = None;
    }
}
