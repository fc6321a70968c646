//! HTTP/2 to an upstream: many requests at a time per connection.
//!
//! It uses `h2` directly, because hyper's client drops interim responses and runs a task for every request.
//!
//! No stream may block another through flow control. For responses, the connection window is larger than all stream windows together. For
//! requests the upstream sets the windows, so the pool limits the upload bytes that share a connection ([`SHARED_UPLOAD_BYTES`]).

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{self, ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{Method, Request};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use tokio::time::Instant;

use super::attempt::Received;
use super::error::ExchangeError;
use super::request_body::SentBody;
use super::task::BackgroundTask;
use super::wire::{UpstreamWire, WireState};
use crate::http1::{Framing, RESPONSE_HEAD_BYTES_MAX, clean_framing};

/// How much of a response may wait for a slow client, for the first [`LARGE_WINDOWS`] requests in flight. It allows 80 Mbit/s at a round trip
/// of 100 ms. `h2` sets the window per connection, so each connection has one of the two sizes.
const LARGE_WINDOW_BYTES: u32 = 1 << 20;
/// How many requests of the whole daemon may have the large window at a time.
pub(super) const LARGE_WINDOWS: usize = 32;
/// The window of all further requests.
const SMALL_WINDOW_BYTES: u32 = 128 << 10;
/// The most requests on one connection.
const STREAMS_MAX: usize = 256;
/// Assumed until the upstream's settings arrive (RFC 9113 section 6.5.2).
const INITIAL_STREAMS_MAX: usize = 100;
/// Twice what the stream windows of either size add up to, because `h2` delays window updates.
const CONNECTION_WINDOW_BYTES: u32 = 2 * LARGE_WINDOWS as u32 * LARGE_WINDOW_BYTES;
const _: () = assert!(2 * STREAMS_MAX as u32 * SMALL_WINDOW_BYTES <= CONNECTION_WINDOW_BYTES);
/// Memory for the bookkeeping of tiny DATA frames that are not read yet. A connection that exceeds it is closed.
const TINY_FRAMES_BYTES: usize = 8 << 20;
/// Request bodies share a connection only while together they fit the initial connection window (RFC 9113 section 6.9.2).
pub(super) const SHARED_UPLOAD_BYTES: u32 = 65_535;
/// If a request is cancelled after this long and nothing at all has arrived meanwhile, the connection may be dead.
const SUSPICIOUS_IDLE_TIME: Duration = Duration::from_secs(2);

/// An open connection. It closes when its last request has ended and the last handle is dropped.
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    is_retired: Arc<AtomicBool>,
    /// Weak, so that a closed connection frees its place under `max_connections` at once.
    wire: Weak<WireState>,
    pub(super) has_large_window: bool,
}

impl Http2Connection {
    /// Starts HTTP/2. A task on the current runtime drives the connection.
    pub(super) async fn handshake(wire: UpstreamWire, has_large_window: bool) -> Result<Self, String> {
        let state = Arc::downgrade(&wire.state);
        let mut builder = client::Builder::new();
        builder
            .enable_push(false)
            .max_header_list_size(RESPONSE_HEAD_BYTES_MAX as u32)
            .initial_max_send_streams(INITIAL_STREAMS_MAX)
            .initial_window_size(if has_large_window { LARGE_WINDOW_BYTES } else { SMALL_WINDOW_BYTES })
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .data_frame_budget(TINY_FRAMES_BYTES);
        let (sender, connection) = builder.handshake(wire).await.map_err(|error| error.to_string())?;
        let is_retired = Arc::new(AtomicBool::new(false));
        let is_closed = Arc::clone(&is_retired);
        tokio::spawn(async move {
            // Each open stream gets the error too.
            let _ = connection.await;
            is_closed.store(true, Ordering::Relaxed);
        });
        Ok(Self { sender, is_retired, wire: state, has_large_window })
    }

    /// Whether it is closed, or must get no new requests.
    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// Sends no new requests on this connection, and lets those in flight finish. TCP needs about 15 minutes to notice that a firewall has
    /// dropped a connection. A PING could tell, but gRPC servers close connections that ping too often.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub(super) fn streams_max(&self) -> usize {
        self.sender.current_max_send_streams().min(STREAMS_MAX)
    }

    fn reads(&self) -> Option<u64> {
        self.wire.upgrade().map(|wire| wire.reads())
    }

    /// Starts a request. If the upstream's stream limit is reached, `h2` queues it.
    pub(super) fn send(&self, head: Request<()>, body: SentBody) -> Result<Http2Exchange<'_>, ExchangeError> {
        let (method, is_empty) = (head.method().clone(), body.is_end_stream());
        // A new handle has no stream waiting to open, so it is always ready.
        let (response, stream) = self.sender.clone().send_request(head, is_empty).map_err(|error| {
            self.retire();
            ExchangeError::NotSent(error.to_string())
        })?;
        let upload = (!is_empty).then(|| BackgroundTask(tokio::spawn(upload(body, stream))));
        Ok(Http2Exchange { connection: self, response, method, upload, started: Instant::now(), reads_at_start: self.reads() })
    }
}

