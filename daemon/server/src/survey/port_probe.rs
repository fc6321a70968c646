//! Probes whether a peer port is reachable, and with what packet size.
//!
//! A QUIC server responds to a packet of 1,200 bytes or more that has an unknown version with a Version Negotiation packet (RFC 9000
//! section 5.2.2). That needs no certificate and works with every release. Probes use a new socket, because a stateful firewall passes
//! packets of an established connection even if the port is closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{Instant, timeout, timeout_at};

use super::messages::PortProbe;

/// UDP payload sizes that fit an MTU of 1,500, 1,400 and 1,280 over both IPv4 and IPv6, and QUIC's minimum.
const PAYLOADS: [u16; 4] = [1452, 1352, 1232, PAYLOAD_MIN];
const PAYLOAD_MIN: u16 = 1200;
/// Attempts per size, so that packet loss is not mistaken for a closed port.
const TRIES: u32 = 5;
/// A long header with a reserved version (section 15), eight bytes for the receiver's connection id, and none for the sender's.
const HEADER: &[u8] = b"\xc0\x1a\x2a\x3a\x4a\x08knocking\x00";

/// Probes every address that `address` resolves to from the interface of `from`, and returns the best result.
pub async fn probe(from: IpAddr, node: Option<String>, address: String, within: Duration) -> PortProbe {
    let end = Instant::now() + within;
    let best = async {
        let found = timeout_at(end, lookup_host(&address)).await.map_err(|_| io::Error::other("DNS resolution timed out"))??;
        let usable = found.filter(|to| to.is_ipv4() == from.is_ipv4() || (from.is_ipv6() && from.is_unspecified()));
        let tried = join_all(usable.map(|to| largest_payload(from, to, end - Instant::now()))).await;
        let best = tried.into_iter().max_by_key(|outcome| outcome.as_ref().ok().copied());
        best.unwrap_or_else(|| Err(io::Error::other("it has no address in the IP version of peer.listen")))
    }
    .await;
    PortProbe { node, address, error: best.as_ref().err().map(ToString::to_string), payload_bytes: best.unwrap_or(0) }
}

/// Responds to one probe as a daemon would, on a machine that has none yet.
pub async fn respond(socket: &UdpSocket) -> io::Result<()> {
    let mut packet = [0; HEADER.len()];
    let (_, from) = socket.recv_from(&mut packet).await?;
    if packet != HEADER {
        return Err(io::Error::other("it is not a probe"));
    }
    socket.send_to(b"\xc0\0\0\0\0", from).await.map(drop)
}

async fn largest_payload(from: IpAddr, to: SocketAddr, within: Duration) -> io::Result<u16> {
    let from = if to.is_ipv4() == from.is_ipv4() { from } else { Ipv4Addr::UNSPECIFIED.into() };
    let whole = join_all(PAYLOADS.map(|bytes| exchange(from, to, bytes, false, within)));
    let (whole, fragmented) = tokio::join!(whole, exchange(from, to, PAYLOAD_MIN, true, within));
    whole.into_iter().find(Result::is_ok).unwrap_or_else(|| fragmented.map(|_| 0))
}

async fn exchange(from: IpAddr, to: SocketAddr, bytes: u16, may_fragment: bool, within: Duration) -> io::Result<u16> {
    let socket = UdpSocket::bind((from, 0)).await?;
    allow_fragments(&socket, may_fragment)?;
    socket.connect(to).await?;
    let (mut packet, mut response) = (HEADER.to_vec(), [0xff; 64]);
    packet.resize(bytes.into(), 0);
    for _ in 0..TRIES {
        socket.send(&packet).await?;
        if let Ok(received) = timeout(within / TRIES, socket.recv(&mut response)).await {
            received?;
            // A Version Negotiation packet has version 0 (section 17.2.1).
            return if response[1..5] == [0; 4] { Ok(bytes) } else { Err(io::Error::other("the response is not QUIC")) };
        }
    }
    Err(io::Error::other("no response"))
}

#[cfg(target_os = "linux")]
fn allow_fragments(socket: &UdpSocket, allowed: bool) -> io::Result<()> {
    use rustix::net::sockopt::{Ipv4PathMtuDiscovery as V4, Ipv6PathMtuDiscovery as V6, set_ip_mtu_discover, set_ipv6_mtu_discover};
    Ok(match socket.local_addr()? {
        SocketAddr::V4(_) => set_ip_mtu_discover(socket, if allowed { V4::DONT } else { V4::DO }),
        SocketAddr::V6(_) => set_ipv6_mtu_discover(socket, if allowed { V6::DONT } else { V6::DO }),
    }?)
}

#[cfg(not(target_os = "linux"))]
fn allow_fragments(_: &UdpSocket, _: bool) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_small_mtu_a_silent_port_and_another_program_are_distinguished() {
        let outcome = async |bytes_max: usize, response: &'static [u8]| {
            let port = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
            let address = port.local_addr().expect("it is bound");
            tokio::spawn(async move {
                while let Ok((bytes, from)) = port.recv_from(&mut [0; 2000]).await {
                    if bytes <= bytes_max {
                        let _ = port.send_to(response, from).await;
                    }
                }
            });
            let result = probe(address.ip(), None, address.to_string(), Duration::from_millis(500)).await;
            result.error.unwrap_or_else(|| result.payload_bytes.to_string())
        };
        let reported = join_all([outcome(1300, b"\xc0\0\0\0\0"), outcome(0, b""), outcome(1500, b"hello")]).await;
        assert_eq!(reported, ["1232", "no response", "the response is not QUIC"]);
    }
}
