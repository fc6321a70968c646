//! A request body on its way to an upstream. It streams, and its start is kept so that a retry can replay it.
//!
//! ```text
//!   client ──> ReplayBody ──first attempt──> SentBody ──> a connection that fails
//!                  │ keeps the first 64 KiB
//!                  └───────second attempt──> SentBody ──> another connection: the kept bytes, then the rest from the client
//! ```

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::lock;
use tokio::time::{Instant, Sleep, sleep};

use crate::body::{BodyError, RequestBody};

/// How much of a body is kept for a retry.
const KEPT_BYTES: usize = 64 * 1024;
/// An origin that ignores `Expect: 100-continue` gets the body after this time (RFC 9110 section 10.1.1).
const CONTINUE_WAIT: Duration = Duration::from_secs(1);

/// A body that can be sent again until more than [`KEPT_BYTES`] of it were read. An empty body needs no allocation.
pub(super) struct ReplayBody(Option<Arc<Mutex<UploadSource>>>);

/// What the response's side knows about the upload. It does not keep the client's body alive.
pub(super) struct UploadProgress {
    is_client_at_fault: AtomicBool,
    last_piece: Mutex<Instant>,
}

impl UploadProgress {
    /// True while the upload waits for its client, and once the client has failed. An upstream that gives up on such a request, or sends
    /// nothing meanwhile, is not unhealthy.
    pub(super) fn is_client_at_fault(&self) -> bool {
        self.is_client_at_fault.load(Ordering::Relaxed)
    }

    fn blame_client(&self, is_at_fault: bool) {
        self.is_client_at_fault.store(is_at_fault, Ordering::Relaxed);
    }

    /// When the last piece was read from the client.
    pub(super) fn last_piece(&self) -> Instant {
        *lock(&self.last_piece)
    }
}

struct UploadSource {
    client: RequestBody,
    /// The size of the whole body.
    size: SizeHint,
    kept: Vec<Bytes>,
    kept_bytes: usize,
    trailers: Option<HeaderMap>,
    can_replay: bool,
    is_complete: bool,
    /// The number of the current attempt. Earlier ones may not read on.
    attempt: u32,
    awaits_continue: bool,
    /// The task that waits for the origin's 100.
    waker: Option<Waker>,
    /// The current attempt has asked the client for more and got nothing yet.
    awaits_client: bool,
    progress: Arc<UploadProgress>,
}

impl ReplayBody {
    pub(super) const NONE: Self = Self(None);

    pub(super) fn new(client: RequestBody) -> Self {
        if client.is_end_stream() {
            return Self::NONE;
        }
        Self(Some(Arc::new(Mutex::new(UploadSource {
            size: client.size_hint(),
            client,
            kept: Vec::new(),
            kept_bytes: 0,
            trailers: None,
            can_replay: true,
            is_complete: false,
            attempt: 0,
            awaits_continue: false,
            waker: None,
            awaits_client: false,
            progress: Arc::new(UploadProgress { is_client_at_fault: AtomicBool::new(false), last_piece: Mutex::new(Instant::now()) }),
        }))))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The length of the whole body, if it is known.
    pub(super) fn length(&self) -> Option<u64> {
        self.0.as_ref().map_or(Some(0), |source| lock(source).size.exact())
    }

    /// Whether it can still be sent from its start.
    pub(super) fn can_retry(&self) -> bool {
        self.0.as_ref().is_none_or(|source| lock(source).can_replay)
    }

    pub(super) fn progress(&self) -> Option<Arc<UploadProgress>> {
        self.0.as_ref().map(|source| lock(source).progress.clone())
    }

    /// The body from its start. An earlier attempt that still reads gets an error. With `expects_continue`, nothing is read from the client
    /// until [`Self::proceed`] is called or [`CONTINUE_WAIT`] has passed.
    pub(super) fn send(&self, expects_continue: bool) -> SentBody {
        let Some(source) = &self.0 else { return SentBody(None) };
        let mut locked = lock(source);
        locked.attempt += 1;
        (locked.awaits_continue, locked.awaits_client) = (expects_continue, false);
        locked.progress.blame_client(false);
        let continue_timer = expects_continue.then(|| Box::pin(sleep(CONTINUE_WAIT)));
        SentBody(Some(UploadReader { source: Arc::clone(source), attempt: locked.attempt, next: 0, is_done: false, continue_timer }))
    }

    /// Whether the body is still held back for the origin's 100.
    pub(super) fn awaits_continue(&self) -> bool {
        self.0.as_ref().is_some_and(|source| lock(source).awaits_continue)
    }

    /// The origin has sent 100.
    pub(super) fn proceed(&self) {
        if let Some(source) = &self.0 {
            let mut source = lock(source);
            source.awaits_continue = false;
            if let Some(waker) = source.waker.take() {
                waker.wake();
            }
        }
    }

    /// When the upload last showed that the origin is not the one being waited for, if that was after `since`. While it waits for the client,
    /// that is now: the client's pause is bounded by the body's own idle timeout.
    pub(super) fn progress_since(&self, since: Instant) -> Option<Instant> {
        let source = lock(self.0.as_ref()?);
        Some(if source.awaits_client { Instant::now() } else { source.progress.last_piece() }).filter(|progress| *progress > since)
    }
}

/// The body as one attempt sends it.
pub(super) struct SentBody(Option<UploadReader>);

struct UploadReader {
    source: Arc<Mutex<UploadSource>>,
    attempt: u32,
    /// The index of the next kept piece. Beyond them the client is read.
    next: usize,
    is_done: bool,
    continue_timer: Option<Pin<Box<Sleep>>>,
}

impl UploadSource {
    /// Reads the next piece from the client, and keeps it if it fits.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.client).poll_frame(cx);
        self.awaits_client = polled.is_pending();
        self.progress.blame_client(matches!(polled, Poll::Pending | Poll::Ready(Some(Err(_)))));
        let frame = ready!(polled);
        *lock(&self.progress.last_piece) = Instant::now();
        match &frame {
            None => self.is_complete = true,
            Some(Err(_)) => self.can_replay = false,
            Some(Ok(frame)) => self.keep(frame),
        }
        Poll::Ready(frame)
    }

