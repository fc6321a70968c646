//! The PROXY protocol towards upstreams, which reports the client's address at the start of a connection.

use std::net::{IpAddr, SocketAddr};

use ppp::v2::{Builder, Command, Protocol, Version};
use ppp::{v1, v2};

/// The header for a connection from `client` to `upstream`. Without a client it stands for the daemon itself, as in health checks.
///
/// The client's port is not known here, and is sent as 0.
pub(super) fn header(version: u8, client: Option<IpAddr>, upstream: SocketAddr) -> Vec<u8> {
    let addresses = client.map(|client| same_family(client, upstream));
    match (version, addresses) {
        (1, Some(addresses)) => v1::Addresses::from(addresses).to_string().into_bytes(),
        (1, None) => b"PROXY UNKNOWN\r\n".to_vec(),
        (_, addresses) => binary(addresses),
    }
}

fn binary(addresses: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let builder = match addresses {
        Some(addresses) => Builder::with_addresses(Version::Two | Command::Proxy, Protocol::Stream, addresses),
        None => Builder::with_addresses(Version::Two | Command::Local, Protocol::Unspecified, v2::Addresses::Unspecified),
    };
    builder.build().expect("a header without further fields is never too long")
}

/// Maps both addresses to one family, as the protocol requires.
fn same_family(client: IpAddr, upstream: SocketAddr) -> (SocketAddr, SocketAddr) {
    let (from, to) = match (client, upstream.ip()) {
        (IpAddr::V4(from), IpAddr::V6(to)) => (from.to_ipv6_mapped().into(), to.into()),
        (IpAddr::V6(from), IpAddr::V4(to)) => (from.into(), to.to_ipv6_mapped().into()),
        same_family => same_family,
    };
    (SocketAddr::new(from, 0), SocketAddr::new(to, upstream.port()))
}

#[cfg(test)]
mod tests {
    use ppp::{HeaderResult, PartialResult};

    use super::*;

    fn addresses(version: u8, client: Option<&str>, upstream: &str) -> String {
        let header = header(version, client.map(|client| client.parse().unwrap()), upstream.parse().unwrap());
        let parsed = HeaderResult::parse(&header);
        assert!(parsed.is_complete());
        match parsed {
            HeaderResult::V1(header) => header.unwrap().to_string(),
            HeaderResult::V2(header) => {
                let header = header.unwrap();
                format!("{:?} {:?}", header.command, header.addresses)
            }
        }
    }

    #[test]
    fn upstreams_get_the_clients_address() {
        assert_eq!(addresses(1, Some("203.0.113.7"), "10.0.0.1:80"), "PROXY TCP4 203.0.113.7 10.0.0.1 0 80\r\n");
        assert_eq!(addresses(1, Some("203.0.113.7"), "[fd00::1]:80"), "PROXY TCP6 ::ffff:203.0.113.7 fd00::1 0 80\r\n");
        let binary = addresses(2, Some("2001:db8::7"), "10.0.0.1:443");
        assert!(binary.starts_with("Proxy") && binary.contains("2001:db8::7") && binary.contains("443"), "{binary}");
    }

    #[test]
    fn health_checks_name_no_client() {
        assert_eq!(addresses(1, None, "10.0.0.1:80"), "PROXY UNKNOWN\r\n");
        assert_eq!(addresses(2, None, "10.0.0.1:80"), "Local Unspecified");
    }
}
