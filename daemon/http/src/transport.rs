//! The transport beneath HTTP: a TCP socket, with or without TLS.

use std::fs::File;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use isochrone_listener::sockets::set_user_timeout;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// A client's connection, beneath HTTP.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Whether it supports `sendfile`. If not, `poll_write_ahead` and `poll_send_file` are never called.
    const SENDS_FILES: bool = false;

    /// Sends bytes that precede a file, so that both can share a packet (`MSG_MORE`). Returns how many were written.
    fn poll_write_ahead(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, bytes)
    }

    /// Sends up to `count` bytes of a file from offset `at`. Returns how many were written.
    fn poll_send_file(&mut self, _cx: &mut Context<'_>, _file: &File, _at: u64, _count: usize) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// Called when a request begins or ends a long wait, such as for a lock. A dead client is detected sooner during the wait.
    fn set_waiting(&self, _is_waiting: bool) {}
}

impl Transport for TlsStream<TcpStream> {
    fn set_waiting(&self, is_waiting: bool) {
        set_user_timeout(self.get_ref().0, is_waiting);
    }
}

#[cfg(not(target_os = "linux"))]
impl Transport for TcpStream {}

#[cfg(target_os = "linux")]
impl Transport for TcpStream {
    const SENDS_FILES: bool = true;

    fn set_waiting(&self, is_waiting: bool) {
        set_user_timeout(self, is_waiting);
    }

    fn poll_write_ahead(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        use rustix::net::SendFlags;

        poll_io(self, cx, |stream| Ok(rustix::net::send(stream, bytes, SendFlags::MORE | SendFlags::NOSIGNAL)?))
    }

    fn poll_send_file(&mut self, cx: &mut Context<'_>, file: &File, at: u64, count: usize) -> Poll<io::Result<usize>> {
        poll_io(self, cx, |stream| Ok(rustix::fs::sendfile(stream, file, Some(&mut { at }), count)?))
    }
}

/// Runs a write system call once the socket is writable.
#[cfg(target_os = "linux")]
fn poll_io(stream: &TcpStream, cx: &mut Context<'_>, io: impl Fn(&TcpStream) -> io::Result<usize>) -> Poll<io::Result<usize>> {
    loop {
        std::task::ready!(stream.poll_write_ready(cx))?;
        match stream.try_io(tokio::io::Interest::WRITABLE, || io(stream)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            taken => return Poll::Ready(taken),
        }
    }
}
