//! Works around two behaviours of hyper's HTTP/1 server.
//!
//! hyper responds to an unparsable request with a bare status line. That response is suppressed, so that a problem (RFC 9457) can be sent
//! instead. hyper also treats a half-close as a disconnect, so EOF is hidden from it while a response is pending.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::activity::Activity;
use crate::fragment::RequestScan;

/// How hyper's own error responses start. This crate's errors have a body and never match, but a stored value may contain the same bytes.
const HYPER_ERRORS: [&[u8]; 3] = [
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n",
    b"HTTP/1.1 414 URI Too Long\r\nconnection: close\r\ncontent-length: 0\r\n",
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n",
];

/// A connection that suppresses hyper's own error responses.
pub(crate) struct HyperIo<T> {
    pub(crate) io: T,
    /// Whether a response was suppressed. Nothing was written after it, and the connection is still open.
    pub(crate) has_suppressed: bool,
    /// Whether the cause was a `#` in a target.
    pub(crate) has_fragment: bool,
    activity: Arc<Activity>,
    /// Whether all responses so far are fully written, so that the next bytes start a new one.
    is_between_responses: bool,
    requests: RequestScan,
    has_seen_end: bool,
}

impl<T> HyperIo<T> {
    pub(crate) fn new(io: T, activity: Arc<Activity>) -> Self {
        Self {
            io,
            has_suppressed: false,
            has_fragment: false,
            activity,
            is_between_responses: true,
            requests: RequestScan::default(),
            has_seen_end: false,
        }
    }

    fn suppresses(&mut self, bytes: &[u8]) -> bool {
        self.has_suppressed |= self.is_between_responses && HYPER_ERRORS.iter().any(|refusal| bytes.starts_with(refusal));
        self.has_suppressed
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for HyperIo<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        let is_replaced = self.requests.replace_fragment(&mut buffer.filled_mut()[before..]);
        self.has_fragment |= is_replaced;
        let is_end = buffer.filled().len() == before && buffer.remaining() > 0;
        // hyper reads on before it polls the handler, which has then yet to learn that the request's body is complete.
        if is_end && !std::mem::replace(&mut self.has_seen_end, true) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // No waker is needed: hyper produces the response in the same task, and polls again when it is ready.
        if is_end && self.activity.survives_half_close() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for HyperIo<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.suppresses(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let count = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.is_between_responses = false;
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if slices.first().is_some_and(|first| self.suppresses(first)) {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let count = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices))?;
        self.is_between_responses = false;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        // hyper has nothing left to write for now. While a request is in flight, more of its response may follow.
        self.is_between_responses = !self.activity.is_working();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_suppressed { Poll::Ready(Ok(())) } else { Pin::new(&mut self.io).poll_shutdown(cx) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn hypers_error_is_suppressed_only_between_responses() {
        let activity = Activity::begin();
        let mut io = HyperIo::new(Vec::new(), Arc::clone(&activity));
        let words = HYPER_ERRORS[0];
        let working = activity.work();
        io.write_all(b"a header").await.expect("writing to memory cannot fail");
        io.flush().await.expect("writing to memory cannot fail");
        io.write_all(words).await.expect("writing to memory cannot fail");
        drop(working);
        io.write_all(words).await.expect("writing to memory cannot fail");
        assert_eq!((io.has_suppressed, io.io.len()), (false, 8 + 2 * words.len()));
        io.flush().await.expect("writing to memory cannot fail");
        io.write_all(words).await.expect("writing to memory cannot fail");
        assert_eq!((io.has_suppressed, io.io.len()), (true, 8 + 2 * words.len()));
    }
}
