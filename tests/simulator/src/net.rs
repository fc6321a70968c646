//! UDP sockets for QUIC over turmoil. They record packets in the trace, and inject packet loss and one-way partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_gossip::Sockets;
use isochrone_ident::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use turmoil::net::UdpSocket;

use crate::world::World;

/// The port on which every simulated daemon listens.
pub const PORT: u16 = 7946;

/// The active network faults, by sender and receiver.
pub struct NetFaults {
    rng: StdRng,
    nodes: usize,
    /// The number of active partitions on each directed link.
    cut: Vec<u32>,
    /// The loss rate of each directed link, in parts per million.
    lost_ppm: Vec<u32>,
    /// The largest packet that each directed link carries, in bytes.
    bytes_max: Vec<usize>,
    packets: u64,
    /// The bytes that were sent on each directed link.
    sent_bytes: Vec<u64>,
    /// The connection ids that hosts have chosen in handshakes.
    connection_ids: BTreeSet<Vec<u8>>,
}

impl NetFaults {
    /// A network without faults.
    #[must_use]
    pub fn new(nodes: usize, seed: u64) -> Self {
        let links = nodes * nodes;
        let rng = StdRng::seed_from_u64(seed ^ 0x10_55);
        Self {
            rng,
            nodes,
            cut: vec![0; links],
            lost_ppm: vec![0; links],
            bytes_max: vec![usize::MAX; links],
            packets: 0,
            sent_bytes: vec![0; links],
            connection_ids: BTreeSet::new(),
        }
    }

    /// The number of packets sent, including lost ones.
    #[must_use]
    pub const fn packets(&self) -> u64 {
        self.packets
    }

    /// The bytes that were sent on a directed link, including lost ones.
    #[must_use]
    pub fn sent_bytes(&self, from: usize, to: usize) -> u64 {
        self.sent_bytes[from * self.nodes + to]
    }

