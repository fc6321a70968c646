//! A UDP socket that several processes serve during a restart.
//!
//! ```text
//!   client ──UDP──> newest process ──packets of other connections──> its predecessor ──> ...
//!          <──UDP── every process sends for itself
//! ```
//!
//! Each process starts its connection ids with a random tag, so it can tell its own packets from those of its predecessor. Neighbours are
//! linked by a pair of Unix datagram sockets. Until the successor reads the UDP socket, the link carries new connections to it.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Runtime, TokioRuntime, UdpPoller};
use socket2::SockRef;
use tokio::io::ReadBuf;
use tokio::net::UnixDatagram;

const TAG_BYTES: usize = 3;
const CONNECTION_ID_BYTES: usize = 8;
/// Follows each packet on a link: the source address and port, the scope id, the destination address, the segment size, and whether the
/// addresses are IPv4.
const TRAILER_BYTES: usize = 16 + 2 + 4 + 16 + 2 + 1;
/// Best effort. Packets beyond it are lost, as on any network.
const LINK_BUFFER_BYTES: usize = 2 << 20;

type ProcessTag = [u8; TAG_BYTES];

/// A UDP socket with its links to other processes. Clones share it.
#[derive(Debug, Clone)]
pub struct SharedUdpSocket(Arc<SocketLinks>);

#[derive(Debug)]
struct SocketLinks {
    socket: UdpSocket,
    predecessor: Option<StdDatagram>,
    successor: arc_swap::ArcSwapOption<StdDatagram>,
    reader: AtomicWaker,
}

impl SharedUdpSocket {
    /// `predecessor` is the link that the previous process got from [`Self::link_successor`].
    #[must_use]
    pub fn new(socket: UdpSocket, predecessor: Option<StdDatagram>) -> Self {
        Self(Arc::new(SocketLinks { socket, predecessor, successor: Default::default(), reader: AtomicWaker::new() }))
    }

    /// The socket itself.
    #[must_use]
    pub fn socket(&self) -> &UdpSocket {
        &self.0.socket
    }

    /// Creates a link: this process's end for [`Self::hand_over`], and the successor's.
    ///
    /// # Errors
    /// If there are no file descriptors left.
    pub fn link_successor() -> io::Result<[StdDatagram; 2]> {
        let ends: [StdDatagram; 2] = StdDatagram::pair()?.into();
        for end in &ends {
            end.set_nonblocking(true)?;
            let _ = SockRef::from(end).set_send_buffer_size(LINK_BUFFER_BYTES);
        }
        Ok(ends)
    }

    /// Leaves new connections to the process at the other end of the link.
    pub fn hand_over(&self, link: StdDatagram) {
        self.0.successor.store(Some(Arc::new(link)));
        self.0.reader.wake();
    }

    pub(super) fn has_predecessor(&self) -> bool {
        self.0.predecessor.is_some()
    }

    /// Registers the socket with the current runtime, and tells the predecessor to stop reading it.
    pub(super) fn open(self) -> io::Result<(Arc<dyn AsyncUdpSocket>, TaggedIds)> {
        let ids = TaggedIds(random());
        let mut predecessor = None;
        if let Some(link) = &self.0.predecessor {
            // This fails only if it has exited.
            let _ = link.send(&[]);
            predecessor = Some(UnixDatagram::from_std(link.try_clone()?)?);
        }
        let socket = RoutingSocket {
            udp: TokioRuntime.wrap_udp_socket(self.0.socket.try_clone()?)?,
            links: self.0,
            tag: ids.0,
            predecessor,
            successor: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
        };
        Ok((Arc::new(socket), ids))
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rustls::crypto::ring::default_provider().secure_random.fill(&mut bytes).expect("the system has a random source");
    bytes
}

/// Generates connection ids that start with this process's tag.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaggedIds(ProcessTag);

impl ConnectionIdGenerator for TaggedIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id: [u8; CONNECTION_ID_BYTES] = random();
        id[..TAG_BYTES].copy_from_slice(&self.0);
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Which process a packet is for.
#[derive(Debug, PartialEq, Eq)]
enum PacketOwner {
    This,
    /// It opens a connection.
    Newest,
    Older,
}

/// Reads the destination connection id (RFC 9000 section 17).
fn owner(packet: &[u8], tag: ProcessTag) -> PacketOwner {
    let first = packet.first().copied().unwrap_or_default();
    let is_long = first & 0x80 != 0;
    let id = packet.get(if is_long { 6 } else { 1 }..).unwrap_or_default();
    let is_handshake = first & 0x30 == 0x20;
    if id.starts_with(&tag) {
        PacketOwner::This
    } else if is_long && !is_handshake {
        PacketOwner::Newest
    } else {
        PacketOwner::Older
    }
}

#[derive(Debug)]
struct RoutingSocket {
    udp: Arc<dyn AsyncUdpSocket>,
    links: Arc<SocketLinks>,
    tag: ProcessTag,
    predecessor: Option<UnixDatagram>,
    successor: OnceLock<UnixDatagram>,
    /// Whether the successor reads the UDP socket.
    is_replaced: AtomicBool,
}

impl RoutingSocket {
    fn successor(&self, cx: &Context<'_>) -> io::Result<Option<&UnixDatagram>> {
        if self.successor.get().is_none() {
            self.links.reader.register(cx.waker());
            if let Some(link) = &*self.links.successor.load() {
                let _ = self.successor.set(UnixDatagram::from_std(link.try_clone()?)?);
            }
        }
        Ok(self.successor.get())
    }

