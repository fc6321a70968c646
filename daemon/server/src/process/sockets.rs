//! The listening sockets: from systemd's socket activation (`sd_listen_fds(3)`), from the previous process, or bound here.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use isochrone_config::NodeSettings;
use isochrone_edge::ListenError;
use isochrone_edge::http3::internal::{SharedUdpSocket, bind_udp};
use isochrone_edge::serving::Sockets;
use listenfd::ListenFd;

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
#[derive(Default)]
pub(crate) struct ListeningSockets {
    pub(super) tcp: Vec<TcpSocket>,
    pub(super) udp: Vec<SharedUdpSocket>,
    is_handed_over: Arc<AtomicBool>,
}

/// Whether a socket belongs to the listener with that address. One on all interfaces takes the sockets of both IP versions.
pub(super) fn is_for(configured: SocketAddr, bound: std::io::Result<SocketAddr>) -> bool {
    let is_any = |address: SocketAddr| address.ip().is_unspecified();
    bound.is_ok_and(|bound| bound == configured || (bound.port() == configured.port() && is_any(bound) && is_any(configured)))
}

impl ListeningSockets {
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
                self.udp.push(SharedUdpSocket::new(socket, None));
            }
        }
    }

    /// Closes the sockets that no listener will take.
    pub(super) fn close_unused(&mut self, settings: &NodeSettings) {
        let proxy = &settings.proxy;
        let mut tcp = vec![settings.http.listen, settings.admin.listen];
        tcp.extend([settings.redis.listen, proxy.listen, proxy.plain_listen, proxy.purge_listen].into_iter().flatten());
        let mut udp = Vec::new();
        if settings.http.http3 && settings.http.tls.is_some() {
            udp.push(settings.http.listen);
        }
        if proxy.http3 && settings.has_proxy_tls() {
            udp.extend(proxy.listen);
        }
        for unused in self.tcp.extract_if(.., |held| !tcp.iter().any(|address| is_for(*address, held.socket.local_addr()))) {
            // Its clients would hang instead of being refused.
            if let (true, Ok(address)) = (unused.is_activated, unused.socket.local_addr()) {
                tracing::warn!(%address, "systemd passed a socket that matches no address in [proxy]; correct ListenStream in isochrone.socket");
            }
        }
        self.udp.retain(|held| udp.iter().any(|address| is_for(*address, held.socket().local_addr())));
    }

    /// Whether systemd holds a socket of this address.
    pub(crate) fn is_activated(&self, address: SocketAddr) -> bool {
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
        Ok(if self.is_activated(address) { sockets } else { sockets.staying_open_if(Arc::clone(&self.is_handed_over)) })
    }

    /// The sockets for HTTP/3. There are two if systemd listens on both IP versions.
    pub(crate) fn udp(&mut self, address: SocketAddr) -> Result<Vec<SharedUdpSocket>, ListenError> {
        let held =
            |udp: &[SharedUdpSocket]| udp.iter().filter(|held| is_for(address, held.socket().local_addr())).cloned().collect::<Vec<_>>();
        if held(&self.udp).is_empty() {
            self.udp.push(SharedUdpSocket::new(bind_udp(address)?, None));
        }
        Ok(held(&self.udp))
    }

    /// Makes the listeners leave their queued connections to the next process when they drain.
    pub(super) fn hand_over(self) {
        self.is_handed_over.store(true, Ordering::Release);
    }
}
