//! What is left of a request's body when its answer is there already. Over HTTP/1.1 the next request comes behind it: so what is short is read away, and else the client is
//! told that the connection ends, or it would lose that request (RFC 9112 section 9.6). Over HTTP/2 it is read away while the answer is sent: a stream that is dropped is reset, and many clients
//! then report the reset and not the answer.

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

use crate::activity::{Activity, OwedWork};

/// What is read away at most.
const SHORT_BYTES_MAX: u64 = 64 << 10;
/// How long that may take.
const READ_AWAY_MAX: Duration = Duration::from_secs(1);

/// What is read away of a stream of HTTP/2 at most, and for how long.
const STREAM_BYTES_MAX: usize = 128 << 20;
const STREAM_TIME_MAX: Duration = Duration::from_secs(10);

type LeftBody = Arc<Mutex<Option<Incoming>>>;

/// A request's body, which is left behind by whoever drops it before its end.
pub struct Lent {
    body: Option<Incoming>,
    left: LeftBody,
    /// Held as long as there is more to come.
    upload: Option<OwedWork>,
}

impl Lent {
    /// The connection counts as one with an upload until the body's end.
    pub(crate) fn counts(mut self, activity: &Arc<Activity>) -> Self {
        self.upload = (!self.is_end_stream()).then(|| activity.upload());
        self
    }
}

/// Where a body is left.
pub struct Unread {
    left: LeftBody,
    /// The client sends its body only once it is told to: that is not done for something that is thrown away.
    is_held_back: bool,
}

/// The request with a body that can be left behind.
#[must_use]
pub fn lend(request: Request<Incoming>) -> (Request<Lent>, Unread) {
    let left = LeftBody::default();
    let unread = Unread { left: Arc::clone(&left), is_held_back: request.headers().contains_key(EXPECT) };
    (request.map(|body| Lent { body: Some(body), left, upload: None }), unread)
}

/// Takes what still comes of a body of HTTP/2 that nobody wants, in a task of its own, so that its client comes to read the answer.
pub fn discard(mut body: impl Body<Data = Bytes> + Send + Unpin + 'static) {
    let read_away = async move {
        let mut bytes = 0;
        while bytes < STREAM_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // Without a runtime the connection is gone as well.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async { timeout(STREAM_TIME_MAX, read_away).await });
    }
}

impl Unread {
    /// Makes sure that this answer of HTTP/2 is not lost to a reset.
    pub(crate) fn settle_stream<B>(self, answer: Response<B>) -> Response<B> {
        if let Some(body) = lock(&self.left).take() {
            discard(body);
        }
        answer
    }

    /// Makes sure that the client's next request is not lost behind this answer.
    pub async fn settle<B>(self, mut answer: Response<B>) -> Response<B> {
        let left = lock(&self.left).take();
        let Some(mut body) = left.filter(|_| !answer.headers().contains_key(CONNECTION)) else { return answer };
        let is_short = !self.is_held_back && body.size_hint().upper().is_some_and(|bytes| bytes <= SHORT_BYTES_MAX);
        let read_away = async { while let Some(Ok(_)) = body.frame().await {} };
        if !is_short || timeout(READ_AWAY_MAX, read_away).await.is_err() {
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        answer
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| !body.is_end_stream());
        *lock(&self.left) = unread;
    }
}

impl Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx));
        if matches!(frame, Poll::Ready(None)) {
            // A chunked body never says of itself that it is at its end.
            (self.body, self.upload) = (None, None);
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
