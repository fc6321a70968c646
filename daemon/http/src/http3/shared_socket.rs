//! A UDP socket for QUIC that several processes serve during a restart.
//!
//! ```text
//!   client ──UDP──> newest process ──packets with an older tag──> the process with that tag
//!          <──UDP── every process sends for itself
//! ```
//!
//! Each process starts its connection ids with a random tag. It has one *link*, a pair of Unix datagram sockets, whose far end every later
//! process gets as a *route*. Until the successor reads the UDP socket, the link carries new connections to it.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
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

/// The start of a process's connection ids.
pub type ProcessTag = [u8; TAG_BYTES];

/// The way to an older process.
#[derive(Debug)]
pub struct PacketRoute {
    /// `None` for a process of 0.5.0, which gets all packets with an unknown tag.
    pub tag: Option<ProcessTag>,
    /// The far end of its link.
    pub link: StdDatagram,
}

/// A UDP socket with its links to other processes. Clones share it.
#[derive(Debug, Clone)]
pub struct SharedUdpSocket(Arc<SocketLinks>);

#[derive(Debug)]
struct SocketLinks {
    socket: UdpSocket,
    tag: ProcessTag,
    /// Newest first.
    routes: Vec<PacketRoute>,
    /// This process's end of its link, and the far end.
    link: OnceLock<[StdDatagram; 2]>,
    is_handed_over: AtomicBool,
    reader: AtomicWaker,
}

impl SharedUdpSocket {
    /// `routes` are the previous process's [`Self::routes_for_successor`].
    #[must_use]
    pub fn new(socket: UdpSocket, routes: Vec<PacketRoute>) -> Self {
        let links = SocketLinks {
            socket,
            tag: random(),
            routes,
            link: OnceLock::new(),
            is_handed_over: AtomicBool::new(false),
            reader: AtomicWaker::new(),
        };
        Self(Arc::new(links))
    }

    /// The socket itself.
    #[must_use]
    pub fn socket(&self) -> &UdpSocket {
        &self.0.socket
    }

    /// This process's tag.
    #[must_use]
    pub fn tag(&self) -> ProcessTag {
        self.0.tag
    }

    /// The routes to this process, and to the older ones that still run.
    ///
    /// # Errors
    /// If there are no file descriptors left.
    pub fn routes_for_successor(&self) -> io::Result<Vec<PacketRoute>> {
        let ends: [StdDatagram; 2] = StdDatagram::pair()?.into();
        for end in &ends {
            end.set_nonblocking(true)?;
            let _ = SockRef::from(end).set_send_buffer_size(LINK_BUFFER_BYTES);
        }
        let [_, far] = self.0.link.get_or_init(|| ends);
        let mut routes = vec![PacketRoute { tag: Some(self.0.tag), link: far.try_clone()? }];
        for route in self.0.routes.iter().filter(|route| send(&route.link, &[])) {
            routes.push(PacketRoute { tag: route.tag, link: route.link.try_clone()? });
        }
        Ok(routes)
    }

    /// Leaves new connections to the process that has got the routes.
    pub fn hand_over(&self) {
        self.0.is_handed_over.store(true, Ordering::Release);
        self.0.reader.wake();
    }

    /// Registers the socket with the current runtime, and makes the predecessor stop reading it.
    ///
    /// # Errors
    /// If there are no file descriptors left.
    pub fn open(self) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut predecessor = None;
        if let Some(route) = self.0.routes.first() {
            send(&route.link, &[]);
            predecessor = Some(UnixDatagram::from_std(route.link.try_clone()?)?);
        }
        Ok(Arc::new(RoutingSocket {
            udp: TokioRuntime.wrap_udp_socket(self.0.socket.try_clone()?)?,
            links: self.0,
            predecessor,
            successor: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
        }))
    }
}

/// Returns false if the process at the other end has exited. An empty message says that a later process reads the UDP socket.
fn send(link: &impl AsFd, parts: &[IoSlice<'_>]) -> bool {
    SockRef::from(link).send_vectored(parts).map_or_else(|error| error.kind() == io::ErrorKind::WouldBlock, |_| true)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    isochrone_crypto::provider().secure_random.fill(&mut bytes).expect("the system has a random source");
    bytes
}

/// Generates connection ids that start with this process's tag.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaggedIds(pub(super) ProcessTag);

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

/// Reads the destination connection id (RFC 9000 section 17).
fn destination_id(packet: &[u8]) -> &[u8] {
    let is_long = packet.first().is_some_and(|first| first & 0x80 != 0);
    packet.get(if is_long { 6 } else { 1 }..).unwrap_or_default()
}

/// Whether it has a long header, and is not a Handshake packet.
fn opens_connection(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first & 0x80 != 0 && first & 0x30 != 0x20)
}

