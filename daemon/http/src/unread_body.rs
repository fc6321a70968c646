//! Handles the unread rest of a body from hyper when the response is ready first.
//!
//! In HTTP/1.1 the next request follows the body. A short rest is therefore discarded, and otherwise the response gets `Connection: close`,
//! so that the client does not lose its next request (RFC 9112 section 9.6). In HTTP/2 the rest is discarded while the response is sent,
//! because dropping the stream resets it, and many clients then report the reset instead of the response.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use isochrone_ident::lock;
use tokio::time::timeout;

/// The longest rest of an HTTP/1.1 body that is discarded.
const SHORT_BYTES_MAX: u64 = 64 << 10;
/// The timeout for discarding it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits on size and time for discarding the rest of an HTTP/2 body.
const STREAM_BYTES_MAX: usize = 128 << 20;
const STREAM_TIME_MAX: Duration = Duration::from_secs(10);

type RemainingBody = Arc<Mutex<Option<Incoming>>>;

/// A request body that is returned to its [`Unread`] if it is dropped before its end.
pub struct BorrowedBody {
    body: Option<Incoming>,
    remaining: RemainingBody,
}

/// Receives the unread rest of a [`BorrowedBody`] body.
pub struct Unread {
    remaining: RemainingBody,
    /// The client waits for `100 Continue`, which is not sent for a body that would only be discarded.
    expects_continue: bool,
}

/// Wraps a request's body, so that its unread rest can be recovered.
#[must_use]
pub fn lend(request: Request<Incoming>) -> (Request<BorrowedBody>, Unread) {
    let remaining = RemainingBody::default();
    let unread = Unread { remaining: Arc::clone(&remaining), expects_continue: request.headers().contains_key(EXPECT) };
    (request.map(|body| BorrowedBody { body: Some(body), remaining }), unread)
}

/// Discards the rest of an HTTP/2 body in a separate task, so that the client can go on to read the response.
pub fn discard(mut body: impl Body<Data = Bytes> + Send + Unpin + 'static) {
    let discard_rest = async move {
        let mut bytes = 0;
        while bytes < STREAM_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // Without a runtime the connection is gone as well.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async { timeout(STREAM_TIME_MAX, discard_rest).await });
    }
}

impl Unread {
    /// Discards the rest of an HTTP/2 body, so that a reset does not destroy the response.
    pub fn discard_http2_body<B>(self, response: Response<B>) -> Response<B> {
        if let Some(body) = lock(&self.remaining).take() {
            discard(body);
        }
        response
    }

    /// Discards the rest of an HTTP/1.1 body or adds `Connection: close`, so that the client's next request is not lost.
    pub async fn settle<B>(self, mut response: Response<B>) -> Response<B> {
        let remaining = lock(&self.remaining).take();
        let Some(mut body) = remaining.filter(|_| !response.headers().contains_key(CONNECTION)) else { return response };
        let is_short = !self.expects_continue && body.size_hint().upper().is_some_and(|bytes| bytes <= SHORT_BYTES_MAX);
        let discard_rest = async { while let Some(Ok(_)) = body.frame().await {} };
        if !is_short || timeout(DISCARD_TIMEOUT, discard_rest).await.is_err() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl Drop for BorrowedBody {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| !body.is_end_stream());
        *lock(&self.remaining) = unread;
    }
}

impl Body for BorrowedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx));
        if matches!(frame, Poll::Ready(None)) {
            // A chunked body never reports `is_end_stream`.
            self.body = None;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}
