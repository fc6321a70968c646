//! Whether a peer port can be reached, and with how large packets.
//!
//! A QUIC server answers 1,200 bytes or more of an unknown version with the versions that it knows (RFC 9000 section 5.2.2). That needs no
//! certificate, and every release does it. The packets come from a new socket, since a firewall lets those of an open connection pass even
//! where the port is closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{Instant, timeout, timeout_at};

use super::messages::PortKnock;

/// UDP payloads that fit an MTU of 1,500, 1,400 and 1,280 in both versions of IP, and the least that QUIC needs.
const PAYLOADS: [u16; 4] = [1452, 1352, 1232, PAYLOAD_MIN];
const PAYLOAD_MIN: u16 = 1200;
/// Packets of each size, so that a loss is not taken for a closed port.
const TRIES: u32 = 5;
/// A long header with a reserved version (section 15), eight bytes for the receiver's connection id, and none for the sender's.
const HEADER: &[u8] = b"\xc0\x1a\x2a\x3a\x4a\x08knocking\x00";

/// Tries the addresses that `address` stands for from the interface of `from`, and tells of the best.
pub(super) async fn knock(from: IpAddr, node: Option<String>, address: String, within: Duration) -> PortKnock {
    let end = Instant::now() + within;
    let best = async {
        let found = timeout_at(end, lookup_host(&address)).await.map_err(|_| io::Error::other("the name was not resolved in time"))??;
        let usable = found.filter(|to| to.is_ipv4() == from.is_ipv4() || (from.is_ipv6() && from.is_unspecified()));
        let tried = join_all(usable.map(|to| largest_payload(from, to, end - Instant::now()))).await;
        let best = tried.into_iter().max_by_key(|outcome| outcome.as_ref().ok().copied());
        best.unwrap_or_else(|| Err(io::Error::other("it has no address in the IP version of peer.listen")))
    }
    .await;
    PortKnock { node, address, error: best.as_ref().err().map(ToString::to_string), payload_bytes: best.unwrap_or(0) }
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
    let (mut packet, mut answer) = (HEADER.to_vec(), [0xff; 64]);
    packet.resize(bytes.into(), 0);
    for _ in 0..TRIES {
        socket.send(&packet).await?;
        if let Ok(received) = timeout(within / TRIES, socket.recv(&mut answer)).await {
            received?;
            // A list of versions has the version 0 (section 17.2.1).
            return if answer[1..5] == [0; 4] { Ok(bytes) } else { Err(io::Error::other("what answers there does not speak QUIC")) };
        }
    }
    Err(io::Error::other("no answer"))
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
    async fn a_narrow_path_a_silent_port_and_another_program_are_told_apart() {
        let outcome = async |bytes_max: usize, answer: &'static [u8]| {
            let port = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
            let address = port.local_addr().expect("it is bound");
            tokio::spawn(async move {
                while let Ok((bytes, from)) = port.recv_from(&mut [0; 2000]).await {
                    if bytes <= bytes_max {
                        let _ = port.send_to(answer, from).await;
                    }
                }
            });
            let knocked = knock(address.ip(), None, address.to_string(), Duration::from_millis(500)).await;
            knocked.error.unwrap_or_else(|| knocked.payload_bytes.to_string())
        };
        let told = join_all([outcome(1300, b"\xc0\0\0\0\0"), outcome(0, b""), outcome(1500, b"hello")]).await;
        assert_eq!(told, ["1232", "no answer", "what answers there does not speak QUIC"]);
    }
}
