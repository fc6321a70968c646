//! A request's body on its way to upstreams. It streams; its beginning is kept, so that it can be sent from there again.
//!
//! ```text
//!   visitor ──> KeptBody ──first try──> SentBody ──> connection that breaks
//!                  │ kept: the first 64 KiB
//!                  └──────second try──> SentBody ──> another connection: what is kept, then the rest from the visitor
//! ```

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::lock;
use tokio::time::{Instant, Sleep, sleep};

use crate::body::{BodyError, RequestBody};

/// So much of a body is kept for another try.
const KEPT_BYTES: usize = 64 * 1024;
/// An origin that says nothing to `Expect: 100-continue` gets the body after so long, as RFC 9110 section 10.1.1 advises.
const CONTINUE_WAIT: Duration = Duration::from_secs(1);

/// A body that can be sent again as long as it is short or has hardly begun. Nothing is held for requests without one.
pub(super) struct KeptBody(Option<Arc<Mutex<UploadSource>>>);

struct UploadSource {
    visitor: RequestBody,
    /// Of the whole body.
    size: SizeHint,
    kept: Vec<Bytes>,
    kept_bytes: usize,
    trailers: Option<HeaderMap>,
    /// Whether more has gone than is kept.
    is_beyond: bool,
    is_over: bool,
    /// Only the newest try reads on.
    tries: u32,
    /// Waits for the origin's 100, and who waits with it.
    awaits_continue: bool,
    waker: Option<Waker>,
    /// When the last piece was handed on.
    moved: Instant,
}

impl KeptBody {
    pub(super) const NONE: Self = Self(None);

    pub(super) fn new(visitor: RequestBody, now: Instant) -> Self {
        if visitor.is_end_stream() {
            return Self::NONE;
        }
        Self(Some(Arc::new(Mutex::new(UploadSource {
            size: visitor.size_hint(),
            visitor,
            kept: Vec::new(),
            kept_bytes: 0,
            trailers: None,
            is_beyond: false,
            is_over: false,
            tries: 0,
            awaits_continue: false,
            waker: None,
            moved: now,
        }))))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether it can still be sent from its beginning.
    pub(super) fn can_repeat(&self) -> bool {
        self.0.as_ref().is_none_or(|source| !lock(source).is_beyond)
    }

    /// The body from its beginning. Whoever still sends it for an earlier try gets an error. With `expects_continue` nothing is read from the visitor until [`Self::proceed`], or for a second.
    pub(super) fn send(&self, expects_continue: bool) -> SentBody {
        let Some(source) = &self.0 else { return SentBody(None) };
        let mut held = lock(source);
        held.tries += 1;
        held.awaits_continue = expects_continue;
        let patience = expects_continue.then(|| Box::pin(sleep(CONTINUE_WAIT)));
        SentBody(Some(UploadReading { source: Arc::clone(source), try_number: held.tries, next: 0, is_over: false, patience }))
    }

    /// The origin wants the body: it said 100.
    pub(super) fn proceed(&self) {
        if let Some(source) = &self.0 {
            let mut source = lock(source);
            source.awaits_continue = false;
            if let Some(waker) = source.waker.take() {
                waker.wake();
            }
        }
    }

    /// When it last moved, if that was after `since`: an upload is no silence.
    pub(super) fn moved_since(&self, since: Instant) -> Option<Instant> {
        self.0.as_ref().map(|source| lock(source).moved).filter(|moved| *moved > since)
    }
}

/// The body as one try sends it.
pub(super) struct SentBody(Option<UploadReading>);

struct UploadReading {
    source: Arc<Mutex<UploadSource>>,
    try_number: u32,
    /// The next of the kept pieces; beyond them the visitor is read.
    next: usize,
    is_over: bool,
    patience: Option<Pin<Box<Sleep>>>,
}

impl UploadSource {
    /// The next piece from the visitor, remembered if there is room.
    fn poll_visitor(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = match Pin::new(&mut self.visitor).poll_frame(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(frame) => frame,
        };
        self.moved = Instant::now();
        match &frame {
            None => self.is_over = true,
            Some(Err(_)) => self.is_beyond = true,
            Some(Ok(frame)) => self.keep(frame),
        }
        Poll::Ready(frame)
    }

