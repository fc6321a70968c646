//! The body of a request as it comes over HTTP/2.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::body::{Body, Frame, SizeHint};

use super::reply::Http2Reply;

/// What is received of a body, its trailers included.
pub(super) struct ReceivedBody {
    stream: RecvStream,
    /// Bytes that `Content-Length` still promises; the connection ends a request that does not keep that.
    left: Option<u64>,
    has_data: bool,
    /// The visitor waits for a 100 before he sends it.
    waiting: Option<Arc<Http2Reply>>,
}

impl ReceivedBody {
    /// The body of a request with these fields.
    pub(super) fn new(stream: RecvStream, fields: &HeaderMap, reply: &Arc<Http2Reply>) -> Self {
        let left = fields.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let is_waiting = fields.get(EXPECT).is_some_and(|value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        Self { stream, left, has_data: true, waiting: is_waiting.then(|| Arc::clone(reply)) }
    }
}

impl Body for ReceivedBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(reply) = self.waiting.take() {
            reply.inform(StatusCode::CONTINUE, HeaderMap::new());
        }
        if self.has_data {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                    // Whoever asks for more has room for more. An error says that the stream is over, which the next look tells.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.has_data = false,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(cx)).transpose();
        Poll::Ready(trailers.map(|trailers| trailers.map(Frame::trailers)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// A body whose rest is read away when nobody wants it, so that an early answer is not lost to a reset.
pub(super) struct DiscardRest(Option<ReceivedBody>);

impl DiscardRest {
    pub(super) const fn of(body: ReceivedBody) -> Self {
        Self(Some(body))
    }
}

impl Body for DiscardRest {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        self.0.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for DiscardRest {
    fn drop(&mut self) {
        if let Some(body) = self.0.take().filter(|body| !body.is_end_stream()) {
            isochrone_edge::serving::discard(ReceivedBody { waiting: None, ..body });
        }
    }
}