    /// Adds or removes one partition of a directed link.
    pub fn cut(&mut self, from: usize, to: usize, cut: bool) {
        let count = &mut self.cut[from * self.nodes + to];
        *count = if cut { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Sets the loss rate of a directed link, in parts per million.
    pub fn lose(&mut self, from: usize, to: usize, ppm: u32) {
        self.lost_ppm[from * self.nodes + to] = ppm;
    }

    /// Drops packets larger than `bytes_max` on a directed link.
    pub fn limit(&mut self, from: usize, to: usize, bytes_max: usize) {
        self.bytes_max[from * self.nodes + to] = bytes_max;
    }

    /// Ends every fault.
    pub fn heal(&mut self) {
        self.cut.fill(0);
        self.lost_ppm.fill(0);
        self.bytes_max.fill(usize::MAX);
    }

    fn passes(&mut self, from: usize, to: usize, bytes: usize) -> bool {
        self.packets += 1;
        let link = from * self.nodes + to;
        self.sent_bytes[link] += bytes as u64;
        let lost = self.rng.random_range(0..1_000_000) < self.lost_ppm[link];
        self.cut[link] == 0 && bytes <= self.bytes_max[link] && !lost
    }
}

/// Provides a simulated host's only socket. Binding is async in turmoil, so the socket is bound in advance.
pub struct TurmoilSockets {
    socket: Mutex<Option<Arc<dyn AsyncUdpSocket>>>,
}

impl TurmoilSockets {
    /// Binds the socket of node `me`. Must be called on that node's host.
    ///
    /// # Errors
    /// Turmoil could not bind the port.
    pub async fn bind(world: &Arc<World>, me: usize) -> io::Result<Self> {
        let inner = Arc::new(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?);
        let local = SocketAddr::new(turmoil::lookup(world.shape.nodes[me].name.as_str()), PORT);
        let socket = Arc::new(Socket {
            inner: Mutex::new(Some(inner)),
            local,
            me,
            world: Arc::clone(world),
            readable: Mutex::new(None),
            handshakes: Mutex::default(),
        });
        let closer = CloseOnCrash(Arc::downgrade(&socket));
        tokio::spawn(async move {
            let _closer = closer;
            std::future::pending::<()>().await;
        });
        Ok(Self { socket: Mutex::new(Some(socket)) })
    }
}

impl Sockets for TurmoilSockets {
    fn bind(&self, _: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        lock(&self.socket).take().ok_or_else(|| io::ErrorKind::AddrInUse.into())
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let address = name.parse::<SocketAddr>().ok().or_else(|| {
            let (host, port) = name.split_once(':')?;
            Some(SocketAddr::new(turmoil::lookup(host), port.parse().ok()?))
        });
        Box::pin(async move { address.map(|a| vec![a]).ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }
}

type Readable = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// Closes the socket when its host crashes, as the kernel would, even if a reference cycle of the dead daemon still holds it.
struct CloseOnCrash(std::sync::Weak<Socket>);

impl Drop for CloseOnCrash {
    fn drop(&mut self) {
        if let Some(socket) = self.0.upgrade() {
            drop((lock(&socket.readable).take(), lock(&socket.inner).take()));
        }
    }
}

impl Socket {
    fn open(&self) -> io::Result<Arc<UdpSocket>> {
        lock(&self.inner).clone().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Whether a packet continues a handshake that this host has given up or lost in a crash. QUIC would decrypt it with the wrong keys.
    /// At which step that fails depends on TLS's randomness, which has no seed, and the number of steps changes the order of later tasks.
    fn is_stray(&self, packet: &[u8]) -> bool {
        const HANDSHAKE_PAUSE_MAX: Duration = Duration::from_secs(3);
        let Some([destination, _]) = connection_ids(packet) else { return false };
        let is_initial = packet[0] & 0x30 == 0;
        let is_active = lock(&self.handshakes).get(destination).is_some_and(|sent| sent.elapsed() < HANDSHAKE_PAUSE_MAX);
        is_initial && !is_active && lock(&self.world.net).connection_ids.contains(destination)
    }
}

/// The destination and source of a packet with a long header (RFC 9000 section 17.2).
fn connection_ids(packet: &[u8]) -> Option<[&[u8]; 2]> {
    let [0x80..=0xff, _, _, _, _, length, rest @ ..] = packet else { return None };
    let (destination, rest) = rest.split_at_checked(usize::from(*length))?;
    Some([destination, rest.get(1..=usize::from(*rest.first()?))?])
}

struct Socket {
    inner: Mutex<Option<Arc<UdpSocket>>>,
    local: SocketAddr,
    me: usize,
    world: Arc<World>,
    readable: Mutex<Option<Readable>>,
    /// When it last sent a handshake packet from each connection id.
    handshakes: Mutex<BTreeMap<Vec<u8>, Instant>>,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket").field("local", &self.local).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(to) = self.world.number_at(transmit.destination.ip()) else { return Ok(()) };
        let passes = lock(&self.world.net).passes(self.me, to, transmit.contents.len());
        self.world.record(format_args!("packet {} {to} {} {passes}", self.me, transmit.contents.len()));
        if let Some([_, source]) = connection_ids(transmit.contents) {
            lock(&self.handshakes).insert(source.to_vec(), Instant::now());
            lock(&self.world.net).connection_ids.insert(source.to_vec());
        }
        if passes {
            self.open()?.try_send_to(transmit.contents, transmit.destination)?;
        }
        Ok(())
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let mut waiting = lock(&self.readable);
        loop {
            match self.open()?.try_recv_from(&mut bufs[0]) {
                Ok((len, _)) if self.is_stray(&bufs[0][..len]) => continue,
                Ok((len, addr)) => {
                    meta[0] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                    return Poll::Ready(Ok(1));
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                Err(_) => {}
            }
            let inner = self.open()?;
            let readable = waiting.get_or_insert_with(|| Box::pin(async move { inner.readable().await }));
            let done = ready!(readable.as_mut().poll(cx));
            *waiting = None;
            done?;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// A poller for sockets whose sends never block.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