    fn keep(&mut self, frame: &Frame<Bytes>) {
        if let Some(trailers) = frame.trailers_ref() {
            self.trailers = Some(trailers.clone());
            self.is_over = true;
        } else if let Some(data) = frame.data_ref().filter(|_| !self.is_beyond) {
            self.kept_bytes += data.len();
            if self.kept_bytes <= KEPT_BYTES {
                self.kept.push(data.clone());
            } else {
                self.is_beyond = true;
                self.kept = Vec::new();
            }
        }
    }
}

impl UploadReading {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut source = lock(&self.source);
        if self.try_number != source.tries {
            return Poll::Ready(Some(Err(BodyError::Visitor("the request goes another way".to_owned()))));
        }
        if source.awaits_continue {
            let is_over = self.patience.as_mut().is_none_or(|patience| patience.as_mut().poll(cx).is_ready());
            if !is_over {
                source.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            source.awaits_continue = false;
        }
        if let Some(piece) = source.kept.get(self.next) {
            self.next += 1;
            return Poll::Ready(Some(Ok(Frame::data(piece.clone()))));
        }
        if source.is_over {
            self.is_over = true;
            return Poll::Ready(source.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers))));
        }
        let frame = source.poll_visitor(cx);
        self.next = source.kept.len();
        self.is_over = source.is_over;
        frame
    }

    fn is_end_stream(&self) -> bool {
        let source = lock(&self.source);
        self.is_over || (self.next >= source.kept.len() && source.trailers.is_none() && (source.is_over || source.visitor.is_end_stream()))
    }
}

impl Body for SentBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.0 {
            Some(reading) if !reading.is_over => reading.poll(cx),
            _ => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(UploadReading::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |reading| lock(&reading.source).size)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    fn body(pieces: &[usize]) -> KeptBody {
        let frames: Vec<_> = pieces.iter().map(|length| Ok(Frame::data(Bytes::from(vec![b'x'; *length])))).collect();
        KeptBody::new(StreamBody::new(stream::iter(frames)).boxed_unsync(), Instant::now())
    }

    async fn read(body: SentBody) -> usize {
        body.collect().await.unwrap().to_bytes().len()
    }

    #[tokio::test]
    async fn a_short_body_is_sent_again_from_its_beginning() {
        let body = body(&[1000, 60_000, 10]);
        let mut first = body.send(false);
        first.frame().await.unwrap().unwrap();
        assert!(body.can_repeat());
        assert_eq!(read(body.send(false)).await, 61_010);
        assert!(first.frame().await.unwrap().is_err(), "two tries must not share what is left");
        assert_eq!(read(body.send(false)).await, 61_010);
    }

    #[tokio::test]
    async fn a_long_body_passes_once() {
        let body = body(&[60_000, 60_000]);
        assert_eq!(read(body.send(false)).await, 120_000);
        assert!(!body.can_repeat());
    }

    #[tokio::test]
    async fn trailers_are_sent_again_too() {
        let trailers = HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("\"a\""))]);
        let frames = [Ok(Frame::data(Bytes::from_static(b"x"))), Ok(Frame::trailers(trailers.clone()))];
        let body = KeptBody::new(StreamBody::new(stream::iter(frames)).boxed_unsync(), Instant::now());
        for _ in 0..2 {
            assert_eq!(body.send(false).collect().await.unwrap().trailers(), Some(&trailers));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_body_waits_for_the_origins_word_but_not_for_ever() {
        let body = body(&[10]);
        let began = Instant::now();
        assert_eq!(read(body.send(true)).await, 10);
        assert_eq!(began.elapsed().as_secs(), CONTINUE_WAIT.as_secs());

        let mut sent = body.send(true);
        body.proceed();
        let began = Instant::now();
        sent.frame().await.unwrap().unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_request_without_a_body_holds_nothing() {
        let body = KeptBody::new(crate::body::empty(), Instant::now());
        assert!(body.is_empty() && body.can_repeat() && body.send(false).is_end_stream());
    }
}
