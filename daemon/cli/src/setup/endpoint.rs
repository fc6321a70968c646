//! A host with an optional port, as flags and join tokens spell it.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

/// `HOST` or `HOST:PORT`. The host is safe to put into a URL, a TOML string or a shell word.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// A DNS name, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

impl Endpoint {
    /// `HOST:PORT`, with `default_port` if it has none.
    pub(super) fn or_port(&self, default_port: u16) -> String {
        let port = self.port.unwrap_or(default_port);
        self.ip().map_or_else(|| format!("{}:{port}", self.host), |ip| SocketAddr::new(ip, port).to_string())
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether it is an IPv6 address, or a name that has no other.
    pub(super) fn is_ipv6_only(&self) -> bool {
        let addresses: Vec<SocketAddr> = (self.host.as_str(), 0).to_socket_addrs().into_iter().flatten().collect();
        !addresses.is_empty() && addresses.iter().all(SocketAddr::is_ipv6)
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (host(text), text.rsplit_once(':')) {
            (Err(_), Some((name, port))) => {
                let port = port.parse().ok().filter(|&port| port != 0).ok_or("the port must be a number from 1 to 65535")?;
                Ok(Self { host: host(name)?, port: Some(port) })
            }
            (host, _) => Ok(Self { host: host?, port: None }),
        }
    }
}

/// Parses a DNS name or the IP address of one machine.
pub(super) fn host(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    match bare.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err(format!("other machines cannot reach {ip}: use a name or address of this machine")),
        Ok(ip) => Ok(ip.to_string()),
        Err(_) if text.len() <= 253 && text.split('.').all(is_label) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err("expected a DNS name or an IP address".to_owned()),
    }
}
