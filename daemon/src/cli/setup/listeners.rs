//! The optional listeners of a new machine: those that `init` was asked for, or those of the member that `join` contacts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};

use crate::cli::output::tell;
use crate::survey::join::ClusterListeners;

/// The ports of `deploy/systemd/isochrone.socket`.
pub(super) const HTTPS_PORT: u16 = 443;
pub(super) const HTTP_PORT: u16 = 80;
pub(super) const REDIS_PORT: u16 = 6379;

impl ClusterListeners {
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.proxy, self.proxy_plain, self.redis].into_iter().flatten()
    }

    /// Another daemon's listeners on this machine's interface. One that cannot work here is left out with a warning.
    pub(super) fn adapted_to(mut self, listen: IpAddr) -> Self {
        for address in [&mut self.proxy, &mut self.proxy_plain, &mut self.redis].into_iter().flatten() {
            // A listener that only its own machine can reach stays that way.
            if !address.ip().is_loopback() || listen.is_loopback() {
                address.set_ip(listen);
            }
        }
        if self.proxy.is_some() && self.has_certificate_files {
            tell("warning: the proxy is left off, because its certificates are files. Copy them, and add [proxy] to the node file");
            self.proxy = None;
        }
        if let Some(address) = [self.proxy, self.proxy_plain].into_iter().flatten().find(|address| is_taken(*address)) {
            tell(&format!("warning: the proxy is left off, because {address} is in use. Add [proxy] to the node file"));
            self.proxy = None;
        }
        if self.proxy.is_none() {
            self.proxy_plain = None;
        }
        if let Some(address) = self.redis.take_if(|address| is_taken(*address)) {
            tell(&format!("warning: the Redis listener is left off, because {address} is in use. Add [redis] to the node file"));
        }
        self
    }

    /// Whether the proxy has exactly the ports of the socket unit.
    pub(super) fn fit_socket_unit(&self) -> bool {
        let is_on =
            |address: Option<SocketAddr>, port| address.is_some_and(|address| address.ip().is_unspecified() && address.port() == port);
        is_on(self.proxy, HTTPS_PORT) && is_on(self.proxy_plain, HTTP_PORT)
    }

    /// Their tables in the node file.
    pub(super) fn tables(&self) -> String {
        let mut text = String::new();
        if let Some(address) = self.proxy {
            text += &format!("\n[proxy]\nlisten = \"{address}\"\n");
            if let Some(address) = self.proxy_plain {
                text += &format!("plain_listen = \"{address}\"\n");
            }
            if self.has_acme {
                text += "\n[certificates]\nacme = true\n";
            }
        }
        if let Some(address) = self.redis {
            text += &format!("\n[redis]\nlisten = \"{address}\"\ntls = {}\n", self.has_redis_tls);
        }
        text
    }
}

pub(super) fn is_taken(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