/// A request up to the headers of its final response.
pub(super) struct Http2Exchange<'a> {
    connection: &'a Http2Connection,
    response: ResponseFuture,
    method: Method,
    upload: Option<BackgroundTask>,
    started: Instant,
    reads_at_start: Option<u64>,
}

impl Http2Exchange<'_> {
    /// The next interim or final response.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Received<Http2Body>, ExchangeError>> {
        if let Poll::Ready(Some(Ok(interim))) = self.response.poll_informational(cx) {
            return Poll::Ready(Ok(Received::Interim(interim.status(), interim.into_parts().0.headers)));
        }
        let mut response = ready!(Pin::new(&mut self.response).poll(cx)).map_err(|error| classify(&error))?;
        let cleaned = clean_framing(&self.method, response.status(), response.headers_mut());
        let (framing, _) = cleaned.map_err(|error| ExchangeError::Invalid(error.to_string()))?;
        let remaining = if let Framing::Length(length) = framing { Some(length) } else { None };
        let has_no_body = self.method == Method::HEAD || matches!(response.status().as_u16(), 204 | 304);
        let _upload = self.upload.take();
        Poll::Ready(Ok(Received::Final(response.map(|stream| Http2Body {
            stream,
            remaining,
            has_no_body,
            is_at_trailers: false,
            _upload,
        }))))
    }
}

/// Clients often give up before `first_byte_timeout`, which would leave a dead connection in use.
impl Drop for Http2Exchange<'_> {
    fn drop(&mut self) {
        if self.connection.reads() == self.reads_at_start && self.started.elapsed() >= SUSPICIOUS_IDLE_TIME {
            self.connection.retire();
        }
    }
}

/// The body of a response.
pub(super) struct Http2Body {
    stream: RecvStream,
    /// What `Content-Length` still promises.
    pub(super) remaining: Option<u64>,
    /// The method or status rules out a body, whatever the stream carries.
    has_no_body: bool,
    is_at_trailers: bool,
    /// The request body may still be uploading. That ends with the response.
    _upload: Option<BackgroundTask>,
}

impl Http2Body {
    pub(super) fn is_end_stream(&self) -> bool {
        self.has_no_body || self.stream.is_end_stream()
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        // NO_ERROR only stops an upload that the upstream does not need (RFC 9113 section 8.1). It cannot end a body that is known to be short.
        let is_short = self.remaining.is_some_and(|remaining| remaining > 0);
        let ended = |error: h2::Error| (is_short || error.reason() != Some(Reason::NO_ERROR)).then(|| Err(error.to_string()));
        if !self.is_at_trailers {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(ended(error)),
                None => self.is_at_trailers = true,
            }
        }
        match ready!(self.stream.poll_trailers(cx)) {
            Ok(trailers) => Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers)))),
            Err(error) => Poll::Ready(ended(error)),
        }
    }
}

fn classify(error: &h2::Error) -> ExchangeError {
    let text = error.to_string();
    let is_refused = error.is_reset() && error.reason() == Some(Reason::REFUSED_STREAM);
    // A GOAWAY fails only the streams that the upstream has not processed (RFC 9113 section 6.8).
    if error.is_remote() && (error.is_go_away() || is_refused) {
        ExchangeError::NotSent(text)
    } else if error.is_remote() {
        ExchangeError::Reset(text)
    } else if error.is_library() {
        ExchangeError::Invalid(text)
    } else if error.is_reset() {
        ExchangeError::Client(text)
    } else {
        ExchangeError::NoResponse(text)
    }
}

/// Sends a body as fast as the upstream accepts it. Resets the stream if the client's body fails.
async fn upload(mut body: SentBody, mut stream: SendStream<Bytes>) {
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            stream.send_reset(Reason::CANCEL);
            return;
        };
        let sent = match frame.into_data() {
            Ok(data) => send_data(&mut stream, data, body.is_end_stream()).await,
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                let _ = stream.send_trailers(trailers);
                return;
            }
        };
        if sent.is_none() || body.is_end_stream() {
            return;
        }
    }
    let _ = stream.send_data(Bytes::new(), true);
}

/// Returns `None` if the upstream has closed the stream.
async fn send_data(stream: &mut SendStream<Bytes>, mut data: Bytes, is_last: bool) -> Option<()> {
    loop {
        stream.reserve_capacity(data.len());
        // `poll_capacity` only reports increases.
        let mut capacity = stream.capacity();
        while capacity == 0 && !data.is_empty() {
            capacity = poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }
        let piece = data.split_to(capacity.min(data.len()));
        let is_over = data.is_empty();
        stream.send_data(piece, is_last && is_over).ok()?;
        if is_over {
            return Some(());
        }
    }
}
