//! The protocol between a daemon and the process that replaces it (M17), on a Unix socket in the data directory.
//!
//! ```text
//!   new ── greeting ──> old ── one byte for each socket, with its descriptors ──> new
//!   new prepares: it opens all that it can while old serves
//!   new ── step ──> old ── the same byte, once it is done ──> new                   for each HandoverStep
//!   new ── COMMIT ──> old                                                           once new is ready
//! ```
//!
//! Until the commit, the old process can go on. It learns of a failure from the *monitor*, a second stream that is among the descriptors.
//! A process of 0.5.0 neither offers nor uses the monitor.
//!
//! The old process closes the connection when it exits. The new one closes it when it stops or dies.

mod listener;
mod predecessor;
mod successor;

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::io::Interest;
use tokio::net::UnixStream;

pub(super) use listener::{Caller, HandoverListener};
pub(super) use predecessor::{Predecessor, ReplacedProcess, RunningProcess};
pub(super) use successor::{CurrentProcess, HandoverFailure, Order, Successor};

const SOCKET_FILE: &str = "handover.sock";
/// Names the version of this protocol, of the cache's messages and of the links for HTTP/3.
const GREETING: &[u8; 21] = b"isochrone handover 1\n";
/// From a replaced process that was ordered to [`MOVE`]. The stream for its purges follows, and one byte confirms that.
const REPLACED_GREETING: &[u8; 21] = b"isochrone replaced 1\n";
/// A process that is silent for this long is hung.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes that come with descriptors. A UDP socket has its link, and the stream for the proxy's cache comes last.
const TCP: u8 = b't';
const ACTIVATED_TCP: u8 = b'a';
const UDP: u8 = b'u';
const MONITOR: u8 = b'x';
const CACHE: u8 = b'c';

/// The old process sends its UDP sockets again on the monitor, each with all its routes. These messages are followed by a tag.
const PEER_UDP: u8 = b'p';
const ROUTE: u8 = b'r';
const UNTAGGED_ROUTE: u8 = b'R';
const END: u8 = b'e';

/// What the new process sends on the monitor. It sends one of the first two before the first step.
const SHARES_PORTS: u8 = b's';
const NEEDS_PORTS: u8 = b'n';
const HEARTBEAT: u8 = b'.';
const COMMIT: u8 = b'!';

/// What the current process may send to a replaced one after the commit. See [`Order`].
const MOVE: u8 = b'm';
const CLOSE_PEER_PORT: u8 = b'P';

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

/// Calls `use_path` with a path of a file in `directory` that fits the 108 bytes of a socket address.
///
/// # Errors
/// If the directory cannot be opened, or `use_path` fails.
pub fn with_short_path<T>(directory: &Path, name: &str, use_path: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(directory)?;
    use_path(Path::new(&format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())))
}

fn connect(data_dir: &Path) -> io::Result<UnixStream> {
    into_tokio(with_short_path(data_dir, SOCKET_FILE, |path| std::os::unix::net::UnixStream::connect(path))?)
}

fn into_tokio(stream: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// Kills the process at the other end, unless that is this one, or is in another PID namespace.
fn kill_peer(stream: &UnixStream) -> io::Result<()> {
    let pid = stream.peer_cred()?.pid().and_then(Pid::from_raw).filter(|pid| *pid != getpid());
    Ok(kill_process(pid.ok_or_else(|| io::Error::other("it is hung, and its process id is unknown"))?, Signal::KILL)?)
}

async fn send(stream: &UnixStream, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let send = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        Ok(rustix::net::sendmsg(stream, &[IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?)
    };
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

/// The message is all zeros at the end of the stream.
async fn receive<const N: usize>(stream: &UnixStream) -> io::Result<([u8; N], Vec<OwnedFd>)> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut message = [0; N];
        rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut message)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = Vec::new();
        for ancillary in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = ancillary {
                descriptors.extend(received);
            }
        }
        Ok((message, descriptors))
    };
    stream.async_io(Interest::READABLE, receive).await
}
