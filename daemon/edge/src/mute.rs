//! Keeps back what hyper says of its own accord to a request that it cannot read: a status line and no word of why. A problem goes in its place (RFC 9457). And keeps from hyper that a
//! client has closed its sending side, as long as an answer is owed: hyper would take it for gone.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::activity::Activity;
use crate::fragment::RequestScan;

/// How such an answer begins. None of ours does, as an error of ours has a body; but a value may hold the same words.
const BARE_REFUSALS: [&[u8]; 3] = [
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n",
    b"HTTP/1.1 414 URI Too Long\r\nconnection: close\r\ncontent-length: 0\r\n",
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n",
];

/// A connection on which hyper refuses nothing by itself.
pub(crate) struct MuteConnection<T> {
    pub(crate) io: T,
    /// Whether an answer was kept back. Nothing came after it, and the connection is still open.
    pub(crate) has_refused: bool,
    /// Whether it was for a `#` in a target.
    pub(crate) has_fragment: bool,
    activity: Arc<Activity>,
    /// Whether every answer so far is on its way to its end, so that the next bytes begin another.
    is_between: bool,
    requests: RequestScan,
}

impl<T> MuteConnection<T> {
    pub(crate) fn new(io: T, activity: Arc<Activity>) -> Self {
        Self { io, has_refused: false, has_fragment: false, activity, is_between: true, requests: RequestScan::default() }
    }

    fn keeps_back(&mut self, bytes: &[u8]) -> bool {
        self.has_refused |= self.is_between && BARE_REFUSALS.iter().any(|refusal| bytes.starts_with(refusal));
        self.has_refused
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for MuteConnection<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        let is_barred = self.requests.bar_fragment(&mut buffer.filled_mut()[before..]);
        self.has_fragment |= is_barred;
        let is_end = buffer.filled().len() == before && buffer.remaining() > 0;
        // Hyper looks again once the answer is there, since it makes that in the same task.
        if is_end && self.activity.outlives_end() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for MuteConnection<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.keeps_back(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let count = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.is_between = false;
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if slices.first().is_some_and(|first| self.keeps_back(first)) {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let count = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices))?;
        self.is_between = false;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        // Hyper has nothing left to write now. While a request is worked on, more of its answer may follow.
        self.is_between = !self.activity.is_working();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_refused { Poll::Ready(Ok(())) } else { Pin::new(&mut self.io).poll_shutdown(cx) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_value_that_reads_like_a_refusal_is_sent_and_a_refusal_between_answers_is_not() {
        let activity = Activity::begin();
        let mut mute = MuteConnection::new(Vec::new(), Arc::clone(&activity));
        let words = BARE_REFUSALS[0];
        let working = activity.work();
        mute.write_all(b"a header").await.expect("it is memory");
        mute.flush().await.expect("it is memory");
        mute.write_all(words).await.expect("it is memory");
        drop(working);
        mute.write_all(words).await.expect("it is memory");
        assert_eq!((mute.has_refused, mute.io.len()), (false, 8 + 2 * words.len()));
        mute.flush().await.expect("it is memory");
        mute.write_all(words).await.expect("it is memory");
        assert_eq!((mute.has_refused, mute.io.len()), (true, 8 + 2 * words.len()));
    }
}
