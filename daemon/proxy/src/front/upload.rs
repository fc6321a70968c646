//! What request bodies of all HTTP versions share: the idle timeout, and finding out whether there is a body at all.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Method, Request};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use super::refusal::FrontRefusal;
use crate::body::{BodyError, RequestBody, empty};

/// How much of one HTTP/2 or HTTP/3 upload a client may send before the origin has taken any of it.
pub(super) const UPLOAD_WINDOW_BYTES: u32 = 256 << 10;

/// Replaces a body that turns out to be empty with one that says so.
///
/// In HTTP/2 and 3 only the end of the stream tells that a request has no body, and it may arrive after the headers. Such a request would
/// miss the cache and reach the origin as chunked, which many servers refuse for DELETE or OPTIONS. So this waits for the first frame, unless
/// a body is announced or usual: a streaming POST may wait for the response before it sends anything.
pub(super) async fn detect_empty_body(request: &mut Request<RequestBody>) -> Result<(), FrontRefusal> {
    let length = request.headers().get(CONTENT_LENGTH);
    let may_be_cached = matches!(*request.method(), Method::GET | Method::HEAD);
    let expects_continue = !may_be_cached && request.headers().contains_key(EXPECT);
    if request.body().is_end_stream() || length.is_some_and(|length| length != "0") || expects_continue {
        return Ok(());
    }
    let first = if length.is_none() && matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH) {
        let Some(first) = request.body_mut().frame().now_or_never() else { return Ok(()) };
        first
    } else {
        request.body_mut().frame().await
    };
    let rest = std::mem::replace(request.body_mut(), empty());
    match first {
        None => {}
        Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) && rest.is_end_stream() => {}
        Some(Err(BodyError::Silent)) => return Err(FrontRefusal::BodyTimeout),
        Some(first) => *request.body_mut() = StreamBody::new(stream::iter([first]).chain(BodyStream::new(rest))).boxed_unsync(),
    }
    Ok(())
}

/// Suspends the idle timeout of a [`TimedUpload`], from [`Self::begin`] until it is dropped.
///
/// A client may have nothing to send while it receives, as with a gRPC watch. The response's own timeouts bound the exchange then.
pub(super) struct ResponseInFlight(Arc<AtomicBool>);

impl ResponseInFlight {
    pub(super) fn begin(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Drop for ResponseInFlight {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// A body that fails with [`BodyError::Silent`] if it is polled and no data arrives for too long. Its total time has no limit.
pub(super) struct TimedUpload<B> {
    /// Dropped at its end, so that the connection learns of it at once.
    body: Option<B>,
    idle_timeout: Duration,
    waiting_since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    is_suspended: Arc<AtomicBool>,
}

impl<B: Body> TimedUpload<B> {
    pub(super) fn new(body: B, idle_timeout: Duration) -> (Self, ResponseInFlight) {
        let is_suspended = Arc::default();
        let response = ResponseInFlight(Arc::clone(&is_suspended));
        (Self { body: Some(body), idle_timeout, waiting_since: None, timer: None, is_suspended }, response)
    }

    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut end = *self.waiting_since.get_or_insert_with(Instant::now) + self.idle_timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(end)));
        // The timer may still be set for an earlier wait.
        while timer.as_mut().poll(cx).is_ready() {
            if self.is_suspended.load(Ordering::Relaxed) {
                end = *self.waiting_since.insert(Instant::now()) + self.idle_timeout;
            } else if Instant::now() >= end {
                return Poll::Ready(());
            }
            timer.as_mut().reset(end);
        }
        Poll::Pending
    }
}

impl<B> Body for TimedUpload<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Display,
{
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                let is_last = frame.is_trailers() || body.is_end_stream();
                self.waiting_since = None;
                if is_last {
                    self.body = None;
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            Poll::Ready(Some(Err(error))) => Some(Err(BodyError::Visitor(error.to_string()))),
            Poll::Ready(None) => None,
            Poll::Pending => {
                std::task::ready!(self.poll_timeout(cx));
                Some(Err(BodyError::Silent))
            }
        };
        self.body = None;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};
    use tokio::time::sleep;

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

    /// A body whose pieces arrive after these delays, in seconds.
    fn parts(seconds: &'static [u64]) -> TimedUpload<impl Body<Data = Bytes, Error = String> + Unpin> {
        let parts = stream::unfold(seconds.iter(), |mut left| async {
            sleep(Duration::from_secs(*left.next()?)).await;
            Some((Ok(Frame::data(Bytes::from_static(b"x"))), left))
        });
        TimedUpload::new(StreamBody::new(Box::pin(parts)), IDLE_TIMEOUT).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_has_no_total_timeout() {
        let whole = parts(&[59; 100]).collect().await.expect("no pause reaches the timeout").to_bytes();
        assert_eq!(whole.len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_pause_ends_a_body() {
        let mut body = parts(&[50, 61]);
        assert_matches!(body.frame().await, Some(Ok(_)));
        assert!(!body.is_end_stream());
        assert_eq!(body.frame().await.expect("an error").expect_err("an error"), BodyError::Silent);
        assert!(body.is_end_stream() && body.frame().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_pause_while_its_response_is_in_flight() {
        let silence = stream::pending::<Result<Frame<Bytes>, String>>();
        let (mut body, response) = TimedUpload::new(StreamBody::new(silence), IDLE_TIMEOUT);
        response.begin();
        assert!(tokio::time::timeout(IDLE_TIMEOUT * 10, body.frame()).await.is_err());
        drop(response);
        assert_matches!(tokio::time::timeout(IDLE_TIMEOUT * 2, body.frame()).await, Ok(Some(Err(BodyError::Silent))));
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_which_the_body_is_not_polled_does_not_count() {
        let mut body = parts(&[1, 30, 30]);
        assert_matches!(body.frame().await, Some(Ok(_)));
        sleep(Duration::from_secs(3600)).await;
        assert_matches!(body.frame().await, Some(Ok(_)));
        sleep(Duration::from_secs(3600)).await;
        assert_matches!(body.frame().await, Some(Ok(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_request_is_awaited_unless_its_method_usually_streams() {
        for (method, data, is_empty) in
            [(Method::DELETE, "", true), (Method::OPTIONS, "", true), (Method::DELETE, "x", false), (Method::POST, "", false)]
        {
            let late = stream::once(sleep(Duration::from_secs(1)))
                .filter_map(move |()| async move { (!data.is_empty()).then(|| Ok(Frame::data(Bytes::from(data)))) });
            let mut request = Request::builder().method(&method).body(StreamBody::new(late).boxed_unsync()).expect("a request");
            assert_eq!(detect_empty_body(&mut request).await, Ok(()));
            assert_eq!(request.body().is_end_stream(), is_empty, "{method} {data}");
            assert_eq!(request.into_body().collect().await.expect("it is whole").to_bytes(), data);
        }
    }
}
