//! Response bodies.

use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_http::activity::Working;

use crate::auth::StreamGuard;

type BodyChunks = Pin<Box<dyn Stream<Item = Bytes> + Send>>;

/// A response body, either complete or streamed.
pub struct ResponseBody {
    content: ResponseContent,
    /// Keeps the connection counted as busy until the body was sent or dropped.
    working: Option<Working>,
    /// Whether the body is finite, so that a client that has half-closed the connection still gets all of it.
    is_finite: bool,
}

enum ResponseContent {
    Whole(Bytes),
    Stream(BodyChunks),
}

impl ResponseBody {
    /// An empty body.
    #[must_use]
    pub const fn empty() -> Self {
        Self::whole(Bytes::new())
    }

    /// A complete body.
    #[must_use]
    pub const fn whole(bytes: Bytes) -> Self {
        Self { content: ResponseContent::Whole(bytes), working: None, is_finite: true }
    }

    /// An open-ended stream, which lasts as long as the client is connected and has the right to it.
    pub(crate) fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static, guard: StreamGuard) -> Self {
        Self { is_finite: false, ..Self::stream_with_end(guard.apply(chunks)) }
    }

    /// A finite stream, whose end the client waits for.
    pub(crate) fn stream_with_end(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self { content: ResponseContent::Stream(Box::pin(chunks)), working: None, is_finite: true }
    }

    /// The length in bytes, where it is known.
    pub(crate) fn len(&self) -> Option<usize> {
        match &self.content {
            ResponseContent::Whole(bytes) => Some(bytes.len()),
            ResponseContent::Stream(_) => None,
        }
    }

    /// Takes the bytes, unless the body is a stream.
    pub(crate) fn take_whole(&mut self) -> Option<Bytes> {
        match &mut self.content {
            ResponseContent::Whole(bytes) => Some(std::mem::take(bytes)),
            ResponseContent::Stream(_) => None,
        }
    }

    pub(crate) fn hold(&mut self, working: Working) {
        self.working = Some(working);
    }

    pub(crate) const fn is_finite(&self) -> bool {
        self.is_finite
    }
}

impl fmt::Debug for ResponseBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseBody").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match &mut self.content {
            ResponseContent::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            ResponseContent::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            ResponseContent::Stream(chunks) => chunks.as_mut().poll_next(cx).map(|next| next.map(|bytes| Ok(Frame::data(bytes)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.content, ResponseContent::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        self.len().map_or_else(SizeHint::default, |length| SizeHint::with_exact(length as u64))
    }
}
