//! A request's body on its way in.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::body::BodyError;

/// A body that ends with [`BodyError::Silent`] when nothing comes for too long while it is asked for. However slowly it comes, it may take its time.
pub(super) struct TimedUpload<B> {
    body: Option<B>,
    silence_max: Duration,
    /// Since when it is waited for.
    waiting_since: Option<Instant>,
    alarm: Option<Pin<Box<Sleep>>>,
    end: Arc<UploadEnd>,
}

/// How far the bodies are of the requests that a connection brings, one after the other.
#[derive(Debug, Default)]
pub(super) struct UploadEnd {
    is_open: AtomicBool,
    /// Bodies that are over: read to their end, or dropped.
    ended: AtomicUsize,
    /// Who looked last.
    connection: AtomicWaker,
}

impl UploadEnd {
    /// Whether one is still to be read; the connection is woken when it is over.
    pub(super) fn is_open(&self, cx: &Context<'_>) -> bool {
        self.connection.register(cx.waker());
        self.is_open.load(Ordering::Acquire)
    }

    /// How many are over.
    pub(super) fn ended(&self) -> usize {
        self.ended.load(Ordering::Acquire)
    }

    /// A request with a body begins.
    pub(super) fn begin(&self) {
        self.is_open.store(true, Ordering::Release);
    }

    fn end(&self) {
        self.ended.fetch_add(1, Ordering::Release);
        self.is_open.store(false, Ordering::Release);
        self.connection.wake();
    }
}

impl<B: Body> TimedUpload<B> {
    pub(super) fn new(body: B, silence_max: Duration, end: Arc<UploadEnd>) -> Self {
        Self { body: Some(body), silence_max, waiting_since: None, alarm: None, end }
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let end = *self.waiting_since.get_or_insert_with(Instant::now) + self.silence_max;
        let alarm = self.alarm.get_or_insert_with(|| Box::pin(sleep_until(end)));
        // It was set when an earlier part was waited for.
        while alarm.as_mut().poll(cx).is_ready() {
            if Instant::now() >= end {
                return Poll::Ready(());
            }
            alarm.as_mut().reset(end);
        }
        Poll::Pending
    }
}

impl<B> TimedUpload<B> {
    /// Drops the body first: whoever is told that it is over may rely on it.
    fn finish(&mut self) {
        if self.body.take().is_some() {
            self.end.end();
        }
    }
}

impl<B> Drop for TimedUpload<B> {
    fn drop(&mut self) {
        self.finish();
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
                    self.finish();
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            Poll::Ready(Some(Err(error))) => Some(Err(BodyError::Visitor(error.to_string()))),
            Poll::Ready(None) => None,
            Poll::Pending => {
                std::task::ready!(self.poll_silence(cx));
                Some(Err(BodyError::Silent))
            }
        };
        self.finish();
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
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};
    use tokio::time::sleep;

    use super::*;

    const SILENCE_MAX: Duration = Duration::from_secs(60);

    /// A body whose parts come after so many seconds each.
    fn parts(seconds: &'static [u64]) -> TimedUpload<impl Body<Data = Bytes, Error = String> + Unpin> {
        let parts = stream::unfold(seconds.iter(), |mut left| async {
            sleep(Duration::from_secs(*left.next()?)).await;
            Some((Ok(Frame::data(Bytes::from_static(b"x"))), left))
        });
        TimedUpload::new(StreamBody::new(Box::pin(parts)), SILENCE_MAX, Arc::default())
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_come_as_slowly_as_it_likes() {
        let whole = parts(&[59; 100]).collect().await.expect("no silence is long").to_bytes();
        assert_eq!(whole.len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_a_body() {
        let mut body = parts(&[50, 61]);
        let end = Arc::clone(&body.end);
        assert!(matches!(body.frame().await, Some(Ok(_))));
        assert_eq!(end.ended(), 0);
        assert_eq!(body.frame().await.expect("an error").expect_err("an error"), BodyError::Silent);
        assert!(end.ended() == 1 && body.frame().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_in_which_nobody_asks_for_more_is_no_silence() {
        let mut body = parts(&[1, 30, 30]);
        assert!(matches!(body.frame().await, Some(Ok(_))));
        sleep(Duration::from_secs(3600)).await;
        assert!(matches!(body.frame().await, Some(Ok(_))));
        sleep(Duration::from_secs(3600)).await;
        assert!(matches!(body.frame().await, Some(Ok(_))));
    }
}
