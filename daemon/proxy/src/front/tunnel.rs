//! HTTP/1.1 connections after an upgrade.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use isochrone_http::activity::Watched;
use isochrone_http::guard::Guard;
use isochrone_http::transport::Transport;
use isochrone_listener::accept::Phase;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use crate::upstream::Io;

/// Hands the connection to the receiver and waits until it is dropped. It counts as open until then. A draining listener closes it only when
/// the drain timeout has passed.
pub(super) async fn hand_over<T: Transport>(io: Watched<T>, to: oneshot::Sender<Box<dyn Io>>, guard: &mut Guard) {
    let (open, closed) = oneshot::channel();
    if to.send(Box::new(RawConnection { io, _open: open })).is_err() {
        return;
    }
    tokio::select! {
        biased;
        // An error means that the listener is gone.
        _ = guard.phase.wait_for(|phase| *phase == Phase::Aborted) => {}
        _ = closed => {}
    }
}

/// The upgraded byte stream.
struct RawConnection<T> {
    io: Watched<T>,
    _open: oneshot::Sender<Infallible>,
}

impl<T: Transport> AsyncRead for RawConnection<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: Transport> AsyncWrite for RawConnection<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
