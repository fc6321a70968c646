//! An in-memory network that runs on tokio's (virtual) time, for tests that need QUIC without real sockets.
//!
//! Each host is an IP address. Delay and loss are drawn from one seeded generator, so a run with paused time is deterministic. Packets that
//! are due at the same instant arrive in the order in which they were sent.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_ident::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::{LinkShape, Sockets};

/// The most packets queued for one socket. Further ones are dropped.
const INBOX_MAX: usize = 65_536;

/// An in-memory network.
#[derive(Clone)]
pub struct SimNet(Arc<Mutex<NetState>>);

/// Returns the shape for one packet, from its source, destination and length.
type PacketShaper = Box<dyn FnMut(IpAddr, IpAddr, usize) -> LinkShape + Send>;

struct NetState {
    shaper: Option<PacketShaper>,
    rng: StdRng,
    default_shape: LinkShape,
    shapes: BTreeMap<(IpAddr, IpAddr), LinkShape>,
    partitions: BTreeSet<(IpAddr, IpAddr)>,
    names: BTreeMap<String, SocketAddr>,
    inboxes: BTreeMap<SocketAddr, Arc<Mutex<SocketInbox>>>,
    sent: u64,
    trace: u128,
    start: Option<Instant>,
}

/// A packet's source address and contents.
type SimPacket = (SocketAddr, Box<[u8]>);

#[derive(Default)]
struct SocketInbox {
    /// Ordered by arrival time, then by send order.
    packets: BTreeMap<(Instant, u64), SimPacket>,
    waker: Option<Waker>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl SimNet {
    /// Creates a network in which every path has the shape `default_shape`, unless it is overridden for a pair of hosts.
    #[must_use]
    pub fn new(seed: u64, default_shape: LinkShape) -> Self {
        Self(Arc::new(Mutex::new(NetState {
            rng: StdRng::seed_from_u64(seed),
            shaper: None,
            default_shape,
            shapes: BTreeMap::new(),
            partitions: BTreeSet::new(),
            names: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            sent: 0,
            trace: 0,
            start: None,
        })))
    }

    /// The sockets of one host.
    #[must_use]
    pub fn host(&self, ip: IpAddr) -> Arc<dyn Sockets> {
        Arc::new(NetHost { net: self.clone(), ip })
    }

    /// Shapes one direction between two hosts.
    pub fn set(&self, from: IpAddr, to: IpAddr, shape: LinkShape) {
        lock(&self.0).shapes.insert((from, to), shape);
    }

    /// Lets a function shape every packet, from its source, destination and length. It replaces all other shapes.
    pub fn shape_each_packet(&self, shaper: impl FnMut(IpAddr, IpAddr, usize) -> LinkShape + Send + 'static) {
        lock(&self.0).shaper = Some(Box::new(shaper));
    }

    /// Drops all packets in one direction between two hosts, until [`SimNet::heal`] is called.
    pub fn cut(&self, from: IpAddr, to: IpAddr) {
        lock(&self.0).partitions.insert((from, to));
    }

    /// Heals the partition in one direction.
    pub fn heal(&self, from: IpAddr, to: IpAddr) {
        lock(&self.0).partitions.remove(&(from, to));
    }

    /// Makes a name (`host:port`) resolve to an address.
    pub fn name(&self, name: &str, address: SocketAddr) {
        lock(&self.0).names.insert(name.to_owned(), address);
    }

    /// The number of packets sent so far, and a hash of each one's time, source, destination and length. Identical runs have identical
    /// traces. The contents are not hashed, because the encryption keys differ between runs.
    #[must_use]
    pub fn trace(&self) -> (u64, u128) {
        let net = lock(&self.0);
        (net.sent, net.trace)
    }
}

impl NetState {
    fn send(&mut self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let now = Instant::now();
        self.sent += 1;
        self.record_trace(now, from, to, bytes.len());
        let way = (from.ip(), to.ip());
        let shape = match &mut self.shaper {
            Some(shaper) => shaper(way.0, way.1, bytes.len()),
            None => self.shapes.get(&way).copied().unwrap_or(self.default_shape),
        };
        let Some(delay) = shape.draw(&mut self.rng) else { return };
        let Some(inbox) = self.inboxes.get(&to).filter(|_| !self.partitions.contains(&way)) else { return };
        let mut inbox = lock(inbox);
        if inbox.packets.len() < INBOX_MAX {
            inbox.packets.insert((now + delay, self.sent), (from, bytes.into()));
            if let Some(waker) = inbox.waker.take() {
                waker.wake();
            }
        }
    }

    fn record_trace(&mut self, now: Instant, from: SocketAddr, to: SocketAddr, bytes: usize) {
        let micros = now.saturating_duration_since(*self.start.get_or_insert(now)).as_micros();
        let line = format!("{:x} {micros} {from} {to} {bytes}", self.trace);
        self.trace = xxhash_rust::xxh3::xxh3_128(line.as_bytes());
    }
}

struct NetHost {
    net: SimNet,
    ip: IpAddr,
}

impl Sockets for NetHost {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut net = lock(&self.net.0);
        let free = |port: &u16| !net.inboxes.contains_key(&SocketAddr::new(self.ip, *port));
        let port = if addr.port() == 0 { (40_000..u16::MAX).find(free) } else { Some(addr.port()).filter(free) };
        let local = SocketAddr::new(self.ip, port.ok_or(io::ErrorKind::AddrInUse)?);
        let inbox = Arc::<Mutex<SocketInbox>>::default();
        net.inboxes.insert(local, inbox.clone());
        Ok(Arc::new(SimSocket { net: self.net.clone(), local, inbox }))
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let found = name.parse().ok().or_else(|| lock(&self.net.0).names.get(name).copied());
        Box::pin(async move { found.map(|address| vec![address]).ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }
}

struct SimSocket {
    net: SimNet,
    local: SocketAddr,
    inbox: Arc<Mutex<SocketInbox>>,
}

impl std::fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimSocket").field("local", &self.local).finish_non_exhaustive()
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        lock(&self.net.0).inboxes.remove(&self.local);
    }
}

impl SocketInbox {
    /// Returns the next packet that has arrived, or sets a timer for the next one that is due.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<SimPacket> {
        self.waker = Some(cx.waker().clone());
        let Some((&(due, _), _)) = self.packets.first_key_value() else { return Poll::Pending };
        if due > Instant::now() {
            let mut timer = Box::pin(sleep_until(due));
            if timer.as_mut().poll(cx).is_pending() {
                self.timer = Some(timer);
                return Poll::Pending;
            }
        }
        match self.packets.pop_first() {
            Some((_, packet)) => Poll::Ready(packet),
            None => Poll::Pending,
        }
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        lock(&self.net.0).send(self.local, transmit.destination, transmit.contents);
        Ok(())
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        lock(&self.inbox).poll(cx).map(|(from, bytes)| {
            let len = bytes.len().min(bufs[0].len());
            bufs[0][..len].copy_from_slice(&bytes[..len]);
            meta[0] = RecvMeta { addr: from, len, stride: len, ecn: None, dst_ip: None };
            Ok(1)
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// A poller for sockets that never block on sending.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A one-way shape without jitter or loss, for tests.
#[must_use]
pub fn one_way(millis: u64) -> LinkShape {
    LinkShape { one_way: Duration::from_millis(millis), ..LinkShape::default() }
}