    fn keep(&mut self, frame: &Frame<Bytes>) {
        if let Some(trailers) = frame.trailers_ref() {
            self.trailers = Some(trailers.clone());
            self.is_complete = true;
        } else if let Some(data) = frame.data_ref().filter(|_| self.can_replay) {
            self.kept_bytes += data.len();
            if self.kept_bytes <= KEPT_BYTES {
                self.kept.push(data.clone());
            } else {
                self.can_replay = false;
                self.kept = Vec::new();
            }
        }
    }
}

impl UploadReader {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut source = lock(&self.source);
        if self.attempt != source.attempt {
            return Poll::Ready(Some(Err(BodyError::Visitor("the request was retried on another connection".to_owned()))));
        }
        if source.awaits_continue {
            if self.continue_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending()) {
                source.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            source.awaits_continue = false;
        }
        if let Some(piece) = source.kept.get(self.next) {
            self.next += 1;
            return Poll::Ready(Some(Ok(Frame::data(piece.clone()))));
        }
        if source.is_complete {
            self.is_done = true;
            return Poll::Ready(source.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers))));
        }
        let frame = source.poll_client(cx);
        self.next = source.kept.len();
        self.is_done = source.is_complete;
        frame
    }

    fn is_end_stream(&self) -> bool {
        let source = lock(&self.source);
        let is_replayed = self.next >= source.kept.len() && source.trailers.is_none();
        self.is_done || (is_replayed && (source.is_complete || source.client.is_end_stream()))
    }
}

impl Drop for UploadReader {
    fn drop(&mut self) {
        let mut source = lock(&self.source);
        source.awaits_client &= source.attempt != self.attempt;
    }
}

impl Body for SentBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.0 {
            Some(reader) if !reader.is_done => reader.poll(cx),
            _ => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(UploadReader::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |reader| lock(&reader.source).size)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    fn body(pieces: &[usize]) -> ReplayBody {
        let frames: Vec<_> = pieces.iter().map(|length| Ok(Frame::data(Bytes::from(vec![b'x'; *length])))).collect();
        ReplayBody::new(StreamBody::new(stream::iter(frames)).boxed_unsync())
    }

    async fn read(body: SentBody) -> usize {
        body.collect().await.unwrap().to_bytes().len()
    }

    #[tokio::test]
    async fn a_short_body_is_sent_again_from_its_beginning() {
        let body = body(&[1000, 60_000, 10]);
        let mut first = body.send(false);
        first.frame().await.unwrap().unwrap();
        assert!(body.can_retry());
        assert_eq!(read(body.send(false)).await, 61_010);
        assert!(first.frame().await.unwrap().is_err(), "two tries must not share what is left");
        assert_eq!(read(body.send(false)).await, 61_010);
    }

    #[tokio::test]
    async fn a_long_body_passes_once() {
        let body = body(&[60_000, 60_000]);
        assert_eq!(read(body.send(false)).await, 120_000);
        assert!(!body.can_retry());
    }

    #[tokio::test]
    async fn trailers_are_sent_again_too() {
        let trailers = HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("\"a\""))]);
        let frames = [Ok(Frame::data(Bytes::from_static(b"x"))), Ok(Frame::trailers(trailers.clone()))];
        let body = ReplayBody::new(StreamBody::new(stream::iter(frames)).boxed_unsync());
        for _ in 0..2 {
            assert_eq!(body.send(false).collect().await.unwrap().trailers(), Some(&trailers));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_body_waits_for_100_continue_for_one_second_at_most() {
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
        let body = ReplayBody::new(crate::body::empty());
        assert!(body.is_empty() && body.can_retry() && body.send(false).is_end_stream());
    }
}
