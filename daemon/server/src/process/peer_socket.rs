//! The mesh's socket. It is shared with replaced processes, and can be closed while the mesh still refers to it.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use arc_swap::ArcSwapOption;
use isochrone_edge::http3::internal::{ProcessTag, SharedUdpSocket};
use isochrone_gossip::{EmulatedSockets, Sockets};
use isochrone_ident::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Gives the mesh a socket that is bound already.
pub(super) struct PeerSockets {
    unopened: Mutex<Option<SharedUdpSocket>>,
    tag: ProcessTag,
    emulation: Option<EmulatedSockets>,
    opened: Mutex<Option<Arc<ClosableSocket>>>,
}

impl PeerSockets {
    pub(super) fn new(socket: SharedUdpSocket, emulation: Option<EmulatedSockets>) -> Arc<Self> {
        Arc::new(Self { tag: socket.tag(), unopened: Mutex::new(Some(socket)), emulation, opened: Mutex::default() })
    }

    /// Closes this process's copy of the socket. The mesh then sends and receives nothing.
    pub(super) fn close(&self) {
        if let Some(socket) = lock(&self.opened).take() {
            socket.inner.store(None);
        }
    }
}

impl Sockets for PeerSockets {
    fn bind(&self, _: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let shared = lock(&self.unopened).take().ok_or(ErrorKind::AddrInUse)?;
        let mut inner = shared.clone().open()?;
        if let Some(emulation) = &self.emulation {
            inner = emulation.wrap(inner, shared.socket().try_clone()?)?;
        }
        let socket = Arc::new(ClosableSocket {
            address: inner.local_addr()?,
            transmit_segments: inner.max_transmit_segments(),
            receive_segments: inner.max_receive_segments(),
            may_fragment: inner.may_fragment(),
            inner: ArcSwapOption::from_pointee(inner),
            has_blocked: AtomicBool::new(false),
        });
        *lock(&self.opened) = Some(Arc::clone(&socket));
        Ok(socket)
    }

    fn connection_id_prefix(&self) -> &[u8] {
        &self.tag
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
