//! A request body over HTTP/2.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::body::{Body, Frame, SizeHint};

use super::reply::Http2Reply;

/// The data and trailers of a request.
pub(super) struct ReceivedBody {
    stream: RecvStream,
    /// What `Content-Length` still promises. `h2` resets a stream that does not match it.
    left: Option<u64>,
    has_data: bool,
    /// Set while the client waits for `100 Continue`.
    waiting: Option<Arc<Http2Reply>>,
}

impl ReceivedBody {
    /// The body of a request with these headers.
    pub(super) fn new(stream: RecvStream, headers: &HeaderMap, reply: &Arc<Http2Reply>) -> Self {
        let left = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let is_waiting = headers.get(EXPECT).is_some_and(|value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        Self { stream, left, has_data: true, waiting: is_waiting.then(|| Arc::clone(reply)) }
    }
}

impl Body for ReceivedBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(reply) = self.waiting.take() {
            reply.send_interim(StatusCode::CONTINUE, HeaderMap::new());
        }
        if self.has_data {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                    // An error means that the stream has ended, which the next poll reports.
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

/// Discards the rest of a body that is dropped early. Resetting the stream would make many clients lose the response.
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
            isochrone_http::unread_body::discard(ReceivedBody { waiting: None, ..body });
        }
    }
}