    fn poll_any(&self, cx: &mut Context<'_>, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        for link in [self.successor(cx)?, self.predecessor.as_ref()].into_iter().flatten() {
            let mut read = ReadBuf::new(&mut buffers[0]);
            // An error means that the other process has exited.
            if let Poll::Ready(result) = link.poll_recv(cx, &mut read) {
                if result.is_ok() && read.filled().is_empty() {
                    self.is_replaced.store(true, Ordering::Relaxed);
                }
                metas[0] = read_trailer(read.filled()).unwrap_or_default();
                return Poll::Ready(Ok(1));
            }
        }
        if self.is_replaced.load(Ordering::Relaxed) { Poll::Pending } else { self.udp.poll_recv(cx, buffers, metas) }
    }
}

impl AsyncUdpSocket for RoutingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.udp).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.udp.try_send(transmit)
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let count = ready!(self.poll_any(cx, buffers, metas))?;
        for (buffer, meta) in buffers.iter().zip(metas).take(count).filter(|(_, meta)| meta.len > 0) {
            let packet = &buffer[..meta.len];
            let link = match owner(packet, self.tag) {
                PacketOwner::This => None,
                PacketOwner::Newest => self.successor.get(),
                PacketOwner::Older => self.predecessor.as_ref(),
            };
            let Some(link) = link else { continue };
            let sent = SockRef::from(link).send_vectored(&[IoSlice::new(packet), IoSlice::new(&trailer(meta))]);
            if sent.is_ok() || sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

fn trailer(meta: &RecvMeta) -> Vec<u8> {
    let octets = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let scope = if let SocketAddr::V6(address) = meta.addr { address.scope_id() } else { 0 };
    let mut bytes = Vec::with_capacity(TRAILER_BYTES);
    bytes.extend(octets(meta.addr.ip()));
    bytes.extend(meta.addr.port().to_le_bytes());
    bytes.extend(scope.to_le_bytes());
    bytes.extend(meta.dst_ip.map(octets).unwrap_or_default());
    bytes.extend(u16::try_from(meta.stride).unwrap_or(u16::MAX).to_le_bytes());
    bytes.push(u8::from(meta.addr.is_ipv4()) | u8::from(meta.dst_ip.is_some_and(|ip| ip.is_ipv4())) << 1);
    bytes
}

fn read_trailer(message: &[u8]) -> Option<RecvMeta> {
    let (packet, rest) = message.split_last_chunk::<TRAILER_BYTES>()?;
    let (source, rest) = rest.split_first_chunk::<16>()?;
    let (port, rest) = rest.split_first_chunk()?;
    let (scope, rest) = rest.split_first_chunk()?;
    let (destination, rest) = rest.split_first_chunk::<16>()?;
    let (stride, flags) = rest.split_first_chunk()?;
    let ip = |octets: &[u8; 16], bit: u8| {
        let ip = Ipv6Addr::from(*octets);
        if flags[0] & bit == 0 { IpAddr::V6(ip) } else { ip.to_canonical() }
    };
    let mut addr = SocketAddr::new(ip(source, 1), u16::from_le_bytes(*port));
    if let SocketAddr::V6(addr) = &mut addr {
        addr.set_scope_id(u32::from_le_bytes(*scope));
    }
    let dst_ip = Some(ip(destination, 2)).filter(|ip| !ip.is_unspecified());
    Some(RecvMeta { addr, len: packet.len(), stride: usize::from(u16::from_le_bytes(*stride)).max(1), ecn: None, dst_ip })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_packet_keeps_its_addresses() {
        let cases = [("192.0.2.1:5", Some("192.0.2.2")), ("[::ffff:192.0.2.1]:5", Some("192.0.2.2")), ("[fe80::1%3]:5", None)];
        for (source, destination) in cases {
            let dst_ip = destination.map(|ip| ip.parse().expect("valid"));
            let sent = RecvMeta { addr: source.parse().expect("valid"), len: 4, stride: 2, ecn: None, dst_ip };
            let read = read_trailer(&[b"abcd", &trailer(&sent)[..]].concat()).expect("valid");
            assert_eq!(format!("{read:?}"), format!("{sent:?}"));
        }
    }

    #[test]
    fn a_link_carries_the_pinned_bytes() {
        let meta = RecvMeta { addr: "192.0.2.1:258".parse().expect("valid"), len: 0, stride: 1200, ecn: None, dst_ip: None };
        assert_eq!(trailer(&meta), [&[0; 10][..], &[255, 255, 192, 0, 2, 1, 2, 1], &[0; 20], &[176, 4, 1]].concat());
    }
}
