//! A peer port that can be closed while the mesh still refers to it, so that the next process can bind it.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use arc_swap::ArcSwapOption;
use futures_util::future::BoxFuture;
use isochrone_gossip::Sockets;
use isochrone_ident::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};

/// Wraps the sockets of a network.
pub(super) struct PeerSockets {
    network: Arc<dyn Sockets>,
    bound: Mutex<Vec<Arc<ClosableSocket>>>,
}

impl PeerSockets {
    pub(super) fn new(network: Arc<dyn Sockets>) -> Arc<Self> {
        Arc::new(Self { network, bound: Mutex::default() })
    }

    /// Closes all sockets. They then send and receive nothing.
    pub(super) fn close(&self) {
        for socket in lock(&self.bound).drain(..) {
            socket.inner.store(None);
        }
    }
}

impl Sockets for PeerSockets {
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let inner = self.network.bind(address)?;
        let socket = Arc::new(ClosableSocket {
            address: inner.local_addr()?,
            transmit_segments: inner.max_transmit_segments(),
            receive_segments: inner.max_receive_segments(),
            may_fragment: inner.may_fragment(),
            inner: ArcSwapOption::from_pointee(inner),
            has_blocked: AtomicBool::new(false),
        });
        lock(&self.bound).push(Arc::clone(&socket));
        Ok(socket)
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        self.network.runtime()
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        self.network.resolve(name)
    }
}

#[derive(Debug)]
struct ClosableSocket {
    inner: ArcSwapOption<Arc<dyn AsyncUdpSocket>>,
    /// Whether the last send has found the buffer full.
    has_blocked: AtomicBool,
    address: SocketAddr,
    transmit_segments: usize,
    receive_segments: usize,
    may_fragment: bool,
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(LazyPoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.inner.load().as_ref().map_or(Ok(()), |inner| inner.try_send(transmit));
        self.has_blocked.store(sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock), Ordering::Relaxed);
        sent
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        self.inner.load().as_ref().map_or(Poll::Pending, |inner| inner.poll_recv(cx, buffers, metas))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.transmit_segments
    }

    fn max_receive_segments(&self) -> usize {
        self.receive_segments
    }

    fn may_fragment(&self) -> bool {
        self.may_fragment
    }
}

/// Holds the inner socket's poller only while it waits, because that keeps the socket open.
#[derive(Debug)]
struct LazyPoller {
    socket: Arc<ClosableSocket>,
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for LazyPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.waiting.is_none() && self.socket.has_blocked.load(Ordering::Relaxed) {
            self.waiting = self.socket.inner.load().as_deref().map(|inner| Arc::clone(inner).create_io_poller());
        }
        let Some(poller) = &mut self.waiting else { return Poll::Ready(Ok(())) };
        let result = ready!(poller.as_mut().poll_writable(cx));
        self.waiting = None;
        Poll::Ready(result)
    }
}
