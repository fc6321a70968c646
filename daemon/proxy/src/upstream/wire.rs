//! The byte stream of an upstream connection.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Io;
use super::capacity::ConnectionPermit;
use super::server::RequestInFlight;

/// State that lives as long as the connection's socket, whichever task or library holds that.
pub(super) struct WireState {
    reads: AtomicU64,
    /// The request that upgraded the connection. It counts as in flight until the connection closes.
    upgraded: OnceLock<RequestInFlight>,
    _permit: ConnectionPermit,
}

impl WireState {
    /// A counter that changes whenever bytes arrive.
    pub(super) fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    pub(super) fn upgrade(&self, request: RequestInFlight) {
        let _ = self.upgraded.set(request);
    }
}

/// A socket, with or without TLS. It counts against `max_connections` until it is dropped, also after an upgrade.
pub(super) struct UpstreamWire {
    io: Box<dyn Io>,
    pub(super) state: Arc<WireState>,
}

impl UpstreamWire {
    pub(super) fn new(io: Box<dyn Io>, permit: ConnectionPermit) -> Self {
        Self { io, state: Arc::new(WireState { reads: AtomicU64::new(0), upgraded: OnceLock::new(), _permit: permit }) }
    }

    /// Splits off the writing side, for another task. Only reads reach the socket through `self` afterwards.
    pub(super) fn split_writer(&mut self) -> Self {
        let (reader, writer) = tokio::io::split(std::mem::replace(&mut self.io, Box::new(tokio::io::empty())));
        self.io = Box::new(tokio::io::join(reader, tokio::io::sink()));
        Self { io: Box::new(tokio::io::join(tokio::io::empty(), writer)), state: Arc::clone(&self.state) }
    }
}

impl AsyncRead for UpstreamWire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.io).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            // There is one reader, so this needs no atomic increment.
            self.state.reads.store(self.state.reads().wrapping_add(1), Ordering::Relaxed);
        }
        result
    }
}

impl AsyncWrite for UpstreamWire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
