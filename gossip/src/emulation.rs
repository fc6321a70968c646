//! Network emulation on real sockets: delay, jitter, loss and partitions per destination, adjustable at run time.
//!
//! ```text
//!   quinn -> try_send -> [lost? cut?] -> heap by due time -> thread -> kernel        (outgoing, delayed)
//!   quinn <- poll_recv <- [cut?] <----------------------------------- kernel        (incoming, not delayed)
//! ```
//!
//! The sender applies the delay, so the RTT is the sum of both ends' settings. Async runtime timers have millisecond resolution, which is
//! too coarse for a jitter of 0.1 ms, so a dedicated thread sleeps until each packet is due. Jitter is drawn independently for each packet,
//! so packets are reordered as on real paths.

use std::collections::{BTreeMap, BinaryHeap};
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use isochrone_ident::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::metrics::dropped_by_emulation;
use crate::{RealSockets, Sockets};

/// The delay, jitter and loss on the path to one destination.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct LinkShape {
    /// The base one-way delay of every packet.
    pub one_way: Duration,
    /// The mean additional delay per packet. It is exponentially distributed, and capped at twenty times the mean.
    pub jitter_mean: Duration,
    /// The share of packets that are lost, 0 to 1.
    pub loss: f64,
}

impl LinkShape {
    /// Draws the delay for one packet. Returns `None` if the packet is lost.
    pub(crate) fn draw(&self, rng: &mut impl RngExt) -> Option<Duration> {
        if self.loss > 0.0 && rng.random::<f64>() < self.loss {
            return None;
        }
        if self.jitter_mean.is_zero() {
            return Some(self.one_way);
        }
        let uniform: f64 = rng.random();
        let factor = (-(1.0 - uniform).ln()).clamp(0.0, 20.0);
        Some(self.one_way + self.jitter_mean.mul_f64(factor))
    }
}

/// The direction of a partition, as seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Packets to the peer are dropped.
    Outgoing,
    /// Packets from the peer are dropped.
    Incoming,
    /// Packets in both directions are dropped.
    Both,
}

/// The state of one emulated link.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct EmulatedLink {
    /// Delay, jitter and loss.
    pub shape: LinkShape,
    /// Whether all outgoing packets are dropped.
    pub cut_outgoing: bool,
    /// Whether all incoming packets are dropped.
    pub cut_incoming: bool,
}

/// A handle that controls [`EmulatedSockets`] at run time. Cheap to clone. A change applies to subsequent packets.
#[derive(Debug, Clone)]
pub struct Emulation(Arc<EmulationShared>);

/// Real sockets with emulated latency, loss and partitions.
#[derive(Debug, Clone)]
pub struct EmulatedSockets {
    real: RealSockets,
    shared: Arc<EmulationShared>,
}

#[derive(Debug)]
struct EmulationShared {
    links: Mutex<BTreeMap<SocketAddr, EmulatedLink>>,
    rng: Mutex<StdRng>,
    queue_bytes_max: usize,
}

impl Emulation {
    /// Sets the delay, jitter and loss to a destination.
    pub fn set(&self, to: SocketAddr, shape: LinkShape) {
        self.change(to, |link| link.shape = shape);
    }

    /// Partitions this node from a peer's address. Packets that were already sent are still delivered.
    pub fn cut(&self, peer: SocketAddr, direction: Direction) {
        self.change(peer, |link| {
            link.cut_outgoing |= direction != Direction::Incoming;
            link.cut_incoming |= direction != Direction::Outgoing;
        });
    }

    /// Heals the partition from a peer's address in both directions. The link keeps its shape.
    pub fn heal(&self, peer: SocketAddr) {
        self.change(peer, |link| (link.cut_outgoing, link.cut_incoming) = (false, false));
    }

    /// All links that were ever shaped or partitioned.
    #[must_use]
    pub fn links(&self) -> BTreeMap<SocketAddr, EmulatedLink> {
        lock(&self.0.links).clone()
    }

    fn change(&self, peer: SocketAddr, change: impl FnOnce(&mut EmulatedLink)) {
        change(lock(&self.0.links).entry(canonical(peer)).or_default());
    }
}

