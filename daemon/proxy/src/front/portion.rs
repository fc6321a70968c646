//! What hyper gets of a connection: the bytes of one message, where it is known how many there are. So it reads nothing of the request behind it, and the connection can be had back.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use isochrone_edge::serving::Watched;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};

use super::interim::WriteSide;

/// A part of what a connection brings, and all of what is written to it.
pub(super) struct ConnectionPortion<T> {
    /// `None`: taken back.
    io: Option<Take<Watched<T>>>,
    side: Arc<WriteSide>,
    /// What is left of an interim answer that is being written.
    interim: Bytes,
}

impl<T: AsyncRead + Unpin> ConnectionPortion<T> {
    /// The next so many bytes of a connection.
    pub(super) fn new(io: Watched<T>, bytes: u64, side: Arc<WriteSide>) -> Self {
        Self { io: Some(io.take(bytes)), side, interim: Bytes::new() }
    }

    /// The connection, where it goes on.
    pub(super) fn take_back(mut self) -> Watched<T> {
        self.io.take().expect("it is taken back once, with what held it").into_inner()
    }
}

impl<T> ConnectionPortion<T> {
    fn io(&mut self) -> &mut Take<Watched<T>> {
        self.io.as_mut().expect("nobody holds what was taken back")
    }
}

impl<T> Drop for ConnectionPortion<T> {
    fn drop(&mut self) {
        self.side.abandon();
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ConnectionPortion<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.io().limit() == 0 {
            // This is no end: whatever goes on does so by another event, an answer or room for it.
            return Poll::Pending;
        }
        Pin::new(self.io()).poll_read(cx, buffer)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> ConnectionPortion<T> {
    fn writer(&mut self) -> Pin<&mut Watched<T>> {
        Pin::new(self.io().get_mut())
    }

    /// Writes the rest of an interim answer that has begun.
    fn poll_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interim.is_empty() {
            let interim = self.interim.clone();
            let count = ready!(self.writer().poll_write(cx, &interim))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.interim.advance(count);
            if self.interim.is_empty() {
                self.side.has_sent_first();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ConnectionPortion<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.side.set_flushed(false);
        ready!(self.poll_interim(cx))?;
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.side.set_flushed(false);
        ready!(self.poll_interim(cx))?;
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.as_ref().is_some_and(|io| io.get_ref().is_write_vectored())
    }

    /// Hyper has nothing of its own left to write when it calls this.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_interim(cx))?;
        while let Some(next) = self.side.first(cx) {
            self.interim = next;
            ready!(self.poll_interim(cx))?;
        }
        ready!(self.writer().poll_flush(cx))?;
        self.side.set_flushed(true);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}
