//! A connection to an upstream that another daemon makes, carried over a channel of the mesh.
//!
//! ```text
//!   pool ──> TunnelStream ──frames──> other daemon ──TCP or Unix socket──> upstream
//! ```
//!
//! HTTP and TLS run from end to end. Each side acknowledges the data that it has passed on, so a slow client cannot fill the window that
//! all channels between two daemons share.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{BoxFuture, select_ok};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::wire::{TUNNEL_PREFIX, TunnelRequest, decode, encode};
use super::{CacheCluster, CacheMember, PeerChannel};
use crate::upstream::{Io, Tunnel, Tunnels};

/// The first byte of each frame.
const DATA: u8 = 0;
const ACKNOWLEDGEMENT: u8 = 1;
const END: u8 = 2;

const FRAME_BYTES: usize = 32 << 10;
/// The data frames that may be unacknowledged. This allows 7 MB/s at a round trip of 150 ms.
const WINDOW_FRAMES: usize = 32;
/// The next daemon is asked after this long.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Opens tunnels through the nearest daemons of each region.
pub(crate) struct PeerTunnels(pub(crate) std::sync::Weak<CacheCluster>);

impl Tunnels for PeerTunnels {
    fn open(&self, site: &str, url: &str) -> BoxFuture<'static, Result<Tunnel, String>> {
        let opened = open_first(self.0.upgrade(), TunnelRequest { site: site.to_owned(), url: url.to_owned() });
        Box::pin(async { opened.await.ok_or_else(|| "no other daemon can reach it".to_owned()) })
    }
}

async fn open_first(cluster: Option<Arc<CacheCluster>>, request: TunnelRequest) -> Option<Tunnel> {
    let cluster = cluster?;
    let permit = cluster.tunnels_out.try_acquire(&request.site)?;
    let request = Bytes::from([&TUNNEL_PREFIX[..], &encode(&request)].concat());
    let open = async |delay: Duration, member: CacheMember| {
        sleep(delay).await;
        let mut channel = cluster.peers.open(member.node).await?;
        channel.send(request.clone()).await?;
        let address: SocketAddr = decode::<String>(&channel.receive().await?)?.parse().ok()?;
        Some((address, channel))
    };
    let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
    for (position, member) in (0..).zip(cluster.nearest_of_each_region(1)) {
        let opening = open(ATTEMPT_DELAY * position, member);
        attempts.push(Box::pin(async { opening.await.ok_or(()) }));
    }
    if attempts.is_empty() {
        return None;
    }
    let ((address, channel), _) = select_ok(attempts).await.ok()?;
    let (near, far) = tokio::io::duplex(2 * FRAME_BYTES);
    let is_complete = Arc::new(AtomicBool::new(false));
    let stream = TunnelStream { stream: near, is_complete: Arc::clone(&is_complete) };
    tokio::spawn(async move {
        let _permit = permit;
        let mut far = far;
        is_complete.store(splice(channel, &mut far).await, Ordering::Release);
    });
    Some((address, Box::new(stream)))
}

/// The other daemon's side, once it has connected to the upstream at `address`.
pub(crate) async fn serve(mut channel: Box<dyn PeerChannel>, address: SocketAddr, mut upstream: Box<dyn Io>) -> Option<()> {
    channel.send(encode(&address.to_string())).await?;
    splice(channel, &mut upstream).await;
    Some(())
}

/// Copies in both directions until one ends. Returns whether the other daemon has reported the end of its stream.
async fn splice(channel: Box<dyn PeerChannel>, stream: impl AsyncRead + AsyncWrite) -> bool {
    let Some([mut sending, mut receiving]) = channel.split() else { return false };
    let (mut reader, mut writer) = tokio::io::split(stream);
    let window = Semaphore::new(WINDOW_FRAMES);
    let acknowledgements = Semaphore::new(0);
    // The sender's window bounds it.
    let (received, mut unwritten) = mpsc::channel::<Option<Bytes>>(WINDOW_FRAMES + 1);
    let receive = async {
        let received = received;
        while let Some(mut frame) = receiving.receive().await {
            match frame.first() {
                Some(&DATA) => received.try_send(Some(frame.split_off(1))).ok()?,
                Some(&ACKNOWLEDGEMENT) if window.available_permits() < WINDOW_FRAMES => window.add_permits(1),
                Some(&END) => return received.try_send(None).ok(),
                _ => return None,
            }
        }
        None
    };
    let write = async {
        while let Some(data) = unwritten.recv().await? {
            // An upstream may respond and close before it has read the request's body.
            if writer.write_all(&data).await.is_ok() {
                acknowledgements.add_permits(1);
            }
        }
        Some(())
    };
    let send = async {
        let mut buffer = BytesMut::new();
        loop {
            let read = async {
                let permit = window.acquire().await.ok()?;
                buffer.clear();
                buffer.reserve(FRAME_BYTES);
                buffer.put_u8(DATA);
                let count = reader.read_buf(&mut (&mut buffer).limit(FRAME_BYTES - 1)).await.ok()?;
                permit.forget();
                Some(count)
            };
            let frame = tokio::select! {
                biased;
                permit = acknowledgements.acquire() => {
                    permit.ok()?.forget();
                    Bytes::from_static(&[ACKNOWLEDGEMENT])
                }
                count = read => if count? == 0 { Bytes::from_static(&[END]) } else { buffer.split().freeze() },
            };
            let is_end = frame[0] == END;
            if sending.send(frame).await.is_none() {
                // The other daemon has closed the channel, and its last frames may still be unread.
                return std::future::pending().await;
            }
            if is_end {
                sending.finish();
                return Some(());
            }
        }
    };
    tokio::select! {
        biased;
        (_, written) = async { tokio::join!(biased; receive, write) } => written.is_some(),
        _ = send => false,
    }
}

/// Reports a tunnel that broke as an error. Otherwise a truncated response that only the end of its connection delimits would pass as whole.
struct TunnelStream {
    stream: DuplexStream,
    is_complete: Arc<AtomicBool>,
}

impl AsyncRead for TunnelStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if room > 0 && buffer.remaining() == room && !self.is_complete.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, "the tunnel through another daemon was lost")));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