impl EmulatedSockets {
    /// Returns the sockets, initially without delay, and the handle that controls them. `queue_bytes_max` limits the delayed bytes per
    /// socket. Packets beyond it are dropped.
    #[must_use]
    pub fn new(real: RealSockets, seed: u64, queue_bytes_max: usize) -> (Self, Emulation) {
        let rng = Mutex::new(StdRng::seed_from_u64(seed));
        let shared = Arc::new(EmulationShared { links: Mutex::default(), rng, queue_bytes_max });
        (Self { real, shared: shared.clone() }, Emulation(shared))
    }
}

impl EmulatedSockets {
    /// Adds the emulation to `inner`. Delayed packets are sent through `socket`, which is the same socket.
    #[doc(hidden)]
    pub fn wrap(&self, inner: Arc<dyn AsyncUdpSocket>, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let line = Arc::new(DelayLine { state: Mutex::default(), due: Condvar::new() });
        let thread_line = line.clone();
        std::thread::Builder::new().name("emulation".to_owned()).spawn(move || thread_line.run(&socket))?;
        Ok(Arc::new(EmulatedSocket { inner, line, shared: self.shared.clone() }))
    }
}

impl Sockets for EmulatedSockets {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let socket = self.real.bind_std(addr)?;
        self.wrap(TokioRuntime.wrap_udp_socket(socket.try_clone()?)?, socket)
    }
}

/// `::ffff:1.2.3.4` and `1.2.3.4` are one host.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The queue of one socket's delayed packets.
#[derive(Debug)]
struct DelayLine {
    state: Mutex<LineState>,
    due: Condvar,
}

#[derive(Debug, Default)]
struct LineState {
    packets: BinaryHeap<DelayedPacket>,
    bytes: usize,
    count: u64,
    closed: bool,
}

#[derive(Debug)]
struct DelayedPacket {
    due: Instant,
    number: u64,
    to: SocketAddr,
    bytes: Box<[u8]>,
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for DelayedPacket {}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedPacket {
    /// Reversed, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.due, other.number).cmp(&(self.due, self.number))
    }
}

impl DelayLine {
    fn push(&self, due: Instant, to: SocketAddr, bytes: &[u8], bytes_max: usize) {
        let mut state = lock(&self.state);
        if state.bytes + bytes.len() > bytes_max {
            dropped_by_emulation("queue-full");
            return;
        }
        let first = state.packets.peek().is_none_or(|packet| due < packet.due);
        (state.bytes, state.count) = (state.bytes + bytes.len(), state.count + 1);
        let number = state.count;
        state.packets.push(DelayedPacket { due, number, to, bytes: bytes.into() });
        drop(state);
        if first {
            self.due.notify_one();
        }
    }

