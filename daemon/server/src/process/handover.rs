//! The protocol between a daemon and the process that replaces it (M17), on a Unix socket in the data directory.
//!
//! ```text
//!   new ── greeting ──> old ── one byte for each socket, with its descriptors ──> new
//!   new ── step ──> old ── the same byte, once it is done ──> new                   for each HandoverStep
//! ```
//!
//! The old process closes the connection when it exits. The new one closes it when it stops or dies.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use isochrone_edge::http3::internal::SharedUdpSocket;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::sockets::{ListeningSockets, TcpSocket};

const SOCKET_FILE: &str = "handover.sock";
/// Names the version of this protocol, of the cache's messages and of the links for HTTP/3.
const GREETING: &[u8] = b"isochrone handover 1\n";
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// Closing the store writes what is only in memory.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes that come with descriptors. A UDP socket has its link, and the stream for the proxy's cache comes last.
const TCP: u8 = b't';
const ACTIVATED_TCP: u8 = b'a';
const UDP: u8 = b'u';
const CACHE: u8 = b'c';

/// What the old process gives up, in this order.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(super) enum HandoverStep {
    /// The listeners of the APIs, the peer port and the stores. The proxy goes on while the new process opens them.
    Node = b'1',
    /// The proxy's listeners and its disk tier.
    Listeners = b'2',
    /// The proxy's cache in memory.
    Cache = b'3',
}

/// Calls `use_path` with a path of the socket that fits the 108 bytes of a socket address.
fn with_short_path<T>(data_dir: &Path, use_path: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data_dir)?;
    use_path(Path::new(&format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd())))
}

fn into_tokio(stream: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// The process that this one replaces.
pub(super) struct Predecessor {
    control: UnixStream,
    pub(super) cache: Option<UnixStream>,
}

impl Predecessor {
    /// Receives the sockets of the daemon that runs in this data directory, if there is one. That daemon is not disturbed yet.
    pub(super) async fn connect(data_dir: &Path, sockets: &mut ListeningSockets) -> io::Result<Option<Self>> {
        let mut control = match with_short_path(data_dir, |path| std::os::unix::net::UnixStream::connect(path)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => return Ok(None),
            connected => into_tokio(connected?)?,
        };
        control.write_all(GREETING).await?;
        loop {
            let (kind, descriptors) = timeout(GREETING_TIMEOUT, receive(&control)).await??;
            let mut descriptors = descriptors.into_iter();
            let socket = descriptors.next().ok_or_else(|| io::Error::other("it is stopping, or runs as another user"))?;
            match kind {
                TCP | ACTIVATED_TCP => sockets.tcp.push(TcpSocket::new(socket.into(), kind == ACTIVATED_TCP)),
                UDP => sockets.udp.push(SharedUdpSocket::new(socket.into(), descriptors.next().map(UnixDatagram::from))),
                CACHE => return Ok(Some(Self { control, cache: Some(into_tokio(socket.into())?) })),
                _ => {}
            }
        }
    }

    /// Returns when the step is done. A process that has exited has given up everything.
    pub(super) async fn request(&mut self, step: HandoverStep) -> io::Result<()> {
        if self.control.write_u8(step as u8).await.is_ok() {
            drop(timeout(STEP_TIMEOUT, self.control.read_u8()).await?);
        }
        Ok(())
    }

    /// Makes it drain as on SIGTERM.
    pub(super) async fn stop(&mut self) {
        drop(self.control.shutdown().await);
    }

    pub(super) async fn exited(&mut self) {
        while self.control.read_u8().await.is_ok() {}
    }
}

/// Waits for a successor. Dropping it removes the socket.
pub(super) struct HandoverListener {
    listener: UnixListener,
    path: PathBuf,
}

impl HandoverListener {
    /// Call it with the store open, so that an existing socket can only be a dead process's.
    pub(super) fn bind(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(SOCKET_FILE);
        let _ = std::fs::remove_file(&path);
        Ok(Self { listener: with_short_path(data_dir, |path| UnixListener::bind(path))?, path })
    }

    /// Returns the first process that has taken the sockets and requests [`HandoverStep::Node`].
    pub(super) async fn accept(&self, sockets: &ListeningSockets) -> Successor {
        loop {
            let greet = async |control| timeout(GREETING_TIMEOUT, Successor::greet(control, sockets)).await?;
            let greeted = match self.listener.accept().await {
                Ok((control, _)) => greet(control).await,
                Err(error) => Err(error),
            };
            match greeted {
                Ok(successor) => return successor,
                Err(error) => tracing::warn!(%error, "a new process has failed to take over; this one keeps serving"),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for HandoverListener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The process that replaces this one.
pub(super) struct Successor {
    pub(super) control: SuccessorControl,
    pub(super) cache: UnixStream,
    /// The UDP sockets, with this end of their links.
    pub(super) links: Vec<(SharedUdpSocket, UnixDatagram)>,
}

impl Successor {
    async fn greet(mut control: UnixStream, sockets: &ListeningSockets) -> io::Result<Self> {
        if control.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("it runs as another user"));
        }
        let mut greeting = [0; GREETING.len()];
        control.read_exact(&mut greeting).await?;
        if greeting != GREETING {
            return Err(io::Error::other("its release has another handover protocol; stop this daemon first"));
        }
        for held in &sockets.tcp {
            send(&control, if held.is_activated { ACTIVATED_TCP } else { TCP }, &[held.socket.as_fd()]).await?;
        }
        let mut links = Vec::new();
        for held in &sockets.udp {
            let [own, other] = SharedUdpSocket::link_successor()?;
            send(&control, UDP, &[held.socket().as_fd(), other.as_fd()]).await?;
            links.push((held.clone(), own));
        }
        let (cache, other) = UnixStream::pair()?;
        send(&control, CACHE, &[other.as_fd()]).await?;
        control.read_u8().await?;
        Ok(Self { control: SuccessorControl(control), cache, links })
    }
}

/// The old process's end of the connection.
pub(super) struct SuccessorControl(UnixStream);

impl SuccessorControl {
    /// Reports a step as done, and waits for the next request. Returns false once the successor has stopped or died.
    pub(super) async fn complete(&mut self, step: HandoverStep) -> bool {
        self.0.write_u8(step as u8).await.is_ok() && self.0.read_u8().await.is_ok()
    }
}

async fn send(stream: &UnixStream, kind: u8, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let send = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(descriptors));
        Ok(rustix::net::sendmsg(stream, &[IoSlice::new(&[kind])], &mut control, SendFlags::NOSIGNAL)?)
    };
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

async fn receive(stream: &UnixStream) -> io::Result<(u8, Vec<OwnedFd>)> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut kind = [0];
        rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut kind)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                descriptors.extend(received);
            }
        }
        Ok((kind[0], descriptors))
    };
    stream.async_io(Interest::READABLE, receive).await
}