#[derive(Debug)]
struct RoutingSocket {
    udp: Arc<dyn AsyncUdpSocket>,
    links: Arc<SocketLinks>,
    predecessor: Option<UnixDatagram>,
    successor: OnceLock<UnixDatagram>,
    /// Whether a later process reads the UDP socket.
    is_replaced: AtomicBool,
}

impl RoutingSocket {
    fn successor(&self, cx: &Context<'_>) -> io::Result<Option<&UnixDatagram>> {
        if self.successor.get().is_none() {
            self.links.reader.register(cx.waker());
            if self.links.is_handed_over.load(Ordering::Acquire)
                && let Some([near, _]) = self.links.link.get()
            {
                let _ = self.successor.set(UnixDatagram::from_std(near.try_clone()?)?);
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

    /// Passes a packet on if it is not for this process. Returns whether it did. This process must not see the packets of another one,
    /// because it would reset their connection.
    fn forward(&self, packet: &[u8], meta: &RecvMeta) -> bool {
        let id = destination_id(packet);
        if id.starts_with(&self.links.tag) {
            return false;
        }
        let trailer = trailer(meta);
        let parts = [IoSlice::new(packet), IoSlice::new(&trailer)];
        let is_for = |route: &&PacketRoute| route.tag.is_none_or(|tag| id.starts_with(&tag));
        if !opens_connection(packet) && self.links.routes.iter().filter(is_for).any(|route| send(&route.link, &parts)) {
            return true;
        }
        let Some(successor) = self.successor.get() else { return false };
        // Otherwise it has come from the successor.
        if !self.is_replaced.load(Ordering::Relaxed) {
            send(successor, &parts);
        }
        true
    }

    /// Removes the packets of other processes from a buffer. The kernel joins packets of one peer, whichever connection they belong to.
    fn keep_own_packets(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        let mut kept = 0;
        for start in (0..meta.len).step_by(meta.stride.max(1)) {
            let packet = start..meta.len.min(start + meta.stride);
            if !self.forward(&buffer[packet.clone()], meta) {
                let length = packet.len();
                if kept != start {
                    buffer.copy_within(packet, kept);
                }
                kept += length;
            }
        }
        meta.len = kept;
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
        if !self.links.routes.is_empty() || self.successor.get().is_some() {
            for (buffer, meta) in buffers.iter_mut().zip(metas).take(count) {
                self.keep_own_packets(buffer, meta);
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

    #[tokio::test]
    async fn joined_packets_of_two_processes_are_separated() {
        let udp = UdpSocket::bind("127.0.0.1:0").expect("bound");
        udp.set_nonblocking(true).expect("open");
        let old = SharedUdpSocket::new(udp.try_clone().expect("open"), Vec::new());
        let new = SharedUdpSocket::new(udp, old.routes_for_successor().expect("linked"));
        let packet = |socket: &SharedUdpSocket, number: u8| [&[0x40][..], &socket.tag(), &[number]].concat();
        let mut buffer = [packet(&old, 1), packet(&new, 2), packet(&old, 3), packet(&new, 4)].concat();
        let mut meta = RecvMeta { len: buffer.len(), stride: 5, ..RecvMeta::default() };
        let routing = RoutingSocket {
            udp: TokioRuntime.wrap_udp_socket(new.socket().try_clone().expect("open")).expect("registered"),
            links: Arc::clone(&new.0),
            predecessor: None,
            successor: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
        };
        routing.keep_own_packets(&mut buffer, &mut meta);
        assert_eq!(buffer[..meta.len], [packet(&new, 2), packet(&new, 4)].concat());
        let [near, _] = old.0.link.get().expect("linked");
        for number in [1, 3] {
            let mut message = [0; 5 + TRAILER_BYTES];
            near.recv(&mut message).expect("forwarded");
            assert_eq!(message[..5], packet(&old, number));
        }
    }

    #[test]
    fn a_link_carries_the_pinned_bytes() {
        let meta = RecvMeta { addr: "192.0.2.1:258".parse().expect("valid"), len: 0, stride: 1200, ecn: None, dst_ip: None };
        assert_eq!(trailer(&meta), [&[0; 10][..], &[255, 255, 192, 0, 2, 1, 2, 1], &[0; 20], &[176, 4, 1]].concat());
    }
}