    /// Blocks until the next packet is due and returns it. Returns `None` once the socket is dropped.
    fn next(&self) -> Option<DelayedPacket> {
        let mut state = lock(&self.state);
        loop {
            if state.closed {
                return None;
            }
            let wait = match state.packets.peek() {
                None => Duration::from_secs(3600),
                Some(packet) => packet.due.saturating_duration_since(Instant::now()),
            };
            if wait.is_zero() {
                let packet = state.packets.pop()?;
                state.bytes -= packet.bytes.len();
                return Some(packet);
            }
            state = self.due.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn run(&self, socket: &UdpSocket) {
        while let Some(packet) = self.next() {
            // UDP is best effort: a packet that the kernel rejects is lost.
            if socket.send_to(&packet.bytes, packet.to).is_err() {
                dropped_by_emulation("socket");
            }
        }
    }
}

#[derive(Debug)]
struct EmulatedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    line: Arc<DelayLine>,
    shared: Arc<EmulationShared>,
}

impl EmulatedSocket {
    fn link(&self, peer: SocketAddr) -> EmulatedLink {
        lock(&self.shared.links).get(&canonical(peer)).copied().unwrap_or_default()
    }
}

impl Drop for EmulatedSocket {
    fn drop(&mut self) {
        lock(&self.line.state).closed = true;
        self.line.due.notify_one();
    }
}

impl AsyncUdpSocket for EmulatedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let link = self.link(transmit.destination);
        if link == EmulatedLink::default() {
            return self.inner.try_send(transmit);
        }
        let segment = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for bytes in transmit.contents.chunks(segment) {
            let delay = if link.cut_outgoing { None } else { link.shape.draw(&mut *lock(&self.shared.rng)) };
            match delay {
                Some(delay) => self.line.push(Instant::now() + delay, transmit.destination, bytes, self.shared.queue_bytes_max),
                None => dropped_by_emulation(if link.cut_outgoing { "cut" } else { "loss" }),
            }
        }
        Ok(())
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let received = ready!(self.inner.poll_recv(cx, bufs, meta))?;
        for meta in &mut meta[..received] {
            if self.link(meta.addr).cut_incoming {
                dropped_by_emulation("cut");
                // Quinn treats an empty buffer as containing no packets.
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// Disables segmentation offload, because delay and loss are drawn for each packet.
    fn max_transmit_segments(&self) -> usize {
        1
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn pair(shape: LinkShape) -> (Arc<dyn AsyncUdpSocket>, UdpSocket, Emulation) {
        let (sockets, emulation) = EmulatedSockets::new(RealSockets::default(), 1, 1 << 20);
        let receiver = UdpSocket::bind("127.0.0.1:0").expect("binds");
        receiver.set_read_timeout(Some(MS * 500)).expect("set");
        let to = receiver.local_addr().expect("bound");
        emulation.set(to, shape);
        let sender = sockets.bind("127.0.0.1:0".parse().expect("an address")).expect("binds");
        (sender, receiver, emulation)
    }

    fn send(socket: &Arc<dyn AsyncUdpSocket>, to: SocketAddr, contents: &[u8]) {
        let transmit = Transmit { destination: to, ecn: None, contents, segment_size: None, src_ip: None };
        socket.try_send(&transmit).expect("sent");
    }

    #[tokio::test]
    async fn a_packet_takes_the_time_that_was_set() {
        let (sender, receiver, _emulation) = pair(LinkShape { one_way: MS * 30, ..LinkShape::default() });
        receiver.set_read_timeout(Some(MS * 30_000)).expect("set");
        // A busy machine can only add delay, so one packet that arrives in time is enough.
        let is_in_time = |_| {
            let start = Instant::now();
            send(&sender, receiver.local_addr().expect("bound"), b"x");
            receiver.recv(&mut [0; 8]).expect("arrives");
            let took = start.elapsed();
            assert!(took >= MS * 30, "{took:?}");
            took < MS * 60
        };
        assert!((0..500).any(is_in_time));
    }

    #[tokio::test]
    async fn a_partition_lasts_until_it_is_healed() {
        let (sender, receiver, emulation) = pair(LinkShape { one_way: MS, ..LinkShape::default() });
        let to = receiver.local_addr().expect("bound");
        emulation.cut(to, Direction::Outgoing);
        send(&sender, to, b"lost");
        emulation.heal(to);
        send(&sender, to, b"kept");
        let mut buffer = [0; 8];
        let bytes = receiver.recv(&mut buffer).expect("arrives");
        assert_eq!(&buffer[..bytes], b"kept");
    }

    #[tokio::test]
    async fn jitter_lets_packets_overtake_each_other() {
        let (sender, receiver, _emulation) = pair(LinkShape { one_way: MS, jitter_mean: MS * 2, loss: 0.0 });
        let to = receiver.local_addr().expect("bound");
        for number in 0..50_u8 {
            send(&sender, to, &[number]);
        }
        let mut buffer = [0; 1];
        let order: Vec<u8> = (0..50).map(|_| receiver.recv(&mut buffer).map(|_| buffer[0]).expect("arrives")).collect();
        assert!(!order.is_sorted());
    }

    #[test]
    fn drawn_delays_match_the_configured_loss_and_mean() {
        let shape = LinkShape { one_way: MS * 10, jitter_mean: MS, loss: 0.2 };
        let mut rng = StdRng::seed_from_u64(7);
        let drawn: Vec<Duration> = (0..20_000).filter_map(|_| shape.draw(&mut rng)).collect();
        let lost = 20_000 - drawn.len();
        assert!((3_700..4_300).contains(&lost), "{lost}");
        let mean = drawn.iter().sum::<Duration>() / u32::try_from(drawn.len()).expect("small");
        assert!((MS * 11).abs_diff(mean) < MS / 10, "{mean:?}");
    }
}
