//! The optional listeners of a new machine: those that `init` was asked for, or those of the member that `join` contacts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};

use isochrone_server::survey::join::ClusterListeners;

use crate::output::print_notice;

/// The ports of `deploy/systemd/isochrone.socket`.
pub(super) const HTTPS_PORT: u16 = 443;
pub(super) const HTTP_PORT: u16 = 80;
pub(super) const REDIS_PORT: u16 = 6379;

/// Another daemon's listeners on this machine's interface. One that cannot work here is left out with a warning.
pub(super) fn adapted_to(mut listeners: ClusterListeners, listen: IpAddr) -> ClusterListeners {
    for address in [&mut listeners.proxy, &mut listeners.proxy_plain, &mut listeners.redis].into_iter().flatten() {
        // A listener that only its own machine can reach stays that way.
        if !address.ip().is_loopback() || listen.is_loopback() {
            address.set_ip(listen);
        }
    }
    if listeners.proxy.is_some() && listeners.has_certificate_files {
        print_notice("warning: the proxy is left off, because its certificates are files. Copy them, and add [proxy] to the node file");
        listeners.proxy = None;
    }
    if let Some(address) = [listeners.proxy, listeners.proxy_plain].into_iter().flatten().find(|address| is_taken(*address)) {
        print_notice(&format!("warning: the proxy is left off, because {address} is in use. Add [proxy] to the node file"));
        listeners.proxy = None;
    }
    if listeners.proxy.is_none() {
        listeners.proxy_plain = None;
    }
    if let Some(address) = listeners.redis.take_if(|address| is_taken(*address)) {
        print_notice(&format!("warning: the Redis listener is left off, because {address} is in use. Add [redis] to the node file"));
    }
    listeners
}

/// Whether the proxy has exactly the ports of the socket unit.
pub(super) fn fit_socket_unit(listeners: &ClusterListeners) -> bool {
    let is_on = |address: Option<SocketAddr>, port| address.is_some_and(|address| address.ip().is_unspecified() && address.port() == port);
    is_on(listeners.proxy, HTTPS_PORT) && is_on(listeners.proxy_plain, HTTP_PORT)
}

/// The listeners' tables in the node file.
pub(super) fn tables(listeners: &ClusterListeners) -> String {
    let mut text = String::new();
    if let Some(address) = listeners.proxy {
        text += &format!("\n[proxy]\nlisten = \"{address}\"\n");
        if let Some(address) = listeners.proxy_plain {
            text += &format!("plain_listen = \"{address}\"\n");
        }
        if listeners.has_acme {
            text += "\n[certificates]\nacme = true\n";
        }
    }
    if let Some(address) = listeners.redis {
        text += &format!("\n[redis]\nlisten = \"{address}\"\ntls = {}\n", listeners.has_redis_tls);
    }
    text
}

pub(super) fn is_taken(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
