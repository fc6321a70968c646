//! The bytes beneath a connection to an upstream, watched for what the retry rules have to know.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Io;
use super::capacity::ConnectionPermit;
use super::server::FetchInFlight;

/// What is noted beside a connection's bytes, for whoever sends requests over it.
#[derive(Default)]
pub(super) struct WireNotes {
    /// Whether anything has come since the last request left.
    has_heard: AtomicBool,
    /// The request that took the connection out of HTTP: it is under way for as long as the connection lives.
    upgraded: OnceLock<FetchInFlight>,
}

impl WireNotes {
    /// A request is about to leave.
    pub(super) fn listen(&self) {
        self.has_heard.store(false, Ordering::Relaxed);
    }

    pub(super) fn has_heard(&self) -> bool {
        self.has_heard.load(Ordering::Relaxed)
    }

    pub(super) fn upgrade(&self, request: FetchInFlight) {
        let _ = self.upgraded.set(request);
    }
}

/// A connection's bytes. It counts as open until they are dropped, also when it has left HTTP.
pub(super) struct UpstreamWire {
    io: Box<dyn Io>,
    notes: Arc<WireNotes>,
    _slot: ConnectionPermit,
}

impl UpstreamWire {
    pub(super) fn new(io: Box<dyn Io>, slot: ConnectionPermit) -> (Self, Arc<WireNotes>) {
        let notes = Arc::new(WireNotes::default());
        (Self { io, notes: Arc::clone(&notes), _slot: slot }, notes)
    }
}

impl AsyncRead for UpstreamWire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.io).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.notes.has_heard.store(true, Ordering::Relaxed);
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
