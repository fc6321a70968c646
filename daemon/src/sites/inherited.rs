//! Sockets from systemd's socket activation (`sd_listen_fds(3)`). They stay open while the daemon restarts.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use listenfd::ListenFd;

/// The inherited sockets that no listener has taken yet.
#[derive(Default)]
pub(super) struct InheritedSockets {
    tcp: Vec<TcpListener>,
    udp: Vec<UdpSocket>,
}

impl InheritedSockets {
    /// Takes the sockets that `LISTEN_FDS` announces.
    pub(super) fn from_env() -> Self {
        let (mut passed, mut sockets) = (ListenFd::from_env(), Self::default());
        for index in 0..passed.len() {
            // A socket of another type is an error, and stays in `passed`.
            sockets.tcp.extend(passed.take_tcp_listener(index).ok().flatten());
            sockets.udp.extend(passed.take_udp_socket(index).ok().flatten());
        }
        sockets
    }

    /// Warns of TCP sockets that no listener will take, because their clients would hang instead of being refused.
    pub(super) fn warn_of_unused(&self, configured: &[SocketAddr]) {
        for address in self.tcp.iter().filter_map(|socket| socket.local_addr().ok()).filter(|address| !configured.contains(address)) {
            tracing::warn!(%address, "systemd passed a socket that matches no address in [proxy]; correct ListenStream in isochrone.socket");
        }
    }

    pub(super) fn take_tcp(&mut self, address: SocketAddr) -> Vec<TcpListener> {
        self.tcp.extract_if(.., |socket| socket.local_addr().is_ok_and(|bound| bound == address)).collect()
    }

    pub(super) fn take_udp(&mut self, address: SocketAddr) -> Option<UdpSocket> {
        let index = self.udp.iter().position(|socket| socket.local_addr().is_ok_and(|bound| bound == address))?;
        Some(self.udp.swap_remove(index))
    }
}
